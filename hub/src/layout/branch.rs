//! When a branch may move: jobs that have loaded its old commit without a network must load the new one, too.

use super::tree::{RepoFile, Tree};
use std::collections::BTreeSet;

/// The files of the new commit that must be here first. `held` are the paths that the old commit has here.
pub(crate) fn needed<'a>(old: Option<&Tree>, held: &BTreeSet<String>, new: &'a Tree) -> Vec<&'a RepoFile> {
    if held.is_empty() {
        return Vec::new();
    }
    let was_complete = old.is_some_and(|old| old.files.iter().all(|file| held.contains(&file.path)));
    // Its content may have another name now, as when weights are split differently.
    let lost_file = held.iter().any(|path| new.file(path).is_none());
    let is_needed = |file: &&RepoFile| {
        let is_added = old.map_or(lost_file, |old| old.file(&file.path).is_none());
        // Without a network, clients take a small file that is not here for one that does not exist.
        held.contains(&file.path) || is_added && (was_complete || lost_file || file.sha256.is_none())
    };
    new.files.iter().filter(is_needed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(paths: &str) -> Tree {
        let file = |path: &str| RepoFile {
            path: path.into(),
            size: 1,
            oid: "0".repeat(40),
            sha256: path.ends_with(".bin").then(|| "0".repeat(64)),
        };
        Tree::of(paths.split(' ').map(file).collect())
    }

    #[test]
    fn the_new_commit_needs_what_jobs_have_used_or_would_miss() {
        for (old, held, new, wanted, why) in [
            ("a.bin b.bin c", "a.bin c", "a.bin b.bin c", "a.bin c", "only what was here"),
            ("a.bin b.bin", "a.bin", "a.bin b.bin c.bin d", "a.bin d", "new small files"),
            ("a.bin", "a.bin", "a.bin b.bin", "a.bin b.bin", "what was complete stays so"),
            ("a.bin b.bin", "a.bin", "a1.bin a2.bin b.bin", "a1.bin a2.bin", "weights have new names"),
            ("a.bin", "", "a.bin b", "", "nothing was here"),
        ] {
            let (held, new) = (held.split_whitespace().map(str::to_owned).collect(), tree(new));
            let found: Vec<&str> =
                needed(Some(&tree(old)), &held, &new).iter().map(|f| f.path.as_str()).collect();
            assert_eq!(found.join(" "), wanted, "{why}");
        }
    }
}
