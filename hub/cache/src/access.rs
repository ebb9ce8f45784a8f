//! Decides who gets which content, and what may enter the cache. See ADR 0031.
//!
//! The readers of a repository are the permissions of its files, which the kernel and [`Store`] check. Everything
//! else is decided here. An answer that the node does not have opens nothing.
//!
//! ```text
//! this file    issues the permits without which no content can be opened or stored
//! policy       decides by the withdrawals and the rules
//! withdrawals  stores them, and keeps what this node knows of them
//! programs     finds the lock file and the job of a program, and counts its loads
//! outputs      remembers where jobs with a lock file upload to
//! opens        decides about each file that a program opens in the mount
//! mirrored     does so for the files below `imported`
//! places       finds out what such a file is
//! prepared     finds the repository from which `datasets` has prepared a directory
//! ```

mod mirrored;
mod opens;
pub mod outputs;
mod places;
pub mod policy;
pub(crate) mod prepared;
pub mod programs;
pub(crate) mod withdrawals;

use crate::cache::cluster::Blob;
use crate::cache::cluster::store::Store;
use crate::permits::{ReadPermit, StorePermit};
use hfcache_base::Result;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::entry::Forbidden;
use policy::AccessPolicy;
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
    pub async fn access_policy(&self) -> Result<AccessPolicy> {
        let withdrawn = self.withdrawals().all().await?;
        let rules = self.policy().await?.settings().map(|settings| settings.rules).unwrap_or_default();
        Ok(AccessPolicy::new(self.files.memory.rules.compile(rules)?, withdrawn))
    }

    /// Fails if a name is withdrawn, or the repository that it leads to.
    pub async fn require_open_name(
        &self,
        access_policy: &AccessPolicy,
        name: &RepoId,
    ) -> Result<Result<(), Forbidden>> {
        let open = |name: &RepoId| access_policy.require_open(name, &Value::Null);
        Ok(match open(name) {
            Ok(()) if !access_policy.withdrawn.is_empty() => open(&self.stored_name(name).await?),
            decided => decided,
        })
    }

    /// Like [`AccessPolicy::let_out`], for a file whose hash may be unknown.
    pub async fn let_file_out(
        &self,
        access_policy: &AccessPolicy,
        repo: &RepoId,
        path: &str,
        blob: &Blob,
    ) -> Result<Result<ReadPermit, Forbidden>> {
        Ok(match &blob.etag {
            Some(etag) => access_policy.let_out(repo, path, etag),
            None if access_policy.withdrawn.is_empty() => Ok(ReadPermit::issue()),
            None => access_policy.let_out(repo, path, &self.files.etag_of(&blob.attr).await?.name),
        })
    }
}
