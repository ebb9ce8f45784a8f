//! Which files of a revision jobs need. A job ends at its first missing file, so the others must be inferred.
//! Pure.

use super::large::{GUESS_MAX, are_alternatives, description, total, with_related};
use super::record::Wanted;
use hfcache_layout::paths::{beside, split_last};
use hfcache_layout::repo_id::RepoKind;
use hfcache_layout::shards::set_of;
use hfcache_layout::tree::{RepoFile, Tree};
use hfcache_layout::weights::{Format, is_training_state, quantisation};
use std::collections::{BTreeMap, BTreeSet};

/// The size of the largest repository that counts as small, and is not worth several trips.
pub(super) const SMALL_MAX: u64 = 10 << 30;
/// Files that are so many times smaller than the weights are no other format of them, but a part of the
/// model.
const MINOR: u64 = 10;
/// The endings of the files with which loaders begin, at the top of a repository.
const DESCRIPTIONS: [&str; 9] = ["", "jinja", "json", "md", "model", "py", "txt", "yaml", "yml"];

fn ending(path: &str) -> &str {
    path.rsplit_once('.').map_or("", |(_, ending)| ending)
}

/// The one that a job loads if it asks for this file.
fn format_implied_by(path: &str) -> Option<Format> {
    Format::of(path.trim_end_matches(".index.json")).or(path.starts_with("onnx/").then_some(Format::Onnx))
}

fn format_of_weights(file: &RepoFile) -> Option<Format> {
    if file.is_large() && !is_training_state(&file.path) { Format::of(&file.path) } else { None }
}

pub fn is_gguf(path: &str) -> bool {
    Format::of(path) == Some(Format::Gguf)
}

/// Whether a request for this file may bring other files than one for its repository.
pub(super) fn decides(kind: RepoKind, path: &str) -> bool {
    match kind {
        RepoKind::Model => {
            format_implied_by(path).is_some() || path.contains('/') || !DESCRIPTIONS.contains(&ending(path))
        }
        RepoKind::Dataset => true,
        RepoKind::Space | RepoKind::Kernel => false,
    }
}

/// The sum of all requests for a revision. The default is everything except weights.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileChoice {
    all: bool,
    /// What loaders take by themselves.
    usual: bool,
    /// Somebody has chosen the repository itself, so nothing is left out for its size.
    is_deliberate: bool,
    paths: BTreeSet<String>,
}

impl FileChoice {
    pub const USUAL: Self = Self { all: false, usual: true, is_deliberate: true, paths: BTreeSet::new() };

    pub fn of(wanted: &Wanted) -> Self {
        let paths = wanted.path.iter().cloned().collect();
        Self { all: wanted.all, usual: wanted.path.is_none(), is_deliberate: false, paths }
    }

    /// Returns whether it has grown.
    pub fn merge(&mut self, other: Self) -> bool {
        let state = |choice: &Self| (choice.all, choice.usual, choice.is_deliberate, choice.paths.len());
        let before = state(self);
        self.is_deliberate |= other.is_deliberate;
        self.all |= other.all;
        self.usual |= other.usual;
        self.paths.extend(other.paths);
        before != state(self)
    }

    /// The named files that do not exist.
    pub fn absent(&self, tree: &Tree) -> Vec<String> {
        self.paths.iter().filter(|path| find(tree, path).is_empty()).cloned().collect()
    }

    /// Keeps those of `files` that are needed, and returns the others. `all` is the whole commit, sorted.
    pub fn narrow(&self, kind: RepoKind, all: &[RepoFile], files: &mut Vec<RepoFile>) -> Vec<RepoFile> {
        let kept: BTreeSet<_> = files.iter().map(|file| &file.path).collect();
        // Also the configurations that patterns have left out tell which parts a model has.
        let counts = |file: &&RepoFile| kept.contains(&file.path) || is_configuration(&file.path);
        let offered = Tree::of(all.iter().filter(counts).cloned().collect());
        let needed: BTreeSet<_> = self.pick(kind, &offered).into_iter().map(|file| &file.path).collect();
        files.extract_if(.., |file| !needed.contains(&file.path)).collect()
    }

    pub(crate) fn pick<'a>(&self, kind: RepoKind, tree: &'a Tree) -> Vec<&'a RepoFile> {
        let picked = match kind {
            RepoKind::Model => self.pick_of_model(tree),
            RepoKind::Dataset => self.pick_of_dataset(tree),
            RepoKind::Space | RepoKind::Kernel => tree.files.iter().collect(),
        };
        if picked.is_empty() && *self != Self::default() {
            // A bundle needs one file of a commit to carry its list.
            return tree.files.iter().min_by_key(|file| file.size).into_iter().collect();
        }
        picked
    }

    fn pick_of_model<'a>(&self, tree: &'a Tree) -> Vec<&'a RepoFile> {
        let mut named = BTreeSet::new();
        let mut is_usual = self.usual;
        for path in &self.paths {
            let files = find(tree, path);
            // If a file does not exist, loaders try another format.
            is_usual |= files.is_empty() || !decides(RepoKind::Model, path);
            named.extend(files.into_iter().map(|file| file.path.as_str()));
        }
        let guess = if self.all { tree.files.iter().collect() } else { pick_model(tree, &named, is_usual) };
        if self.is_deliberate || total(guess.iter().copied()) <= GUESS_MAX || !are_alternatives(tree, &guess)
        {
            return guess;
        }
        named.retain(|path| decides(RepoKind::Model, path));
        if named.is_empty() { description(tree) } else { pick_model(tree, &named, false) }
    }

    fn pick_of_dataset<'a>(&self, tree: &'a Tree) -> Vec<&'a RepoFile> {
        let whole_max = if self.usual { GUESS_MAX } else { SMALL_MAX };
        if self.all || self.is_deliberate || total(&tree.files) <= whole_max {
            return tree.files.iter().collect();
        }
        let named = self.paths.iter().filter_map(|path| Some(tree.file(path)?.path.as_str())).collect();
        let mut picked = with_related(tree, &named);
        picked.extend(description(tree).into_iter().map(|file| file.path.as_str()));
        picked.into_iter().filter_map(|path| tree.file(path)).collect()
    }
}

/// A file with its other shards. Ollama only names how a GGUF file ends.
fn find<'a>(tree: &'a Tree, path: &str) -> Vec<&'a RepoFile> {
    if let Some(file) = tree.file(path) {
        return set_of(tree, path).unwrap_or_else(|| vec![file]);
    }
    let tag = path.to_lowercase();
    let has_tag = |file: &&RepoFile| {
        let name = file.path.to_lowercase();
        name.strip_suffix(&tag)
            .is_some_and(|before| before.is_empty() || before.ends_with(['-', '.', '_', '/']))
    };
    if is_gguf(path) { tree.files.iter().filter(has_tag).collect() } else { Vec::new() }
}

/// The part of a pipeline that a file belongs to. Each part has a directory with a configuration, and needs
/// its weights in whatever format.
pub(super) fn part_of<'a>(tree: &Tree, path: &'a str) -> &'a str {
    let dir = split_last(path).0;
    let is_export = ["onnx", "openvino", "coreml"].contains(&dir);
    if !is_export && tree.file(&format!("{dir}/config.json")).is_some() { dir } else { "" }
}

fn is_configuration(path: &str) -> bool {
    ["config.json", "model_index.json", "modules.json"].contains(&split_last(path).1)
}

/// Whether a file is one part of a model that its repository describes. Otherwise, the repository is a collection, or a
/// pipeline that also offers itself as a single file.
fn is_part_of_model(tree: &Tree, path: &str) -> bool {
    let has = |name| tree.file(name).is_some();
    has("config.json") || has("modules.json") || has("model_index.json") && path.contains('/')
}

/// Whether a program that loads the `named` file needs the `other` one, too.
fn is_companion(tree: &Tree, named: &str, other: &str) -> bool {
    let ((dir, name), (other_dir, other_name)) = (split_last(named), split_last(other));
    let (format, other_format) = (format_implied_by(named), Format::of(other));
    if format == Some(Format::Gguf) && other_format == format {
        // The projector of a vision model goes with each quantisation.
        return other.to_lowercase().contains("mmproj");
    }
    let is_half = |name: &str| name.starts_with("encoder") || name.starts_with("decoder");
    let is_index = |path: &str| path.ends_with(".index.json") && split_last(path).0 == dir;
    let may_be_shard = || {
        name.contains(|c: char| c.is_ascii_digit())
            && tree.files.iter().any(|file| is_index(&file.path) && format_implied_by(&file.path) == format)
    };
    let is_same_model = format.is_some()
        && format == other_format
        && (is_index(named)
            || is_half(name) && is_half(other_name) && quantisation(name) == quantisation(other_name)
            || may_be_shard());
    // As `model.onnx_data` and `voice.onnx.json` belong to the file whose name they continue.
    dir == other_dir && (other_name.starts_with(name) || name.starts_with(other_name) || is_same_model)
}

fn pick_model<'a>(tree: &'a Tree, named: &BTreeSet<&str>, is_usual: bool) -> Vec<&'a RepoFile> {
    let is_named = |file: &RepoFile| {
        named.contains(file.path.as_str()) || named.iter().any(|named| is_companion(tree, named, &file.path))
    };
    let (parts, singles): (BTreeSet<&str>, BTreeSet<&str>) =
        named.iter().partition(|path| is_part_of_model(tree, path));
    let mut picked = BTreeSet::new();
    if is_usual || singles.is_empty() || !parts.is_empty() {
        // A loader that reads a description goes on to the weights.
        let is_usual = is_usual || parts.iter().any(|path| format_implied_by(path).is_none());
        picked.extend(
            pick_weights(tree, if is_usual { named } else { &parts }, is_usual)
                .into_iter()
                .map(|file| file.path.clone()),
        );
    }
    for path in singles {
        picked.extend(around(tree, path));
    }
    tree.files.iter().filter(|file| picked.contains(&file.path) || is_named(file)).collect()
}

/// What a file of a collection brings besides its companions: the small files in its directory and above, or the model
/// that its directory describes.
fn around(tree: &Tree, path: &str) -> Vec<String> {
    let dir = split_last(path).0;
    let is_above = |other: &str| other.is_empty() || format!("{dir}/").starts_with(&format!("{other}/"));
    let is_near = |file: &&RepoFile| !file.is_large() && is_above(split_last(&file.path).0);
    let mut found: Vec<String> = tree.files.iter().filter(is_near).map(|file| file.path.clone()).collect();
    if tree.file(&format!("{dir}/config.json")).is_some() {
        let model =
            Tree::of(tree.files.iter().filter(|file| split_last(&file.path).0 == dir).cloned().collect());
        let weights = pick_weights(&model, &BTreeSet::from([path]), format_implied_by(path).is_none());
        found.extend(weights.into_iter().map(|file| file.path.clone()));
    }
    found
}

/// Whether transformers takes this file, whatever other safetensors lie beside it.
fn is_tried_first(tree: &Tree, path: &str) -> bool {
    let has = |name| tree.file(&beside(path, name)).is_some();
    split_last(path).1.starts_with("pytorch_model")
        && !has("model.safetensors")
        && !has("model.safetensors.index.json")
}

/// What a model needs besides the `named` files and their companions.
fn pick_weights<'a>(tree: &'a Tree, named: &BTreeSet<&str>, is_usual: bool) -> Vec<&'a RepoFile> {
    let mut offered: BTreeMap<&str, BTreeSet<Format>> = BTreeMap::new();
    let mut sizes: BTreeMap<&str, u64> = BTreeMap::new();
    for file in &tree.files {
        let Some(format) = format_of_weights(file) else { continue };
        offered.entry(part_of(tree, &file.path)).or_default().insert(format);
        let size = sizes.entry(ending(&file.path)).or_default();
        *size = size.saturating_add(file.size);
    }
    let mut asked: BTreeSet<Format> = named.iter().filter_map(|path| format_implied_by(path)).collect();
    // The other weights of a part in the same format are alternatives to those that were named.
    let settled: BTreeSet<(&str, Format)> =
        named.iter().filter_map(|path| Some((part_of(tree, path), Format::of(path)?))).collect();
    let names_quantisation = asked.remove(&Format::Gguf);
    let is_needed = |file: &RepoFile, format: Format| {
        let part = part_of(tree, &file.path);
        if format == Format::Gguf && names_quantisation || !is_usual && settled.contains(&(part, format)) {
            return named.contains(file.path.as_str());
        }
        let offered = &offered[part];
        asked.contains(&format) && !settled.contains(&(part, format))
            || (offered.first() == Some(&format) || is_tried_first(tree, &file.path))
                && (is_usual || !asked.is_subset(offered))
    };
    let is_chosen = |file: &RepoFile| format_of_weights(file).is_some_and(|format| is_needed(file, format));
    let weights = total(tree.files.iter().filter(|file| is_chosen(file)));
    let is_extra = |file: &RepoFile| match format_of_weights(file) {
        Some(format) => format != Format::Gguf && sizes[ending(&file.path)] < weights / MINOR,
        None => true,
    };
    tree.files.iter().filter(|file| is_chosen(file) || is_extra(file)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `-` asks for no file, and `*` for all. Files have 4 GiB, unless they are text or begin with `tiny` or `huge`.
    fn left_out(kind: RepoKind, files: &str, asked: &str) -> String {
        let file = |path: &str| {
            let is_text = path.ends_with("json") || path.ends_with("md");
            let large = if path.starts_with("huge") { 200 << 30 } else { 4 << 30 };
            let size = if is_text || path.starts_with("tiny") { 1 } else { large };
            RepoFile::of_blob(path.into(), "0".repeat(if is_text { 40 } else { 64 }), size)
        };
        let tree = Tree::of(BTreeSet::from_iter(files.split(' ')).into_iter().map(file).collect());
        let mut choice = FileChoice::default();
        for path in asked.split_whitespace() {
            let all = path == "*";
            let path = (path != "-" && !all).then(|| path.to_owned());
            assert!(choice.merge(FileChoice::of(&Wanted {
                revision: "main".into(),
                path,
                all,
                refs: false
            })));
        }
        let whole = FileChoice { all: true, is_deliberate: true, ..choice.clone() };
        assert_eq!(whole.pick(kind, &tree).len(), tree.files.len());
        let picked = choice.pick(kind, &tree);
        let others = tree.files.iter().filter(|file| !picked.contains(file));
        Vec::from_iter(others.map(|file| file.path.as_str())).join(" ")
    }

    #[test]
    fn a_job_gets_its_weights_and_no_others() {
        let formats = "config.json m.bin m.bin.index.json m.safetensors onnx/config.json onnx/m.onnx";
        let quantised = "config.json m-BF16.gguf m-F16.gguf m-Q8-1-of-2.gguf m-Q8-2-of-2.gguf mmproj.gguf";
        let pipeline = "all.safetensors model_index.json unet/config.json unet/m.safetensors vae/config.json vae/m.safetensors";
        let exports = "config.json m.safetensors onnx/decoder.onnx onnx/decoder_q4.onnx onnx/encoder.onnx \
                       onnx/encoder.onnx_data onnx/encoder_q4.onnx";
        for (files, asked, others) in [
            (formats, "-", "m.bin onnx/m.onnx"),
            (formats, "config.json", "m.bin onnx/m.onnx"),
            (formats, "config.json m.bin", "onnx/m.onnx"),
            (formats, "m.bin.index.json", "m.safetensors onnx/m.onnx"),
            (formats, "onnx/config.json", "m.bin m.safetensors"),
            (formats, "", "m.bin m.safetensors onnx/m.onnx"),
            (quantised, "-", ""),
            (quantised, "config.json m-Q8-1-of-2.gguf", "m-BF16.gguf m-F16.gguf"),
            (quantised, "f16.gguf m-Q8-2-of-2.gguf", "m-BF16.gguf"),
            ("a.gguf b.gguf m.safetensors", "a.gguf", "b.gguf m.safetensors"),
            ("a.gguf b.gguf m.safetensors", "a.gguf -", "b.gguf"),
            ("m.bin m.h5 m.msgpack tokenizer.model", "m.safetensors", "m.h5 m.msgpack"),
            ("m.safetensors original/a.pth tiny.pt", "-", "original/a.pth"),
            ("m.bin m.safetensors optimizer.pt rng_state.pth training_args.bin", "-", "m.bin"),
            ("consolidated.safetensors pytorch_model.bin tf_model.h5", "-", "tf_model.h5"),
            ("model.safetensors pytorch_model.bin", "-", "pytorch_model.bin"),
            ("2_Dense/config.json 2_Dense/m.bin m.safetensors", "-", ""),
            ("2_Dense/config.json 2_Dense/m.bin m.bin m.safetensors modules.json", "m.safetensors", "m.bin"),
            (
                "a.safetensors b.safetensors demo.mp4 v/v.safetensors",
                "v/v.safetensors",
                "a.safetensors b.safetensors demo.mp4",
            ),
            ("a.safetensors b.safetensors config.json", "b.safetensors", "a.safetensors"),
            ("a-1-of-2.bin a-2-of-2.bin b.bin", "a-2-of-2.bin", "b.bin"),
            ("a.nemo b.nemo", "a.nemo", "b.nemo"),
            (
                "de/v.onnx de/v.onnx.json en/v.onnx en/v.onnx.json",
                "en/v.onnx.json",
                "de/v.onnx de/v.onnx.json",
            ),
            ("a/config.json a/m.bin b/config.json b/m.bin", "a/config.json", "b/config.json b/m.bin"),
            (
                pipeline,
                "all.safetensors",
                "unet/config.json unet/m.safetensors vae/config.json vae/m.safetensors",
            ),
            (pipeline, "unet/m.safetensors", ""),
            (exports, "onnx/encoder.onnx", "m.safetensors onnx/decoder_q4.onnx onnx/encoder_q4.onnx"),
        ] {
            assert_eq!(left_out(RepoKind::Model, files, asked), others, "{asked} of {files}");
        }
    }

    #[test]
    fn huge_alternatives_only_come_when_they_are_named() {
        let quantised = "README.md huge-Q4.gguf huge-Q8.gguf";
        for (files, asked, others) in [
            (quantised, "*", "huge-Q4.gguf huge-Q8.gguf"),
            (quantised, "-", "huge-Q4.gguf huge-Q8.gguf"),
            (quantised, "* huge-Q4.gguf", "huge-Q8.gguf"),
            ("a.gguf b.gguf", "* a.gguf", ""),
            ("huge/a.safetensors huge/b.safetensors tiny.png", "*", "huge/a.safetensors huge/b.safetensors"),
            ("config.json huge.bin huge.safetensors", "*", ""),
        ] {
            assert_eq!(left_out(RepoKind::Model, files, asked), others, "{asked} of {files}");
        }
    }

    #[test]
    fn only_a_large_dataset_comes_in_parts() {
        let large = "README.md extra.csv info.json part-0.csv part-1.csv";
        let huge = "README.md huge/0.csv sample/0.csv";
        for (files, asked, others) in [
            ("README.md a.csv b.csv", "a.csv", ""),
            ("README.md a.csv b.csv", "README.md", ""),
            (large, "README.md", "extra.csv part-0.csv part-1.csv"),
            (large, "README.md part-0.csv gone.csv", "extra.csv"),
            (large, "-", ""),
            (huge, "-", "huge/0.csv sample/0.csv"),
            (huge, "- sample/0.csv", "huge/0.csv"),
            (huge, "*", ""),
            ("huge/0.csv tiny/0.csv", "README.md", "huge/0.csv"),
        ] {
            assert_eq!(left_out(RepoKind::Dataset, files, asked), others, "{asked} of {files}");
        }
    }
}
