//! Reads without a majority. Content that cannot change is then served from this node's last known state.

use super::{Env, Lease};
use hfcache_base::seam::View;
use hfcache_base::{InodeId, Result};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

/// An outage begins after so many checks without a lease, one each second. An election takes less.
const CHECKS: u32 = 3;
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Whether an inode, or a name in it, may be served now.
pub type IsSealed = Box<dyn Fn(&dyn View, InodeId, Option<&[u8]>) -> bool + Send + Sync>;

#[derive(Default)]
pub(crate) struct Outage {
    pub(crate) is_sealed: OnceLock<IsSealed>,
    checks: AtomicU32,
    /// The node has mounted before it had a session. Until it has, nothing else is served.
    pub(crate) is_starting: AtomicBool,
}

impl Outage {
    pub(crate) fn check(&self, has_lease: bool) {
        self.checks.store(if has_lease { 0 } else { (self.checks.load(Relaxed) + 1).min(CHECKS) }, Relaxed);
    }

    pub(crate) fn is_starting(&self) -> bool {
        self.is_starting.load(Relaxed)
    }
}

impl Env {
    pub(crate) fn is_in_outage(&self) -> bool {
        self.outage.is_starting()
            || self.outage.checks.load(Relaxed) >= CHECKS && self.meta.read_local().is_none()
    }

    /// Reads the last known state, if there is an outage and this is sealed.
    pub(crate) fn view_in_outage<T>(
        &self,
        ino: InodeId,
        name: Option<&[u8]>,
        read: impl FnOnce(&dyn View, Lease) -> T,
    ) -> Option<T> {
        let is_sealed = self.outage.is_sealed.get().filter(|_| self.is_in_outage())?;
        let (seen, view) = (self.seen(), self.meta.read_stale());
        // The latter: the state of this node is broken.
        let may_serve = is_sealed(view.as_ref(), ino, name) && view.settles_at() != Some(u64::MAX);
        may_serve.then(|| read(view.as_ref(), Lease { until: None, seen })).filter(|_| !view.is_incomplete())
    }

    /// Like [`Env::view`], to read an inode or a name in it.
    pub(crate) async fn view_of<T>(
        &self,
        ino: InodeId,
        name: Option<&[u8]>,
        read: impl Fn(&dyn View, Lease) -> Result<T>,
    ) -> Result<T> {
        if let Some(result) = self.view_now(&read).or_else(|| self.view_in_outage(ino, name, &read)) {
            return result;
        }
        let mut asking = std::pin::pin!(self.view(&read));
        if self.outage.is_sealed.get().is_none() {
            return asking.await;
        }
        loop {
            tokio::select! {
                biased;
                result = &mut asking => return result,
                () = self.clock.sleep(LOOK_EVERY) => if let Some(result) = self.view_in_outage(ino, name, &read) {
                    return result;
                },
            }
        }
    }
}
