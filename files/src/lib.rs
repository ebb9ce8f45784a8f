//! What an open file means in the cluster: opening, reading, writing, saving, locking, and noticing what
//! other nodes change. Front ends (the mount, the Hub endpoint) stand on [`Files`]; below are the traits
//! `Meta` for the namespace and `Chunks` for stored bytes.
//!
//! All calls are asynchronous, and finish without waiting if everything they need is on this node. They may
//! be dropped at any time; a change may then still take effect.
//!
//! ```text
//! Files      names  attrs  open  io  locks       what front ends call
//!            changes  write_back                 what happens by itself
//! handle     one open of a file
//! presence   lets the cache take away the bytes of files, and give them back
//! room       lets a write to full disks wait while the cache gives way
//! copies     makes local copies, and compares them with the shards
//! outage     what can be read without a majority
//! lost       how programs learn that changes were lost
//! cache      what a front end has cached, and must be told
//! file       a file that is open on this node: content, dirty bytes, links
//! dirty      committed                           its parts
//! env        the cluster, the clock, and limits
//! traffic    counts bytes by directory and user
//! ```

mod attrs;
mod cache;
mod changes;
mod committed;
mod copies;
mod dirty;
mod env;
mod file;
#[doc(hidden)]
pub mod fuzz;
#[cfg(test)]
mod golden;
mod handle;
mod io;
mod locks;
mod lost;
mod names;
mod open;
mod outage;
mod presence;
mod room;
mod traffic;
mod write_back;

pub use attrs::StatFs;
pub use attrs::payers::FileQuotas;
pub use cache::Entry;
pub use cache::front::FrontCache;
pub use cache::immutable::IsImmutable;
#[doc(hidden)]
pub use committed::prefetch::Prefetches;
pub use committed::prefetch::turn_of;
#[doc(hidden)]
pub use committed::readahead::{Ahead, Readahead};
pub use copies::StoredBytes;
pub use env::WaitForRoom;
pub use env::outage::IsManaged;
pub use file::{Allocate, Data, Load, is_twin, without_twin};
pub use handle::{Handle, OpenMode};
pub use io::{Position, WriteFlags};
pub use locks::ProgramLocks;
pub use names::Row;
pub use open::Opened;
pub use outage::only_read_by_last_process;
pub use traffic::{Traffic, TrafficReport};

use attrs::atime;
use hfcache_base::pending::PendingWork;
use hfcache_base::seam::{Chunks, Clock, Meta};
use hfcache_base::{Error, HandoverLog, InodeId, Result};
use open::{table, unlinked};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::future::Future;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle as Runtime;
use tokio::sync::broadcast;

/// How long a shutdown waits for access times to be saved.
const READS_AT_END: Duration = Duration::from_secs(2);

pub struct FilesOptions {
    /// Refuse every change.
    pub read_only: bool,
    /// Maintain access times (relatime).
    pub atime: bool,
    /// Save what was written to open files after this long; `None`: only on fsync and close.
    pub write_back: Option<Duration>,
    /// The log that the next process of this node continues from.
    pub handover: Arc<HandoverLog>,
    /// The clock for leases, timeouts and file times.
    pub clock: Arc<dyn Clock>,
    /// Runs background tasks.
    pub runtime: Runtime,
}

/// On whose behalf something is done, in ids of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    pub uid: u32,
    pub gid: u32,
    /// The caller's umask, which only matters for calls that create something.
    pub umask: u32,
    /// The number of the request, if it is repeated should this process end before [`Files::answered`];
    /// else 0.
    pub request: u64,
}

impl Caller {
    /// Whether files keep their set-id bits when this caller changes them. (This is up to CAP_FSETID, which
    /// not every request reports.)
    const fn keeps_set_id(self) -> bool {
        self.uid == 0
    }
}

/// A file that could not be saved at shutdown.
#[derive(Debug)]
pub struct UnsavedFile {
    pub ino: InodeId,
    pub error: Error,
}

/// The files of the cluster, as seen on this node.
pub struct Files {
    env: Arc<env::Env>,
    table: Arc<table::Table>,
    cache: Arc<cache::Cache>,
    atimes: Arc<atime::AccessTimes>,
    unlinked: Arc<unlinked::UnlinkedFiles>,
    watcher: Arc<changes::ChangeWatcher>,
    handles: lost::HandleLog,
    /// Handles of the last process, by the request that opened them.
    reopened: Arc<Mutex<HashMap<u64, Weak<Handle>>>>,
    loads: broadcast::Sender<Load>,
    /// Whether the callers are the front end with caches, see [`Files::uncached`].
    for_cache: bool,
}

impl Files {
    /// Subscribes to changes of the namespace and starts the background tasks, which end with the last
    /// reference.
    pub fn new(options: FilesOptions, meta: Arc<dyn Meta>, chunks: Arc<dyn Chunks>) -> Result<Arc<Self>> {
        let FilesOptions { read_only, atime, write_back, handover, clock, runtime } = options;
        let saves_early = write_back.is_some();
        let env = Arc::new(env::Env::new(meta, chunks, handover, clock, runtime, read_only, saves_early));
        let table = Arc::<table::Table>::default();
        let cache = cache::Cache::new(&env, &table)?;
        let unlinked = Arc::new(unlinked::UnlinkedFiles::new(&env, &table));
        let watcher = Arc::new(changes::ChangeWatcher {
            env: Arc::clone(&env),
            table: Arc::clone(&table),
            cache: Arc::clone(&cache),
            unlinked: Arc::clone(&unlinked),
        });
        let files = Arc::new(Self {
            atimes: Arc::new(atime::AccessTimes::new(&env, atime && !read_only)),
            handles: lost::HandleLog { handover: Arc::clone(&env.handover) },
            env,
            table,
            cache,
            unlinked,
            watcher,
            reopened: Arc::default(),
            loads: broadcast::Sender::new(io::loads::BACKLOG),
            for_cache: true,
        });
        files.env.meta.subscribe(Arc::new(changes::Sink(Arc::downgrade(&files))));
        changes::start(&files);
        atime::start(&files);
        unlinked::start(&files);
        write_back::start(&files, write_back);
        Ok(files)
    }

    /// Returns the same files for a front end without caches, such as the Hub endpoint. The front end with
    /// caches hears of its changes as if another node had made them.
    pub fn uncached(&self) -> Arc<Self> {
        Arc::new(Self {
            env: Arc::clone(&self.env),
            table: Arc::clone(&self.table),
            cache: Arc::clone(&self.cache),
            atimes: Arc::clone(&self.atimes),
            unlinked: Arc::clone(&self.unlinked),
            watcher: Arc::clone(&self.watcher),
            handles: self.handles.clone(),
            reopened: Arc::clone(&self.reopened),
            loads: self.loads.clone(),
            for_cache: false,
        })
    }

    /// Where the background tasks run.
    pub fn runtime(&self) -> &Runtime {
        &self.env.runtime
    }

    /// The background work of this node that ends by itself.
    pub fn pending(&self) -> &PendingWork {
        &self.env.pending
    }

    pub fn meta(&self) -> &Arc<dyn Meta> {
        &self.env.meta
    }

    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.env.clock
    }

    /// Registers the front end that hears of changes from now on. Only the first call has an effect.
    pub fn attach_cache(&self, front: Arc<dyn FrontCache>) {
        self.take_back_copies(front.as_ref());
        self.cache.set_front(front);
    }

    /// A request of the front end that uses this directory is delayed, and may keep it locked.
    pub fn directory_is_busy(&self, dir: InodeId) {
        self.cache.cache_no_names_in(&[dir]);
    }

    /// How often a file is open on this node, and whether it has changes that are not saved yet.
    pub fn in_use(&self, ino: InodeId) -> (usize, bool) {
        (self.table.opens(ino), self.table.file(ino).is_some_and(|file| file.is_dirty()))
    }

    /// The files that are open or mapped on this node.
    pub fn open_files(&self) -> Vec<InodeId> {
        self.table.inodes()
    }

    /// The files that programs have opened since the last call, and those that were open then and still are.
    /// What a backup reads, or the node itself has open for a moment, is not in use.
    pub fn take_used_files(&self) -> Vec<InodeId> {
        self.table.take_used()
    }

    /// One file for each directory in which programs have created some since the last call.
    pub fn take_created_files(&self) -> Vec<InodeId> {
        self.table.take_created()
    }

    /// How much was read and written since the start.
    pub fn traffic(&self) -> TrafficReport {
        self.env.traffic.report()
    }

    /// Saves everything. Returns the files that could not be saved; they are logged, too.
    pub async fn save_all(&self) -> Vec<UnsavedFile> {
        let mut dirty = Vec::new();
        for file in self.table.files() {
            if file.link.is_unlinked() || !file.is_dirty() {
                continue;
            }
            if let Err(error) = file.save().await {
                dirty.push(UnsavedFile { ino: file.ino, error });
            }
        }
        dirty
    }

    /// Like [`Files::save_all`], and stops reacting to changes.
    pub async fn shutdown(&self) -> Vec<UnsavedFile> {
        let dirty = self.save_all().await;
        // Access times are not worth a long wait.
        tokio::select! {
            () = self.atimes.write_reads() => {}
            () = self.env.clock.sleep(READS_AT_END) => {}
        }
        self.env.session.over.store(true, Ordering::Relaxed);
        dirty
    }

    /// Does something periodically, as long as these files are in use.
    fn every<F>(self: &Arc<Self>, pause: Duration, work: impl Fn(Arc<Self>) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let weak = Arc::downgrade(self);
        let clock = Arc::clone(&self.env.clock);
        self.env.runtime.spawn(async move {
            loop {
                clock.tick(pause).await;
                let files = weak.upgrade().filter(|files| !files.env.session.over.load(Ordering::Relaxed));
                let Some(files) = files else { return };
                work(files).await;
            }
        });
    }
}
