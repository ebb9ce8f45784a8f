//! Writes go to the stage at once. Full windows behind the writer are stored on the shard holders
//! while it continues.

use super::{OpenFile, State};
use crate::dirty::{AppendCommit, Dirty, Stage, WINDOW, WriteInfo, split_at_multiples};
use crate::env::trash::{Growth, ROUNDS_MAX};
use crate::env::{CHUNK_TIMEOUT, log_dirty, puts_per_file};
use hfcache_base::limits::FILE_SIZE_MAX;
use hfcache_base::meta::ChunkRef;
use hfcache_base::{Backoff, Error, Kind, Result, blocking};
use std::ops::Range;
use std::sync::Arc;

/// Most windows that may queue behind those being stored before the writer has to wait.
const QUEUED_MAX: usize = 2;

#[derive(Clone, Copy, Debug)]
pub(crate) enum WriteAt {
    Offset(u64),
    /// An offset in a [draft](crate::WriteFlags::is_draft). A writer that outlives this process must learn that the
    /// bytes in its memory are lost.
    Draft {
        offset: u64,
        must_report_loss: bool,
    },
    /// Wherever the end of the file is; the writer assumes an offset. If an append goes through its cache, the
    /// kernel updates its pages by itself, and may split the append.
    End {
        assumed: u64,
        is_cached: bool,
    },
}

pub(crate) enum Written {
    AsExpected,
    /// Cached pages are wrong: the bytes are at another offset than the writer assumes, or a reader has the
    /// old last page.
    BehindCache,
}

enum Staged {
    Written(Written),
    /// Other bytes have to be saved first.
    AfterSave,
    /// A quota has no space for so many more bytes.
    OverQuota(u64),
    /// The local disk is full, and the staging file has a part of it.
    DiskFull(Error),
}

/// What a task needs to store one piece.
pub(super) struct PutJob {
    id: u64,
    stage: Stage,
    ranges: Vec<Range<u64>>,
}

impl PutJob {
    pub(super) fn new(dirty: &Dirty, id: u64) -> Option<Self> {
        let ranges = dirty.pieces.get(&id)?.ranges.clone();
        let stage = dirty.stage.share(ranges.first()?.start..ranges.last()?.end);
        Some(Self { id, stage, ranges })
    }

    /// A job for bytes that belong to no piece.
    pub(super) fn of(bytes: Vec<u8>) -> Self {
        let ranges = std::iter::once(0..bytes.len() as u64).collect();
        Self { id: 0, stage: Stage::Memory(bytes), ranges }
    }
}

impl State {
    /// Takes windows from the queue that can be stored now.
    fn next_jobs(&mut self) -> Vec<PutJob> {
        let mut jobs = Vec::new();
        if let Some(dirty) = &mut self.dirty {
            while dirty.putting < puts_per_file() {
                let Some(id) = dirty.next_window() else { break };
                jobs.extend(PutJob::new(dirty, id));
            }
        }
        jobs
    }

    fn writer_must_wait(&self) -> bool {
        self.dirty.as_ref().is_some_and(|u| u.eager && u.queue.len() > QUEUED_MAX)
    }

    /// Whether there are dirty bytes of the other kind (positioned or appended). The two are never mixed.
    fn is_dirty_otherwise(&self, append: bool) -> bool {
        self.dirty.as_ref().is_some_and(|u| u.append.is_some() != append && !(append && u.is_idle()))
    }
}

impl OpenFile {
    /// Writes bytes, and waits if the shard holders can't keep up. For `request` see
    /// [`hfcache_base::seam::Meta::commit_for`].
    pub(crate) async fn write(self: &Arc<Self>, at: WriteAt, data: &[u8], request: u64) -> Result<Written> {
        if let WriteAt::Draft { offset, must_report_loss } = at {
            for part in split_at_multiples(offset..offset + data.len() as u64, WINDOW) {
                let bytes = &data[(part.start - offset) as usize..(part.end - offset) as usize];
                self.write_part(WriteAt::Draft { offset: part.start, must_report_loss }, bytes, request)
                    .await?;
            }
            return Ok(Written::AsExpected);
        }
        let WriteAt::End { assumed, is_cached: true } = at else {
            return self.write_part(at, data, request).await;
        };
        let hold = self.hold_saves_for_rest(assumed, data.len() as u64).await;
        let written = self.write_part(at, data, request).await?;
        // This ends the hold of the part before.
        self.state.lock().end.hold = hold;
        Ok(written)
    }

    async fn write_part(self: &Arc<Self>, at: WriteAt, data: &[u8], request: u64) -> Result<Written> {
        let mut rounds = 0;
        let written = loop {
            match self.stage(at, data, request)? {
                Staged::Written(written) => break written,
                Staged::AfterSave => self.save().await?,
                Staged::OverQuota(bytes) => {
                    rounds += 1;
                    if rounds > ROUNDS_MAX || !self.env.make_space(Growth::Bytes(self.ino, bytes)).await {
                        return Err(Kind::Quota.into());
                    }
                }
                Staged::DiskFull(error) => {
                    rounds += 1;
                    if rounds > ROUNDS_MAX || self.link.is_unlinked() {
                        return Err(error);
                    }
                    // Once saved, the staged bytes are only a copy.
                    self.save().await?;
                    let _staging_file = self.state.lock().dirty.take_if(|dirty| dirty.is_idle());
                }
            }
        };
        loop {
            let progress = self.progress.notified();
            tokio::pin!(progress);
            progress.as_mut().enable();
            let (jobs, wait) = {
                let mut state = self.state.lock();
                (state.next_jobs(), state.writer_must_wait())
            };
            self.put_all(jobs);
            if !wait {
                return Ok(written);
            }
            progress.await;
        }
    }

    /// Stores the bytes locally.
    fn stage(&self, at: WriteAt, data: &[u8], request: u64) -> Result<Staged> {
        let len = data.len() as u64;
        let mut state = self.state.lock();
        let append = matches!(at, WriteAt::End { .. });
        if state.is_dirty_otherwise(append) {
            return Ok(Staged::AfterSave);
        }
        if let Some(full) = state.error.take_if(|kind| kind.is_full()) {
            // Tell the writer about a full cluster as soon as possible.
            return Err(full.into());
        }
        let (offset, written) = match at {
            WriteAt::Offset(offset) | WriteAt::Draft { offset, .. } => (offset, Written::AsExpected),
            WriteAt::End { assumed, is_cached } => {
                let end = state.size();
                if end + len > FILE_SIZE_MAX {
                    return Err(Kind::TooLarge.into());
                }
                let has_old_page = std::mem::take(&mut state.end.was_read) && !is_cached;
                let written =
                    if has_old_page || end != assumed { Written::BehindCache } else { Written::AsExpected };
                (state.append_at(), written)
            }
        };
        let obstacle = match self.check_headroom(&mut state, offset..offset + len) {
            Err(growth) => Some(Staged::OverQuota(growth)),
            Ok(()) if self.choose_stage(&mut state, offset, matches!(at, WriteAt::Draft { .. })) => None,
            Ok(()) => Some(Staged::AfterSave),
        };
        if let Some(obstacle) = obstacle {
            // The next attempt has to learn this, too.
            state.end.was_read |= matches!(written, Written::BehindCache);
            return Ok(obstacle);
        }
        let dirty = state.dirty.get_or_insert_with(|| Dirty::new(&self.env.handover, self.ino));
        dirty.must_report_loss |= matches!(at, WriteAt::Draft { must_report_loss: true, .. });
        let small = self.inline_max(offset + len);
        let how = WriteInfo { append, time: self.env.clock.wall(), request };
        let unwanted = match dirty.write(self.env.chunks.as_ref(), offset, data, small, how) {
            Ok(unwanted) => unwanted,
            Err(e) => {
                // A save would let other nodes append between the parts of a split write.
                let can_free = !append && matches!(dirty.stage, Stage::File(_));
                drop(state);
                log_dirty(self.ino, &e, "write staging file");
                return if can_free && e.kind() == Kind::NoSpace { Ok(Staged::DiskFull(e)) } else { Err(e) };
            }
        };
        if append {
            dirty.append.get_or_insert(AppendCommit::None);
            if let Some(hidden) = &mut state.end.hidden {
                *hidden += len;
            }
        }
        self.record_written(&mut state);
        drop(state);
        self.env.forget(unwanted);
        Ok(Staged::Written(written))
    }

    /// Records the time of a write. Call this after any change that has to be saved.
    pub(super) fn record_written(&self, state: &mut State) {
        state.written.get_or_insert_with(|| self.env.clock.now());
        state.mtime = Some(self.env.clock.wall());
    }

    /// Stores pieces in the background.
    pub(super) fn put_all(self: &Arc<Self>, jobs: Vec<PutJob>) {
        for job in jobs {
            let file = Arc::clone(self);
            self.env.runtime.spawn(async move {
                let id = job.id;
                let result = file.put(job).await;
                file.put_done(id, result);
            });
        }
    }

    /// Stores bytes as a new chunk.
    pub(super) async fn put(&self, job: PutJob) -> Result<ChunkRef> {
        let env = &self.env;
        let _mine = self.slots.acquire().await;
        let _all = env.puts.acquire().await;
        let read = blocking::run_in(&env.runtime, move || job.stage.read_chunk(&job.ranges)).await;
        let (data, checksums) = read.map_err(|e| e.context("read staging file"))?;
        let mut backoff = Backoff::new(env.clock.as_ref(), CHUNK_TIMEOUT);
        let mut id = None;
        loop {
            let attempt = async {
                let id = match id {
                    Some(id) => id,
                    None => *id.insert(env.meta.chunk_id().await?),
                };
                env.chunks.put_checked(id, data.clone(), &checksums).await
            };
            match env.within(backoff.left(), attempt).await {
                Err(e) if backoff.again(&e).await => {}
                result => {
                    if result.is_err() {
                        env.forget(id.into_iter().collect());
                    }
                    return result;
                }
            }
        }
    }

    fn put_done(self: &Arc<Self>, id: u64, result: Result<ChunkRef>) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let dirty = state.dirty.as_mut().filter(|u| u.pieces.contains_key(&id));
        let mut unwanted = Vec::new();
        let mut failed = None;
        match (result, dirty) {
            (Ok(chunk), Some(dirty)) => dirty.put(id, chunk),
            (Ok(chunk), None) => unwanted.push(chunk.id),
            (Err(e), dirty) => {
                if let Some(dirty) = dirty {
                    state.put_error = Some(e.kind());
                    // The next save will retry, and report any error.
                    dirty.drop_piece(id);
                    dirty.eager = false;
                    dirty.queue.clear();
                    if !dirty.is_being_saved() && e.kind() == Kind::NoSpace {
                        state.error = Some(Kind::NoSpace);
                    }
                }
                failed = Some(e);
            }
        }
        let jobs = state.next_jobs();
        let is_held = state.dirty.as_ref().is_some_and(|dirty| matches!(dirty.stage, Stage::Held(_)));
        drop(guard);
        match failed {
            Some(error) => log_dirty(self.ino, &error, "store chunk"),
            None if is_held => self.commit_held(),
            None => {}
        }
        self.env.forget(unwanted);
        self.put_all(jobs);
        self.progress.notify_waiters();
    }
}
