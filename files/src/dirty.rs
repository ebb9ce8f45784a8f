//! Bytes written here but not committed yet: where they are stored, and which are already on the shard
//! holders.

mod checksums;
mod held;
mod log;
mod stage;
mod staging;

pub(crate) use checksums::split_at_multiples;
pub(crate) use held::Held;
pub(crate) use log::{DirtyRecord, Recovered, WriteInfo, of_last_process, spent_tokens};
pub(crate) use stage::Stage;
pub(crate) use staging::StagingFile;

use checksums::Checksums;
use hfcache_base::interval::IntervalSet;
use hfcache_base::limits::{CHUNK_TARGET, COMMIT_PIECES_MAX};
use hfcache_base::meta::{ChunkRef, Piece, Timestamp};
use hfcache_base::seam::Chunks;
use hfcache_base::{ChunkId, HandoverLog, InodeId, Result};
use log::DirtyLog;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The size of the aligned windows that are each stored as one chunk behind a sequential writer.
pub(crate) const WINDOW: u64 = CHUNK_TARGET as u64;

/// Most ranges that share a chunk, so that a piece always fits into one commit.
const RANGES_MAX: usize = COMMIT_PIECES_MAX / 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PieceState {
    Putting,
    /// Durable but not committed.
    Done(ChunkRef),
}

/// Uncommitted ranges that share a chunk, back to back.
#[derive(Clone, Debug)]
pub(crate) struct PutPiece {
    /// Offsets in the file, sorted.
    pub(crate) ranges: Vec<Range<u64>>,
    pub(crate) state: PieceState,
    /// A commit with it was proposed and may have taken effect.
    pub(crate) tried: bool,
}

/// The commit of appended bytes. Their offset is unknown until it is applied, so it can't simply be repeated.
#[derive(Clone, Default)]
pub(crate) enum AppendCommit {
    #[default]
    None,
    /// Content read now may include the bytes.
    InFlight(Arc<Append>),
    /// The commit may have taken effect, and has to be proposed again unchanged.
    Unknown(Arc<Append>),
}

/// One commit of the front of an appended run.
pub(crate) struct Append {
    pub(crate) token: ChunkId,
    pub(crate) pieces: Vec<Piece>,
    /// Piece numbers.
    pub(crate) ids: Vec<u64>,
    pub(crate) chunks: HashSet<ChunkId>,
    /// Position in the stage.
    pub(crate) run: Range<u64>,
    pub(crate) mtime: Option<Timestamp>,
    /// Version of the content they were appended to.
    pub(crate) version: u64,
}

/// A save in progress. It commits the bytes as they were when it began.
struct Save {
    /// Written since then, so still dirty afterwards.
    rewritten: IntervalSet,
    /// Pieces from this number on belong to the next save.
    next_piece: u64,
}

pub(crate) struct Dirty {
    pub(crate) stage: Stage,
    /// Ranges whose current bytes are in the stage.
    pub(crate) data: IntervalSet,
    /// Punched ranges.
    pub(crate) holes: IntervalSet,
    /// Committed ranges that are still in the stage, where they can be read and written over.
    pub(crate) kept: IntervalSet,
    /// The pieces, by their number.
    pub(crate) pieces: HashMap<u64, PutPiece>,
    /// Start → (end, piece): which ranges belong to which piece.
    owned: BTreeMap<u64, (u64, u64)>,
    save: Option<Save>,
    /// Complete windows to be stored.
    pub(crate) queue: VecDeque<u64>,
    /// Windows rewritten after they were stored: they wait for the next save.
    rewritten: BTreeSet<u64>,
    /// Number of pieces being stored.
    pub(crate) putting: usize,
    /// Whether windows are stored before a save asks for it. Off after a failure, until the next save.
    pub(crate) eager: bool,
    /// The file is at least this long.
    pub(crate) end: u64,
    /// Set if all bytes are to be appended, wherever the end of the file is when they are committed.
    pub(crate) append: Option<AppendCommit>,
    /// Whether the next process has to know about [`Held`] bytes, although it cannot get them.
    pub(crate) must_report_loss: bool,
    handover: DirtyLog,
}

/// Piece numbers are never reused, so that a late put finds its own piece or none.
static NEXT_PIECE: AtomicU64 = AtomicU64::new(1);

impl Dirty {
    pub(crate) fn new(handover: &Arc<HandoverLog>, ino: InodeId) -> Self {
        Self {
            handover: DirtyLog::new(Arc::clone(handover), ino),
            stage: Stage::Memory(Vec::new()),
            data: IntervalSet::default(),
            holes: IntervalSet::default(),
            kept: IntervalSet::default(),
            pieces: HashMap::new(),
            owned: BTreeMap::new(),
            save: None,
            queue: VecDeque::new(),
            rewritten: BTreeSet::new(),
            putting: 0,
            eager: true,
            end: 0,
            append: None,
            must_report_loss: false,
        }
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.data.is_empty() && self.holes.is_empty()
    }

    /// Whether it is clean, and nothing is being stored or saved.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_clean() && self.pieces.is_empty() && self.save.is_none()
    }

    pub(crate) fn is_being_saved(&self) -> bool {
        self.save.is_some()
    }

    /// Whether the committed content may already include appended bytes.
    pub(crate) fn may_be_committed(&self) -> bool {
        matches!(self.append, Some(AppendCommit::InFlight(_) | AppendCommit::Unknown(_)))
    }

    /// Only allowed if it is clean.
    pub(crate) fn replace_stage(&mut self, stage: Stage) {
        self.stage = stage;
        self.kept = IntervalSet::default();
    }

    /// Stores bytes, in memory if the file is not larger than `small`. Returns chunks that are no longer
    /// needed. Nothing changes if the local disk is full or fails. A [`Held`] stage must have admitted them.
    pub(crate) fn write(
        &mut self,
        chunks: &dyn Chunks,
        offset: u64,
        bytes: &[u8],
        small: usize,
        how: WriteInfo,
    ) -> Result<Vec<ChunkId>> {
        let range = offset..offset + bytes.len() as u64;
        let file = match &mut self.stage {
            Stage::Memory(memory) if range.end <= small as u64 => {
                if memory.len() < range.end as usize {
                    memory.resize(range.end as usize, 0);
                }
                memory[offset as usize..range.end as usize].copy_from_slice(bytes);
                self.record_write(&range, how);
                return Ok(self.wrote(range));
            }
            Stage::Memory(memory) => {
                let file = Arc::new(StagingFile::new(chunks.stage()?, Checksums::default()));
                for r in self.data.iter() {
                    file.write(&memory[r.start as usize..r.end as usize], r.start)?;
                }
                self.stage = Stage::File(Arc::clone(&file));
                self.record_move(how.time);
                file
            }
            Stage::File(file) => Arc::clone(file),
            Stage::Held(held) => {
                held.push(bytes);
                if self.must_report_loss {
                    self.record_write(&range, how);
                }
                return Ok(self.wrote(range));
            }
        };
        if let runs @ [first, ..] = &file.split_around(&range)?[..] {
            self.record_overwrite(&range, first.start..runs[runs.len() - 1].end(), how.time);
        }
        if let Err(e) = file.write(bytes, offset) {
            self.record_again(&range, how.time);
            return Err(e);
        }
        self.record_write(&range, how);
        Ok(self.wrote(range))
    }

    fn wrote(&mut self, range: Range<u64>) -> Vec<ChunkId> {
        self.end = self.end.max(range.end);
        self.data.insert(range.clone());
        self.holes.remove(range.clone());
        self.kept.remove(range.clone());
        let unwanted = self.overwritten(&range);
        self.enqueue(&range);
        unwanted
    }

    /// Zeroes a range. Returns chunks that are no longer needed.
    pub(crate) fn punch(&mut self, range: &Range<u64>, time: Timestamp) -> Vec<ChunkId> {
        self.record_punch(range, time);
        self.punch_range(range)
    }

    fn punch_range(&mut self, range: &Range<u64>) -> Vec<ChunkId> {
        self.data.remove(range.clone());
        self.holes.insert(range.clone());
        self.kept.remove(range.clone());
        self.overwritten(range)
    }

    /// Drops everything from `size` on. Not allowed during a save. Returns chunks that are no longer needed.
    pub(crate) fn cut(&mut self, size: u64, time: Timestamp) -> Vec<ChunkId> {
        self.end = self.end.min(size);
        self.data.remove(size..u64::MAX);
        self.holes.remove(size..u64::MAX);
        self.kept.remove(size..u64::MAX);
        self.record_all(time);
        self.drop_pieces(&(size..u64::MAX), 0..u64::MAX)
    }

    fn overwritten(&mut self, range: &Range<u64>) -> Vec<ChunkId> {
        let from = match &mut self.save {
            Some(save) => {
                save.rewritten.insert(range.clone());
                save.next_piece
            }
            None => 0,
        };
        self.drop_pieces(range, from..u64::MAX)
    }

    /// Drops pieces in a range, limited to these piece numbers.
    fn drop_pieces(&mut self, range: &Range<u64>, numbers: Range<u64>) -> Vec<ChunkId> {
        let hit: BTreeSet<u64> = self
            .owned
            .range(..range.end)
            .rev()
            .take_while(|&(_, &(end, _))| end > range.start)
            .map(|(_, &(_, id))| id)
            .filter(|id| numbers.contains(id))
            .collect();
        hit.into_iter().filter_map(|id| self.drop_piece(id)).collect()
    }

    /// Drops a piece; its bytes stay dirty. Returns its chunk if it can never become part of a file.
    pub(crate) fn drop_piece(&mut self, id: u64) -> Option<ChunkId> {
        let piece = self.pieces.remove(&id)?;
        for r in &piece.ranges {
            self.owned.remove(&r.start);
            self.rewritten.insert(r.start / WINDOW);
        }
        match piece.state {
            PieceState::Done(chunk) if !piece.tried => Some(chunk.id),
            PieceState::Done(_) => None,
            // The task that puts it will find it gone and discard the chunk.
            PieceState::Putting => {
                self.putting = self.putting.saturating_sub(1);
                None
            }
        }
    }

    /// Adds a piece that is about to be put. Returns its number.
    pub(crate) fn add_piece(&mut self, ranges: Vec<Range<u64>>) -> u64 {
        let id = NEXT_PIECE.fetch_add(1, Ordering::Relaxed);
        for r in &ranges {
            self.owned.insert(r.start, (r.end, id));
        }
        self.pieces.insert(id, PutPiece { ranges, state: PieceState::Putting, tried: false });
        self.putting += 1;
        id
    }

    /// A piece is stored.
    pub(crate) fn put(&mut self, id: u64, chunk: ChunkRef) {
        if let Some(piece) = self.pieces.get_mut(&id) {
            piece.state = PieceState::Done(chunk);
            self.putting = self.putting.saturating_sub(1);
        }
    }

    /// Queues the windows completed by a write.
    fn enqueue(&mut self, range: &Range<u64>) {
        if !self.eager {
            return;
        }
        for window in range.start / WINDOW..=(range.end - 1) / WINDOW {
            // Only behind the writer: if a write ends inside the window, more will follow.
            if range.end >= (window + 1) * WINDOW
                && self.wants_window(window)
                && !self.queue.contains(&window)
            {
                self.queue.push_back(window);
            }
        }
    }

    fn wants_window(&self, window: u64) -> bool {
        let all = window * WINDOW..(window + 1) * WINDOW;
        !self.rewritten.contains(&window) && self.data.contains(&all) && self.unowned(&all) == [all]
    }

    /// Turns the next queued window into a piece.
    pub(crate) fn next_window(&mut self) -> Option<u64> {
        if !self.eager {
            return None;
        }
        while let Some(window) = self.queue.pop_front() {
            if self.wants_window(window) {
                let all = window * WINDOW..(window + 1) * WINDOW;
                return Some(self.add_piece(Vec::from([all])));
            }
        }
        None
    }

    /// Parts of a range that belong to no piece.
    fn unowned(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let mut taken = IntervalSet::default();
        for (&start, &(end, _)) in self.owned.range(..range.end).rev() {
            if end <= range.start {
                break;
            }
            taken.insert(start..end);
        }
        taken.gaps(range)
    }

    /// The start of the last window, if the written bytes end inside it.
    pub(crate) fn open_window(&self) -> Option<u64> {
        let end = self.data.end();
        (self.holes.is_empty() && !end.is_multiple_of(WINDOW)).then_some(end - end % WINDOW)
    }

    pub(crate) fn pieces_before(&self, limit: u64) -> Vec<u64> {
        let before = self.pieces.iter().filter(|(_, piece)| piece.ranges.iter().any(|r| r.start < limit));
        before.map(|(id, _)| *id).collect()
    }

    /// Dirty ranges before `limit` that belong to no piece, in groups of at most one chunk. They are split at
    /// window boundaries; small ones share a chunk.
    pub(crate) fn unstored_ranges(&self, limit: u64) -> Vec<Vec<Range<u64>>> {
        let mut groups = Vec::new();
        let mut group: Vec<Range<u64>> = Vec::new();
        let mut bytes = 0;
        for run in self.data.within(&(0..limit)) {
            for free in self.unowned(&run) {
                let mut at = free.start;
                while at < free.end {
                    let end = free.end.min((at / WINDOW + 1) * WINDOW);
                    if (bytes + (end - at) > WINDOW || group.len() == RANGES_MAX) && !group.is_empty() {
                        groups.push(std::mem::take(&mut group));
                        bytes = 0;
                    }
                    bytes += end - at;
                    group.push(at..end);
                    at = end;
                }
            }
        }
        if !group.is_empty() {
            groups.push(group);
        }
        groups
    }

    /// Starts a save: later writes are not part of it.
    pub(crate) fn begin_save(&mut self) {
        self.save = Some(Save { rewritten: IntervalSet::default(), next_piece: u64::MAX });
    }

    /// The current save commits the existing pieces; later ones belong to the next.
    pub(crate) fn close_save(&mut self) {
        if let Some(save) = &mut self.save {
            save.next_piece = NEXT_PIECE.load(Ordering::Relaxed);
        }
    }

    /// The parts of a range that were not written since the current save began.
    fn unchanged(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        match &self.save {
            Some(save) => save.rewritten.gaps(range),
            None => vec![range.clone()],
        }
    }

    /// Records that these pieces are about to be committed.
    pub(crate) fn try_commit(&mut self, pieces: &[u64]) {
        for id in pieces {
            if let Some(piece) = self.pieces.get_mut(id) {
                piece.tried = true;
            }
        }
    }

    /// Records that pieces and holes are committed. What was not written since becomes clean.
    pub(crate) fn committed(&mut self, pieces: &[u64], holes: &[Range<u64>]) {
        for id in pieces {
            if let Some(piece) = self.pieces.remove(id) {
                for r in piece.ranges {
                    self.owned.remove(&r.start);
                    self.unchanged(&r).into_iter().for_each(|clean| self.data.remove(clean));
                }
            }
        }
        for hole in holes {
            self.unchanged(hole).into_iter().for_each(|clean| self.holes.remove(clean));
        }
    }

    /// The first `pieces` of an appended run, up to `end`, are committed.
    pub(crate) fn appended(&mut self, pieces: &[u64], end: u64, time: Timestamp) {
        for id in pieces {
            if let Some(piece) = self.pieces.remove(id) {
                for r in piece.ranges {
                    self.owned.remove(&r.start);
                }
            }
        }
        self.data.remove(0..end);
        self.record_all(time);
    }

    /// Appended bytes up to `end` are about to be committed with this token.
    pub(crate) fn appending(&mut self, token: ChunkId, end: u64) {
        self.handover.appending(token, end);
    }

    /// Records that bytes are committed in the inode. What was not written since becomes clean.
    pub(crate) fn committed_inline(&mut self, data: &IntervalSet) {
        for r in data.iter() {
            self.unchanged(&r).into_iter().for_each(|clean| self.data.remove(clean));
        }
    }

    /// Ends a save and drops pieces that were overwritten meanwhile. Returns chunks that are no longer
    /// needed.
    pub(crate) fn end_save(&mut self, time: Timestamp) -> Vec<ChunkId> {
        let save = self.save.take();
        self.record_all(time);
        if let Stage::Held(held) = &mut self.stage {
            held.free_before(self.data.iter().next().map_or(u64::MAX, |first| first.start));
        }
        self.rewritten.clear();
        // Any size beyond that is committed.
        self.end = self.data.end().max(self.holes.end());
        self.eager = true;
        let Some(Save { rewritten, next_piece }) = save else { return Vec::new() };
        rewritten.iter().flat_map(|r| self.drop_pieces(&r, 0..next_piece)).collect()
    }

    /// Remembers committed bytes that are still in the stage, unless rewritten since.
    pub(crate) fn keep(&mut self, ranges: &IntervalSet) {
        if let Stage::File(_) = self.stage {
            for range in ranges.iter() {
                self.unchanged(&range).into_iter().for_each(|kept| self.kept.insert(kept));
            }
        }
    }

    /// Resets the state once everything is committed. Returns whether the stage still has bytes worth
    /// reading.
    pub(crate) fn finish(&mut self) -> bool {
        self.append = None;
        self.end = 0;
        self.queue.clear();
        !self.kept.is_empty()
    }

    /// Gives up the unsaved bytes for good. Returns the chunks that are no longer needed.
    pub(crate) fn give_up(&mut self) -> Vec<ChunkId> {
        self.handover.clear();
        self.abandon()
    }

    /// Drops all pieces. Returns the chunks that can never become part of a file.
    pub(crate) fn abandon(&mut self) -> Vec<ChunkId> {
        let ids: Vec<u64> = self.pieces.keys().copied().collect();
        ids.into_iter().filter_map(|id| self.drop_piece(id)).collect()
    }
}
