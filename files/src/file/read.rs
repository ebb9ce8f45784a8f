//! Reads: from the stage, from local copies, and from the shard holders.

use super::OpenFile;
use crate::committed::{Committed, Unstored, neighbours, zeros};
use crate::dirty::{Dirty, Stage, StagingFile};
use crate::env::{CHUNK_TIMEOUT, Env};
use bytes::Bytes;
use hfcache_base::limits::SMALL_COPY_MAX;
use hfcache_base::{Backoff, Error, Kind, Result};
use std::ops::Range;
use std::sync::Arc;
use tracing::instrument;

/// The result of a read: bytes in pieces, in order.
pub struct Data(pub Vec<Bytes>);

impl Data {
    pub fn size(&self) -> u64 {
        self.0.iter().map(|part| part.len() as u64).sum()
    }

    pub fn to_vec(&self) -> Vec<u8> {
        self.0.concat()
    }
}

/// Where the bytes of a read come from.
enum Part {
    /// Written here.
    Stage(Stage, Range<u64>),
    /// Written here and committed, so that it can be fetched if this fails.
    Kept(Arc<StagingFile>, Range<u64>),
    /// Punched here.
    Zero(u64),
    Committed(Range<u64>),
}

/// A planned read. Its committed content does not change while it runs.
struct Plan {
    committed: Arc<Committed>,
    parts: Vec<Part>,
}

impl Plan {
    fn new(file: &OpenFile, offset: u64, size: u32) -> Self {
        let mut state = file.state.lock();
        let committed = Arc::clone(&state.committed);
        let wanted = offset.saturating_add(u64::from(size));
        let end = wanted.min(state.size());
        state.end.was_read |= end < wanted;
        if offset >= end {
            return Self { committed, parts: Vec::new() };
        }
        let all = offset..end;
        let parts = match state.dirty.as_ref() {
            None => vec![Part::Committed(all)],
            Some(dirty) if dirty.append.is_some() && !dirty.is_clean() => {
                appended(dirty, committed.size(), all)
            }
            Some(dirty) => written(dirty, all),
        };
        Self { committed, parts }
    }

    /// Reads only committed bytes, ignoring those written over them.
    fn committed(file: &OpenFile, range: Range<u64>) -> Self {
        let state = file.state.lock();
        let parts = match state.dirty.as_ref() {
            Some(dirty) => below(dirty, range),
            None => vec![Part::Committed(range)],
        };
        Self { committed: Arc::clone(&state.committed), parts }
    }

    /// Whether some of it may have to be fetched.
    fn needs_committed(&self) -> bool {
        self.parts.iter().any(|part| matches!(part, Part::Committed(_)))
    }

    /// The bytes, if all of them are on this node.
    fn read(&self, env: &Env, unstored: &[Unstored]) -> Option<Result<Data>> {
        let none = Unstored::new();
        let mut out: Vec<Bytes> = Vec::new();
        for (i, part) in self.parts.iter().enumerate() {
            let read = match part {
                Part::Stage(stage, range) => stage.read(range).map(|bytes| out.push(bytes)),
                Part::Kept(file, range) => {
                    out.push(file.read(range).ok()?);
                    Ok(())
                }
                Part::Zero(len) => {
                    zeros(*len, &mut out);
                    Ok(())
                }
                Part::Committed(range) => {
                    Ok(self.committed.read_now(env, range, unstored.get(i).unwrap_or(&none), &mut out)?)
                }
            };
            if let Err(e) = read {
                return Some(Err(e));
            }
        }
        Some(Ok(Data(out)))
    }

    /// Fetches what is missing, then reads.
    async fn fetch_and_read(&self, env: &Arc<Env>) -> Result<Data> {
        let fetches = self.parts.iter().map(|part| async move {
            match part {
                Part::Committed(range) => self.committed.ensure(env, range).await,
                Part::Stage(..) | Part::Kept(..) | Part::Zero(_) => Ok(Unstored::new()),
            }
        });
        let unstored = futures::future::try_join_all(fetches).await;
        let unstored = unstored.map_err(|kind| Error::new(kind, "fetch chunk"))?;
        let evicted = || Err(Error::new(Kind::Canceled, "bytes on this node were evicted or damaged"));
        self.read(env, &unstored).unwrap_or_else(evicted)
    }
}

/// A range with positioned writes over the committed bytes.
fn written(dirty: &Dirty, all: Range<u64>) -> Vec<Part> {
    let mut parts = Vec::new();
    let unwritten = |range: Range<u64>, parts: &mut Vec<Part>| {
        let mut at = range.start;
        for hole in dirty.holes.within(&range) {
            parts.extend(below(dirty, at..hole.start));
            parts.push(Part::Zero(hole.end - hole.start));
            at = hole.end;
        }
        parts.extend(below(dirty, at..range.end));
    };
    let mut at = all.start;
    for written in dirty.data.within(&all) {
        unwritten(at..written.start, &mut parts);
        at = written.end;
        parts.push(staged(dirty, written));
    }
    unwritten(at..all.end, &mut parts);
    parts
}

/// A range with dirty bytes appended after the first `size` bytes.
fn appended(dirty: &Dirty, size: u64, all: Range<u64>) -> Vec<Part> {
    let mut parts = below(dirty, all.start..all.end.min(size));
    let start = dirty.data.iter().next().map_or(0, |run| run.start);
    let written = all.start.max(size)..all.end;
    if !written.is_empty() {
        parts.push(staged(dirty, start + (written.start - size)..start + (written.end - size)));
    }
    parts
}

/// Committed bytes, from the stage where it still has them.
fn below(dirty: &Dirty, range: Range<u64>) -> Vec<Part> {
    let mut parts = Vec::new();
    let mut at = range.start;
    if let Stage::File(file) = &dirty.stage
        && !file.has_failed()
    {
        for kept in dirty.kept.within(&range) {
            if at < kept.start {
                parts.push(Part::Committed(at..kept.start));
            }
            at = kept.end;
            parts.push(Part::Kept(Arc::clone(file), kept));
        }
    }
    if at < range.end {
        parts.push(Part::Committed(at..range.end));
    }
    parts
}

fn staged(dirty: &Dirty, range: Range<u64>) -> Part {
    Part::Stage(dirty.stage.share(range.clone()), range)
}

impl OpenFile {
    /// Reads up to `size` bytes, fewer only at the end of the file. Waits for nothing if all of them are on
    /// this node.
    pub(crate) async fn read(
        self: &Arc<Self>,
        offset: u64,
        size: u32,
        with_neighbours: bool,
    ) -> Result<Data> {
        if self.refresh_growth(offset.saturating_add(u64::from(size))) || self.refresh_now() {
            let plan = Plan::new(self, offset, size);
            let now = plan.read(&self.env, &[]);
            if plan.needs_committed() {
                self.read_ahead(&plan.committed, offset, size);
            }
            match now {
                Some(Ok(data)) => return Ok(data),
                None if with_neighbours && offset == 0 && plan.committed.size() <= SMALL_COPY_MAX => {
                    neighbours::missed(&self.env, self.ino)
                }
                // The next attempt reports an error.
                Some(Err(_)) | None => {}
            }
        }
        self.read_slowly(offset, size).await
    }

    fn read_ahead(&self, committed: &Arc<Committed>, offset: u64, size: u32) {
        if committed.content.extents.is_empty() {
            return;
        }
        let mut readahead = self.readahead.lock();
        let end = offset.saturating_add(u64::from(size)).min(committed.size());
        if offset >= end {
            return;
        }
        if let Some(ahead) = readahead.record(offset, end, self.env.chunks.is_sharing()) {
            readahead.reached(&ahead, committed.prefetch(&self.env, &ahead, offset));
        }
    }

    /// Fetches the beginning, for a loader that is about to read it.
    pub(crate) fn expect_reader(&self) {
        let committed = self.committed();
        let mut readahead = self.readahead.lock();
        if let Some(ahead) = readahead.expect(self.env.chunks.is_sharing()) {
            readahead.reached(&ahead, committed.prefetch(&self.env, &ahead, 0));
        }
    }

    #[instrument(level = "debug", skip_all, fields(ino = %self.ino, offset, size))]
    async fn read_slowly(self: &Arc<Self>, offset: u64, size: u32) -> Result<Data> {
        let mut backoff = Backoff::new(self.env.clock.as_ref(), CHUNK_TIMEOUT);
        loop {
            let error = match self.read_once(offset, size).await {
                Ok(data) => return Ok(data),
                Err(e) => e,
            };
            let before = self.committed().version();
            // The chunks may be gone because the file has new content.
            self.stale.mark();
            let changed = self.refresh().await.is_ok() && self.committed().version() != before;
            let again = if changed { !backoff.left().is_zero() } else { backoff.again(&error).await };
            if !again && error.kind() == Kind::NoData {
                return Err(error);
            }
            if !again {
                tracing::error!(ino = %self.ino, offset, size, error = %error, "read file");
                return Err(error);
            }
        }
    }

    async fn read_once(self: &Arc<Self>, offset: u64, size: u32) -> Result<Data> {
        if !self.refresh_growth(offset.saturating_add(u64::from(size))) {
            self.refresh().await?;
        }
        Plan::new(self, offset, size).fetch_and_read(&self.env).await
    }

    /// The committed bytes of a range, and the content they belong to.
    pub(super) async fn read_committed(&self, range: Range<u64>) -> Result<(Arc<Committed>, Vec<u8>)> {
        let plan = Plan::committed(self, range);
        let bytes = plan.fetch_and_read(&self.env).await?.to_vec();
        Ok((plan.committed, bytes))
    }
}
