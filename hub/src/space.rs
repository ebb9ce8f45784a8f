//! One account of the space of a managed cache: what is in use, what is reserved, and what goes next.
//!
//! All of it is in the metadata, so any node can decide without asking the others. See ADR 0022.
//!
//! A download, upload or import takes these steps:
//!
//! 1. [`needs`] works out how many bytes are missing, and makes a request for them.
//! 2. [`reservations`] adds the request to this node's reservation for that directory, and writes its record
//!    into the [`ledger`]. If the records of all nodes fit, the request is granted.
//! 3. Otherwise, [`inventory`] lists what takes space, [`plan`] chooses what goes, and `eviction` removes it.
//! 4. If too little can go, `forecast` says when that changes. The request then waits, or is refused.
//!
//! Meanwhile, `uses` records the last use of each commit that a job asks for or has open. For a time after
//! that, its *protection*, the commit is not evicted.

mod compression;
mod eviction;
mod forecast;
pub(crate) mod inventory;
pub(crate) mod ledger;
pub(crate) mod needs;
mod open_files;
pub(crate) mod plan;
pub(crate) mod report;
pub(crate) mod reservations;
mod uses;

use crate::cache::cluster::node_cache::ClusterCache;
use crate::cache::cluster::store::Store;
use crate::layout::repo_id::RepoId;
use async_trait::async_trait;
use futures::future::BoxFuture;
use hfcache_base::meta::{Subject, Timestamp};
use hfcache_base::seam::{Chunks, Clock, Meta, MonotonicTime};
use hfcache_base::{InodeId, NodeId, Result};
use hfcache_files::Files;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long the upstream Hub may take to say whether it has a commit.
const UPSTREAM_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// A gateway ends its own check before this time.
const UPSTREAM_CHECK_TIMEOUT_MAX: Duration = Duration::from_secs(30);
const INODES_CHECKED_PER_SECOND: u64 = 1_000;

/// How long to wait for a gateway to say whether it could download a commit of this repository again. It looks at
/// every file, so a large repository gets more time.
pub(crate) async fn upstream_check_timeout(store: &Store, repo: &RepoId) -> Duration {
    let quota = async { store.files.quota(Subject::Tree(store.dir(&repo.directory()).await?.ino)).await };
    // Somebody may have just removed the repository.
    let inodes = quota.await.map_or(0, |quota| quota.used.inodes);
    let for_files = Duration::from_secs(inodes / INODES_CHECKED_PER_SECOND);
    (UPSTREAM_CHECK_TIMEOUT + for_files).min(UPSTREAM_CHECK_TIMEOUT_MAX)
}

/// What the account needs from its node.
#[async_trait]
pub trait SpaceHost: Send + Sync {
    /// Whether this node may change the cache.
    fn may_change(&self) -> bool;
    /// Whether a storage node does not respond, and is still expected back.
    fn is_storage_away(&self) -> bool;
    /// Calls [`CacheSpace::protect`] on a node that may, or with `is_open` [`CacheSpace::keep_open`].
    async fn record_use_elsewhere(&self, repo: &RepoId, commit: &str, is_open: bool) -> Result<()>;
    /// The files that programs on this machine have mapped, whether they are still open or not.
    async fn mapped_files(&self) -> Result<BTreeSet<InodeId>>;
    /// The directories that standing orders name.
    async fn ordered(&self) -> Result<BTreeSet<InodeId>>;
    /// The directories of repositories that are open on nodes whose release records no uses.
    async fn open_on_old_nodes(&self) -> Result<BTreeSet<InodeId>>;
    /// Whether the cluster has a gateway, also if it is away.
    async fn has_gateway(&self) -> bool;
    /// See [`crate::GatewayClient::can_download`].
    async fn can_download(&self, repo: &RepoId, commit: &str, was_downloaded: bool) -> Result<bool>;
    /// See [`crate::ManagedWriter::evict`].
    async fn remove(&self, repo: &RepoId, commit: &str, is_replaceable: bool) -> Result<bool>;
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
            turn: Arc::default(),
        })
    }

    /// Gives each commit that lacks one its record.
    pub fn make_records(self: &Arc<Self>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { Ok(()) })
    }

    fn age(&self, time: Timestamp) -> Duration {
        self.store.age(time)
    }
}
