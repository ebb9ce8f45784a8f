//! Which files a commit lacks before a command may say that it is here. `pin`, `warm` and `bundle create` all ask
//! this. Few commits are ever wanted with all their files, because models come in several formats.

use super::choice::{FileChoice, SMALL_MAX, part_of};
use super::large::{are_alternatives, total, weight_sets};
use crate::cache::repo::Repo;
use hfcache_base::meta::Presence;
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::paths::{beside, split_last};
use hfcache_layout::repo_id::RepoKind;
use hfcache_layout::shards::set_of;
use hfcache_layout::tree::{RepoFile, Tree};
use hfcache_layout::weights::roles::{
    GENERATION_CONFIG, format_of, is_for_transformers, is_paper, is_setting,
};
use hfcache_layout::weights::{Format, WeightSet, can_run_code};
use std::collections::{BTreeMap, BTreeSet};

/// The most that the settings of a model take together. Beyond that, most of these files are samples or logs.
const SETTINGS_MAX: u64 = 1 << 30;
/// In the name of a projector for images, which goes with any quantisation.
const PROJECTOR: &str = "mmproj";

/// The paths that a commit has had, each with whether it is stored or absent.
pub type FilesHad = BTreeMap<String, bool>;

/// The paths of the files that are not stored, although they should be.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Lacking {
    /// Jobs have loaded these, or cannot do without them.
    pub needed: BTreeSet<String>,
    /// No job has fetched these so far, but the next one may. A commit is of use without them.
    pub optional: BTreeSet<String>,
    /// The commit has had no weights or data, and nothing tells which of them are meant.
    pub is_undecided: bool,
}

/// Reads what the snapshot of a commit has.
pub async fn files_had(repo: &Repo, commit: &str) -> Result<FilesHad> {
    let entries = repo.snapshot(commit).await?.into_iter();
    let had = entries.filter(|entry| entry.content.is_some() || entry.presence != Presence::Present);
    Ok(had.map(|entry| (entry.path, entry.content.is_some())).collect())
}

impl Lacking {
    pub async fn read(repo: &Repo, commit: &str) -> Result<Self> {
        let (list, had) = (repo.tree(commit).await?, files_had(repo, commit).await?);
        Ok(Self::new(repo.id.kind, list.as_deref(), &had))
    }

    /// `list` has all files of the commit, if they are known.
    pub fn new(kind: RepoKind, list: Option<&Tree>, had: &FilesHad) -> Self {
        let Self { mut needed, mut optional, is_undecided } = match list {
            Some(list) if kind == RepoKind::Model => Self::of_model(list, had),
            Some(list) => Self::of_data(list, had),
            None => Self { is_undecided: !looks_usable(kind, had), ..Self::default() },
        };
        optional.retain(|path| !had.contains_key(path) && !needed.contains(path));
        needed.retain(|path| !had.contains_key(path));
        needed.extend(had.iter().filter(|(_, is_stored)| !**is_stored).map(|(path, _)| path.clone()));
        Self { needed, optional, is_undecided }
    }

    /// Fails unless the commit counts as here.
    pub fn require_here(&self) -> Result<()> {
        let reason = match self.needed.first() {
            Some(only) if self.needed.len() == 1 => format!("{only} is not in the cache"),
            Some(first) => format!("{} files are not in the cache, such as {first}", self.needed.len()),
            None if self.is_undecided => {
                "its weights or data are not in the cache, and nothing tells which of them you need".into()
            }
            None => return Ok(()),
        };
        Err(Error::new(Kind::NotFound, reason))
    }

    /// A small repository is wanted as a whole. Of a large one, people fetch a sample on purpose.
    fn of_data(list: &Tree, had: &FilesHad) -> Self {
        let is_unused =
            list.files.iter().any(|file| is_data(&file.path)) && !had.keys().any(|path| is_data(path));
        if total(&list.files) > SMALL_MAX {
            return Self { is_undecided: is_unused, ..Self::default() };
        }
        let mut lacking = Self::default();
        list.files.iter().for_each(|file| lacking.add(&file.path, is_unused));
        lacking
    }

    fn of_model(list: &Tree, had: &FilesHad) -> Self {
        let mut lacking = Self::default();
        let parts = lacking.finish_sets(list, had);
        let mut usual = FileChoice::USUAL.pick(RepoKind::Model, list);
        usual.retain(|file| is_weights(file) || is_foreign(file));
        if parts.is_empty() {
            lacking.is_undecided = are_alternatives(list, &usual);
            if !lacking.is_undecided {
                usual.iter().for_each(|file| lacking.add(&file.path, true));
            }
        }
        // Loaders try safetensors first, and do not go on to the pickle that is here if those cannot come.
        let pickles = list.files.iter().filter(|file| had.contains_key(&file.path) && is_weights(file));
        let pickles = pickles.filter(|file| Format::of(&file.path) == Some(Format::Torch));
        let pickled: BTreeSet<&str> = pickles.map(|file| part_of(list, &file.path)).collect();
        if !are_alternatives(list, &usual) {
            let first = usual.iter().filter(|file| pickled.contains(part_of(list, &file.path)));
            first
                .filter(|file| Format::of(&file.path) == Some(Format::Safetensors))
                .for_each(|file| lacking.add(&file.path, false));
        }
        // A download of a model in several parts may have ended between two of them. The weights at the top of a
        // pipeline are no part, but the same model as a single file.
        let is_pipeline = list.file("model_index.json").is_some();
        if list.file("modules.json").is_some() || is_pipeline && parts.iter().any(|part| !part.is_empty()) {
            for file in usual.iter().filter(|file| is_weights(file)) {
                let part = part_of(list, &file.path);
                let is_single_file = is_pipeline && part.is_empty();
                if !is_single_file && !parts.contains(part) {
                    lacking.add(&file.path, part.is_empty());
                }
            }
        }
        lacking.add_settings(list);
        // Without this one, the weights are refused.
        let weights = had.keys().chain(&lacking.needed).filter(|path| is_for_transformers(path));
        let required: BTreeSet<String> = weights.map(|path| beside(path, GENERATION_CONFIG)).collect();
        lacking.needed.extend(required.into_iter().filter(|path| list.file(path).is_some()));
        lacking
    }

    /// Adds all files of each set of weights that was begun. Returns the parts of the model that have such a set.
    fn finish_sets<'a>(&mut self, list: &'a Tree, had: &FilesHad) -> BTreeSet<&'a str> {
        let mut begun = BTreeSet::new();
        let mut usable_parts = BTreeSet::new();
        for file in list.files.iter().filter(|file| had.contains_key(&file.path) && is_weights(file)) {
            if begun.contains(file.path.as_str()) {
                continue;
            }
            let set = set_with(list, file);
            if set.iter().all(|file| had.contains_key(&file.path)) {
                usable_parts.insert(part_of(list, &file.path));
            }
            begun.extend(set.into_iter().map(|file| file.path.as_str()));
        }
        for path in &begun {
            self.add(path, !usable_parts.contains(part_of(list, path)));
        }
        begun.into_iter().map(|path| part_of(list, path)).collect()
    }

    /// Adds the settings, and the indexes and projectors beside the weights that were added.
    fn add_settings(&mut self, list: &Tree) {
        let place = |path: &str| Some((split_last(path).0.to_owned(), format_of(path)?));
        let places: BTreeSet<_> = self.needed.union(&self.optional).filter_map(|path| place(path)).collect();
        let is_companion = |file: &&RepoFile| {
            (Format::of(&file.path).is_none() || file.path.contains(PROJECTOR))
                && place(&file.path).is_some_and(|at| places.contains(&at))
        };
        let mut settings: Vec<&RepoFile> = list.files.iter().filter(|file| is_setting(file)).collect();
        if total(settings.iter().copied()) > SETTINGS_MAX {
            settings.retain(|file| !file.is_large() && !file.path.contains('/'));
        }
        for file in list.files.iter().filter(is_companion).chain(settings) {
            self.add(&file.path, false);
        }
    }

    fn add(&mut self, path: &str, is_needed: bool) {
        let paths = if is_needed { &mut self.needed } else { &mut self.optional };
        paths.insert(path.to_owned());
    }
}

/// Whether a file is more than what somebody reads who only looks at a dataset.
fn is_data(path: &str) -> bool {
    path.contains('/') || !(is_paper(path) || path.starts_with("dataset_info"))
}

/// Whether a file has no known format of weights, and is neither a setting nor for people.
fn is_foreign(file: &RepoFile) -> bool {
    format_of(&file.path).is_none() && !is_setting(file) && !is_paper(&file.path)
}

/// Whether a job that has this file has chosen its weights. Other pickles may be vocabularies.
fn is_weights(file: &RepoFile) -> bool {
    let path = file.path.as_str();
    let has_format = !weight_sets([path].into_iter()).is_empty() && !path.contains(PROJECTOR);
    has_format || is_foreign(file) && !can_run_code(path)
}

/// The files that are only of use together with this one, including itself.
fn set_with<'a>(list: &'a Tree, file: &'a RepoFile) -> Vec<&'a RepoFile> {
    // ONNX keeps large tensors in files that continue the name of the graph.
    match file.path.rsplit_once(".onnx") {
        Some((stem, _)) => {
            let graph = format!("{stem}.onnx");
            list.files.iter().filter(|other| other.path.starts_with(&graph)).collect()
        }
        None => set_of(list, &file.path).unwrap_or_else(|| vec![file]),
    }
}

/// Judges a commit without a list by the names that it has had.
fn looks_usable(kind: RepoKind, had: &FilesHad) -> bool {
    let sets = weight_sets(had.keys().map(String::as_str));
    if kind == RepoKind::Model && (!sets.is_empty() || had.contains_key("config.json")) {
        return sets.iter().any(WeightSet::is_whole);
    }
    had.keys().any(|path| is_data(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the needed files, the optional ones with `?`, and `undecided`. In `had`, `-` marks an absent file.
    /// Files have 4 GiB, unless they are text.
    fn lacking(kind: RepoKind, files: Option<&str>, had: &str) -> String {
        let file = |path: &str| {
            let is_text = path.ends_with("json") || path.ends_with("md");
            let size = if is_text { 1 } else { 4 << 30 };
            RepoFile::of_blob(path.into(), "0".repeat(if is_text { 40 } else { 64 }), size)
        };
        let sorted = files.map(|files| files.split(' ').collect::<BTreeSet<_>>());
        let list = sorted.map(|paths| Tree::of(paths.into_iter().map(file).collect()));
        let entry = |path: &str| (path.trim_start_matches('-').to_owned(), !path.starts_with('-'));
        let found = Lacking::new(kind, list.as_ref(), &had.split_whitespace().map(entry).collect());
        assert_eq!(found.require_here().is_ok(), found.needed.is_empty() && !found.is_undecided);
        let mut words: Vec<String> = found.needed.into_iter().collect();
        words.extend(found.optional.iter().map(|path| format!("?{path}")));
        words.extend(found.is_undecided.then(|| "undecided".to_owned()));
        words.join(" ")
    }

    #[test]
    fn a_model_needs_what_it_has_had_and_one_whole_set_of_weights() {
        let formats = "README.md config.json m.bin m.safetensors m.onnx m.onnx_data training_args.bin";
        let shards = "config.json m-1-of-2.bin m-2-of-2.bin m.bin.index.json m.safetensors";
        let quantised = "config.json m-Q4_0.gguf m-Q8_0.gguf mmproj.gguf";
        let pipeline = "all.safetensors model_index.json unet/config.json unet/m.safetensors vae/config.json \
                        vae/m.safetensors";
        let modules = "2_Dense/config.json 2_Dense/m.bin m.safetensors modules.json";
        for (files, had, expected) in [
            (formats, "", "m.safetensors ?config.json"),
            (formats, "config.json training_args.bin", "m.safetensors"),
            (formats, "config.json -README.md -m.bin", "README.md m.bin ?m.safetensors"),
            (formats, "config.json m.bin", "?m.safetensors"),
            (formats, "m.bin", "?config.json ?m.safetensors"),
            (formats, "config.json m.onnx", "m.onnx_data"),
            (shards, "config.json m-2-of-2.bin", "m-1-of-2.bin ?m.bin.index.json ?m.safetensors"),
            (shards, "config.json m-2-of-2.bin m.safetensors", "?m-1-of-2.bin ?m.bin.index.json"),
            (shards, "config.json m.safetensors", ""),
            (quantised, "config.json mmproj.gguf", "undecided"),
            (quantised, "config.json -m-Q8_0.gguf", "m-Q8_0.gguf ?mmproj.gguf"),
            ("a.safetensors b.safetensors", "", "undecided"),
            ("a.nemo b.nemo", "a.nemo", ""),
            ("generation_config.json m.safetensors", "m.safetensors", "generation_config.json"),
            ("generation_config.json m.gguf", "m.gguf", "?generation_config.json"),
            ("README.md tokenizer.json", "tokenizer.json", ""),
            (pipeline, "model_index.json unet/config.json vae/config.json all.safetensors", ""),
            (
                pipeline,
                "model_index.json vae/config.json vae/m.safetensors",
                "?unet/config.json ?unet/m.safetensors",
            ),
            (modules, "2_Dense/config.json 2_Dense/m.bin modules.json", "m.safetensors"),
        ] {
            assert_eq!(lacking(RepoKind::Model, Some(files), had), expected, "{had} of {files}");
        }
    }

    #[test]
    fn the_rest_of_a_large_dataset_never_comes() {
        let (small, large) = ("README.md a-0.csv a-1.csv", "README.md a-0.csv a-1.csv a-2.csv");
        for (files, had, expected) in [
            (small, "README.md", "a-0.csv a-1.csv"),
            (small, "README.md a-0.csv", "?a-1.csv"),
            (large, "a-0.csv", ""),
            (large, "README.md -a-0.csv", "a-0.csv"),
            (large, "README.md", "undecided"),
        ] {
            assert_eq!(lacking(RepoKind::Dataset, Some(files), had), expected, "{had} of {files}");
        }
    }

    #[test]
    fn without_a_list_the_names_tell() {
        for (had, expected) in [
            ("", "undecided"),
            ("config.json", "undecided"),
            ("config.json m-1-of-2.bin", "undecided"),
            ("config.json -m.bin", "m.bin"),
            ("tokenizer.json", ""),
        ] {
            assert_eq!(lacking(RepoKind::Model, None, had), expected, "{had}");
        }
    }
}
