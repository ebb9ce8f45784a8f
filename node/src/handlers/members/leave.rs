//! Announces that this node leaves, waits until others have taken over its data, then removes it.

use crate::handlers::prelude::*;
use crate::health::room;
use crate::mount::point;
use crate::running::call::{Question, ask_for};
use crate::running::node_info::{LeaveProgress, ask_all, repair_seconds_left};
use crate::units::{bytes, count, list};
use hfcache_base::limits::CHUNK_TARGET;
use hfcache_base::meta::Op;
use hfcache_base::seam::Health;
use hfcache_base::{ClusterMap, NodeId, NodeState, Scheme};
use hfcache_storage::Losses;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// How often to ask the other nodes for their progress.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
/// How often to check all chunks while other nodes are down.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const INFO_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait until a node has stopped leaving.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before the node stops, so that the reply reaches the client.
const STOP_DELAY: Duration = Duration::from_millis(300);
/// How long to wait for the news of this node's removal after the reply was lost.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Leave {
    pub force: bool,
    pub dry_run: bool,
}

/// The consequences of leaving.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeavePlan {
    node: NodeId,
    pub storage: bool,
    /// Storage nodes that are left.
    pub remaining: u64,
    /// The scheme of new data, as "k+m".
    pub scheme_now: String,
    /// The scheme of new data after leaving.
    pub scheme_after: String,
    /// Shards to move.
    pub shards: u64,
    pub bytes: u64,
    /// Why this needs `--force`.
    pub objection: Option<String>,
    /// Why it is refused, even with `--force`.
    pub refusal: Option<String>,
    /// Unreachable storage nodes, which cannot take over any data.
    pub down: Vec<NodeId>,
    /// Who may not find the cluster without this node.
    pub warnings: Vec<String>,
}

/// Determines the consequences from the cluster map; pure. `widest` is the largest number of shards of any
/// chunk.
fn plan(map: &ClusterMap, node: NodeId, widest: u8, shards: u64, bytes: u64) -> LeavePlan {
    let storage = map.nodes.get(&node).is_some_and(|n| n.storage);
    let taking: Vec<NodeId> = map.storage_nodes().map(|n| n.id).collect();
    let remaining = taking.iter().filter(|n| **n != node).count();
    // Counts this node even if it is already leaving, to compare with the redundancy before that.
    let with = remaining + usize::from(storage);
    let before = Scheme::choose(with, CHUNK_TARGET);
    let after = Scheme::choose(remaining, CHUNK_TARGET);
    let objection = if !storage {
        None
    } else if remaining == 0 {
        Some("no other storage node is left, so all data would be lost".into())
    } else if Scheme::parity_for(remaining) < Scheme::parity_for(with) {
        Some(format!(
            "with {} left, data would survive the loss of {} instead of {}",
            count(remaining as u64, "storage node", "storage nodes"),
            count(u64::from(Scheme::parity_for(remaining)), "node", "nodes"),
            Scheme::parity_for(with)
        ))
    } else if usize::from(widest) > remaining {
        Some(format!(
            "some chunks have {widest} shards on different nodes, but only {} would be left",
            count(remaining as u64, "storage node", "storage nodes")
        ))
    } else {
        None
    };
    LeavePlan {
        node,
        storage,
        remaining: remaining as u64,
        scheme_now: before.to_string(),
        scheme_after: after.to_string(),
        shards,
        bytes,
        objection,
        ..LeavePlan::default()
    }
}

/// Why a node cannot leave, even with `--force`; pure. `others` is the number of other reachable members.
fn refusal(votes: bool, others: usize, losses: &Losses) -> Option<String> {
    if votes && others == 0 {
        return Some("no other node is reachable, so the cluster would lose its quorum".into());
    }
    (losses.lost_chunks > 0).then(|| {
        let reason = if losses.unheard.is_empty() {
            "too few storage nodes would be left".to_owned()
        } else {
            format!("{} is down, and too few storage nodes would be left", list(&losses.unheard))
        };
        format!(
            "{} ({}) would become unreadable: {reason}. Add a node first",
            count(losses.lost_files, "file", "files"),
            bytes(losses.lost_bytes)
        )
    })
}

impl AdminRequest for Leave {
    const OP: &str = "leave";
    type Reply = LeavePlan;

    /// Continues when the client disconnects, so that the node does not get stuck half-way.
    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<LeavePlan> {
        let node = node.clone();
        let progress = progress.clone();
        let work = tokio::spawn(async move { leave(&node, self, &progress).await });
        work.await.map_err(|e| Error::new(Kind::Internal, "leave the cluster").with_source(e))?
    }
}

async fn leave(node: &Arc<RunningNode>, options: Leave, progress: &Progress) -> Result<LeavePlan> {
    let busy = || Error::new(Kind::Busy, "this node is already leaving; `hfcache status` shows the progress");
    let _one = node.leaving.running.try_lock().map_err(|_| busy())?;
    node.leaving.canceled.store(false, Ordering::Release);
    let me = node.net.me();
    node.meta
        .read_point(QUORUM_TIMEOUT)
        .await
        .map_err(|e| e.context("cannot leave while the cluster has no quorum; try again later"))?;
    if !options.dry_run {
        node.save_last_usage().await;
    }
    if node.metadata.is_light() {
        let scheme = plan(&node.meta.map(), me, 0, 0, 0);
        return if options.dry_run { Ok(scheme) } else { depart(node).await.map(|()| scheme) };
    }
    if node.meta.map().nodes.len() <= 1 {
        return Err(Error::new(
            Kind::NotSupported,
            "this is the only node of the cluster: stop it and delete its data directory instead",
        ));
    }
    let warnings = super::stranded::stranded_without(node, me).await?;
    let plan = LeavePlan { warnings, ..consider(node, me, progress).await? };
    if options.dry_run {
        return Ok(plan);
    }
    if let Some(refusal) = &plan.refusal {
        return Err(Error::new(Kind::Invalid, format!("{refusal}.")));
    }
    if let Some(objection) = plan.objection.as_ref().filter(|_| !options.force) {
        return Err(Error::new(Kind::Invalid, format!("{objection}. Add a node first, or use --force.")));
    }
    tracing::info!(shards = plan.shards, bytes = %bytes(plan.bytes), "leaving the cluster");
    set_state(node, me, NodeState::Leaving).await?;
    tracing::info!("announced that this node is leaving; other nodes are taking over");
    let ready = wait_until_unneeded(node, plan.storage && plan.remaining > 0, progress).await;
    *node.leaving.progress.lock() = None;
    ready?;
    depart(node).await.map(|()| plan)
}

/// Removes this node, which nobody needs any more, and stops it.
async fn depart(node: &RunningNode) -> Result<()> {
    // Unmount first, because nothing can be saved after this node was removed.
    let unmounted = node.mount.take_down().await;
    unmounted.map_err(|e| Error::new(Kind::Busy, format!("unmount before leaving: {e:#}")))?;
    match node.meta.commit(Op::RemoveNode(node.net.me())).await {
        Ok(_) => {}
        // The reply may be lost, because this node is no longer a member.
        Err(_) if was_removed(node).await => {}
        Err(e) => return Err(e.context("leave the cluster")),
    }
    tracing::info!("left the cluster");
    if let Err(e) = node.data.record_left() {
        tracing::warn!(error = format!("{e:#}"), "record that this node has left");
    }
    point::unprotect(&node.paths.mount);
    let stop = node.stop.clone();
    tokio::spawn(async move {
        tokio::time::sleep(STOP_DELAY).await;
        stop.request("left the cluster");
    });
    Ok(())
}

/// Determines the consequences if `leaving` leaves or is drained, including what the other nodes actually
/// hold.
pub async fn consider(node: &Arc<RunningNode>, leaving: NodeId, progress: &Progress) -> Result<LeavePlan> {
    let me = node.net.me();
    let map = node.meta.map();
    let others = map.nodes.keys().copied().filter(|n| *n != me);
    let mut info = ask_all(node.net.as_ref(), others, INFO_TIMEOUT).await;
    info.insert(me, Ok(node.info()));
    let held = info.remove(&leaving).and_then(Result::ok).and_then(|info| info.shards).unwrap_or_default();
    let widest = node.store.schemes(node.meta.as_ref()).await?.widest;
    let mut plan = plan(&map, leaving, widest, held.held, held.bytes);
    // Keeps the client from timing out.
    let tell = |_| progress.try_send(());
    let losses = if plan.storage { node.losses(leaving, true, &[], &tell).await? } else { Losses::default() };
    let reachable = info.values().filter(|info| info.is_ok()).count();
    plan.refusal = refusal(node.meta.status().voters.contains(&leaving), reachable, &losses);
    if plan.storage && plan.refusal.is_none() && losses.unheard.is_empty() {
        let answered = |id: &NodeId| info.get(id)?.as_ref().ok().filter(|info| info.capacity > 0);
        let staying = Vec::from_iter(
            map.storage_nodes().filter_map(|n| Some((n.name.as_str(), answered(&n.id)?.capacity))),
        );
        let all_held = held.bytes
            + info.values().flatten().filter_map(|info| Some(info.shards.as_ref()?.bytes)).sum::<u64>();
        let data = node.meta.read_stale().totals()?.stored();
        let is_recoded = usize::from(widest) > staying.len();
        plan.refusal = room::shortage(&staying, data, all_held, is_recoded)
            .filter(|_| staying.len() as u64 == plan.remaining);
    }
    plan.down = losses.unheard;
    Ok(plan)
}

/// Waits until other nodes have taken over this node's data and vote. What nodes that are down should take
/// over is rebuilt elsewhere once they are out of the placement.
async fn wait_until_unneeded(node: &RunningNode, storage: bool, progress: &Progress) -> Result<()> {
    let me = node.net.me();
    let mut now = LeaveProgress::default();
    let mut held_up = 0;
    let mut checked: Option<Instant> = None;
    let mut safe: bool = !storage;
    loop {
        refuse_canceled(node)?;
        let most = now.most;
        now = if storage { ask_others(node).await } else { LeaveProgress::default() };
        now.most = most.max(now.missing);
        if now.is_done() && !safe && checked.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL) {
            // Check what the other nodes actually hold, not only what they should hold.
            checked = Some(Instant::now());
            match node.losses(me, false, &[], &|_| ()).await {
                Ok(losses) => {
                    held_up = losses.lost_chunks;
                    safe = losses.lost_chunks == 0;
                }
                // One of them may have just stopped.
                Err(e) => tracing::warn!(error = %e, "check the data on the other nodes"),
            }
        }
        now.held_up = held_up;
        let votes = node.meta.status().voters.contains(&me);
        if now.is_done() && safe && !votes {
            return refuse_canceled(node);
        }
        progress.try_send(&now);
        *node.leaving.progress.lock() = Some(now.clone());
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}

fn refuse_canceled(node: &RunningNode) -> Result<()> {
    if node.leaving.canceled.load(Ordering::Acquire) {
        Err(Error::new(Kind::Canceled, "cancelled by `hfcache node leave --cancel`: this node stays"))
    } else {
        Ok(())
    }
}

async fn ask_others(node: &RunningNode) -> LeaveProgress {
    let map = node.meta.map();
    let others = map.storage_nodes().map(|n| n.id).filter(|n| *n != node.net.me());
    let info = ask_all(node.net.as_ref(), others, INFO_TIMEOUT).await;
    let all_up = info.values().all(|info| info.is_ok());
    let mut now = LeaveProgress::default();
    let mut busy = Vec::new();
    for (other, info) in info {
        let Some(shards) = info.ok().and_then(|f| f.shards) else {
            now.down.push(other);
            continue;
        };
        now.missing += shards.missing;
        // While a node is down, the others keep waiting for shards from it and never report `checked`.
        now.unchecked += u64::from(shards.epoch != map.epoch || (!shards.checked && all_up));
        busy.push(shards);
    }
    now.seconds_left = repair_seconds_left(&busy);
    now
}

pub async fn set_state(node: &RunningNode, id: NodeId, state: NodeState) -> Result<()> {
    let state = Op::UpdateNode { id, addr: None, capacity: None, state: Some(state) };
    node.meta.commit(state).await.map(drop)
}

/// Stops leaving. This node stays and gets its shards back.
#[derive(Serialize, Deserialize)]
pub struct Cancel {}

#[derive(Serialize, Deserialize)]
pub struct Canceled {
    leaving: bool,
}

impl AdminRequest for Cancel {
    const OP: &str = "leave-cancel";
    type Reply = Canceled;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Canceled> {
        node.leaving.canceled.store(true, Ordering::Release);
        let late =
            || Error::new(Kind::Busy, "too late: this node has already moved its data away and is stopping");
        let stopped = tokio::time::timeout(CANCEL_TIMEOUT, node.leaving.running.lock()).await;
        let _one = stopped.map_err(|_| late())?;
        node.meta.read_point(QUORUM_TIMEOUT).await.map_err(|e| e.context("stay in the cluster"))?;
        match node.meta.map().nodes.get(&node.net.me()).map(|n| n.state) {
            Some(NodeState::Leaving) => {}
            Some(_) => return Err(Error::new(Kind::Invalid, "this node is not leaving")),
            None => return Err(late()),
        }
        set_state(node, node.net.me(), NodeState::Active).await?;
        tracing::info!("stopped leaving; this node stays in the cluster");
        Ok(Canceled { leaving: false })
    }
}

/// Whether the cluster has removed this node. The leader may stop sending the log before this node has
/// applied the removal, so it also asks the others.
async fn was_removed(node: &RunningNode) -> bool {
    let until = Instant::now() + REMOVAL_TIMEOUT;
    let me = node.net.me();
    loop {
        let map = node.meta.map();
        let is_gone = if node.metadata.is_light() {
            map.nodes.keys().any(|other| node.net.health(*other) == Health::Refuses)
        } else {
            !map.nodes.contains_key(&me)
        };
        if is_gone {
            return true;
        }
        if Instant::now() >= until {
            return false;
        }
        let request = Question::RemovedSince(map.epoch);
        let others = map.nodes.keys().filter(|other| **other != me);
        let asked = others.map(|other| ask_for::<bool>(node.net.as_ref(), *other, &request, INFO_TIMEOUT));
        if futures::future::join_all(asked).await.iter().any(|removed| matches!(removed, Ok(true))) {
            return true;
        }
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::Node;

    fn map(storage: u64, mount_only: u64) -> ClusterMap {
        let mut map = ClusterMap::default();
        for i in 1..=storage + mount_only {
            let node = Node {
                id: NodeId(i),
                key: [0; 32],
                name: format!("n{i}"),
                addr: format!("10.0.0.{i}:1").parse().unwrap(),
                domain: String::new(),
                storage: i <= storage,
                capacity: 1,
                state: NodeState::Active,
            };
            map.nodes.insert(node.id, node);
        }
        map.rebuild();
        map
    }

    #[test]
    fn leaving_is_refused_only_where_something_would_be_lost() {
        let cases = [
            (map(1, 0), 1, 1, true),
            (map(2, 0), 1, 2, true),
            (map(3, 0), 1, 2, false),
            (map(3, 0), 1, 3, true),
            (map(4, 0), 1, 4, true),
            (map(5, 0), 1, 4, false),
            (map(5, 0), 1, 5, true),
            (map(3, 1), 4, 3, false),
        ];
        for (i, (map, node, widest, refused)) in cases.into_iter().enumerate() {
            let plan = plan(&map, NodeId(node), widest, 0, 0);
            assert_eq!(plan.objection.is_some(), refused, "case {i}: {plan:?}");
        }
    }

    #[test]
    fn force_does_not_help_where_data_or_the_quorum_would_go() {
        let lost = |unheard: &[u64]| Losses {
            lost_chunks: 3,
            lost_files: 2,
            unheard: unheard.iter().copied().map(NodeId).collect(),
            ..Losses::default()
        };
        assert_eq!(refusal(true, 1, &Losses::default()), None);
        assert_eq!(refusal(false, 0, &Losses::default()), None);
        assert!(refusal(true, 0, &Losses::default()).unwrap().contains("quorum"));
        let reason = refusal(true, 2, &lost(&[3])).unwrap();
        assert!(reason.contains("2 files") && reason.contains("n3 is down"), "{reason}");
        assert!(!refusal(true, 2, &lost(&[])).unwrap().contains("is down"));
    }

    #[test]
    fn a_node_that_has_said_it_leaves_is_judged_as_before() {
        let mut map = map(3, 0);
        if let Some(node) = map.nodes.get_mut(&NodeId(2)) {
            node.state = NodeState::Leaving;
        }
        map.rebuild();
        let plan = plan(&map, NodeId(2), 3, 1, 1);
        assert_eq!((plan.scheme_now.as_str(), plan.scheme_after.as_str()), ("2+1", "1+1"));
        assert!(plan.objection.is_some());
    }
}
