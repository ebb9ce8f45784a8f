//! Who may read a repository. The rule is the mode, group and access control list of its directory, which the
//! kernel enforces on every node. So a directory with a rule stays when its content goes.

use super::repo::Repo;
use hfcache_base::Result;
use hfcache_layout::paths::ORIGINS;

/// Reading and searching, for the group and for others.
const PUBLIC: u32 = 0o055;

impl Repo {
    /// Whether its directory may keep out somebody who can read the cache.
    pub async fn is_restricted(&self) -> Result<bool> {
        let name = self.id.directory();
        let Some(dir) = self.io.stat(&name).await? else { return Ok(false) };
        let acl = self.io.acl(&name).await?;
        if dir.mode & PUBLIC == PUBLIC && acl.is_none() {
            return Ok(false);
        }
        let Some(cache) = self.io.stat("").await? else { return Ok(true) };
        Ok(dir.mode & PUBLIC != cache.mode & PUBLIC || dir.gid != cache.gid || acl != self.io.acl("").await?)
    }

    /// Whether the rule is all that the cache has of it.
    pub(crate) async fn is_only_rule(&self) -> Result<bool> {
        if !self.is_restricted().await? {
            return Ok(false);
        }
        let name = self.id.directory();
        match self.io.list(&name).await {
            Ok(entries) => Ok(entries.is_empty()),
            // In the mount, the size tells those who may not list it.
            Err(_) => Ok(self.io.stat(&name).await?.is_some_and(|dir| dir.size == 0)),
        }
    }

    /// Removes everything except the rule.
    pub async fn clear(&self) -> Result<()> {
        let is_restricted = self.is_restricted().await?;
        let mut names = self.io.names(&self.id.directory()).await?;
        // The origins go last, so that the trash keeps their notes of the removal the longest.
        names.sort_by_key(|name| name == ORIGINS);
        for name in names {
            self.io.remove_all(&self.id.path(&name)).await?;
        }
        if is_restricted { Ok(()) } else { self.io.remove_all(&self.id.directory()).await }
    }
}
