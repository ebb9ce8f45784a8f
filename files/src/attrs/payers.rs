//! Lets files that root keeps for a user count for that user.

use crate::Files;
use crate::env::Env;
use hfcache_base::meta::{Op, Payer, Quota, Subject, TrashId, Usage, XattrMode};
use hfcache_base::{InodeId, Result};

/// Answers questions about quotas, see [`Files::quotas`].
pub struct FileQuotas<'a> {
    env: &'a Env,
}

impl FileQuotas<'_> {
    pub async fn quota(&self, of: Subject) -> Result<Quota> {
        self.env.view(|view, _| view.quota(of)).await
    }

    /// How many more bytes the quotas on a directory and on those above it allow.
    pub async fn left_by_quotas(&self, dir: InodeId) -> Result<u64> {
        let quotas = self.env.view(|view, _| view.quotas_on(dir)).await?;
        Ok(Quota::tightest_of_trees(&quotas).and_then(Quota::bytes_left).unwrap_or(u64::MAX))
    }

    /// The quota of a payer that has no space for this, even without its trash. The usage leaves that out.
    pub async fn exceeded_quota(&self, payer: Payer, growth: Usage) -> Result<Option<Quota>> {
        for subject in payer.subjects() {
            let Some(needed) = self.quota(subject).await?.shortage(growth) else { continue };
            let (_, trash) = self.env.meta.oldest_trash(Some(subject), needed).await?;
            // Read again, because the trash may have been emptied meanwhile.
            let mut quota = self.quota(subject).await?;
            quota.used.bytes = quota.used.bytes.saturating_sub(trash.bytes);
            quota.used.inodes = quota.used.inodes.saturating_sub(trash.inodes);
            if !trash.covers(needed) && quota.shortage(growth).is_some() {
                return Ok(Some(quota));
            }
        }
        Ok(None)
    }
}

impl Files {
    pub fn quotas(&self) -> FileQuotas<'_> {
        FileQuotas { env: &self.env }
    }

    /// Sets who pays for a file. Fails with [`hfcache_base::Kind::Quota`] if the file does not fit, even in
    /// place of the payer's trash.
    pub async fn set_payer(&self, ino: InodeId, payer: Payer) -> Result<()> {
        let name = Payer::XATTR.to_vec();
        let op = Op::SetXattr { ino, name, value: payer.to_bytes(), mode: XattrMode::Any, kill_sgid: false };
        self.change_names(0, op).await.map(drop)
    }

    /// Takes a file that has just lost its last name out of the trash. Whoever has it open can still read it.
    pub async fn purge(&self, ino: InodeId) -> Result<()> {
        let at = self.env.view(|view, _| view.attr(ino)).await?.ctime;
        self.env.commit(Op::EmptyTrash(vec![TrashId { at, ino }])).await.map(drop)
    }
}
