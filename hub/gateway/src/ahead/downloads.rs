//! What a node does while its clients wait for a download: it copies the file as that grows, and asks the
//! gateways for the other shards. All of it ends soon after the last client has gone, and no failure of it
//! reaches one.

use super::sets::shards_of;
use crate::gateway::error::DownloadError;
use crate::gateway::interest::{Interest, Waiting};
use crate::gateway::message::WantedFile;
use crate::gateway::relay::Relay;
use crate::gateway::{FileRequest, GatewayClient};
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_base::limits::MIB;
use hfcache_base::seam::Clock;
use hfcache_base::{InodeId, Result};
use hfcache_cache::budget::slots::{Slots, Uid};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_layout::paths::RESUMABLE;
use hfcache_layout::repo_id::RepoId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// Shards of one set that are downloaded ahead at a time.
const CONCURRENT_SHARDS: usize = 3;
/// Most tasks of all users. Further clients do without.
const TASKS_MAX: usize = 128;
/// The smallest file to copy ahead. Smaller files arrive in one range, so there is nothing to overlap.
const COPIED_MIN: u64 = 4 * MIB;
/// How often to look whether a download has begun.
const POLL_PAUSE: Duration = Duration::from_millis(25);
/// How long a client waits for the copy of a stored file. With a complete one, its reads bypass the node.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);

#[derive(PartialEq, Eq, Hash)]
enum Task {
    DownloadRest,
    /// The blob with this name.
    Copy(String),
}

/// The shards of a set, or a single file. It lives as long as its clients and its tasks.
struct Group {
    store: Store,
    repo: RepoId,
    files: Vec<WantedFile>,
    /// The first client, whose share of the slots the tasks use.
    uid: Uid,
    slots: Slots,
    interest: Interest,
    /// A channel closes when its task ends.
    tasks: Mutex<HashMap<Task, watch::Receiver<()>>>,
}

/// What the clients of this node wait for.
pub struct Demands {
    /// The group of each file, by its path in the cache.
    groups: Mutex<HashMap<String, Weak<Group>>>,
    slots: Slots,
}

/// One client wants a file, until this is dropped.
pub struct Demand {
    group: Arc<Group>,
    _waiting: Waiting,
}

pub struct Copying(Option<watch::Receiver<()>>);

impl Demands {
    pub(crate) fn new() -> Self {
        Self { groups: Mutex::default(), slots: Slots::new(TASKS_MAX) }
    }

    /// Registers a client that is about to wait for a whole file. Its permissions must have been checked.
    pub async fn add(&self, relay: &Relay) -> Result<Demand> {
        let group = self.group(relay).await?;
        let demand = Demand { _waiting: group.interest.show(), group: Arc::clone(&group) };
        // Otherwise nothing would evict what nobody needed after all.
        if group.files.len() > 1 && relay.store.policy().await?.reserves_space() {
            let rest = Arc::clone(&group).download_rest(Arc::clone(&relay.gateways), relay.wanted.clone());
            group.start(Task::DownloadRest, rest);
        }
        Ok(demand)
    }

    /// A client of the mount has found a file in the cache. If that was read ahead, its set is still wanted.
    pub fn renew(&self, repo: &RepoId, commit: &str, path: &str) {
        let group = self.groups.lock().get(&repo.file_path(commit, path)).and_then(Weak::upgrade);
        let Some(group) = group else { return };
        let demand = Demand { _waiting: group.interest.show(), group };
        if let Some(file) = demand.group.files.iter().find(|file| file.path == path) {
            demand.copy(file);
        }
    }

    async fn group(&self, Relay { store, wanted, .. }: &Relay) -> Result<Arc<Group>> {
        let WantedFile { commit, path, .. } = &wanted.file;
        let repo = wanted.file.check()?;
        let tree = store.repo(&repo).tree(commit).await?.unwrap_or_default();
        let set = shards_of(&repo, &tree, path);
        let mut groups = self.groups.lock();
        if let Some(group) = groups.get(&repo.file_path(commit, path)).and_then(Weak::upgrade) {
            return Ok(group);
        }
        let files = match set {
            Some(set) => set.into_iter().map(|file| WantedFile::new(&repo, commit, file)).collect(),
            None => vec![wanted.file.clone()],
        };
        let group = Arc::new(Group {
            store: store.clone(),
            repo,
            files,
            uid: wanted.requester.uid,
            slots: self.slots.clone(),
            interest: Interest::new(store.files.clock()),
            tasks: Mutex::default(),
        });
        groups.retain(|_, group| group.strong_count() > 0);
        for file in &group.files {
            groups.insert(group.repo.file_path(commit, &file.path), Arc::downgrade(&group));
        }
        Ok(group)
    }
}

impl Demand {
    /// Starts the local copy of a file that the client will read from the mount.
    pub fn copy(&self, file: &WantedFile) -> Copying {
        if file.size < COPIED_MIN {
            return Copying(None);
        }
        let copy = Arc::clone(&self.group).copy(file.clone());
        Copying(self.group.start(Task::Copy(file.etag().to_owned()), copy))
    }
}

impl Copying {
    pub(crate) async fn catch_up(self, clock: &Arc<dyn Clock>) {
        if let Some(mut task) = self.0 {
            let _is_behind = clock.within(CATCH_UP_MAX, task.changed()).await;
        }
    }
}

impl Group {
    /// Starts a task unless it is running. `None` if there are too many.
    fn start(
        &self,
        task: Task,
        work: impl Future<Output = Result<(), DownloadError>> + Send + 'static,
    ) -> Option<watch::Receiver<()>> {
        let mut tasks = self.tasks.lock();
        if let Some(running) = tasks.get(&task).filter(|running| running.has_changed().is_ok()) {
            return Some(running.clone());
        }
        let slot = self.slots.try_acquire(self.uid)?;
        let (alive, running) = watch::channel(());
        tasks.insert(task, running.clone());
        let interest = self.interest.clone();
        let repo = self.repo.clone();
        let pending = self.store.files.pending().begin();
        tokio::spawn(async move {
            let _held = (slot, alive, pending);
            if let Err(error) = interest.run(work).await {
                tracing::debug!(%repo, reason = error.message, "stopped reading ahead");
            }
        });
        Some(running)
    }

    /// Waits until a gateway has created the file. By then its rules have allowed it, and the set has its
    /// space.
    async fn begun(&self, file: &WantedFile) -> Result<InodeId> {
        let blob = self.repo.blob_path(file.etag());
        let draft = format!("{blob}{RESUMABLE}");
        loop {
            for path in [&blob, &draft] {
                if let Some(found) = self.store.find(path).await?.filter(|found| !found.is_absent()) {
                    return Ok(found.ino);
                }
            }
            self.store.files.clock().sleep(POLL_PAUSE).await;
        }
    }

    async fn copy(self: Arc<Self>, file: WantedFile) -> Result<(), DownloadError> {
        let ino = self.begun(&file).await?;
        let blob = self.store.find(&self.repo.blob_path(file.etag())).await?;
        Ok(self.store.files.follow(ino, blob.map_or(ino, |blob| blob.ino), file.size).await?)
    }

    /// The shards after the first one that was asked for, and then those before it.
    async fn download_rest(
        self: Arc<Self>,
        gateways: Arc<GatewayClient>,
        first: FileRequest,
    ) -> Result<(), DownloadError> {
        self.begun(&first.file).await?;
        let at = self.files.iter().position(|file| file.path == first.file.path).unwrap_or(0);
        let rest = [&self.files[at + 1..], &self.files[..at]].concat();
        let download = |file| self.download(&gateways, FileRequest { file, ..first.clone() });
        stream::iter(rest).map(download).buffer_unordered(CONCURRENT_SHARDS).try_collect().await
    }

    async fn download(&self, gateways: &GatewayClient, wanted: FileRequest) -> Result<(), DownloadError> {
        if self.store.repo(&self.repo).blob(wanted.file.etag()).await?.is_some() {
            return Ok(());
        }
        gateways.store_ahead(&wanted).await
    }
}
