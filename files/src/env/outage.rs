//! Reads without a majority. Content that cannot change is then served from this node's last known state.

use super::{Env, Lease};
use hfcache_base::seam::{MetaView, MonotonicTime};
use hfcache_base::{InodeId, Kind, Result};
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

/// An outage begins after so many checks without a lease, one each second. An election takes less.
const CHECKS: u32 = 3;
/// If there was no check for this long, the node has stood still.
const PAUSE_FROM: Duration = Duration::from_secs(3);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether an inode, or a name in it, may be served now.
pub type IsManaged = Box<dyn Fn(&dyn MetaView, InodeId, Option<&[u8]>) -> bool + Send + Sync>;

#[derive(Default)]
pub(crate) struct Outage {
    pub(crate) is_managed: OnceLock<IsManaged>,
    checks: AtomicU32,
    checked: Mutex<Checked>,
    /// The node has mounted before it had a session. Until it has, nothing else is served.
    pub(crate) is_starting: AtomicBool,
}

#[derive(Clone, Copy, Default)]
struct Checked {
    last: Option<MonotonicTime>,
    /// The last check that came after a pause.
    after_pause: Option<MonotonicTime>,
}

impl Outage {
    /// When the node has last gone on after it stood still. Timeouts may run out before the next check.
    pub(crate) fn end_of_pause(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        let Checked { last, after_pause } = *self.checked.lock();
        if last.is_some_and(|last| now.since(last) >= PAUSE_FROM) { Some(now) } else { after_pause }
    }

    pub(crate) fn check(&self, has_lease: bool, now: MonotonicTime) {
        let after_pause = self.end_of_pause(now);
        *self.checked.lock() = Checked { last: Some(now), after_pause };
        self.checks.store(if has_lease { 0 } else { (self.checks.load(Relaxed) + 1).min(CHECKS) }, Relaxed);
    }

    /// Whether there is an outage, as of the last check.
    pub(crate) fn has_begun(&self) -> bool {
        self.is_starting() || self.checks.load(Relaxed) >= CHECKS
    }

    pub(crate) fn is_starting(&self) -> bool {
        self.is_starting.load(Relaxed)
    }
}

impl Env {
    pub(crate) fn is_in_outage(&self) -> bool {
        let has_no_lease = || {
            // A read would make all idle light members ask for leases, just when the replicas are in trouble.
            let status = self.meta.status();
            status.is_light() && !status.leased || self.meta.read_local().is_none()
        };
        self.outage.is_starting() || self.outage.checks.load(Relaxed) >= CHECKS && has_no_lease()
    }

    /// Reads the last known state, if there is an outage and this is managed.
    pub(crate) fn view_in_outage<T>(
        &self,
        ino: InodeId,
        name: Option<&[u8]>,
        read: impl FnOnce(&dyn MetaView, Lease) -> T,
    ) -> Option<T> {
        if !self.is_in_outage() {
            return None;
        }
        let lease = Lease { until: None, seen: self.seen() };
        let view = self.meta.read_stale();
        self.may_serve(view.as_ref(), ino, name)
            .then(|| read(view.as_ref(), lease))
            .filter(|_| !view.is_incomplete())
    }

    pub(crate) fn may_serve(&self, view: &dyn MetaView, ino: InodeId, name: Option<&[u8]>) -> bool {
        // The latter: the state of this node is broken.
        self.outage.is_managed.get().is_some_and(|is_managed| is_managed(view, ino, name))
            && view.settles_at() != Some(u64::MAX)
    }

    /// Like [`Env::view_in_outage`], but a light member waits for what it has to get from a replica.
    async fn fetch_in_outage<T>(
        &self,
        ino: InodeId,
        name: Option<&[u8]>,
        read: impl Fn(&dyn MetaView, Lease) -> T,
    ) -> Option<T> {
        if !self.is_in_outage() {
            return None;
        }
        let lease = Lease { until: None, seen: self.seen() };
        let read = |view: &dyn MetaView| Ok(self.may_serve(view, ino, name).then(|| read(view, lease)));
        self.meta.read_known(read).await.ok().flatten()
    }

    /// Like [`Env::view`], to read an inode or a name in it.
    pub(crate) async fn view_of<T>(
        &self,
        ino: InodeId,
        name: Option<&[u8]>,
        read: impl Fn(&dyn MetaView, Lease) -> Result<T>,
    ) -> Result<T> {
        if let Some(result) = self.view_now(&read).or_else(|| self.view_in_outage(ino, name, &read)) {
            return result;
        }
        let asking = self.view(&read);
        if self.outage.is_managed.get().is_none() {
            return asking.await;
        }
        let in_outage = async {
            loop {
                if let Some(result) = self.fetch_in_outage(ino, name, &read).await {
                    return result;
                }
                self.clock.sleep(POLL_INTERVAL).await;
            }
        };
        let error = tokio::select! {
            biased;
            result = asking => match result {
                Err(e) if e.kind() == Kind::Fenced => e,
                result => return result,
            },
            result = in_outage => return result,
        };
        self.fetch_in_outage(ino, name, &read).await.unwrap_or(Err(error))
    }
}
