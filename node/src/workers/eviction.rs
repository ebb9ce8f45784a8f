//! Keeps the account of space up to date: this node's uses and reservations, and the fill level of the
//! cache.

use super::upkeep::Caretaker;
use super::{Next, Worker};
use crate::running::RunningNode;
use hfcache_base::Result;
use hfcache_base::seam::MonotonicTime;
use hfcache_cache::CacheSpace;
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often to look for mappings within the time for which a use protects a model.
const SCANS_PER_PROTECTION: u32 = 5;

pub struct Evict {
    pub node: Arc<RunningNode>,
    pub caretaker: Arc<Caretaker>,
}

impl Worker for Evict {
    const NAME: &str = "evict";

    async fn step(&mut self) -> Result<Next> {
        let space = self.node.cache_space()?;
        if space.settings().await?.is_some() && self.caretaker.is_me().await {
            space.keep_level().await?;
        }
        Ok(Next::Every(CHECK_INTERVAL))
    }
}

pub struct RenewUses(pub Arc<RunningNode>);

impl Worker for RenewUses {
    const NAME: &str = "renew-leases";

    async fn step(&mut self) -> Result<Next> {
        self.0.cache_space()?.uses.renew_uses().await?;
        Ok(Next::Every(CacheSpace::RENEW_INTERVAL))
    }
}

pub struct RenewReservations(pub Arc<RunningNode>);

impl Worker for RenewReservations {
    const NAME: &str = "renew-reservations";

    async fn step(&mut self) -> Result<Next> {
        self.0.cache_space()?.renew_reservations().await?;
        Ok(Next::Every(CacheSpace::RENEW_INTERVAL))
    }
}

/// A mapping of a local copy keeps no file of the mount open, so only the kernel knows about it.
pub struct FindMappings {
    node: Arc<RunningNode>,
    /// When it looked last, and whether it found any.
    last: Option<(MonotonicTime, bool)>,
}

impl FindMappings {
    pub const fn new(node: Arc<RunningNode>) -> Self {
        Self { node, last: None }
    }
}

impl Worker for FindMappings {
    const NAME: &str = "find-mappings";

    fn hurry(&mut self) {
        self.last = None;
    }

    async fn step(&mut self) -> Result<Next> {
        let space = self.node.cache_space()?;
        let now = self.node.clock.now();
        // Each mapping begins with an open file. So an idle node has nothing to look for.
        if self.last.is_some_and(|(looked, has_found)| !has_found && space.uses.last_open() < looked) {
            return Ok(Next::Every(CHECK_INTERVAL));
        }
        let Some(settings) = space.settings().await? else {
            self.last = Some((now, false));
            return Ok(Next::Every(CHECK_INTERVAL));
        };
        if self
            .last
            .is_none_or(|(looked, _)| now.since(looked) >= settings.protection() / SCANS_PER_PROTECTION)
        {
            self.last = Some((now, space.uses.record_mappings().await?));
        }
        Ok(Next::Every(CHECK_INTERVAL))
    }
}
