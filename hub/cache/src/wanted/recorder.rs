//! Records requests in the background. Each user has a queue, a lock and bounds of their own.

use super::record::{Record, Wanted, close_list, lock_path};
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::store::Store;
use crate::cache::io::CacheIo;
use hfcache_base::seam::Clock;
use hfcache_base::{Kind, Result};
use hfcache_layout::paths::{WANTED, split_last};
use hfcache_layout::repo_id::RepoId;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// Most requests of a user that wait to be written.
const QUEUED_MAX: usize = 10_000;
/// Most repositories with requests of one user.
const REPOS_MAX: usize = 1_000;
/// Counting them looks at the whole list, so a node only does it before every so many new ones of a user.
const COUNT_EVERY: usize = 50;
/// The pause between two batches of a user.
const BATCH_PAUSE: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_secs(2);

type Queue = BTreeSet<(RepoId, Wanted)>;

pub struct Recorder {
    store: Store,
    clock: Arc<dyn Clock>,
    /// A user has an entry as long as a task writes for them.
    queues: Mutex<HashMap<u32, Queue>>,
    /// How many more repositories each user may ask for before they are counted again.
    uncounted: Mutex<HashMap<u32, usize>>,
}

impl Recorder {
    pub fn new(store: Store, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { store, clock, queues: Mutex::default(), uncounted: Mutex::default() })
    }

    pub fn note(self: &Arc<Self>, uid: u32, repo: &RepoId, wanted: Wanted) {
        if !wanted.is_valid() {
            return;
        }
        let mut queues = self.queues.lock();
        let queue = queues.entry(uid).or_insert_with(|| {
            tokio::spawn(self.store.files.pending().track(Arc::clone(self).drain(uid)));
            Queue::new()
        });
        if queue.len() < QUEUED_MAX {
            queue.insert((repo.clone(), wanted));
        }
    }

    async fn drain(self: Arc<Self>, uid: u32) {
        while let Some(batch) = self.take(uid) {
            let mut rest = batch.as_slice();
            while let Some((repo, _)) = rest.first() {
                let (requests, others) = rest.split_at(rest.partition_point(|(id, _)| id == repo));
                match self.write(uid, repo, requests).await {
                    Ok(()) => {}
                    Err(e) if e.kind().is_transient() || e.kind().is_full() || e.kind() == Kind::Fenced => {
                        self.clock.sleep(RETRY_PAUSE).await;
                        continue;
                    }
                    Err(error) => tracing::warn!(%repo, %error, "record a request for what is missing"),
                }
                rest = others;
                tokio::task::yield_now().await;
            }
            self.clock.sleep(BATCH_PAUSE).await;
        }
    }

    /// Takes the queued requests of a user, sorted by repository. `None` ends the task.
    fn take(&self, uid: u32) -> Option<Vec<(RepoId, Wanted)>> {
        let mut queues = self.queues.lock();
        let queue = queues.remove(&uid).filter(|queue| !queue.is_empty())?;
        queues.insert(uid, Queue::new());
        Some(queue.into_iter().collect())
    }

    async fn write(&self, uid: u32, repo: &RepoId, requests: &[(RepoId, Wanted)]) -> Result<()> {
        let now = self.clock.wall();
        // The ranks of a job ask for the same, and only the first one writes.
        let has_all = |record: &Record| requests.iter().all(|(_, wanted)| record.has_recent(wanted, now));
        if has_all(&Record::read(&self.store, repo, uid).await?) {
            return Ok(());
        }
        close_list(&self.store).await?;
        let _lock = self.store.lock(&lock_path(uid), true).await?;
        let mut record = Record::read(&self.store, repo, uid).await?;
        if has_all(&record) {
            return Ok(());
        }
        if record.requests.is_empty() {
            self.make_space(uid).await?;
        }
        for (_, wanted) in requests {
            record.add(repo.kind, wanted.clone(), now);
            tokio::task::consume_budget().await;
        }
        let path = repo.wanted_path(uid);
        let replaced = self.store.find(&path).await?;
        let json = record.into_json().ok_or(Kind::Internal)?;
        // The directory may be removed meanwhile, with the last record of another user.
        if if_found(self.store.put(&path, &json).await)?.is_none() {
            self.store.put(&path, &json).await?;
        }
        let Some(replaced) = replaced else { return Ok(()) };
        self.store.trash().purge_removed([replaced.ino], replaced.uid).await
    }

    /// Removes the oldest records of a user who has too many.
    async fn make_space(&self, uid: u32) -> Result<()> {
        // The size of a directory is the number of its entries.
        if self.store.dir(WANTED).await?.size < REPOS_MAX as u64 {
            return Ok(());
        }
        if let Some(left @ 1..) = self.uncounted.lock().get_mut(&uid) {
            *left -= 1;
            return Ok(());
        }
        let mut own = Vec::new();
        for (name, _) in self.store.list(WANTED).await? {
            let Some(repo) = RepoId::from_directory(name.as_bytes()) else { continue };
            let path = repo.wanted_path(uid);
            own.extend(self.store.stat(&path).await?.map(|stat| (stat.modified, path)));
            tokio::task::consume_budget().await;
        }
        own.sort();
        for (_, path) in &own[..(own.len() + COUNT_EVERY).saturating_sub(REPOS_MAX)] {
            self.store.discard(path).await?;
            self.store.discard(split_last(path).0).await?;
        }
        self.uncounted.lock().insert(uid, COUNT_EVERY - 1);
        Ok(())
    }
}
