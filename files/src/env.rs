//! What all files of this node share: the cluster, the clock, and limits.

pub(crate) mod outage;
pub(crate) mod overload;
pub(crate) mod trash;

use crate::cache::pages::PageVersions;
use crate::committed::gaps::Gaps;
use crate::committed::prefetch::Prefetches;
use crate::committed::unwritten::Unwritten;
use crate::committed::walks::Walks;
use crate::committed::write_throttle::WriteThrottle;
use crate::traffic::TrafficCounters;
use futures::future::BoxFuture;
use hfcache_base::limits::{CELL, CHUNK_TARGET, Tuning, WRITER_CHUNKS_IN_FLIGHT};
use hfcache_base::meta::{Attr, Op, Reply, SetAttr};
use hfcache_base::pending::PendingWork;
use hfcache_base::seam::{Chunks, Clock, Meta, MetaView, MonotonicTime};
use hfcache_base::{ChunkId, Error, HandoverLog, InodeId, Kind, Result};
use outage::Outage;
use overload::OVERLOAD_MAX;
use parking_lot::Mutex;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle as Runtime;
use tokio::sync::Semaphore;
use trash::TrashSearches;

/// Timeout for a namespace read without a lease.
const READ_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout for fetching or storing a chunk, with all retries.
pub(crate) const CHUNK_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout for one change of the namespace.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(35);
/// How many files can be stored at full speed at a time. Each chunk in flight is in memory with its parity.
const FAST_WRITERS: usize = 2;

/// Chunks of one file that are stored at a time. With their parity, they about fill the window.
pub(crate) fn puts_per_file() -> usize {
    let window = Tuning::get().in_flight * CELL as usize;
    (window * 3 / 4 / CHUNK_TARGET as usize).max(WRITER_CHUNKS_IN_FLIGHT)
}

/// Begins to fetch a cell that a reader will probably ask for.
pub(crate) type Wanted = Box<dyn FnOnce(&Arc<Env>) + Send>;

/// Pauses, and then says whether the disks are about to have more room.
pub type WaitForRoom = Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

pub(crate) struct Env {
    pub(crate) meta: Arc<dyn Meta>,
    pub(crate) chunks: Arc<dyn Chunks>,
    /// The log that the next process continues from.
    pub(crate) handover: Arc<HandoverLog>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) runtime: Runtime,
    pub(crate) pending: PendingWork,
    pub(crate) read_only: bool,
    /// Files may be saved before they are closed or synced.
    pub(crate) saves_early: bool,
    pub(crate) session: Session,
    pub(crate) pages: PageVersions,
    pub(crate) traffic: TrafficCounters,
    /// Attribute changes by this node that are in flight.
    attr_changes: AtomicUsize,
    /// Changes in flight by front ends of this node without caches.
    uncached_changes: AtomicUsize,
    /// Number of batches of changes applied so far.
    applied: AtomicU64,
    pub(crate) fetches: Semaphore,
    pub(crate) prefetches: Mutex<Prefetches<Wanted>>,
    /// Cells that are being written to local files.
    pub(crate) writes: Semaphore,
    /// Threads that write cells to local files.
    pub(crate) write_threads: Semaphore,
    /// Cells that wait in memory for their reader.
    pub(crate) ready: Semaphore,
    /// Cells that are being fetched for readers.
    pub(crate) reader_fetches: AtomicUsize,
    /// Cells that are being fetched in the background.
    pub(crate) fills: Semaphore,
    pub(crate) gaps: Mutex<Gaps>,
    /// Copies that are being read into the page cache.
    pub(crate) page_ins: Semaphore,
    pub(crate) write_throttle: Mutex<WriteThrottle>,
    pub(crate) unwritten: Unwritten,
    pub(crate) walks: Walks,
    pub(crate) outage: Outage,
    pub(crate) wait_for_room: OnceLock<WaitForRoom>,
    trash_searches: TrashSearches,
    pub(crate) puts: Semaphore,
    /// Windows of drafts that are in memory: those that are being stored, and as many that wait or fill.
    pub(crate) held_windows: Arc<Semaphore>,
}

/// This node's session, as far as files are concerned.
#[derive(Default)]
pub(crate) struct Session {
    /// 0 if there is none.
    pub(crate) id: AtomicU64,
    /// Whether the session was lost. Then this node's state may be old, and others may take its locks.
    pub(crate) lost: AtomicBool,
    /// The node is shutting down and reports no changes any more.
    pub(crate) over: AtomicBool,
    /// The last process has just lost its session or its last changes. See [`crate::Files::resume`].
    pub(crate) is_after_loss: AtomicBool,
}

/// How long data from a view may be cached.
#[derive(Clone, Copy)]
pub(crate) struct Lease {
    /// `None`: not at all.
    pub(crate) until: Option<MonotonicTime>,
    /// [`Env::seen`] from before the view was taken.
    pub(crate) seen: u64,
}

impl Lease {
    /// The lease of data that must not be cached.
    pub(crate) const NONE: Self = Self { until: None, seen: 0 };
}

impl Env {
    pub(crate) fn new(
        meta: Arc<dyn Meta>,
        chunks: Arc<dyn Chunks>,
        handover: Arc<HandoverLog>,
        clock: Arc<dyn Clock>,
        runtime: Runtime,
        read_only: bool,
        saves_early: bool,
    ) -> Self {
        Self {
            traffic: TrafficCounters::new(Arc::clone(&meta)),
            meta,
            chunks,
            handover,
            clock,
            runtime,
            pending: PendingWork::default(),
            read_only,
            saves_early,
            session: Session::default(),
            wait_for_room: OnceLock::new(),
            pages: PageVersions::default(),
            attr_changes: AtomicUsize::new(0),
            uncached_changes: AtomicUsize::new(0),
            applied: AtomicU64::new(0),
            fetches: Semaphore::new(Tuning::get().in_flight),
            writes: Semaphore::new(Tuning::get().in_flight),
            write_threads: Semaphore::new(Tuning::get().disk_threads),
            ready: Semaphore::new(Tuning::get().in_flight * 5 / 4),
            reader_fetches: AtomicUsize::new(0),
            fills: Semaphore::new(Tuning::get().in_background()),
            gaps: Mutex::default(),
            page_ins: Semaphore::new(1),
            write_throttle: Mutex::default(),
            unwritten: Unwritten::default(),
            walks: Walks::default(),
            outage: Outage::default(),
            trash_searches: TrashSearches::default(),
            prefetches: Mutex::default(),
            puts: Semaphore::new(FAST_WRITERS * puts_per_file()),
            held_windows: Arc::new(Semaphore::new(2 * FAST_WRITERS * puts_per_file())),
        }
    }

    /// Runs `work` with a time limit. Fails with [`Kind::TimedOut`] after `limit`.
    pub(crate) async fn within<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            biased;
            result = work => result,
            () = self.clock.sleep(limit) => Err(Error::new(Kind::TimedOut, "timed out")),
        }
    }

    /// The change counter. If it is the same before and after some work, nothing has changed meanwhile.
    pub(crate) fn seen(&self) -> u64 {
        self.applied.load(Ordering::SeqCst)
    }

    /// Counts a batch of changes. Call this before reporting them.
    pub(crate) fn count_change(&self) {
        self.applied.fetch_add(1, Ordering::SeqCst);
    }

    /// Reads the namespace if the lease allows it without asking the cluster, and the result may be returned
    /// at once.
    pub(crate) fn view_now<T>(
        &self,
        read: impl FnOnce(&dyn MetaView, Lease) -> Result<T>,
    ) -> Option<Result<T>> {
        let seen = self.seen();
        if self.outage.is_starting() {
            return None;
        }
        self.meta.read_now(|view, until| read(view, Lease { until: Some(until), seen }))
    }

    /// Reads the namespace, asking the cluster if necessary, and waits until the result may be returned.
    /// `read` may be called twice, so it must have no side effects.
    ///
    /// Also waits while this node is cut off. If nobody could end its session meanwhile, because the whole
    /// network was down, its programs continue as if nothing had happened. An error would kill those that
    /// read mapped files.
    pub(crate) async fn view<T>(&self, read: impl Fn(&dyn MetaView, Lease) -> Result<T>) -> Result<T> {
        if let Some(result) = self.view_now(&read) {
            return result;
        }
        self.require_started()?;
        let seen = self.seen();
        let deadline = if self.meta.status().is_light() { OVERLOAD_MAX } else { READ_TIMEOUT };
        // Not cacheable: a lease may have expired by the time the caller gets the result.
        let read = self.meta.read(deadline, |view| read(view, Lease { until: None, seen }));
        tokio::select! {
            biased;
            result = read => result,
            () = self.timeout_unless(READ_TIMEOUT, || self.is_cluster_slow()) => {
                let kind = if self.is_fenced() { Kind::Fenced } else { Kind::TimedOut };
                Err(Error::new(kind, "the cluster does not respond"))
            }
        }
    }

    /// Changes the namespace.
    pub(crate) async fn commit(&self, op: Op) -> Result<Reply> {
        self.commit_for(0, op).await
    }

    /// Commits an operation on behalf of a request, see [`Meta::commit_for`].
    pub(crate) async fn commit_for(&self, request: u64, op: Op) -> Result<Reply> {
        self.commit_making_space(op, |op| self.meta.commit_for(request, op)).await
    }

    /// Changes the namespace on behalf of a front end without caches, so that the one with caches hears of
    /// it.
    pub(crate) async fn commit_in_log(&self, op: Op) -> Result<Reply> {
        self.commit_making_space(op, |op| self.meta.commit_in_log(op)).await
    }

    /// Makes a change that returns the attributes of an inode.
    pub(crate) async fn commit_attr(&self, ino: InodeId, op: Op) -> Result<Attr> {
        let reply = self.commit(op).await?;
        self.attr_of(reply, ino).await
    }

    /// The attributes in a reply; if there are none, the current ones.
    pub(crate) async fn attr_of(&self, reply: Reply, ino: InodeId) -> Result<Attr> {
        match reply {
            Reply::Attr(attr) | Reply::Entry { attr, .. } => Ok(attr),
            _ => self.view(|view, _| view.attr(ino)).await,
        }
    }

    /// Sets attributes of an inode.
    pub(crate) async fn commit_set_attr(&self, ino: InodeId, set: SetAttr) -> Result<Attr> {
        self.commit_new_attr(ino, Op::SetAttr { ino, set }).await
    }

    /// Makes a change that sets attributes. Other nodes may show them before the caller does, so they count
    /// as a foreign change until this returns. If the outcome is unknown they do so for ever, because the
    /// change may still take effect.
    pub(crate) async fn commit_new_attr(&self, ino: InodeId, op: Op) -> Result<Attr> {
        self.attr_changes.fetch_add(1, Ordering::SeqCst);
        let reply = self.commit(op).await;
        if !reply.as_ref().is_err_and(|e| e.kind().leaves_outcome_unknown()) {
            self.attr_changes.fetch_sub(1, Ordering::SeqCst);
        }
        self.attr_of(reply?, ino).await
    }

    /// Whether this node is setting attributes.
    pub(crate) fn is_setting_attrs(&self) -> bool {
        self.attr_changes.load(Ordering::SeqCst) > 0
    }

    /// Marks a change by a front end without caches. Call this before the change, and drop the result after
    /// it.
    pub(crate) fn uncached_change(&self) -> UncachedChange<'_> {
        self.uncached_changes.fetch_add(1, Ordering::SeqCst);
        UncachedChange(&self.uncached_changes)
    }

    /// Whether there may be changes by this node of which the front end with caches gets no reply.
    pub(crate) fn has_uncached_changes(&self) -> bool {
        self.uncached_changes.load(Ordering::SeqCst) > 0
    }

    /// Discards chunks that will never be part of a file.
    pub(crate) fn forget(&self, chunks: Vec<ChunkId>) {
        for id in chunks {
            self.chunks.forget(id);
        }
    }

    /// Whether this node accepts changes.
    pub(crate) fn writable(&self) -> Result<()> {
        if self.read_only {
            return Err(Kind::ReadOnly.into());
        }
        if self.session.is_after_loss.load(Ordering::Relaxed) {
            let reason =
                "this node was away for too long: locks and the last changes of programs may be lost";
            return Err(Error::new(Kind::Fenced, reason));
        }
        self.require_started()?;
        self.handover.check()
    }

    fn require_started(&self) -> Result<()> {
        let waiting =
            || Err(Error::new(Kind::Fenced, "this node has not reached a majority since its start"));
        if self.outage.is_starting() { waiting() } else { Ok(()) }
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.session.lost.load(Ordering::Relaxed)
    }
}

pub(crate) struct UncachedChange<'a>(&'a AtomicUsize);

impl Drop for UncachedChange<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Logs data that could not be saved. A full disk or quota is only a debug message: the writer gets the
/// error, and it can affect thousands of files.
pub(crate) fn log_dirty(ino: InodeId, error: &Error, doing: &'static str) {
    if error.kind().is_full() {
        tracing::debug!(ino = %ino, error = %error, "{doing}");
    } else {
        tracing::error!(ino = %ino, error = %error, "{doing}");
    }
}
