//! Writes backups of the metadata.

use super::{Next, Worker};
use crate::backups::Backups;
use hfcache_base::Result;
use std::sync::Arc;
use std::time::Duration;

/// How long a node without any backup waits for the first.
const FIRST: Duration = Duration::from_secs(60);

pub struct WriteBackups {
    pub backups: Arc<Backups>,
    pub every: Duration,
}

impl Worker for WriteBackups {
    const NAME: &str = "backups";

    fn delay(&self) -> Duration {
        let age = self.backups.list().ok().and_then(|files| files.last()?.written.elapsed().ok());
        age.map_or(FIRST.min(self.every), |age| self.every.saturating_sub(age))
    }

    fn retry_after(&self) -> Duration {
        self.every
    }

    async fn step(&mut self) -> Result<Next> {
        let file = self.backups.write().await.map_err(|e| e.context("cannot save a backup"))?;
        tracing::debug!(path = %file.path.display(), bytes = file.bytes, "saved a backup");
        Ok(Next::After(self.every))
    }
}
