//! Opens the metadata of a node, and waits for its cluster.

use super::systemd;
use crate::data::DataDir;
use crate::data::config::Config;
use crate::data::members::FirstMembers;
use crate::health::quorum;
use crate::running::metadata::Metadata;
use crate::running::twins;
use anyhow::{Context, Result, bail};
use hfcache_base::seam::{Clock, Health, Meta, Net, Rng};
use hfcache_base::{Epoch, HandoverLog, Kind};
use hfcache_raft::consensus::{Consensus, OpenOptions};
use hfcache_raft::light::{Light, LightOptions};
use hfcache_raft::member::OpenedSession;
use hfcache_storage::RealDisk;
use std::sync::Arc;
use std::time::Duration;
use tracing::warn;

/// Timeout of one attempt to reach a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check whether there is news to report while waiting for the cluster.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

impl Metadata {
    pub async fn open(
        data: &DataDir,
        config: &Config,
        net: Arc<dyn Net>,
        clock: Arc<dyn Clock>,
        rng: Arc<dyn Rng>,
        handover: Arc<HandoverLog>,
    ) -> Result<Self> {
        if config.light {
            let FirstMembers { epoch, members, .. } = FirstMembers::load(data)?;
            let seeds: Vec<_> = members.iter().map(|member| member.id).collect();
            net.set_members(epoch, members);
            twins::refuse(net.as_ref(), clock.as_ref(), seeds.clone(), config.listen, data).await?;
            return Ok(Self::Light(Light::start(LightOptions {
                handover,
                ..LightOptions::new(data.path().into(), Arc::new(RealDisk), net, clock, rng, seeds)
            })));
        }
        let mut options = OpenOptions::new(data.raft(), net.me(), Arc::new(RealDisk), net, clock, rng);
        options.down_out = config.down_out()?;
        options.handover = handover;
        let held_in = data.clone();
        options.holds_version = Arc::new(move || held_in.holds_version());
        options.count_file = Some(data.raft_count());
        let consensus = Consensus::open(options).await.map_err(|e| {
            let damaged =
                !matches!(e.kind(), Kind::Busy | Kind::Version | Kind::NoSpace | Kind::NotPermitted);
            let help =
                if damaged { format!(".\nIf it is damaged: {}", data.way_back()) } else { String::new() };
            anyhow::anyhow!("{e:#}{help}").context("open the metadata")
        })?;
        data.record_ran()?;
        Ok(Self::Replica(consensus))
    }

    /// Lets the members from the time of joining call until the map is as new. Returns their epoch.
    pub fn admit_first_members(&self, data: &DataDir, net: &dyn Net) -> Result<Epoch> {
        let Self::Replica(consensus) = self else { return Ok(Epoch(0)) };
        let map = consensus.map();
        data.record_version(map.version())?;
        let joined = match FirstMembers::load(data) {
            Err(e) if !map.nodes.is_empty() => {
                warn!(error = format!("{e:#}"), "ignoring the list of members");
                FirstMembers::default()
            }
            joined => joined?,
        };
        if map.epoch < joined.epoch {
            net.set_members(joined.epoch, joined.members);
        }
        Ok(joined.epoch)
    }

    /// Waits without a time limit until this node has a session and a quorum, and tells what it is waiting
    /// for.
    pub async fn reach_cluster(self, data: DataDir, net: Arc<dyn Net>) -> Result<OpenedSession> {
        tokio::select! {
            reached = self.wait_for_cluster() => reached,
            removed = self.report_what_is_missing(&data, net.as_ref()) => Err(removed),
        }
    }

    async fn wait_for_cluster(&self) -> Result<OpenedSession> {
        if let Self::Light(light) = self {
            light.attached().await;
        }
        let (meta, session) = match self.member().open_session().await {
            Ok(session) => (self.meta(), session),
            Err(e) if e.kind() == Kind::NotFound => bail!(quorum::REMOVED),
            // The session of the last process has just ended, so the node is about to restart.
            Err(e) if e.kind() == Kind::Fenced => std::future::pending().await,
            Err(e) => return Err(e.into()),
        };
        loop {
            match meta.read_point(QUORUM_TIMEOUT).await {
                Ok(()) if meta.status().session.is_some() && !meta.map().is_outdated() => return Ok(session),
                // A session that was asked for long ago only holds once it was renewed, and the leader first has to
                // raise an outdated cluster version.
                Ok(()) => tokio::time::sleep(Duration::from_millis(50)).await,
                Err(e) if e.kind().is_transient() => warn!(error = %e, "waiting for a quorum"),
                Err(e) => return Err(e).context("read the metadata"),
            }
        }
    }

    /// Reports to the log and systemd. Only returns if this is a light member that was removed.
    async fn report_what_is_missing(&self, data: &DataDir, net: &dyn Net) -> anyhow::Error {
        let meta = self.meta();
        let mut told = String::new();
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let raft = meta.status();
            let missing = match self.old_copy() {
                Some(waiting) => waiting,
                None if self.is_removed_light_member(data, net) => return anyhow::anyhow!(quorum::REMOVED),
                None if self.is_light() => quorum::no_serving_replica(&raft, &FirstMembers::addresses(data)),
                None if raft.voters.is_empty() => quorum::unheard(&FirstMembers::addresses(data)),
                None => quorum::missing(&raft, &meta.map(), |node| net.health(node)),
            };
            if missing != told {
                warn!("waiting for the cluster: {missing}");
                systemd::notify(&format!("STATUS=waiting for the cluster: {missing}"));
                told = missing;
            }
        }
    }

    /// Whether this is a light member that most replicas refuse.
    pub fn is_removed_light_member(&self, data: &DataDir, net: &dyn Net) -> bool {
        if !self.is_light() {
            return false;
        }
        let serving_replicas = FirstMembers::load(data).unwrap_or_default().members;
        serving_replicas.iter().filter(|replica| net.health(replica.id) == Health::Refuses).count() * 2
            > serving_replicas.len()
    }
}
