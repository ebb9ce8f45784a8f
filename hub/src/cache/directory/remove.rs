//! Removes revisions, and the content that no other revision needs.

use super::scan::{CachedRepo, contents};
use super::{PlainRepo, if_found, names_below, random};
use std::collections::BTreeSet;
use std::fs;
use std::io::Result;

/// Where snapshots wait until their content is removed. If that is interrupted, the next removal continues.
const REMOVED: &str = ".removed";

impl CachedRepo {
    /// How much space it frees to remove these commits.
    pub fn frees(&self, commits: &BTreeSet<String>) -> u64 {
        let (removed, kept): (Vec<_>, Vec<_>) =
            self.revisions.iter().partition(|revision| commits.contains(&revision.commit));
        let kept = contents(kept.into_iter().flat_map(|revision| &revision.files));
        let removed = removed.into_iter().flat_map(|revision| &revision.files);
        let removed = contents(removed.filter(|file| self.owns(file)));
        removed.iter().filter(|(inode, _)| !kept.contains_key(*inode)).map(|(_, size)| size).sum()
    }
}

impl PlainRepo {
    /// Removes commits with all of their names, and then the content that only they use. With the last commit, the whole
    /// repository goes. Nobody finds half a commit: its branches disappear first, and then its snapshot as a whole.
    pub fn remove(&self, commits: &BTreeSet<String>) -> Result<()> {
        let file = |path: &str| self.at(path, |path| fs::remove_file(path)).map(drop);
        let directory = |path: &str| self.at(path, |path| fs::remove_dir_all(path)).map(drop);
        for (name, _) in self.all_refs()?.iter().filter(|(_, commit)| commits.contains(commit)) {
            file(&format!("refs/{name}"))?;
        }
        for commit in commits {
            let removed = format!("{REMOVED}/{commit}.{:08x}", random()?);
            self.at(&format!("snapshots/{commit}"), |snapshot| {
                fs::symlink_metadata(snapshot)?;
                self.create_at(&removed, |removed| fs::rename(snapshot, removed))
            })?;
            file(&format!("trees/{commit}.json"))?;
            directory(&format!(".no_exist/{commit}"))?;
            self.unpin(Some(commit))?;
        }
        let left = self.commits()?;
        if left.is_empty() {
            // The branches and snapshots are gone, so this is only content.
            return if_found(fs::remove_dir_all(self.dir())).map(drop);
        }
        let mut needed = BTreeSet::new();
        for commit in left {
            needed.extend(self.snapshot(&commit)?.into_iter().filter_map(|entry| entry.etag));
        }
        let removed = self.dir().join(REMOVED);
        for name in names_below(&removed)? {
            let link = fs::read_link(removed.join(name)).ok();
            let etag =
                link.as_ref().and_then(|link| link.file_name()?.to_str()).filter(|etag| super::is_etag(etag));
            if let Some(etag) = etag.filter(|etag| !needed.contains(*etag)) {
                file(&format!("blobs/{etag}"))?;
            }
        }
        directory(REMOVED)
    }
}
