//! Metrics that describe a state. They are measured when somebody asks.

use super::RunningNode;
use super::quotas::{used_ratio, used_up};
use crate::{metrics, version};
use ::metrics::gauge;
use hfcache_base::access::User;
use hfcache_base::meta::Subject;
use hfcache_base::seam::Health;
use hfcache_base::{NodeState, Result};
use hfcache_cache::missing_repos;
use std::time::SystemTime;

fn gauge_if(is: bool) -> f64 {
    f64::from(u8::from(is))
}

impl RunningNode {
    fn measure_quotas(&self) -> Result<()> {
        let on_cache = self.cache_quotas(self.meta.read_stale().as_ref())?;
        let on_cache = || on_cache.iter().map(|found| &found.quota);
        gauge!("hfcache_cache_quota_used_ratio").set(on_cache().map(used_ratio).fold(0.0, f64::max));
        let is_used_up = on_cache().any(|quota| used_up(quota).is_some());
        gauge!("hfcache_writes_fail", "reason" => "quota").set(gauge_if(is_used_up));
        let mut directories = 0;
        let mut users = 0;
        let mut groups = 0;
        for quota in self.meta.read_stale().quotas()?.iter().filter(|quota| used_up(quota).is_some()) {
            match quota.subject {
                Subject::Tree(_) => directories += 1,
                Subject::User(_) => users += 1,
                Subject::Group(_) => groups += 1,
            }
        }
        for (kind, count) in [("directory", directories), ("user", users), ("group", groups)] {
            gauge!("hfcache_used_up_quotas", "kind" => kind).set(f64::from(count));
        }
        Ok(())
    }

    async fn measure_cluster(&self) {
        if let Err(e) = self.measure_quotas() {
            tracing::debug!(error = %e, "read the quotas");
        }
        gauge!("hfcache_eviction_blocked").set(gauge_if(self.eviction_problem().is_some()));
        let backup = self.last_cache_backup().unwrap_or_default();
        gauge!("hfcache_cache_backup_timestamp_seconds").set((backup.0 / 1_000_000_000) as f64);
        // Nodes that only mount may be many, and should neither search the cache nor greet all others for this.
        if self.config.storage {
            let (backup, gateways) = tokio::join!(self.overdue_backup(), self.unanswering_gateways());
            gauge!("hfcache_cache_backup_overdue").set(gauge_if(backup.is_some()));
            gauge!("hfcache_downloads_fail").set(gauge_if(!gateways.is_empty()));
        }
        let map = self.meta.map();
        let wall = self.clock.wall();
        let planned = self.meta.read_stale().maintenance().unwrap_or_default();
        let is_planned = |id| planned.get(&id).is_some_and(|until| *until > wall);
        let others = map.nodes.values().filter(|n| n.id != self.net.me() && !is_planned(n.id));
        let silent = others.filter(|n| n.state != NodeState::Joined && self.net.health(n.id) != Health::Up);
        gauge!("hfcache_nodes_in_maintenance")
            .set(map.nodes.keys().filter(|id| is_planned(**id)).count() as f64);
        gauge!("hfcache_unreachable_nodes").set(silent.count() as f64);
        let sessions = self.meta.read_stale().sessions().unwrap_or_default();
        gauge!("hfcache_running_light_members")
            .set(sessions.iter().filter(|session| session.node.is_light()).count() as f64);
        let missing = async { missing_repos(self.cache()?, Some(&User::SUPERUSER)).await };
        match self.look(missing).await {
            Ok(missing) => gauge!("hfcache_wanted_repositories").set(missing.len() as f64),
            // The last value stays.
            Err(e) => tracing::debug!(error = %e, "count missing repositories"),
        }
    }

    /// All metrics of this node in the Prometheus text format.
    pub async fn metrics(&self) -> String {
        let info = self.fresh_info().await;
        let is_full = info.staging_full
            || info.disk_full && self.meta.status().voters.contains(&self.net.me())
            // Nodes that only mount may be many, and should not keep connections open for this.
            || self.config.storage && self.store.is_cluster_full().await;
        gauge!("hfcache_writes_fail", "reason" => "space").set(gauge_if(is_full));
        let commit = version::commit().unwrap_or("unknown");
        gauge!("hfcache_build_info", "version" => version::NUMBER, "commit" => commit).set(1.0);
        gauge!("hfcache_cluster_version").set(f64::from(self.meta.map().version()));
        gauge!("hfcache_max_cluster_version").set(f64::from(hfcache_base::wire::VERSION));
        gauge!("hfcache_mounted").set(gauge_if(info.mounted));
        gauge!("hfcache_quorum").set(gauge_if(info.leased));
        gauge!("hfcache_light_member").set(gauge_if(self.metadata.is_light()));
        // Light members are many, so they only report on themselves.
        if !self.metadata.is_light() {
            gauge!("hfcache_upstream_failing").set(gauge_if(info.upstream_fault.is_some()));
            gauge!("hfcache_metadata_differs").set(gauge_if(info.metadata_differs));
            self.measure_cluster().await;
        }
        gauge!("hfcache_hot_bytes").set(self.store.copy_store().usage().1 as f64);
        gauge!("hfcache_uptime_seconds").set(info.uptime_seconds as f64);
        gauge!("hfcache_disk_capacity_bytes").set(info.capacity as f64);
        gauge!("hfcache_disk_free_bytes").set(info.free as f64);
        gauge!("hfcache_unusable_disks").set(info.unusable_disks.len() as f64);
        gauge!("hfcache_applied_entries").set(info.applied as f64);
        let newest = self
            .backups()
            .and_then(|backups| backups.list())
            .ok()
            .and_then(|files| files.last().map(|file| file.written));
        if let Some(age) = newest.and_then(|written| written.duration_since(SystemTime::UNIX_EPOCH).ok()) {
            gauge!("hfcache_backup_timestamp_seconds").set(age.as_secs() as f64);
        }
        if let Some(expires) = info.certificate_expires {
            gauge!("hfcache_certificate_expiry_timestamp_seconds").set((expires.0 / 1_000_000_000) as f64);
        }
        // A gauge that has been set never goes away.
        if self.joins.has_seen_tokens() {
            let expires =
                info.token_in_use.as_ref().map_or(0.0, |token| (token.expires.0 / 1_000_000_000) as f64);
            gauge!("hfcache_token_expiry_timestamp_seconds").set(expires);
        }
        if let Some(shards) = &info.shards {
            gauge!("hfcache_stored_shards").set(shards.held as f64);
            gauge!("hfcache_stored_bytes").set(shards.bytes as f64);
            gauge!("hfcache_missing_bytes").set(shards.repair.missing_bytes as f64);
            gauge!("hfcache_missing_shards").set(shards.missing as f64);
            gauge!("hfcache_misplaced_shards").set(shards.surplus as f64);
        }
        metrics::render()
    }
}
