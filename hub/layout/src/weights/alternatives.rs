//! Tells which files a job can do without, because the cache has the model in another format. Pure.

use super::roles::{INDEX, format_of};
use super::{Format, WeightSet};
use crate::paths::split_last;

/// The names under which a repository offers the same weights to PyTorch: before and after the number of a shard.
const FORMS: [(&str, &str); 3] =
    [("model", ".safetensors"), ("pytorch_model", ".bin"), ("consolidated", ".safetensors")];
/// Directories with the model of the top directory in another format.
const EXPORTS: [&str; 4] = ["coreml", "onnx", "openvino", "original"];

/// The position in [`FORMS`] of a file, a shard or an index. A variant, such as `model.fp16.safetensors`, has none.
fn form_of(path: &str) -> Option<usize> {
    let path = path.strip_suffix(INDEX).unwrap_or(path);
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    let is_shard = |text: &str| {
        let numbers = text.strip_prefix('-').and_then(|rest| rest.split_once("-of-"));
        numbers.is_some_and(|(number, count)| is_number(number) && is_number(count))
    };
    FORMS.iter().position(|&(start, end)| {
        let between = path.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
        between.is_some_and(|between| between.is_empty() || is_shard(between))
    })
}

/// The directory of the model, or of the part of a pipeline, that a file belongs to.
fn part_of(path: &str) -> &str {
    let is_export = path.split_once('/').is_some_and(|(top, _)| EXPORTS.contains(&top));
    if is_export { "" } else { split_last(path).0 }
}

/// The sets of weights of a commit that the cache has with all their shards.
#[derive(Default)]
pub struct StoredWeights {
    /// The path of the first shard of each.
    firsts: Vec<String>,
}

/// Whether a file could be replaced by other weights among these paths, if they were stored.
pub fn has_alternative<'a>(path: &str, others: impl Iterator<Item = &'a str>) -> bool {
    let mut weights = others.filter(|other| Format::of(other).is_some());
    weights.any(|other| StoredWeights { firsts: vec![other.to_owned()] }.replace(path))
}

impl StoredWeights {
    pub fn among(sets: Vec<WeightSet>) -> Self {
        Self { firsts: sets.into_iter().filter(WeightSet::is_whole).map(|set| set.first).collect() }
    }

    pub fn is_empty(&self) -> bool {
        self.firsts.is_empty()
    }

    /// Whether it is certain that this file belongs to a second copy of these weights, which is not here in full.
    pub fn duplicate(&self, path: &str) -> bool {
        let Some(form) = form_of(path) else { return false };
        let stored: Vec<usize> = self.firsts.iter().filter_map(|first| form_of(first)).collect();
        !stored.is_empty() && !stored.contains(&form)
    }

    /// Whether a job that does not get this file may go on with these weights.
    pub fn may_do_without(&self, path: &str) -> bool {
        if Format::of(path).is_some() { self.replace(path) } else { !self.is_empty() }
    }

    /// Whether a file is weights or their index, in a format that is not here, while another one is.
    pub fn replace(&self, path: &str) -> bool {
        let Some(format) = format_of(path) else { return false };
        let is_same_format =
            |first: &String| Format::of(first) == Some(format) && part_of(first) == part_of(path);
        if !self.duplicate(path) && self.firsts.iter().any(is_same_format) {
            return false;
        }
        let is_other_format = |first: &str| {
            let (name, stored) = (split_last(first).1, Format::of(first));
            // Other files, such as `linear.pt`, are only an addition to the model.
            let is_model =
                name.contains("model") || name.starts_with("consolidated") || stored == Some(Format::Gguf);
            is_model && stored != Some(format) && part_of(first) == part_of(path)
        };
        self.duplicate(path) || self.firsts.iter().any(|first| is_other_format(first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(paths: &str) -> StoredWeights {
        StoredWeights::among(WeightSet::all(paths.split(' ').map(|path| (path, 1, true))))
    }

    #[test]
    fn the_other_shards_of_a_set_are_no_alternative() {
        let has = |others: &str| has_alternative("model-1-of-2.safetensors", others.split(' '));
        assert!(!has("config.json model-1-of-2.safetensors model-2-of-2.safetensors"));
        assert!(has("model-1-of-2.safetensors pytorch_model.bin"));
    }

    #[test]
    fn only_another_form_of_whole_weights_is_a_duplicate() {
        let shards = "model-1-of-2.safetensors model-2-of-2.safetensors";
        for (here, path, is_duplicate) in [
            ("model.safetensors", "consolidated.safetensors", true),
            (shards, "pytorch_model-00001-of-00003.bin", true),
            ("pytorch_model.bin", "model.safetensors.index.json", true),
            (shards, "model.safetensors.index.json", false),
            ("model-1-of-2.safetensors", "consolidated.safetensors", false),
            ("model.safetensors pytorch_model.bin", "pytorch_model.bin", false),
            ("pytorch_model.bin", "model.fp16.safetensors", false),
            ("model.safetensors", "2_Dense/pytorch_model.bin", false),
            ("model.safetensors", "onnx/model.onnx", false),
            ("adapter_model.safetensors", "pytorch_model.bin", false),
        ] {
            assert_eq!(stored(here).duplicate(path), is_duplicate, "{path} beside {here}");
        }
    }

    #[test]
    fn a_job_may_go_on_with_another_format_but_not_with_a_part() {
        for (here, path, may_go_on) in [
            ("model.safetensors", "results.json", true),
            ("model.safetensors", "onnx/model.onnx", true),
            ("model.safetensors", "consolidated.safetensors", true),
            ("onnx/model.onnx", "model.safetensors", true),
            ("unet/diffusion_pytorch_model.bin", "unet/diffusion_pytorch_model.safetensors", true),
            ("model-1-of-2.safetensors", "results.json", false),
            ("model-1-of-2.safetensors", "onnx/model.onnx", false),
            ("vae/diffusion_pytorch_model.bin", "unet/diffusion_pytorch_model.safetensors", false),
            ("linear.pt", "model.safetensors", false),
            ("model.onnx", "model.onnx_data", false),
            ("m-Q4_0.gguf", "m-Q8_0.gguf", false),
        ] {
            assert_eq!(stored(here).may_do_without(path), may_go_on, "{path} beside {here}");
        }
    }
}
