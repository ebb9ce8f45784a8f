//! Copies repositories to the disks of nodes.

use crate::handlers::prelude::*;
use crate::running::call::FilePart;
use crate::running::member_names::find;
use crate::running::read_ahead;
use futures::{StreamExt, stream};
use hfcache_base::{InodeId, NodeId};
use hfcache_files::turn_of;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// Parts that a node reads at a time.
const PARTS_AT_ONCE: usize = 4;
/// Each node reads the parts in its own order, so that each is among the first for some and passes them on. So many may overtake one.
const PARTS_SPREAD: u64 = 7;
/// Most nodes that read at a time. They pass the data on to each other, so many hardly take longer than a few.
const NODES_AT_ONCE: usize = 1_024;
/// Names that mean every node.
const ALL: &str = "all";

/// Makes nodes read these files.
#[derive(Serialize, Deserialize)]
pub struct Warm {
    pub files: Vec<(InodeId, u64)>,
    /// As typed; empty for this node.
    pub nodes: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub struct WarmProgress {
    pub done: u64,
    pub of: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WarmedNode {
    pub node: NodeId,
    pub name: String,
    /// Why it does not have all files.
    pub error: Option<String>,
}

impl AdminRequest for Warm {
    const OP: &str = "warm";
    type Reply = Vec<WarmedNode>;

    /// Makes this node do what the user could also do by reading the files.
    fn for_user(self, _user: &User) -> Result<Self> {
        let why = "only root may copy files to other nodes; leave out --nodes, or use sudo";
        if self.nodes.is_empty() { Ok(self) } else { Err(Error::new(Kind::NotPermitted, why)) }
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<Vec<WarmedNode>> {
        let map = node.meta.map();
        let mut members = BTreeMap::new();
        for name in &self.nodes {
            match name.as_str() {
                ALL => members.extend(map.nodes.values().map(|member| (member.id, member.name.clone()))),
                name => {
                    let member = find(&map, name)?;
                    members.insert(member.id, member.name.clone());
                }
            }
        }
        if members.is_empty() {
            members.insert(node.net.me(), node.config.name.clone());
        }
        let parts: Vec<FilePart> =
            self.files.iter().flat_map(|(ino, size)| read_ahead::parts(*ino, *size)).collect();
        let size: u64 = parts.iter().map(|part| part.len).sum();
        let (done, of) = (AtomicU64::new(0), size.saturating_mul(members.len() as u64));
        let read = async |id: NodeId, part: FilePart| {
            read_ahead::ask(node.net.as_ref(), id, part).await?;
            let before = done.fetch_add(part.len, Ordering::Relaxed);
            progress.try_send(WarmProgress { done: before + part.len, of });
            Ok(())
        };
        let warm = async |(id, name): (NodeId, String)| {
            let mut order = Vec::from_iter((0..).zip(parts.iter().copied()));
            order.sort_by_key(|(at, _)| turn_of(*at, PARTS_SPREAD, id.0));
            let mut reads =
                stream::iter(order).map(|(_, part)| read(id, part)).buffer_unordered(PARTS_AT_ONCE);
            while let Some(result) = reads.next().await {
                if let Err(e) = result {
                    let e: Error = e;
                    return WarmedNode { node: id, name, error: Some(e.to_string()) };
                }
            }
            WarmedNode { node: id, name, error: None }
        };
        let mut warmed: Vec<_> =
            stream::iter(members).map(warm).buffer_unordered(NODES_AT_ONCE).collect().await;
        warmed.sort_by_key(|warmed| warmed.node);
        Ok(warmed)
    }
}
