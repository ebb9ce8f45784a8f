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
//! that, its *protection*, the commit is not evicted. `directories` lets content outside of the cache take part:
//! copies in the mirror, and the prepared datasets and compiled kernels of `derived`.

pub(crate) mod by_hand;
mod choice;
mod compression;
mod derived;
mod directories;
mod directory_finder;
mod eviction;
mod forecast;
pub(crate) mod inventory;
pub(crate) mod ledger;
pub mod long_checks;
pub mod needs;
mod open_files;
pub(crate) mod plan;
mod records;
pub(crate) mod report;
pub(crate) mod reservations;
mod sources;
mod upstream;
mod uses;

pub use inventory::CacheScanner;
pub use upstream::ask_upstream;
pub use uses::UseTracker;

use crate::cache::cluster::node_cache::ClusterCache;
use crate::cache::cluster::store::Store;
use crate::cache::policy::CachePolicy;
use async_trait::async_trait;
use hfcache_base::seam::{Chunks, Clock, Meta, MonotonicTime};
use hfcache_base::{InodeId, Kind, NodeId, Result};
use hfcache_files::Files;
use hfcache_layout::managed::ManagedSettings;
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
    /// Calls [`UseTracker::protect`] on a node that may.
    async fn record_use_elsewhere(&self, repo: &RepoId, commit: &str) -> Result<()>;
    /// Calls [`UseTracker::protect_directory`] on a node that may.
    async fn record_directory_use_elsewhere(&self, _file: InodeId) -> Result<()> {
        Err(Kind::NotSupported.into())
    }
    /// See `GatewayClient::is_in_place`.
    async fn is_in_place(&self, _repo: &RepoId, _commit: &str) -> Result<bool> {
        Err(Kind::NotSupported.into())
    }
    /// See `GatewayClient::is_file_in_place`.
    async fn is_file_in_place(&self, _file: InodeId) -> Result<bool> {
        Err(Kind::NotSupported.into())
    }
    /// See `GatewayClient::note_used_commit`.
    fn note_used_commit(&self, _repo: &RepoId, _commit: &str) {}
    /// See `GatewayClient::note_used_directory`.
    fn note_used_directory(&self, _dir: InodeId) {}
    /// The directories that standing orders name.
    async fn ordered(&self) -> Result<BTreeSet<InodeId>>;
    /// Whether the cluster has a gateway, also if it is away.
    async fn has_gateway(&self) -> bool;
    /// See `GatewayClient::offer`.
    async fn offer(&self, repo: &RepoId, commit: &str) -> Result<Offer>;

    /// See `ManagedWriter::evict`.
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
    pub uses: Arc<UseTracker>,
    pub scanner: CacheScanner,
    ledger: ledger::LedgerStore,
    policy: Arc<uses::RecentPolicy>,
    node: NodeId,
    meta: Arc<dyn Meta>,
    clock: Arc<dyn Clock>,
    host: Arc<dyn SpaceHost>,
    timeout: Duration,
    files: Arc<Files>,
    store: Store,
    reservations: Mutex<reservations::Reservations>,
    announced: Mutex<needs::Announced>,
    fitting: Mutex<needs::FittingSplits>,
    copy_checks: sources::CopyChecks,
    /// Until when [`CacheSpace::keep_level`] takes no stock.
    stuck_until: Mutex<MonotonicTime>,
    /// Lets only one task of this node wait for the lock of the cluster.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl CacheSpace {
    /// How often to call [`UseTracker::renew_uses`] and [`CacheSpace::renew_reservations`].
    pub const RENEW_INTERVAL: Duration = Duration::from_secs(1);

    pub fn new(cache: &ClusterCache, options: SpaceOptions) -> Arc<Self> {
        let store = &cache.upkeep;
        let policy = Arc::new(uses::RecentPolicy::new(store, &options));
        let uses = Arc::new(UseTracker::new(store, &options, &policy));
        let scanner = CacheScanner::new(store, &options, &uses);
        let ledger = ledger::LedgerStore::new(store, &options);
        let SpaceOptions { node, meta, clock, host, timeout, .. } = options;
        Arc::new(Self {
            uses,
            scanner,
            ledger,
            policy,
            node,
            meta,
            clock,
            host,
            timeout,
            files: Arc::clone(store.files.unlimited()),
            store: store.clone(),
            reservations: Mutex::default(),
            announced: Mutex::default(),
            fitting: Mutex::default(),
            copy_checks: sources::CopyChecks::new(store.files.unlimited()),
            stuck_until: Mutex::default(),
            turn: Arc::default(),
        })
    }

    /// The policy as it was a moment ago.
    pub async fn policy(&self) -> Result<CachePolicy> {
        self.policy.get().await
    }

    pub async fn has_mirror(&self) -> Result<bool> {
        Ok(self.store.mirror().top().await?.is_some())
    }

    /// The settings as they were a moment ago; `None` if the cache is not managed.
    pub async fn settings(&self) -> Result<Option<ManagedSettings>> {
        Ok(self.policy().await?.settings())
    }
}
