//! The one object through which all parts of a node reach the cache, so that its limits and its memory of
//! lists and hashes hold for the node as a whole.

use super::memory::CacheMemory;
use super::memory::programs::{OpenFiles, Programs};
use super::node_files::{Limits, NodeFiles};
use super::store::Store;
use hfcache_base::InodeId;
use hfcache_base::limits::PROPOSALS_IN_FLIGHT_MAX;
use hfcache_files::Files;
use std::sync::Arc;

/// Reading ahead keeps the network busy, so a few reads at a time are enough.
const REQUESTS: Limits = Limits { changes: PROPOSALS_IN_FLIGHT_MAX / 16, fetches: 8 };
const DOWNLOADS: Limits = Limits { changes: PROPOSALS_IN_FLIGHT_MAX / 32, fetches: 4 };
const UPKEEP: Limits = Limits { changes: PROPOSALS_IN_FLIGHT_MAX / 32, fetches: 2 };

/// The cache of the cluster, as one node reaches it. Downloads and upkeep have shares of their own, so that
/// requests cannot starve the work that they wait for.
#[derive(Clone)]
pub struct ClusterCache {
    /// The store for the endpoint, the views, the web pages and commands.
    pub requests: Store,
    /// The store for the gateway.
    pub downloads: Store,
    /// The store for records of use, reservations, eviction and reading ahead.
    pub upkeep: Store,
}

impl ClusterCache {
    /// Like [`ClusterCache::with_programs`], for a node that is alone and has no mount.
    pub fn new(files: &Files, root: InodeId) -> Self {
        Self::with_memory(files, root, CacheMemory::default())
    }

    /// Opens the cache in the directory `hub` of `root`. A node calls this once.
    pub fn with_programs(files: &Files, root: InodeId, programs: Box<dyn Programs>) -> Self {
        Self::with_memory(
            files,
            root,
            CacheMemory { open: OpenFiles::new(programs), ..CacheMemory::default() },
        )
    }

    fn with_memory(files: &Files, root: InodeId, memory: CacheMemory) -> Self {
        let memory = Arc::new(memory);
        let store = |limits| Store::new(NodeFiles::new(files, limits, Arc::clone(&memory)), root);
        Self { requests: store(REQUESTS), downloads: store(DOWNLOADS), upkeep: store(UPKEEP) }
    }
}
