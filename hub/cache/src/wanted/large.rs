//! Which files of a large repository go with those that jobs have named. A further trip costs days, and so does
//! carrying terabytes, so what is inferred has a limit. Pure.

use hfcache_layout::card::README;
use hfcache_layout::paths::split_last;
use hfcache_layout::tree::{RepoFile, Tree, below};
use hfcache_layout::weights::{Format, WeightSet};
use std::collections::BTreeSet;

/// The most bytes that a bundle takes of a revision on the guess that a job needs them.
pub(super) const GUESS_MAX: u64 = 100 << 30;
/// Small files at the top that take more than this together are data, and no description.
const DESCRIPTION_MAX: u64 = 1 << 30;
/// With one of these files, a repository is one model and no collection.
const DESCRIPTIONS: [&str; 4] = ["adapter_config.json", "config.json", "model_index.json", "modules.json"];
/// The words by which `datasets` finds the splits of a dataset.
const SPLITS: [&str; 10] =
    ["dev", "eval", "evaluation", "test", "testing", "train", "training", "val", "valid", "validation"];

pub(super) fn total<'a>(files: impl IntoIterator<Item = &'a RepoFile>) -> u64 {
    files.into_iter().fold(0, |sum, file| sum.saturating_add(file.size))
}

pub(super) fn weight_sets<'a>(paths: impl Iterator<Item = &'a str>) -> Vec<WeightSet> {
    WeightSet::all(paths.map(|path| (path, 0, true)))
}

/// Whether these weights are quantisations or a collection, of which a job takes one. Together, they can have
/// terabytes.
pub(super) fn are_alternatives(list: &Tree, weights: &[&RepoFile]) -> bool {
    let sets = weight_sets(weights.iter().map(|file| file.path.as_str()));
    let is_collection = DESCRIPTIONS.iter().all(|name| list.file(name).is_none());
    sets.iter().filter(|set| is_collection || Format::of(&set.first) == Some(Format::Gguf)).count() > 1
}

/// The files with which a job gets far enough to name the others.
pub(super) fn description(tree: &Tree) -> Vec<&RepoFile> {
    let is_card = |file: &&RepoFile| file.path == README;
    let mut found: Vec<_> = tree
        .files
        .iter()
        .filter(|file| is_card(file) || !file.is_large() && !file.path.contains('/'))
        .collect();
    if total(found.iter().copied()) > DESCRIPTION_MAX {
        found.retain(is_card);
    }
    found
}

/// What the files of a numbered series have in common: their path with `0` for each number. A hash may follow
/// the count of shards, so that part is left out.
fn shape(path: &str) -> impl Iterator<Item = u8> + '_ {
    let bytes = path.split_once("-of-").map_or(path, |(numbered, _)| numbered).as_bytes();
    let runs = bytes.chunk_by(|one, next| one.is_ascii_digit() && next.is_ascii_digit());
    runs.map(|run| if run[0].is_ascii_digit() { b'0' } else { run[0] })
}

fn series<'a>(files: &'a [RepoFile], path: &str) -> Vec<&'a RepoFile> {
    let start = path.split(|c: char| c.is_ascii_digit()).next().unwrap_or_default();
    let near = files[files.partition_point(|file| file.path.as_str() < start)..].iter();
    near.take_while(|file| file.path.starts_with(start))
        .filter(|file| shape(&file.path).eq(shape(path)))
        .collect()
}

fn names_split(name: &str) -> bool {
    name.split(|c: char| !c.is_ascii_alphabetic()).any(|word| SPLITS.contains(&word))
}

/// The directory that has all splits of the configuration of this file. `load_dataset` reads all of them, even for
/// one split. Other files at the top have nothing in common.
fn configuration(path: &str) -> Option<&str> {
    let (dir, name) = split_last(path);
    match dir.split('/').position(names_split) {
        Some(depth) => {
            let above: usize = dir.split('/').take(depth).map(|name| name.len() + 1).sum();
            Some(&dir[..above.saturating_sub(1)])
        }
        None => (!dir.is_empty() || names_split(name)).then_some(dir),
    }
}

/// The named files of a dataset, each with its configuration if that fits, or else with its series in the same
/// directory if that does.
pub(super) fn with_related<'a>(tree: &'a Tree, named: &BTreeSet<&'a str>) -> BTreeSet<&'a str> {
    let mut picked = BTreeSet::new();
    let mut room = GUESS_MAX;
    let mut take = |mut files: Vec<&'a RepoFile>| {
        files.retain(|file| !picked.contains(file.path.as_str()));
        if let Some(rest) = room.checked_sub(total(files.iter().copied())) {
            room = rest;
            picked.extend(files.into_iter().map(|file| file.path.as_str()));
        }
    };
    for dir in named.iter().filter_map(|path| configuration(path)).collect::<BTreeSet<_>>() {
        take(below(&tree.files, dir).iter().filter(|file| configuration(&file.path) == Some(dir)).collect());
    }
    let mut seen = BTreeSet::new();
    for path in named {
        let dir = split_last(path).0;
        if seen.insert((dir, shape(path).collect::<Vec<_>>())) {
            let mut files = series(below(&tree.files, dir), path);
            files.retain(|file| split_last(&file.path).0 == dir);
            take(files);
        }
    }
    &picked | named
}

/// If a job names the file after one that is `held`, it is reading through a series. Returns the files from there
/// on. They may take as much as the series has here, so that the number of trips only grows with the logarithm.
pub(super) fn continuation<'a>(tree: &'a Tree, held: &BTreeSet<String>, path: &str) -> Vec<&'a RepoFile> {
    let series = series(&tree.files, path);
    let is_held = |file: &&RepoFile| held.contains(&file.path);
    let (before, rest) = series.split_at(series.partition_point(|file| file.path.as_str() < path));
    if !before.last().is_some_and(is_held) {
        return Vec::new();
    }
    let mut room = Some(GUESS_MAX.max(total(before.iter().copied().filter(is_held))));
    let fits = |file: &&RepoFile| {
        room = room.and_then(|room| room.checked_sub(file.size));
        room.is_some()
    };
    rest.iter().copied().filter(|file| !is_held(file)).take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each file has 10 GiB. `N` in a path stands for the numbers from 00 to 39.
    fn tree(paths: &str) -> Tree {
        let all =
            paths.split(' ').flat_map(|path| (0..40).map(move |n| path.replace('N', &format!("{n:02}"))));
        let file = |path| RepoFile::of_blob(path, "0".repeat(64), 10 << 30);
        Tree::of(all.collect::<BTreeSet<_>>().into_iter().map(file).collect())
    }

    #[test]
    fn a_named_file_brings_its_configuration_or_its_series_if_they_fit() {
        for (files, named, others) in [
            ("full/N.gz sample/0.gz sample/a.gz", "sample/0.gz", "sample/a.gz"),
            ("en/c4-train.N-of-40.gz", "en/c4-train.00-of-40.gz", ""),
            (
                "en/train-N.gz en/val-0-of-2-ab.gz en/val-1-of-2-cd.gz",
                "en/val-0-of-2-ab.gz",
                "en/val-1-of-2-cd.gz",
            ),
            ("de/test/0.gz de/train/x/0.gz en/test/0.gz", "de/train/x/0.gz", "de/test/0.gz"),
            ("extra.csv more/N.csv test.csv train/a.csv", "test.csv", "train/a.csv"),
            ("de.csv en.csv", "de.csv", ""),
            ("2013/0.gz 2013/1.gz 2014/0.gz", "2013/0.gz", "2013/1.gz"),
        ] {
            let tree = tree(files);
            let mut picked = with_related(&tree, &BTreeSet::from([named]));
            assert!(picked.remove(named));
            assert_eq!(picked.into_iter().collect::<Vec<_>>().join(" "), others, "{named} of {files}");
        }
    }

    #[test]
    fn all_guesses_share_one_limit() {
        let tree = tree("N/a.gz N/b.gz");
        let named = tree.files.iter().step_by(2).map(|file| file.path.as_str()).collect();
        assert_eq!(with_related(&tree, &named).len(), 40 + 5);
    }

    #[test]
    fn a_job_that_reads_through_a_series_gets_more_with_each_trip() {
        let tree = tree("chunk-N/part.gz");
        let next = |held: usize, named: usize| {
            let held = tree.files[..held].iter().map(|file| file.path.clone()).collect();
            continuation(&tree, &held, &tree.files[named].path).len()
        };
        assert_eq!([next(0, 0), next(1, 5), next(1, 1), next(11, 11), next(22, 22)], [0, 0, 10, 11, 18]);
    }
}
