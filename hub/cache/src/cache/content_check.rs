//! What may enter a commit. Gateways, bundles, imports, uploads and the trash all ask here, so that a commit
//! never gains, loses or changes a file. The first list of files rules, until the Hub that has published the
//! commit sends its own.

use super::repo::Repo;
use hfcache_base::meta::Presence;
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::Tree;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What the cache has told its users about a commit.
pub struct ContentCheck {
    repo: RepoId,
    commit: String,
    list: Option<Arc<Tree>>,
    /// The files in the snapshot, with their blobs unless they are plain files. Only used if the cache has no
    /// list.
    held: BTreeMap<String, Option<String>>,
    /// The files that are known not to exist. Only used if the cache has no list.
    absent: BTreeSet<String>,
}

impl Repo {
    pub async fn content_check(&self, commit: &str) -> Result<ContentCheck> {
        let mut content_check = ContentCheck {
            repo: self.id.clone(),
            commit: commit.to_owned(),
            list: self.tree(commit).await?,
            held: BTreeMap::new(),
            absent: BTreeSet::new(),
        };
        if content_check.list.is_none() {
            let entries = self
                .snapshot(commit)
                .await?
                .into_iter()
                .filter(|entry| entry.content.is_some() || entry.presence != Presence::Present);
            content_check.held = entries.map(|entry| (entry.path, entry.etag)).collect();
            content_check.absent = self.nonexistent(commit).await?.into_iter().collect();
        }
        Ok(content_check)
    }

    /// Whether the commit is in the cache without its list of files.
    pub async fn lacks_list(&self, commit: &str) -> Result<bool> {
        Ok(self.io.stat(&self.id.tree_path(commit)).await?.is_none()
            && self.io.stat(&self.id.snapshot_path(commit)).await?.is_some())
    }

    /// Whether a gateway has stored the commit without its list, because that is long.
    pub async fn is_unlisted_download(&self, commit: &str) -> Result<bool> {
        Ok(self.lacks_list(commit).await? && self.records().of(commit).await?.is_download())
    }

    /// Whether the commit is in the cache, and a gateway may add this file: its list names it, or else the
    /// gateway has asked the upstream Hub.
    pub async fn lists(&self, commit: &str, path: &str, etag: &str) -> Result<bool> {
        match self.tree(commit).await? {
            Some(list) => Ok(list.file(path).is_some_and(|file| file.etag() == etag)),
            None if self.is_unlisted_download(commit).await? => Ok(true),
            None => Ok(self.entry(commit, path.to_owned()).await?.etag.as_deref() == Some(etag)),
        }
    }
}

impl ContentCheck {
    pub fn list(&self) -> Option<&Tree> {
        self.list.as_deref()
    }

    /// The blob that belongs at a path, if that is known.
    pub fn blob_at(&self, path: &str) -> Option<&str> {
        match &self.list {
            Some(list) => list.file(path).map(|file| file.etag()),
            None => self.held.get(path)?.as_deref(),
        }
    }

    /// Whether the commit is known to have such a file.
    pub fn has(&self, path: &str) -> bool {
        self.blob_at(path).is_some() || self.held.contains_key(path)
    }

    /// Whether the commit is known to have no such file.
    pub fn lacks(&self, path: &str) -> bool {
        match &self.list {
            Some(list) => list.file(path).is_none(),
            None => self.absent.contains(path),
        }
    }

    /// Whether a file is here without a known hash. It must not be replaced.
    pub(crate) fn has_unchecked(&self, path: &str) -> bool {
        self.list.is_none() && self.held.get(path).is_some_and(Option::is_none)
    }

    /// Fails if a list contradicts the cache. If that has none, this one rules from now on.
    pub fn admit_list(&mut self, new: &Tree) -> Result<()> {
        let known: Vec<(&str, &str)> = match &self.list {
            // It may describe a partial download. Its files are checked one by one.
            Some(_) if !new.is_local() => return Ok(()),
            Some(list) => list.files.iter().map(|file| (file.path.as_str(), file.etag())).collect(),
            None => {
                self.held.iter().filter_map(|(path, etag)| Some((path.as_str(), etag.as_deref()?))).collect()
            }
        };
        for (path, etag) in known {
            match new.file(path) {
                None => return Err(self.conflict("lose", path)),
                Some(file) if file.etag() != etag => return Err(self.conflict("get other content for", path)),
                Some(_) => {}
            }
        }
        self.list.get_or_insert_with(|| Arc::new(new.clone()));
        Ok(())
    }

    pub fn admit_file(&self, path: &str, etag: &str) -> Result<()> {
        if self.lacks(path) {
            return Err(self.conflict("gain", path));
        }
        if self.blob_at(path).is_some_and(|known| known != etag) {
            return Err(self.conflict("get other content for", path));
        }
        Ok(())
    }

    /// Fails unless a file may be marked as absent.
    pub fn admit_mark(&self, path: &str) -> Result<()> {
        if self.has(path) { Err(self.conflict("lose", path)) } else { Ok(()) }
    }

    fn conflict(&self, change: &str, path: &str) -> Error {
        let at = format!("{}@{}", self.repo, self.commit.get(..8).unwrap_or(&self.commit));
        let reason = format!(
            "{at} would {change} {path}, but a commit never changes; if the cache is wrong, run `hfcache rm {at}` first"
        );
        Error::new(Kind::Corrupt, reason)
    }
}
