//! Requests in flight: which ones an INTERRUPT may refer to, and what a shutdown waits for.

use super::take_over::PendingRequest;
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

const SHARDS: usize = 16;

struct Running {
    /// 0 if it is unknown.
    thread: u32,
    interrupted: Arc<Notify>,
    /// The record of the request, which is only kept if the kernel would not repeat it.
    unanswered: Option<PendingRequest>,
}

/// Sharded, because every request goes through it.
#[derive(Default)]
pub(super) struct InFlight {
    shards: [Mutex<HashMap<u64, Running>>; SHARDS],
    count: AtomicUsize,
    idle_lock: Mutex<()>,
    idle: Condvar,
}

impl InFlight {
    fn shard(&self, unique: u64) -> &Mutex<HashMap<u64, Running>> {
        // The lowest bit of the number marks interrupts.
        &self.shards[(unique >> 1) as usize % SHARDS]
    }

    /// Returns what an interrupt will notify, even if nobody waits for it yet.
    pub(super) fn begin(&self, unique: u64, thread: u32, unanswered: Option<PendingRequest>) -> Arc<Notify> {
        let interrupted = Arc::new(Notify::new());
        let running = Running { thread, interrupted: Arc::clone(&interrupted), unanswered };
        if self.shard(unique).lock().insert(unique, running).is_none() {
            self.count.fetch_add(1, Ordering::AcqRel);
        }
        interrupted
    }

    pub(super) fn answered(&self, unique: u64) {
        self.shard(unique).lock().entry(unique).and_modify(|running| running.unanswered = None);
    }

    /// The oldest first.
    pub(super) fn unanswered(&self) -> Vec<PendingRequest> {
        let mut all = BTreeMap::new();
        for shard in &self.shards {
            all.extend(shard.lock().iter().map(|(unique, running)| (*unique, running.unanswered.clone())));
        }
        all.into_values().flatten().collect()
    }

    /// The threads that have made the requests, as far as they are known.
    pub(super) fn threads(&self) -> BTreeSet<u32> {
        let mut all = BTreeSet::new();
        for shard in &self.shards {
            all.extend(shard.lock().values().map(|running| running.thread).filter(|thread| *thread != 0));
        }
        all
    }

    pub(super) fn end(&self, unique: u64) {
        let known = self.shard(unique).lock().remove(&unique).is_some();
        if known && self.count.fetch_sub(1, Ordering::AcqRel) == 1 {
            let _guard = self.idle_lock.lock();
            self.idle.notify_all();
        }
    }

    /// Interrupts a request. Returns `false` if it is unknown: already answered, or not registered yet by the
    /// thread that read it. Then ask the kernel to repeat the INTERRUPT, which it only does in the second
    /// case.
    pub(super) fn interrupt(&self, unique: u64) -> bool {
        let known = self.shard(unique).lock().get(&unique).map(|running| running.interrupted.notify_one());
        known.is_some()
    }

    pub(super) fn interrupt_all(&self) {
        for shard in &self.shards {
            shard.lock().values().for_each(|running| running.interrupted.notify_one());
        }
    }

    /// Waits until all requests are answered; `false` after `limit`.
    pub(super) fn wait_idle(&self, limit: Duration) -> bool {
        let mut guard = self.idle_lock.lock();
        let busy = |(): &mut ()| self.count.load(Ordering::Acquire) > 0;
        !self.idle.wait_while_for(&mut guard, busy, limit).timed_out() || !busy(&mut ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn an_interrupt_is_never_lost() {
        let table = InFlight::default();
        assert!(!table.interrupt(8));
        let interrupted = table.begin(8, 7, None);
        assert!(interrupted.notified().now_or_never().is_none());
        assert!(table.interrupt(8));
        assert!(interrupted.notified().now_or_never().is_some(), "also before anybody waits");
        table.interrupt_all();
        assert!(interrupted.notified().now_or_never().is_some());
        assert!(!table.wait_idle(Duration::ZERO));
        table.end(8);
        table.end(8);
        assert!(!table.interrupt(8));
        assert!(table.wait_idle(Duration::from_secs(60)));
    }
}
