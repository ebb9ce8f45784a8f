//! Tasks that follow the cluster, and stop or restart this node when it cannot go on.

use super::Parts;
use crate::daemon::notify::reaches_majority;
use crate::data::members::FirstMembers;
use crate::data::{DataDir, superseded};
use crate::health::quorum;
use crate::running::metadata::Metadata;
use crate::running::stop::Stop;
use hfcache_base::meta::{Applied, Change};
use hfcache_base::seam::{ChangeSink, Net};
use hfcache_base::{Epoch, Member, Secret};
use hfcache_net::Network;
use hfcache_raft::member::Failure;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tracing::warn;

/// How often a node that lost its session checks whether it can reach the cluster again.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a removed node stays connected, so that a leaving node receives the reply and stops cleanly.
const REMOVAL_GRACE: Duration = Duration::from_secs(2);

impl Parts {
    /// Stops this node when it meets a newer generation of its cluster. A replica without metadata has nothing
    /// that could conflict, so it restarts in that generation.
    pub(super) fn watch_generation(
        &mut self,
        network: &Network,
        metadata: &Metadata,
        data: &DataDir,
        stop: &Stop,
    ) {
        let mut newer = network.newer();
        let identity = network.identity().clone();
        let replica = metadata.replica().cloned();
        let data = data.clone();
        let stop = stop.clone();
        self.tasks.spawn(async move {
            let Ok(Some(newer)) = newer.wait_for(Option::is_some).await.map(|newer| *newer) else { return };
            let is_empty = replica.is_some_and(|replica| replica.is_empty());
            if is_empty && identity.in_generation(newer.generation).save(&data.identity()).is_ok() {
                return stop.restart("the cluster was recovered, and this node joins it again");
            }
            stop.broken(superseded::record_superseded(&data, newer));
        });
    }

    /// Passes changes of the cluster map to the network, starting with epoch `from`. Stops this node when it
    /// was removed.
    pub(super) fn follow_map(
        &mut self,
        from: Epoch,
        metadata: &Metadata,
        net: &Arc<Network>,
        data: &DataDir,
        stop: &Stop,
    ) {
        let changed = Arc::new(Notify::new());
        let sink = Arc::new(MapSink { map: changed.clone(), light: Notify::new() });
        let meta = metadata.meta();
        meta.subscribe(sink.clone());
        // Each time, all connections are checked, and hundreds of light members may boot in a second.
        self.tasks.spawn(async move {
            loop {
                sink.light.notified().await;
                tokio::time::sleep(REMOVAL_GRACE).await;
                sink.map.notify_one();
            }
        });
        let metadata = metadata.clone();
        let net = net.clone();
        let data = data.clone();
        let stop = stop.clone();
        self.tasks.spawn(async move {
            let mut known: Vec<Member> = Vec::new();
            loop {
                let map = meta.map();
                let now = map.members();
                // A new node has no map until it hears from the leader, and then old ones first.
                if now.is_empty() || map.epoch < from {
                    changed.notified().await;
                    continue;
                }
                net.set_limited(map.rights.keys().copied().filter(|node| !map.trusts(*node)).collect());
                if let Some(Secret(key)) = map.gossip_key.key
                    && let Err(e) = net.identity().replace_gossip_secret(&data.identity(), key)
                {
                    warn!(error = %e, "save the gossip key");
                }
                if let Err(e) = FirstMembers::keep_up(&data, &map, metadata.is_light()) {
                    warn!(error = format!("{e:#}"), "save the members");
                }
                let mut gone = std::mem::replace(&mut known, now.clone());
                gone.retain(|member| !map.nodes.contains_key(&member.id));
                if gone.is_empty() {
                    // That also disconnects light members that were removed.
                    net.set_members(map.epoch, now);
                    changed.notified().await;
                    continue;
                }
                // Stay connected, because a leaving node still has to receive the reply.
                net.set_members(map.epoch, [&now[..], &gone].concat());
                tokio::time::sleep(REMOVAL_GRACE).await;
                if gone.iter().any(|member| member.id == net.me()) {
                    stop.broken("this node was removed from its cluster");
                }
            }
        });
    }

    /// Handles failures of the consensus. After losing its session, the node restarts as soon as it can reach
    /// the cluster. Until then, the mount stays and serves what it can, as in any outage.
    pub(super) fn watch_metadata(
        &mut self,
        metadata: &Metadata,
        net: &Arc<dyn Net>,
        data: &DataDir,
        stop: &Stop,
    ) {
        let mut failure = metadata.member().failure();
        let meta = metadata.meta();
        let metadata = metadata.clone();
        let net = net.clone();
        let data = data.clone();
        let stop = stop.clone();
        let tree = self.tree.clone();
        self.tasks.spawn(async move {
            let Ok(failure) = failure.wait_for(Option::is_some).await.map(|f| f.clone()) else { return };
            match failure {
                None => {}
                // This node is stopping or leaving, and has closed the session itself.
                Some(Failure::SessionLost) if tree.ending() => {}
                Some(Failure::Raft(_)) if tree.ending() && metadata.is_light() => {}
                Some(Failure::Raft(reason)) if metadata.is_light() => stop.broken(reason),
                Some(Failure::Raft(reason)) => stop.broken(format!("Raft failed: {reason}")),
                Some(Failure::SessionLost) => {
                    warn!(
                        "session lost: only a managed cache can be read until the cluster is reachable again"
                    );
                    let me = net.me();
                    while !reaches_majority(meta.as_ref(), net.as_ref(), me) {
                        if metadata.is_removed_light_member(&data, net.as_ref()) {
                            return stop.broken(quorum::REMOVED);
                        }
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                    stop.restart("the session was lost, and the cluster is reachable again");
                }
            }
        });
    }
}

/// Signals changes of the members.
struct MapSink {
    map: Arc<Notify>,
    light: Notify,
}

impl ChangeSink for MapSink {
    fn applied(&self, batch: &[Applied]) {
        for change in batch.iter().flat_map(|a| &a.changes) {
            match change {
                Change::Map => self.map.notify_one(),
                Change::Light(_) => self.light.notify_one(),
                _ => {}
            }
        }
    }

    fn replaced(&self) {
        self.map.notify_one();
    }
}
