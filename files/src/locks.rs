//! `flock` and `fcntl` locks.

pub(crate) mod owners;

use crate::Files;
use crate::cache::Cache;
use crate::env::{CHANGE_TIMEOUT, CHUNK_TIMEOUT, Env};
use crate::handle::Handle;
use crate::lost::HandleLog;
use crate::open::table::Table;
use hfcache_base::meta::{Lock, LockKind};
use hfcache_base::seam::Unlocked;
use hfcache_base::{Backoff, InodeId, Kind, Result};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A request that waited for longer than this had been queued, so its failure is a new one.
const QUEUED: Duration = Duration::from_secs(2);

/// The locks of this node's programs, see [`Files::locks`].
pub struct ProgramLocks<'a> {
    env: &'a Env,
    table: &'a Table,
    cache: &'a Cache,
    handles: &'a HandleLog,
}

impl ProgramLocks<'_> {
    /// Takes or changes a lock. With `wait`, only the lock ends this, however long it takes; drop the future
    /// to give up. The new holder sees everything that was written under the lock.
    pub async fn lock(&self, ino: InodeId, handle: Option<&Handle>, lock: Lock, wait: bool) -> Result<()> {
        if self.env.is_fenced() {
            return Err(Kind::Fenced.into());
        }
        if let Some(handle) = handle {
            handle.check()?;
            self.handles.record_lock(handle);
            if lock.kind == LockKind::Posix {
                handle.file.lock_owners.take(handle.id, &lock).await;
            }
        }
        match self.env.meta.locks().lock_local(ino, lock) {
            Some(Ok(())) => {}
            Some(Err(e)) if !(wait && e.kind() == Kind::WouldBlock) => return Err(e),
            // No time limit for who waits.
            _ if wait => self.request_lock(ino, lock, wait).await?,
            _ => self.env.within(CHANGE_TIMEOUT, self.request_lock(ino, lock, wait)).await?,
        }
        if self.table.is_open(ino) {
            self.cache.pages_invalidated().await;
        }
        Ok(())
    }

    /// Retries, so that waiters survive a change of leader.
    async fn request_lock(&self, ino: InodeId, lock: Lock, wait: bool) -> Result<()> {
        let clock = self.env.clock.as_ref();
        let mut backoff = Backoff::new(clock, CHUNK_TIMEOUT);
        loop {
            let requested = clock.now();
            let result = self.env.meta.locks().lock(ino, lock, wait).await;
            if wait && clock.now().since(requested) > QUEUED {
                backoff = Backoff::new(clock, CHUNK_TIMEOUT);
            }
            match result {
                Err(e) if backoff.again(&e).await => {}
                result => return result,
            }
        }
    }

    /// Releases a range. What was written under the lock is saved first, so that the next holder sees it.
    pub async fn unlock(&self, ino: InodeId, lock: Lock) -> Result<()> {
        let dirty = self.table.file(ino).filter(|file| file.is_dirty() && !file.link.is_unlinked());
        if let Some(file) = dirty
            && self.env.meta.locks().lock_held(ino, lock.kind, lock.owner)
            && let Err(e) = file.save().await
        {
            // Unlock anyway; the next save reports the error.
            file.report_later(e.kind());
        }
        self.release_lock(ino, lock).await
    }

    /// Releases a range without saving anything.
    pub(crate) async fn release_lock(&self, ino: InodeId, lock: Lock) -> Result<()> {
        match self.env.meta.locks().unlock_local(ino, lock) {
            Unlocked::Here => Ok(()),
            Unlocked::Ask => self.env.within(CHANGE_TIMEOUT, self.env.meta.locks().unlock(ino, lock)).await,
        }
    }

    /// The conflicting lock, if any. Processes of other nodes have pid 0.
    pub async fn conflicting_lock(&self, ino: InodeId, lock: Lock) -> Result<Option<Lock>> {
        let holder = self.env.within(CHANGE_TIMEOUT, self.env.meta.locks().lock_test(ino, lock)).await?;
        let own = self.env.session.id.load(Ordering::Relaxed);
        Ok(holder.map(|h| {
            let here = h.session.0 != 0 && h.session.0 == own;
            Lock { pid: if here { h.lock.pid } else { 0 }, ..h.lock }
        }))
    }
}

impl Files {
    pub fn locks(&self) -> ProgramLocks<'_> {
        ProgramLocks { env: &self.env, table: &self.table, cache: &self.cache, handles: &self.handles }
    }
}
