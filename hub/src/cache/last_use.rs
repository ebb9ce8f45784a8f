//! When a commit of a managed cache was last used. It is the modification time of its origin, which takes no
//! space, goes with the commit, and can be read through the mount.

use super::io::Stat;
use super::repo::Repo;
use hfcache_base::Result;
use hfcache_base::meta::Timestamp;

impl Repo {
    /// What root has put there by hand has no origin.
    pub(crate) async fn use_record(&self, commit: &str) -> Result<Option<(String, Stat)>> {
        for path in [self.id.origin_path(commit), self.id.tree_path(commit), self.id.snapshot_path(commit)] {
            if let Some(stat) = self.io.stat(&path).await? {
                return Ok(Some((path, stat)));
            }
        }
        Ok(None)
    }

    /// `None` if the commit is gone.
    pub(crate) async fn last_use(&self, commit: &str) -> Result<Option<Timestamp>> {
        Ok(self.use_record(commit).await?.map(|(_, stat)| stat.modified))
    }

    pub(crate) async fn record_use(&self, commit: &str) -> Result<()> {
        match self.use_record(commit).await? {
            Some((path, _)) => self.io.touch(&path).await,
            None => Ok(()),
        }
    }
}
