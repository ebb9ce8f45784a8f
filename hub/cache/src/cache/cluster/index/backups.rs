//! What a cache with backups remembers: when the last good one was made, and from which repositories people have
//! removed commits, so that a restore does not publish these again.

use crate::cache::cluster::store::Store;
use crate::cache::io::CacheIo;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::paths::{HUB, NOTES};
use hfcache_layout::repo_id::RepoId;
use std::collections::BTreeSet;
use std::time::Duration;

/// The note of the last backup. This name and the next are in [`NOTES`], which the mount does not list. The
/// times of the files count.
const LAST_BACKUP: &str = ".last-backup";
const REMOVED: &str = ".removed";

pub struct BackupNotes(Store);

impl Store {
    pub fn backup_notes(&self) -> BackupNotes {
        BackupNotes(self.as_root())
    }
}

/// When the cache in `root` was last backed up without an error.
pub fn last_backup(view: &dyn MetaView, root: InodeId) -> Option<Timestamp> {
    let hub = view.lookup(root, HUB.as_bytes()).ok()?;
    let notes = view.lookup(hub.ino, NOTES.as_bytes()).ok()?;
    Some(view.lookup(notes.ino, LAST_BACKUP.as_bytes()).ok()?.mtime)
}

fn removed_dir() -> String {
    format!("{NOTES}/{REMOVED}")
}

impl BackupNotes {
    /// Begins to record removals.
    pub async fn begin(&self) -> Result<()> {
        self.0.make_notes().await?;
        self.0.dir(&removed_dir()).await.map(drop)
    }

    pub async fn note_backup(&self) -> Result<()> {
        self.begin().await?;
        self.renew(&format!("{NOTES}/{LAST_BACKUP}")).await
    }

    pub async fn note_removal(&self, id: &RepoId) -> Result<()> {
        let Some(dir) = self.0.find(&removed_dir()).await? else { return Ok(()) };
        self.renew(&format!("{}/{}", removed_dir(), id.directory())).await?;
        self.0.files.fsync_names(dir.ino).await
    }

    async fn renew(&self, path: &str) -> Result<()> {
        self.0.mark(path).await?;
        self.0.touch(path).await
    }

    pub async fn removed_after(&self, time: Timestamp) -> Result<BTreeSet<RepoId>> {
        let Some(dir) = self.0.find(&removed_dir()).await? else { return Ok(BTreeSet::new()) };
        let later = self.0.entries(&dir).await?.into_iter().filter(|(_, file)| file.mtime >= time);
        Ok(later.filter_map(|(name, _)| RepoId::from_directory(&name)).collect())
    }

    pub async fn expire(&self, age_max: Duration) -> Result<()> {
        let Some(dir) = self.0.find(&removed_dir()).await? else { return Ok(()) };
        for (name, file) in self.0.entries(&dir).await? {
            if self.0.age(file.mtime) > age_max {
                self.0.remove(&format!("{}/{}", removed_dir(), String::from_utf8_lossy(&name))).await?;
            }
        }
        Ok(())
    }
}
