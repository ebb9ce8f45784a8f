//! On a reader: the chunks that it reads whole. One call to a holder names the sources of all their cells.

use super::CellId;
use hfcache_base::{ChunkId, NodeId};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// Most plans, which is more than fit into the queue of what is read ahead.
const PLANS_MAX: usize = 256;

/// See [`super::CellReaders::sources`].
type Sources = Arc<OnceCell<Vec<Option<NodeId>>>>;

struct Plan {
    chunk: ChunkId,
    sources: Sources,
    /// A bit for each cell that was asked for.
    tried: u64,
}

/// The newest first.
#[derive(Default)]
pub struct ChunkPlans(Mutex<VecDeque<Plan>>);

impl ChunkPlans {
    pub fn add(&self, chunk: ChunkId) {
        let mut plans = self.0.lock();
        plans.truncate(PLANS_MAX - 1);
        plans.push_front(Plan { chunk, sources: Sources::default(), tried: 0 });
    }

    /// Returns the planned sources of a cell, but only once: whoever tries again needs a holder.
    pub fn take(&self, cell: CellId) -> Option<Sources> {
        let bit = 1u64.checked_shl(cell.number)?;
        let mut plans = self.0.lock();
        let plan =
            plans.iter_mut().find(|plan| plan.chunk == cell.chunk).filter(|plan| plan.tried & bit == 0)?;
        plan.tried |= bit;
        Some(plan.sources.clone())
    }
}
