//! How the cluster is: collects the status of all nodes, and names the problems.

pub mod assess;
pub mod copies;
pub mod dates;
pub mod disks;
pub mod domains;
pub mod gateways;
pub mod margins;
pub mod mounts;
pub mod overview;
pub mod own;
pub mod planned;
pub mod quorum;
pub mod report;
pub mod room;
#[cfg(test)]
mod simulated;
pub mod slow;
pub mod spare;
pub mod stranded;
mod text;
pub mod versions;
pub mod writes;

use crate::data::members::FirstMembers;
use crate::migrate;
use crate::running::RunningNode;
use crate::running::call::{Question, ask_for};
use crate::running::node_info::{NodeInfo, ask_all};
use assess::{HealthInput, assess};
use hfcache_base::limits::CALL_TIMEOUT;
use hfcache_base::meta::RaftStatus;
use hfcache_base::seam::Chunks;
use hfcache_base::{Backoff, Error, Kind, NodeId, Result};
use report::{LightCounts, Status};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(crate) const INFO_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Timeout for confirming that there is a leader with a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a light member may take to find another serving replica, before its status is an error.
const FAILOVER_WAIT: Duration = Duration::from_secs(2);
/// How often to ask again while nodes are still checking their shards, and the delay in between.
const TRIES: u32 = 6;
const RETRY_DELAY: Duration = Duration::from_millis(60);

/// The status of the cluster. Each new chunk makes nodes check their shards for a moment; if that is the only
/// problem, this asks again before reporting it.
pub async fn collect(node: &Arc<RunningNode>) -> Result<Status> {
    if node.metadata.is_light() {
        let mut backoff = Backoff::new(node.clock.as_ref(), FAILOVER_WAIT);
        loop {
            match ask_serving_replica(node).await {
                Err(e) if backoff.again(&e).await => {}
                status => return status,
            }
        }
    }
    let mut tries = 0;
    loop {
        let mut status = gather(node).await?;
        tries += 1;
        if status.redundancy.is_only_unchecked() && tries < TRIES {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        if status.nodes.is_empty() {
            status.problems = vec![quorum::unheard(&FirstMembers::addresses(&node.data))];
        }
        status.problems.extend(quorum::moved(&status, node.config.listen));
        status.notes.extend(node.eviction_problem().map(|problem| format!("{problem}; see `hfcache space`")));
        if let Ok(cache) = node.cache()
            && !cache.requests.files.is_in_outage()
            && let Ok(Ok(changes)) =
                tokio::time::timeout(INFO_TIMEOUT, cache.requests.sources().changes()).await
        {
            status.notes.extend(changes);
        }
        let backup = node.overdue_backup().await;
        status.backup_overdue = backup.is_some();
        status.notes.extend(backup.map(dates::overdue_backup));
        if status.quorum {
            gateways::add_outage(&mut status, node).await;
            status.notes.extend(stranded::notes(node).await?);
        }
        let view = node.meta.read_stale();
        if let Ok(root) = node.shown_root() {
            status.notes.extend(migrate::notes(view.as_ref(), root)?);
        }
        let running = view.sessions()?.iter().filter(|session| session.node.is_light()).count() as u64;
        let off = (view.light_members()?.len() as u64).saturating_sub(running);
        return Ok(Status { light_members: LightCounts { running, off }, ..status });
    }
}

/// The status as the serving replica of this light member sees it.
async fn ask_serving_replica(node: &RunningNode) -> Result<Status> {
    let raft = node.meta.status();
    let reason = || quorum::no_serving_replica(&RaftStatus::default(), &FirstMembers::addresses(&node.data));
    let serving_replica = raft.serving_replica.ok_or_else(|| Error::new(Kind::Unavailable, reason()))?;
    let request = Question::ClusterStatus;
    let status = ask_for::<Status>(node.net.as_ref(), serving_replica, &request, CALL_TIMEOUT);
    let (status, routes) = tokio::join!(status, own::Routes::test(node));
    let mut status = status.map_err(|e| Error::new(e.kind(), format!("{} ({e})", reason())))?;
    let info = node.fresh_info().await;
    status.node = node.net.me();
    status.applied = info.applied;
    status.version = info.version.clone();
    status.mount.path = info.mount.clone();
    status.mount.session = info.session;
    status.commit = info.commit.clone();
    status.cluster_version = node.meta.map().version();
    status.mount.ready = info.mounted && info.session.is_some();
    own::add_to(&mut status, node, serving_replica, info, &routes);
    Ok(status)
}

/// Collects the status of all members and assesses it. Fails only if this node's own state is damaged.
async fn gather(node: &Arc<RunningNode>) -> Result<Status> {
    let me = node.net.me();
    let map = node.meta.map();
    let net = node.net.as_ref();
    // Before waiting for nodes that do not respond, so that it is comparable with the clocks of the others.
    let wall = node.cluster_clock.machine_time();
    let others = map.nodes.keys().copied().filter(|n| *n != me);
    let mut info: BTreeMap<NodeId, NodeInfo> = BTreeMap::new();
    // Both at once, so that a node that fails is seen within seconds.
    let (quorum, replies, own, ()) = tokio::join!(
        node.meta.read_point(QUORUM_TIMEOUT),
        ask_all(net, others, INFO_TIMEOUT),
        node.fresh_info(),
        node.store.refresh_space()
    );
    for (node, reply) in replies {
        match reply {
            Ok(reply) => drop(info.insert(node, reply)),
            Err(e) => tracing::debug!(%node, error = %e, "ask for facts"),
        }
    }
    info.insert(me, NodeInfo { wall, ..own });
    let schemes = node.store.schemes(node.meta.as_ref()).await?;
    let (totals, trash, mut maintenance, quotas) = {
        let view = node.meta.read_stale();
        (view.totals()?, view.trash_entries()?, view.maintenance()?, node.cache_quotas(view.as_ref())?)
    };
    maintenance.retain(|_, until| *until > node.clock.wall());
    Ok(assess(HealthInput {
        cluster: node.identity.cluster().to_string(),
        me,
        raft: node.meta.status(),
        quorum: quorum.is_ok(),
        facts: info,
        health: map.nodes.keys().map(|n| (*n, net.health(*n))).collect(),
        silence: map.nodes.keys().filter_map(|n| Some((*n, net.silence(*n)?))).collect(),
        totals,
        trash,
        space: node.store.space(),
        schemes,
        quotas,
        maintenance,
        map,
    }))
}
