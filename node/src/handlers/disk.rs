//! Lists, adds, drains and removes the disks of this node.

use super::chunks_done::ChunksDone;
use super::prelude::*;
use crate::data::config::Config;
use crate::data::{disks, shard_dirs};
use crate::units::bytes;
use hfcache_storage::{DiskStatus, DiskUse};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

fn refuse<T>(reason: String) -> Result<T> {
    Err(Error::new(Kind::Invalid, reason))
}

pub fn invalid(e: anyhow::Error) -> Error {
    Error::new(Kind::Invalid, format!("{e:#}"))
}

fn find(disks: Vec<DiskStatus>, dir: &Path) -> Result<DiskStatus> {
    let known: Vec<_> = disks.iter().map(|disk| disk.dir.display().to_string()).collect();
    match disks.into_iter().find(|disk| disk.dir == dir) {
        Some(disk) => Ok(disk),
        None => {
            refuse(format!("{} is not a disk of this node. Its disks: {}", dir.display(), known.join(", ")))
        }
    }
}

/// Changes `disks` in `hfcache.toml`.
fn configure(node: &RunningNode, change: impl FnOnce(&mut Vec<PathBuf>)) -> anyhow::Result<Vec<PathBuf>> {
    let mut config = Config::load(&node.data)?;
    let data = node.data.path();
    if config.disks.is_empty() {
        config.disks.push(data.into());
    }
    config.disks.iter_mut().for_each(|dir| *dir = data.join(&*dir));
    change(&mut config.disks);
    if config.disks == [data] {
        config.disks.clear();
    }
    config.save(&node.data)?;
    Ok(config.disks)
}

#[derive(Serialize, Deserialize)]
pub struct List {}

impl AdminRequest for List {
    const OP: &str = "disks";
    type Reply = Vec<DiskStatus>;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Vec<DiskStatus>> {
        node.store.disks().await
    }
}

#[derive(Serialize, Deserialize)]
pub struct Add {
    pub dir: PathBuf,
}

impl Add {
    /// Refuses a directory that adds no space.
    fn check(&self, node: &RunningNode, others: &[DiskStatus]) -> anyhow::Result<()> {
        let shown = self.dir.display();
        if self.dir.starts_with(&node.config.mount.point) {
            anyhow::bail!("{shown} is in the mount of this node");
        }
        let above = self.dir.ancestors().find_map(|dir| std::fs::metadata(dir).ok());
        let on = above.map(|dir| dir.dev());
        let is_same = |disk: &&DiskStatus| {
            disk.dir != self.dir && std::fs::metadata(&disk.dir).is_ok_and(|dir| Some(dir.dev()) == on)
        };
        if let Some(other) = others.iter().filter(|disk| disk.how == DiskUse::Normal).find(is_same) {
            anyhow::bail!("{shown} is on the same disk as {}. Is the new disk mounted?", other.dir.display());
        }
        disks::create(&node.data, &self.dir)?;
        disks::claim(&node.data, &node.identity, &self.dir)?;
        shard_dirs::remember(&node.data, &self.dir)
    }
}

impl AdminRequest for Add {
    const OP: &str = "add-disk";
    type Reply = DiskStatus;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<DiskStatus> {
        let mut used = node.disks.lock().await;
        let others = node.store.disks().await?;
        let dir = self.dir.clone();
        let this = Arc::clone(node);
        let checked = tokio::task::spawn_blocking(move || self.check(&this, &others)).await;
        checked.map_err(|e| Error::new(Kind::Internal, "check the disk").with_source(e))?.map_err(invalid)?;
        progress.during(node.store.add_disk(dir.clone())).await?;
        let add = |disks: &mut Vec<PathBuf>| {
            if !disks.contains(&dir) {
                disks.push(dir.clone());
            }
        };
        *used = configure(node, add).map_err(invalid)?;
        disks::note(&node.data, &dir)
            .and_then(|()| disks::set_drained(&node.data, &dir, false))
            .map_err(invalid)?;
        tracing::info!(disk = %dir.display(), "added a disk");
        find(node.store.disks().await?, &dir)
    }
}

#[derive(Serialize, Deserialize)]
pub struct Drain {
    pub dir: PathBuf,
}

impl AdminRequest for Drain {
    const OP: &str = "drain-disk";
    type Reply = DiskStatus;

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<DiskStatus> {
        let total = {
            let _disks = node.disks.lock().await;
            let total = removable(node, &self.dir).await?.shards;
            disks::set_drained(&node.data, &self.dir, true).map_err(invalid)?;
            total
        };
        tracing::info!(disk = %self.dir.display(), "moving the data of a disk to the others");
        let tell = |moved| progress.try_send(ChunksDone { chunks: moved, total });
        node.store.drain_disk(&self.dir, tell).await?;
        find(node.store.disks().await?, &self.dir)
    }
}

/// Stops using a disk, and forgets it.
pub fn release(node: &RunningNode, dir: &Path) -> Result<()> {
    node.store.remove_disk(dir)?;
    shard_dirs::forget(&node.data, dir).map_err(invalid)?;
    disks::set_drained(&node.data, dir, false).map_err(invalid)
}

/// The state of a disk, unless it is the last one that works.
async fn removable(node: &RunningNode, dir: &Path) -> Result<DiskStatus> {
    let disks = node.store.disks().await?;
    let has_others = disks.iter().any(|disk| disk.dir != dir && disk.how == DiskUse::Normal);
    let disk = find(disks, dir)?;
    if has_others {
        return Ok(disk);
    }
    refuse(format!(
        "this node has no other working disk than {}. Add one first with `hfcache disk add`, or move its data to the other nodes with \
         `hfcache node drain`",
        dir.display()
    ))
}

#[derive(Serialize, Deserialize)]
pub struct Remove {
    pub dir: PathBuf,
    pub force: bool,
    pub dry_run: bool,
}

impl AdminRequest for Remove {
    const OP: &str = "remove-disk";
    /// The disk as it was before.
    type Reply = DiskStatus;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<DiskStatus> {
        let mut used = node.disks.lock().await;
        let disk = removable(node, &self.dir).await?;
        let dir = self.dir.display();
        if disk.shards > 0 && !self.force {
            return refuse(format!(
                "{dir} still has {}. Move its data first: hfcache disk drain {dir}\nIf the disk is broken, use --force to rebuild its data from \
                 the other nodes",
                bytes(disk.bytes)
            ));
        }
        if !self.dry_run {
            *used = configure(node, |disks| disks.retain(|other| *other != self.dir)).map_err(invalid)?;
            release(node, &self.dir)?;
            tracing::info!(disk = %dir, shards = disk.shards, "removed a disk");
        }
        Ok(disk)
    }
}
