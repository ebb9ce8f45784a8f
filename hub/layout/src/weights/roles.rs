//! Tells by its name and size what a file of a model is for. Pure.

use super::{Format, has_ending, is_weights};
use crate::paths::split_last;
use crate::tree::RepoFile;

/// transformers reads this file after the weights, and goes on with defaults after any error.
pub const GENERATION_CONFIG: &str = "generation_config.json";
/// How the name of an index of shards ends.
pub const INDEX: &str = ".index.json";
/// The size of the largest settings file. Tokenizers have up to half of this.
const SETTING_MAX: u64 = 64 << 20;
const PAPER_NAMES: [&str; 6] = [".git", "citation", "licence", "license", "notice", "readme"];
const PAPER_ENDINGS: [&str; 9] = ["gif", "jpeg", "jpg", "md", "mp4", "pdf", "png", "svg", "webp"];

/// The format of weights, or of those that an index of shards names.
pub fn format_of(path: &str) -> Option<Format> {
    Format::of(path.strip_suffix(INDEX).unwrap_or(path))
}

/// Whether a file has weights, or their index, that need the [`GENERATION_CONFIG`] beside them.
pub fn is_for_transformers(path: &str) -> bool {
    matches!(format_of(path), Some(Format::Safetensors | Format::Torch))
}

/// Whether a file is for people, so that no loader's result depends on it.
pub fn is_paper(path: &str) -> bool {
    let name = split_last(path).1.to_ascii_lowercase();
    PAPER_NAMES.iter().any(|start| name.starts_with(start)) || has_ending(path, &PAPER_ENDINGS)
}

/// Whether a file may configure a model, its tokenizer or its processor. Loaders take most of these for optional,
/// and silently give another result without them.
pub fn is_setting(file: &RepoFile) -> bool {
    let path = file.path.as_str();
    file.size <= SETTING_MAX && format_of(path).is_none() && !is_weights(path) && !is_paper(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_what_is_neither_weights_nor_for_people() {
        let is_one = |path: &str, size| is_setting(&RepoFile::of_blob(path.into(), "0".repeat(64), size));
        for path in ["tokenizer.model", "1_Pooling/config.json", "chat_template.jinja", "modeling.py"] {
            assert!(is_one(path, 1 << 20), "{path}");
        }
        for path in
            ["README.md", "LICENSE.txt", ".gitattributes", "a/logo.PNG", "m.bin.index.json", "head.pkl"]
        {
            assert!(!is_one(path, 1), "{path}");
        }
        assert!(!is_one("model.nemo", 1 << 30));
    }
}
