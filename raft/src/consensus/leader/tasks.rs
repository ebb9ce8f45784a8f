//! Background work of the leader: membership, unreachable nodes, the index, and more copies for chunks that
//! were written when the cluster was smaller.

use super::membership::{Group, MembershipChange, new_states, plan};
use super::{Leader, cluster_version};
use crate::consensus::machine::Raft;
use crate::consensus::machine::store::Store;
use crate::kv::on_disk::Reader;
use crate::state::StateView;
use hfcache_base::limits::{CALL_TIMEOUT, PARTITION_WIDTH_MAX};
use hfcache_base::meta::{Applied, Change, ChunkRef, Op};
use hfcache_base::seam::{ChangeSink, Clock, MetaView, Rng};
use hfcache_base::{ChunkId, Error, Feature, Kind, NodeId, NodeState, Result, Scheme, Secret};
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(500);
/// A voter that has been silent for this long is replaced if a spare is available.
const VOTER_SILENCE: Duration = Duration::from_secs(180);
/// A node at most this many entries behind counts as caught up.
const CAUGHT_UP: u64 = 1_000;
/// Chunks checked for missing parity at a time, and for how long in each round. The other duties wait
/// meanwhile.
const RAISE_PAGE: usize = 1_024;
const RAISE_TIME_MAX: Duration = Duration::from_millis(250);
/// For how long in each round the index is built or checked.
const INDEX_TIME_MAX: Duration = Duration::from_millis(250);
/// Most new chunks with missing parity to remember. Beyond that, all chunks are checked again.
const UPDATES_MAX: usize = 65_536;

pub struct LeaderTasks {
    raft: Raft,
    store: Arc<Store>,
    clock: Arc<dyn Clock>,
    me: NodeId,
    leader: Arc<Leader>,
    /// Storage nodes that are silent for this long are removed from the placement; `None` disables this.
    down_out: Option<Duration>,
    rng: Arc<dyn Rng>,
    new_chunks: Arc<NewChunks>,
}

/// Chunks that were committed with less parity than the cluster can afford. Writers pick the scheme by the
/// nodes they see up, so this also happens after the scan of all chunks, while a node is joining or away.
struct NewChunks {
    store: Arc<Store>,
    few: Mutex<BTreeSet<ChunkId>>,
    /// Whether some did not fit into `few`.
    more: AtomicBool,
}

impl ChangeSink for NewChunks {
    fn applied(&self, batch: &[Applied]) {
        let mut nodes = None;
        for change in batch.iter().flat_map(|a| &a.changes) {
            let Change::ChunkAdded(chunk) = change else { continue };
            let nodes = *nodes.get_or_insert_with(|| self.store.map().storage_nodes().count());
            if chunk.scheme.is_low(nodes) {
                let mut few = self.few.lock();
                if few.len() < UPDATES_MAX {
                    few.insert(chunk.id);
                } else {
                    self.more.store(true, Ordering::Relaxed);
                }
            }
        }
    }

    fn replaced(&self) {
        self.more.store(true, Ordering::Relaxed);
    }
}

/// Progress of the scan for chunks with too little parity.
#[derive(Default)]
struct ParityScan {
    /// All chunks before `after` have what is right for this many storage nodes.
    nodes: usize,
    after: ChunkId,
    done: bool,
}

impl LeaderTasks {
    pub fn new(
        raft: Raft,
        store: Arc<Store>,
        clock: Arc<dyn Clock>,
        me: NodeId,
        leader: Arc<Leader>,
        down_out: Option<Duration>,
        rng: Arc<dyn Rng>,
    ) -> Self {
        let new_chunks =
            Arc::new(NewChunks { store: store.clone(), few: Mutex::default(), more: AtomicBool::new(false) });
        store.subscribe(new_chunks.clone());
        Self { raft, store, clock, me, leader, down_out, rng, new_chunks }
    }

    /// Runs forever.
    pub async fn run(self) {
        let mut raising = ParityScan::default();
        loop {
            self.clock.sleep(INTERVAL).await;
            if !self.leader.on_duty() {
                self.leader.elected().await;
                // A new leader starts from scratch.
                raising = ParityScan::default();
                self.new_chunks.few.lock().clear();
                continue;
            }
            let listened = self.leader.listen().await;
            let is_heard = listened.is_ok();
            log_failure("check which nodes respond", listened);
            if !is_heard {
                continue;
            }
            if let Err(error) = self.leader.raise_outdated().await {
                log_failure("raise the cluster version", Err(error));
                continue;
            }
            log_failure("set the cluster time back", self.set_time_back().await);
            log_failure("close silent sessions", self.close_sessions().await);
            log_failure("update node states", self.update_states().await);
            log_failure("change membership", self.change_membership().await);
            log_failure("update the cluster version", self.update_versions().await);
            log_failure("build the index", self.build_index().await);
            log_failure("replace the gossip key", self.replace_gossip_key().await);
            log_failure("add parity", self.raise_parity(&mut raising).await);
        }
    }

    fn view(&self) -> StateView<Reader> {
        StateView::new(self.store.reader())
    }

    async fn set_time_back(&self) -> Result<()> {
        // Brings the clock of this node up to date.
        self.leader.time();
        let Some(time) = self.leader.time.lock().go_back(self.clock.now()) else { return Ok(()) };
        tracing::warn!("setting the cluster time back, because it is far ahead of the clocks");
        self.leader.decide(Op::SetTimeBack(time)).await.map(drop)
    }

    async fn close_sessions(&self) -> Result<()> {
        let silent = self.leader.expired_sessions();
        if silent.is_empty() {
            return Ok(());
        }
        tracing::warn!(sessions = ?silent, "closing sessions of silent nodes");
        for session in &silent {
            let owner = self.view().owner_of(*session)?;
            if let Some(node) = owner
                && self.view().is_replaced(node)?
            {
                self.leader.decide(Op::RemoveNode(node)).await?;
            }
        }
        self.leader.decide(Op::CloseSessions(silent)).await?;
        Ok(())
    }

    async fn update_states(&self) -> Result<()> {
        let running = self.view().sessions()?.into_iter().map(|s| s.node).collect();
        let expected_away = self.view().maintenance()?;
        let now = self.leader.time();
        let mut silent = self.down_out.map(|after| self.leader.silent(after)).unwrap_or_default();
        silent.retain(|id| expected_away.get(id).is_none_or(|until| *until <= now));
        for (id, state) in new_states(&self.store.map(), &running, &silent) {
            if state == NodeState::Out {
                tracing::warn!(node = %id, "node has been silent for too long; moving its shards to other nodes");
            }
            self.leader.decide(Op::UpdateNode { id, addr: None, capacity: None, state: Some(state) }).await?;
        }
        Ok(())
    }

    fn group(&self) -> Option<Group> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let replication = metrics.replication.as_ref()?;
        let last = metrics.last_log_index.unwrap_or(0);
        let seen = self.leader.seen();
        let ready = replication
            .iter()
            .filter(|(id, _)| **id != self.me.0)
            .filter(|(_, at)| at.as_ref().is_some_and(|at| at.index + CAUGHT_UP >= last))
            .map(|(id, _)| NodeId(*id))
            .filter(|id| seen.contains(id))
            .chain([self.me])
            .collect();
        Some(Group {
            voters: membership.voter_ids().map(NodeId).collect(),
            learners: membership.non_write_voter_ids().map(NodeId).collect(),
            ready,
            silent: self.leader.silent(VOTER_SILENCE),
        })
    }

    async fn change_membership(&self) -> Result<()> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        if metrics.membership_config.membership().get_joint_config().len() > 1 {
            // A leader failed or timed out between the two steps of a change: finish it.
            return self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await;
        }
        let Some(group) = self.group() else { return Ok(()) };
        let Some(step) = plan(&self.store.map(), &group) else { return Ok(()) };
        if matches!(&step, MembershipChange::SetVoters(voters) if !voters.contains(&self.me))
            && group.voters.len() > 1
        {
            // The next leader will remove this node.
            tracing::info!("transferring leadership because this node is leaving");
            self.leader.hand_over().await?;
            return Ok(());
        }
        tracing::info!(?step, "changing membership");
        let raw = |ids: BTreeSet<NodeId>| ids.into_iter().map(|id| id.0).collect::<BTreeSet<u64>>();
        let change = match step {
            MembershipChange::AddLearners(ids) => {
                let nodes: BTreeMap<u64, openraft::EmptyNode> =
                    ids.into_iter().map(|id| (id.0, openraft::EmptyNode::default())).collect();
                ChangeMembers::AddNodes(nodes)
            }
            MembershipChange::SetVoters(ids) => ChangeMembers::ReplaceAllVoters(raw(ids)),
            MembershipChange::Remove(ids) => ChangeMembers::RemoveNodes(raw(ids)),
        };
        self.change(change).await
    }

    async fn change(&self, change: ChangeMembers<u64, openraft::EmptyNode>) -> Result<()> {
        tokio::select! {
            // A removed voter stays a learner until the next step removes it.
            changed = self.raft.change_membership(change, true) => {
                changed.map_err(|e| Error::new(Kind::Unavailable, e.to_string()))?;
                Ok(())
            }
            () = self.clock.sleep(CALL_TIMEOUT) => Err(Error::new(Kind::TimedOut, "no quorum")),
        }
    }

    /// Records which cluster versions the members support.
    async fn update_versions(&self) -> Result<()> {
        let map = self.store.map();
        let mut supported = self.leader.supported();
        supported.retain(|id, version| map.nodes.contains_key(id) && map.versions.get(id) != Some(version));
        let op = Op::UpdateVersions(supported.clone());
        // A report from before the last rise may be too low by now.
        if !supported.is_empty() && cluster_version::check(&map, &op).is_ok() {
            self.leader.decide(op).await?;
            tracing::info!(?supported, cluster_version = self.store.map().version(), "members were upgraded");
        }
        Ok(())
    }

    /// Goes on with the build of the index, or with its check.
    async fn build_index(&self) -> Result<()> {
        if !self.store.map().has(Feature::Index) {
            return Ok(());
        }
        let is_complete = self.view().index_status()?.is_some();
        let since = self.view().index_pass_since()?;
        // The build makes the state grow, and the cluster works without an index.
        let is_due = if is_complete { since.is_some() } else { !self.store.disk_space().is_closed() };
        if !is_due {
            return Ok(());
        }
        let since = since.unwrap_or_else(|| self.leader.time());
        let until = self.clock.now().after(INDEX_TIME_MAX);
        while self.clock.now() < until {
            self.leader.decide(Op::BuildIndex).await?;
            if self.view().index_pass_since()?.is_none() {
                let took = Duration::from_nanos(self.leader.time().0.saturating_sub(since.0).max(0) as u64);
                let done = if is_complete { "checked" } else { "built" };
                tracing::info!(?took, "{done} the index of the metadata");
                break;
            }
        }
        Ok(())
    }

    async fn replace_gossip_key(&self) -> Result<()> {
        if self.store.map().gossip_key.is_outdated {
            let mut key = [0; 32];
            for part in key.as_chunks_mut().0 {
                *part = self.rng.next_u64().to_le_bytes();
            }
            self.leader.decide(Op::SetGossipKey(Secret(key))).await?;
            tracing::info!("replaced the gossip key");
        }
        Ok(())
    }

    /// Raises the parity of new chunks, and goes on with the scan.
    async fn raise_parity(&self, raising: &mut ParityScan) -> Result<()> {
        // More nodes than fit into a row change nothing.
        let nodes = self.store.map().storage_nodes().count().min(PARTITION_WIDTH_MAX);
        let has_grown = nodes > raising.nodes;
        if self.new_chunks.more.swap(false, Ordering::Relaxed) || has_grown {
            *raising = ParityScan { nodes, ..ParityScan::default() };
        }
        // What is written while the cluster is smaller needs a scan when it grows again.
        raising.nodes = nodes;
        let raised = self.raise_new(nodes).await;
        if raised.is_err() {
            self.new_chunks.more.store(true, Ordering::Relaxed);
        }
        raised?;
        let until = self.clock.now().after(RAISE_TIME_MAX);
        while !raising.done && self.clock.now() < until {
            let page = self.view().chunks(raising.after, RAISE_PAGE)?;
            self.add_parity(page.iter().copied(), nodes).await?;
            match page.last() {
                Some(last) => raising.after = last.id,
                None => raising.done = true,
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    async fn raise_new(&self, nodes: usize) -> Result<()> {
        let ids: Vec<ChunkId> = {
            let mut few = self.new_chunks.few.lock();
            let rest = few.iter().nth(RAISE_PAGE).copied().map(|first| few.split_off(&first));
            std::mem::replace(&mut *few, rest.unwrap_or_default()).into_iter().collect()
        };
        if ids.is_empty() {
            return Ok(());
        }
        let view = self.view();
        let mut chunks = Vec::with_capacity(ids.len());
        for id in ids {
            chunks.extend(view.chunk(id)?);
        }
        drop(view);
        self.add_parity(chunks.into_iter(), nodes).await
    }

    async fn add_parity(&self, chunks: impl Iterator<Item = ChunkRef>, nodes: usize) -> Result<()> {
        let parity = Scheme::parity_for(nodes);
        let chunks: Vec<ChunkId> = chunks.filter(|c| c.scheme.is_low(nodes)).map(|c| c.id).collect();
        if !chunks.is_empty() {
            tracing::info!(chunks = chunks.len(), parity, "adding parity");
            self.leader.decide(Op::RaiseParity { chunks, parity }).await?;
        }
        Ok(())
    }
}

fn log_failure(doing: &str, outcome: Result<()>) {
    if let Err(e) = outcome {
        if e.kind().is_transient() {
            tracing::debug!(error = %e, "cannot {doing}");
        } else {
            tracing::warn!(error = %e, "cannot {doing}");
        }
    }
}
