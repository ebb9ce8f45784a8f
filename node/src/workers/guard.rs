//! Gives the mount to a keeper that has restarted.

use super::{Next, Worker};
use crate::mount::guard::has_keeper;
use crate::running::RunningNode;
use hfcache_base::{Error, Kind, Result};
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub struct RenewGuard(pub Arc<RunningNode>);

impl Worker for RenewGuard {
    const NAME: &str = "renew-guard";

    fn retry_after(&self) -> Duration {
        POLL_INTERVAL
    }

    async fn step(&mut self) -> Result<Next> {
        if !has_keeper() {
            return Ok(Next::Done);
        }
        let renewed = self.0.mount.renew_guard(&self.0.config.mount);
        if renewed.map_err(|e| Error::new(Kind::Unavailable, format!("{e:#}")))? {
            tracing::info!("the keeper has the mount again");
        }
        Ok(Next::Every(POLL_INTERVAL))
    }
}
