//! Writes backups of the metadata. Each one reads the whole state, so only a few storage nodes do it. Each
//! node works out by itself whether it is one of them. If nodes disagree, there is one backup more.

use super::{Next, Worker};
use crate::backups::Writers;
use crate::running::RunningNode;
use crate::running::node_info::{NodeInfo, ask_all};
use hfcache_base::limits::CALL_TIMEOUT;
use hfcache_base::{Node, NodeId, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long a node without any backup waits for the first.
const FIRST: Duration = Duration::from_secs(60);
/// How many nodes save backups.
const WRITERS: usize = 3;

pub struct WriteBackups {
    pub node: Arc<RunningNode>,
    pub every: Duration,
}

/// The oldest members, from as many failure domains as possible. `nodes` are in order of id.
fn choose<'n>(nodes: impl Iterator<Item = &'n Node>) -> Vec<&'n Node> {
    let mut earlier: BTreeMap<&str, usize> = BTreeMap::new();
    let rank = |node: &'n Node| (*earlier.entry(&node.domain).and_modify(|n| *n += 1).or_default(), node);
    let mut ranked = Vec::from_iter(nodes.map(rank));
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().take(WRITERS).map(|(_, node)| node).collect()
}

/// Whether a node is up to date, has backups turned on, and has not failed to save the last one.
fn is_able(info: &NodeInfo) -> bool {
    info.leased
        && info.workers.iter().any(|worker| worker.name == WriteBackups::NAME && worker.error.is_none())
}

impl WriteBackups {
    /// The names of the nodes that save backups; `None` if this is one of them.
    async fn others(&self) -> Option<Vec<String>> {
        let map = self.node.meta.map();
        let net = self.node.net.as_ref();
        let mut asked = BTreeSet::new();
        let mut unable = BTreeSet::<NodeId>::new();
        loop {
            let chosen = choose(map.storage_nodes().filter(|node| !unable.contains(&node.id)));
            if chosen.len() < WRITERS || chosen.iter().any(|node| node.id == net.me()) {
                return None;
            }
            let new = Vec::from_iter(chosen.iter().map(|node| node.id).filter(|id| asked.insert(*id)));
            if new.is_empty() {
                return Some(chosen.iter().map(|node| format!("{} ({})", node.name, node.id)).collect());
            }
            let replies = ask_all(net, new, CALL_TIMEOUT).await.into_iter();
            unable.extend(replies.filter(|(_, info)| !info.as_ref().is_ok_and(is_able)).map(|(id, _)| id));
        }
    }
}

impl Worker for WriteBackups {
    const NAME: &str = "backups";

    fn delay(&self) -> Duration {
        let age = self
            .node
            .backups()
            .and_then(|backups| backups.list())
            .ok()
            .and_then(|files| files.last()?.written.elapsed().ok());
        age.map_or(FIRST.min(self.every), |age| self.every.saturating_sub(age))
    }

    fn retry_after(&self) -> Duration {
        self.every
    }

    async fn step(&mut self) -> Result<Next> {
        let backups = self.node.backups()?;
        match self.others().await {
            Some(names) => backups.leave_to(Writers { names, every: self.every }).await?,
            None => backups.keep_up().await.map_err(|e| e.context("cannot save a backup"))?,
        }
        Ok(Next::After(self.every))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::NodeState;

    #[test]
    fn backups_are_in_as_many_domains_as_possible() {
        let chosen = |domains: &str| {
            let node = |(id, domain): (u64, char)| Node {
                id: NodeId(id),
                key: [0; 32],
                name: String::new(),
                addr: ([127, 0, 0, 1], 7000).into(),
                domain: domain.into(),
                storage: true,
                capacity: 1,
                state: NodeState::Active,
            };
            let nodes = Vec::from_iter((1..).zip(domains.chars()).map(node));
            Vec::from_iter(choose(nodes.iter()).iter().map(|node| node.id.0))
        };
        assert_eq!(chosen("aa"), [1, 2]);
        assert_eq!(chosen("aaaaa"), [1, 2, 3]);
        assert_eq!(chosen("aaabb"), [1, 4, 2]);
        assert_eq!(chosen("aabbccdd"), [1, 3, 5]);
    }
}
