//! Counts the blobs of a managed cache, which belong to root, for the user who has brought them.

use super::store::Store;
use crate::layout::repo_id::RepoId;
use crate::units::bytes;
use hfcache_base::meta::{Payer, Quota, Subject, Usage};
use hfcache_base::{Error, InodeId, Kind, Result};

impl Store {
    /// Nobody pays until all members of the cluster know payers.
    pub(crate) fn paid_by(&self, payer: Option<Payer>) -> Self {
        let mut store = self.clone();
        store.payer = payer.filter(|_| self.files.has_payers());
        store
    }

    /// The most bytes that the payer may have.
    pub(crate) async fn payer_limit(&self) -> Result<u64> {
        let Some(payer) = self.payer else { return Ok(u64::MAX) };
        let mut limit = u64::MAX;
        for subject in payer.subjects() {
            limit = limit.min(self.files.quota(subject).await?.limit.bytes.unwrap_or(u64::MAX));
        }
        Ok(limit)
    }

    /// Fails unless the payer has space for this, if necessary in place of their trash.
    pub(crate) async fn require_quota(&self, repo: &RepoId, growth: Usage) -> Result<()> {
        let Some(payer) = self.payer.filter(|_| growth != Usage::default()) else { return Ok(()) };
        match self.files.exceeded_quota(payer, growth).await? {
            Some(quota) => Err(over_quota(repo, &quota, growth)),
            None => Ok(()),
        }
    }

    pub(super) async fn charge(&self, repo: &RepoId, blob: InodeId, size: u64) -> Result<()> {
        let Some(payer) = self.payer else { return Ok(()) };
        let charged = self.files.set_payer(blob, payer).await;
        if charged.as_ref().is_err_and(|e| e.kind() == Kind::Quota) {
            self.require_quota(repo, Usage { bytes: size, inodes: 1 }).await?;
        }
        charged
    }
}

/// Not [`Kind::Quota`], which means that the cache is full, so that clients try again.
fn over_quota(repo: &RepoId, quota: &Quota, growth: Usage) -> Error {
    let Quota { subject, limit, used } = quota;
    let who = if matches!(subject, Subject::Group(_)) { "your group uses" } else { "you use" };
    let figures = if quota.shortage(Usage::of_bytes(growth.bytes)).is_some() {
        let limit = bytes(limit.bytes.unwrap_or(0));
        format!("{repo} needs {} more, and {who} {} of {limit}", bytes(growth.bytes), bytes(used.bytes))
    } else {
        format!("{who} {} of {} files", used.inodes, limit.inodes.unwrap_or(0))
    };
    let advice =
        format!("Remove old commits with `hfcache prune {repo} --keep 1`, or ask for a larger quota");
    Error::new(Kind::NotPermitted, format!("Disk quota exceeded: {figures}. {advice}"))
}
