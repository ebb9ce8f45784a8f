//! Counts chunks by their schemes, which tell how well they are protected. The counts are kept for each *run*
//! of ids, and a run is only counted again after one of its chunks has changed. A change of the cluster map
//! needs no new count.

use crate::format::condition::{Condition, RedundancyCheck, wanted};
use hfcache_base::meta::{Applied, Change, ChunkRef};
use hfcache_base::seam::{ChangeSink, Meta};
use hfcache_base::{ChunkId, ClusterMap, Result, Scheme};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Once};

/// Ids per run.
const RUN: u64 = 1_024;
/// Chunks to read at a time. Most of a run may have been deleted.
const PAGE: usize = 64;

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

/// Numbers of chunks by scheme. There are few schemes.
#[derive(Default)]
struct CountsByScheme(Vec<(Scheme, u64)>);

impl CountsByScheme {
    fn add(&mut self, scheme: Scheme, chunks: i64) {
        match self.0.iter_mut().find(|(known, _)| *known == scheme) {
            Some((_, count)) => *count = count.saturating_add_signed(chunks),
            None => self.0.push((scheme, chunks as u64)),
        }
    }

    /// A chunk for each scheme that is in use. All partitions have the same number of nodes, so it stands for
    /// the others.
    fn samples(&self) -> impl Iterator<Item = (ChunkRef, u64)> {
        let used = self.0.iter().filter(|(_, count)| *count > 0);
        used.map(|&(scheme, count)| (ChunkRef { id: ChunkId(0), len: 0, scheme, compressed: None }, count))
    }
}

/// Runs that have to be counted.
#[derive(Default)]
struct Stale {
    runs: BTreeSet<u64>,
    /// A run from which on all have to be counted.
    from: Option<u64>,
}

#[derive(Default)]
struct Counted {
    runs: BTreeMap<u64, CountsByScheme>,
    all: CountsByScheme,
    stale: Stale,
    /// Chunks read since the start.
    effort: u64,
}

impl Counted {
    /// Counts one run. Returns whether there was any.
    fn count_next(&mut self, meta: &dyn Meta) -> Result<bool> {
        let Some(run) = self.stale.from.or(self.stale.runs.first().copied()) else { return Ok(false) };
        let view = meta.read_stale();
        let mut by_scheme = CountsByScheme::default();
        let mut after = ChunkId((run * RUN).saturating_sub(1));
        // The next run that has chunks.
        let next = loop {
            let page = view.chunks(after, PAGE)?;
            self.effort += page.len() as u64;
            let (inside, beyond) = page.split_at(page.partition_point(|chunk| chunk.id.0 / RUN == run));
            inside.iter().for_each(|chunk| by_scheme.add(chunk.scheme, 1));
            match inside.get(PAGE - 1) {
                Some(last) => after = last.id,
                None => break beyond.first().map(|chunk| chunk.id.0 / RUN),
            }
        };
        for (_, old) in self.runs.extract_if(run..next.unwrap_or(u64::MAX), |_, _| true) {
            old.0.into_iter().for_each(|(scheme, count)| self.all.add(scheme, -(count as i64)));
        }
        by_scheme.0.iter().for_each(|(scheme, count)| self.all.add(*scheme, *count as i64));
        self.runs.extend((!by_scheme.0.is_empty()).then_some((run, by_scheme)));
        self.stale.runs.remove(&run);
        self.stale.from = self.stale.from.and(next);
        Ok(true)
    }
}

pub struct ChunkCounts {
    subscribed: Once,
    /// Separate, so that changes never wait for a count.
    news: Mutex<Stale>,
    counted: Mutex<Counted>,
}

impl Default for ChunkCounts {
    fn default() -> Self {
        let news = Mutex::new(Stale { from: Some(0), ..Stale::default() });
        Self { subscribed: Once::new(), news, counted: Mutex::default() }
    }
}

impl ChunkCounts {
    /// Counts what has changed before this call. The first one counts everything.
    pub async fn update(self: &Arc<Self>, meta: &dyn Meta) -> Result<()> {
        self.subscribed.call_once(|| meta.subscribe(self.clone()));
        {
            let stale = &mut self.counted.lock().stale;
            let news = std::mem::take(&mut *self.news.lock());
            stale.runs.extend(news.runs);
            stale.from = news.from.or(stale.from);
        }
        while self.counted.lock().count_next(meta)? {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Counts the chunks by their condition, as of the last update.
    pub fn counts(&self, map: &ClusterMap) -> SchemeCounts {
        let redundancy_check = RedundancyCheck::new(map);
        let mut counts = SchemeCounts::default();
        for (chunk, count) in self.counted.lock().all.samples() {
            counts.widest = counts.widest.max(wanted(map, chunk).total());
            match redundancy_check.condition(chunk, None) {
                Condition::LowParity => counts.below_parity += count,
                Condition::TooFewNodes => counts.too_few_nodes += count,
                Condition::Outdated => counts.older_scheme += count,
                Condition::Fragile => {
                    counts.older_scheme += count;
                    counts.fragile += count;
                }
                // The nodes report the shards that they lack.
                Condition::Full | Condition::Incomplete | Condition::Lost => {}
            }
        }
        counts
    }

    /// The runs with chunks of certain schemes, as of the last update.
    pub fn runs_with(&self, is_wanted: impl Fn(&ChunkRef) -> bool) -> Vec<RangeInclusive<u64>> {
        let counted = self.counted.lock();
        let has = |by_scheme: &CountsByScheme| by_scheme.samples().any(|(chunk, _)| is_wanted(&chunk));
        if !has(&counted.all) {
            return Vec::new();
        }
        let runs = counted.runs.iter().filter(|(_, by_scheme)| has(by_scheme));
        runs.map(|(run, _)| run * RUN..=run * RUN + (RUN - 1)).collect()
    }

    pub fn effort(&self) -> u64 {
        self.counted.lock().effort
    }
}

impl ChangeSink for ChunkCounts {
    fn applied(&self, batch: &[Applied]) {
        for change in batch.iter().flat_map(|applied| &applied.changes) {
            if let Change::ChunkAdded(ChunkRef { id, .. }) | Change::ChunkFreed(id) = change {
                self.news.lock().runs.insert(id.0 / RUN);
            }
        }
    }

    fn replaced(&self) {
        self.news.lock().from = Some(0);
    }
}
