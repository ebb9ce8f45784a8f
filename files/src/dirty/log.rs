//! Handover records of dirty bytes, so that the next process of this node can continue with them. They are
//! removed when everything is saved.

use super::{AppendCommit, Dirty, Stage};
use hfcache_base::handover::{Changes, RequestRecord, Topic};
use hfcache_base::limits::{FILE_SIZE_MAX, LATE_BYTES_MAX};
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
        /// If they are only in memory.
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

    fn put(&mut self, record: &DirtyRecord) {
        let mut changes = Changes::default();
        self.add(&mut changes, record);
        self.handover.change(&changes);
    }

    /// Bytes were written. `only_here`: those that are only in memory.
    pub(super) fn wrote(&mut self, range: &Range<u64>, only_here: Option<&[u8]>, how: WriteInfo) {
        let mut changes = Changes::default();
        let Range { start, end } = range.clone();
        let bytes = only_here.map(|bytes| ByteBuf::from(bytes.to_vec()));
        let WriteInfo { append, time, request } = how;
        self.add(&mut changes, &DirtyRecord::Wrote { start, end, bytes, append, time });
        if append && request != 0 {
            // Repeated, they would be appended once more.
            changes.put(Topic::Request, &request.to_be_bytes(), &RequestRecord::Done);
        }
        self.handover.change(&changes);
    }

    pub(super) fn punched(&mut self, range: &Range<u64>, time: Timestamp) {
        self.put(&DirtyRecord::Punched { start: range.start, end: range.end, time });
    }

    pub(super) fn staged(&mut self, stage: &Stage) {
        if let Stage::File(file) = stage
            && let Some(name) = file.name()
        {
            self.put(&DirtyRecord::Staged(name));
        }
    }

    pub(super) fn appending(&mut self, token: ChunkId, end: u64) {
        self.put(&DirtyRecord::Appending { token, end });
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
        let append = self.append.is_some();
        if let Stage::File(file) = &self.stage
            && let Some(name) = file.name()
        {
            self.handover.add(&mut changes, &DirtyRecord::Staged(name));
        }
        for Range { start, end } in self.data.iter() {
            let bytes = match &self.stage {
                Stage::Memory(bytes) => Some(ByteBuf::from(bytes[start as usize..end as usize].to_vec())),
                Stage::File(_) => None,
            };
            self.handover.add(&mut changes, &DirtyRecord::Wrote { start, end, bytes, append, time });
        }
        for Range { start, end } in self.holes.iter() {
            self.handover.add(&mut changes, &DirtyRecord::Punched { start, end, time });
        }
        self.handover.handover.change(&changes);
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
                        if bytes.len() as u64 != end - start || end > LATE_BYTES_MAX as u64 {
                            return Err(malformed());
                        }
                        if memory.len() < end as usize {
                            memory.resize(end as usize, 0);
                        }
                        memory[start as usize..end as usize].copy_from_slice(&bytes);
                    }
                    _ => needs_file = true,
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
        Some(name) => Stage::File(chunks.staged(&name, &dirty.data)?),
        None if needs_file => return Err(malformed()),
        None => Stage::Memory(memory),
    };
    dirty.eager = true;
    dirty.record_all(last);
    Ok(Recovered { dirty, time: last })
}
