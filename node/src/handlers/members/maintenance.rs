//! Records that a node will be away for a while. Until then, its data is not moved, and nobody is alerted.

use crate::handlers::prelude::*;
use crate::running::member_names::find;
use crate::units::{later, utc};
use hfcache_base::NodeId;
use hfcache_base::meta::Op;
use hfcache_base::seam::Health;
use hfcache_storage::Losses;

/// A node that is away for longer should be drained or removed.
const DURATION_MAX: Duration = Duration::from_secs(30 * 86_400);

/// A planned absence and its consequences.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedAbsence {
    pub node: NodeId,
    pub name: String,
    /// `None` if it has ended.
    pub until: Option<String>,
    /// Other nodes in maintenance. They count as off.
    pub also_away: Vec<String>,
    /// Files that cannot be read while the node is away.
    pub unavailable_files: u64,
    pub unavailable_bytes: u64,
    /// Whether it is the last gateway that answers.
    #[serde(default)]
    pub stops_downloads: bool,
    /// How many voters are up without it.
    pub voters_left: u64,
    pub voters: u64,
}

/// Announces that a node will be away. 0 seconds end that.
#[derive(Serialize, Deserialize)]
pub struct Plan {
    pub node: String,
    pub seconds: u64,
    pub dry_run: bool,
}

impl AdminRequest for Plan {
    const OP: &str = "maintenance";
    type Reply = PlannedAbsence;

    async fn handle(self, this: &Arc<RunningNode>, progress: &Progress) -> Result<PlannedAbsence> {
        this.meta
            .read_point(QUORUM_TIMEOUT)
            .await
            .map_err(|e| e.context("plan the maintenance of a node"))?;
        let node = find(&this.meta.map(), &self.node)?.clone();
        let span = Duration::from_secs(self.seconds);
        if span > DURATION_MAX {
            let reason = "a node can be in maintenance for at most 30 days. Use `hfcache node drain` or `hfcache node leave`";
            return Err(Error::new(Kind::Invalid, reason));
        }
        let until = (!span.is_zero()).then(|| later(this.clock.wall(), span));
        let mut plan = PlannedAbsence {
            node: node.id,
            name: node.name.clone(),
            until: until.map(utc),
            ..PlannedAbsence::default()
        };
        if until.is_some() {
            // Keeps the client from timing out.
            let tell = |_| progress.try_send(());
            let mut away = this.meta.read_stale().maintenance()?;
            away.retain(|other, until| *other != node.id && *until > this.clock.wall());
            let away = Vec::from_iter(away.into_keys());
            let map = this.meta.map();
            plan.also_away =
                away.iter().filter_map(|other| Some(map.nodes.get(other)?.name.clone())).collect();
            let losses = if node.storage {
                this.losses(node.id, false, &away, &tell).await?
            } else {
                Losses::default()
            };
            plan.unavailable_files = losses.lost_files;
            plan.unavailable_bytes = losses.lost_bytes;
            if let Some(gateways) = this.gateway_client().await {
                let up = gateways.up().await;
                plan.stops_downloads =
                    up.contains(&node.id) && up.iter().all(|id| *id == node.id || away.contains(id));
            }
            let voters = this.meta.status().voters;
            let is_up = |id: &&NodeId| {
                **id != node.id
                    && !away.contains(id)
                    && (**id == this.net.me() || this.net.health(**id) == Health::Up)
            };
            plan.voters = voters.len() as u64;
            plan.voters_left = voters.iter().filter(is_up).count() as u64;
        }
        if !self.dry_run {
            this.meta.commit(Op::SetMaintenance { node: node.id, until }).await?;
            tracing::info!(node = %node.id, name = node.name, until = plan.until, "changed the maintenance of a node");
        }
        Ok(plan)
    }
}
