//! Cells that are only in memory, because the disk is slow or full. Their fetches stay until newer ones need
//! the space.

use hfcache_base::InodeId;
use hfcache_base::limits::Tuning;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// The oldest first, each with what frees it when it is dropped.
#[derive(Default)]
pub(crate) struct Unwritten(Mutex<VecDeque<(InodeId, Box<dyn Send>)>>);

impl Unwritten {
    pub(super) fn most() -> usize {
        2 * Tuning::get().in_flight
    }

    pub(super) fn add(&self, ino: InodeId, pending_fetch: impl Send + 'static) {
        let mut cells = self.0.lock();
        cells.push_back((ino, Box::new(pending_fetch)));
        let oldest = (cells.len() > Self::most()).then(|| cells.pop_front());
        drop((cells, oldest));
    }

    pub(super) fn has_cells_of(&self, ino: InodeId) -> bool {
        self.0.lock().iter().any(|(of, _)| *of == ino)
    }
}
