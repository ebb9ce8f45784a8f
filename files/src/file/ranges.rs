//! Operations on ranges: size, holes, data and holes to seek, clones.

use super::{OpenFile, State};
use crate::committed::Committed;
use crate::dirty::Dirty;
use crate::env::trash::Growth;
use hfcache_base::meta::{Attr, Op, Reply, SetAttr, SetTime};
use hfcache_base::{Error, InodeId, Kind, Result};
use std::ops::Range;
use std::sync::Arc;

/// What an extension of a file or a hole needs; see fallocate(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allocate {
    /// Don't change the size.
    pub keep_size: bool,
    /// Turn the range into zeros.
    pub zero: bool,
}

impl OpenFile {
    /// Sets attributes. A new size takes effect at once, for committed and dirty bytes.
    pub(crate) async fn set_attr(self: &Arc<Self>, mut set: SetAttr) -> Result<Attr> {
        let _one_at_a_time = self.commit.lock().await;
        if set.size.is_none() && self.saves_with_attr() {
            match self.save_with(Some(&set)).await {
                Ok(Some(attr)) => return Ok(attr),
                Ok(None) => {}
                // Whoever closes the file is told. This must not keep others from changing its attributes.
                Err(e) => tracing::debug!(ino = %self.ino, error = %e, "cannot save along with attributes"),
            }
        }
        let mut size = set.size;
        if let Some(wanted) = size
            && self.state.lock().is_append()
        {
            if wanted > self.committed().size() {
                // Give appended bytes their offset before cutting the file or adding zeros behind them.
                self.save_locked().await?;
            } else {
                size = Some(0);
            }
        }
        let (before, mtime) = {
            let state = self.state.lock();
            let dirty = state.dirty.as_ref().filter(|u| !u.is_clean());
            let cut = dirty.is_some_and(|u| set.size.is_some_and(|size| size != u.end));
            if cut && set.mtime.is_none() {
                // The committed size may not change although the visible one does, so the namespace would
                // keep the mtime.
                set.mtime = Some(SetTime::Now);
            }
            (state.committed.version(), state.mtime)
        };
        let attr = self.env.commit_set_attr(self.ino, set).await?;
        let loaded = self.load();
        let mut state = self.state.lock();
        if state.mtime == mtime {
            state.mtime = None;
        }
        let unwanted = match (size, state.dirty.as_mut()) {
            (Some(size), Some(dirty)) => dirty.cut(size, self.env.clock.wall()),
            _ => Vec::new(),
        };
        state.prune();
        match loaded {
            Ok((now, content)) => {
                if now.data_version == attr.data_version {
                    self.env.pages.advance(self.ino, before, now.data_version);
                }
                state.install(Arc::new(Committed::new(now, content)));
            }
            Err(_) => self.stale.mark(),
        }
        drop(state);
        self.env.forget(unwanted);
        Ok(attr)
    }

    /// Extends the file or turns a range into zeros. Reserves no space: bytes are placed when they are
    /// written. But it refuses a range that would exceed a quota now, so that programs fail early.
    pub(crate) async fn allocate(self: &Arc<Self>, range: Range<u64>, how: Allocate) -> Result<()> {
        if self.state.lock().is_append() {
            self.save().await?;
        }
        self.refresh().await?;
        if !how.zero {
            let checked = self.check_headroom(&mut self.state.lock(), range.clone());
            if let Err(bytes) = checked
                && !self.env.make_space(Growth::Bytes(self.ino, bytes)).await
            {
                return Err(Kind::Quota.into());
            }
        }
        if !how.keep_size && range.end > self.state.lock().size() {
            self.set_attr(SetAttr { size: Some(range.end), ..SetAttr::default() }).await?;
        }
        if how.zero {
            self.punch(range);
        }
        Ok(())
    }

    fn punch(&self, range: Range<u64>) {
        let mut state = self.state.lock();
        let size = state.size();
        let range = range.start..range.end.min(size).max(range.start);
        if range.is_empty() {
            return;
        }
        let new = || Dirty::new(&self.env.handover, self.ino);
        let unwanted = state.dirty.get_or_insert_with(new).punch(&range, self.env.clock.wall());
        self.record_written(&mut state);
        drop(state);
        self.env.forget(unwanted);
    }

    /// The first data byte, or the first hole, at or after `offset`. The end of the file counts as a hole.
    pub(crate) async fn seek(self: &Arc<Self>, offset: u64, data: bool) -> Result<u64> {
        if !self.refresh_now() {
            self.refresh().await?;
        }
        self.state.lock().seek(offset, data).map_err(Error::from)
    }

    /// Clones a range of another saved file into this one: afterwards both refer to the same chunks. Returns
    /// the number of bytes, which may be smaller.
    pub(crate) async fn clone_range(&self, from: (InodeId, u64), to_offset: u64, len: u64) -> Result<u64> {
        let _one_at_a_time = self.commit.lock().await;
        let mut done = 0;
        while done < len {
            let op = Op::Clone {
                from: from.0,
                from_offset: from.1 + done,
                to: self.ino,
                to_offset: to_offset + done,
                len: len - done,
            };
            match self.env.commit(op).await {
                Ok(Reply::Count(0)) => break,
                Ok(Reply::Count(count)) => done += count,
                Ok(_) => return Err(Kind::Internal.into()),
                // Report what was copied; the caller repeats the rest.
                Err(_) if done > 0 => break,
                Err(e) => return Err(e),
            }
        }
        if done > 0 {
            // The caller's pages of this range are dropped. The next open must drop the rest.
            self.env.pages.mark_stale(self.ino);
            match self.load() {
                Ok((attr, content)) => {
                    self.state.lock().install(Arc::new(Committed::new(attr, content)));
                }
                Err(_) => self.stale.mark(),
            }
        }
        Ok(done)
    }
}

impl State {
    /// Whether the byte at `at` is data, and the next offset where that may change.
    fn kind_at(&self, at: u64) -> (bool, u64) {
        let size = self.committed.size();
        let committed = |at: u64| if at < size { self.committed.kind_at(at) } else { (false, u64::MAX) };
        let Some(dirty) = &self.dirty else { return committed(at) };
        if dirty.append.is_some() {
            let (data, until) = committed(at);
            return if at < size { (data, until.min(size)) } else { (true, u64::MAX) };
        }
        let (written, until) = dirty.data.at(at);
        if written {
            return (true, until);
        }
        let (hole, end) = dirty.holes.at(at);
        if hole {
            return (false, until.min(end));
        }
        let (data, change) = committed(at);
        (data, until.min(end).min(change))
    }

    fn seek(&self, offset: u64, data: bool) -> Result<u64, Kind> {
        let size = self.size();
        let mut at = offset;
        while at < size {
            let (is_data, until) = self.kind_at(at);
            if is_data == data {
                return Ok(at);
            }
            at = until;
        }
        if data || offset >= size { Err(Kind::NoDevice) } else { Ok(size) }
    }
}
