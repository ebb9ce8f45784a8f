//! Decides who gets which content, and what may enter the cache. See ADR 0031.
//!
//! The readers of a repository are the permissions of its files, which the kernel and [`Store`] check. Everything
//! else is decided here. An answer that the node does not have opens nothing.
//!
//! ```text
//! this file    issues the permits without which no content can be opened or stored
//! door         decides by the withdrawals and the rules
//! withdrawals  stores them, and keeps what this node knows of them
//! programs     finds the lock file and the job of a program, and counts its loads
//! opens        decides about each file that a program opens in the mount
//! places       finds out what such a file is
//! prepared     finds the repository from which `datasets` has prepared a directory
//! ```

pub mod door;
mod opens;
mod places;
mod prepared;
pub mod programs;
pub(crate) mod withdrawals;

use crate::cache::cluster::Blob;
use crate::cache::cluster::store::Store;
use crate::permits::{ReadPermit, StorePermit};
use door::Door;
use hfcache_base::Result;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::entry::Forbidden;
use serde_json::Value;

/// The permit for what the node reads for itself: records, parts of uploads, and files that it checks or
/// restores. These bytes reach no user.
pub const OWN_WORK: ReadPermit = ReadPermit::issue();

/// The permit for a repair, or the restore of root's backup, which may have the only copy. What is withdrawn
/// stays closed.
pub fn for_restore(repo: &RepoId, etag: &str) -> StorePermit {
    StorePermit::issue(repo, etag)
}

impl Store {
    pub async fn door(&self) -> Result<Door> {
        let withdrawn = self.withdrawals().all().await?;
        let rules = self.policy().await?.settings().map(|settings| settings.rules).unwrap_or_default();
        Ok(Door::new(self.files.memory.rules.compile(rules)?, withdrawn))
    }

    /// Fails if a name is withdrawn, or the repository that it leads to.
    pub async fn require_open_name(&self, door: &Door, name: &RepoId) -> Result<Result<(), Forbidden>> {
        let open = |name: &RepoId| door.require_open(name, &Value::Null);
        Ok(match open(name) {
            Ok(()) if !door.withdrawn.is_empty() => open(&self.stored_name(name).await?),
            decided => decided,
        })
    }

    /// Like [`Door::let_out`], for a file whose hash may be unknown.
    pub async fn let_file_out(
        &self,
        door: &Door,
        repo: &RepoId,
        path: &str,
        blob: &Blob,
    ) -> Result<Result<ReadPermit, Forbidden>> {
        Ok(match &blob.etag {
            Some(etag) => door.let_out(repo, path, etag),
            None if door.withdrawn.is_empty() => Ok(ReadPermit::issue()),
            None => door.let_out(repo, path, &self.files.etag_of(&blob.attr).await?.name),
        })
    }
}
