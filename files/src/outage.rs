//! Lets a node serve managed content without a majority, also before it has a session.

use crate::Files;
use crate::env::outage::{IsManaged, POLL_INTERVAL};
use crate::file::without_twin;
use crate::handle::HandleRecord;
use hfcache_base::handover::Topic;
use hfcache_base::{HandoverLog, InodeId, Kind, Result};
use std::sync::atomic::Ordering::Relaxed;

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
