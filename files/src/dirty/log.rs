//! Handover records of dirty bytes, so that the next process of this node can continue with them. They are
//! removed when everything is saved.

use super::checksums::{self, Checksums, split_at_multiples};
use super::{AppendCommit, Dirty, Stage, StagingFile};
use hfcache_base::handover::{Changes, RequestRecord, Topic};
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::{FILE_SIZE_MAX, GIB, LATE_BYTES_MAX};
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::{Chunks, MetaView};
use hfcache_base::{ChunkId, Error, HandoverLog, InodeId, Kind, Result, versioned};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

/// One change of the dirty bytes of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DirtyRecord {
    Wrote {
        start: u64,
        end: u64,
        /// The bytes, if they are only in memory. After [`DirtyRecord::Staged`] it has their checksums
        /// instead.
        bytes: Option<ByteBuf>,
        append: bool,
        time: Timestamp,
    },
    Punched {
        start: u64,
        end: u64,
        time: Timestamp,
    },
    /// All bytes are in the local file with this name.
    Staged(String),
    /// Appended bytes up to `end` are being committed with this token.
    Appending {
        token: ChunkId,
        end: u64,
    },
}

versioned!(5: DirtyRecord);

/// A write, apart from its bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteInfo {
    pub(crate) append: bool,
    pub(crate) time: Timestamp,
    /// See [`hfcache_base::seam::Meta::commit_for`].
    pub(crate) request: u64,
}

pub(super) struct DirtyLog {
    handover: Arc<HandoverLog>,
    ino: InodeId,
    next: u32,
}

impl DirtyLog {
    pub(super) fn new(handover: Arc<HandoverLog>, ino: InodeId) -> Self {
        Self { handover, ino, next: 0 }
    }

    fn add(&mut self, changes: &mut Changes, record: &DirtyRecord) {
        let mut key = self.ino.0.to_be_bytes().to_vec();
        key.extend_from_slice(&self.next.to_be_bytes());
        self.next += 1;
        changes.put(Topic::Dirty, &key, record);
    }

    pub(super) fn appending(&mut self, token: ChunkId, end: u64) {
        let mut changes = Changes::default();
        self.add(&mut changes, &DirtyRecord::Appending { token, end });
        self.handover.change(&changes);
    }

    pub(super) fn clear(&mut self) {
        if self.next > 0 {
            self.handover.remove(Topic::Dirty, &self.ino.0.to_be_bytes());
            self.next = 0;
        }
    }
}

impl Dirty {
    /// Writes all records anew, after some bytes were saved or cut off.
    pub(super) fn record_all(&mut self, time: Timestamp) {
        if self.is_clean() {
            return self.handover.clear();
        }
        let mut changes = Changes::default();
        changes.remove(Topic::Dirty, &self.handover.ino.0.to_be_bytes());
        self.add_stage(&mut changes);
        self.add_dirty(&mut changes, &(0..u64::MAX), time);
        for Range { start, end } in self.holes.iter() {
            self.handover.add(&mut changes, &DirtyRecord::Punched { start, end, time });
        }
        self.handover.handover.change(&changes);
    }

    /// Records a write for the next process. Call this when the stage has the bytes, before they count as
    /// dirty.
    pub(super) fn record_write(&mut self, range: &Range<u64>, how: WriteInfo) {
        let WriteInfo { append, time, request } = how;
        let mut changes = self.begin_change();
        self.add_written(&mut changes, range.clone(), append, time);
        if append && request != 0 {
            // Repeated, they would be appended once more.
            changes.put(Topic::Request, &request.to_be_bytes(), &RequestRecord::Done);
        }
        self.handover.handover.change(&changes);
    }

    /// Records a punched hole for the next process. Call this before the range counts as a hole.
    pub(super) fn record_punch(&mut self, range: &Range<u64>, time: Timestamp) {
        let mut changes = self.begin_change();
        self.handover.add(&mut changes, &DirtyRecord::Punched { start: range.start, end: range.end, time });
        self.handover.handover.change(&changes);
    }

    /// The dirty bytes have moved from memory to a staging file.
    pub(super) fn record_move(&mut self, time: Timestamp) {
        if !self.is_clean() {
            let mut changes = Changes::default();
            self.add_stage(&mut changes);
            self.add_dirty(&mut changes, &(0..u64::MAX), time);
            self.handover.handover.change(&changes);
        }
    }

    /// A range of the staging file is about to be overwritten, and the runs in `split` were split for that. If
    /// the process ends meanwhile, the range may have old and new bytes. So it is recorded without checksums.
    pub(super) fn record_overwrite(&mut self, range: &Range<u64>, split: Range<u64>, time: Timestamp) {
        let mut changes = Changes::default();
        self.add_dirty(&mut changes, &(split.start..range.start), time);
        self.add_dirty(&mut changes, &(range.end..split.end), time);
        let append = self.append.is_some();
        for Range { start, end } in self.data.within(range) {
            self.handover.add(&mut changes, &DirtyRecord::Wrote { start, end, bytes: None, append, time });
        }
        self.handover.handover.change(&changes);
    }

    /// Records the dirty bytes of a range with their checksums, after an overwrite has failed.
    pub(super) fn record_again(&mut self, range: &Range<u64>, time: Timestamp) {
        let mut changes = Changes::default();
        self.add_dirty(&mut changes, range, time);
        self.handover.handover.change(&changes);
    }

    fn begin_change(&mut self) -> Changes {
        let mut changes = Changes::default();
        if self.is_clean() {
            self.add_stage(&mut changes);
        }
        changes
    }

    fn add_stage(&mut self, changes: &mut Changes) {
        if let Stage::File(file) = &self.stage
            && let Some(name) = file.name()
        {
            self.handover.add(changes, &DirtyRecord::Staged(name));
        }
    }

    fn add_dirty(&mut self, changes: &mut Changes, range: &Range<u64>, time: Timestamp) {
        if !range.is_empty() {
            for part in self.data.within(range) {
                self.add_written(changes, part, self.append.is_some(), time);
            }
        }
    }

    fn add_written(&mut self, changes: &mut Changes, range: Range<u64>, append: bool, time: Timestamp) {
        // In parts, because the size of a record is limited.
        for Range { start, end } in split_at_multiples(range, GIB) {
            let bytes = match &self.stage {
                Stage::Memory(bytes) => Some(bytes[start as usize..end as usize].to_vec()),
                Stage::File(file) => Some(checksums::encode(&file.runs(&(start..end)))),
                // The next process finds them nowhere, and so fails the handles of this file.
                Stage::Held(_) if self.must_report_loss => None,
                // The writer of a draft begins again at its saved size.
                Stage::Held(_) => return,
            };
            let bytes = bytes.map(ByteBuf::from);
            self.handover.add(changes, &DirtyRecord::Wrote { start, end, bytes, append, time });
        }
    }
}

/// What the last process left for one file.
pub(crate) struct Recovered {
    pub(crate) dirty: Dirty,
    /// Time of the last write.
    pub(crate) time: Timestamp,
}

/// The tokens of those appends of the last process that have taken effect.
pub(crate) fn spent_tokens(handover: &HandoverLog, view: &dyn MetaView) -> Result<BTreeSet<ChunkId>> {
    let mut spent = BTreeSet::new();
    for (_, record) in handover.all(Topic::Dirty)? {
        if let DirtyRecord::Appending { token, .. } = record
            && view.is_spent(token)?
        {
            spent.insert(token);
        }
    }
    Ok(spent)
}

/// All files with dirty bytes of the last process.
pub(crate) fn of_last_process(
    handover: &Arc<HandoverLog>,
    chunks: &dyn Chunks,
    spent: &BTreeSet<ChunkId>,
) -> Result<Vec<(InodeId, Result<Recovered>)>> {
    let mut files: Vec<(InodeId, Vec<DirtyRecord>)> = Vec::new();
    for (key, record) in handover.all::<DirtyRecord>(Topic::Dirty)? {
        let (ino, _) = key.split_first_chunk::<8>().ok_or_else(malformed)?;
        let ino = InodeId(u64::from_be_bytes(*ino));
        match files.last_mut().filter(|(last, _)| *last == ino) {
            Some((_, handover)) => handover.push(record),
            None => files.push((ino, vec![record])),
        }
    }
    Ok(files.into_iter().map(|(ino, left)| (ino, restore(handover, ino, left, chunks, spent))).collect())
}

fn malformed() -> Error {
    Error::new(Kind::Corrupt, "malformed notes")
}

/// The checksums that the records of a file give, one after the other.
#[derive(Default)]
struct RecordedChecksums {
    checksums: Checksums,
    /// Bytes whose record has no checksums, or that were being overwritten.
    unknown: IntervalSet,
}

impl RecordedChecksums {
    /// Bytes of the range that none of the runs has were damaged.
    fn known(&mut self, range: Range<u64>, encoded: &[u8]) -> Result<()> {
        self.checksums.remove(&range);
        self.unknown.remove(range);
        for run in checksums::decode(encoded).ok_or_else(malformed)? {
            self.checksums.insert(run);
            self.unknown.remove(run.range());
        }
        Ok(())
    }

    fn unknown(&mut self, range: Range<u64>) {
        self.checksums.remove(&range);
        self.unknown.insert(range);
    }

    fn open(mut self, chunks: &dyn Chunks, name: &str, dirty: &IntervalSet) -> Result<StagingFile> {
        let mut present = dirty.clone();
        for run in self.checksums.overlapping(&(0..u64::MAX)) {
            if dirty.within(&run.range()).is_empty() {
                // Changes of such a run were not recorded.
                self.checksums.remove(&run.range());
            } else {
                present.insert(run.range());
            }
        }
        let file = StagingFile::new(chunks.staged(name, &present)?, self.checksums);
        for range in self.unknown.iter().flat_map(|range| dirty.within(&range)) {
            file.adopt(range)?;
        }
        Ok(file)
    }
}

fn restore(
    handover: &Arc<HandoverLog>,
    ino: InodeId,
    left: Vec<DirtyRecord>,
    chunks: &dyn Chunks,
    spent: &BTreeSet<ChunkId>,
) -> Result<Recovered> {
    let mut dirty = Dirty::new(handover, ino);
    // What is complete is stored by the next save. Looking for it here could take long if a handover record
    // is wrong.
    dirty.eager = false;
    let mut memory = Vec::new();
    let mut staged = None;
    let mut recorded = RecordedChecksums::default();
    let mut last = Timestamp(0);
    let mut appending = None;
    let mut needs_file = false;
    for record in left {
        match record {
            DirtyRecord::Wrote { start, end, .. } | DirtyRecord::Punched { start, end, .. }
                if start >= end || end > FILE_SIZE_MAX =>
            {
                return Err(malformed());
            }
            DirtyRecord::Wrote { start, end, bytes, append, time } => {
                match bytes {
                    Some(bytes) if staged.is_none() => {
                        recorded.unknown(start..end);
                        if bytes.len() as u64 != end - start || end > LATE_BYTES_MAX as u64 {
                            return Err(malformed());
                        }
                        if memory.len() < end as usize {
                            memory.resize(end as usize, 0);
                        }
                        memory[start as usize..end as usize].copy_from_slice(&bytes);
                    }
                    Some(bytes) => recorded.known(start..end, &bytes)?,
                    None => {
                        recorded.unknown(start..end);
                        needs_file = true;
                    }
                }
                if append {
                    dirty.append.get_or_insert(AppendCommit::None);
                }
                dirty.wrote(start..end);
                last = time;
            }
            DirtyRecord::Punched { start, end, time } => {
                dirty.punch_range(&(start..end));
                last = time;
            }
            DirtyRecord::Staged(name) => staged = Some(name),
            DirtyRecord::Appending { token, end } => appending = Some((token, end)),
        }
    }
    if let Some((token, end)) = appending
        && spent.contains(&token)
    {
        dirty.data.remove(0..end);
    }
    dirty.stage = match staged {
        Some(name) => Stage::File(Arc::new(recorded.open(chunks, &name, &dirty.data)?)),
        None if needs_file => return Err(Error::new(Kind::Io, "they were in no staging file")),
        None => Stage::Memory(memory),
    };
    dirty.eager = true;
    dirty.record_all(last);
    Ok(Recovered { dirty, time: last })
}
