//! Periodic work on the whole cache, and which node does it.

use super::{Next, Worker};
use crate::running::RunningNode;
use crate::running::node_info::{NodeInfo, ask};
use hfcache_base::limits::CALL_TIMEOUT;
use hfcache_base::meta::RaftStatus;
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{NodeId, Result};
use hfcache_endpoint::CacheUpkeep;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(3_600);
/// How long a choice holds while the leader stays the same.
const CHOICE_AGE_MAX: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// The one node that looks after the whole cache: the leader, or else the first replica that may change the
/// cache. Each node works that out by itself. If nodes disagree for a moment, work is only done twice.
pub struct Caretaker {
    node: Arc<RunningNode>,
    last: Mutex<Option<Choice>>,
}

struct Choice {
    made: MonotonicTime,
    leader: NodeId,
    is_me: bool,
}

/// The replicas that have their turn before this one: the leader, the voters, and then the others.
fn ahead_of(me: NodeId, status: &RaftStatus) -> Vec<NodeId> {
    let mut others: Vec<_> = status.voters.iter().chain(&status.learners).copied().collect();
    others.retain(|node| Some(*node) != status.leader);
    others.sort_by_key(|node| (!status.voters.contains(node), *node));
    status.leader.into_iter().chain(others).take_while(|node| *node != me).collect()
}

/// Nodes whose mount is read-only do not have this worker.
fn is_able(info: &NodeInfo) -> bool {
    info.leased && info.workers.iter().any(|worker| worker.name == KeepUp::NAME)
}

impl Caretaker {
    pub fn new(node: Arc<RunningNode>) -> Arc<Self> {
        Arc::new(Self { node, last: Mutex::default() })
    }

    pub async fn is_me(&self) -> bool {
        let node = &self.node;
        let status = node.meta.status();
        let Some(leader) = status.leader else { return false };
        if !node.may_change_cache() {
            return false;
        }
        // Held while asking: other workers wait for the same answer.
        let mut last = self.last.lock().await;
        if let Some(choice) = last.as_ref()
            && choice.leader == leader
            && node.clock.now().since(choice.made) < CHOICE_AGE_MAX
        {
            return choice.is_me;
        }
        let mut is_me = true;
        for other in ahead_of(node.net.me(), &status) {
            if node.may_write_as_root(other)
                && ask(node.net.as_ref(), other, CALL_TIMEOUT).await.is_ok_and(|info| is_able(&info))
            {
                is_me = false;
                break;
            }
        }
        *last = Some(Choice { made: node.clock.now(), leader, is_me });
        is_me
    }
}

/// Does the hourly work.
pub struct KeepUp {
    node: Arc<RunningNode>,
    caretaker: Arc<Caretaker>,
    /// When this node has started or last done the hourly work. It goes on counting while another node is
    /// the caretaker, so that a change of leader does not put the work off.
    done: MonotonicTime,
}

impl KeepUp {
    pub fn new(node: Arc<RunningNode>, caretaker: Arc<Caretaker>) -> Self {
        Self { done: node.clock.now(), node, caretaker }
    }
}

impl Worker for KeepUp {
    const NAME: &str = "upkeep";

    fn retry_after(&self) -> Duration {
        RETRY_AFTER
    }

    async fn step(&mut self) -> Result<Next> {
        let node = Arc::clone(&self.node);
        let upkeep = CacheUpkeep::new(node.cache()?);
        if node.clock.now().since(self.done) >= UPKEEP_INTERVAL && self.caretaker.is_me().await {
            self.done = node.clock.now();
            let space = node.cache_space()?;
            // A part that fails does not hold up the others.
            let mut results = vec![
                space.expire().await,
                upkeep.clean_up().await,
                node.access_control()?.record.tidy().await,
            ];
            if space.settings().await?.is_some() {
                results.push(space.make_records().await);
            }
            results.into_iter().collect::<Result<()>>()?;
        }
        Ok(Next::Every(CHECK_INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_comes_first_and_learners_last() {
        let ids = |ids: &[u64]| Vec::from_iter(ids.iter().copied().map(NodeId));
        let status = RaftStatus {
            leader: Some(NodeId(4)),
            voters: ids(&[5, 4, 3]),
            learners: ids(&[2, 1]),
            ..RaftStatus::default()
        };
        for (me, ahead) in [(4, &[][..]), (3, &[4]), (5, &[4, 3]), (2, &[4, 3, 5, 1])] {
            assert_eq!(ahead_of(NodeId(me), &status), ids(ahead), "{me}");
        }
    }
}
