//! Cells that are only in memory, because the disk is slow or full, or there is none. Programs here and other
//! nodes can read them until newer ones need the space.

use hfcache_base::InodeId;
use hfcache_base::limits::Tuning;
use hfcache_base::seam::{Clock, MonotonicTime};
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// How long holders name a reader as the source of a cell.
const TTL: Duration = Duration::from_secs(30);
/// Cells of a file that are this far apart probably belong to different readers.
const READER_DISTANCE: u64 = 256 << 20;

struct Kept {
    ino: InodeId,
    offset: u64,
    since: MonotonicTime,
    /// Frees the cell when it is dropped.
    _owner: Box<dyn Send>,
}

#[derive(Default)]
struct Cells {
    /// The oldest first.
    all: VecDeque<Kept>,
    has_sweeper: bool,
}

#[derive(Default)]
pub(crate) struct Unwritten(Arc<Mutex<Cells>>);

impl Unwritten {
    pub(super) fn add(
        &self,
        (ino, offset): (InodeId, u64),
        owner: impl Send + 'static,
        clock: &Arc<dyn Clock>,
    ) {
        let mut cells = self.0.lock();
        cells.all.push_back(Kept { ino, offset, since: clock.now(), _owner: Box::new(owner) });
        if !std::mem::replace(&mut cells.has_sweeper, true) {
            tokio::spawn(sweep(Arc::clone(&self.0), Arc::clone(clock)));
        }
        let oldest = (cells.all.len() > Tuning::get().in_memory()).then(|| cells.all.pop_front());
        drop((cells, oldest));
    }

    /// How many readers share this memory.
    pub(super) fn readers(&self) -> usize {
        let cells = self.0.lock();
        let newest = cells.all.iter().rev().take(Tuning::get().in_flight);
        BTreeSet::from_iter(newest.map(|cell| (cell.ino, cell.offset / READER_DISTANCE))).len()
    }

    pub(super) fn has_cells_of(&self, ino: InodeId) -> bool {
        self.0.lock().all.iter().any(|cell| cell.ino == ino)
    }
}

/// Gives the memory back to the jobs once no more cells come.
async fn sweep(cells: Arc<Mutex<Cells>>, clock: Arc<dyn Clock>) {
    loop {
        clock.sleep(TTL / 4).await;
        let _all;
        let mut cells = cells.lock();
        if cells.all.back().is_none_or(|newest| clock.now().since(newest.since) >= TTL) {
            _all = std::mem::take(&mut *cells);
            return;
        }
    }
}
