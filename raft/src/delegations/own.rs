//! What this node may decide about, and what it has decided since the last journal.

use super::allowance::Allowances;
use super::journal_file::JournalFile;
use super::pending::JournalEnd;
use super::small_files::SHARED_MAX;
use hfcache_base::limits::{
    DIRECTORIES_MAX, DIRECTORY_IDLE, JOURNAL_AFTER, JOURNAL_AGE_MAX, JOURNAL_BYTES_MAX, JOURNAL_LATE_MAX,
    JOURNAL_MAX,
};
use hfcache_base::meta::Timestamp;
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{InodeId, SessionId};
use serde_bytes::ByteBuf;
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::time::Duration;

/// When one directory is returned, so are those that did not change for this long: whoever asked for one
/// probably wants its neighbours, too.
const QUIET: Duration = Duration::from_millis(100);

/// How late this node may know the cluster time. Less than it takes until a decision is recorded, so that it
/// is not in the future then.
const LATE: Duration = Duration::from_millis(20);
const _: () = assert!(LATE.as_millis() < JOURNAL_AFTER.as_millis());

/// A directory that this node may decide about.
pub(super) struct Held {
    /// Other nodes may not know about the delegation before this index is settled.
    pub since: u64,
    pub changed: MonotonicTime,
    /// No command from before the delegation is in flight.
    pub is_ready: bool,
}

impl Held {
    pub fn new(since: u64, now: MonotonicTime, is_new: bool) -> Self {
        Self { since, changed: now, is_ready: is_new }
    }
}

/// The journal that is being filled.
#[derive(Default)]
pub(super) struct Open {
    pub decisions: Vec<ByteBuf>,
    /// Bytes for the log, and of small files that have to be stored first.
    pub bytes: usize,
    pub late: usize,
    /// Decisions whose small files fill whole chunks that are not stored yet, and the bytes for the next
    /// chunk.
    pub packed: Range<usize>,
    pub packing: usize,
    pub returned: Vec<InodeId>,
    /// Time of the first decision.
    pub since: Option<MonotonicTime>,
    /// Somebody waits for it.
    pub wanted: bool,
}

impl Open {
    pub fn is_empty(&self) -> bool {
        self.decisions.is_empty() && self.returned.is_empty()
    }

    /// Adds a decision with `late` bytes that have to be stored first. Returns whether the recorder has
    /// something new to do.
    pub fn push(&mut self, decision: ByteBuf, late: usize, now: MonotonicTime) -> bool {
        let fills_chunk = self.packing + late > SHARED_MAX;
        if fills_chunk {
            self.packed.end = self.decisions.len();
            self.packing = 0;
        }
        self.packing += late;
        self.late += late;
        self.bytes += decision.len() - late;
        self.decisions.push(decision);
        self.since.get_or_insert(now);
        fills_chunk || self.decisions.len() == 1 || self.is_due()
    }

    /// Whether to record it without waiting for more.
    pub fn is_due(&self) -> bool {
        self.wanted
            || !self.returned.is_empty()
            || self.decisions.len() >= JOURNAL_MAX * 7 / 8
            || self.bytes >= JOURNAL_BYTES_MAX / 2
            || self.late >= JOURNAL_LATE_MAX / 2
    }
}

/// The journal in flight, if any.
#[derive(Default)]
pub(super) struct Recording {
    /// Time of its first decision.
    pub since: Option<MonotonicTime>,
    pub returned: Vec<InodeId>,
}

#[derive(Default)]
pub(super) struct OwnDelegations {
    pub session: Option<SessionId>,
    pub held: HashMap<InodeId, Held>,
    /// Directories that commands in flight need, and how many of them.
    pub in_log: HashMap<InodeId, u32>,
    pub allowances: Allowances,
    pub recording: Recording,
    /// Until when other nodes may have files open in existing directories, and how many inodes were created
    /// before.
    pub open_elsewhere: (MonotonicTime, u32),
    /// How many inodes were created, and how many numbers are taken for that.
    pub created: u32,
    pub numbered: u32,
    /// The cluster time at some moment.
    pub time: (Timestamp, MonotonicTime),
    /// Number of the next decision.
    pub next: u64,
    pub open: Open,
    /// How many journals were closed.
    pub closed: u64,
    /// Directories that are not delegated to this node, and how often and since when it changes something in
    /// or below them.
    pub busy: HashMap<InodeId, (u32, MonotonicTime)>,
    /// For each directory: some of those in it in or below which this node has changed something, and since when.
    pub visited: HashMap<InodeId, (BTreeSet<InodeId>, MonotonicTime)>,
    /// Directories that other nodes asked for: how often, and when last.
    pub needed_elsewhere: HashMap<InodeId, (u32, MonotonicTime)>,
    /// Whether this node is asking for directories.
    pub asking: bool,
    /// Files whose bytes have to be stored first, with the number of the last journal that changes them.
    pub late: HashMap<InodeId, u64>,
    pub file: Option<JournalFile>,
}

impl OwnDelegations {
    /// The point after all decisions so far.
    pub fn end(&self, session: SessionId) -> JournalEnd {
        JournalEnd { session, next: self.next, created: self.created }
    }

    /// The cluster time. What this node knows of it is some milliseconds late, so its own clock decides about
    /// these: files that are written and touched in turns must have times in that order.
    pub fn now(&self, now: MonotonicTime, wall: Timestamp) -> Timestamp {
        let (time, at) = self.time;
        let least = time.0.saturating_add(i64::try_from(now.since(at).as_nanos()).unwrap_or(i64::MAX));
        Timestamp(wall.0.clamp(least, least.saturating_add(LATE.as_nanos() as i64)))
    }

    /// Whether this node may decide about the bytes of a file in one of its directories.
    pub fn may_change_content(&self, ino: InodeId, now: MonotonicTime) -> bool {
        // Late bytes are part of the inode here, but of a shared chunk in the log. A change would have
        // different results.
        let is_late = self.late.contains_key(&ino) && !planted(Bug::EarlyRewrite);
        let (until, created) = self.open_elsewhere;
        let is_new = |session| ino.is_of_session(session) && ino >= InodeId::of_session(session, created);
        !is_late && (now >= until || self.session.is_some_and(is_new))
    }

    /// Whether decisions have to wait for the log.
    pub fn is_full(&self, now: MonotonicTime) -> bool {
        let open = &self.open;
        open.decisions.len() >= JOURNAL_MAX
            || open.bytes >= JOURNAL_BYTES_MAX
            || open.late >= JOURNAL_LATE_MAX
            || self.recording.since.or(open.since).is_some_and(|since| now.since(since) > JOURNAL_AGE_MAX)
            || self.file.as_ref().is_some_and(JournalFile::is_full)
            || self.held.len() >= DIRECTORIES_MAX
    }

    /// Stops deciding about a directory.
    pub fn release(&mut self, dir: InodeId) {
        self.held.remove(&dir);
        self.allowances.end(|of| of == dir);
    }

    pub fn give_back(&mut self, dir: InodeId) {
        self.release(dir);
        if !self.open.returned.contains(&dir) {
            self.open.returned.push(dir);
        }
    }

    /// Gives back directories that did not change for a while.
    pub fn give_back_idle(&mut self, now: MonotonicTime) {
        let limit = match self.held.len() {
            DIRECTORIES_MAX.. => Duration::ZERO,
            count if count >= DIRECTORIES_MAX / 2 || !self.open.returned.is_empty() => QUIET,
            _ => DIRECTORY_IDLE,
        };
        let is_idle = |dir, held: &Held| now.since(held.changed) >= limit && !self.in_log.contains_key(dir);
        let idle: Vec<InodeId> =
            self.held.iter().filter(|(dir, held)| is_idle(*dir, held)).map(|(dir, _)| *dir).collect();
        idle.into_iter().for_each(|dir| self.give_back(dir));
    }
}
