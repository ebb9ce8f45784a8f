//! Which files of a withdrawn repository are closed in other repositories, too: its weights and its data.
//! Configurations, tokenizers, code and the pictures of cards are often shared. Pure.

use crate::paths::split_last;
use crate::repo_id::RepoKind;
use crate::tree::RepoFile;
use crate::weights::{has_ending, is_weights};
use std::collections::BTreeSet;

/// Any file of this size is the work of its repository, whatever its name.
const LARGE: u64 = 64 << 20;
/// Smaller tables, such as `{}` or a heading, are the same in unrelated repositories.
const TABLE_MIN: u64 = 16;
const TABLES: [&str; 6] = ["arrow", "csv", "jsonl", "ndjson", "parquet", "tsv"];
/// A file with one of these words in its path has rows, even if it is plain JSON or text.
const SPLITS: [&str; 6] = ["data", "dev", "test", "train", "valid", "validation"];
const TOKENIZERS: [&str; 5] = ["merges.txt", "sentencepiece", "spiece.model", "tokenizer", "vocab."];
/// What a card can show or link to.
const MEDIA: [&str; 9] = ["gif", "ico", "jpeg", "jpg", "mp4", "pdf", "png", "svg", "webp"];
const EMBLEMS: [&str; 5] = ["badge", "banner", "icon", "logo", "thumbnail"];
const CARD_FOLDERS: [&str; 9] =
    ["", ".github", "asset", "assets", "doc", "docs", "figs", "figures", "static"];
/// More pictures than a card shows are data, wherever they are.
const ILLUSTRATIONS_MAX: usize = 16;

pub struct FileReach<'a> {
    pub closed: Vec<&'a RepoFile>,
    /// What a dataset stores like data, although it is none.
    pub spared: Vec<&'a RepoFile>,
}

impl<'a> FileReach<'a> {
    pub fn of(kind: RepoKind, files: &'a [RepoFile]) -> Self {
        let is_own_work = |file: &RepoFile| is_weights(&file.path) || file.size >= LARGE;
        let is_data = |file: &RepoFile| kind == RepoKind::Dataset && (file.is_large() || is_table(file));
        let candidates: Vec<&RepoFile> =
            files.iter().filter(|file| file.size > 0 && (is_own_work(file) || is_data(file))).collect();
        let illustrations = illustrations(&candidates);
        let (closed, spared) = candidates.iter().partition(|file| {
            is_own_work(file) || !(is_tokenizer(&file.path) || illustrations.contains(file.path.as_str()))
        });
        Self { closed, spared }
    }
}

fn has_word(text: &str, words: &[&str]) -> bool {
    text.to_lowercase().split(|c: char| !c.is_ascii_alphabetic()).any(|word| words.contains(&word))
}

fn is_table(file: &RepoFile) -> bool {
    let is_split = has_ending(&file.path, &["json", "txt"]) && has_word(&file.path, &SPLITS);
    file.size >= TABLE_MIN && (has_ending(&file.path, &TABLES) || is_split)
}

fn is_tokenizer(path: &str) -> bool {
    !has_ending(path, &TABLES) && TOKENIZERS.iter().any(|start| split_last(path).1.starts_with(start))
}

/// The paths of the pictures that belong to the card. A dataset that has nothing else consists of its pictures.
fn illustrations<'a>(files: &[&'a RepoFile]) -> BTreeSet<&'a str> {
    let paths = || files.iter().map(|file| file.path.as_str());
    let few = |is_one: &dyn Fn(&str) -> bool| {
        let found: BTreeSet<_> = paths().filter(|path| has_ending(path, &MEDIA) && is_one(path)).collect();
        if found.len() <= ILLUSTRATIONS_MAX { found } else { BTreeSet::new() }
    };
    let mut emblems = few(&|path| has_word(split_last(path).1, &EMBLEMS));
    let beside_card = few(&|path| CARD_FOLDERS.contains(&path.split_once('/').map_or("", |(top, _)| top)));
    // A file `metadata.csv` only has the labels of pictures.
    let is_other_data = |path: &str| {
        !(emblems.contains(path) || beside_card.contains(path) || split_last(path).1.starts_with("metadata."))
    };
    if paths().any(is_other_data) {
        emblems.extend(beside_card);
    }
    emblems
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the paths of files in LFS, and of those in git.
    fn closed(kind: RepoKind, size: u64, in_lfs: &str, in_git: &str) -> String {
        let file = |path: &str, digits| RepoFile::of_blob(path.into(), "a".repeat(digits), size);
        let large = in_lfs.split_whitespace().map(|path| file(path, 64));
        let files: Vec<_> = large.chain(in_git.split_whitespace().map(|path| file(path, 40))).collect();
        FileReach::of(kind, &files).closed.iter().map(|file| file.path.as_str()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_model_closes_its_weights_and_very_large_files() {
        let weights = "model.safetensors a/pytorch_model.bin x.gguf tree.pkl";
        let others = "config.json tokenizer.model modeling.py training_args.bin logo.png results.csv";
        assert_eq!(closed(RepoKind::Model, 99, &format!("{weights} {others}"), ""), weights);
        assert_eq!(closed(RepoKind::Model, LARGE, others, ""), others);
        assert_eq!(closed(RepoKind::Model, 0, weights, ""), "");
    }

    #[test]
    fn a_dataset_closes_its_data_but_not_what_its_card_shows() {
        let many: Vec<_> = (0..=ILLUSTRATIONS_MAX).map(|number| format!("logo_{number}.png")).collect();
        let many = many.join(" ") + " a.zip";
        for (in_lfs, in_git, wanted) in [
            ("logo.png", "README.md train.jsonl dataset_infos.json load.py", "train.jsonl"),
            ("a.parquet plot.jpg assets/b.gif paper.pdf tokenizer.model", "", "a.parquet"),
            ("images/Lab-Logo.PNG images/1.png train/2.jpg", "dev.json", "images/1.png train/2.jpg dev.json"),
            ("logo.png scan.png", "metadata.csv", "scan.png metadata.csv"),
            (many.as_str(), "", many.as_str()),
        ] {
            assert_eq!(closed(RepoKind::Dataset, 99, in_lfs, in_git), wanted);
        }
        assert_eq!(closed(RepoKind::Dataset, 3, "a.parquet", "test.json"), "a.parquet");
    }
}
