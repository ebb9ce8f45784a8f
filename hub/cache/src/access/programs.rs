//! Finds the lock file and the job of a program, and counts its loads.
//!
//! A lock file is known by its digest, which is in the path of the job's cache and in the address of its endpoint.
//! The node gets the text from the environment of any program that has it, or else from the user's directory.

use super::OWN_WORK;
use super::outputs::JobOutputs;
use super::withdrawals::HeardWithdrawals;
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::memory::programs::ClientProcess;
use crate::cache::cluster::node_cache::ClusterCache;
use crate::cache::cluster::store::Store;
use crate::usage::record::{UsageRecord, Use};
use async_trait::async_trait;
use hfcache_base::limits::BoundedMap;
use hfcache_base::meta::FileKind;
use hfcache_base::seam::views::{ASSETS, LOCK_FILES, LockId, Opener, user_directory};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_layout::lock_file::{LockFile, RepoLines, VARIABLE_MAX};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::withdrawal::Withdrawal;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Most names of repositories, and most lock files, to remember.
const NAMES_MAX: usize = 100_000;
const LOCKS_MAX: usize = 1_000;
/// A lock file with more lines is only searched for other names of a repository if it does not name that.
const ALIASES_MAX: usize = 32;
/// Most requests whose job is being looked up.
const LOOKUPS_MAX: usize = 4_096;

pub(super) const WITHDRAWN: &str = "it is withdrawn";
pub(super) const NOT_LOCKED: &str = "the lock file of the job does not name this commit";

/// A program only learns that it has no permission.
pub(super) fn refuse(opener: Opener, repo: Option<&RepoId>, why: &'static str) -> Error {
    tracing::info!(target: "hfcache_audit", uid = opener.uid, repo = repo.map(display), why, "refused");
    Kind::AccessDenied.into()
}

/// A program that loads from the cache.
#[derive(Clone, Debug, Default)]
pub struct Loader {
    /// `None` if the node cannot see it.
    pub job: Option<String>,
    pub lock: Option<LockId>,
    /// The lock file in its environment. A shell may have taken another one since it has started.
    pub lock_file: Option<(LockId, Arc<LockFile>)>,
}

/// Looks at the programs of this machine.
#[async_trait]
pub trait Loaders: Send + Sync {
    /// Describes the program of a thread. Unless it must be `fresh`, the answer may be a second old.
    async fn of_thread(&self, thread: u32, fresh: bool) -> Result<Loader>;
    async fn of_client(&self, process: ClientProcess) -> Result<Loader>;
}

/// What is slow to find out.
pub(super) type Found<K, V> = Mutex<BoundedMap<K, V, NAMES_MAX>>;

/// Decides about the loads of the programs on one node.
pub struct AccessControl {
    pub record: UsageRecord,
    pub outputs: JobOutputs,
    pub(super) store: Store,
    loaders: Arc<dyn Loaders>,
    /// The name of this node.
    pub(super) machine: String,
    locks: Mutex<BoundedMap<LockId, Arc<LockFile>, LOCKS_MAX>>,
    lookups: Arc<Semaphore>,
    /// The repositories by their directories, and datasets by the commits from which data was prepared.
    pub(super) repos: Arc<Found<InodeId, RepoId>>,
    pub(super) datasets: Found<(String, String), RepoId>,
}

impl AccessControl {
    pub fn new(cache: &ClusterCache, machine: &str, loaders: Arc<dyn Loaders>) -> Arc<Self> {
        Arc::new(Self {
            record: UsageRecord::new(cache),
            outputs: JobOutputs::default(),
            store: cache.requests.clone(),
            loaders,
            machine: machine.to_owned(),
            locks: Mutex::default(),
            lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
            repos: Arc::default(),
            datasets: Mutex::default(),
        })
    }

    /// A node calls this every second, so that it knows the withdrawals whenever it may be cut off. That costs no
    /// message unless they have changed.
    pub async fn hear_of_withdrawals(&self) -> Result<HeardWithdrawals> {
        self.store.withdrawals().as_heard().await.map(HeardWithdrawals)
    }

    /// Returns when this node knows all withdrawals that have been made.
    pub async fn confirm_withdrawals(&self) -> Result<()> {
        self.store.withdrawals().all().await.map(drop)
    }

    /// Continues with the withdrawals that the last process has known.
    pub fn resume_withdrawals(&self, parts: Vec<Withdrawal>) {
        self.store.withdrawals().resume(parts);
    }

    /// Lets the node know a lock file by its digest.
    pub fn remember(&self, lock: &Arc<LockFile>) {
        self.locks.lock().insert(lock.id(), Arc::clone(lock));
    }

    fn learn_from(&self, loader: Loader) -> Loader {
        if let Some((id, lock)) = loader.lock_file.clone() {
            self.locks.lock().insert(id, lock);
        }
        loader
    }

    pub(super) async fn loader(&self, opener: Opener, fresh: bool) -> Result<Loader> {
        Ok(self.learn_from(self.loaders.of_thread(opener.thread, fresh).await?))
    }

    pub async fn client(&self, process: ClientProcess) -> Result<Loader> {
        Ok(self.learn_from(self.loaders.of_client(process).await?))
    }

    pub fn knows_lock(&self, id: LockId) -> bool {
        self.locks.lock().contains_key(&id)
    }

    /// Finds a lock file; `None` if neither this node nor the directory of this user has it.
    pub async fn lock_file(&self, id: LockId, owner: u32) -> Result<Option<Arc<LockFile>>> {
        let known = self.locks.lock().get(&id).cloned();
        if let Some(known) = known {
            return Ok(Some(known));
        }
        let store = &self.store;
        let mut file = store.files.attr(store.root).await?.attr;
        for name in [ASSETS, &user_directory(owner), LOCK_FILES, &id.to_string()] {
            let Some(next) = store.find_in(&file, name).await? else { return Ok(None) };
            file = next;
        }
        if file.kind != FileKind::File || file.size > VARIABLE_MAX as u64 {
            return Ok(None);
        }
        let Some(content) = if_found(store.open(&file, OWN_WORK).await)? else { return Ok(None) };
        let lock = LockFile::from_variable(&String::from_utf8_lossy(&content.read_all(file.size).await?));
        // Its user may have changed it.
        if lock.id() != id {
            return Ok(None);
        }
        let lock = Arc::new(lock);
        self.remember(&lock);
        Ok(Some(lock))
    }

    /// What a lock file says about a repository, under any of its names.
    pub async fn lines(&self, lock: &LockFile, name: &RepoId) -> Result<RepoLines> {
        let direct = lock.about(|other| other.is_spelled_like(name));
        // A light member may have nobody to ask about the other names.
        if (lock.lines().len() > ALIASES_MAX || self.store.files.is_in_outage()) && !direct.is_empty() {
            return Ok(direct);
        }
        let stored = self.store.stored_name(name).await?;
        let mut aliases = BTreeSet::new();
        for other in lock.lines().iter().map(|line| line.name.id.clone()).collect::<BTreeSet<_>>() {
            if other.kind == name.kind
                && (other.is_spelled_like(name)
                    || self.store.stored_name(&other).await?.is_spelled_like(&stored))
            {
                aliases.insert(other);
            }
        }
        if aliases.is_empty() && self.outputs.has(lock.id(), &stored) {
            return Ok(RepoLines::FREE);
        }
        Ok(lock.about(|other| aliases.contains(other)))
    }

    /// Whether a lock file keeps a job from loading a commit, or without one, from loading any.
    pub async fn excludes(&self, lock: &LockFile, name: &RepoId, commit: Option<&str>) -> Result<bool> {
        Ok(self.lines(lock, name).await?.excludes(commit))
    }

    /// What the lock file of the view, or else that of the program, says about a repository. `None` if it loads as
    /// usual. A lock file that nobody has refuses everything.
    pub(super) async fn lines_for(
        &self,
        opener: Opener,
        loader: &Loader,
        id: &RepoId,
    ) -> Result<Option<RepoLines>> {
        let of_view = opener.view.and_then(|view| Some((view.lock?, view.owner)));
        let Some((lock, owner)) = of_view.or(loader.lock.map(|lock| (lock, opener.uid))) else {
            return Ok(None);
        };
        let lock = self.lock_file(lock, owner).await?.unwrap_or_default();
        Ok(Some(self.lines(&lock, id).await?).filter(|lines| !lines.is_free()))
    }

    pub(super) fn count(&self, opener: Opener, loader: &Loader, repo: &RepoId, what: Use) {
        self.record.count(opener.uid, loader.job.as_deref(), &self.machine, repo, what);
    }

    /// Counts a request from a process of this machine, or else from an address. It does not wait while the job is
    /// looked up.
    pub fn count_request(
        self: &Arc<Self>,
        uid: u32,
        (process, address): (Option<ClientProcess>, Option<IpAddr>),
        repo: &RepoId,
        uses: Vec<Use>,
    ) {
        let machine = match (process, address) {
            (None, Some(address)) => address.to_string(),
            _ => self.machine.clone(),
        };
        let (me, repo) = (Arc::clone(self), repo.clone());
        let count = move |job: Option<String>| {
            for what in uses {
                me.record.count(uid, job.as_deref(), &machine, &repo, what);
            }
        };
        let (Some(process), Ok(place)) = (process, Arc::clone(&self.lookups).try_acquire_owned()) else {
            return count(None);
        };
        let loaders = Arc::clone(&self.loaders);
        tokio::spawn(self.store.files.pending().track(async move {
            count(loaders.of_client(process).await.unwrap_or_default().job);
            drop(place);
        }));
    }
}
