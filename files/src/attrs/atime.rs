//! Access times, by the rules of `relatime`. Reads are recorded in memory and committed in batches, so that
//! no reader waits for a commit; until then this node shows what it recorded.
//!
//! Reads from a page cache are not seen here. Instead, opening a file whose pages may be cached counts as a
//! read once a day, so that files in use never look abandoned.

use crate::Files;
use crate::env::Env;
use hfcache_base::InodeId;
use hfcache_base::limits::TOUCH_MAX;
use hfcache_base::meta::{Attr, Op, Timestamp};
use hfcache_base::seam::MetaView;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// How often recorded reads are committed.
const WRITE_INTERVAL: Duration = Duration::from_secs(2);
/// Most recorded reads; further ones are dropped while none can be committed.
const PENDING_MAX: usize = 1 << 16;

pub(crate) struct AccessTimes {
    env: Arc<Env>,
    is_enabled: bool,
    /// Reads not committed yet.
    pending: Mutex<BTreeMap<InodeId, Timestamp>>,
    /// Length of `pending`, to check for work without locking.
    count: AtomicUsize,
}

impl AccessTimes {
    pub(crate) fn new(env: &Arc<Env>, is_enabled: bool) -> Self {
        Self { env: Arc::clone(env), is_enabled, pending: Mutex::default(), count: AtomicUsize::new(0) }
    }

    fn note(&self, ino: InodeId, read: Timestamp) {
        let mut pending = self.pending.lock();
        if pending.len() < PENDING_MAX {
            // Keep the first one, as if it had been committed at once.
            pending.entry(ino).or_insert(read);
        }
        self.count.store(pending.len(), Ordering::Release);
    }

    fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    fn some(&self) -> Vec<(InodeId, Timestamp)> {
        self.pending.lock().iter().take(TOUCH_MAX).map(|(ino, read)| (*ino, *read)).collect()
    }

    pub(crate) fn forget(&self, inodes: impl IntoIterator<Item = InodeId>) {
        let mut pending = self.pending.lock();
        for ino in inodes {
            pending.remove(&ino);
        }
        self.count.store(pending.len(), Ordering::Release);
    }

    /// Shows the recorded access time.
    pub(crate) fn overlay(&self, attr: &mut Attr) {
        if self.is_empty() {
            return;
        }
        let read = self.pending.lock().get(&attr.ino).copied();
        // Same rule as for the commit: a later change may have made it void.
        if let Some(read) = read.filter(|read| attr.atime_due(*read)) {
            attr.atime = read;
        }
    }

    /// Data, entries or the target of an inode were just read. The view may be old: the commit checks again
    /// whether an update is due.
    pub(crate) fn was_read(&self, view: &dyn MetaView, ino: InodeId) {
        self.record_read(view, ino, Attr::atime_due);
    }

    /// A file with cached pages was opened for reading.
    pub(crate) fn may_be_read(&self, ino: InodeId) {
        self.record_read(self.env.meta.read_stale().as_ref(), ino, Attr::atime_is_old);
    }

    fn record_read(&self, view: &dyn MetaView, ino: InodeId, due: fn(&Attr, Timestamp) -> bool) {
        if !self.is_enabled {
            return;
        }
        let now = self.env.clock.wall();
        if view.attr(ino).is_ok_and(|attr| due(&attr, now)) {
            self.note(ino, now);
        }
    }

    /// Commits recorded reads. Transient failures are retried later.
    pub(crate) async fn write_reads(&self) {
        let mut more = !self.is_empty();
        while more {
            let some = self.some();
            // What is recorded from now on has time. Else a program that reads many files would cause a
            // commit for every few.
            more = some.len() == TOUCH_MAX;
            if let Err(error) = self.env.commit(Op::Touch(some.clone())).await {
                tracing::debug!(error = %error, "save access times");
                if error.kind().is_transient() {
                    return;
                }
            }
            self.forget(some.into_iter().map(|(ino, _)| ino));
        }
    }
}

/// Commits recorded reads periodically.
pub(crate) fn start(files: &Arc<Files>) {
    if files.atimes.is_enabled {
        files.every(WRITE_INTERVAL, |files| async move { files.atimes.write_reads().await });
    }
}
