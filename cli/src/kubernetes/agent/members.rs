//! Lets new machines join, and forgets those that were deleted.

use super::secrets::{self, JoinSecret};
use crate::kubernetes::api::Api;
use crate::kubernetes::local::LocalNode;
use anyhow::{Result, bail};
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::Clock;
use hfcache_base::{Allowed, Rights};
use hfcache_node::handlers::cache::pods::{GetPinningMachines, SetPodPins};
use hfcache_node::handlers::members::remove::{Check, Remove};
use hfcache_node::handlers::members::token::{Create, Revoke};
use hfcache_node::health::report::{NodeStatus, Status};
use hfcache_node::setup::USES_MAX;
use hfcache_node::system::RealClock;
use hfcache_node::units::{count, later, list};
use std::time::{Duration, Instant};

const RENEW_AFTER: Duration = Duration::from_secs(7 * 24 * 3_600);
/// How long a member must be silent before Kubernetes is asked whether its machine exists.
pub const SILENCE_SECONDS: u64 = 60;
const PINS_INTERVAL: Duration = Duration::from_secs(120);

/// Replaces tokens that are old, or that may only name members that are gone.
pub async fn renew_tokens(api: &Api, node: &LocalNode, status: &Status) -> Result<()> {
    let now = RealClock.wall();
    let seeds = list(status.nodes.iter().map(|member| format!("{}@{}", member.id, member.addr)));
    let to_mount = Rights { allowed: Allowed::Mount, ..Rights::default() };
    for (name, rights) in [(secrets::STORAGE, Rights::default()), (secrets::LIGHT, to_mount)] {
        let mut secret = JoinSecret::read(api, name).await?;
        let renewed = secret.get(secrets::RENEWED).and_then(|time| time.parse().ok()).map(Timestamp);
        if renewed.is_some_and(|time| now < later(time, RENEW_AFTER))
            && secret.get(secrets::SEEDS).as_ref() == Some(&seeds)
        {
            continue;
        }
        let new =
            node.ask(Create { ttl_seconds: 2 * RENEW_AFTER.as_secs(), uses: USES_MAX, rights }).await?.token;
        let old = secret.get(secrets::TOKEN);
        let time = now.0.to_string();
        let values = [
            (secrets::CLUSTER, &status.cluster),
            (secrets::TOKEN, &new),
            (secrets::RENEWED, &time),
            (secrets::SEEDS, &seeds),
        ];
        secret.set(api, &values.map(|(key, value)| (key, value.as_str()))).await?;
        if let Some(id) = old {
            node.ask(Revoke { id }).await?;
        }
    }
    Ok(())
}

#[derive(Default)]
pub struct Members {
    pins_checked: Option<Instant>,
}

impl Members {
    pub async fn forget_deleted(&mut self, api: &Api, node: &LocalNode, all: &[NodeStatus]) -> Result<()> {
        if self.pins_checked.is_none_or(|time| time.elapsed() > PINS_INTERVAL) {
            self.pins_checked = Some(Instant::now());
            let pinning = node.ask(GetPinningMachines {}).await?;
            if !pinning.is_empty() {
                for machine in &pinning - &api.machines("").await? {
                    node.ask(SetPodPins { machine, only: None, uses: Vec::new() }).await?;
                }
            }
        }
        for silent in all
            .iter()
            .filter(|member| member.silent_seconds.is_some_and(|seconds| seconds >= SILENCE_SECONDS))
        {
            let mut secret = JoinSecret::read(api, secrets::STORAGE).await?;
            let key = secrets::member(silent.id);
            let Some(machine) = secret.get(&key) else { continue };
            let has_successor = all.iter().any(|other| other.id > silent.id && other.name == silent.name);
            if !has_successor && api.machines("").await?.contains(&machine) {
                continue;
            }
            let id = silent.id.to_string();
            let losses = node.ask(Check { node: id.clone() }).await?.losses;
            if losses.lost_chunks > 0 {
                let files = count(losses.lost_files, "file", "files");
                bail!(
                    "{machine} is gone, but {files} would become unreadable; see `hfcache node remove {id} --dry-run`"
                );
            }
            node.ask(Remove { node: id }).await?;
            secret.set(api, &[(&key, secrets::REMOVED)]).await?;
        }
        Ok(())
    }
}
