//! What would be lost with a node, judged by the shards that the other nodes have.

use super::locate::{Found, PAGE, Views, reachable, survey};
use crate::format::condition::{assigned_nodes, pieces, wanted};
use crate::format::shard::ShardKey;
use crate::local::LocalShards;
use crate::local::files::ShardFiles;
use crate::local::pool::IoPool;
use crate::transfer::service::ShardService;
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::{Clock, Disk, Net, ServiceId};
use hfcache_base::{ChunkId, ClusterMap, InodeId, NodeId, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

/// Most lost chunks for which affected files are counted.
pub(crate) const LOST_MAX: usize = 4_000_000;

/// What is left of a chunk without one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remaining {
    /// The other nodes have every shard.
    Whole,
    /// Missing shards can be rebuilt from the others.
    Rebuilt,
    /// Still readable, but with fewer shards than its scheme requires, because there are too few nodes.
    Reduced,
    /// Too few shards left to read it.
    Lost,
}

/// A cluster without one of its nodes.
#[derive(Clone, Debug)]
pub struct ClusterWithout {
    /// The removed node.
    pub node: NodeId,
    /// Reachable storage nodes. Includes `node` if it can still hand over its shards.
    pub answering: BTreeSet<NodeId>,
    /// The cluster map after the removal.
    pub map: ClusterMap,
    before: ClusterMap,
}

impl ClusterWithout {
    pub fn new(map: &ClusterMap, node: NodeId, answering: BTreeSet<NodeId>) -> Self {
        let before = map.clone();
        let mut map = map.clone();
        if map.nodes.remove(&node).is_some_and(|n| n.takes_shards()) {
            map.rebuild();
        }
        Self { node, answering, map, before }
    }

    /// Assesses a chunk by the shards that were found.
    pub fn assess(&self, chunk: ChunkRef, found: &[(NodeId, ShardKey)]) -> Remaining {
        let data = usize::from(chunk.scheme.data);
        let total = usize::from(wanted(&self.before, chunk).total());
        let now = pieces(chunk, found.iter().copied());
        let stays = pieces(chunk, found.iter().copied().filter(|(node, _)| *node != self.node));
        let mut after = stays.clone();
        let assigned_nodes = assigned_nodes(&self.map, chunk);
        // With fewer assigned nodes than shards, a shard is given up, or some node has two, and losing it
        // costs both.
        let crowded = assigned_nodes.len() < total;
        let assigned_nodes =
            assigned_nodes.into_iter().filter(|(assigned_node, _)| self.answering.contains(assigned_node));
        // Rebuilt from others, or moved.
        after.extend(
            pieces(chunk, assigned_nodes)
                .into_iter()
                .filter(|piece| now.len() >= data || now.contains(piece)),
        );
        if after.len() < data {
            Remaining::Lost
        } else if after.len() < total || crowded {
            Remaining::Reduced
        } else if stays.len() < total {
            Remaining::Rebuilt
        } else {
            Remaining::Whole
        }
    }
}

/// Summary of what would be lost with a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Losses {
    /// Total number of chunks.
    pub chunks: u64,
    /// Chunks that would become unreadable.
    pub lost_chunks: u64,
    pub lost_bytes: u64,
    pub lost_files: u64,
    /// Chunks that would have fewer shards than they should.
    pub reduced_chunks: u64,
    /// Chunks whose missing shards would be rebuilt.
    pub rebuilt_chunks: u64,
    /// Other storage nodes that do not respond. Their shards are not counted.
    pub unheard: Vec<NodeId>,
}

/// Asks all storage nodes for their shards and assesses every chunk without `node`. `answers`: that node is
/// still reachable and can hand over its shards. The nodes in `away` count as unreachable. `progress` gets the
/// number of chunks checked so far.
/// [`hfcache_base::Kind::Unavailable`] if a node stops responding in the meantime.
pub async fn losses(
    net: &dyn Net,
    map: &ClusterMap,
    view: &Views<'_>,
    node: NodeId,
    answers: bool,
    away: &[NodeId],
    progress: &(dyn Fn(u64) + Send + Sync),
) -> Result<Losses> {
    let others: Vec<NodeId> =
        map.nodes.values().filter(|n| n.storage && (answers || n.id != node)).map(|n| n.id).collect();
    let answering = reachable(net, others.iter().copied().filter(|id| !away.contains(id))).await;
    let mut losses = Losses::default();
    losses.unheard.extend(others.into_iter().filter(|id| !answering.contains(id)));
    losses.unheard.sort();
    let without = ClusterWithout::new(map, node, answering);

    let mut lost = BTreeSet::new();
    let is_lost =
        |chunk: ChunkRef, found: &Found| without.assess(chunk, found.of(chunk.id)) == Remaining::Lost;
    let redundancy_check = |chunks: Vec<ChunkRef>, found: Found| {
        let now = view();
        for chunk in chunks {
            losses.chunks += 1;
            match without.assess(chunk, found.of(chunk.id)) {
                Remaining::Whole => {}
                Remaining::Rebuilt => losses.rebuilt_chunks += 1,
                Remaining::Reduced => losses.reduced_chunks += 1,
                // Its file may have been deleted in the meantime.
                Remaining::Lost if now.chunk(chunk.id)?.is_none() => {}
                Remaining::Lost => {
                    losses.lost_chunks += 1;
                    losses.lost_bytes += u64::from(chunk.len);
                    if lost.len() < LOST_MAX {
                        lost.insert(chunk.id);
                    }
                }
            }
        }
        progress(losses.chunks);
        Ok(())
    };
    survey(net, &without.answering, view, is_lost, redundancy_check).await?;
    losses.lost_files = files_with(view, &lost)?.len() as u64;
    Ok(losses)
}

/// Serves the shards of a stopped node, so that others can find them. `roots` are its disks.
pub async fn serve_stopped(
    net: &dyn Net,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    roots: Vec<PathBuf>,
) -> Result<()> {
    let files = ShardFiles::open(disk, roots, Vec::new(), 0, Weak::new())?;
    let readers = IoPool::new("read", 1, 8)?;
    let writers = IoPool::new("write", 1, 8)?;
    let local = Arc::new(LocalShards::new(files, Arc::new(readers), Arc::new(writers), clock));
    local.list_all().await;
    let me = net.me();
    let readers = Default::default();
    let service = ShardService { me, local, namespace: Arc::default(), readers, free: Arc::default() };
    net.serve(ServiceId::Shards, Arc::new(service));
    Ok(())
}

/// The files that have any of these chunks.
pub(crate) fn files_with(view: &Views<'_>, chunks: &BTreeSet<ChunkId>) -> Result<Vec<InodeId>> {
    let mut files = Vec::new();
    let mut after = (InodeId(0), 0);
    while !chunks.is_empty() {
        let page = view().extents(after, PAGE)?;
        for (ino, end, chunk) in &page {
            if files.last() != Some(ino) && chunks.contains(chunk) {
                files.push(*ino);
            }
            after = (*ino, *end);
        }
        if page.len() < PAGE {
            break;
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::condition::tests::{chunk, map};

    /// Assesses a chunk whose shards are where the map wants them, on nodes that are reachable.
    fn assess(nodes: u64, chunk: ChunkRef, node: usize, answers: bool, down: &[usize]) -> Remaining {
        let map = map(nodes, 0);
        let assigned_nodes = assigned_nodes(&map, chunk);
        let id = |place: usize| map.assigned_nodes(chunk.id)[place];
        let down: Vec<NodeId> = down.iter().map(|place| id(*place)).collect();
        let heard = |n: &NodeId| !down.contains(n) && (answers || *n != id(node));
        let answering = map.nodes.keys().copied().filter(heard).collect();
        let found: Vec<_> = assigned_nodes.into_iter().filter(|(n, _)| heard(n)).collect();
        ClusterWithout::new(&map, id(node), answering).assess(chunk, &found)
    }

    #[test]
    fn a_dead_node_costs_what_the_others_cannot_make_good() {
        assert_eq!(assess(4, chunk(2, 1), 0, false, &[]), Remaining::Rebuilt);
        assert_eq!(assess(4, chunk(2, 1), 3, false, &[]), Remaining::Whole);
        assert_eq!(assess(3, chunk(2, 1), 0, false, &[]), Remaining::Reduced);
        assert_eq!(assess(3, chunk(1, 1), 0, false, &[]), Remaining::Rebuilt);
        assert_eq!(assess(2, chunk(1, 1), 0, false, &[]), Remaining::Reduced);
        assert_eq!(assess(1, chunk(1, 0), 0, false, &[]), Remaining::Lost);
        assert_eq!(assess(4, chunk(2, 1), 0, false, &[1]), Remaining::Lost);
        assert_eq!(assess(3, chunk(1, 1), 0, false, &[1]), Remaining::Lost);
    }

    #[test]
    fn a_node_that_leaves_hands_over_what_has_a_place() {
        assert_eq!(assess(4, chunk(2, 1), 0, true, &[]), Remaining::Rebuilt);
        assert_eq!(assess(3, chunk(2, 1), 0, true, &[]), Remaining::Reduced);
        // The node that takes its position keeps its own shard too. If there is none, the last shard is lost.
        assert_eq!(assess(2, chunk(2, 1), 0, true, &[]), Remaining::Reduced);
        assert_eq!(assess(2, chunk(2, 1), 1, true, &[]), Remaining::Lost);
        assert_eq!(assess(3, chunk(2, 1), 0, true, &[1]), Remaining::Reduced);
        assert_eq!(assess(3, chunk(2, 1), 2, true, &[1]), Remaining::Lost);
        assert_eq!(assess(3, chunk(1, 1), 0, true, &[1]), Remaining::Reduced);
        assert_eq!(assess(1, chunk(1, 0), 0, true, &[]), Remaining::Lost);
    }

    #[test]
    fn shards_are_counted_where_they_are_and_only_if_they_fit() {
        let map = map(4, 0);
        let chunk = chunk(2, 1);
        let dead = map.assigned_nodes(chunk.id)[0];
        let rest = &map.assigned_nodes(chunk.id)[1..];
        let without = ClusterWithout::new(&map, dead, rest.iter().copied().collect());
        let shard = |place| ShardKey::at(chunk.id, chunk.scheme, place);
        // Handed off: all shards on a node that should have one of them.
        let all = [(rest[2], shard(0)), (rest[2], shard(1)), (rest[2], shard(2))];
        assert_eq!(without.assess(chunk, &all), Remaining::Whole);
        assert_eq!(without.assess(chunk, &all[..2]), Remaining::Rebuilt);
        let of_another_scheme = ShardKey { data: 3, ..shard(1) };
        assert_eq!(without.assess(chunk, &[all[0], (rest[0], of_another_scheme)]), Remaining::Lost);
        assert_eq!(without.assess(chunk, &[all[0], (rest[0], shard(0))]), Remaining::Lost);
    }
}
