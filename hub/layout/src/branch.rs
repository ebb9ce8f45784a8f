//! When a branch may move: jobs that have loaded its old commit without a network must load the new one, too.

use super::tree::{RepoFile, Tree};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The branch that clients mean if they do not name one.
pub const MAIN: &str = "main";
/// What lock files and the record of use call the commit in `.by-name`. That is `main`, unless a repository has a
/// branch of this name, with a folder that was imported into it. No import makes one, and no Hub moves it.
pub const BY_NAME: &str = "by-name";

/// Where the cache has a branch whose short name belongs to a tag.
pub const HEADS: &str = "refs/heads/";
/// Where it has tags, in addition to the name that clients look for.
pub const TAGS: &str = "refs/tags/";
/// Where it has pull requests.
pub const PULL_REFS: &str = "refs/pr/";

/// What keeps a branch from following the upstream Hub.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateBlocker {
    /// The commit of the branch.
    pub old: String,
    /// The one that it waits for; `None` if the gateway may not find that out.
    pub new: Option<String>,
    /// Files of that commit which cannot come.
    pub refused: BTreeSet<String>,
    pub reason: String,
}

/// The files of the new commit that must be here first. `held` are the paths that the old commit has here.
/// Files in `refused` only count if jobs would fail without them.
pub fn needed<'a>(
    old: Option<&Tree>,
    held: &BTreeSet<String>,
    new: &'a Tree,
    refused: &BTreeSet<String>,
) -> Vec<&'a RepoFile> {
    if held.is_empty() {
        return Vec::new();
    }
    let was_complete = old.is_some_and(|old| old.files.iter().all(|file| held.contains(&file.path)));
    // Its content may have another name now, as when weights are split differently.
    let lost: BTreeSet<&str> =
        held.iter().filter(|path| new.file(path).is_none()).map(|path| ending(path)).collect();
    let lost_file = !lost.is_empty();
    let is_added = |file: &RepoFile| old.map_or(lost_file, |old| old.file(&file.path).is_none());
    let gets_weights = new.files.iter().any(|file| {
        file.is_large() && !refused.contains(&file.path) && (is_added(file) || held.contains(&file.path))
    });
    let is_needed = |file: &&RepoFile| {
        let is_large = file.is_large();
        let is_missed = if refused.contains(&file.path) {
            is_large && (lost.contains(ending(&file.path)) || lost_file && !gets_weights)
        } else {
            // Without a network, clients take a small file that is not here for one that does not exist.
            was_complete || lost_file || !is_large
        };
        held.contains(&file.path) || is_added(file) && is_missed
    };
    new.files.iter().filter(is_needed).collect()
}

fn ending(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or(path)
}

/// A branch or tag without `refs/heads/` or `refs/tags/`.
pub fn short_name(revision: &str) -> &str {
    [HEADS, TAGS].iter().find_map(|prefix| revision.strip_prefix(prefix)).unwrap_or(revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(paths: &str) -> Tree {
        let file = |path: &str| {
            RepoFile::of_blob(path.into(), "0".repeat(if path.contains('.') { 64 } else { 40 }), 1)
        };
        Tree::of(paths.split(' ').map(file).collect())
    }

    #[test]
    fn the_new_commit_needs_what_jobs_have_used_or_would_miss() {
        for (old, held, new, wanted, reason) in [
            ("a.bin b.bin c", "a.bin c", "a.bin b.bin c", "a.bin c", "only what was here"),
            ("a.bin b.bin", "a.bin", "a.bin b.bin c.bin d", "a.bin d", "new small files"),
            ("a.bin", "a.bin", "a.bin b.bin", "a.bin b.bin", "what was complete stays so"),
            ("a.bin b.bin", "a.bin", "a1.bin a2.bin b.bin", "a1.bin a2.bin", "weights have new names"),
            ("a.bin", "", "a.bin b", "", "nothing was here"),
            // Files with an x cannot come.
            ("a.bin", "a.bin", "a.bin x x.bin", "a.bin", "jobs have done without them"),
            ("x.bin", "x.bin", "x.bin", "x.bin", "jobs have used it"),
            ("a.bin", "a.bin", "a1.bin x.bin x.pt", "a1.bin x.bin", "it is a part of the weights"),
            ("a.bin", "a.bin", "x.pt", "x.pt", "there are no other weights"),
        ] {
            let held = held.split_whitespace().map(str::to_owned).collect();
            let new = tree(new);
            let found: Vec<&str> =
                needed(Some(&tree(old)), &held, &new, &["x", "x.bin", "x.pt"].map(String::from).into())
                    .iter()
                    .map(|f| f.path.as_str())
                    .collect();
            assert_eq!(found.join(" "), wanted, "{reason}");
        }
    }
}
