//! Cells that were fetched ahead stay in memory until they are read. That saves reading them back from the
//! copy.

use bytes::Bytes;
use hfcache_base::limits::CELL;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use tokio::sync::oneshot;

/// The cells that are ready for readers, by file offset.
#[derive(Default)]
pub(super) struct ReadyCells(Mutex<BTreeMap<u64, Waiting>>);

struct Waiting {
    bytes: Bytes,
    unread: u64,
    _removed: oneshot::Sender<()>,
}

/// Where the cells that overlap a range may start.
fn starts(range: &Range<u64>) -> Range<u64> {
    range.start.saturating_sub(u64::from(CELL) - 1)..range.end
}

impl ReadyCells {
    /// The result resolves when the cell is gone.
    pub(super) fn add(&self, at: u64, bytes: Bytes) -> oneshot::Receiver<()> {
        let (removed, gone) = oneshot::channel();
        self.0.lock().insert(at, Waiting { unread: bytes.len() as u64, bytes, _removed: removed });
        gone
    }

    pub(super) fn remove(&self, at: u64) {
        self.0.lock().remove(&at);
    }

    pub(super) fn near(&self, range: &Range<u64>) -> Vec<(u64, Bytes)> {
        self.0.lock().range(starts(range)).map(|(at, cell)| (*at, cell.bytes.clone())).collect()
    }

    /// Removes the cells that have been read completely.
    pub(super) fn was_read(&self, range: &Range<u64>) {
        let is_done = |at: &u64, cell: &mut Waiting| {
            let end = range.end.min(at + cell.bytes.len() as u64);
            cell.unread = cell.unread.saturating_sub(end.saturating_sub(range.start.max(*at)));
            cell.unread == 0
        };
        self.0.lock().extract_if(starts(range), is_done).for_each(drop);
    }
}
