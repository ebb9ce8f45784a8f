//! Lets the caretaker do the conversions for which no mount has waited, and repeat those that have failed.

use super::upkeep::Caretaker;
use super::{Next, Worker};
use crate::migrate::Migration;
use crate::running::RunningNode;
use hfcache_base::Result;
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

pub struct Migrate {
    pub node: Arc<RunningNode>,
    pub caretaker: Arc<Caretaker>,
}

impl Worker for Migrate {
    const NAME: &str = "migrate";

    async fn step(&mut self) -> Result<Next> {
        let migration = Migration::new(&self.node.cache()?.upkeep);
        if migration.is_done().await? {
            return Ok(Next::Done);
        }
        if !self.caretaker.is_me().await {
            return Ok(Next::Every(CHECK_INTERVAL));
        }
        migration.run_all(self.node.account_names()?).await?;
        Ok(if migration.is_done().await? { Next::Done } else { Next::Every(RETRY_INTERVAL) })
    }
}
