//! Committed content of a file. Inline bytes and holes come from memory; extents from the local file, into
//! which [`fetch`] brings the missing cells.

pub(crate) mod checks;
mod fetch;
mod fill;
pub(crate) mod gaps;
pub(crate) mod neighbours;
pub(crate) mod prefetch;
pub(crate) mod readahead;
mod ready;
pub(crate) mod unwritten;
pub(crate) mod walks;
pub(crate) mod write_throttle;

use crate::env::Env;
use bytes::Bytes;
use fetch::{FetchResult, PendingFetch, Reason};
use hfcache_base::limits::{CELL, SMALL_COPY_MAX};
use hfcache_base::meta::{Attr, ChunkRef, Content, Extent, FileKind, Presence, Timestamp};
use hfcache_base::seam::{LocalFile, LocalKey};
use hfcache_base::{Error, InodeId, Kind, Result};
use parking_lot::Mutex;
use ready::ReadyCells;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// The directory of a repository that has the content of its files.
const BLOBS: &[u8] = b"blobs";
const WRITABLE: u32 = 0o222;

/// Shared by all holes.
static ZEROS: [u8; 1 << 20] = [0; 1 << 20];

pub(crate) fn zeros(len: u64, out: &mut Vec<Bytes>) {
    let mut left = len;
    while left > 0 {
        let n = left.min(ZEROS.len() as u64);
        out.push(Bytes::from_static(&ZEROS[..n as usize]));
        left -= n;
    }
}

/// The part of a chunk's cell that an extent uses.
#[derive(Clone)]
struct Cell {
    /// Position in the file.
    file: Range<u64>,
    chunk: ChunkRef,
    /// Position in the chunk.
    range: Range<u32>,
}

/// Fetched bytes that the local file may not have, by file offset.
pub(crate) type Unstored = Vec<(u64, Bytes)>;

/// One version of a file's content. Immutable: new content means a new `Committed`.
pub(crate) struct Committed {
    pub(crate) attr: Attr,
    pub(crate) content: Content,
    local: OnceLock<Option<Arc<dyn LocalFile>>>,
    pending_fetches: Mutex<HashMap<u64, PendingFetch>>,
    ready: ReadyCells,
    checks: checks::Checks,
    /// Cells that readers have, and the local file does not have yet.
    writing: watch::Sender<usize>,
    /// Whether some cells were written straight to the disk.
    pub(crate) skipped_page_cache: AtomicBool,
    /// Cleared while only backups read it, so that it pushes out no other copy.
    pub(crate) wants_copy: AtomicBool,
    /// Whether this node had a part of the content when a backup opened the file.
    has_parts: bool,
}

impl Committed {
    pub(crate) fn new(attr: Attr, content: Content) -> Self {
        Self {
            attr,
            content,
            local: OnceLock::new(),
            pending_fetches: Mutex::default(),
            ready: ReadyCells::default(),
            checks: checks::Checks::default(),
            writing: watch::Sender::new(0),
            skipped_page_cache: AtomicBool::new(false),
            wants_copy: AtomicBool::new(true),
            has_parts: false,
        }
    }

    /// Content for a reader that adds nothing to the local copies. It still reads the parts that are there,
    /// because `verify` must see the same bytes as other programs.
    pub(crate) fn for_backup(env: &Env, attr: Attr, content: Content) -> Self {
        let key = LocalKey::of(&attr, &content);
        Self {
            wants_copy: AtomicBool::new(env.chunks.has_copy(key)),
            has_parts: env.chunks.has_any_of(key, attr.size),
            ..Self::new(attr, content)
        }
    }

    /// Stands for content that was not read. Every real version is newer.
    pub(crate) fn unread(ino: InodeId) -> Self {
        let never = Timestamp(0);
        let attr = Attr {
            ino,
            kind: FileKind::File,
            mode: 0,
            nlink: 0,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 0,
            allocated: 0,
            atime: never,
            mtime: never,
            ctime: never,
            data_version: 0,
        };
        Self::new(attr, Content::default())
    }

    /// Content that was just written here, and so has a local file.
    pub(crate) fn with_local(attr: Attr, content: Content, local: Arc<dyn LocalFile>) -> Self {
        Self { local: OnceLock::from(Some(local)), ..Self::new(attr, content) }
    }

    /// Content that is read from the shards only.
    pub(crate) fn without_local(attr: Attr, content: Content) -> Self {
        Self { local: OnceLock::from(None), ..Self::new(attr, content) }
    }

    pub(crate) fn version(&self) -> u64 {
        self.attr.data_version
    }

    pub(crate) fn size(&self) -> u64 {
        self.attr.size
    }

    /// Whether the content was dropped. Such a file has no extents, and must not be taken for a hole.
    pub(crate) fn is_dropped(&self) -> bool {
        self.attr.presence() == Presence::Dropped
    }

    pub(crate) fn key(&self) -> LocalKey {
        LocalKey::of(&self.attr, &self.content)
    }

    /// The local file, if the content needs one and there is space for it.
    pub(crate) fn local(&self, env: &Env) -> Option<&Arc<dyn LocalFile>> {
        if self.content.extents.is_empty() || !(self.has_parts || self.wants_copy.load(Ordering::Relaxed)) {
            return None;
        }
        if self.local.get().is_none() {
            let opened = env.chunks.local(self.key(), self.attr.size).inspect_err(|e| {
                tracing::debug!(ino = %self.attr.ino, error = %e, "reading without a local copy");
            });
            // A disk that does not respond is tried again next time.
            if !opened.as_ref().is_err_and(|e| e.kind() == Kind::TimedOut) {
                self.local.get_or_init(|| opened.ok());
            }
        }
        self.local.get()?.as_ref()
    }

    /// The local file, if what is fetched belongs there.
    fn local_to_fill(&self, env: &Env) -> Option<&Arc<dyn LocalFile>> {
        let local = self.local(env);
        if self.wants_copy.load(Ordering::Relaxed) { local } else { None }
    }

    /// Whether it is certain that there will be no local file to fill.
    fn has_no_local(&self, env: &Env) -> bool {
        !self.wants_copy.load(Ordering::Relaxed) || self.local(env).is_none() && self.local.get().is_some()
    }

    /// Whether it is large, and nobody is expected to change it.
    pub(crate) fn is_constant(&self, env: &Env) -> bool {
        if self.size() <= SMALL_COPY_MAX {
            return false;
        }
        let view = env.meta.read_stale();
        let is_blob = || {
            let path = view.directory_of(self.attr.ino).and_then(|dir| view.path(dir)).unwrap_or_default();
            path.rsplit(|byte| *byte == b'/').next() == Some(BLOBS)
        };
        view.attr(self.attr.ino).is_ok_and(|attr| attr.mode & WRITABLE == 0) || is_blob()
    }

    /// What the local file lacks.
    pub(crate) fn missing_bytes(&self, env: &Env) -> u64 {
        let Some(local) = self.local(env) else { return self.size() };
        local.missing(0..self.size()).iter().map(|gap| gap.end - gap.start).sum()
    }

    /// An upper bound for the bytes that have arrived, and are on their way to the disk.
    pub(crate) fn writing_bytes(&self) -> u64 {
        *self.writing.borrow() as u64 * u64::from(CELL)
    }

    fn extents(&self, range: &Range<u64>) -> &[Extent] {
        let all = &self.content.extents;
        let from = all.partition_point(|e| e.end() <= range.start);
        let to = all.partition_point(|e| e.offset < range.end);
        all.get(from..to).unwrap_or(&[])
    }

    /// Whether the byte at `at` is data, and the next offset where that may change.
    pub(crate) fn kind_at(&self, at: u64) -> (bool, u64) {
        if self.is_dropped() {
            return (true, self.size());
        }
        let inline = self.content.inline.len() as u64;
        let all = &self.content.extents;
        match all.get(all.partition_point(|e| e.end() <= at)) {
            Some(e) if e.offset <= at => (true, e.end()),
            next => {
                let next = next.map_or(u64::MAX, |e| e.offset);
                if at < inline { (true, inline.min(next)) } else { (false, next) }
            }
        }
    }

    pub(crate) fn has_extents(&self, range: &Range<u64>) -> bool {
        !self.extents(range).is_empty()
    }

    /// Reads a range without extents.
    fn plain(&self, range: &Range<u64>, out: &mut Vec<Bytes>) {
        let inline = (self.content.inline.len() as u64).min(self.attr.size);
        let cut = range.end.min(inline).max(range.start);
        if cut > range.start {
            out.push(Bytes::copy_from_slice(&self.content.inline[range.start as usize..cut as usize]));
        }
        zeros(range.end - cut, out);
    }

    /// Appends the bytes of a range if all of them are on this node. Past the end of the file it reads zeros.
    pub(crate) fn read_now(
        &self,
        env: &Env,
        range: &Range<u64>,
        unstored: &Unstored,
        out: &mut Vec<Bytes>,
    ) -> Option<()> {
        if self.is_dropped() {
            return None;
        }
        let known = range.start..range.end.min(self.attr.size).max(range.start);
        let extents = self.extents(&known);
        if extents.is_empty() {
            self.plain(&known, out);
        } else {
            let local = self.local(env);
            let mut in_memory = self.ready.near(&known);
            in_memory.extend_from_slice(unstored);
            if let Some(local) = local
                && in_memory.is_empty()
                && local.missing(known.clone()).is_empty()
            {
                // After a failure, the range is missing, and is fetched again.
                out.push(local.read_bytes(&known).ok()?);
            } else {
                let mut at = known.start;
                for e in extents {
                    let part = e.offset.max(known.start)..e.end().min(known.end);
                    self.plain(&(at..part.start), out);
                    extent_now(&part, local, &in_memory, out)?;
                    at = part.end;
                }
                self.plain(&(at..known.end), out);
            }
            self.ready.was_read(&known);
        }
        zeros(range.end - known.end, out);
        Some(())
    }

    /// The cells to fetch for the missing parts of a range.
    fn cells(&self, env: &Env, range: &Range<u64>) -> Vec<Cell> {
        let missing = match self.local(env) {
            Some(local) => local.missing(range.clone()),
            None => vec![range.clone()],
        };
        let mut cells: Vec<Cell> = Vec::new();
        for gap in missing {
            for e in self.extents(&gap) {
                let from = gap.start.max(e.offset);
                let to = gap.end.min(e.end());
                let in_chunk = |at: u64| e.chunk_offset + (at - e.offset) as u32;
                let shown = e.chunk_offset..e.chunk_offset + e.len;
                for index in in_chunk(from) / CELL..=(in_chunk(to) - 1) / CELL {
                    let start = shown.start.max(index * CELL);
                    let end = shown.end.min(index.saturating_add(1).saturating_mul(CELL));
                    let at = e.offset + u64::from(start - e.chunk_offset);
                    // Two gaps in the same cell need one fetch.
                    if cells.last().is_none_or(|c| c.file.start != at) {
                        let file = at..at + u64::from(end - start);
                        cells.push(Cell { file, chunk: e.chunk, range: start..end });
                    }
                }
            }
        }
        cells
    }

    /// Copies holes and inline bytes of a file with extents to the local file, so that whole ranges can be
    /// read from it.
    fn lay_plain(&self, env: &Env, range: &Range<u64>) {
        let Some(local) = self.local_to_fill(env) else { return };
        for gap in local.missing(range.clone()) {
            let mut at = gap.start;
            let lay = |part: Range<u64>| -> Result<()> {
                let inline = (self.content.inline.len() as u64).min(self.attr.size);
                let cut = part.end.min(inline).max(part.start);
                if cut > part.start {
                    local.fill_at(&self.content.inline[part.start as usize..cut as usize], part.start)?;
                }
                if part.end > cut { local.zero(cut..part.end) } else { Ok(()) }
            };
            for e in self.extents(&gap) {
                if lay(at..e.offset.max(at)).is_err() {
                    return;
                }
                at = e.end();
            }
            if at < gap.end && lay(at..gap.end).is_err() {
                return;
            }
        }
    }

    /// Waits until a range is on this node. Returns the bytes that the local file may not have.
    pub(crate) async fn ensure(
        self: &Arc<Self>,
        env: &Arc<Env>,
        range: &Range<u64>,
    ) -> Result<Unstored, Kind> {
        if self.is_dropped() {
            return Err(Kind::NoData);
        }
        let range = range.start..range.end.min(self.attr.size).max(range.start);
        if range.is_empty() || !self.has_extents(&range) {
            return Ok(Unstored::new());
        }
        let cells = self.cells(env, &range);
        let pending_fetches: Vec<(u64, PendingFetch)> =
            cells.into_iter().map(|c| (c.file.start, self.pending_fetch(env, c, Reason::Read))).collect();
        self.lay_plain(env, &range);
        let mut unstored = Unstored::new();
        for (at, pending_fetch) in pending_fetches {
            match pending_fetch.fetched().await {
                FetchResult::Filled => {}
                FetchResult::Fetched(cell) => unstored.push((at, cell.data)),
                FetchResult::Failed(kind) => return Err(kind),
            }
        }
        Ok(unstored)
    }

    /// Waits until the cells that readers have are in the local file, as far as they ever will be.
    pub(crate) async fn written(&self) {
        let mut writing = self.writing.subscribe();
        let _sender_lives = writing.wait_for(|cells| *cells == 0).await;
    }
}

fn no_space() -> Error {
    let reason = "there is no room for a local copy; free some space, or change copies.dirs, copies.size or copies.keep_free";
    Error::new(Kind::NoSpace, reason)
}

/// Appends part of an extent from the local file and from `unstored`.
fn extent_now(
    part: &Range<u64>,
    local: Option<&Arc<dyn LocalFile>>,
    unstored: &Unstored,
    out: &mut Vec<Bytes>,
) -> Option<()> {
    let mut at = part.start;
    while at < part.end {
        if let Some((from, bytes)) =
            unstored.iter().find(|(from, bytes)| *from <= at && at < from + bytes.len() as u64)
        {
            let end = part.end.min(from + bytes.len() as u64);
            out.push(bytes.slice((at - from) as usize..(end - from) as usize));
            at = end;
            continue;
        }
        let next = unstored.iter().map(|(from, _)| *from).filter(|from| *from > at).min().unwrap_or(part.end);
        let run = at..part.end.min(next);
        let local = local?;
        if !local.missing(run.clone()).is_empty() {
            return None;
        }
        out.push(local.read_bytes(&run).ok()?);
        at = run.end;
    }
    Some(())
}
