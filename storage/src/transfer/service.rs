//! The protocol for shards between nodes, and its server side.

use super::free_table::FreeTable;
use super::pass_on::{CellId, CellReaders, CellWindow, NodeInDomain};
use crate::format::shard::{CELLS_MAX, Cells, Header, ShardKey};
use crate::local::LocalShards;
use crate::namespace::Namespace;
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::limits::{CALL_TIMEOUT, CELL};
use hfcache_base::seam::{Answer, Service};
use hfcache_base::{ChunkId, Epoch, Error, Kind, NodeId, Result, versioned, wire};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// Most keys or chunks per request.
pub const LIST_MAX: usize = 4_096;
/// How long a shard waits for a node that is starting. Nodes that start together should not write around each
/// other.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// Readers wait long for a node that is alive, but should not for a disk that hangs.
const DISK_TIMEOUT: Duration = Duration::from_secs(15);

versioned!(3: Request, Reply);

/// A request to a holder of shards. Only append variants, and only send new ones if
/// [`hfcache_base::ClusterMap::version`] allows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Store this shard. The body contains its cells. The reply is sent once it is synced.
    Put(Header),
    /// Read cells, which are returned in the body.
    Get { key: ShardKey, first: u32, count: u32 },
    /// Which of these shards are here and intact.
    Has(Vec<ShardKey>),
    /// Drop these chunks, which will never be part of a file.
    Drop(Vec<ChunkId>),
    /// List intact shards, in order.
    List {
        /// Start after this key.
        after: Option<ShardKey>,
        /// The last chunk to list.
        upto: ChunkId,
        /// At most [`LIST_MAX`].
        limit: u32,
    },
    /// Never sent. Variants are numbered by their position, so it keeps a number free.
    Unused5,
    /// Like `Has`, but the caller will delete shards based on the reply.
    Confirm {
        /// The caller's map. Rejected if this node has another one.
        epoch: Epoch,
        keys: Vec<ShardKey>,
    },
    /// How much this node can still store.
    Free,
    /// Like `Get` for one cell, but the reply may name another reader that has it. The holder leaves
    /// the checksum to the caller, so it only notices damage through a `Get`.
    Share { key: ShardKey, row: u32 },
    /// Read some bytes of one cell, by their offsets in the plain shard. The checksum in the reply is that of
    /// these bytes.
    Part { key: ShardKey, start: u32, end: u32 },
    /// How much each storage node can still store. They are asked again if what is known is older than this.
    FreeOfAll { age_max: Duration },
    /// `Put` for a shard of a compressed chunk, with its [`Header::lens`].
    PutCompressed(Header, Vec<u32>),
    /// The caller reads all of a chunk with so many data shards. Which other readers have its cells?
    Sources { chunk: ChunkId, data: u8 },
    /// `Share` by a reader that only keeps cells in memory.
    ShareInMemory { key: ShardKey, row: u32, window: CellWindow },
    /// `Sources` by such a reader.
    SourcesInMemory { chunk: ChunkId, data: u8, window: CellWindow },
}

impl Request {
    pub fn put(mut header: Header) -> Self {
        let lens = std::mem::take(&mut header.lens);
        if lens.is_empty() { Self::Put(header) } else { Self::PutCompressed(header, lens) }
    }

    pub fn share(key: ShardKey, row: u32, window: Option<CellWindow>) -> Self {
        window.map_or(Self::Share { key, row }, |window| Self::ShareInMemory { key, row, window })
    }

    pub fn sources(chunk: ChunkId, data: u8, window: Option<CellWindow>) -> Self {
        window.map_or(Self::Sources { chunk, data }, |window| Self::SourcesInMemory { chunk, data, window })
    }

    const fn window(&self) -> Option<CellWindow> {
        match self {
            Self::ShareInMemory { window, .. } | Self::SourcesInMemory { window, .. } => Some(*window),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {
    Stored,
    /// The reply to `Get` and `Part`.
    Cells {
        /// Length of the whole chunk.
        chunk_len: u32,
        /// Checksums of the cells in the body.
        crcs: Vec<u32>,
    },
    /// The reply to `Has` and `Confirm`, in the order of the request.
    Has(Vec<bool>),
    /// The reply to `Drop`: the number of deleted shards.
    Dropped(u64),
    /// The reply to `List`: shards and their lengths, 0 if unknown.
    List(Vec<(ShardKey, u32)>),
    /// Never sent.
    Unused5,
    /// The free space in bytes.
    Free(u64),
    /// A reply to `Share`: this node has the cell, too, or will get it soon. It sends the plain bytes.
    Elsewhere {
        node: NodeId,
        chunk_len: u32,
        crc: u32,
    },
    FreeOfAll(Vec<(NodeId, u64)>),
    /// `Cells` of a compressed chunk, with the length of each.
    CompressedCells {
        chunk_len: u32,
        crcs: Vec<u32>,
        lens: Vec<u32>,
    },
    /// The cells take turns among these. `None`: ask with `Share`.
    Sources(Vec<Option<NodeId>>),
}

fn send(Cells { chunk_len, crcs, lens, data }: Cells) -> (Reply, Bytes) {
    if lens.is_empty() {
        (Reply::Cells { chunk_len, crcs }, data)
    } else {
        (Reply::CompressedCells { chunk_len, crcs, lens }, data)
    }
}

pub struct ShardService {
    pub me: NodeId,
    pub local: Arc<LocalShards>,
    pub namespace: Arc<Namespace>,
    pub readers: Mutex<CellReaders>,
    pub free: Arc<FreeTable>,
}

impl ShardService {
    /// Fails unless this node is the one that stores this chunk. Otherwise, it could replace data that is
    /// missing here by something else, and nobody would notice.
    async fn check_writer(&self, from: NodeId, chunk: ChunkId) -> Result<()> {
        // A node that is starting or stopping cannot tell, so the writer has to go on without it.
        let meta = self.namespace.wait(self.local.clock.as_ref(), START_TIMEOUT).await?;
        let is_writer = || meta.read_stale().is_writer(from, chunk);
        let mut found = is_writer()?;
        if found.is_none() {
            meta.read_point(CALL_TIMEOUT).await?;
            found = is_writer()?;
        }
        match found {
            Some(true) => Ok(()),
            _ => Err(Error::new(Kind::Unauthorized, format!("chunk {chunk} is not from {from}"))),
        }
    }

    /// Filters for chunks of a node that no file references, as far as this node knows.
    fn unused(&self, from: NodeId, chunks: Vec<ChunkId>) -> Result<Vec<ChunkId>> {
        let meta = self.namespace.get()?;
        let view = meta.read_stale();
        let mut unused = Vec::new();
        for chunk in chunks {
            if view.chunk(chunk)?.is_none() && view.is_writer(from, chunk)? == Some(true) {
                unused.push(chunk);
            }
        }
        Ok(unused)
    }

    async fn put(&self, from: NodeId, header: Header, body: Bytes) -> Result<Reply> {
        header.check().map_err(|error| Error::new(Kind::Protocol, error))?;
        let cells = header.cells(0, header.crcs.len() as u32, body);
        if cells.data.len() != header.shard_len() as usize || !cells.are_intact() {
            return Err(Error::new(Kind::Protocol, "shard checksum mismatch"));
        }
        self.check_writer(from, header.key.chunk).await?;
        if self.local.has_other(&header).await? {
            let error = format!("{} is stored here with other content", header.key);
            return Err(Error::new(Kind::Exists, error));
        }
        self.local.put(header, vec![cells.data]).await?;
        Ok(Reply::Stored)
    }

    /// Calls `choose` with this node and a reader.
    fn with_domains<T>(
        &self,
        reader: NodeId,
        choose: impl FnOnce(NodeInDomain<'_>, NodeInDomain<'_>) -> T,
    ) -> T {
        let meta = self.namespace.get().ok();
        let map = meta.as_ref().map(|meta| meta.map()).unwrap_or_default();
        let light = meta
            .filter(|_| reader.is_light())
            .and_then(|meta| meta.read_stale().light_member(reader).ok()?);
        let of_light = light.as_ref().map_or("", |light| light.domain.as_str());
        let domain_of = |node| map.nodes.get(&node).map_or(of_light, |node| node.domain.as_str());
        let [holder, reader] = [self.me, reader].map(|node| NodeInDomain { node, domain: domain_of(node) });
        choose(holder, reader)
    }

    async fn answer(&self, from: NodeId, request: Request, body: Bytes) -> Result<(Reply, Bytes)> {
        let too_long = |n: usize| Error::new(Kind::Protocol, format!("{n} entries in one request"));
        let window = request.window();
        let reply = match request {
            Request::Put(header) => self.put(from, header, body).await?,
            Request::PutCompressed(header, lens) => self.put(from, Header { lens, ..header }, body).await?,
            Request::Get { key, first, count } => {
                if count as usize > CELLS_MAX {
                    return Err(too_long(count as usize));
                }
                return self.local.get(key, first, count).await.map(send);
            }
            Request::Share { key, row } | Request::ShareInMemory { key, row, .. } => {
                self.local.record_read();
                let source = self.with_domains(from, |holder, reader| {
                    let cell = (CellId::of_shard(key, row)?, key.data.into());
                    self.readers.lock().source(cell, holder, (reader, window), self.local.clock.now())
                });
                let Some(node) = source else {
                    return self.local.get_unverified(key, row).await.map(send);
                };
                let (chunk_len, crc) = self.local.checksum(key, row).await?;
                Reply::Elsewhere { node, chunk_len, crc }
            }
            Request::Sources { chunk, data } | Request::SourcesInMemory { chunk, data, .. } => {
                let now = self.local.clock.now();
                Reply::Sources(self.with_domains(from, |holder, reader| {
                    self.readers.lock().sources((chunk, data.into()), holder, (reader, window), now)
                }))
            }
            Request::Part { key, start, end } => {
                self.local.record_read();
                let (chunk_len, data) = self.local.plain_cell(key, start / CELL).await?;
                let before = start - start % CELL;
                let outside =
                    || Error::new(Kind::Protocol, format!("no bytes {start}..{end} in shard {key}"));
                let part = data
                    .get((start - before) as usize..end.saturating_sub(before) as usize)
                    .ok_or_else(outside)?;
                let crcs = vec![crc32c::crc32c(part)];
                return Ok((Reply::Cells { chunk_len, crcs }, data.slice_ref(part)));
            }
            Request::Has(keys) if keys.len() <= LIST_MAX => {
                Reply::Has(self.local.confirm(&keys, || true).await?)
            }
            Request::Drop(chunks) if chunks.len() <= LIST_MAX => {
                Reply::Dropped(self.local.remove_chunks(&self.unused(from, chunks)?).await?)
            }
            Request::Confirm { epoch, keys } if keys.len() <= LIST_MAX => {
                let meta = self.namespace.get()?;
                Reply::Has(self.local.confirm(&keys, || meta.map().epoch == epoch).await?)
            }
            Request::Confirm { keys, .. } => return Err(too_long(keys.len())),
            Request::Has(keys) => return Err(too_long(keys.len())),
            Request::Drop(chunks) => return Err(too_long(chunks.len())),
            Request::List { after, upto, limit } => {
                // The empty list only asks whether this node responds.
                if upto != ChunkId(0) {
                    self.local.listed_soon().await?;
                }
                let page = self.local.index.page(after, upto, (limit as usize).min(LIST_MAX));
                Reply::List(page.into_iter().map(|(key, held)| (key, held.len)).collect())
            }
            Request::Unused5 => return Err(Error::new(Kind::Protocol, "unknown request")),
            Request::Free => Reply::Free(self.local.free().await?),
            Request::FreeOfAll { age_max } => {
                self.namespace.get()?;
                self.free.refresh(self.local.clock.as_ref(), age_max).await;
                if self.free.asked.borrow().is_none() {
                    return Err(Error::new(Kind::Unavailable, "this node has not heard from the others yet"));
                }
                Reply::FreeOfAll(self.free.free())
            }
        };
        Ok((reply, Bytes::new()))
    }
}

#[async_trait]
impl Service for ShardService {
    async fn serve(&self, from: NodeId, head: Bytes, body: Bytes) -> Result<Answer> {
        let request = wire::decode(&head).map_err(|e| e.context(format!("read request from {from}")))?;
        let is_read =
            matches!(request, Request::Get { .. } | Request::Share { .. } | Request::ShareInMemory { .. });
        let (reply, body) = tokio::select! {
            biased;
            answer = self.answer(from, request, body) => answer?,
            () = self.local.clock.sleep(DISK_TIMEOUT), if is_read => {
                return Err(Error::new(Kind::TimedOut, "the disk does not respond"));
            }
        };
        Ok(Answer { head: wire::encode(&reply).into(), body })
    }
}
