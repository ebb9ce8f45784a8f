//! Nodes that read the same file at once pass its cells on to each other
//! (docs/adr/0014-readers-pass-cells-on.md).
//!
//! ```text
//! reader   asks the holder of a shard for a cell
//! holder   sends it to the first readers, and names one of them to each further one
//! reader   asks that node, which waits until it has received the cell itself
//! ```
//!
//! So the readers of a cell form a tree, which [`CellReaders`] builds. Each cell has another one. It enters each
//! failure domain, such as a rack, only once. A reader of a whole chunk asks once for the sources of all its
//! cells, see [`plans`].

pub(crate) mod plans;
pub(crate) mod readers;

pub use readers::{CellReaders, CellWindow, NodeInDomain};

use crate::format::shard::ShardKey;
use crate::local::pool::IoPool;
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::limits::{BULK_FROM, CELL, Tuning};
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::{Answer, Clock, Fetched, LocalFile, MonotonicTime, Service};
use hfcache_base::{ChunkId, Error, Kind, NodeId, Result, versioned, wire};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// Most cells to remember.
const CELLS_MAX: usize = 16_384;
/// How long to wait for a cell that is on its way here. Less than the timeout of a call.
pub const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(4);
/// How long after a cell was passed on, in either direction, others count as reading along.
pub const SHARING: Duration = Duration::from_secs(5);

versioned!(6: CellId);

/// A cell of a chunk, counted from its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CellId {
    pub chunk: ChunkId,
    pub number: u32,
}

impl CellId {
    /// The cell in this row of a shard; `None` for parity.
    pub fn of_shard(key: ShardKey, row: u32) -> Option<Self> {
        let at = u32::from(key.index.0);
        let number = row.checked_mul(u32::from(key.data))?.checked_add(at)?;
        (key.index.0 < key.data).then_some(Self { chunk: key.chunk, number })
    }

    /// The cell that this range covers, if it is worth passing on.
    fn of_range(chunk: ChunkRef, range: &Range<u32>) -> Option<Self> {
        let is_whole =
            range.start.is_multiple_of(CELL) && (range.len() == CELL as usize || range.end == chunk.len);
        let cell = Self { chunk: chunk.id, number: range.start / CELL };
        (is_whole && (BULK_FROM..=CELL as usize).contains(&range.len())).then_some(cell)
    }
}

/// The cells that a reader has in its memory and in its local files.
#[derive(Default)]
pub struct Received {
    pub plans: plans::ChunkPlans,
    cells: Mutex<Cells>,
    changed: Notify,
    /// When this node last asked another reader for a cell, or was asked for one.
    shared: Mutex<Option<MonotonicTime>>,
    /// When another reader last sent a cell, or asked for one. A holder also names readers that have ended.
    heard: Mutex<Option<MonotonicTime>>,
}

#[derive(Default)]
struct Cells {
    known: BTreeMap<CellId, State>,
    /// The oldest first.
    order: VecDeque<CellId>,
    /// How many were requested so far, and how many when one last found no disk.
    requested: u64,
    last_not_kept: Option<u64>,
}

impl Cells {
    fn insert(&mut self, cell: CellId, state: State) {
        if self.known.insert(cell, state).is_none() {
            self.order.push_back(cell);
        }
        if self.order.len() > CELLS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.known.remove(&oldest);
        }
    }
}

enum State {
    /// At this time, a holder was told that this node reads the whole chunk.
    Promised(MonotonicTime),
    /// On its way from the holder, as far as is known.
    Requested,
    /// The holder has named another reader.
    PassedOn,
    /// The cell has arrived, with this checksum.
    Verified(u32),
    /// The checksum is from when it arrived, so that later damage shows.
    Here(Place, Option<u32>),
}

#[derive(Clone)]
enum Place {
    Memory(Weak<Fetched>),
    File(Weak<dyn LocalFile>, Range<u64>),
}

/// A cell that stays where it is until it was sent.
enum Sendable {
    Memory(Bytes),
    File(Arc<dyn LocalFile>, Range<u64>),
}

impl Place {
    fn hold(&self) -> Option<Sendable> {
        Some(match self {
            Self::Memory(cell) => Sendable::Memory(cell.upgrade()?.data.clone()),
            Self::File(file, range) => Sendable::File(file.upgrade()?, range.clone()),
        })
    }
}

impl Received {
    /// Records that another reader is going to send this cell.
    pub fn expect_from_reader(&self, cell: CellId, now: MonotonicTime) {
        *self.shared.lock() = Some(now);
        if let Some(state @ State::Requested) = self.cells.lock().known.get_mut(&cell) {
            *state = State::PassedOn;
        }
    }

    pub fn comes_from_reader(&self, cell: CellId) -> bool {
        matches!(self.cells.lock().known.get(&cell), Some(State::PassedOn))
    }

    /// See [`hfcache_base::seam::Chunks::is_sharing`].
    pub fn is_sharing(&self, now: MonotonicTime) -> bool {
        self.shared.lock().is_some_and(|last| now.since(last) < SHARING)
    }

    /// Records that another reader has sent a cell, or asks for one.
    pub fn note_reader(&self, now: MonotonicTime) {
        *self.heard.lock() = Some(now);
    }

    /// Like [`Self::is_sharing`], but another reader has shown itself.
    pub fn has_heard_reader(&self, now: MonotonicTime) -> bool {
        self.heard.lock().is_some_and(|last| now.since(last) < SHARING)
    }

    /// A range of a chunk is about to be fetched.
    pub fn expect(&self, chunk: ChunkRef, range: &Range<u32>) {
        let Some(cell) = CellId::of_range(chunk, range) else { return };
        let mut cells = self.cells.lock();
        cells.requested += 1;
        cells.insert(cell, State::Requested);
    }

    /// The cells that this node can pass on from memory; `None` if the recent ones have all gone to a disk.
    pub fn window(&self) -> Option<CellWindow> {
        let Cells { requested, last_not_kept, .. } = *self.cells.lock();
        let kept = Tuning::get().passed_on_from_memory() as u32;
        (requested - last_not_kept? < kept.into()).then_some(CellWindow { requested, kept })
    }

    /// Lets others ask for the cells of this chunk before this node has requested them.
    pub fn promise(&self, chunk: ChunkRef, now: MonotonicTime) {
        let mut cells = self.cells.lock();
        for cell in (0..chunk.len.div_ceil(CELL)).map(|number| CellId { chunk: chunk.id, number }) {
            if !cells.known.contains_key(&cell) {
                cells.insert(cell, State::Promised(now));
            }
        }
    }

    pub fn verified(&self, chunk: ChunkRef, range: &Range<u32>, fetched: &Fetched) {
        if let Some(cell) = CellId::of_range(chunk, range) {
            let crc = fetched.crc.unwrap_or_else(|| crc32c::crc32c(&fetched.data));
            self.cells.lock().insert(cell, State::Verified(crc));
        }
    }

    /// Records that a cell is not coming.
    pub fn failed(&self, chunk: ChunkRef, range: &Range<u32>) {
        if let Some(cell) = CellId::of_range(chunk, range) {
            self.cells.lock().known.remove(&cell);
            self.changed.notify_waiters();
        }
    }

    /// Records that a cell is in memory, until its owner drops it.
    pub fn in_memory(&self, chunk: ChunkRef, range: &Range<u32>, cell: &Arc<Fetched>) {
        self.is_at(chunk, range, Place::Memory(Arc::downgrade(cell)));
    }

    /// Records that a cell is in a local file now, at this offset.
    pub fn arrived(&self, chunk: ChunkRef, range: &Range<u32>, file: &Arc<dyn LocalFile>, at: u64) {
        self.is_at(chunk, range, Place::File(Arc::downgrade(file), at..at + range.len() as u64));
    }

    /// Records that a cell will not be in a local file.
    pub fn not_kept(&self, chunk: ChunkRef, range: &Range<u32>) {
        let Some(cell) = CellId::of_range(chunk, range) else { return };
        let mut cells = self.cells.lock();
        if matches!(cells.known.get(&cell), Some(State::Here(..))) {
            cells.last_not_kept = Some(cells.requested);
        } else {
            drop(cells);
            self.failed(chunk, range);
        }
    }

    fn is_at(&self, chunk: ChunkRef, range: &Range<u32>, place: Place) {
        if let Some(cell) = CellId::of_range(chunk, range)
            && let Some(known) = self.cells.lock().known.get_mut(&cell)
        {
            let crc =
                if let State::Verified(crc) | State::Here(_, Some(crc)) = known { Some(*crc) } else { None };
            *known = State::Here(place, crc);
        }
        self.changed.notify_waiters();
    }

    /// Waits for a cell that is on its way. Returns it with its checksum.
    async fn find(&self, cell: CellId, now: MonotonicTime) -> Option<(Sendable, Option<u32>)> {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            match self.cells.lock().known.get(&cell)? {
                State::Here(place, crc) => return Some((place.hold()?, *crc)),
                // The program has stopped reading.
                State::Promised(at) if now.since(*at) >= ARRIVAL_TIMEOUT => return None,
                _ => {}
            }
            changed.await;
        }
    }
}

/// Sends cells to other readers.
pub struct PassOn {
    pub received: Arc<Received>,
    pub pool: Arc<IoPool>,
    pub clock: Arc<dyn Clock>,
}

#[async_trait]
impl Service for PassOn {
    async fn serve(&self, from: NodeId, head: Bytes, _: Bytes) -> Result<Answer> {
        let cell: CellId = wire::decode(&head).map_err(|e| e.context(format!("read request from {from}")))?;
        *self.received.shared.lock() = Some(self.clock.now());
        self.received.note_reader(self.clock.now());
        let gone = || Error::new(Kind::NotFound, "this cell is not here");
        let (found, crc) = tokio::select! {
            found = self.received.find(cell, self.clock.now()) => found.ok_or_else(gone)?,
            () = self.clock.sleep(ARRIVAL_TIMEOUT) => return Err(gone()),
        };
        // The caller compares the bytes with this checksum, unless it has one from the holder.
        let head = Bytes::from_iter(crc.into_iter().flat_map(u32::to_le_bytes));
        let body = match found {
            Sendable::Memory(bytes) => bytes,
            Sendable::File(file, range) if file.missing(range.clone()).is_empty() => {
                self.pool.run(move || file.read_bytes(&range)).await?
            }
            Sendable::File(..) => return Err(gone()),
        };
        Ok(Answer { head, body })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CELL_ID: CellId = CellId { chunk: ChunkId(7), number: 3 };

    #[test]
    fn cells_are_counted_over_all_data_shards() {
        let key = |index| ShardKey { chunk: ChunkId(7), data: 4, index: hfcache_base::ShardIndex(index) };
        assert_eq!(CellId::of_shard(key(3), 0), Some(CELL_ID));
        assert_eq!(CellId::of_shard(key(1), 2).map(|cell| cell.number), Some(9));
        assert_eq!(CellId::of_shard(key(4), 0), None, "parity");
    }
}
