//! Reading and writing through handles.

pub(crate) mod loads;

use crate::file::{Allocate, Data, WriteAt, Written};
use crate::handle::Handle;
use crate::traffic::HandleTraffic;
use crate::{Caller, Files};
use futures::future::join_all;
use hfcache_base::limits::FILE_SIZE_MAX;
use hfcache_base::{InodeId, Kind, Result};
use std::sync::atomic::Ordering;

#[derive(Clone, Copy, Debug, Default)]
pub struct WriteFlags {
    /// Write to the end of the file. The offset is only where the writer assumes that to be.
    pub append: bool,
    /// The file must lose its set-id bits.
    pub kill_set_id: bool,
    /// See [`Caller::request`]. Only needed to append.
    pub request: u64,
    /// The file is written from front to back, and after a restart its writer begins again at its size. So
    /// the bytes need not pass through the local disk.
    pub is_draft: bool,
}

/// A position in an open file.
#[derive(Clone, Copy, Debug)]
pub struct Position<'a> {
    pub handle: &'a Handle,
    pub offset: u64,
}

impl Files {
    fn traffic_of<'a>(&self, handle: &'a Handle) -> &'a HandleTraffic {
        handle.traffic.get_or_init(|| self.env.traffic.of_handle(handle.file.ino, handle.uid))
    }

    fn uses_page_cache(&self, handle: &Handle) -> bool {
        self.for_cache && !handle.bypasses_cache
    }

    /// Reads up to `size` bytes; fewer only at the end of the file.
    pub async fn read(&self, handle: &Handle, offset: u64, size: u32) -> Result<Data> {
        handle.check()?;
        if !handle.read_noted.swap(true, Ordering::Relaxed) {
            self.atimes.was_read(self.env.meta.read_stale().as_ref(), handle.file.ino);
        }
        if self.uses_page_cache(handle) {
            handle.file.record_cached_read(offset.saturating_add(size.into()));
        }
        // Clients of the endpoint say what they want, and keep it themselves.
        let is_load = self.for_cache && handle.file.is_in_use();
        let data = handle.file.read(offset, size, is_load).await?;
        self.traffic_of(handle).read(data.size());
        if is_load && let Some(progress) = handle.file.record_progress(offset..offset + data.size()) {
            self.report_load(progress);
        }
        Ok(data)
    }

    /// Writes all of `data`. Waits if the cluster can't keep up.
    pub async fn write(&self, handle: &Handle, offset: u64, data: &[u8], flags: WriteFlags) -> Result<()> {
        self.check_writable(handle)?;
        if self.env.is_fenced() {
            return Err(Kind::Fenced.into());
        }
        check_end(offset, if flags.append { 0 } else { data.len() as u64 })?;
        if data.is_empty() {
            return Ok(());
        }
        let file = &handle.file;
        if flags.kill_set_id {
            self.kill_set_id(handle).await?;
        }
        self.traffic_of(handle).written(data.len() as u64);
        if flags.append && self.env.meta.is_done(flags.request) {
            return Ok(());
        }
        let is_cached = self.uses_page_cache(handle);
        let at = match flags {
            WriteFlags { append: true, .. } => WriteAt::End { assumed: offset, is_cached },
            WriteFlags { is_draft: true, .. } => WriteAt::Draft { offset, must_report_loss: false },
            _ if handle.is_draft => WriteAt::Draft { offset, must_report_loss: true },
            _ => WriteAt::Offset(offset),
        };
        let old_end = if flags.append { offset } else { file.size() };
        let _hidden = (flags.append && handle.bypasses_cache).then(|| file.hide_append());
        let written = file.write(at, data, flags.request).await?;
        let end = offset.saturating_add(data.len() as u64);
        if is_cached && matches!(written, Written::BehindCache) {
            join_all(
                file.misplaced_pages(offset..end).map(|page| self.cache.invalidate_page(file.ino, page)),
            )
            .await;
        } else if is_cached && end > old_end {
            file.repair_last_page(old_end, self.cache.invalidate_page(file.ino, old_end)).await;
        }
        let keeps_old_pages = || {
            handle.bypasses_cache
                && self.cache.front().is_some_and(|front| !front.is_coherent_with_direct_writes())
        };
        // The handover record about this write may be the first that has failed.
        self.env.handover.check()?;
        if !self.for_cache {
            self.pages_are_old(file.ino);
        } else if matches!(written, Written::BehindCache) || keeps_old_pages() {
            self.cache.pages_changed(file.ino);
            if handle.bypasses_cache {
                // Else the writer may hold locks of these pages until this returns.
                self.cache.pages_invalidated().await;
            }
        }
        Ok(())
    }

    /// A front end without caches has changed the bytes of a file.
    pub(crate) fn pages_are_old(&self, ino: InodeId) {
        self.env.pages.mark_stale(ino);
        self.cache.pages_changed(ino);
    }

    /// See fallocate(2).
    pub async fn allocate(
        &self,
        caller: Caller,
        handle: &Handle,
        offset: u64,
        len: u64,
        how: Allocate,
    ) -> Result<()> {
        self.check_writable(handle)?;
        if len == 0 || offset > i64::MAX as u64 || len > i64::MAX as u64 {
            return Err(Kind::Invalid.into());
        }
        let end = check_end(offset, len)?;
        self.change_as(caller, handle).await?;
        handle.file.allocate(offset..end, how).await?;
        self.env.handover.check()
    }

    /// The first data byte, or the first hole, at or after `offset`. The end of the file counts as a hole.
    /// Fails with [`Kind::NoDevice`] if there is none.
    pub async fn seek(&self, handle: &Handle, offset: u64, data: bool) -> Result<u64> {
        handle.check()?;
        handle.file.seek(offset, data).await
    }

    /// Copies bytes between open files, or within one, by referring to the same chunks. Returns how many.
    pub async fn copy(&self, caller: Caller, from: Position<'_>, to: Position<'_>, len: u64) -> Result<u64> {
        from.handle.check()?;
        self.check_writable(to.handle)?;
        check_end(to.offset, len)?;
        from.offset.checked_add(len).ok_or(Kind::TooLarge)?;
        self.change_as(caller, to.handle).await?;
        from.handle.file.save().await?;
        to.handle.file.save().await?;
        to.handle.file.clone_range((from.handle.file.ino, from.offset), to.offset, len).await
    }

    fn check_writable(&self, handle: &Handle) -> Result<()> {
        handle.check()?;
        if !handle.write {
            return Err(Kind::BadHandle.into());
        }
        self.env.writable()
    }

    async fn change_as(&self, caller: Caller, handle: &Handle) -> Result<()> {
        if caller.keeps_set_id() { Ok(()) } else { self.kill_set_id(handle).await }
    }

    async fn kill_set_id(&self, handle: &Handle) -> Result<()> {
        if handle.file.kill_set_id().await?
            && let Some(front) = self.cache.front()
        {
            // After a write, a front end only updates size and times.
            front.attr_changed(handle.file.ino);
        }
        Ok(())
    }
}

/// The end of a range that can be written.
fn check_end(offset: u64, len: u64) -> Result<u64, Kind> {
    offset.checked_add(len).filter(|end| *end <= FILE_SIZE_MAX).ok_or(Kind::TooLarge)
}
