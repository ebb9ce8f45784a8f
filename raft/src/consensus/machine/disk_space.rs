//! Keeps disk space for Raft on a disk shared with cached data. A node that cannot write its log or state
//! cannot continue, and the disks of all nodes fill up at about the same time. So there are three lines of
//! defence:
//!
//! 1. Local copies and shards leave some of the disk free ([`reserved`]) for names and small files.
//! 2. When a voter runs low on that, the whole cluster rejects operations that make the state grow
//!    ([`DiskSpace::admit`]). Deleting still works and frees space.
//! 3. A file, the *ballast*, reserves some disk space. A database that finds the disk full takes from it
//!    ([`give_up`]). The ballast is restored before anything else may use freed space.
//!
//! A node that has used up most of the ballast accepts no more entries: it waits for space and falls behind,
//! but keeps running.

use hfcache_base::limits::{GIB, MIB, SESSION_LEASE};
use hfcache_base::meta::{Op, OpEffect, Piece};
use hfcache_base::seam::{Clock, Disk, MonotonicTime, Space};
use hfcache_base::{Error, Kind, NodeId, Result, blocking};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Name of the ballast file, next to the Raft files. It contains no data.
pub const BALLAST: &str = "ballast";
/// Bytes of ballast freed at a time. A program that keeps filling the disk takes what is left of each piece.
const PIECE: u64 = MIB;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often while there is so much space that it cannot be used up by then.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);
const AMPLE_SPACE: u64 = 16 * GIB;

/// Serializes changes of the ballast.
static BALLAST_TURN: Mutex<()> = Mutex::new(());

/// Size of the ballast, and of the free space that shards and local copies leave in addition.
pub fn reserved(total: u64) -> u64 {
    (total / 200).clamp(64 * MIB, GIB / 4).min(total / 16)
}

/// Frees a piece of the ballast in this directory. Returns `false` if there is none left.
pub fn give_up(disk: &dyn Disk, dir: &Path) -> bool {
    let _turn = BALLAST_TURN.lock();
    let cut = || {
        let file = match disk.open(&dir.join(BALLAST), false) {
            Err(e) if e.kind() == Kind::NotFound => return Ok(false),
            file => file?,
        };
        let len = file.len()?;
        file.set_len(len.saturating_sub(PIECE))?;
        // Some file systems only reuse the blocks after a sync.
        file.sync()?;
        Ok::<_, Error>(len > 0)
    };
    cut().unwrap_or_else(|e| {
        tracing::error!(error = %e, dir = %dir.display(), "cannot free a piece of the ballast");
        false
    })
}

/// Ensures that a node can start writing even if its disk was completely full when it stopped.
pub fn make_start(disk: &dyn Disk, dir: &Path) {
    if disk.space(dir).is_ok_and(|space| space.free < PIECE) {
        give_up(disk, dir);
    }
}

#[derive(Clone, Copy, Debug)]
struct DiskState {
    free: u64,
    total: u64,
    ballast: u64,
    was_short: bool,
}

/// How many bytes to add to the ballast, and whether the disk is then short of space.
fn assess(seen: DiskState) -> (u64, bool) {
    let whole = reserved(seen.total);
    let low = whole / 4;
    let grow = whole.saturating_sub(seen.ballast).min(seen.free.saturating_sub(2 * low));
    let free = seen.free - grow;
    let is_whole = seen.ballast + grow >= whole;
    // Hysteresis: ending a shortage takes more free space than starting it.
    (grow, free < low || (free < 2 * low && (seen.was_short || !is_whole)))
}

/// Refuses what would make the state grow while the disk of a voter is full.
pub(crate) fn admit(is_closed: bool, op: &Op) -> Result<()> {
    if is_closed && grows(op) {
        return Err(Error::new(Kind::NoSpace, "the disk of a voter is full; see `hfcache status`"));
    }
    Ok(())
}

/// Whether an operation makes the state grow permanently. All others must work on a full disk: they free
/// space, are needed to do so, or only add temporary data.
fn grows(op: &Op) -> bool {
    match op {
        Op::Commit { pieces, .. } | Op::CommitWithAttr { pieces, .. } => {
            pieces.iter().any(|piece| !matches!(piece, Piece::Hole { .. }))
        }
        _ => op.describe().effect == OpEffect::Adds,
    }
}

pub struct DiskSpace {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Whether this disk is nearly full.
    short: AtomicBool,
    /// The ballast is nearly used up too.
    spent: AtomicBool,
    /// The leader reports that the disk of a voter is nearly full.
    closed: AtomicBool,
    /// Leader only: nodes whose disks are nearly full, and when they last reported it.
    shortages: Mutex<BTreeMap<NodeId, MonotonicTime>>,
}

impl DiskSpace {
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Arc<Self>> {
        let disk = Self {
            disk,
            dir: dir.to_owned(),
            short: AtomicBool::default(),
            spent: AtomicBool::default(),
            closed: AtomicBool::default(),
            shortages: Mutex::default(),
        };
        disk.poll()?;
        Ok(Arc::new(disk))
    }

    /// Maintains the ballast and keeps the log short on a full disk, forever.
    pub async fn watch(self: Arc<Self>, keep_log_below: impl Fn(u64), clock: Arc<dyn Clock>) {
        let mut pause = POLL_INTERVAL;
        loop {
            clock.sleep(pause).await;
            let this = self.clone();
            match blocking::run(move || this.poll()).await {
                Ok(Space { free, total }) => {
                    pause = if free > AMPLE_SPACE { SLOW_POLL_INTERVAL } else { POLL_INTERVAL };
                    let most = if self.is_short() { reserved(total) / 8 } else { u64::MAX };
                    keep_log_below(most);
                }
                Err(e) => tracing::warn!(error = %e, "cannot check the disk of the Raft files"),
            }
        }
    }

    /// Checks the disk once; returns its space.
    fn poll(&self) -> Result<Space> {
        let _turn = BALLAST_TURN.lock();
        let path = self.dir.join(BALLAST);
        let file = match self.disk.open(&path, false) {
            Err(e) if e.kind() == Kind::NotFound => self.disk.open(&path, true)?,
            file => file?,
        };
        let ballast = file.len()?;
        let space @ Space { free, total } = self.disk.space(&self.dir)?;
        let was_short = self.is_short();
        let (grow, short) = assess(DiskState { free, total, ballast, was_short });
        if grow > 0 {
            match file.extend(grow) {
                // Something else took the space first; the next check notices.
                Err(e) if e.kind().is_full() => {}
                extended => extended.map_err(|e| e.context(format!("extend {}", path.display())))?,
            }
        }
        self.spent.store(free + ballast < reserved(total) / 4, Ordering::Relaxed);
        self.short.store(short, Ordering::Relaxed);
        if short && !was_short {
            let dir = self.dir.display();
            let free = free / MIB;
            tracing::warn!(%dir, free_mib = free, "the disk is full; delete files or free up space on this disk");
        } else if was_short && !short {
            tracing::info!(dir = %self.dir.display(), "the disk has free space again");
        }
        Ok(space)
    }

    /// Whether this node's disk is nearly full.
    pub fn is_short(&self) -> bool {
        self.short.load(Ordering::Relaxed)
    }

    /// Rejects new entries if there may not be enough space to apply them.
    pub fn check_entries(&self) -> Result<()> {
        if self.is_short() && self.spent.load(Ordering::Relaxed) {
            return Err(Error::new(Kind::NoSpace, "this node's disk is full"));
        }
        Ok(())
    }

    /// Free bytes of the disk. Blocks.
    pub fn free(&self) -> Result<u64> {
        Ok(self.disk.space(&self.dir)?.free)
    }

    /// Rejects a snapshot that does not fit next to the state it replaces.
    pub fn check_snapshot(&self, len: u64) -> Result<()> {
        // Space for the file and the state created from it.
        if self.free()? < len.saturating_mul(3) {
            return Err(Error::new(Kind::NoSpace, format!("not enough space for a snapshot of {len} bytes")));
        }
        Ok(())
    }

    /// Rejects operations that make the state grow while the disk of a voter is full.
    pub fn admit(&self, op: &Op) -> Result<()> {
        admit(self.is_closed(), op)
    }

    /// Whether the disk of a voter is nearly full.
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    /// The leader reported whether the disk of a voter is full.
    pub fn set_reported_full(&self, full: bool) {
        self.closed.store(full, Ordering::Relaxed);
    }

    /// Leader only: records whether a node's disk is nearly full, and returns whether that of any voter is.
    /// Other nodes just wait for space, so that one client's full disk does not stop everyone.
    pub fn heard(
        &self,
        node: NodeId,
        short: bool,
        now: MonotonicTime,
        is_voter: impl Fn(NodeId) -> bool,
    ) -> bool {
        let mut shortages = self.shortages.lock();
        if short {
            shortages.insert(node, now);
        } else {
            shortages.remove(&node);
        }
        shortages.retain(|_, at| now.since(*at) < SESSION_LEASE);
        shortages.keys().any(|node| is_voter(*node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_sim::SimDisk;

    const TOTAL: u64 = 100 * GIB;
    const WHOLE: u64 = GIB / 4;

    fn assessed(free: u64, ballast: u64, was_short: bool) -> (u64, bool) {
        assess(DiskState { free, total: TOTAL, ballast, was_short })
    }

    #[test]
    fn small_disks_keep_less() {
        assert_eq!(reserved(0), 0);
        assert_eq!(reserved(160 * MIB), 10 * MIB);
        assert_eq!(reserved(8 * GIB), 64 * MIB);
        assert_eq!((reserved(TOTAL), reserved(1_000 * TOTAL)), (WHOLE, WHOLE));
    }

    #[test]
    fn the_ballast_comes_first_and_a_shortage_ends_later_than_it_begins() {
        assert_eq!(assessed(TOTAL, 0, false), (WHOLE, false));
        assert_eq!(assessed(WHOLE / 4, WHOLE, false), (0, false));
        assert_eq!(assessed(WHOLE / 4 - 1, WHOLE, false), (0, true));
        assert_eq!(assessed(WHOLE / 4, WHOLE, true), (0, true));
        assert_eq!(assessed(WHOLE / 2, WHOLE, true), (0, false));
        assert_eq!(assessed(WHOLE, WHOLE / 4, true), (WHOLE / 2, false));
        assert_eq!(assessed(WHOLE, 0, true), (WHOLE / 2, false));
        assert_eq!(assessed(WHOLE / 3, 0, false), (0, true));
    }

    #[test]
    fn only_voters_that_were_heard_lately_stop_growth() {
        let disk = DiskSpace::open(Arc::new(SimDisk::default()), Path::new("/")).unwrap();
        let at = |ms| MonotonicTime(Duration::from_millis(ms));
        let voter = |node: NodeId| node.0 < 4;
        assert!(!disk.heard(NodeId(5), true, at(0), voter));
        assert!(disk.heard(NodeId(2), true, at(0), voter));
        assert!(disk.heard(NodeId(1), false, at(9_900), voter));
        assert!(!disk.heard(NodeId(1), false, at(10_000), voter), "the report of node 2 has expired");
        assert!(disk.heard(NodeId(2), true, at(10_100), voter));
        assert!(!disk.heard(NodeId(2), false, at(10_200), voter));
    }
}
