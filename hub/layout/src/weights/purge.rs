//! Tells by two lists of files whether a purge has damaged a model. Pure.

use super::WeightSet;
use crate::paths::split_last;
use crate::tree::{RepoFile, Tree};
use std::collections::BTreeSet;

fn has_whole_weights(tree: &Tree) -> bool {
    let sets = WeightSet::all(tree.files.iter().map(|file| (file.path.as_str(), file.size, true)));
    sets.iter().any(WeightSet::is_whole)
}

/// Whether a model no longer has weights with all their shards.
pub fn has_lost_weights(before: &Tree, after: &Tree) -> bool {
    has_whole_weights(before) && !has_whole_weights(after)
}

/// Whether a model has lost a file from which loaders take their settings, and has no new or changed file. People
/// change files and remove whole directories, but a purge only takes single files.
pub fn has_only_lost_settings(before: &Tree, after: &Tree) -> bool {
    let dirs: BTreeSet<&str> = after.files.iter().map(|file| split_last(&file.path).0).collect();
    let is_lost_setting = |file: &RepoFile| {
        let (dir, name) = split_last(&file.path);
        (name.ends_with("config.json") || name.starts_with("chat_template."))
            && dirs.contains(dir)
            && after.file(&file.path).is_none()
    };
    let is_unchanged = |file: &RepoFile| before.file(&file.path).is_some_and(|old| old.is_named(file.etag()));
    before.files.iter().any(is_lost_setting)
        && after.files.iter().all(is_unchanged)
        && has_whole_weights(after)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file that ends with `'` has other content.
    fn tree(paths: &str) -> Tree {
        let file = |path: &str| {
            let etag = if path.ends_with('\'') { "1" } else { "0" }.repeat(64);
            RepoFile::of_blob(path.trim_end_matches('\'').into(), etag, 1 << 20)
        };
        Tree::of(paths.split(' ').map(file).collect())
    }

    #[test]
    fn a_purge_takes_single_files_and_changes_none() {
        let before = tree("chat_template.jinja config.json model.safetensors notes.txt old/config.json");
        for (after, is_purged) in [
            ("chat_template.jinja model.safetensors notes.txt old/config.json", true),
            ("config.json model.safetensors", true),
            ("chat_template.jinja config.json model.safetensors", false),
            ("config.json model.safetensors'", false),
            ("config.json model.safetensors new.txt", false),
            ("config.json notes.txt", false),
        ] {
            assert_eq!(has_only_lost_settings(&before, &tree(after)), is_purged, "{after}");
        }
    }
}
