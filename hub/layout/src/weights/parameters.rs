//! The number of parameters of a model and their data type, from the Hub's description or from the headers of its
//! weights. Anybody can write those, so what is not plausible counts as unknown. Pure.

use super::{Format, WeightSet};
use crate::gguf::{self, Truncated};
use crate::shards::set_of;
use crate::tree::{RepoFile, Tree};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

const PARAMETERS_MAX: u64 = 1 << 50;
/// Most data types in a model, and most characters in the name of one.
const TYPES_MAX: usize = 32;
const TYPE_NAME_MAX: usize = 16;
/// Most sets of weights to try, and most shards in one of them.
const SETS_MAX: usize = 64;
const SHARDS_MAX: u64 = 512;
/// Quantised models pack several parameters into each number of these types.
const PACKED_TYPES: [&str; 3] = ["I32", "U32", "U8"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parameters {
    pub count: u64,
    /// The type that most of them have, such as `BF16`. Only safetensors tell it.
    pub data_type: Option<String>,
}

impl Parameters {
    /// What the Hub says in its description of a model.
    pub fn described(info: &Value) -> Option<Self> {
        let count = info["safetensors"]["total"].as_u64().or(info["gguf"]["total"].as_u64())?;
        let mut counts = TensorCounts::default();
        for (data_type, count) in info["safetensors"]["parameters"].as_object().into_iter().flatten() {
            counts.add(Some(data_type), count.as_u64()?);
        }
        let data_type = if counts.is_packed() { None } else { counts.main_type() };
        (1..=PARAMETERS_MAX).contains(&count).then_some(Self { count, data_type })
    }
}

/// The numbers in the tensors of a model, by their data type.
#[derive(Debug, Default)]
pub struct TensorCounts(BTreeMap<Option<String>, u64>);

/// An entry in the header of a safetensors file. The one with the metadata has neither field.
#[derive(Deserialize)]
struct Tensor {
    dtype: Option<String>,
    shape: Option<Vec<u64>>,
}

impl TensorCounts {
    /// Adds the tensors of the file that begins with these bytes. Returns `false` if its header is invalid.
    pub fn add_file(&mut self, path: &str, start: &[u8]) -> Result<bool, Truncated> {
        if Format::of(path) == Some(Format::Gguf) {
            let Some(count) = gguf::parameter_count(start)? else { return Ok(false) };
            self.add(None, count);
            return Ok(true);
        }
        let (len, rest) = start.split_first_chunk().ok_or(Truncated)?;
        let header = usize::try_from(u64::from_le_bytes(*len)).ok().and_then(|len| rest.get(..len));
        let Ok(tensors) =
            serde_json::from_slice::<BTreeMap<String, Option<Tensor>>>(header.ok_or(Truncated)?)
        else {
            return Ok(false);
        };
        for tensor in tensors.into_values().flatten() {
            if let (Some(data_type), Some(shape)) = (tensor.dtype, tensor.shape) {
                self.add(Some(&data_type), shape.into_iter().fold(1, u64::saturating_mul));
            }
        }
        Ok(true)
    }

    /// The parameters of these tensors; `None` if files of this size cannot have so many, or if they are
    /// packed.
    pub fn parameters(&self, bytes: u64) -> Option<Parameters> {
        let count = self.total();
        let is_plausible = (1..=bytes.saturating_mul(8).min(PARAMETERS_MAX)).contains(&count);
        (is_plausible && !self.is_packed()).then(|| Parameters { count, data_type: self.main_type() })
    }

    fn add(&mut self, data_type: Option<&str>, count: u64) {
        let is_name = |name: &&str| {
            name.len() <= TYPE_NAME_MAX && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        };
        let data_type = if self.0.len() < TYPES_MAX { data_type.filter(is_name) } else { None };
        let sum = self.0.entry(data_type.map(str::to_owned)).or_default();
        *sum = sum.saturating_add(count);
    }

    fn total(&self) -> u64 {
        self.0.values().copied().fold(0, u64::saturating_add)
    }

    fn is_packed(&self) -> bool {
        let share = self.total() / 100;
        self.0
            .iter()
            .any(|(name, count)| PACKED_TYPES.contains(&name.as_deref().unwrap_or("")) && *count > share)
    }

    fn main_type(&self) -> Option<String> {
        self.0.iter().max_by_key(|(_, count)| **count)?.0.clone()
    }
}

/// The sets of files that each have the whole model, safetensors first. Adapters and parts of pipelines have none.
pub fn whole_models(tree: &Tree) -> Vec<Vec<&RepoFile>> {
    let is_model = |set: &WeightSet| match Format::of(&set.first) {
        Some(Format::Safetensors) => {
            let is_named =
                ["model.", "model-", "consolidated"].iter().any(|name| set.first.starts_with(name));
            // Shards that do not tell their count would each pass for the model.
            let is_numbered = set.first.contains("-0") && !set.pattern.contains('*');
            is_named && !is_numbered && !set.first.contains('/')
        }
        Some(Format::Gguf) => !set.first.contains("mmproj") && !set.first.contains("imatrix"),
        _ => false,
    };
    let mut sets = WeightSet::all(tree.files.iter().map(|file| (file.path.as_str(), file.size, true)));
    sets.retain(|set| is_model(set) && set.is_whole() && set.files <= SHARDS_MAX);
    sets.sort_by_key(|set| Format::of(&set.first));
    let files = |set: &WeightSet| match set.files {
        1 => Some(vec![tree.file(&set.first)?]),
        _ => set_of(tree, &set.first),
    };
    sets.iter().take(SETS_MAX).filter_map(files).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn safetensors(header: &Value) -> Vec<u8> {
        let header = header.to_string();
        [&(header.len() as u64).to_le_bytes(), header.as_bytes()].concat()
    }

    fn counted(header: &Value) -> Option<(u64, Option<String>)> {
        let mut counts = TensorCounts::default();
        assert_eq!(counts.add_file("model.safetensors", &safetensors(header)), Ok(true));
        counts.parameters(1_000).map(|found| (found.count, found.data_type))
    }

    #[test]
    fn a_header_tells_the_count_and_the_main_type() {
        let tensor = |dtype: &str, shape: &[u64]| json!({ "dtype": dtype, "shape": shape });
        let header = json!({ "__metadata__": { "format": "pt" }, "a": tensor("BF16", &[20, 10]), "b": tensor("F32", &[]) });
        assert_eq!(counted(&header), Some((201, Some("BF16".into()))));
        assert_eq!(counted(&json!({ "a": tensor("<b>", &[5]) })), Some((5, None)));
        for unknown in
            [tensor("F16", &[u64::MAX, 2]), tensor("F16", &[8_001]), tensor("I32", &[5]), json!({})]
        {
            assert_eq!(counted(&json!({ "a": unknown })), None, "{unknown}");
        }

        let add = |start: &[u8]| TensorCounts::default().add_file("model.safetensors", start);
        let file = safetensors(&header);
        assert!((0..file.len()).all(|len| add(&file[..len]) == Err(Truncated)));
        assert_eq!(add(&[0xff; 20]), Err(Truncated));
        assert_eq!(add(&safetensors(&json!({ "a": { "shape": [-1] } }))), Ok(false));
    }

    #[test]
    fn the_hub_tells_them_too() {
        let described =
            |info: Value| Parameters::described(&info).map(|found| (found.count, found.data_type));
        let of_types =
            |types: Value| described(json!({ "safetensors": { "total": 700, "parameters": types } }));
        assert_eq!(of_types(json!({ "F32": 10, "BF16": 690 })), Some((700, Some("BF16".into()))));
        assert_eq!(of_types(json!({ "I32": 600, "F16": 100 })), Some((700, None)));
        assert_eq!(described(json!({ "gguf": { "total": 5 } })), Some((5, None)));
        for total in [json!(0), json!(-1), json!("7B"), json!(u64::MAX)] {
            assert_eq!(described(json!({ "gguf": { "total": total } })), None);
        }
    }

    #[test]
    fn only_whole_models_are_counted() {
        let models = |paths: &str| {
            let file = |path: &str| RepoFile::of_blob(path.into(), "0".repeat(40), 1);
            let tree = Tree::of(paths.split(' ').map(file).collect());
            whole_models(&tree).iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(
            models("a.gguf mmproj.gguf model-01-of-02.safetensors model-02-of-02.safetensors"),
            [2, 1]
        );
        assert_eq!(
            models("adapter_model.safetensors model-01-of-02.safetensors unet/model.safetensors"),
            [0; 0]
        );
        assert_eq!(models("model-001.safetensors model-002.safetensors pytorch_model.bin"), [0; 0]);
    }
}
