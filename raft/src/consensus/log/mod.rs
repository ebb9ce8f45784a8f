//! The Raft log, in its own redb file, because redb allows one writer per file.
//!
//! ```text
//! table "log":    index: u64          →  wire::encode(EntryRecord)
//! table "meta":   "format"            →  [FORMAT]
//!                 "vote"              →  wire::encode(VoteRecord)
//!                 "committed"         →  wire::encode(LogIdRecord), written along with the next write
//!                 "purged"            →  wire::encode(LogIdRecord); rows up to it may not be deleted yet
//!                 "bytes"             →  wire::encode(u64): total size of all rows
//!                 "commits"           →  wire::encode(u64): commits with a vote or a change of entries
//!                 "witness"           →  wire::encode(RollbackRecord), written along with the next write
//! ```
//!
//! A single thread writes. It drains its queue, puts everything into one transaction, syncs once and only
//! then reports completion. The newest entries are also kept in memory, so that they can be read as soon as
//! they are accepted, and replication and apply do not read them back from disk. Purged rows are deleted in
//! small steps, so that appends do not have to wait.
//!
//! A *checkpoint* is a commit after which the file opens at once. It takes a second sync, so it is only made
//! when the log is quiet.

pub(crate) mod records;
pub(crate) mod sizes;
pub(crate) mod trim;
pub(crate) mod writer;

use super::machine::database::{DatabaseFile, commit_for_restart, open_database};
use super::types::{Entry, LogId, Types, Vote};
use crate::kv::on_disk::failed;
use futures::{Stream, stream};
use hfcache_base::seam::{Clock, Disk};
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{Error, Kind, Result, blocking};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{LogIdOptionExt, OptionalSend};
use parking_lot::Mutex;
use records::{EntryRecord, LogIdRecord, RollbackRecord, VoteRecord};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use sizes::{LogRetention, LogSizes};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use writer::{Job, Writer};

const LOG: TableDefinition<'static, u64, &'static [u8]> = TableDefinition::new("log");
const META: TableDefinition<'static, &'static str, &'static [u8]> = TableDefinition::new("meta");
/// Layout version of the file.
const FORMAT: u8 = 3;
/// Small, because only nodes that fell behind need old entries from disk.
const CACHE_BYTES: usize = 2 << 20;
/// Newest entries kept in memory.
const TAIL_ENTRIES: usize = 8_192;
/// Bytes of newest entries kept in memory.
const TAIL_BYTES: usize = 2 << 20;
/// Most writes waiting for the writer thread.
const QUEUE: usize = 1_024;
/// A checkpoint is made when nothing was written for this long.
const QUIET: Duration = Duration::from_millis(500);
/// Most bytes of entries per replication request; well below the largest call.
pub(crate) const READ_BYTES: usize = 2 << 20;

/// What readers see; may be ahead of the disk.
struct Memory {
    vote: Option<Vote>,
    committed: Option<LogId>,
    committed_changed: bool,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// Index of the oldest entry, if any.
    first: u64,
    /// Newest entries and their encoded size, without gaps.
    tail: VecDeque<(Entry, usize)>,
    tail_bytes: usize,
    /// Entries up to this index are on disk.
    durable: u64,
    sizes: LogSizes,
    /// Commits on disk with a vote or a change of entries.
    commits: u64,
    rollback_record: RollbackRecord,
    rollback_record_changed: bool,
}

impl Memory {
    /// The first index that can be read.
    fn start(&self) -> u64 {
        self.first.max(self.purged.next_index())
    }

    fn first_in_tail(&self) -> Option<u64> {
        self.tail.front().map(|(entry, _)| entry.index())
    }

    fn push(&mut self, entry: Entry, size: usize) {
        if self.last == self.purged {
            self.first = entry.index();
        }
        self.last = Some(entry.log_id);
        self.sizes.push(entry.index(), size as u64);
        self.tail.push_back((entry, size));
        self.tail_bytes += size;
    }

    /// Drops old entries that are on disk.
    fn trim(&mut self) {
        while self.tail.len() > TAIL_ENTRIES || self.tail_bytes > TAIL_BYTES {
            match self.tail.front() {
                Some((entry, size)) if entry.index() <= self.durable => {
                    self.tail_bytes -= size;
                    self.tail.pop_front();
                }
                _ => break,
            }
        }
    }

    fn truncate(&mut self, from: u64) {
        self.sizes.truncate(from);
        while self.tail.back().is_some_and(|(entry, _)| entry.index() >= from) {
            if let Some((_, size)) = self.tail.pop_back() {
                self.tail_bytes -= size;
            }
        }
    }

    fn purge(&mut self, purged: LogId) {
        self.sizes.purge(purged.index);
        while self.tail.front().is_some_and(|(entry, _)| entry.index() <= purged.index) {
            if let Some((_, size)) = self.tail.pop_front() {
                self.tail_bytes -= size;
            }
        }
        self.purged = Some(purged);
        if self.last.is_none_or(|last| last.index <= purged.index) {
            self.last = Some(purged);
        }
    }
}

#[derive(Clone)]
pub struct LogStore {
    db: Arc<Database>,
    file: Arc<DatabaseFile>,
    memory: Arc<Mutex<Memory>>,
    jobs: mpsc::Sender<Job>,
    /// Signalled when the log can be trimmed.
    long: Arc<Notify>,
    /// Signalled when a checkpoint is needed.
    changed: watch::Sender<()>,
}

impl LogStore {
    /// Opens or creates a log and starts its writer thread, which ends when the last clone is dropped.
    /// [`Kind::Busy`] if another process has it open.
    pub fn open(disk: &Arc<dyn Disk>, path: &Path, keep: LogRetention) -> Result<Self> {
        let (db, file) = open_database(disk, path, CACHE_BYTES)?;
        let (memory, bytes) =
            load(&db, keep).map_err(|e| e.context(format!("open log {}", path.display())))?;
        let db = Arc::new(db);
        let memory = Arc::new(Mutex::new(memory));
        let (jobs, queue) = mpsc::channel(QUEUE);
        let changed = watch::Sender::new(());
        let mut writer =
            Writer { db: db.clone(), memory: memory.clone(), changed: changed.clone(), purging: true, bytes };
        blocking::start("raft-log", async move { writer.run(queue).await })?;
        Ok(Self { db, file, memory, jobs, long: Arc::default(), changed })
    }

    pub(crate) fn file(&self) -> Arc<DatabaseFile> {
        self.file.clone()
    }

    /// Makes everything durable, and lets the next start skip reading the file unless more is written.
    pub async fn checkpoint(&self) -> Result<()> {
        self.write(|done| Job::Checkpoint { done }).await.map_err(Error::io)
    }

    /// Makes a checkpoint after each series of writes, until the log fails.
    pub async fn checkpoint_when_quiet(self, clock: Arc<dyn Clock>) {
        let mut changed = self.changed.subscribe();
        loop {
            changed.mark_unchanged();
            clock.sleep(QUIET).await;
            let is_quiet = !changed.has_changed().unwrap_or(false);
            if is_quiet && (self.checkpoint().await.is_err() || changed.changed().await.is_err()) {
                return;
            }
        }
    }

    /// Waits until the log can be trimmed; returns the last entry to remove.
    pub async fn surplus(&self) -> u64 {
        loop {
            if let Some(upto) = self.memory.lock().sizes.surplus() {
                return upto;
            }
            self.long.notified().await;
        }
    }

    /// The size of the entries that were not purged.
    pub fn bytes(&self) -> u64 {
        self.memory.lock().sizes.bytes()
    }

    /// Whether nothing was ever written. A node that may have voted must be careful after a restart.
    pub fn is_pristine(&self) -> bool {
        let memory = self.memory.lock();
        memory.vote.is_none() && memory.last.is_none()
    }

    /// The vote and the last entry.
    pub(crate) fn newest(&self) -> (Option<Vote>, Option<LogId>) {
        let memory = self.memory.lock();
        (memory.vote, memory.last)
    }

    /// Grows with each promise of this node, so an old copy of the file has a smaller one.
    pub(crate) fn count(&self) -> u64 {
        let memory = self.memory.lock();
        memory.commits.saturating_add(memory.rollback_record.skipped)
    }

    /// Whether this is known to be an old copy, and has not caught up.
    pub(crate) fn has_forgotten(&self) -> bool {
        self.memory.lock().rollback_record.forgotten.is_some()
    }

    /// The change is durable with the next write or checkpoint.
    pub(crate) fn change_rollback_record(&self, change: impl FnOnce(&mut RollbackRecord)) {
        let mut memory = self.memory.lock();
        let before = memory.rollback_record.clone();
        change(&mut memory.rollback_record);
        if memory.rollback_record != before {
            memory.rollback_record_changed = true;
            self.changed.send_replace(());
        }
    }

    /// Lowers the limit while the disk is short of space.
    pub fn keep_at_most(&self, bytes: u64) {
        let mut memory = self.memory.lock();
        memory.sizes.keep_at_most(bytes);
        if memory.sizes.surplus().is_some() {
            self.long.notify_one();
        }
    }

    async fn write(&self, job: impl FnOnce(oneshot::Sender<io::Result<()>>) -> Job) -> Result<(), io::Error> {
        let (done, wait) = oneshot::channel();
        self.jobs.send(job(done)).await.map_err(|_| stopped())?;
        wait.await.map_err(|_| stopped())?
    }

    /// Like [`LogStore::read`], but begins with the oldest entry if `from` was purged.
    fn read_remaining(&self, mut from: u64, to: u64, bytes: usize) -> Result<Vec<Entry>> {
        loop {
            let entries = self.read(from, to, bytes)?;
            let start = self.memory.lock().start();
            if !entries.is_empty() || start <= from {
                return Ok(entries);
            }
            from = start;
        }
    }

    /// Entries `[from, to)` as far as they exist: at least one, then up to about `bytes`. None at all if
    /// `from` was purged, because later ones would be taken for its successors.
    pub(crate) fn read(&self, from: u64, to: u64, bytes: usize) -> Result<Vec<Entry>> {
        // Memory first: entries are on disk before they are dropped from memory.
        let (split, tail) = {
            let memory = self.memory.lock();
            let to = to.min(memory.last.next_index());
            if from >= to || from < memory.start() {
                return Ok(Vec::new());
            }
            let split = memory.first_in_tail().unwrap_or(to).clamp(from, to);
            let skip = memory.first_in_tail().map_or(0, |first| from.saturating_sub(first) as usize);
            let mut size = 0;
            let mut tail = Vec::new();
            for (entry, len) in memory.tail.iter().skip(skip).take((to - split) as usize) {
                if size > 0 && size + len > bytes {
                    break;
                }
                size += len;
                tail.push(entry.clone());
            }
            (split, tail)
        };
        if from == split {
            return Ok(tail);
        }
        let mut entries = Vec::new();
        let mut size = 0;
        let txn = self.db.begin_read().map_err(failed)?;
        let rows = txn.open_table(LOG).map_err(failed)?;
        for row in rows.range(from..split).map_err(failed)? {
            let (index, value) = row.map_err(failed)?;
            if index.value() != from + entries.len() as u64 {
                break;
            }
            let len = value.value().len();
            if size > 0 && size + len > bytes {
                return Ok(entries);
            }
            size += len;
            entries.push(wire::decode::<EntryRecord>(value.value())?.into());
        }
        if from + entries.len() as u64 == split {
            if bytes == usize::MAX {
                entries.extend(tail);
            }
            return Ok(entries);
        }
        // The start may have been purged in the meantime; anything else is a gap.
        if from < self.memory.lock().start() {
            return Ok(Vec::new());
        }
        Err(missing(from + entries.len() as u64))
    }
}

pub(crate) fn missing(index: u64) -> Error {
    Error::new(Kind::Corrupt, format!("log entry {index} is missing"))
}

fn stopped() -> io::Error {
    io::Error::other("log writer has stopped")
}

/// Returns the initial in-memory state and the total size of all rows.
fn load(db: &Database, keep: LogRetention) -> Result<(Memory, u64)> {
    let txn = db.begin_write().map_err(failed)?;
    let mut memory = Memory {
        vote: None,
        committed: None,
        committed_changed: false,
        purged: None,
        last: None,
        first: 0,
        tail: VecDeque::new(),
        tail_bytes: 0,
        durable: 0,
        sizes: LogSizes::new(keep, 0, 0, 0),
        commits: 0,
        rollback_record: RollbackRecord::default(),
        rollback_record_changed: false,
    };
    let bytes;
    {
        let mut meta = txn.open_table(META).map_err(failed)?;
        let log = txn.open_table(LOG).map_err(failed)?;
        let format = meta.get("format").map_err(failed)?.map(|v| v.value().to_vec());
        match format.as_deref() {
            None => {
                meta.insert("format", [FORMAT].as_slice()).map_err(failed)?;
            }
            Some([FORMAT]) => {}
            Some(other) => {
                return Err(Error::new(
                    Kind::Version,
                    format!("log layout {other:?}; this program supports {FORMAT}"),
                ));
            }
        }
        memory.vote = decoded::<VoteRecord>(&meta, "vote")?.map(Into::into);
        memory.committed = decoded::<LogIdRecord>(&meta, "committed")?.map(Into::into);
        memory.purged = decoded::<LogIdRecord>(&meta, "purged")?.map(Into::into);
        memory.last = memory.purged;
        memory.commits = decoded(&meta, "commits")?.unwrap_or(0);
        memory.rollback_record = decoded(&meta, "witness")?.unwrap_or_default();
        bytes = decoded(&meta, "bytes")?.unwrap_or(0);
        if let Some((index, value)) = log.last().map_err(failed)?
            && index.value() >= memory.purged.next_index()
        {
            memory.last = Some(Entry::from(wire::decode::<EntryRecord>(value.value())?).log_id);
            memory.durable = index.value();
            let first = log.range(memory.purged.next_index()..).map_err(failed)?.next();
            memory.first = first.transpose().map_err(failed)?.map_or(0, |(index, _)| index.value());
            let entries = (memory.durable + 1).saturating_sub(memory.first);
            memory.sizes = LogSizes::new(keep, memory.durable, entries, bytes);
        }
    }
    commit_for_restart(txn)?;
    Ok((memory, bytes))
}

fn decoded<T: Versioned>(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    key: &str,
) -> Result<Option<T>> {
    let value = meta.get(key).map_err(failed)?;
    value.map(|v| wire::decode(v.value())).transpose()
}

fn span(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(n) => *n,
        Bound::Excluded(n) => n.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(n) => n.saturating_add(1),
        Bound::Excluded(n) => *n,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<Types> for LogStore {
    /// openraft wants what is left of the range, and checks the indexes where they matter.
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (from, to) = span(&range);
        self.read_remaining(from, to, usize::MAX).map_err(io::Error::other)
    }

    /// Reads entries to apply. Fails if the first is missing, because openraft does not check that they begin
    /// where it asked.
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend {
        let (from, to) = span(&range);
        let (entries, error) = match self.read(from, to, usize::MAX) {
            Ok(entries) if entries.is_empty() && from < to => (entries, Some(missing(from))),
            Ok(entries) => (entries, None),
            Err(e) => (Vec::new(), Some(e)),
        };
        stream::iter(entries.into_iter().map(Ok).chain(error.map(|e| Err(io::Error::other(e)))))
    }

    /// Reads entries to send. If there are none, openraft sends a heartbeat, whereas an error would stop it.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end, READ_BYTES).map_err(io::Error::other)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.memory.lock().vote)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let memory = self.memory.lock();
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id: memory.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let encoded = wire::encode(&VoteRecord::from(*vote));
        self.write(|done| Job::Vote { vote: encoded, done }).await?;
        self.memory.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let mut memory = self.memory.lock();
        memory.committed = committed;
        memory.committed_changed = true;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.memory.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, done: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<(Entry, Vec<u8>)> = entries
            .into_iter()
            .map(|entry| {
                let bytes = wire::encode_large(&EntryRecord::from(&entry));
                (entry, bytes)
            })
            .collect();
        let mut rows = Vec::with_capacity(entries.len());
        {
            let mut memory = self.memory.lock();
            for (entry, bytes) in entries {
                rows.push((entry.index(), bytes));
                let size = rows.last().map_or(0, |(_, bytes)| bytes.len());
                memory.push(entry, size);
            }
            if memory.sizes.surplus().is_some() {
                self.long.notify_one();
            }
        }
        self.jobs.send(Job::Append { rows, done }).await.map_err(|_| stopped())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let from = last.next_index();
        {
            let mut memory = self.memory.lock();
            memory.truncate(from);
            memory.last = memory.last.min(last).max(memory.purged);
        }
        self.write(|done| Job::Truncate { from, done }).await
    }

    async fn purge(&mut self, purged: LogId) -> Result<(), io::Error> {
        self.memory.lock().purge(purged);
        self.write(|done| Job::Purge { purged, done }).await
    }
}
