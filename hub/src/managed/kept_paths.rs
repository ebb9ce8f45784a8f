//! Carries the paths of imported folders through a backup that leaves their content to the Hub.

use super::ManagedWriter;
use crate::cache::cluster::index::evicted::{EvictedRecord, NamedCommit};
use crate::cache::cluster::removal::file_sizes;
use crate::cache::records::KeptPath;
use crate::layout::branch::BY_NAME;
use crate::layout::paths::RepoLock;
use crate::layout::record::CommitRecord;
use crate::layout::repo_id::{RepoId, is_commit, split_path};
use crate::rules::readers::Readers;
use hfcache_base::access::User;
use hfcache_base::{Error, Kind, Result};
use std::collections::BTreeSet;

impl ManagedWriter {
    /// The repositories that may have a [`KeptPath`].
    pub async fn imported_folders(&self) -> Result<BTreeSet<RepoId>> {
        let mut found = BTreeSet::new();
        for (id, _) in self.store.repos(None).await? {
            if self.store.repo(&id).read_ref(BY_NAME).await?.is_some() {
                found.insert(id);
            }
        }
        for id in self.store.evicted().repos().await? {
            if self.store.evicted().named(&id).await?.is_some_and(|named| named.is_kept) {
                found.insert(id);
            }
        }
        Ok(found)
    }

    /// `None` unless everybody may read the folder, and it is a commit of the Hub.
    pub async fn kept_path(&self, id: &RepoId) -> Result<Option<KeptPath>> {
        let named = self.store.commit_by_name(id).await?.filter(|named| named.is_kept);
        let Some(NamedCommit { commit, .. }) = named else { return Ok(None) };
        let repo = self.store.repo(id);
        let evicted = self.store.evicted().read(id, &commit).await?;
        let is_closed_or_own =
            |evicted: &EvictedRecord| evicted.readers != Readers::Everybody || evicted.record.is_upload();
        if evicted.as_deref().is_some_and(is_closed_or_own)
            || !self.is_open_to_guests(id).await?
            || repo.records().of(&commit).await?.is_upload()
        {
            return Ok(None);
        }
        let mut files = file_sizes(&repo, &commit).await?;
        files.extend(evicted.iter().flat_map(|evicted| evicted.files.as_ref().clone()));
        Ok(Some(KeptPath { commit, files }))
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
        let shown = self.store.commit_by_name(id).await?.filter(|named| named.is_kept);
        if shown.as_ref().is_some_and(|named| named.commit != commit) || !self.is_open_to_guests(id).await? {
            return Ok(());
        }
        let record = CommitRecord::default();
        let evicted =
            EvictedRecord { record, readers: Readers::Everybody, askers: None, files: files.into() };
        self.store.evicted().keep(id, &commit, evicted).await?;
        if shown.is_none() {
            self.store.evicted().set_named(id, Some(&NamedCommit { commit, is_kept: true })).await?;
        }
        Ok(())
    }
}
