//! Compares the namespace with the shards that nodes have: chunks that cannot be read, and shards that no
//! file needs. Reads no data: damage that nobody has found yet is up to [`crate::upkeep::scrub`].

use super::locate::{Found, Views, find_some, reachable, survey};
use super::losses::{LOST_MAX, files_with};
use crate::format::condition::{Condition, RedundancyCheck, assigned_nodes};
use hfcache_base::meta::ChunkRef;
use hfcache_base::seam::Net;
use hfcache_base::{ChunkId, ClusterMap, InodeId, NodeId, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// All chunks of files.
    pub chunks: u64,
    /// Chunks of which too few shards were found.
    pub unreadable_chunks: u64,
    pub unreadable_bytes: u64,
    /// Chunks that can be read, but do not have their full redundancy.
    pub incomplete_chunks: u64,
    /// Shards of chunks that no file has.
    pub unused_shards: u64,
    /// Storage nodes that do not respond. Their shards are not counted.
    pub unheard: Vec<NodeId>,
}

/// Checks all chunks. Also returns the files that cannot be read. `progress` gets the number of chunks
/// checked so far.
pub async fn fsck(
    net: &dyn Net,
    map: &ClusterMap,
    view: &Views<'_>,
    progress: &(dyn Fn(u64) + Send + Sync),
) -> Result<(Findings, Vec<InodeId>)> {
    let redundancy_check = RedundancyCheck::new(map);
    let (answering, unheard) = ask_around(net, map).await;
    let mut findings = Findings { unheard, ..Findings::default() };
    let mut lost = BTreeSet::new();
    let condition =
        |chunk: ChunkRef, found: &Found| redundancy_check.condition(chunk, Some(found.of(chunk.id)));
    let is_lost = |chunk: ChunkRef, found: &Found| condition(chunk, found) == Condition::Lost;
    let check = |chunks: Vec<ChunkRef>, found: Found| {
        let now = view();
        for chunk in &chunks {
            findings.chunks += 1;
            match condition(*chunk, &found) {
                Condition::Full => {}
                // Its file may have been deleted in the meantime.
                _ if now.chunk(chunk.id)?.is_none() => {}
                Condition::Lost => {
                    findings.unreadable_chunks += 1;
                    findings.unreadable_bytes += u64::from(chunk.len);
                    if lost.len() < LOST_MAX {
                        lost.insert(chunk.id);
                    }
                }
                _ => findings.incomplete_chunks += 1,
            }
        }
        let known: BTreeSet<ChunkId> = chunks.iter().map(|chunk| chunk.id).collect();
        for (chunk, shards) in found.chunks().filter(|(chunk, _)| !known.contains(chunk)) {
            // It may have become part of a file since, or may still do so.
            if now.chunk(chunk)?.is_none() && now.chunk_session(chunk)?.is_none() {
                findings.unused_shards += shards.len() as u64;
            }
        }
        progress(findings.chunks);
        Ok(())
    };
    survey(net, &answering, view, is_lost, check).await?;
    Ok((findings, files_with(view, &lost)?))
}

/// The storage nodes that respond, and those that do not.
async fn ask_around(net: &dyn Net, map: &ClusterMap) -> (BTreeSet<NodeId>, Vec<NodeId>) {
    let storage: Vec<NodeId> = map.nodes.values().filter(|n| n.storage).map(|n| n.id).collect();
    let answering = reachable(net, storage.iter().copied()).await;
    let unheard = storage.into_iter().filter(|id| !answering.contains(id)).collect();
    (answering, unheard)
}

/// What a node has of some chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    pub shards: u64,
    /// Shards that should be there and are not, or are damaged.
    pub missing: u64,
}

/// Where the shards of some chunks are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Located {
    pub unreadable_chunks: u64,
    pub incomplete_chunks: u64,
    pub holders: BTreeMap<NodeId, Held>,
    /// Storage nodes that do not respond.
    pub unheard: Vec<NodeId>,
}

/// Finds the shards of some chunks.
pub async fn locate(
    net: &dyn Net,
    map: &ClusterMap,
    chunks: &BTreeMap<ChunkId, ChunkRef>,
) -> Result<Located> {
    let redundancy_check = RedundancyCheck::new(map);
    let (answering, unheard) = ask_around(net, map).await;
    let ids: Vec<ChunkId> = chunks.keys().copied().collect();
    let found = find_some(net, &answering, &ids).await?;
    let mut located = Located { unheard, ..Located::default() };
    for chunk in chunks.values() {
        let shards = found.of(chunk.id);
        match redundancy_check.condition(*chunk, Some(shards)) {
            Condition::Full => {}
            Condition::Lost => located.unreadable_chunks += 1,
            _ => located.incomplete_chunks += 1,
        }
        for (node, _) in shards {
            located.holders.entry(*node).or_default().shards += 1;
        }
        for assigned_node in
            assigned_nodes(map, *chunk).into_iter().filter(|assigned_node| !shards.contains(assigned_node))
        {
            located.holders.entry(assigned_node.0).or_default().missing += 1;
        }
    }
    Ok(located)
}
