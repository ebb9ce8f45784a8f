//! What programs are told when this node has lost changes that it had accepted. Each handle of an inode that
//! they concern fails until it is closed. Where no `close` or `fsync` has reported it in that way, as with
//! directories, the next `fsync` fails.
//!
//! A node only loses changes between two of its processes, so all of this is kept in the handover log.

use crate::Files;
use crate::dirty::DirtyRecord;
use crate::file::{Use, without_twin};
use crate::handle::{Failure, Handle, HandleRecord};
use hfcache_base::handover::{Changes, Loss, OLD_FILES, Topic};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::{Error, HandoverLog, InodeId, Kind, Result, versioned};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A handle that has failed, and that the kernel still has open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FailedRecord {
    pub(crate) handle: HandleRecord,
    pub(crate) why: Failure,
}

versioned!(8: FailedRecord);

fn inode_of(key: &[u8]) -> Option<InodeId> {
    key.first_chunk().map(|ino| InodeId(u64::from_be_bytes(*ino)))
}

/// Makes the handle with this key fail, in all later processes, too.
pub(crate) fn fail_handle(changes: &mut Changes, key: &[u8], handle: HandleRecord, reason: Failure) {
    changes.remove(Topic::Handle, key);
    changes.put(Topic::FailedHandle, key, &FailedRecord { handle, why: reason });
}

/// What the handover log says about open handles and about lost changes.
#[derive(Clone)]
pub(crate) struct HandleLog {
    pub(crate) handover: Arc<HandoverLog>,
}

impl HandleLog {
    pub(crate) fn record_handle(&self, handle: &Handle, no_atime: bool, request: u64) {
        // Other front ends end with this process.
        if request != 0 {
            let Handle { uid, write, bypasses_cache, needs_flush, .. } = *handle;
            let ino = handle.kernel.as_ref().map_or(handle.ino(), Use::ino);
            let locked = false;
            let record =
                HandleRecord { ino, uid, write, no_atime, bypasses_cache, needs_flush, locked, request };
            self.handover.put(Topic::Handle, &handle.id.to_be_bytes(), &record);
        }
    }

    /// A lock was taken through this handle.
    pub(crate) fn record_lock(&self, handle: &Handle) {
        if !handle.locked.swap(true, Ordering::Relaxed)
            && let Ok(Some(record)) =
                self.handover.get::<HandleRecord>(Topic::Handle, &handle.id.to_be_bytes())
        {
            let record = HandleRecord { locked: true, ..record };
            self.handover.put(Topic::Handle, &handle.id.to_be_bytes(), &record);
        }
    }

    pub(crate) fn forget_handle(&self, handle: &Handle) {
        let topic = if handle.failure.is_some() { Topic::FailedHandle } else { Topic::Handle };
        self.handover.remove(topic, &handle.id.to_be_bytes());
    }

    /// The inodes whose changes were lost since the last process served them. Dirty bytes end with their
    /// session.
    pub(crate) fn lost_inodes(&self, session_has_ended: bool) -> Result<BTreeSet<InodeId>> {
        let handover = &self.handover;
        let mut lost = BTreeSet::new();
        for (key, loss) in handover.all::<Loss>(Topic::Lost)? {
            if let Some(ino) = inode_of(&key)
                && loss == Loss::New
                && !planted(Bug::SilentLoss)
            {
                lost.insert(ino);
            }
        }
        if session_has_ended {
            let dirty = handover.all::<DirtyRecord>(Topic::Dirty)?;
            for ino in dirty.iter().filter_map(|(key, _)| inode_of(key)) {
                if lost.insert(ino) {
                    tracing::error!(%ino, "written bytes of the last process were not saved and are lost");
                }
            }
        }
        Ok(lost)
    }

    /// Fails the recorded handles of these inodes and drops their dirty bytes. If the session has ended, so
    /// do all handles that may have had a lock. This is one step, because this process may end at any time,
    /// too.
    pub(crate) fn fail_handles(&self, lost: &BTreeSet<InodeId>, session_has_ended: bool) -> Result<()> {
        let mut changes = Changes::default();
        for (key, handle) in self.handover.all::<HandleRecord>(Topic::Handle)? {
            if lost.contains(&without_twin(handle.ino)) {
                fail_handle(&mut changes, &key, handle, Failure::LostChanges);
            } else if session_has_ended && handle.locked {
                fail_handle(&mut changes, &key, handle, Failure::NotContinued);
            }
        }
        for ino in lost {
            let key = ino.0.to_be_bytes();
            changes.remove(Topic::Dirty, &key);
            changes.put(Topic::Lost, &key, &Loss::Unreported);
        }
        changes.remove(Topic::Session, OLD_FILES);
        self.handover.change(&changes);
        Ok(())
    }

    /// [`Handle::check`] for `close` and `fsync`. After their error, new handles need not report the same
    /// loss.
    pub(crate) fn report_failure(&self, handle: &Handle) -> Result<()> {
        if handle.failure == Some(Failure::LostChanges) {
            self.take_loss(handle.ino())?;
        }
        handle.check()
    }

    /// Whether there is a loss to report. From then on, there is none.
    pub(crate) fn take_loss(&self, ino: InodeId) -> Result<bool> {
        let key = ino.0.to_be_bytes();
        let is_unreported = self.handover.get(Topic::Lost, &key)? == Some(Loss::Unreported);
        if is_unreported {
            self.handover.remove(Topic::Lost, &key);
        }
        Ok(is_unreported)
    }
}

impl Files {
    /// Fails once if changes of this inode were lost and nobody was told.
    pub(crate) fn report_loss(&self, ino: InodeId) -> Result<()> {
        // Other front ends have no writers from before the loss.
        if !self.for_cache || !self.handles.take_loss(ino)? {
            return Ok(());
        }
        Err(Error::new(Kind::Io, format!("the last changes of {ino} were lost; make them again")))
    }
}
