//! Decides when a large local copy is checked. Bytes that have left the page cache come back from the disk, which
//! may have changed them. So each open marks them as unchecked, and nobody gets them before they pass their checksum.

use super::Committed;
use crate::env::Env;
use futures::future::join_all;
use hfcache_base::blocking;
use hfcache_base::limits::{CELL, SMALL_COPY_MAX, Tuning};
use hfcache_base::seam::{LocalFile, MonotonicTime};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;

/// How long a check of the disk counts for further opens, such as those of other ranks.
const DISK_CHECK_LASTS: Duration = Duration::from_secs(60);

/// Lets programs that open a file at the same time share the work.
#[derive(Default)]
pub(super) struct Checks {
    /// Held during a scan for bytes that have left the page cache.
    scanning: Mutex<()>,
    /// How many scans have ended.
    scans: AtomicU64,
    /// Held while many blocks are checked.
    checking: Mutex<()>,
    /// When the last check of the disk has ended. Held during one.
    disk_checked: Mutex<Option<MonotonicTime>>,
}

/// Checks the unchecked bytes of a range, on one thread.
pub(super) async fn check(env: &Env, local: &Arc<dyn LocalFile>, range: Range<u64>) {
    on_thread(env, local, move |local| local.check(&range)).await;
}

/// Runs a call of a local file that blocks for long.
pub(crate) async fn on_thread(
    env: &Env,
    local: &Arc<dyn LocalFile>,
    work: impl FnOnce(&dyn LocalFile) + Send + 'static,
) {
    let local = Arc::clone(local);
    let work = move || {
        work(local.as_ref());
        Ok(())
    };
    let _panicked = blocking::run_in(&env.runtime, work).await;
}

impl Committed {
    /// Marks the bytes of the local copy that have left the page cache as unchecked. Creates no copy.
    pub(crate) async fn distrust_uncached(&self, env: &Env) {
        // A small copy is checked whenever it is read from the disk.
        if self.size() <= SMALL_COPY_MAX
            || self.local.get().is_none() && !env.chunks.has_any_of(self.key(), self.size())
        {
            return;
        }
        let Some(local) = self.local(env) else { return };
        let Checks { scanning, scans, .. } = &self.checks;
        let before = scans.load(Ordering::SeqCst);
        let _turn = scanning.lock().await;
        // A scan that has ended in the meantime counts for this caller, too.
        if scans.load(Ordering::SeqCst) == before {
            on_thread(env, local, |local| local.distrust_uncached()).await;
            scans.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Checks the unchecked bytes of a range, on several threads. That also brings them into the page cache.
    pub(super) async fn check_range(&self, env: &Env, local: &Arc<dyn LocalFile>, range: &Range<u64>) {
        if !local.is_unchecked(range) {
            return;
        }
        let _turn = self.checks.checking.lock().await;
        if local.is_unchecked(range) {
            join_all(parts_of(range.clone()).map(|part| check(env, local, part))).await;
        }
    }

    /// Checks the local copy as a reader with O_DIRECT gets it. What is damaged is missing afterwards.
    pub(crate) async fn check_disk(&self, env: &Env) {
        let Some(local) = self.local(env).filter(|_| self.size() > SMALL_COPY_MAX) else { return };
        let mut checked = self.checks.disk_checked.lock().await;
        if checked.is_none_or(|at| env.clock.now().since(at) > DISK_CHECK_LASTS) {
            let check = |part: Range<u64>| on_thread(env, local, move |local| local.check_disk(&part));
            join_all(parts_of(0..self.size()).map(check)).await;
            *checked = Some(env.clock.now());
        }
    }
}

/// A part for each thread, which reads it in order, so that the kernel reads ahead.
fn parts_of(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let threads = Tuning::get().threads as u64;
    let len = (range.end - range.start).div_ceil(threads).next_multiple_of(u64::from(CELL));
    range.clone().step_by(len as usize).map(move |at| at..range.end.min(at + len))
}
