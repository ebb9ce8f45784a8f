//! Continues with the files that were open when the last process of this node ended. The kernel still has
//! them open, and knows them by the number of their handle.

use super::Opened;
use crate::dirty::of_last_process;
use crate::dirty::spent_tokens;
use crate::file::{CopyRecord, KernelCopy, OpenFile, is_twin, without_twin};
use crate::handle::{Failure, Handle, HandleRecord};
use crate::lost::{FailedRecord, fail_handle};
use crate::{Caller, Files, FrontCache};
use hfcache_base::handover::{Changes, OLD_FILES, Topic};
use hfcache_base::{Error, InodeId, Kind, Result};
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Programs that have waited for this node go on within this time.
const REFUSES_AFTER_LOSS: Duration = Duration::from_secs(1);

fn key_of<const N: usize>(key: Vec<u8>) -> Result<[u8; N]> {
    key.try_into().map_err(|_| Error::new(Kind::Corrupt, "malformed notes"))
}

impl Files {
    /// Opens all files that the last process had open, with their dirty bytes. Call this before anything else
    /// uses them. It also returns the handles that have failed ([`Handle::check`]): the kernel keeps their
    /// pages or copy until it closes them.
    ///
    /// With `is_continued: false`, its session has ended, and others may have changed everything since. Then
    /// handles with locks or dirty bytes fail. Programs that waited for this node may have lost a lock or
    /// their last changes without noticing. So all changes are refused until [`Files::accept_changes_soon`].
    pub async fn resume(self: &Arc<Self>, is_continued: bool) -> Result<Vec<Arc<Handle>>> {
        let handover = &self.env.handover;
        // The last process may have ended before it came here.
        let has_ended = !is_continued || handover.get(Topic::Session, OLD_FILES)?.unwrap_or(false);
        let lost = self.handles.lost_inodes(has_ended)?;
        self.handles.fail_handles(&lost, has_ended)?;
        self.env.session.is_after_loss.store(has_ended || !lost.is_empty(), Ordering::Relaxed);
        let spent = self.env.meta.read_known(|view| spent_tokens(handover, view)).await?;
        let left = of_last_process(handover, self.env.chunks.as_ref(), &spent)?;
        let mut unreadable = BTreeSet::new();
        for (ino, left) in &left {
            if let Err(e) = left {
                tracing::error!(%ino, error = %e, "written bytes of the last process are lost");
                unreadable.insert(*ino);
            }
        }
        self.handles.fail_handles(&unreadable, false)?;
        let handles = self.reopen_all().await?;
        let count = left.len();
        for (ino, left) in left {
            match (self.table.file(ino), left) {
                (Some(file), Ok(left)) => file.continue_with(left),
                _ => handover.remove(Topic::Dirty, &ino.0.to_be_bytes()),
            }
        }
        self.env.chunks.remove_left();
        let failed = handles.iter().filter(|handle| handle.failure.is_some()).count();
        tracing::info!(handles = handles.len(), failed, unsaved = count, "continuing with open files");
        Ok(handles)
    }

    async fn reopen_all(self: &Arc<Self>) -> Result<Vec<Arc<Handle>>> {
        let handover = &self.env.handover;
        // Requests and locks of the last process may still refer to handles that it has closed. So their
        // numbers are not used again.
        self.table.handle_taken(self.env.clock.wall().0.unsigned_abs());
        let copies: HashMap<InodeId, KernelCopy> = self.copies()?.into_iter().collect();
        let mut handles = Vec::new();
        for (key, record) in handover.all::<HandleRecord>(Topic::Handle)? {
            match self
                .reopen_file(Caller { uid: record.uid, ..Caller::default() }, without_twin(record.ino))
                .await
            {
                Ok(file) => handles.push(self.handle_again(key, &record, file, None, &copies)?),
                Err(e) => {
                    tracing::warn!(ino = %record.ino, error = %e, "cannot continue with an open file");
                    let mut changes = Changes::default();
                    fail_handle(&mut changes, &key, record, Failure::NotContinued);
                    handover.change(&changes);
                }
            }
        }
        for (key, FailedRecord { handle, why: reason }) in handover.all(Topic::FailedHandle)? {
            let file = self.attach_unread(without_twin(handle.ino))?;
            handles.push(self.handle_again(key, &handle, file, Some(reason), &copies)?);
        }
        Ok(handles)
    }

    /// What the last process has given the kernel to read by itself.
    fn copies(&self) -> Result<Vec<(InodeId, KernelCopy)>> {
        let copy = |(key, CopyRecord { ino, version }): (Vec<u8>, _)| {
            Ok((ino, KernelCopy { number: u32::from_be_bytes(key_of(key)?), version }))
        };
        self.env.handover.all(Topic::Copy)?.into_iter().map(copy).collect()
    }

    /// Takes back the copies of files that were closed when the last process ended.
    pub(crate) fn take_back_copies(&self, front: &dyn FrontCache) {
        for (ino, KernelCopy { number, .. }) in self.copies().unwrap_or_default() {
            if !self.table.file(without_twin(ino)).is_some_and(|file| file.kernel.is_read_from(number)) {
                front.unshare(number);
                self.env.handover.remove(Topic::Copy, &number.to_be_bytes());
            }
        }
    }

    /// The handle for a handover record with this key.
    fn handle_again(
        &self,
        key: Vec<u8>,
        record: &HandleRecord,
        file: Arc<OpenFile>,
        failure: Option<Failure>,
        copies: &HashMap<InodeId, KernelCopy>,
    ) -> Result<Arc<Handle>> {
        let id = u64::from_be_bytes(key_of(key)?);
        let copy = copies.get(&record.ino).copied();
        file.lock_owners.of_last_process(&self.env.meta.locks().locks_held(file.ino));
        self.table.handle_taken(id);
        let handle = Arc::new(Handle {
            id,
            uid: record.uid,
            write: record.write,
            is_draft: false,
            bypasses_cache: record.bypasses_cache,
            needs_flush: record.needs_flush,
            failure,
            kernel: Some(file.used_before(&self.cache.front, is_twin(record.ino), record.write, copy)),
            read_noted: AtomicBool::new(record.no_atime),
            locked: AtomicBool::new(record.locked),
            traffic: OnceLock::new(),
            file,
        });
        self.reopened.lock().insert(record.request, Arc::downgrade(&handle));
        Ok(handle)
    }

    /// The file that the last process has opened for this request, if it ended before it could answer.
    pub(crate) fn opened_before(&self, request: u64) -> Option<Opened> {
        if request == 0 {
            return None;
        }
        let handle = self.reopened.lock().get(&request)?.upgrade()?;
        Some(Opened { handle, keep_cache: false })
    }

    /// Lets the node itself make changes before it serves requests, for which the refusal after a loss is meant.
    pub async fn before_serving<T>(&self, work: impl Future<Output = T>) -> T {
        let is_after_loss = self.env.session.is_after_loss.swap(false, Ordering::Relaxed);
        let done = work.await;
        self.env.session.is_after_loss.store(is_after_loss, Ordering::Relaxed);
        done
    }

    /// Accepts changes again after a short delay. Call this when requests are served. Whoever waited for this
    /// node gets an error until then.
    pub fn accept_changes_soon(self: &Arc<Self>) {
        let files = Arc::clone(self);
        self.env.runtime.spawn(async move {
            files.env.clock.sleep(REFUSES_AFTER_LOSS).await;
            files.env.session.is_after_loss.store(false, Ordering::Relaxed);
        });
    }

    /// Drops the kernel's pages of all open files. Some may have changed while no process was there.
    pub fn forget_pages(&self) {
        self.cache.all_pages_changed();
        self.cache.sweep_immutable();
    }

    /// Records that a request was answered, so it will not be repeated.
    pub fn answered(&self, request: u64) {
        self.env.meta.answered(request);
    }
}
