//! Finds the shards of chunks by asking all nodes for theirs. The placement table is not enough, because
//! shards may have been handed off or already rebuilt.

use crate::format::shard::ShardKey;
use crate::local::index::last_of;
use crate::transfer::service::{LIST_MAX, Reply, Request};
use futures::stream::{self, StreamExt, TryStreamExt};
use hfcache_base::limits::CALL_TIMEOUT;
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::{Call, MetaView, Net, ServiceId};
use hfcache_base::{ChunkId, Error, Kind, NodeId, Result, wire};
use std::collections::{BTreeMap, BTreeSet};

/// Chunks per step.
pub const PAGE: usize = 4_096;
/// Most nodes to ask at once.
const CONCURRENCY: usize = 16;

/// Returns the newest state of the namespace. Called repeatedly, because views must not be held for long.
pub type Views<'v> = dyn Fn() -> Box<dyn MetaView + 'v> + Send + Sync + 'v;

/// Intact shards by chunk, with their holders.
#[derive(Default)]
pub struct Found(BTreeMap<ChunkId, Vec<(NodeId, ShardKey)>>);

impl Found {
    pub fn of(&self, chunk: ChunkId) -> &[(NodeId, ShardKey)] {
        self.0.get(&chunk).map_or(&[], Vec::as_slice)
    }

    pub fn chunks(&self) -> impl Iterator<Item = (ChunkId, &[(NodeId, ShardKey)])> {
        self.0.iter().map(|(chunk, shards)| (*chunk, shards.as_slice()))
    }

    fn add(&mut self, more: Self) {
        for (chunk, shards) in more.0 {
            self.0.entry(chunk).or_default().extend(shards);
        }
    }
}

/// Which of these nodes respond.
pub async fn reachable(net: &dyn Net, nodes: impl IntoIterator<Item = NodeId>) -> BTreeSet<NodeId> {
    let nothing = |id: NodeId| async move { (id, list(net, id, ChunkId(0), ChunkId(0)).await.is_ok()) };
    let asked: Vec<(NodeId, bool)> =
        stream::iter(nodes).map(nothing).buffer_unordered(CONCURRENCY).collect().await;
    asked.into_iter().filter(|(_, heard)| *heard).map(|(id, _)| id).collect()
}

/// Passes all chunks with their shards on these nodes to `visit`, page by page. There may be shards of chunks
/// that no file has. [`Kind::Unavailable`] if a node stops responding in the meantime.
pub async fn survey(
    net: &dyn Net,
    nodes: &BTreeSet<NodeId>,
    view: &Views<'_>,
    is_lost: impl Fn(ChunkRef, &Found) -> bool + Send,
    mut visit: impl FnMut(Vec<ChunkRef>, Found) -> Result<()> + Send,
) -> Result<()> {
    let mut after = ChunkId(0);
    loop {
        let chunks = view().chunks(after, PAGE)?;
        let upto = match chunks.last() {
            Some(last) if chunks.len() >= PAGE => last.id,
            _ => ChunkId(u64::MAX),
        };
        let mut found = find(net, nodes, after, upto).await?;
        if chunks.iter().any(|chunk| is_lost(*chunk, &found)) {
            // A shard that just moved between nodes may have been missed on both.
            found.add(find(net, nodes, after, upto).await?);
        }
        visit(chunks, found)?;
        if upto.0 == u64::MAX {
            return Ok(());
        }
        after = upto;
    }
}

/// Finds the shards of some chunks.
pub async fn find_some(net: &dyn Net, nodes: &BTreeSet<NodeId>, chunks: &[ChunkId]) -> Result<Found> {
    let mut found = Found::default();
    let mut rest = chunks;
    // The chunks of a file mostly have consecutive ids.
    while let Some(first) = rest.first() {
        let near = rest.iter().take_while(|id| id.0.saturating_sub(first.0) < PAGE as u64).count();
        let (some, after) = rest.split_at(near);
        let upto = some.last().copied().unwrap_or(*first);
        found.add(find(net, nodes, ChunkId(first.0.saturating_sub(1)), upto).await?);
        rest = after;
    }
    Ok(found)
}

/// Finds the shards of chunks after `after`, up to and including `upto`.
async fn find(net: &dyn Net, nodes: &BTreeSet<NodeId>, after: ChunkId, upto: ChunkId) -> Result<Found> {
    let ask = |node: NodeId| async move { Ok::<_, Error>((node, list(net, node, after, upto).await?)) };
    let answers = stream::iter(nodes.iter().copied()).map(ask).buffer_unordered(CONCURRENCY);
    let mut found = Found::default();
    for (node, keys) in answers.try_collect::<Vec<_>>().await? {
        for key in keys {
            found.0.entry(key.chunk).or_default().push((node, key));
        }
    }
    Ok(found)
}

async fn list(net: &dyn Net, node: NodeId, after: ChunkId, upto: ChunkId) -> Result<Vec<ShardKey>> {
    let mut keys: Vec<ShardKey> = Vec::new();
    loop {
        let after = keys.last().copied().unwrap_or_else(|| last_of(after));
        let request = Request::List { after: Some(after), upto, limit: LIST_MAX as u32 };
        let call = Call::new(ServiceId::Shards, wire::encode(&request));
        let answer = net.call(node, call, CALL_TIMEOUT).await?;
        let Reply::List(page) = wire::decode(&answer.head)? else {
            return Err(Error::new(Kind::Protocol, format!("{node} sent an invalid reply")));
        };
        let full = page.len() >= LIST_MAX;
        let grows = page.first().is_none_or(|(first, _)| *first > after);
        if !grows {
            return Err(Error::new(Kind::Protocol, format!("{node} lists its shards out of order")));
        }
        keys.extend(page.into_iter().map(|(key, _)| key));
        if !full {
            return Ok(keys);
        }
    }
}
