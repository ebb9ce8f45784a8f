//! What would be lost with a node, judged by the shards that the other nodes have.

use super::locate::{Found, PAGE, Views, reachable, survey};
use crate::format::condition::{homes, pieces, wanted};
use crate::format::shard::ShardKey;
use crate::local::LocalShards;
use crate::local::files::ShardFiles;
use crate::local::pool::IoPool;
use crate::status::Redundancy;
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
pub enum Left {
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
pub struct Without {
    /// The removed node.
    pub node: NodeId,
    /// Reachable storage nodes. Includes `node` if it can still hand over its shards.
    pub answering: BTreeSet<NodeId>,
    /// The cluster map after the removal.
    pub map: ClusterMap,
    before: ClusterMap,
}

impl Without {
    pub fn new(map: &ClusterMap, node: NodeId, answering: BTreeSet<NodeId>) -> Self {
        let before = map.clone();
        let mut map = map.clone();
        if map.nodes.remove(&node).is_some_and(|n| n.takes_shards()) {
            map.rebuild();
        }
        Self { node, answering, map, before }
    }

    /// Judges a chunk by the shards that were found.
    pub fn judge(&self, chunk: ChunkRef, found: &[(NodeId, ShardKey)]) -> Left {
        let data = usize::from(chunk.scheme.data);
        let total = usize::from(wanted(&self.before, chunk).total());
        let now = pieces(chunk, found.iter().copied());
        let stays = pieces(chunk, found.iter().copied().filter(|(node, _)| *node != self.node));
        let mut after = stays.clone();
        let homes = homes(&self.map, chunk);
        // With fewer homes than shards, a shard is given up, or some node has two, and losing it costs both.
        let crowded = homes.len() < total;
        let homes = homes.into_iter().filter(|(home, _)| self.answering.contains(home));
        // Rebuilt from others, or moved.
        after.extend(
            pieces(chunk, homes).into_iter().filter(|piece| now.len() >= data || now.contains(piece)),
        );
        if after.len() < data {
            Left::Lost
        } else if after.len() < total || crowded {
            Left::Reduced
        } else if stays.len() < total {
            Left::Rebuilt
        } else {
            Left::Whole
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

/// Asks all storage nodes for their shards and judges every chunk without `node`. `answers`: that node is still
/// reachable and can hand over its shards. `progress` gets the number of chunks checked so far. [`hfcache_base::Kind::Unavailable`]
/// if a node stops responding in the meantime.
pub async fn losses(
    net: &dyn Net,
    map: &ClusterMap,
    view: &Views<'_>,
    node: NodeId,
    answers: bool,
    progress: &(dyn Fn(u64) + Send + Sync),
) -> Result<Losses> {
    let others: Vec<NodeId> =
        map.nodes.values().filter(|n| n.storage && (answers || n.id != node)).map(|n| n.id).collect();
    let answering = reachable(net, others.iter().copied()).await;
    let mut losses = Losses::default();
    losses.unheard.extend(others.into_iter().filter(|id| !answering.contains(id)));
    losses.unheard.sort();
    let without = Without::new(map, node, answering);

    let mut lost = BTreeSet::new();
    let is_lost = |chunk: ChunkRef, found: &Found| without.judge(chunk, found.of(chunk.id)) == Left::Lost;
    let judge = |chunks: Vec<ChunkRef>, found: Found| {
        let now = view();
        for chunk in chunks {
            losses.chunks += 1;
            match without.judge(chunk, found.of(chunk.id)) {
                Left::Whole => {}
                Left::Rebuilt => losses.rebuilt_chunks += 1,
                Left::Reduced => losses.reduced_chunks += 1,
                // Its file may have been deleted in the meantime.
                Left::Lost if now.chunk(chunk.id)?.is_none() => {}
                Left::Lost => {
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
    survey(net, &without.answering, view, is_lost, judge).await?;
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
    let status = Box::new(Redundancy::default);
    let service =
        ShardService { me, local, namespace: Arc::default(), readers, free: Arc::default(), status };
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

    /// Judges a chunk whose shards are where the map wants them, on nodes that are reachable.
    fn judge(nodes: u64, chunk: ChunkRef, node: usize, answers: bool, down: &[usize]) -> Left {
        let map = map(nodes, 0);
        let homes = homes(&map, chunk);
        let id = |place: usize| map.homes(chunk.id)[place];
        let down: Vec<NodeId> = down.iter().map(|place| id(*place)).collect();
        let heard = |n: &NodeId| !down.contains(n) && (answers || *n != id(node));
        let answering = map.nodes.keys().copied().filter(heard).collect();
        let found: Vec<_> = homes.into_iter().filter(|(n, _)| heard(n)).collect();
        Without::new(&map, id(node), answering).judge(chunk, &found)
    }

    #[test]
    fn a_dead_node_costs_what_the_others_cannot_make_good() {
        assert_eq!(judge(4, chunk(2, 1), 0, false, &[]), Left::Rebuilt);
        assert_eq!(judge(4, chunk(2, 1), 3, false, &[]), Left::Whole);
        assert_eq!(judge(3, chunk(2, 1), 0, false, &[]), Left::Reduced);
        assert_eq!(judge(3, chunk(1, 1), 0, false, &[]), Left::Rebuilt);
        assert_eq!(judge(2, chunk(1, 1), 0, false, &[]), Left::Reduced);
        assert_eq!(judge(1, chunk(1, 0), 0, false, &[]), Left::Lost);
        assert_eq!(judge(4, chunk(2, 1), 0, false, &[1]), Left::Lost);
        assert_eq!(judge(3, chunk(1, 1), 0, false, &[1]), Left::Lost);
    }

    #[test]
    fn a_node_that_leaves_hands_over_what_has_a_place() {
        assert_eq!(judge(4, chunk(2, 1), 0, true, &[]), Left::Rebuilt);
        assert_eq!(judge(3, chunk(2, 1), 0, true, &[]), Left::Reduced);
        // The node that takes its position keeps its own shard too. If there is none, the last shard is lost.
        assert_eq!(judge(2, chunk(2, 1), 0, true, &[]), Left::Reduced);
        assert_eq!(judge(2, chunk(2, 1), 1, true, &[]), Left::Lost);
        assert_eq!(judge(3, chunk(2, 1), 0, true, &[1]), Left::Reduced);
        assert_eq!(judge(3, chunk(2, 1), 2, true, &[1]), Left::Lost);
        assert_eq!(judge(3, chunk(1, 1), 0, true, &[1]), Left::Reduced);
        assert_eq!(judge(1, chunk(1, 0), 0, true, &[]), Left::Lost);
    }

    #[test]
    fn shards_are_counted_where_they_are_and_only_if_they_fit() {
        let map = map(4, 0);
        let chunk = chunk(2, 1);
        let dead = map.homes(chunk.id)[0];
        let rest = &map.homes(chunk.id)[1..];
        let without = Without::new(&map, dead, rest.iter().copied().collect());
        let shard = |place| ShardKey::at(chunk.id, chunk.scheme, place);
        // Handed off: all shards on a node that should have one of them.
        let all = [(rest[2], shard(0)), (rest[2], shard(1)), (rest[2], shard(2))];
        assert_eq!(without.judge(chunk, &all), Left::Whole);
        assert_eq!(without.judge(chunk, &all[..2]), Left::Rebuilt);
        let of_another_scheme = ShardKey { data: 3, ..shard(1) };
        assert_eq!(without.judge(chunk, &[all[0], (rest[0], of_another_scheme)]), Left::Lost);
        assert_eq!(without.judge(chunk, &[all[0], (rest[0], shard(0))]), Left::Lost);
    }
}
