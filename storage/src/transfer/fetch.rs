//! Reads chunks: fetches the needed cells from their holders in parallel, and other shards if a holder is
//! down, slow, damaged or has no shard.
//!
//! Each shard is a *source* of cells. The sources of needed data cells start at once. A source with a problem
//! opens others, so that each needed row gets `k` cells from whichever shards arrive first. Each source tries
//! one node after another: this node, the shard's assigned node, then all others, with those that are
//! probably down last. A source on a node that is known to be slow only starts if the others are not enough.

use super::arrivals::{Arrivals, RequestStart};
use super::holders::{Holders, Purpose};
use super::pass_on::CellId;
use super::speeds::Speeds;
use crate::format::codec::{self, CellParts, Reconstructor};
use crate::format::compressed;
use crate::format::condition::wanted;
use crate::format::shard::{Cells, ShardKey};
use crate::local::pool::IoPool;
use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use hfcache_base::limits::{BULK_FROM, CELL, CHUNK_MAX, HEDGE_AFTER, Tuning};
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::{Fetched, MonotonicTime};
use hfcache_base::{ClusterMap, Error, Kind, NodeId, Result, Scheme, buffer};
use metrics::{counter, histogram};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tracing::instrument;

/// How often to check for slow holders.
const TICK: Duration = Duration::from_millis(40);

pub struct Fetcher {
    holders: Arc<Holders>,
    pool: Arc<IoPool>,
    permits: Semaphore,
    arrivals: Mutex<Arrivals>,
    speeds: Mutex<Speeds>,
    turn: AtomicUsize,
    /// Reads for which cells had to be reconstructed from other shards.
    pub reconstructed: AtomicU64,
}

/// A cell that has arrived or was reconstructed.
struct Arrived {
    data: Bytes,
    /// The checksum of `data`, if it was checked.
    crc: Option<u32>,
    is_compressed: bool,
    /// Whether the cell came from a disk of this node.
    is_local: bool,
}

/// One shard of the chunk being read.
struct Source {
    purpose: Purpose,
    key: ShardKey,
    /// Rows requested by the caller.
    need: Range<u32>,
    /// Rows to fetch: the requested ones, and those needed to reconstruct others.
    target: Range<u32>,
    /// Nodes not tried yet.
    nodes: VecDeque<NodeId>,
    /// The node that has it.
    good: Option<NodeId>,
    in_flight: Vec<(NodeId, RequestStart)>,
    got: BTreeMap<u32, Arrived>,
    /// Failed or slow, so not to be relied on.
    troubled: bool,
    /// Whether the read was not started, because its node is slow.
    is_passed_over: bool,
    hedges: u32,
}

impl Source {
    fn lacks(&self) -> Option<Range<u32>> {
        let first = self.target.clone().find(|row| !self.got.contains_key(row))?;
        let last = self.target.clone().rev().find(|row| !self.got.contains_key(row))?;
        Some(first..last + 1)
    }

    fn whole(&self) -> bool {
        self.need.clone().all(|row| self.got.contains_key(&row))
    }
}

/// The state of a read.
struct Read {
    chunk: ChunkRef,
    sources: Vec<Source>,
    /// Types of errors seen so far.
    corrupt: bool,
    unreachable: bool,
    last: Option<Error>,
}

impl Read {
    fn k(&self) -> usize {
        usize::from(self.chunk.scheme.data)
    }

    /// Whether source `at` has the cell of `row`, or it is empty.
    fn has(&self, at: usize, row: u32) -> bool {
        let source = &self.sources[at];
        source.got.contains_key(&row)
            || codec::cell_len(self.chunk.scheme, self.chunk.len, source.key.index.0, row) == 0
    }

    fn solvable(&self, row: u32) -> bool {
        (0..self.sources.len()).filter(|at| self.has(*at, row)).count() >= self.k()
    }

    fn done(&self) -> bool {
        self.sources.iter().all(|source| {
            source
                .need
                .clone()
                .all(|row| source.got.contains_key(&row) || (self.k() > 1 && self.solvable(row)))
        })
    }

    fn pass_over(&mut self, is_slow: impl Fn(NodeId) -> bool, holders: &Holders) {
        for source in
            self.sources.iter_mut().filter(|source| source.nodes.front().copied().is_some_and(&is_slow))
        {
            (source.is_passed_over, source.troubled, source.target) = (true, true, 0..0);
        }
        self.open_others(holders);
    }

    /// Starts the sources that were passed over. Returns whether there were any.
    fn resume(&mut self, holders: &Holders) -> bool {
        let mut has_any = false;
        for source in self.sources.iter_mut().filter(|source| source.is_passed_over) {
            (source.is_passed_over, source.troubled, source.target) = (false, false, source.need.clone());
            has_any = true;
        }
        self.open_others(holders);
        has_any
    }

    /// Opens sources until every row of a troubled source can be reconstructed without it.
    fn open_others(&mut self, holders: &Holders) {
        let missing: Vec<Range<u32>> =
            self.sources.iter().filter(|l| l.troubled && !l.whole()).map(|l| l.need.clone()).collect();
        for rows in missing {
            loop {
                let counts = |at: usize, read: &Self| {
                    let source = &read.sources[at];
                    rows.clone()
                        .all(|row| read.has(at, row) || (!source.troubled && source.target.contains(&row)))
                };
                let sure = (0..self.sources.len()).filter(|at| counts(*at, self)).count();
                if sure >= self.k() {
                    break;
                }
                let next = (0..self.sources.len())
                    .filter(|at| !self.sources[*at].troubled && !counts(*at, self))
                    .min_by_key(|at| {
                        (self.sources[*at].nodes.front().is_none_or(|n| !holders.alive(*n)), *at)
                    });
                let Some(at) = next else { break };
                let cells =
                    self.chunk.scheme.shard_len(self.chunk.len, self.sources[at].key.index.0).div_ceil(CELL);
                let source = &mut self.sources[at];
                let from = rows.start;
                let to = rows.end.min(cells);
                source.target = if source.target.is_empty() {
                    from..to
                } else {
                    source.target.start.min(from)..source.target.end.max(to)
                };
            }
        }
    }
}

impl Fetcher {
    pub fn new(holders: Arc<Holders>, pool: Arc<IoPool>) -> Self {
        Self {
            holders,
            pool,
            permits: Semaphore::new(Tuning::get().in_flight),
            arrivals: Mutex::default(),
            speeds: Mutex::default(),
            turn: AtomicUsize::new(0),
            reconstructed: AtomicU64::new(0),
        }
    }

    /// Reads verified bytes of a chunk. [`Kind::Corrupt`] if all nodes replied and too few shards are intact;
    /// [`Kind::Unavailable`] if too few responded.
    #[instrument(name = "fetch", level = "debug", skip_all, fields(chunk = %chunk.id, ?range))]
    pub async fn get(&self, chunk: ChunkRef, range: Range<u32>, purpose: Purpose) -> Result<Fetched> {
        let began = self.holders.clock.now();
        let scheme = chunk.scheme;
        let possible = scheme.data > 0 && scheme.data.checked_add(scheme.parity).is_some();
        if range.start > range.end || range.end > chunk.len || chunk.len > CHUNK_MAX || !possible {
            return Err(Error::new(Kind::Invalid, format!("bytes {range:?} of {chunk:?}")));
        }
        if range.is_empty() {
            return Ok(Fetched { data: Bytes::new(), from_disk: 0, crc: None });
        }
        let cells = range.start / CELL..range.end.div_ceil(CELL);
        let _permit = self.admit(&cells).await?;
        let map = self.holders.map()?;
        let read = self.prepare(&map, chunk, cells.clone(), purpose);
        let fetched = match self.get_part(&read, &range).await {
            Some(data) => Fetched { data, from_disk: 0, crc: None },
            None => self.get_range(read, cells, &range).await?,
        };
        histogram!("hfcache_fetch_seconds").record(self.holders.clock.now().since(began));
        counter!("hfcache_fetch_bytes_total").increment(range.len() as u64);
        Ok(fetched)
    }

    /// All data cells of a chunk as they are stored. Compressing them again might give other bytes.
    pub async fn get_stored(&self, chunk: ChunkRef) -> Result<Vec<CellParts>> {
        let cells = 0..chunk.len.div_ceil(CELL);
        let _permit = self.admit(&cells).await?;
        let map = self.holders.map()?;
        let read = self.prepare(&map, chunk, cells.clone(), Purpose::Repair);
        let cells = self.get_cells(read, cells).await?;
        counter!("hfcache_fetch_bytes_total").increment(chunk.len.into());
        Ok(cells.into_iter().map(|cell| vec![cell.data]).collect())
    }

    /// The holders from which reads are much slower than from the others, again and again.
    pub fn slow_holders(&self) -> Vec<NodeId> {
        self.speeds.lock().reported(self.holders.clock.now())
    }

    fn is_slow(&self, node: NodeId) -> bool {
        self.speeds.lock().is_avoided(node, self.holders.clock.now())
    }

    async fn admit(&self, cells: &Range<u32>) -> Result<SemaphorePermit<'_>> {
        let permits = cells.len().min(Tuning::get().in_flight / 2) as u32;
        self.permits.acquire_many(permits).await.map_err(|_| Error::from(Kind::Canceled))
    }

    /// Asks one holder for a small file that shares its chunk with others. `None` if whole cells have to be
    /// fetched.
    async fn get_part(&self, read: &Read, range: &Range<u32>) -> Option<Bytes> {
        let chunk = read.chunk;
        let (cell, k) = (range.start / CELL, u32::from(chunk.scheme.data));
        let is_part = if chunk.len <= CELL {
            k == 1 && range.len() < chunk.len as usize
        } else {
            // Other readers can pass on whole cells, so those are worth it for most of one.
            let cell_len = (chunk.len - cell * CELL).min(CELL);
            range.end <= (cell + 1) * CELL && range.len() <= cell_len as usize / 2
        };
        if !is_part {
            return None;
        }
        let Source { key, nodes, .. } = read.sources.get((cell % k) as usize)?;
        let node = *nodes.front().filter(|node| **node != self.holders.me())?;
        let start = cell / k * CELL + range.start % CELL;
        let part = self.holders.get_part(node, *key, &(start..start + range.len() as u32), HEDGE_AFTER).await;
        part.inspect_err(|e| tracing::debug!(shard = %key, %node, "cannot read a part: {e}")).ok()
    }

    async fn get_range(&self, read: Read, cells: Range<u32>, range: &Range<u32>) -> Result<Fetched> {
        let chunk = read.chunk;
        let arrived = self.get_cells(read, cells.clone()).await?;
        let plain = cells.clone().zip(arrived).map(|(number, cell)| self.decompress(chunk, number, cell));
        let plain = try_join_all(plain).await?;
        let crc = match plain.as_slice() {
            [cell] if cell.data.len() == range.len() => cell.crc,
            _ => None,
        };
        let mut pieces = Vec::with_capacity(cells.len());
        let mut from_disk = 0;
        for (number, Arrived { mut data, is_local, .. }) in cells.zip(plain) {
            let start = number * CELL;
            data.truncate((range.end - start) as usize);
            let piece = data.split_off(range.start.saturating_sub(start) as usize);
            from_disk += if is_local { piece.len() as u64 } else { 0 };
            pieces.push(piece);
        }
        Ok(Fetched { data: buffer::join(&pieces), from_disk, crc })
    }

    async fn decompress(&self, chunk: ChunkRef, number: u32, cell: Arrived) -> Result<Arrived> {
        if !cell.is_compressed {
            return Ok(cell);
        }
        let began = self.holders.clock.now();
        let len = (chunk.len - number * CELL).min(CELL) as usize;
        let job = move || compressed::decompress(&cell.data, len);
        let plain = if len < BULK_FROM { job() } else { self.pool.run(job).await };
        let (data, crc) =
            plain.map_err(|e| e.context(format!("read cell {number} of chunk {}", chunk.id)))?;
        histogram!("hfcache_decompress_seconds").record(self.holders.clock.now().since(began));
        Ok(Arrived { data, crc: Some(crc), is_compressed: false, is_local: cell.is_local })
    }

    async fn get_cells(&self, mut read: Read, cells: Range<u32>) -> Result<Vec<Arrived>> {
        self.run(&mut read).await?;
        let k = u32::from(read.chunk.scheme.data);
        if read.sources.iter().any(|source| !source.whole()) {
            read = self.pool.run(move || reconstruct(read)).await?;
            self.reconstructed.fetch_add(1, Ordering::Relaxed);
            counter!("hfcache_fetches_reconstructed_total").increment(1);
        }
        let cells = cells.map(|cell| read.sources[(cell % k) as usize].got.remove(&(cell / k)));
        cells.collect::<Option<_>>().ok_or_else(|| Error::new(Kind::Internal, "missing cell"))
    }

    /// Prepares the sources of a read.
    fn prepare(&self, map: &ClusterMap, chunk: ChunkRef, cells: Range<u32>, purpose: Purpose) -> Read {
        let k = u32::from(chunk.scheme.data);
        let copies = k == 1;
        let sources = if copies { 1 } else { chunk.scheme.total() };
        let sources = (0..sources)
            .map(|place| {
                let key = ShardKey::at(chunk.id, chunk.scheme, place);
                // Cells c of the range with c % k == place.
                let at = u32::from(place);
                let row = |cell: u32| (cell + k - 1).saturating_sub(at) / k;
                let need = if at < k { row(cells.start)..row(cells.end) } else { 0..0 };
                // Other readers pass on plain bytes, from which no compressed cell can be reconstructed.
                let may_be_plain = chunk.compressed.is_none() || cells.len() == 1 && !need.is_empty();
                Source {
                    purpose: if may_be_plain { purpose } else { Purpose::Repair },
                    key,
                    target: need.clone(),
                    need,
                    nodes: self.candidates(map, chunk, key),
                    good: None,
                    in_flight: Vec::new(),
                    got: BTreeMap::new(),
                    troubled: false,
                    is_passed_over: false,
                    hedges: 0,
                }
            })
            .collect();
        Read { chunk, sources, corrupt: false, unreachable: false, last: None }
    }

    /// Nodes that may have a shard, best first.
    fn candidates(&self, map: &ClusterMap, chunk: ChunkRef, key: ShardKey) -> VecDeque<NodeId> {
        let me = self.holders.me();
        let mut order: Vec<NodeId> = Vec::new();
        if chunk.scheme.data == 1 {
            let copies = usize::from(wanted(map, chunk).total());
            let mut assigned_nodes: Vec<NodeId> =
                map.assigned_nodes(chunk.id).iter().take(copies).copied().collect();
            if !assigned_nodes.is_empty() {
                let turn = self.turn.fetch_add(1, Ordering::Relaxed) % assigned_nodes.len();
                assigned_nodes.rotate_left(turn);
            }
            order.extend(assigned_nodes);
        } else {
            order.extend(map.holder(chunk.id, key.index));
        }
        let is_assigned = order.contains(&me);
        order.extend(map.assigned_nodes(chunk.id));
        order.extend(map.nodes.values().filter(|n| n.storage).map(|n| n.id));
        let is_likely_here = self.holders.local.as_ref().and_then(|local| {
            if local.knows(chunk.id) {
                // A damaged copy may still have intact cells.
                local.index.get(key).map(|entry| !entry.damaged)
            } else {
                Some(is_assigned)
            }
        });
        let mut seen = std::collections::BTreeSet::from([me]);
        order.retain(|n| seen.insert(*n));
        order.sort_by_key(|n| (!self.holders.alive(*n), chunk.scheme.data == 1 && self.is_slow(*n)));
        match is_likely_here {
            Some(true) => order.insert(0, me),
            Some(false) => order.push(me),
            None => {}
        }
        order.into()
    }

    async fn run(&self, read: &mut Read) -> Result<()> {
        let chunk = read.chunk;
        let mut in_flight = FuturesUnordered::new();
        if read.k() > 1 {
            read.pass_over(|node| self.is_slow(node), &self.holders);
        }
        loop {
            if read.done() {
                self.note_overtaken(read);
                return Ok(());
            }
            let now = self.holders.clock.now();
            let mut start = Vec::new();
            let mut exhausted = false;
            for (at, source) in read.sources.iter_mut().enumerate() {
                if source.in_flight.is_empty() && source.lacks().is_some() {
                    match source.good.take().or_else(|| source.nodes.pop_front()) {
                        Some(node) => start.push((at, node)),
                        None => exhausted |= !std::mem::replace(&mut source.troubled, true),
                    }
                }
            }
            for (at, node) in start {
                self.launch(&mut read.sources[at], at, node, now, &mut in_flight, chunk);
            }
            if exhausted {
                read.open_others(&self.holders);
                continue;
            }
            if in_flight.is_empty() {
                if read.resume(&self.holders) {
                    continue;
                }
                return Err(give_up(read));
            }
            tokio::select! {
                Some((at, node, rows, result)) = in_flight.next() => {
                    self.fetched(read, at, node, rows, result);
                }
                () = self.holders.clock.sleep(TICK) => {
                    for (at, node) in self.hedge(read) {
                        let now = self.holders.clock.now();
                        self.launch(&mut read.sources[at], at, node, now, &mut in_flight, chunk);
                    }
                }
            }
        }
    }

    /// Remembers the holders that are alive, and for which a read has waited in vain.
    fn note_overtaken(&self, read: &Read) {
        let now = self.holders.clock.now();
        // Readers of the same file wait for each other, which is not the fault of a holder.
        let overtaken = read.sources.iter().filter(|source| source.hedges > 0 && !self.is_passed_on(source));
        for (node, start) in overtaken.flat_map(|source| &source.in_flight) {
            if now.since(start.since) >= HEDGE_AFTER
                && *node != self.holders.me()
                && self.holders.alive(*node)
                && !self.holders.received.has_heard_reader(now)
            {
                self.speeds.lock().overtake(*node, now);
            }
        }
    }

    /// Whether a source waits for another reader.
    fn is_passed_on(&self, source: &Source) -> bool {
        let cell = CellId::of_shard(source.key, source.target.start);
        cell.is_some_and(|cell| self.holders.received.comes_from_reader(cell))
    }

    fn launch<'a>(
        &'a self,
        source: &mut Source,
        at: usize,
        node: NodeId,
        now: MonotonicTime,
        in_flight: &mut FuturesUnordered<futures::future::BoxFuture<'a, FetchResult>>,
        chunk: ChunkRef,
    ) {
        let Some(rows) = source.lacks() else { return };
        let ahead = Tuning::get().in_flight - self.permits.available_permits();
        source.in_flight.push((node, self.arrivals.lock().start_request(now, ahead)));
        let key = source.key;
        let purpose = source.purpose;
        in_flight.push(Box::pin(async move {
            let result = self.holders.get(node, chunk, key, rows.clone(), purpose).await;
            (at, node, rows, result)
        }));
    }

    fn fetched(&self, read: &mut Read, at: usize, node: NodeId, rows: Range<u32>, result: Result<Cells>) {
        let source = &mut read.sources[at];
        if let Some(flight) = source.in_flight.iter().position(|(n, _)| *n == node) {
            let (_, request_start) = source.in_flight.swap_remove(flight);
            if result.is_ok() && node != self.holders.me() {
                self.arrivals.lock().land(request_start, self.holders.clock.now());
                self.speeds.lock().land(node, request_start.since, self.holders.clock.now());
            }
        }
        match result {
            Ok(cells) => {
                let is_compressed = cells.is_compressed();
                let is_local = node == self.holders.me();
                for (row, (data, crc)) in rows.zip(cells.split()) {
                    source.got.entry(row).or_insert(Arrived {
                        data,
                        crc: Some(crc),
                        is_compressed,
                        is_local,
                    });
                }
                source.good = Some(node);
            }
            Err(e) => {
                match e.kind() {
                    Kind::NotFound => {}
                    Kind::Corrupt | Kind::Io => {
                        read.corrupt = true;
                        tracing::warn!(shard = %source.key, %node, "cannot read cells: {e}");
                    }
                    _ => {
                        read.unreachable = true;
                        tracing::debug!(shard = %source.key, %node, "cannot read cells: {e}");
                    }
                }
                read.last = Some(e);
                source.troubled = true;
                read.open_others(&self.holders);
            }
        }
    }

    /// Finds slow holders and returns additional nodes to ask.
    fn hedge(&self, read: &mut Read) -> Vec<(usize, NodeId)> {
        let now = self.holders.clock.now();
        let mut arrivals = self.arrivals.lock();
        arrivals.note(self.holders.net.received(), now);
        let copies = read.k() == 1;
        let is_sharing = self.holders.received.is_sharing(now);
        let mut more = Vec::new();
        let mut has_failure = false;
        for (at, source) in read.sources.iter_mut().enumerate() {
            let starts = source.in_flight.iter().map(|(_, request_start)| *request_start);
            let Some(newest) = starts.max_by_key(|request_start| request_start.since) else { continue };
            let waited = now.since(newest.since);
            // Readers of the same file wait for each other, and in the queue of its holders.
            let is_slow = !is_sharing
                && source.in_flight.iter().all(|(node, start)| {
                    *node != self.holders.me() && self.speeds.lock().judge(*node, start.since, now)
                });
            if waited < arrivals.usual(now) * 2 && !is_slow {
                continue;
            }
            let dead = source.in_flight.iter().all(|(node, _)| !self.holders.alive(*node));
            // Each further hedge waits longer, so that a slow network is not flooded.
            let due = if copies { HEDGE_AFTER } else { HEDGE_AFTER * (source.hedges + 1) };
            // Another reader may still be waiting for the cell itself. If that takes too long, the holder
            // sends it.
            let is_late =
                || waited >= due && (is_slow || arrivals.is_late(newest, now)) && !self.is_passed_on(source);
            if source.lacks().is_none() || !(dead && waited >= TICK || is_late()) {
                continue;
            }
            source.hedges += 1;
            if source.hedges == 1 {
                counter!("hfcache_fetches_hedged_total").increment(1);
            }
            has_failure |= !std::mem::replace(&mut source.troubled, true);
            if (copies || source.hedges > 1)
                && let Some(node) = source.nodes.pop_front()
            {
                more.push((at, node));
            }
        }
        if has_failure {
            // Another holder may be worse than the slow one.
            read.resume(&self.holders);
        }
        more
    }
}

type FetchResult = (usize, NodeId, Range<u32>, Result<Cells>);

fn give_up(read: &mut Read) -> Error {
    let chunk = read.chunk.id;
    // An unreachable node may have what is missing. If all responded, the data is lost.
    let (kind, what) = if read.unreachable {
        (Kind::Unavailable, "too few holders respond")
    } else if read.corrupt {
        (Kind::Corrupt, "too few intact shards left")
    } else {
        (Kind::Corrupt, "too few shards left")
    };
    let error = Error::new(kind, format!("read chunk {chunk} ({}): {what}", read.chunk.scheme));
    // Callers try again after the other error, and report it if they give up.
    if kind == Kind::Corrupt {
        tracing::error!(%chunk, scheme = %read.chunk.scheme, "{what}");
    }
    match read.last.take() {
        Some(last) => error.with_source(last),
        None => error,
    }
}

/// Reconstructs requested cells that could not be fetched.
fn reconstruct(mut read: Read) -> Result<Read> {
    let scheme: Scheme = read.chunk.scheme;
    let mut reconstructors: BTreeMap<(u8, Vec<u8>), Reconstructor> = BTreeMap::new();
    for at in 0..read.sources.len() {
        for row in read.sources[at].need.clone() {
            if read.sources[at].got.contains_key(&row) {
                continue;
            }
            let given: Vec<u8> = (0..read.sources.len())
                .filter(|g| read.has(*g, row))
                .take(read.k())
                .map(|g| g as u8)
                .collect();
            let wanted = at as u8;
            let reconstructor = match reconstructors.entry((wanted, given.clone())) {
                std::collections::btree_map::Entry::Occupied(e) => e.into_mut(),
                std::collections::btree_map::Entry::Vacant(e) => {
                    e.insert(Reconstructor::new(scheme, wanted, &given)?)
                }
            };
            let from: Vec<&[u8]> = given
                .iter()
                .map(|g| read.sources[usize::from(*g)].got.get(&row).map_or(&[][..], |cell| &cell.data[..]))
                .collect();
            let is_compressed = read.chunk.compressed.is_some();
            let data = if is_compressed {
                let longest = from.iter().map(|cell| cell.len()).max().unwrap_or(0);
                let number = row * u32::from(scheme.data) + u32::from(wanted);
                compressed::trim(
                    &reconstructor.cell(&from, longest),
                    number + 1 == read.chunk.len.div_ceil(CELL),
                )?
            } else {
                reconstructor.cell(&from, codec::cell_len(scheme, read.chunk.len, wanted, row) as usize)
            };
            read.sources[at].got.insert(row, Arrived { data, crc: None, is_compressed, is_local: false });
        }
    }
    Ok(read)
}
