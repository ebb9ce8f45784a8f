//! Makes written bytes durable: stores the rest on the shard holders, then commits to the namespace.
//!
//! Whatever could not be committed stays dirty, and the next save retries it. Writes continue meanwhile: a
//! save commits the bytes as they were when it began, and rewritten ranges stay dirty.

use super::write::PutJob;
use super::{OpenFile, State};
use crate::committed::Committed;
use crate::dirty::PieceState;
use crate::env::log_dirty;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::{COMMIT_PIECES_MAX, INLINE_MAX, LATE_BYTES_MAX};
use hfcache_base::meta::{Attr, ChunkRef, Extent, Op, Piece, SetAttr, Timestamp};
use hfcache_base::{ChunkId, Error, Kind, Result};
use std::collections::{HashSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tracing::instrument;

/// How often a small file that others write, too, is rebuilt and retried inline. After that the written bytes
/// go into a chunk, which does not depend on the bytes around them.
const INLINE_TRIES: usize = 8;
/// Most dirty bytes that are saved along with new attributes. Those of a larger file are worth a change of
/// their own.
const WITH_ATTR_MAX: u64 = 1 << 20;

/// What there is to save.
struct Start {
    /// Bytes from this offset on stay dirty.
    limit: Option<u64>,
    data: IntervalSet,
    holes: Vec<Range<u64>>,
    size: u64,
    mtime: Option<Timestamp>,
    /// Version of the content below the written bytes.
    version: u64,
    /// The whole file, if it is small enough for the inode.
    inline: Option<Vec<u8>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    Windows,
}

/// Stored pieces, by number, with the extents that will refer to them.
pub(super) type Stored = Vec<(u64, Vec<Extent>)>;

/// What was committed.
#[derive(Default)]
struct Saved {
    pieces: Vec<u64>,
    chunks: HashSet<ChunkId>,
    holes: Vec<Range<u64>>,
    /// The whole file, in its inode.
    inline: bool,
    /// The attributes after the last commit.
    attr: Option<Attr>,
}

impl OpenFile {
    /// Makes everything durable that was written before this call. On failure, the rest stays dirty. Each
    /// step has its own timeout.
    pub(crate) async fn save(self: &Arc<Self>) -> Result<()> {
        let _one_at_a_time = self.commit.lock().await;
        let unreported = self.take_error();
        match (self.save_locked().await, unreported) {
            (Err(e), _) => {
                log_dirty(self.ino, &e, "written bytes are not saved");
                Err(e)
            }
            // This save has stored what there was no space for earlier.
            (Ok(()), Some(kind)) if !kind.is_full() => Err(kind.into()),
            (Ok(()), _) => Ok(()),
        }
    }

    /// Saves up to the window that a sequential writer is filling, so that this still becomes one chunk.
    pub(crate) async fn save_windows(self: &Arc<Self>) -> Result<()> {
        let _one_at_a_time = self.commit.lock().await;
        self.env.writable()?;
        self.save_dirty(None, Scope::Windows).await?;
        if let Some(written) = &mut self.state.lock().written {
            // A background save would split that window.
            *written = self.env.clock.now();
        }
        Ok(())
    }

    /// An error of an earlier write or save that nobody was told.
    pub(crate) fn take_error(&self) -> Option<Kind> {
        self.state.lock().error.take()
    }

    /// Remembers an error for the next write, save or close.
    pub(crate) fn report_later(&self, kind: Kind) {
        self.state.lock().error.get_or_insert(kind);
    }

    /// Whether dirty bytes may be saved along with new attributes: they are so few that this hardly takes
    /// longer.
    pub(super) fn saves_with_attr(&self) -> bool {
        let state = self.state.lock();
        let dirty = state.dirty.as_ref().filter(|u| !u.is_clean() && u.append.is_none());
        let are_few = dirty.is_some_and(|u| u.data.bytes() <= WITH_ATTR_MAX);
        are_few && self.env.saves_early && !self.link.is_unlinked()
    }

    /// Like [`OpenFile::save`]; the caller holds `commit`.
    pub(super) async fn save_locked(self: &Arc<Self>) -> Result<()> {
        self.save_with(None).await.map(drop)
    }

    /// Like [`OpenFile::save_locked`], and sets attributes in the same step as the last bytes. Returns `None`
    /// if it did not, because there was nothing to save.
    #[instrument(name = "save", level = "debug", skip_all, fields(ino = %self.ino))]
    pub(super) async fn save_with(self: &Arc<Self>, set: Option<&SetAttr>) -> Result<Option<Attr>> {
        let written = self.state.lock().written.take();
        if !self.is_dirty() {
            return Ok(None);
        }
        self.env.writable()?;
        let saved = self.save_dirty(set, Scope::All).await;
        if saved.is_err() {
            let mut state = self.state.lock();
            state.written = written.or(state.written);
        }
        saved
    }

    /// Returns `None` if a background save is already queued or running.
    pub(crate) fn plan_late_save(self: &Arc<Self>) -> Option<LateSave> {
        let planned = self.saving_late.swap(true, Ordering::SeqCst);
        (!planned).then(|| LateSave(Arc::clone(self)))
    }

    async fn save_late(self: &Arc<Self>) {
        // Otherwise someone else is about to save or truncate it.
        let Ok(_one_at_a_time) = self.commit.try_lock() else { return };
        if let Err(e) = self.save_locked().await {
            // An unlinked file can't be saved anywhere.
            if self.link.is_unlinked() {
                return;
            }
            log_dirty(self.ino, &e, "written bytes not saved yet; will retry");
            let mut state = self.state.lock();
            state.written = Some(self.env.clock.now());
            if e.kind().is_full() {
                state.error.get_or_insert(e.kind());
            }
            return;
        }
        // There was no space, and now there is.
        let _reported_in_vain = self.state.lock().error.take_if(|kind| kind.is_full());
        if let Err(e) = self.merge_chunks().await {
            tracing::debug!(ino = %self.ino, error = %e, "merge small chunks");
        }
    }

    /// Discards what could not be saved: the file is closed. Returns the number of lost bytes.
    pub(crate) fn abandon(&self) -> u64 {
        let Some(mut dirty) = self.state.lock().dirty.take() else { return 0 };
        self.env.forget(dirty.give_up());
        self.progress.notify_waiters();
        dirty.data.bytes()
    }

    async fn save_dirty(self: &Arc<Self>, set: Option<&SetAttr>, scope: Scope) -> Result<Option<Attr>> {
        for tries in 0.. {
            if !self.state.lock().may_be_committed() {
                self.refresh_unless_committing().await?;
            }
            if self.state.lock().is_append() {
                self.save_append().await?;
                break;
            }
            let Some(start) = self.begin_save(tries < INLINE_TRIES, scope)? else { break };
            let mut saved = Saved::default();
            let result = match &start.inline {
                Some(bytes) => self.commit_inline(&start, bytes.clone(), set, &mut saved).await,
                None => self.commit_chunks(&start, set, &mut saved).await,
            };
            let result = result.map(|()| saved.attr.clone());
            self.end_save(&start, saved, result.is_ok() && start.limit.is_none());
            match result {
                // Others changed the bytes around the written ones: rebuild the file from its current
                // content.
                Err(e) if e.kind() == Kind::Changed && start.inline.is_some() => self.stale.mark(),
                result => return result,
            }
        }
        Ok(None)
    }

    /// Most bytes of this file that can be saved in its inode. It may be that large.
    pub(super) fn inline_max(&self, size: u64) -> usize {
        let is_between = size > INLINE_MAX as u64 && size <= LATE_BYTES_MAX as u64;
        if is_between { self.env.meta.inline_max(self.ino) } else { INLINE_MAX }
    }

    /// Starts a save: later writes are not part of it.
    fn begin_save(&self, may_inline: bool, scope: Scope) -> Result<Option<Start>> {
        let mut state = self.state.lock();
        let committed = Arc::clone(&state.committed);
        let mtime = state.mtime;
        let Some(dirty) = state.dirty.as_mut().filter(|u| !u.is_clean()) else { return Ok(None) };
        let limit = if scope == Scope::Windows { dirty.open_window() } else { None };
        if limit.is_some_and(|limit| dirty.data.within(&(0..limit)).is_empty()) {
            return Ok(None);
        }
        let size = committed.size().max(limit.unwrap_or(dirty.end));
        let mut start = Start {
            limit,
            data: dirty.data.clone(),
            holes: dirty.holes.iter().collect(),
            size,
            mtime,
            version: committed.version(),
            inline: None,
        };
        // Ranges neither written nor punched come from the committed inline bytes. If some of them are in
        // chunks, the file stays in chunks.
        let mut kept = IntervalSet::default();
        kept.insert(0..size);
        kept.subtract(&dirty.data);
        kept.subtract(&dirty.holes);
        if may_inline
            && size <= self.inline_max(size) as u64
            && kept.iter().all(|r| !committed.has_extents(&r))
        {
            let mut bytes = vec![0; size as usize];
            for r in kept.iter() {
                let end = r.end.min(committed.content.inline.len() as u64).min(committed.size());
                if r.start < end {
                    let part = r.start as usize..end as usize;
                    bytes[part.clone()].copy_from_slice(&committed.content.inline[part]);
                }
            }
            for r in dirty.data.iter() {
                bytes[r.start as usize..r.end as usize].copy_from_slice(&dirty.stage.read(&r)?);
            }
            start.inline = Some(bytes);
        }
        dirty.begin_save();
        Ok(Some(start))
    }

    /// Ends a save: what was saved becomes committed content and stops being dirty in one step, so readers
    /// always find it in one of the two.
    fn end_save(&self, start: &Start, saved: Saved, complete: bool) {
        let loaded = saved.attr.as_ref().and_then(|_| self.load().ok());
        let mut unwanted = Vec::new();
        let mut state = self.state.lock();
        if let (Some(after), Some((attr, content))) = (&saved.attr, loaded) {
            self.pages_saved(start.version, after, &attr);
            if let Some(dirty) = state.dirty.as_mut() {
                dirty.committed(&saved.pieces, &saved.holes);
                if saved.inline {
                    dirty.committed_inline(&start.data);
                    unwanted.extend(dirty.abandon());
                }
            }
            state.install(Arc::new(Committed::new(attr, content)));
            state.keep(&start.data, &saved.chunks);
        } else if saved.attr.is_some() {
            // Committed but not readable: it stays dirty and is committed again.
            self.stale.mark();
        }
        if complete && state.mtime == start.mtime {
            state.mtime = None;
        }
        if let Some(dirty) = state.dirty.as_mut() {
            unwanted.extend(dirty.end_save(self.env.clock.wall()));
        }
        state.prune();
        drop(state);
        self.env.forget(unwanted);
        self.progress.notify_waiters();
    }

    /// Updates the version of the cached pages after this node's own change from `from` to `after`. They stay
    /// valid unless `now`, the current attributes, shows changes by others.
    pub(super) fn pages_saved(&self, from: u64, after: &Attr, now: &Attr) {
        if now.data_version == after.data_version {
            self.env.pages.advance(self.ino, from, now.data_version);
        } else {
            self.env.pages.mark_stale(self.ino);
        }
    }

    async fn commit_inline(
        &self,
        start: &Start,
        bytes: Vec<u8>,
        set: Option<&SetAttr>,
        saved: &mut Saved,
    ) -> Result<()> {
        let pieces = vec![Piece::Inline(bytes)];
        saved.attr = Some(self.commit(pieces, start.size, start.mtime, Some(start.version), set).await?);
        saved.holes.clone_from(&start.holes);
        saved.inline = true;
        Ok(())
    }

    async fn commit_chunks(
        self: &Arc<Self>,
        start: &Start,
        set: Option<&SetAttr>,
        saved: &mut Saved,
    ) -> Result<()> {
        // What was written past the end since the start would be stored again by the next save.
        let mut pieces = self.put_rest(start.limit.unwrap_or_else(|| start.data.end())).await?;
        pieces.sort_by_key(|(_, extents)| extents.first().map(|e| e.offset));
        let mut left = VecDeque::from(pieces);
        let mut holes = start.holes.as_slice();
        loop {
            let mut batch: Vec<Piece> = Vec::new();
            let mut ids = Vec::new();
            let mut chunks = Vec::new();
            while let Some((id, extents)) =
                left.pop_front_if(|(_, extents)| batch.len() + extents.len() <= COMMIT_PIECES_MAX)
            {
                chunks.extend(extents.first().map(|e| e.chunk.id));
                batch.extend(extents.into_iter().map(Piece::Chunk));
                ids.push(id);
            }
            let (now, later) = holes.split_at(holes.len().min(COMMIT_PIECES_MAX - batch.len()));
            holes = later;
            batch.extend(now.iter().map(|h| Piece::Hole { offset: h.start, len: h.end - h.start }));
            batch.sort_by_key(offset_of);
            let end = batch.iter().map(end_of).max().unwrap_or(0);
            let done = left.is_empty() && holes.is_empty();
            if let Some(dirty) = self.state.lock().dirty.as_mut() {
                dirty.try_commit(&ids);
            }
            let size = if done { start.size.max(end) } else { end };
            let set = if done { set } else { None };
            saved.attr = Some(self.commit(batch, size, start.mtime, None, set).await?);
            saved.pieces.extend(ids);
            saved.chunks.extend(chunks);
            saved.holes.extend_from_slice(now);
            if done {
                return Ok(());
            }
        }
    }

    /// Commits pieces of the file and sets attributes. With `base`, fails unless the content still has that
    /// version.
    pub(super) async fn commit(
        &self,
        pieces: Vec<Piece>,
        size: u64,
        mtime: Option<Timestamp>,
        base: Option<u64>,
        set: Option<&SetAttr>,
    ) -> Result<Attr> {
        let ino = self.ino;
        match set.cloned() {
            None => self.env.commit_attr(ino, Op::Commit { ino, pieces, size, mtime, base }).await,
            Some(set) => {
                let op = Op::CommitWithAttr { ino, pieces, size, mtime, base, set };
                self.env.commit_new_attr(ino, op).await
            }
        }
    }

    /// Stores everything before `limit` that is not stored yet, and waits for it. Returns the pieces with
    /// their extents.
    pub(super) async fn put_rest(self: &Arc<Self>, limit: u64) -> Result<Stored> {
        let mut again = true;
        loop {
            let (jobs, wanted) = {
                let mut state = self.state.lock();
                state.put_error = None;
                let Some(dirty) = state.dirty.as_mut() else { return Ok(Vec::new()) };
                let groups = dirty.unstored_ranges(limit);
                let ids: Vec<u64> = groups.into_iter().map(|ranges| dirty.add_piece(ranges)).collect();
                let jobs: Vec<PutJob> = ids.iter().filter_map(|id| PutJob::new(dirty, *id)).collect();
                let wanted = dirty.pieces_before(limit);
                dirty.close_save();
                (jobs, wanted)
            };
            let early = wanted.len() > jobs.len();
            self.put_all(jobs);
            match self.wait_for(&wanted).await {
                // Maybe a chunk failed whose timeout began before this save: retry once.
                Err(e) if again && early && e.kind().is_transient() => again = false,
                result => return result,
            }
        }
    }

    async fn wait_for(&self, wanted: &[u64]) -> Result<Stored> {
        loop {
            let progress = self.progress.notified();
            tokio::pin!(progress);
            progress.as_mut().enable();
            if let Some(stored) = self.state.lock().stored(wanted)? {
                return Ok(stored);
            }
            progress.await;
        }
    }
}

/// A background save. Nobody waits for it.
pub(crate) struct LateSave(Arc<OpenFile>);

impl LateSave {
    pub(crate) async fn run(self) {
        self.0.save_late().await;
    }

    /// The writer learns of a failure when it runs out of memory, or saves the file.
    pub(super) async fn run_for_windows(self) {
        if let Err(error) = self.0.save_windows().await {
            tracing::debug!(ino = %self.0.ino, %error, "commit chunks behind the writer");
        }
    }
}

impl Drop for LateSave {
    fn drop(&mut self) {
        self.0.saving_late.store(false, Ordering::SeqCst);
    }
}

impl State {
    /// Lets committed `data` still be read from the stage, where the file shows it from `chunks`.
    pub(super) fn keep(&mut self, data: &IntervalSet, chunks: &HashSet<ChunkId>) {
        if let Some(dirty) = &mut self.dirty {
            dirty.keep(&super::local_copy::shown(data, &self.committed.content, chunks));
        }
    }

    /// The extents of the `wanted` pieces; `None` while some are being stored.
    fn stored(&self, wanted: &[u64]) -> Result<Option<Stored>> {
        let Some(dirty) = self.dirty.as_ref() else { return Ok(Some(Vec::new())) };
        let mut done = Vec::with_capacity(wanted.len());
        let mut waiting = false;
        for id in wanted {
            match dirty.pieces.get(id).map(|p| (p.state, &p.ranges)) {
                Some((PieceState::Done(chunk), ranges)) => done.push((*id, extents(chunk, ranges))),
                Some((PieceState::Putting, _)) => waiting = true,
                // Failed. The others continue, and the next save uses them.
                None => {
                    let kind = self.put_error.unwrap_or(Kind::Unavailable);
                    return Err(Error::new(kind, "store chunk"));
                }
            }
        }
        Ok((!waiting).then_some(done))
    }
}

fn extents(chunk: ChunkRef, ranges: &[Range<u64>]) -> Vec<Extent> {
    let mut chunk_offset = 0;
    let mut extents = Vec::with_capacity(ranges.len());
    for r in ranges {
        let len = (r.end - r.start) as u32;
        extents.push(Extent { offset: r.start, len, chunk_offset, chunk });
        chunk_offset += len;
    }
    extents
}

fn offset_of(piece: &Piece) -> u64 {
    match piece {
        Piece::Inline(_) => 0,
        Piece::Chunk(extent) => extent.offset,
        Piece::Hole { offset, .. } => *offset,
    }
}

fn end_of(piece: &Piece) -> u64 {
    match piece {
        Piece::Inline(bytes) => bytes.len() as u64,
        Piece::Chunk(extent) => extent.end(),
        Piece::Hole { offset, len } => offset + len,
    }
}
