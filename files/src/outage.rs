//! Lets a node serve managed content without a majority, also before it has a session.

use crate::Files;
use crate::env::outage::{IsManaged, POLL_INTERVAL};
use crate::file::without_twin;
use crate::handle::HandleRecord;
use hfcache_base::handover::Topic;
use hfcache_base::{HandoverLog, InodeId, Kind, Result};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// How long a node may take to find its cluster again after a pause, or to leave its mount to the next process.
const RECOVERY: Duration = Duration::from_secs(20);

impl Files {
    /// Says what may be read without a majority. With `is_starting`, the node has no session yet, and nothing
    /// else works until [`Files::session_opened`].
    pub fn serve_in_outages(&self, is_managed: IsManaged, is_starting: bool) {
        self.env.outage.is_managed.get_or_init(|| is_managed);
        self.env.outage.is_starting.store(is_starting, Relaxed);
    }

    pub fn session_opened(&self) -> Result<()> {
        // No handle has a lock or dirty bytes, but the next `fsync` has to report changes that were lost.
        self.handles.fail_handles(&self.handles.lost_inodes(true)?, true)?;
        self.watcher.check_session();
        self.env.outage.is_starting.store(false, Relaxed);
        Ok(())
    }

    /// Whether this inode, or a name in it, is read from the last known state now.
    pub fn is_served_in_outage(&self, ino: InodeId, name: Option<&[u8]>) -> bool {
        self.env.view_in_outage(ino, name, |_, _| ()).is_some()
    }

    /// Makes an attempt to read, and repeats it while this node recovers. A pause lets all timeouts run out at once,
    /// and a lost session fails reads before they count as being in an outage.
    pub async fn outlast_pause<T, F: Future<Output = Result<T>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        let (clock, outage) = (&self.env.clock, &self.env.outage);
        let began = clock.now();
        loop {
            let was_in_outage = self.is_in_outage();
            let error = match attempt().await {
                Err(error) if !outage.is_starting() => error,
                result => return result,
            };
            let now = clock.now();
            let disturbed = match error.kind() {
                // What an outage cannot serve fails at once, or else `hfcache env` would run out of time.
                Kind::Fenced => outage.end_of_pause(now).max((!was_in_outage).then_some(began)),
                kind if kind.is_transient() => outage.end_of_pause(now),
                _ => None,
            };
            if disturbed.is_none_or(|disturbed| now.since(disturbed) >= RECOVERY) {
                return Err(error);
            }
            clock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until [`Files::is_in_outage`].
    pub async fn outage(&self) {
        while !self.is_in_outage() {
            self.env.clock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether this node has had no majority for some seconds.
    pub fn is_in_outage(&self) -> bool {
        self.env.is_in_outage()
    }
}

/// The files that the last process had open. [`Kind::InUse`] if one is written or locked: that needs its
/// session.
pub fn only_read_by_last_process(handover: &HandoverLog) -> Result<Vec<InodeId>> {
    let handles = handover.all::<HandleRecord>(Topic::Handle)?.into_iter();
    handles
        .map(|(_, handle)| {
            if handle.write || handle.locked { Err(Kind::InUse.into()) } else { Ok(without_twin(handle.ino)) }
        })
        .collect()
}
