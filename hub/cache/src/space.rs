//! One account of the space of a managed cache: what is in use, what is reserved, and what goes next.
//!
//! All of it is in the metadata, so any node can decide without asking the others. See ADR 0022.
//!
//! A download, upload or import takes these steps:
//!
//! 1. [`needs`] works out how many bytes are missing, and makes a request for them.
//! 2. [`reservations`] adds the request to this node's reservation for that directory, and writes its record
//!    into the [`ledger`]. If the records of all nodes fit, the request is granted.
//! 3. Otherwise, `choice` has [`inventory`] list what takes space and [`plan`] pick what goes. `eviction` removes it.
//! 4. If too little can go, `forecast` says when that changes. The request then waits, or is refused.
//!
//! Meanwhile, `uses` records the last use of each commit that a job asks for or has open. For a time after
//! that, its *protection*, the commit is not evicted.

mod choice;
mod compression;
mod eviction;
mod forecast;
pub(crate) mod inventory;
pub(crate) mod ledger;
pub mod needs;
mod objections;
mod open_files;
pub(crate) mod plan;
mod records;
pub(crate) mod report;
pub(crate) mod reservations;
mod upstream;
mod uses;

pub use upstream::ask_upstream;

use crate::cache::cluster::node_cache::ClusterCache;
use crate::cache::cluster::store::Store;
use async_trait::async_trait;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::{Chunks, Clock, Meta, MonotonicTime};
use hfcache_base::{InodeId, NodeId, Result};
use hfcache_files::Files;
use hfcache_layout::record::Offer;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::keep::Replacement;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// What the account needs from its node.
#[async_trait]
pub trait SpaceHost: Send + Sync {
    /// Whether this node may change the cache.
    fn may_change(&self) -> bool;
    /// Whether a storage node does not respond, and is still expected back.
    fn is_storage_away(&self) -> bool;
    /// Calls [`CacheSpace::protect`] on a node that may, or with `is_open` [`CacheSpace::keep_open`].
    async fn record_use_elsewhere(&self, repo: &RepoId, commit: &str, is_open: bool) -> Result<()>;
    /// The directories that standing orders name.
    async fn ordered(&self) -> Result<BTreeSet<InodeId>>;
    /// The directories of repositories that are open on nodes whose release records no uses.
    async fn open_on_old_nodes(&self) -> Result<BTreeSet<InodeId>>;
    /// Whether the cluster has a gateway, also if it is away.
    async fn has_gateway(&self) -> bool;
    /// See [`crate::GatewayClient::offer`].
    async fn offer(&self, repo: &RepoId, commit: &str) -> Result<Offer>;

    /// See [`crate::ManagedWriter::evict`].
    async fn remove(
        &self,
        repo: &RepoId,
        victims: &BTreeMap<String, Replacement>,
    ) -> Result<BTreeSet<String>>;
}

pub struct SpaceOptions {
    pub node: NodeId,
    pub meta: Arc<dyn Meta>,
    pub chunks: Arc<dyn Chunks>,
    pub clock: Arc<dyn Clock>,
    pub host: Arc<dyn SpaceHost>,
    /// How long a download may wait for space.
    pub timeout: Duration,
}

/// The account as one node keeps it. It does nothing while the cache is not managed.
pub struct CacheSpace {
    node: NodeId,
    meta: Arc<dyn Meta>,
    chunks: Arc<dyn Chunks>,
    clock: Arc<dyn Clock>,
    host: Arc<dyn SpaceHost>,
    timeout: Duration,
    files: Arc<Files>,
    store: Store,
    uses: Mutex<uses::Uses>,
    reservations: Mutex<reservations::Reservations>,
    announced: Mutex<needs::Announced>,
    fitting: Mutex<needs::FittingSplits>,
    scans: Mutex<inventory::RepoScans>,
    /// The largest recent size of the disks, and when it was seen.
    peak: Mutex<(u64, MonotonicTime)>,
    skipped: Mutex<inventory::SkippedCommits>,
    /// Until when [`CacheSpace::keep_level`] takes no stock.
    stuck_until: Mutex<MonotonicTime>,
    /// Lets only one task of this node wait for the lock of the cluster.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl CacheSpace {
    /// How often to call [`CacheSpace::renew_uses`] and [`CacheSpace::renew_reservations`].
    pub const RENEW_INTERVAL: Duration = Duration::from_secs(1);

    pub fn new(cache: &ClusterCache, options: SpaceOptions) -> Arc<Self> {
        let SpaceOptions { node, meta, chunks, clock, host, timeout } = options;
        Arc::new(Self {
            uses: Mutex::new(uses::Uses::new(clock.now())),
            node,
            meta,
            chunks,
            clock,
            host,
            timeout,
            files: Arc::clone(cache.upkeep.files.unlimited()),
            store: cache.upkeep.clone(),
            reservations: Mutex::default(),
            announced: Mutex::default(),
            fitting: Mutex::default(),
            scans: Mutex::default(),
            peak: Mutex::default(),
            skipped: Mutex::default(),
            stuck_until: Mutex::default(),
            turn: Arc::default(),
        })
    }

    fn age(&self, time: Timestamp) -> Duration {
        self.store.age(time)
    }
}
