//! Tells by their names which files of a model are only useful together. Pure.

use crate::paths::split_last;
use crate::tree::{RepoFile, Tree};
use std::collections::BTreeMap;

/// The text between the number of a shard and their count.
const OF: &str = "-of-";
/// Numbers after these words tell alternatives apart, of which a job needs one.
const ALTERNATIVES: [&str; 10] =
    ["checkpoint", "ckpt", "epoch", "fold", "iter", "layer", "run", "seed", "step", "version"];

/// What is before and after the number that ends at this position, and that number.
fn split_at_number(path: &str, end: usize) -> Option<((&str, &str), usize)> {
    let (stem, after) = path.split_at(end);
    let before = stem.trim_end_matches(|c: char| c.is_ascii_digit());
    Some(((before, after), stem[before.len()..].parse().ok()?))
}

/// What is before and after the number of a shard in its path, and that number.
fn split(path: &str) -> Option<((&str, &str), usize)> {
    let name = split_last(path).1;
    let counted = name.rfind(OF);
    let end = path.len() - name.len() + counted.or_else(|| name.rfind('.'))?;
    let ((before, after), number) = split_at_number(path, end)?;
    if counted.is_none() {
        let word = before.strip_suffix(['-', '_', '.'])?.to_ascii_lowercase();
        // As in `Q4_0` or `v1.1`.
        if word.ends_with(|c: char| c.is_ascii_digit()) || ALTERNATIVES.iter().any(|end| word.ends_with(end))
        {
            return None;
        }
    }
    Some(((before, after), number))
}

/// A path such as `model-1-of-2.bin`, with `*` for the number of the shard.
pub(super) fn pattern(path: &str) -> Option<String> {
    let ((before, after), _) = split_at_number(path, path.rfind(OF)?)?;
    let has_count = after[OF.len()..].starts_with(|c: char| c.is_ascii_digit());
    has_count.then(|| format!("{before}*{after}"))
}

/// The number of shards that a path such as `model-1-of-2.bin` names.
pub(super) fn count(path: &str) -> Option<u64> {
    split_last(path).1.rsplit_once(OF)?.1.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// One of these paths whose name counts more shards than there are among them.
pub fn with_missing_shards<'a>(paths: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    // A hash may follow the count, and differ between the shards.
    let mut sets: BTreeMap<(&str, u64), (&str, u64)> = BTreeMap::new();
    for path in paths {
        if let Some((((before, _), _), count)) = split(path).zip(count(path)) {
            sets.entry((before, count)).or_insert((path, 0)).1 += 1;
        }
    }
    sets.into_iter().find(|((_, count), (_, found))| found < count).map(|(_, (path, _))| path)
}

/// All shards of the set that this file belongs to. Their numbers begin at 0 or 1 and have no gaps.
pub fn set_of<'a>(tree: &'a Tree, path: &str) -> Option<Vec<&'a RepoFile>> {
    let (pattern, _) = split(path)?;
    let first = tree.files.partition_point(|file| file.path.as_str() < pattern.0);
    let mut set = Vec::new();
    let mut highest = 0;
    for file in tree.files[first..].iter().take_while(|file| file.path.starts_with(pattern.0)) {
        if let Some((_, number)) = split(&file.path).filter(|(other, _)| *other == pattern) {
            highest = number.max(highest);
            set.push(file);
        }
    }
    (set.len() > 1 && highest <= set.len()).then_some(set)
}

/// What the files of one split of a dataset have in common: their path up to the first digit of the name, and
/// their extension.
pub fn split_of(path: &str) -> Option<(&str, &str)> {
    let name = split_last(path).1;
    let (stem, extension) = name.rsplit_once('.')?;
    let number = stem.find(|c: char| c.is_ascii_digit())?;
    Some((&path[..path.len() - name.len() + number], extension))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_tell_of_missing_shards() {
        let find = |paths: &'static str| with_missing_shards(paths.split(' '));
        assert_eq!(find("a-0-of-2-ab.gz a-1-of-2-cd.gz b-1.gz best-of-3.md"), None);
        assert_eq!(find("a-0-of-1.gz b-0-of-3.gz b-2-of-3.gz"), Some("b-0-of-3.gz"));
    }

    #[test]
    fn shards_belong_together_and_alternatives_do_not() {
        let file = |path: &str| RepoFile::of_blob(path.into(), String::new(), 1);
        for (first, second, is_set) in [
            ("model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors", true),
            ("q/m-Q4_0-00001-of-00002.gguf", "q/m-Q4_0-00002-of-00002.gguf", true),
            ("consolidated.00.pth", "consolidated.01.pth", true),
            ("shard-1.bin", "shard-2.bin", true),
            ("model-00001-of-00002.bin", "model-00002-of-00002.safetensors", false),
            ("a/shard-1.bin", "b/shard-2.bin", false),
            ("m-Q4_0.gguf", "m-Q4_1.gguf", false),
            ("epoch-1.pt", "epoch-2.pt", false),
            ("model-v1.ckpt", "model-v2.ckpt", false),
            ("model_224.pt", "model_384.pt", false),
            ("1", "2", false),
        ] {
            let tree = Tree::of(vec![file(first), file(second)]);
            assert_eq!(set_of(&tree, second).is_some(), is_set, "{second}");
        }
    }
}
