//! Many nodes in racks load the same model at once. The read-ahead of the readers and the decisions of the
//! holders are the real ones; the network is a model. Time passes in ticks, in which each node can send one
//! cell and receive one. Small messages take no time.

use hfcache_base::limits::{CELL, CHUNK_TARGET, Tuning};
use hfcache_base::placement::mix;
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{ChunkId, NodeId};
use hfcache_files::{Prefetches, Readahead};
use hfcache_storage::{ARRIVAL_TIMEOUT, CellId, CellReaders, CellWindow, NodeInDomain, SHARING};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

/// A cell at 1 Gbit/s.
const TICK: Duration = Duration::from_nanos(CELL as u64 * 8);
const RACK: usize = 40;
/// How many cells cross the link of a rack in a tick: a quarter of what its nodes could send.
const RACK_LINK: usize = RACK / 4;
/// Most data shards of a chunk.
const SHARES_MAX: usize = 4;
const CHUNK: usize = (CHUNK_TARGET / CELL) as usize;
/// How many cells the kernel asks for at once.
const KERNEL_AHEAD: usize = 4;
/// The programs begin within this many ticks.
const START: u64 = 120;

#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The number of nodes, including the holders.
    pub nodes: usize,
    /// The first nodes store the model, and do not load it.
    pub holders: usize,
    /// The number of files, which are read one after the other.
    pub files: usize,
    /// The number of cells in each file.
    pub cells: usize,
    /// Whether readers keep cells on disk. If not, they only have the newest ones, in memory.
    pub has_disks: bool,
}

pub struct Outcome {
    /// The time until the last node has read everything, in multiples of size ÷ link speed.
    pub time: f64,
    /// The most copies of the model that a node has sent, and that have entered a rack.
    pub sent: f64,
    pub entered: f64,
    /// The copies that the holders have sent together.
    pub from_holders: f64,
    /// How often a reader gave up waiting for another one.
    pub timeouts: usize,
    /// Calls to holders, for each reader and chunk.
    pub calls: f64,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { time, sent, entered, from_holders, timeouts, calls } = self;
        write!(f, "{time:.2} times size ÷ link speed; {calls:.2} calls to holders for a chunk; ")?;
        write!(f, "the holders sent {from_holders:.2} copies; ")?;
        write!(f, "a node sent up to {sent:.2} copies, {entered:.2} entered a rack; {timeouts} timeouts")
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Missing,
    Requested,
    /// The cell has arrived, after this many others.
    Here(usize),
}

#[derive(Clone, Copy)]
struct Request {
    reader: usize,
    cell: usize,
    since: u32,
    is_prefetch: bool,
}

#[derive(Default)]
struct Node {
    cells: Vec<State>,
    /// The program has read all cells before this one, and the kernel has asked for those before the other.
    read: usize,
    asked: usize,
    readahead: Readahead,
    prefetches: Prefetches<usize>,
    /// The chunks that it reads whole, with their sources once it has asked for them.
    whole: BTreeMap<usize, Option<Vec<Option<NodeId>>>>,
    /// When it last had to do with another reader.
    shared: Option<u32>,
    /// Who waits for its cells.
    queue: VecDeque<Request>,
    sent: usize,
    requested: usize,
    received: usize,
}

impl Node {
    fn has_received(&self, cell: usize) -> bool {
        matches!(self.cells[cell], State::Here(_))
    }
}

struct Cluster {
    load: Load,
    now: u32,
    nodes: Vec<Node>,
    holders: Vec<CellReaders>,
    racks: Vec<String>,
    /// How many cells have entered each rack.
    entered: Vec<usize>,
    timeouts: usize,
    calls: usize,
}

impl Load {
    const fn size(&self) -> usize {
        self.files * self.cells
    }

    fn shares(&self) -> usize {
        SHARES_MAX.min(self.holders - 1)
    }

    fn holder(&self, cell: usize) -> usize {
        (mix((cell / CHUNK) as u64) as usize % self.holders + cell % self.shares()) % self.holders
    }

    pub fn simulate(self) -> Outcome {
        let node = |number| {
            let state = if number < self.holders { State::Here(0) } else { State::Missing };
            Node { cells: vec![state; self.size()], ..Node::default() }
        };
        let racks = self.nodes.div_ceil(RACK);
        let mut cluster = Cluster {
            load: self,
            now: 0,
            nodes: (0..self.nodes).map(node).collect(),
            holders: (0..self.holders).map(|_| CellReaders::default()).collect(),
            racks: (0..racks).map(|rack| format!("rack{rack}")).collect(),
            entered: vec![0; racks],
            timeouts: 0,
            calls: 0,
        };
        while cluster.nodes[self.holders..].iter().any(|node| node.read < self.size()) {
            cluster.tick();
        }
        let copies = |cells: Option<usize>| cells.unwrap_or(0) as f64 / self.size() as f64;
        Outcome {
            time: copies(Some(cluster.now as usize)),
            sent: copies(cluster.nodes.iter().map(|node| node.sent).max()),
            entered: copies(cluster.entered.iter().copied().max()),
            from_holders: copies(Some(cluster.nodes[..self.holders].iter().map(|node| node.sent).sum())),
            timeouts: cluster.timeouts,
            calls: copies(Some(cluster.calls * CHUNK)) / (self.nodes - self.holders) as f64,
        }
    }
}

impl Cluster {
    fn rack_of(&self, node: usize) -> usize {
        node % self.racks.len()
    }

    fn tick(&mut self) {
        let mut order = Vec::from_iter(0..self.load.nodes);
        order.sort_by_cached_key(|node| mix(u64::from(self.now) << 32 | *node as u64));
        for &node in &order {
            if node >= self.load.holders && u64::from(self.now) >= mix(node as u64) % START {
                self.read(node);
                self.prefetch(node);
                self.give_up(node);
            }
        }
        self.transfer(&order);
        self.now += 1;
    }

    /// The program reads as far as it can.
    fn read(&mut self, number: usize) {
        let per_file = self.load.cells;
        let bytes = |cells: usize| cells as u64 * u64::from(CELL);
        loop {
            let node = &mut self.nodes[number];
            while node.read < node.asked && node.has_received(node.read) {
                node.read += 1;
            }
            let file = node.read / per_file * per_file;
            let cell = node.asked;
            if cell >= (node.read + KERNEL_AHEAD).min(file + per_file).min(self.load.size()) {
                return;
            }
            node.asked += 1;
            if cell == file {
                node.readahead = Readahead::default();
            }
            let is_shared = node.shared.is_some_and(|last| TICK * (self.now - last) < SHARING);
            if let Some(ahead) = node.readahead.record(bytes(cell - file), bytes(cell - file + 1), is_shared)
            {
                let cell_at = |offset: u64| file + per_file.min((offset / u64::from(CELL)) as usize);
                let start = cell_at(ahead.range.start);
                let mut end = cell_at(ahead.range.end);
                let room = (!self.load.has_disks).then(|| Tuning::get().ahead_in_memory(1, ahead.spread > 0));
                let spread = ahead.spread_in(bytes(per_file), room.map(|room| room as u64));
                let is_by_chunk = ahead.is_by_chunk(bytes(per_file), room.map(|room| room as u64));
                if is_by_chunk {
                    end = end.next_multiple_of(CHUNK).min(file + per_file);
                }
                if let Some(room) = room {
                    end = end.min(cell + room).max(start);
                }
                for cell in start..end {
                    let is_queued = if node.whole.contains_key(&(cell / CHUNK)) {
                        node.prefetches.add_next(cell)
                    } else {
                        node.prefetches.add(cell, spread, number as u64)
                    };
                    assert!(is_queued, "a file fits into the queue");
                    if is_by_chunk && cell % CHUNK == 0 && cell + CHUNK <= end {
                        node.whole.insert(cell / CHUNK, None);
                    }
                }
                node.readahead.reached(&ahead, bytes(end - file));
            }
            self.request(number, cell, false);
        }
    }

    fn prefetch(&mut self, node: usize) {
        while let Some(cell) = self.nodes[node].prefetches.begin() {
            if !self.request(node, cell, true) {
                self.nodes[node].prefetches.end(None);
            }
        }
    }

    /// Returns whether the cell was missing.
    fn request(&mut self, reader: usize, cell: usize, is_prefetch: bool) -> bool {
        if self.nodes[reader].cells[cell] != State::Missing {
            return false;
        }
        self.nodes[reader].cells[cell] = State::Requested;
        self.nodes[reader].requested += 1;
        let other = self.source(reader, cell).filter(|other| !self.has_dropped(other.0 as usize, cell));
        let source = other.map_or(self.load.holder(cell), |node| node.0 as usize);
        if other.is_some() {
            self.nodes[reader].shared = Some(self.now);
            self.nodes[source].shared = Some(self.now);
        }
        self.nodes[source].queue.push_back(Request { reader, cell, since: self.now, is_prefetch });
        true
    }

    fn has_dropped(&self, node: usize, cell: usize) -> bool {
        let node = &self.nodes[node];
        let is_old = |position| node.received - position > Tuning::get().in_memory();
        !self.load.has_disks && matches!(node.cells[cell], State::Here(position) if is_old(position))
    }

    /// The node from which a reader gets a cell; `None` for the holder.
    fn source(&mut self, reader: usize, cell: usize) -> Option<NodeId> {
        let id = CellId { chunk: ChunkId((cell / CHUNK) as u64), number: (cell % CHUNK) as u32 };
        let now = MonotonicTime(TICK * self.now);
        let racks = &self.racks;
        let placed =
            |node: usize| NodeInDomain { node: NodeId(node as u64), domain: &racks[node % racks.len()] };
        let window = CellWindow {
            requested: self.nodes[reader].requested as u64,
            kept: Tuning::get().passed_on_from_memory() as u32,
        };
        let asker = (placed(reader), (!self.load.has_disks).then_some(window));
        let shares = self.load.shares();
        if let Some(sources) = self.nodes[reader].whole.get_mut(&(cell / CHUNK)) {
            let first = self.load.holder(cell / CHUNK * CHUNK);
            let sources = sources.get_or_insert_with(|| {
                self.calls += 1;
                self.holders[first].sources((id.chunk, shares), placed(first), asker, now)
            });
            if let Some(source) = sources[cell % sources.len()] {
                return Some(source);
            }
        }
        self.calls += 1;
        let holder = self.load.holder(cell);
        self.holders[holder].source((id, shares), placed(holder), asker, now)
    }

    /// Who has waited too long for this node asks the holder.
    fn give_up(&mut self, node: usize) {
        let now = self.now;
        while let Some(late) =
            self.nodes[node].queue.pop_front_if(|late| TICK * (now - late.since) > ARRIVAL_TIMEOUT)
        {
            self.timeouts += 1;
            self.nodes[self.load.holder(late.cell)].queue.push_back(late);
        }
    }

    /// Simulates one tick, in which each node sends at most one cell, and receives at most one.
    fn transfer(&mut self, order: &[usize]) {
        let mut is_receiving = vec![false; self.load.nodes];
        let mut leaving = vec![0; self.racks.len()];
        let mut entering = vec![0; self.racks.len()];
        let mut sent = Vec::new();
        for &number in order {
            let node = &self.nodes[number];
            let from = self.rack_of(number);
            let has_link = |to| from == to || leaving[from] < RACK_LINK && entering[to] < RACK_LINK;
            let can_send = |&Request { reader, cell, .. }: &Request| {
                !is_receiving[reader] && node.has_received(cell) && has_link(self.rack_of(reader))
            };
            let at = node.queue.iter().position(can_send);
            let Some(request) = at.and_then(|at| self.nodes[number].queue.remove(at)) else { continue };
            self.nodes[number].sent += 1;
            is_receiving[request.reader] = true;
            let to = self.rack_of(request.reader);
            if from != to {
                leaving[from] += 1;
                entering[to] += 1;
                self.entered[to] += 1;
            }
            sent.push(request);
        }
        for Request { reader, cell, since, is_prefetch } in sent {
            let node = &mut self.nodes[reader];
            node.cells[cell] = State::Here(node.received);
            node.received += 1;
            if is_prefetch {
                self.nodes[reader].prefetches.end(Some(TICK * (self.now - since)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `sim --broadcast` has five times the nodes and sixty times the bytes.
    #[test]
    fn two_hundred_nodes_load_a_model_nearly_as_fast_as_one() {
        for holders in [8, 50] {
            let outcome = Load { nodes: 200, holders, files: 1, cells: 2_048, has_disks: true }.simulate();
            assert!(outcome.time < 1.3 && outcome.entered < 1.1, "{holders} holders: {outcome}");
            assert!(outcome.calls < 2.0, "{holders} holders: {outcome}");
        }
    }

    #[test]
    fn the_holders_send_a_model_twice_even_if_the_readers_have_no_disks() {
        for (readers, files, cells) in [(8, 8, 128), (200, 1, 768)] {
            let outcome = Load { nodes: 3 + readers, holders: 3, files, cells, has_disks: false }.simulate();
            assert!(outcome.from_holders < 2.1, "{readers} readers: {outcome}");
        }
    }
}
