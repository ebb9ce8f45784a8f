//! Appended bytes: they go to the end of the file, wherever that is when they are committed.
//!
//! Dirty appended records form one run. In the stage it starts where the file ended at the first write;
//! readers see it behind the committed content, even if that has grown since. The replicated state assigns
//! the offset, so records appended by several nodes are all kept, each in one piece. A commit whose outcome
//! is unknown is proposed again unchanged, with the same token.

use super::save::Stored;
use super::{OpenFile, State};
use crate::committed::Committed;
use crate::dirty::{Append, AppendCommit};
use crate::env::CHUNK_TIMEOUT;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::{COMMIT_PIECES_MAX, INLINE_MAX};
use hfcache_base::meta::{Attr, Extent, Op, Piece, Reply};
use hfcache_base::{ChunkId, Error, Kind, Result};
use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

impl State {
    /// Whether there are dirty appended bytes.
    pub(super) fn is_append(&self) -> bool {
        self.dirty.as_ref().is_some_and(|u| u.append.is_some() && !u.is_clean())
    }

    /// Where to store the next appended byte in the stage.
    pub(super) fn append_at(&self) -> u64 {
        let run = self.dirty.as_ref().filter(|u| u.append.is_some()).and_then(|u| u.data.iter().last());
        run.map_or(self.committed.size(), |run| run.end)
    }

    fn set_commit(&mut self, commit: AppendCommit) {
        if let Some(current) = self.dirty.as_mut().and_then(|u| u.append.as_mut()) {
            *current = commit;
        }
    }
}

impl OpenFile {
    /// Commits everything appended before this call. The caller holds `commit`.
    pub(super) async fn save_append(self: &Arc<Self>) -> Result<()> {
        // Only what was written before the call; the writer continues meanwhile.
        let until = self.state.lock().append_at();
        let mut may_inline = true;
        loop {
            let unknown = match self.state.lock().dirty.as_ref().and_then(|u| u.append.as_ref()) {
                Some(AppendCommit::Unknown(append) | AppendCommit::InFlight(append)) => Some(append.clone()),
                _ => None,
            };
            let append = match unknown {
                Some(append) => append,
                None => match self.next_append(until, may_inline).await? {
                    Some(append) => Arc::new(append),
                    None => return Ok(()),
                },
            };
            if !self.commit_append(append).await? {
                may_inline = false;
            }
        }
    }

    /// The next commit of the run; `None` if everything up to `until` is committed.
    async fn next_append(self: &Arc<Self>, until: u64, may_inline: bool) -> Result<Option<Append>> {
        let (inline, version, mtime) = {
            let state = self.state.lock();
            let Some(dirty) = &state.dirty else { return Ok(None) };
            if !state.is_append() {
                return Ok(None);
            }
            let Some(run) = dirty.data.iter().next().filter(|run| run.start < until) else {
                return Ok(None);
            };
            let fits = state.committed.content.extents.is_empty() && state.size() <= INLINE_MAX as u64;
            let inline = if may_inline && fits { Some((dirty.stage.read(&run)?, run)) } else { None };
            (inline, state.committed.version(), state.mtime)
        };
        let (pieces, ids, chunks, run) = match inline {
            Some((bytes, run)) => (vec![Piece::Inline(bytes.into())], Vec::new(), HashSet::new(), run),
            None => front(self.put_rest(u64::MAX).await?)?,
        };
        let token = self.env.within(CHUNK_TIMEOUT, self.env.meta.chunk_id()).await?;
        Ok(Some(Append { token, pieces, ids, chunks, run, mtime, version }))
    }

    /// Proposes a commit. Returns `false` if it has to be repeated with chunks instead of inline data.
    async fn commit_append(&self, append: Arc<Append>) -> Result<bool> {
        {
            let mut state = self.state.lock();
            if let Some(dirty) = state.dirty.as_mut() {
                dirty.try_commit(&append.ids);
                dirty.appending(append.token, append.run.end);
            }
            state.set_commit(AppendCommit::InFlight(append.clone()));
        }
        // If this future is dropped the outcome is unknown, as after a transient error.
        let dropped = Dropped { file: self, append: &append };
        let op = Op::Append {
            ino: self.ino,
            token: append.token,
            pieces: append.pieces.clone(),
            len: append.run.end - append.run.start,
            mtime: append.mtime,
        };
        let reply = self.env.commit(op).await;
        std::mem::forget(dropped);
        let attr = match reply {
            Ok(Reply::Attr(attr) | Reply::Entry { attr, .. }) => Some(attr),
            Ok(_) => None,
            Err(e) => match e.kind() {
                // An earlier proposal took effect.
                Kind::Exists => None,
                // The state forgets used ids in batches.
                Kind::Stale if self.env.view(|view, _| view.is_spent(append.token)).await? => None,
                Kind::Changed => {
                    self.state.lock().set_commit(AppendCommit::None);
                    return Ok(false);
                }
                kind => {
                    let unknown = kind.leaves_outcome_unknown();
                    let next = if unknown { AppendCommit::Unknown(append) } else { AppendCommit::None };
                    self.state.lock().set_commit(next);
                    return Err(e);
                }
            },
        };
        self.appended(&append, attr);
        Ok(true)
    }

    /// Turns the bytes of a committed append from dirty into committed content, in one step.
    fn appended(&self, append: &Append, attr: Option<Attr>) {
        let loaded = self.load();
        let mut unwanted = Vec::new();
        let mut state = self.state.lock();
        if let Some(dirty) = state.dirty.as_mut() {
            dirty.appended(&append.ids, append.run.end, self.env.clock.wall());
            if matches!(append.pieces[..], [Piece::Inline(_)]) {
                unwanted = dirty.abandon();
            }
            dirty.append = Some(AppendCommit::None);
            dirty.eager = true;
        }
        match loaded {
            Ok((now, content)) => {
                match &attr {
                    Some(attr) => self.pages_saved(append.version, attr, &now),
                    None => self.env.pages.mark_stale(self.ino),
                }
                state.install(Arc::new(Committed::new(now, content)));
                // The stage has the bytes at their final offset, unless others appended meanwhile.
                if attr.is_some_and(|attr| attr.size == append.run.end) {
                    let mut data = IntervalSet::default();
                    data.insert(append.run.clone());
                    state.keep(&data, &append.chunks);
                }
            }
            Err(_) => self.stale.mark(),
        }
        if state.mtime == append.mtime {
            state.mtime = None;
        }
        state.prune();
        drop(state);
        self.env.forget(unwanted);
        self.progress.notify_waiters();
    }
}

/// Records that the outcome of a commit is unknown if nobody waits for it any more.
struct Dropped<'a> {
    file: &'a OpenFile,
    append: &'a Arc<Append>,
}

impl Drop for Dropped<'_> {
    fn drop(&mut self) {
        self.file.state.lock().set_commit(AppendCommit::Unknown(self.append.clone()));
    }
}

type Front = (Vec<Piece>, Vec<u64>, HashSet<ChunkId>, Range<u64>);

/// The first pieces of a run that fit into one commit, with offsets relative to its start.
fn front(mut stored: Stored) -> Result<Front> {
    stored.sort_by_key(|(_, extents)| extents.first().map(|e| e.offset));
    let start = stored.first().and_then(|(_, extents)| extents.first()).map_or(0, |e| e.offset);
    let mut pieces = Vec::new();
    let mut ids = Vec::new();
    let mut chunks = HashSet::new();
    let mut end = start;
    for (id, extents) in stored {
        if pieces.len() + extents.len() > COMMIT_PIECES_MAX {
            break;
        }
        for extent in extents {
            if extent.offset != end {
                return Err(Error::new(Kind::Internal, "gap in appended data"));
            }
            end = extent.end();
            chunks.insert(extent.chunk.id);
            pieces.push(Piece::Chunk(Extent { offset: extent.offset - start, ..extent }));
        }
        ids.push(id);
    }
    if pieces.is_empty() {
        return Err(Error::new(Kind::Internal, "no appended data was stored"));
    }
    Ok((pieces, ids, chunks, start..end))
}
