//! Carries the paths of imported folders through a backup that leaves their content to the Hub.

use super::ManagedWriter;
use crate::cache::cluster::absence::former::file_sizes;
use crate::cache::records::KeptPath;
use crate::layout::branch::BY_NAME;
use crate::layout::paths::RepoLock;
use crate::layout::repo_id::{RepoId, is_commit, split_path};
use hfcache_base::access::User;
use hfcache_base::{Error, Kind, Result};
use std::collections::BTreeSet;

impl ManagedWriter {
    /// The repositories that may have a [`KeptPath`].
    pub async fn imported_folders(&self) -> Result<BTreeSet<RepoId>> {
        let mut found = BTreeSet::new();
        for (id, _) in self.store.repo_dirs(None).await? {
            if self.store.repo(&id).read_ref(BY_NAME).await?.is_some() {
                found.insert(id);
            }
        }
        Ok(found)
    }

    /// `None` unless everybody may read the folder, and it is a commit of the Hub.
    pub async fn kept_path(&self, id: &RepoId) -> Result<Option<KeptPath>> {
        let repo = self.store.repo(id);
        let Some(commit) = repo.read_ref(BY_NAME).await? else { return Ok(None) };
        if !self.is_open_to_guests(id).await? || repo.records().of(&commit).await?.is_upload() {
            return Ok(None);
        }
        Ok(Some(KeptPath { files: file_sizes(&repo, &commit).await?, commit }))
    }

    /// Makes the folder look as if it had been evicted, unless its path shows another one by now.
    pub async fn restore_path(&self, user: &User, id: &RepoId, path: KeptPath) -> Result<()> {
        let KeptPath { commit, files } = path;
        if user.uid != 0 {
            return Err(Error::new(Kind::NotPermitted, "only root may restore a backup"));
        }
        if !is_commit(&commit) || files.keys().any(|path| split_path(path).is_none()) {
            return Err(Error::new(Kind::Invalid, "invalid name of a commit or file"));
        }
        let repo = self.store.repo(id);
        let _lock = repo.lock(RepoLock::Commit).await?;
        if repo.read_ref(BY_NAME).await?.is_some_and(|shown| shown != commit)
            || !self.is_open_to_guests(id).await?
        {
            return Ok(());
        }
        self.store.ensure_repo(id).await?;
        self.store.former().add(id, &commit, &files).await?;
        repo.branches().set_ref(BY_NAME, &commit).await
    }
}
