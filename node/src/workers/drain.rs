//! Drains disks after a start: those that were being drained, and those that have left the configuration.

use super::{Next, Worker};
use crate::data::disks;
use crate::handlers::disk::{invalid, release};
use crate::running::RunningNode;
use hfcache_base::Result;
use hfcache_storage::DiskUse;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const MISSING_INTERVAL: Duration = Duration::from_secs(5);

pub struct DrainDisks(pub Arc<RunningNode>);

impl DrainDisks {
    /// Whether a directory is among these `disks` of a configuration.
    fn is_configured(&self, disks: &[PathBuf], dir: &Path) -> bool {
        let data = self.0.data.path();
        (disks.is_empty() && dir == data) || disks.iter().any(|disk| data.join(disk) == dir)
    }

    async fn drain(&self, dir: &Path) -> Result<()> {
        self.0.store.drain_disk(dir, |_| {}).await?;
        let configured = self.0.disks.lock().await;
        if !self.is_configured(&configured, dir) {
            release(&self.0, dir)?;
            tracing::info!(disk = %dir.display(), "moved all data off a former disk");
        }
        Ok(())
    }
}

impl Worker for DrainDisks {
    const NAME: &str = "drain-disks";

    fn retry_after(&self) -> Duration {
        Duration::from_secs(600)
    }

    async fn step(&mut self) -> Result<Next> {
        let RunningNode { data, store, .. } = self.0.as_ref();
        let drained = disks::drained(data).map_err(invalid)?;
        let mut disks = store.disks().await?;
        let configured = self.0.disks.lock().await.clone();
        disks.retain(|disk| drained.contains(&disk.dir) || !self.is_configured(&configured, &disk.dir));
        // A disk that is not mounted has nothing to move until it comes.
        let (usable, missing): (Vec<_>, Vec<_>) =
            disks.iter().partition(|disk| matches!(disk.how, DiskUse::Normal | DiskUse::Draining));
        futures::future::try_join_all(usable.iter().map(|disk| self.drain(&disk.dir))).await?;
        Ok(if missing.is_empty() { Next::Done } else { Next::Every(MISSING_INTERVAL) })
    }
}
