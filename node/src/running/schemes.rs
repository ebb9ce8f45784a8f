//! Counts chunks by how well they are protected.

use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::seam::Meta;
use hfcache_base::{ChunkId, ClusterMap, Epoch, Result};
use hfcache_storage::{Condition, Judge, wanted};
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// Numbers of chunks that are protected less than new ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SchemeCounts {
    pub below_parity: u64,
    pub older_scheme: u64,
    pub fragile: u64,
    pub too_few_nodes: u64,
    /// Most shards of any chunk, which is the number of nodes needed to keep them apart.
    pub widest: u8,
}

/// A result is recent for this many times as long as it took.
const RECENT: u32 = 20;

struct Counted {
    applied: u64,
    epoch: Epoch,
    counts: SchemeCounts,
    at: Instant,
    took: Duration,
}

/// The last result.
#[derive(Default)]
pub struct SchemeCounter(Mutex<Option<Counted>>);

impl SchemeCounter {
    /// Counts, unless nothing has changed. Reads page by page, so that no view is held for long. Blocks.
    pub fn count(&self, meta: &dyn Meta, applied: u64, map: &ClusterMap) -> Result<SchemeCounts> {
        if let Some(last) = self.0.lock().as_ref()
            && (last.applied, last.epoch) == (applied, map.epoch)
        {
            return Ok(last.counts);
        }
        let began = Instant::now();
        let judge = Judge::new(map);
        let mut counted = SchemeCounts::default();
        let mut after = ChunkId(0);
        loop {
            let page = meta.read_stale().chunks(after, READDIR_PAGE)?;
            for chunk in &page {
                counted.widest = counted.widest.max(wanted(map, *chunk).total());
                match judge.condition(*chunk, None) {
                    Condition::LowParity => counted.below_parity += 1,
                    Condition::TooFewNodes => counted.too_few_nodes += 1,
                    Condition::Outdated => counted.older_scheme += 1,
                    Condition::Fragile => {
                        counted.older_scheme += 1;
                        counted.fragile += 1;
                    }
                    // The nodes report the shards that they lack.
                    Condition::Full | Condition::Incomplete | Condition::Lost => {}
                }
            }
            match page.last() {
                Some(last) if page.len() == READDIR_PAGE => after = last.id,
                _ => break,
            }
        }
        let (at, took) = (Instant::now(), began.elapsed());
        *self.0.lock() = Some(Counted { applied, epoch: map.epoch, counts: counted, at, took });
        Ok(counted)
    }

    /// The last result if it is recent: on a large cluster, those who ask every second should not keep a core busy.
    pub fn recent(&self, map: &ClusterMap) -> Option<SchemeCounts> {
        let last = self.0.lock();
        let last = last.as_ref()?;
        (last.epoch == map.epoch && last.at.elapsed() < last.took * RECENT).then_some(last.counts)
    }
}
