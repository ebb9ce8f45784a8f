//! The one object through which all parts of a node reach the cache, so that its limits and its memory of
//! lists and hashes hold for the node as a whole.

use super::memory::Memory;
use super::memory::programs::{OpenFiles, Programs};
use super::node_files::{Limits, NodeFiles};
use super::store::Store;
use crate::layout::repo_id::RepoId;
use async_trait::async_trait;
use hfcache_base::access::User;
use hfcache_base::limits::PROPOSALS_IN_FLIGHT_MAX;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::Files;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;

const START_WAIT: Duration = Duration::from_secs(30);
const FAILURES_MAX: usize = 1_000;

/// Reading ahead keeps the network busy, so a few reads at a time are enough.
const REQUESTS: Limits = Limits { changes: PROPOSALS_IN_FLIGHT_MAX / 16, fetches: 8 };
const DOWNLOADS: Limits = Limits { changes: PROPOSALS_IN_FLIGHT_MAX / 32, fetches: 4 };
const UPKEEP: Limits = Limits { changes: PROPOSALS_IN_FLIGHT_MAX / 32, fetches: 2 };

/// The cache of the cluster, as one node reaches it. Downloads and upkeep have shares of their own, so that
/// requests cannot starve the work that they wait for.
#[derive(Clone)]
pub struct ClusterCache {
    /// For the endpoint, the views, the web pages and commands.
    pub(crate) requests: Store,
    /// For the gateway.
    pub(crate) downloads: Store,
    /// For records of use, reservations, eviction and reading ahead.
    pub(crate) upkeep: Store,
    /// The endpoint starts after the mount.
    source: watch::Sender<Option<Weak<dyn FileSource>>>,
    /// Why the last file that a user has asked for by its path has not come.
    failures: Arc<Mutex<HashMap<(RepoId, u32), String>>>,
}

/// Gets files that the cache lacks.
#[async_trait]
pub(crate) trait FileSource: Send + Sync {
    async fn has_gateway(&self) -> bool;
    /// Returns when the file is in its snapshot.
    async fn fetch(&self, user: &User, id: &RepoId, commit: &str, path: &str) -> Result<()>;
}

impl ClusterCache {
    /// Like [`ClusterCache::with_programs`], for a node that is alone and has no mount.
    pub fn new(files: &Files, root: InodeId) -> Self {
        Self::with_memory(files, root, Memory::default())
    }

    /// For the cache in the directory `hub` of `root`. A node calls this once.
    pub fn with_programs(files: &Files, root: InodeId, programs: Box<dyn Programs>) -> Self {
        Self::with_memory(files, root, Memory { open: OpenFiles::new(programs), ..Memory::default() })
    }

    fn with_memory(files: &Files, root: InodeId, memory: Memory) -> Self {
        let memory = Arc::new(memory);
        let store = |limits| Store::new(NodeFiles::new(files, limits, Arc::clone(&memory)), root);
        Self {
            requests: store(REQUESTS),
            downloads: store(DOWNLOADS),
            upkeep: store(UPKEEP),
            source: watch::Sender::new(None),
            failures: Arc::default(),
        }
    }

    pub(crate) fn fetch_from(&self, source: Weak<dyn FileSource>) {
        self.source.send_replace(Some(source));
    }

    async fn source(&self) -> Option<Arc<dyn FileSource>> {
        let mut source = self.source.subscribe();
        let started = async move { source.wait_for(Option::is_some).await.ok()?.as_ref()?.upgrade() };
        self.requests.files.clock().within(START_WAIT, started).await?
    }

    pub(crate) async fn has_gateway(&self) -> bool {
        let Some(source) = self.source().await else { return false };
        source.has_gateway().await
    }

    /// See [`FileSource::fetch`].
    pub(crate) async fn fetch(&self, user: &User, id: &RepoId, commit: &str, path: &str) -> Result<()> {
        let fetched = self.source().await.ok_or(Kind::Io)?.fetch(user, id, commit, path).await;
        let mut failures = self.failures.lock();
        if failures.len() >= FAILURES_MAX {
            failures.clear();
        }
        match &fetched {
            Ok(()) => failures.remove(&(id.clone(), user.uid)),
            Err(error) => failures.insert((id.clone(), user.uid), error.to_string()),
        };
        fetched
    }

    pub(crate) fn last_failure(&self, id: &RepoId, uid: u32) -> Option<String> {
        self.failures.lock().get(&(id.clone(), uid)).cloned()
    }
}
