//! Continues to drain disks after a restart.

use super::{Next, Worker};
use crate::data::disks;
use crate::handlers::disk::invalid;
use crate::running::RunningNode;
use hfcache_base::Result;
use hfcache_storage::DiskUse;
use std::sync::Arc;
use std::time::Duration;

pub struct DrainDisks(pub Arc<RunningNode>);

impl Worker for DrainDisks {
    const NAME: &str = "drain-disks";

    fn retry_after(&self) -> Duration {
        Duration::from_secs(600)
    }

    async fn step(&mut self) -> Result<Next> {
        let RunningNode { data, store, .. } = self.0.as_ref();
        let drained = disks::drained(data).map_err(invalid)?;
        if !drained.is_empty() {
            // A disk that is not mounted has nothing to move.
            let disks = store.disks().await?;
            let usable =
                disks.iter().filter(|disk| disk.how == DiskUse::Normal && drained.contains(&disk.dir));
            futures::future::try_join_all(usable.map(|disk| store.drain_disk(&disk.dir, |_| {}))).await?;
        }
        Ok(Next::Done)
    }
}
