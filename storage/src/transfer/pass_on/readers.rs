//! On a holder: decides from which node each reader gets a cell. Pure.
//!
//! A node can only pass a cell on to nodes that ask for it later. The next one goes to the reader that has
//! recently sent least, so that all links are equally busy. Among equals, the reader nearest to the holder is
//! chosen, so that nobody waits long.
//!
//! The readers of a domain have a fixed order, and each gets cells from its neighbours. So it needs few
//! connections, however many read.
//!
//! A reader that cannot write cells to a disk only keeps the newest ones. It says so with each request, and is
//! not named for a cell that it has dropped.

use super::CellId;
use hfcache_base::placement::mix;
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{ChunkId, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// To how many nodes a reader passes a cell on, unless no other one can.
const FAN_OUT: u32 = 2;
/// The cells of a chunk take turns among so many sources. With one, half of the links would be idle.
const STRIPES: u32 = 16;
/// Most readers to choose from.
const NEIGHBOURS: usize = 48;
/// How long to remember who has read a cell.
const READER_TTL: Duration = Duration::from_secs(30);
/// Most readers to remember, over all cells.
const READERS_MAX: usize = 1 << 18;
/// What each cell that a node sends adds to its load.
const CELL_LOAD: u32 = 256;
/// What each step from the holder counts.
const STEP_LOAD: u32 = CELL_LOAD / 8;
/// What each reader between a node and its source counts, if there are more than [`NEIGHBOURS`]. A higher
/// cost saves few connections, and makes loads slower.
const DISTANCE_LOAD: u32 = CELL_LOAD / 4;
/// How often old cells are forgotten, and a quarter of each load.
const SWEEP_INTERVAL: Duration = Duration::from_secs(4);

/// A node and its failure domain. Links between domains may be slow.
#[derive(Clone, Copy)]
pub struct NodeInDomain<'a> {
    pub node: NodeId,
    pub domain: &'a str,
}

/// The cells that a reader has in memory only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CellWindow {
    /// How many cells it has requested so far, from all nodes.
    pub requested: u64,
    /// How many of the newest ones it keeps.
    pub kept: u32,
}

/// What is known about a reader, over all cells.
#[derive(Clone, Default)]
struct Source {
    /// How much it has recently sent.
    load: u32,
    window: Option<CellWindow>,
}

impl Source {
    /// Whether it still has a cell that it requested after so many others.
    fn has(&self, position: u64) -> bool {
        self.window.is_none_or(|window| window.requested.abs_diff(position) < window.kept.into())
    }
}

#[derive(Default)]
pub struct CellReaders {
    cells: BTreeMap<CellId, ReadBy>,
    /// Readers of all cells.
    count: usize,
    swept: MonotonicTime,
    /// Positions in `sources`.
    nodes: BTreeMap<NodeId, usize>,
    sources: Vec<Source>,
    domains: BTreeMap<String, usize>,
}

#[derive(Default)]
struct ReadBy {
    /// The readers, in order of domain and place.
    readers: Vec<Reader>,
    /// How many of them get the cell from the holder.
    direct: usize,
    last: MonotonicTime,
}

struct Reader {
    node: NodeId,
    /// Position in [`CellReaders::sources`].
    number: usize,
    /// The reader's [`CellWindow::requested`] when it asked.
    position: u64,
    domain: usize,
    /// A number that is the same on all holders, and unrelated to the order in which nodes boot or ask.
    place: u64,
    /// Steps from the holder.
    depth: u32,
    /// How many others get the cell from this node.
    passes_on: u32,
}

/// The [`NEIGHBOURS`] positions of a range that are nearest to `at`.
fn around(all: Range<usize>, at: usize) -> Range<usize> {
    let start = at.saturating_sub(NEIGHBOURS / 2).min(all.end.saturating_sub(NEIGHBOURS)).max(all.start);
    start..all.end.min(start + NEIGHBOURS)
}

impl CellReaders {
    /// Records that a node wants a cell. Returns the node where it should get it; `None`: from the holder.
    ///
    /// The holder has one in `shares` of the cells of the chunk. So it can send each that often in the time
    /// that a reader needs for all.
    pub fn source(
        &mut self,
        (cell, shares): (CellId, usize),
        holder: NodeInDomain<'_>,
        (reader, window): (NodeInDomain<'_>, Option<CellWindow>),
        now: MonotonicTime,
    ) -> Option<NodeId> {
        self.sweep(now);
        let (number, domain) = self.numbers(reader);
        let Self { cells, sources, count, .. } = self;
        sources[number].window = window;
        let ReadBy { readers, direct, last } = cells.entry(cell).or_default();
        *last = now;
        let place = mix(reader.node.0);
        let Err(slot) = readers.binary_search_by_key(&(domain, place), |known| (known.domain, known.place))
        else {
            // It has lost the cell. The others may depend on it.
            return None;
        };
        let near = readers.partition_point(|known| known.domain < domain)
            ..readers.partition_point(|known| known.domain <= domain);
        // Only the first reader of a domain gets the cell from outside.
        let is_direct = *direct < shares && (near.is_empty() || reader.domain == holder.domain);
        let is_crowded = if near.is_empty() { readers.len() } else { near.len() } > NEIGHBOURS;
        let cost = |at: &usize| {
            let from = &readers[*at];
            let between = if *at < slot { slot - 1 - at } else { at - slot };
            let distance = if is_crowded { between as u32 * DISTANCE_LOAD } else { 0 };
            let load = sources[from.number].load;
            (from.passes_on >= FAN_OUT, load.saturating_add(from.depth * STEP_LOAD + distance))
        };
        // The node itself is among them if its domain has changed.
        let can_send = |at: &usize| {
            let from = &readers[*at];
            from.number != number && sources[from.number].has(from.position)
        };
        let all = 0..readers.len();
        // The first of these that has any node that can send it.
        let choices = [around(near.clone(), slot), near, around(all.clone(), slot), all];
        let mut choices = choices.into_iter().filter(|_| !is_direct);
        let best = choices.find_map(|among| among.filter(can_send).min_by_key(cost));
        let (source, depth) = best.map_or((None, 1), |at| {
            let from = &mut readers[at];
            from.passes_on += 1;
            sources[from.number].load = sources[from.number].load.saturating_add(CELL_LOAD);
            (Some(from.node), from.depth + 1)
        });
        *direct += usize::from(source.is_none());
        let position = window.map_or(0, |window| window.requested);
        readers
            .insert(slot, Reader { node: reader.node, number, position, domain, place, depth, passes_on: 0 });
        *count += 1;
        source
    }

    /// Like [`CellReaders::source`], for a node that wants a whole chunk. Its cells take turns among the results.
    pub fn sources(
        &mut self,
        (chunk, shares): (ChunkId, usize),
        holder: NodeInDomain<'_>,
        reader: (NodeInDomain<'_>, Option<CellWindow>),
        now: MonotonicTime,
    ) -> Vec<Option<NodeId>> {
        // Trees of their own: a node without a source here goes on to ask for single cells.
        let stripes = (0..STRIPES).map(|stripe| CellId { chunk, number: u32::MAX - stripe });
        stripes.map(|stripe| self.source((stripe, shares), holder, reader, now)).collect()
    }

    /// Numbers for a node and its domain, which are faster to compare and to look up.
    fn numbers(&mut self, NodeInDomain { node, domain }: NodeInDomain<'_>) -> (usize, usize) {
        let number = *self.nodes.entry(node).or_insert(self.sources.len());
        self.sources.resize(self.nodes.len(), Source::default());
        if !self.domains.contains_key(domain) {
            self.domains.insert(domain.to_owned(), self.domains.len());
        }
        (number, self.domains[domain])
    }

    /// Forgets old cells, and the older half of all if there are too many readers.
    fn sweep(&mut self, now: MonotonicTime) {
        let is_full = self.count >= READERS_MAX;
        if !is_full && now.since(self.swept) < SWEEP_INTERVAL {
            return;
        }
        self.cells.retain(|_, read| now.since(read.last) < READER_TTL);
        if is_full {
            let mut by_age: Vec<_> = self.cells.iter().map(|(cell, read)| (read.last, *cell)).collect();
            by_age.sort_unstable();
            for (_, cell) in &by_age[..by_age.len().div_ceil(2)] {
                self.cells.remove(cell);
            }
        }
        self.sources.iter_mut().for_each(|source| source.load -= source.load / 4);
        if self.cells.is_empty() {
            *self = Self::default();
        }
        self.count = self.cells.values().map(|read| read.readers.len()).sum();
        self.swept = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(
        readers: &mut CellReaders,
        number: u32,
        node: u64,
        domain: &str,
        now: MonotonicTime,
    ) -> Option<NodeId> {
        let cell = CellId { chunk: ChunkId(7), number };
        let holder = NodeInDomain { node: NodeId(5_000), domain: "" };
        readers.source((cell, 2), holder, (NodeInDomain { node: NodeId(node), domain }, None), now)
    }

    #[test]
    fn readers_share_the_work_even_if_they_always_ask_in_the_same_order() {
        let mut readers = CellReaders::default();
        let mut sent: BTreeMap<Option<NodeId>, u32> = BTreeMap::new();
        for number in 0..50 {
            let mut depth: BTreeMap<Option<NodeId>, u32> = [(None, 0)].into();
            let mut here: BTreeMap<Option<NodeId>, u32> = BTreeMap::new();
            for node in 1..=300 {
                let source = ask(&mut readers, number, node, "", MonotonicTime::default());
                *here.entry(source).or_default() += 1;
                depth.insert(Some(NodeId(node)), depth[&source] + 1);
            }
            assert!(here.values().all(|count| *count <= FAN_OUT), "{here:?}");
            // At first everybody waits for the same cell, so its way must be short.
            assert!(number > 0 || depth.values().all(|depth| *depth <= 17), "{depth:?}");
            here.into_iter().for_each(|(node, count)| *sent.entry(node).or_default() += count);
        }
        sent.remove(&None);
        assert!(sent.len() > 150 && sent.values().all(|count| *count <= 90), "{sent:?}");
        // Who asks again gets it from the holder, and so does who asks much later.
        assert_eq!(ask(&mut readers, 3, 200, "", MonotonicTime::default()), None);
        assert_eq!(ask(&mut readers, 3, 1_001, "", MonotonicTime(READER_TTL)), None);
    }

    #[test]
    fn a_reader_gets_its_cells_from_few_others_in_whatever_order_they_ask() {
        let mut readers = CellReaders::default();
        let mut pairs = std::collections::BTreeSet::new();
        let mut order = Vec::from_iter(1..=1_000);
        for number in 0..300 {
            order.sort_by_cached_key(|node| mix(u64::from(number) << 32 | node));
            for node in &order {
                pairs.insert((*node, ask(&mut readers, number, *node, "", MonotonicTime::default())));
            }
        }
        // Chosen by load alone, nearly each cell would come from another one.
        assert!(pairs.len() < 70 * order.len(), "{}", pairs.len());
    }

    #[test]
    fn a_reader_is_not_named_for_a_cell_that_has_left_its_memory() {
        let mut readers = CellReaders::default();
        let mut ask = |number, node| {
            let cell = CellId { chunk: ChunkId(7), number };
            let [holder, reader] = [5_000, node].map(|node| NodeInDomain { node: NodeId(node), domain: "" });
            let window = CellWindow { requested: number.into(), kept: 10 };
            readers.source((cell, 1), holder, (reader, Some(window)), MonotonicTime::default())
        };
        assert!((0..20).all(|number| ask(number, 1).is_none()));
        assert_eq!([ask(9, 2), ask(10, 2)], [None, Some(NodeId(1))]);
        assert_eq!(ask(9, 3), Some(NodeId(2)));
    }

    #[test]
    fn a_cell_enters_each_domain_once() {
        let mut readers = CellReaders::default();
        let rack = |node: u64| node % 10;
        let mut entered = Vec::new();
        for node in 0..200 {
            let source = ask(&mut readers, 0, node, &format!("rack{}", rack(node)), MonotonicTime::default());
            entered.extend(source.is_none_or(|from| rack(from.0) != rack(node)).then_some(rack(node)));
        }
        assert_eq!(entered, Vec::from_iter(0..10));
    }

    #[test]
    fn memory_is_bounded_and_the_newest_cells_stay() {
        let mut readers = CellReaders::default();
        let cells = READERS_MAX as u32;
        for number in 0..cells {
            for node in 1..=2 {
                ask(&mut readers, number, node, "", MonotonicTime(Duration::from_micros(number.into())));
                assert!(readers.count <= READERS_MAX);
            }
        }
        assert!(ask(&mut readers, cells - 1_000, 3, "", MonotonicTime(Duration::from_secs(1))).is_some());
    }
}
