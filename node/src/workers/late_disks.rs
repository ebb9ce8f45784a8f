//! Takes the disks that were missing at the start, once they are there. The store only watches those that it has used.

use super::{Next, Worker};
use crate::data::{disks, shard_dirs};
use crate::handlers::disk::invalid;
use crate::running::RunningNode;
use hfcache_base::{Result, blocking};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(2);

pub struct TakeLateDisks {
    node: Arc<RunningNode>,
    missing: Vec<PathBuf>,
}

impl TakeLateDisks {
    pub fn new(node: Arc<RunningNode>) -> Self {
        Self { missing: node.store.unusable_disks().into_keys().collect(), node }
    }

    async fn try_to_take(&self, dir: &Path) -> Result<()> {
        let (node, disk) = (self.node.clone(), dir.to_owned());
        let examine = move || {
            let used = shard_dirs::remembered(&node.data).map_err(invalid)?;
            disks::examine_late(&node.data, &node.identity, &disk, &used).map_err(invalid)
        };
        let problem = blocking::run(examine).await?;
        let RunningNode { data, store, disks: configured, .. } = self.node.as_ref();
        let _no_command = configured.lock().await;
        if !store.unusable_disks().contains_key(dir) {
            return Ok(());
        }
        if let Some(problem) = problem {
            return store.explain_unusable_disk(dir, problem);
        }
        shard_dirs::remember(data, dir).and_then(|()| disks::note(data, dir)).map_err(invalid)?;
        store.add_disk(dir.to_owned()).await?;
        tracing::info!(disk = %dir.display(), "this disk is there now");
        Ok(())
    }
}

impl Worker for TakeLateDisks {
    const NAME: &str = "late-disks";

    async fn step(&mut self) -> Result<Next> {
        // An administrator may have added or removed one.
        let unusable = self.node.store.unusable_disks();
        self.missing.retain(|dir| unusable.contains_key(dir));
        for dir in &self.missing {
            if let Err(error) = self.try_to_take(dir).await {
                self.node.store.explain_unusable_disk(dir, error.to_string())?;
            }
        }
        Ok(if self.missing.is_empty() { Next::Done } else { Next::Every(INTERVAL) })
    }
}
