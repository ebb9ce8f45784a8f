//! The nodes that hold shards, including this one: reads, writes and questions, and which nodes to avoid.

use super::pass_on::{CellId, Received};
use super::service::{LIST_MAX, Reply, Request};
use crate::format::codec;
use crate::format::shard::{CELLS_MAX, Cells, Header, ShardKey};
use crate::local::LocalShards;
use crate::namespace::Namespace;
use bytes::Bytes;
use hfcache_base::limits::{BULK_FROM, CALL_TIMEOUT};
use hfcache_base::meta::{ChunkRef, SharedMap};
use hfcache_base::seam::{Answer, Call, Clock, Health, MonotonicTime, Net, ServiceId};
use hfcache_base::{ChunkId, Epoch, Error, Kind, NodeId, Result, wire};
use metrics::{counter, histogram};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tracing::instrument;

/// How long to avoid a node after a failed call, if it has been up since this node started.
const FAILURE_BACKOFF: Duration = Duration::from_secs(2);
/// How long to avoid a node after a failed call, if it has never been seen.
const UNKNOWN_BACKOFF: Duration = Duration::from_secs(30);
/// How long a read may wait in the queue of a holder that is alive. To ask again would cost its place.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(120);
/// How often such a read checks that the holder is alive, which it is if it was heard this recently.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const HEARD_WITHIN: Duration = Duration::from_secs(3);

/// Why cells are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A read of a file. Holders slow down their repairs for such readers, and send other readers to them.
    User,
    /// A read to restore other cells or shards. These cells always come from a holder, as they are stored.
    Repair,
}

pub struct Holders {
    pub net: Arc<dyn Net>,
    pub namespace: Arc<Namespace>,
    pub clock: Arc<dyn Clock>,
    /// This node's shards, if it stores any.
    pub local: Option<Arc<LocalShards>>,
    pub received: Arc<Received>,
    pub avoided: Mutex<HashMap<NodeId, MonotonicTime>>,
    /// When a read was last seen to wait for a holder that is alive.
    pub queued: Mutex<Option<MonotonicTime>>,
}

impl Holders {
    pub fn me(&self) -> NodeId {
        self.net.me()
    }

    pub fn map(&self) -> Result<SharedMap> {
        Ok(self.namespace.get()?.map())
    }

    /// This node's shards, if they are what a call to `node` is about.
    fn here(&self, node: NodeId) -> Option<&LocalShards> {
        self.local.as_deref().filter(|_| node == self.me())
    }

    /// Whether a node is likely to respond.
    pub fn alive(&self, node: NodeId) -> bool {
        if node == self.me() {
            return true;
        }
        let health = self.net.health(node);
        !matches!(health, Health::Suspect | Health::Refuses) && !self.avoided(node, health)
    }

    /// Like [`Holders::alive`], but it must have been seen since this node started.
    pub fn seen_up(&self, node: NodeId) -> bool {
        self.alive(node) && (node == self.me() || self.net.health(node) == Health::Up)
    }

    /// The storage nodes that this node cannot reach, although they are up: the leader renews their sessions.
    pub async fn out_of_reach(&self) -> Result<Vec<NodeId>> {
        let meta = self.namespace.get()?;
        let map = meta.map();
        let silent = map.storage_nodes().map(|node| node.id).filter(|node| !self.alive(*node));
        let mut silent = Vec::from_iter(silent.filter(|node| self.net.health(*node) != Health::Up));
        // The leader need not wait until it has ended their sessions.
        if silent.is_empty() || meta.status().leader == Some(self.me()) {
            return Ok(Vec::new());
        }
        let sessions = meta.read_known(|view| view.sessions()).await?;
        silent.retain(|node| sessions.iter().any(|session| session.node == *node));
        Ok(silent)
    }

    /// Stops avoiding a node after a failed call, if it is up. Returns whether it was avoided.
    pub fn forgive(&self, node: NodeId) -> bool {
        self.net.health(node) == Health::Up && self.avoided.lock().remove(&node).is_some()
    }

    fn avoided(&self, node: NodeId, health: Health) -> bool {
        let mut avoided = self.avoided.lock();
        let Some(&at) = avoided.get(&node) else { return false };
        let span = if health == Health::Unknown { UNKNOWN_BACKOFF } else { FAILURE_BACKOFF };
        let still = self.clock.now().since(at) < span;
        if !still {
            avoided.remove(&node);
        }
        still
    }

    async fn call(
        &self,
        to: NodeId,
        request: &Request,
        body: Vec<Bytes>,
        bulk: bool,
        wait: Duration,
    ) -> Result<(Reply, Bytes)> {
        let mut call = Call::new(ServiceId::Shards, wire::encode(request));
        call.body = body;
        call.bulk_answer = bulk;
        match self.net.call(to, call, wait).await {
            Ok(answer) => Ok((wire::decode(&answer.head)?, answer.body)),
            Err(e) => {
                // Failures of these say little about a node: it may reject them, and they may have short
                // timeouts.
                let refused = matches!(
                    request,
                    Request::Confirm { .. }
                        | Request::Drop(_)
                        | Request::Free
                        | Request::FreeOfAll { .. }
                        | Request::Part { .. }
                );
                if !refused && matches!(e.kind(), Kind::TimedOut | Kind::Unavailable) {
                    self.avoided.lock().insert(to, self.clock.now());
                }
                Err(e)
            }
        }
    }

    /// See [`hfcache_base::seam::Chunks::is_overloaded`].
    pub fn is_overloaded(&self) -> bool {
        self.queued.lock().is_some_and(|at| self.clock.now().since(at) < CHECK_INTERVAL * 2)
    }

    /// Waits for a holder that is slow, but not for one that is silent.
    async fn read(&self, from: NodeId, request: &Request, bulk: bool) -> Result<(Reply, Bytes)> {
        let began = self.clock.now();
        if self.net.is_crowded(from) {
            *self.queued.lock() = Some(began);
        }
        let is_silent = async {
            loop {
                self.clock.sleep(CHECK_INTERVAL).await;
                let now = self.clock.now();
                let silence = self.net.silence(from).unwrap_or(Duration::MAX);
                if silence < HEARD_WITHIN {
                    *self.queued.lock() = Some(now);
                } else if silence.min(now.since(began)) >= CALL_TIMEOUT {
                    self.avoided.lock().insert(from, now);
                    return Error::new(Kind::TimedOut, format!("{from} does not respond"));
                }
            }
        };
        tokio::select! {
            biased;
            reply = self.call(from, request, Vec::new(), bulk, QUEUE_TIMEOUT) => reply,
            error = is_silent => Err(error),
        }
    }

    /// Stores a shard on a node. Returns once it is synced there.
    #[instrument(name = "write_shard", level = "debug", skip_all, fields(shard = %header.key, node = %to))]
    pub async fn put(&self, to: NodeId, header: Header, parts: Vec<Bytes>, wait: Duration) -> Result<()> {
        let began = self.clock.now();
        match self.here(to) {
            Some(local) => local.put(header, parts).await?,
            None => match self.call(to, &Request::put(header), parts, false, wait).await?.0 {
                Reply::Stored => {}
                other => return Err(unexpected(&other)),
            },
        }
        histogram!("hfcache_shard_write_seconds").record(self.clock.now().since(began));
        Ok(())
    }

    /// Reads and verifies consecutive cells of a shard. They arrive in one piece. [`Kind::Corrupt`] if they
    /// are damaged. A cell that another reader passes on is plain, even if its chunk is compressed.
    pub async fn get(
        &self,
        from: NodeId,
        chunk: ChunkRef,
        key: ShardKey,
        rows: Range<u32>,
        purpose: Purpose,
    ) -> Result<Cells> {
        let first = rows.start;
        let count = rows.end - rows.start;
        let len = rows.map(|row| codec::cell_len(chunk.scheme, chunk.len, key.index.0, row) as usize).sum();
        let is_expected = |cells: &Cells| {
            let has_length = match chunk.compressed {
                Some(_) => cells.lens.len() == count as usize,
                None => !cells.is_compressed() && cells.data.len() == len,
            };
            has_length && cells.chunk_len == chunk.len
        };
        let bad = || Error::new(Kind::Corrupt, format!("{from} sent bad cells of shard {key}"));
        if let Some(local) = self.here(from) {
            return Some(local.get(key, first, count).await?).filter(is_expected).ok_or_else(bad);
        }
        let bulk = len >= BULK_FROM;
        let can_share = count == 1 && bulk && purpose == Purpose::User;
        if can_share && let Some(cell) = CellId::of_shard(key, first) {
            let has_length = |cells: &Cells| cells.data.len() == len;
            if let Some(node) = self.planned_source(chunk, cell).await
                && let Some(cells) = self.get_passed_on(node, cell, chunk.len, None).await.filter(has_length)
            {
                return Ok(cells);
            }
            let cells =
                match self.read(from, &Request::share(key, first, self.received.window()), bulk).await? {
                    (Reply::Elsewhere { node, chunk_len, crc }, _) => {
                        let cells = self.get_passed_on(node, cell, chunk_len, Some(crc)).await;
                        cells.filter(|cells| chunk_len == chunk.len && has_length(cells))
                    }
                    reply => intact_cells(reply)?.filter(is_expected),
                };
            if let Some(cells) = cells {
                return Ok(cells);
            }
        }
        // Also after a damaged cell: now the holder checks it, and rebuilds its shard if need be.
        let reply = self.read(from, &Request::Get { key, first, count }, bulk).await?;
        intact_cells(reply)?.filter(is_expected).ok_or_else(bad)
    }

    /// The reader that has this cell, if others read along and this node reads the whole chunk.
    async fn planned_source(&self, chunk: ChunkRef, cell: CellId) -> Option<NodeId> {
        if !self.received.is_sharing(self.clock.now()) {
            return None;
        }
        let plan = self.received.plans.take(cell)?;
        let sources = plan.get_or_init(async || self.ask_for_sources(chunk).await.unwrap_or_default()).await;
        sources[(cell.number as usize).checked_rem(sources.len())?]
    }

    async fn ask_for_sources(&self, chunk: ChunkRef) -> Option<Vec<Option<NodeId>>> {
        let map = self.map().ok()?;
        let holder = map.assigned_nodes(chunk.id).iter().copied().find(|node| self.alive(*node))?;
        self.received.promise(chunk, self.clock.now());
        let request = Request::sources(chunk.id, chunk.scheme.data, self.received.window());
        match self.call(holder, &request, Vec::new(), false, CALL_TIMEOUT).await.ok()?.0 {
            Reply::Sources(sources) if sources.len() <= CELLS_MAX => Some(sources),
            _ => None,
        }
    }

    /// Gets a cell from another reader; `None` if that does not send it intact. `crc` is from the holder.
    async fn get_passed_on(
        &self,
        node: NodeId,
        cell: CellId,
        chunk_len: u32,
        crc: Option<u32>,
    ) -> Option<Cells> {
        self.received.expect_from_reader(cell, self.clock.now());
        let with_checksum = |Answer { head, body }| {
            let crc = crc.or(head.first_chunk().copied().map(u32::from_le_bytes)).ok_or(Kind::Protocol)?;
            Ok(Cells::plain(chunk_len, vec![crc], body))
        };
        match self.get_from_reader(node, cell).await.and_then(with_checksum) {
            Ok(cells) if cells.are_intact() => {
                self.received.note_reader(self.clock.now());
                counter!("hfcache_passed_on_bytes_total").increment(cells.data.len() as u64);
                return Some(cells);
            }
            Ok(_) => tracing::warn!(chunk = %cell.chunk, %node, "another reader sent a damaged cell"),
            Err(e) => tracing::debug!(chunk = %cell.chunk, %node, "another reader did not send a cell: {e}"),
        }
        None
    }

    /// Reads and verifies some bytes of one cell of a shard on another node.
    pub async fn get_part(
        &self,
        from: NodeId,
        key: ShardKey,
        range: &Range<u32>,
        wait: Duration,
    ) -> Result<Bytes> {
        let request = Request::Part { key, start: range.start, end: range.end };
        match intact_cells(self.call(from, &request, Vec::new(), true, wait).await?)? {
            Some(part) if !part.is_compressed() && part.data.len() == range.len() => Ok(part.data),
            _ => Err(Error::new(Kind::Corrupt, format!("{from} sent a bad part of shard {key}"))),
        }
    }

    /// Gets a cell from a node that has read it, too.
    async fn get_from_reader(&self, node: NodeId, cell: CellId) -> Result<Answer> {
        if !self.alive(node) {
            return Err(Kind::Unavailable.into());
        }
        let call = Call { bulk_answer: true, ..Call::new(ServiceId::Cells, wire::encode(&cell)) };
        self.net.call(node, call, CALL_TIMEOUT).await
    }

    /// Which of these shards a node has. Pass an epoch if shards will be deleted based on the reply: then
    /// only a node with the same map replies.
    pub async fn has(
        &self,
        node: NodeId,
        keys: &[ShardKey],
        by: Option<Epoch>,
        wait: Duration,
    ) -> Result<Vec<bool>> {
        let mut all = Vec::with_capacity(keys.len());
        for part in keys.chunks(LIST_MAX) {
            let keys = part.to_vec();
            let request = match by {
                Some(epoch) => Request::Confirm { epoch, keys },
                None => Request::Has(keys),
            };
            match self.call(node, &request, Vec::new(), false, wait).await?.0 {
                Reply::Has(has) if has.len() == part.len() => all.extend(has),
                other => return Err(unexpected(&other)),
            }
        }
        Ok(all)
    }

    /// How many bytes of shards a node can still store.
    pub async fn free(&self, node: NodeId, wait: Duration) -> Result<u64> {
        if let Some(local) = self.here(node) {
            return local.free().await;
        }
        match self.call(node, &Request::Free, Vec::new(), false, wait).await?.0 {
            Reply::Free(bytes) => Ok(bytes),
            other => Err(unexpected(&other)),
        }
    }

    /// How many bytes each storage node can still store, as far as this one knows.
    pub async fn free_of_all(
        &self,
        node: NodeId,
        age_max: Duration,
        wait: Duration,
    ) -> Result<Vec<(NodeId, u64)>> {
        match self.call(node, &Request::FreeOfAll { age_max }, Vec::new(), false, wait).await?.0 {
            Reply::FreeOfAll(all) => Ok(all),
            other => Err(unexpected(&other)),
        }
    }

    /// Tells a node that these chunks are garbage.
    pub async fn drop_chunks(&self, node: NodeId, chunks: &[ChunkId], wait: Duration) -> Result<()> {
        for part in chunks.chunks(LIST_MAX) {
            self.call(node, &Request::Drop(part.to_vec()), Vec::new(), false, wait).await?;
        }
        Ok(())
    }
}

/// The cells of a reply; `None` if they are damaged.
fn intact_cells((reply, data): (Reply, Bytes)) -> Result<Option<Cells>> {
    let cells = match reply {
        Reply::Cells { chunk_len, crcs } => Cells::plain(chunk_len, crcs, data),
        Reply::CompressedCells { chunk_len, crcs, lens } => Cells { chunk_len, crcs, lens, data },
        other => return Err(unexpected(&other)),
    };
    Ok(Some(cells).filter(Cells::are_intact))
}

fn unexpected(reply: &Reply) -> Error {
    let mut text = format!("{reply:?}");
    text.truncate(40);
    Error::new(Kind::Protocol, format!("unexpected reply {text}"))
}
