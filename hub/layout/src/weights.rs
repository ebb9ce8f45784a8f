//! Tells the formats and quantisations of a model from the names of its files. Pure.

pub mod parameters;
pub mod purge;
pub mod roles;

use super::paths::split_last;
use super::shards;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// What training leaves beside the weights.
const TRAINING_STATE: [&str; 5] = ["training_args", "optimizer", "scheduler", "scaler", "rng_state"];
/// A digit follows each of them.
const QUANTISATIONS: [&str; 9] = ["Q", "IQ", "TQ", "F", "BF", "FP", "MXFP", "INT", "UINT"];

/// Endings of files that can run code when they are loaded: pickles, and formats that can contain them.
const PICKLES: [&str; 12] =
    ["bin", "ckpt", "dill", "h5", "joblib", "keras", "npy", "npz", "pickle", "pkl", "pt", "pth"];

pub(crate) fn has_ending(path: &str, endings: &[&str]) -> bool {
    let ending = split_last(path).1.rsplit_once('.').map(|(_, ending)| ending.to_ascii_lowercase());
    ending.is_some_and(|ending| endings.contains(&ending.as_str()))
}

/// Whether programs that load this file may run code in it.
pub fn can_run_code(path: &str) -> bool {
    has_ending(path, &PICKLES) || has_ending(path, &["py"])
}

/// Whether a file may have parameters of a model, in any format.
pub(crate) fn is_weights(path: &str) -> bool {
    format_name(path).is_some() || Format::of(path).is_none() && has_ending(path, &PICKLES)
}

/// Formats of weights. Loaders take the first one that a model has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Format {
    Safetensors,
    Torch,
    Gguf,
    Onnx,
    Keras,
    Flax,
    Other,
}

impl Format {
    pub fn of(path: &str) -> Option<Self> {
        Some(match path.rsplit_once('.')?.1 {
            "safetensors" => Self::Safetensors,
            "bin" | "pt" | "pth" | "ckpt" => Self::Torch,
            "gguf" => Self::Gguf,
            "onnx" | "onnx_data" => Self::Onnx,
            "h5" | "keras" | "tflite" => Self::Keras,
            "msgpack" => Self::Flax,
            "ot" | "mlmodel" => Self::Other,
            _ => return None,
        })
    }
}

/// One file of weights, or all its shards.
#[derive(Clone, Debug, Serialize)]
pub struct WeightSet {
    /// The path, with `*` for the number of the shard.
    pub pattern: String,
    /// The path of the first shard.
    pub first: String,
    pub format: &'static str,
    pub quantisation: Option<String>,
    pub bytes: u64,
    pub files: u64,
    /// How many of the files are in the cache.
    pub cached: u64,
}

impl WeightSet {
    /// Takes path and size of each file, sorted, and whether it is in the cache.
    pub fn all<'a>(files: impl Iterator<Item = (&'a str, u64, bool)>) -> Vec<Self> {
        let mut sets = BTreeMap::new();
        for (path, size, is_cached) in files {
            let Some(format) = format_name(path) else { continue };
            let pattern = shards::pattern(path).unwrap_or_else(|| path.to_owned());
            let set = sets.entry(pattern).or_insert_with_key(|pattern| Self {
                pattern: pattern.clone(),
                first: path.to_owned(),
                format,
                quantisation: quantisation(path),
                bytes: 0,
                files: 0,
                cached: 0,
            });
            set.bytes = set.bytes.saturating_add(size);
            set.files += 1;
            set.cached += u64::from(is_cached);
        }
        sets.into_values().collect()
    }

    /// Whether the cache has all shards, also those that only the names of the others tell of.
    pub fn is_whole(&self) -> bool {
        self.cached >= self.files.max(shards::count(&self.first).unwrap_or(0))
    }

    /// Names those that are in the cache with all their shards, such as `GGUF Q4_K_M`.
    pub fn cached_formats(sets: &[Self]) -> BTreeSet<String> {
        // A projector for images is no quantisation of the model.
        let whole = sets.iter().filter(|set| set.cached == set.files && !set.first.contains("mmproj"));
        let label = |set: &Self| match &set.quantisation {
            Some(quantisation) => format!("{} {quantisation}", set.format),
            None => set.format.to_owned(),
        };
        whole.map(label).collect()
    }
}

/// Whether a file is what training has left beside the weights. Its ending may be that of weights.
pub fn is_training_state(path: &str) -> bool {
    TRAINING_STATE.iter().any(|state| split_last(path).1.starts_with(state))
}

fn format_name(path: &str) -> Option<&'static str> {
    let name = split_last(path).1;
    Some(match Format::of(path)? {
        _ if is_training_state(path) => return None,
        Format::Safetensors => "safetensors",
        Format::Torch if name.starts_with("openvino") => "OpenVINO",
        Format::Torch => "PyTorch",
        Format::Gguf => "GGUF",
        Format::Onnx => "ONNX",
        Format::Keras => "TensorFlow",
        Format::Flax => "Flax",
        Format::Other => "other",
    })
}

/// Finds a quantisation such as `Q4_K_M` or `FP16` in the path of a file.
pub fn quantisation(path: &str) -> Option<String> {
    let is_one = |text: &&str| {
        let mut rests = QUANTISATIONS.iter().filter_map(|start| text.strip_prefix(start));
        rests.any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
    };
    path.to_ascii_uppercase().rsplit(['-', '.', '/']).find_map(|word| {
        let tails = word.match_indices('_').map(|(at, _)| &word[at + 1..]);
        [word].into_iter().chain(tails).find(is_one).map(str::to_owned)
    })
}
