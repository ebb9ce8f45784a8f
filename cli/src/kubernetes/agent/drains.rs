//! Looks after the [sentinels](crate::kubernetes::sentinel).

use super::members::SILENCE_SECONDS;
use super::secrets::{self, JoinSecret};
use crate::kubernetes::api::Api;
use anyhow::Result;
use hfcache_node::health::report::Status;
use hfcache_node::health::spare;
use serde_json::json;

/// The fewest machines with which a drain does not cost the majority.
const MACHINES_MIN: u64 = 3;

/// One for each storage machine. That of a lost one stays, and holds drains back, until there are enough
/// again.
pub async fn scale_sentinels(api: &Api, status: &Status) -> Result<()> {
    let secret = JoinSecret::read(api, secrets::STORAGE).await?;
    let mut machines = api.machines("hfcache/storage=true").await?;
    machines.extend(status.nodes.iter().filter_map(|node| secret.get(&secrets::member(node.id))));
    let path = format!("/apis/apps/v1/namespaces/{}/deployments/hfcache-sentinel/scale", api.namespace);
    let replicas = api.get(&path).await?["spec"]["replicas"].as_u64().unwrap_or(0);
    let wanted = (machines.len() as u64).max(replicas.min(MACHINES_MIN));
    if wanted != replicas {
        api.patch(&path, &json!({ "spec": { "replicas": wanted } })).await?;
    }
    Ok(())
}

/// Lets the machine of a broken node be drained for repair. While a node is down, the budget would let no
/// sentinel go.
pub async fn release_broken(api: &Api, status: &Status) -> Result<()> {
    let lacking =
        status.nodes.iter().filter(|node| node.counts() && spare::shortfall(status, node).is_some());
    let [only] = Vec::from_iter(lacking)[..] else { return Ok(()) };
    let is_broken = only.silent_seconds.is_some_and(|seconds| seconds >= SILENCE_SECONDS)
        || only.shards().is_some_and(|shards| shards.no_disk);
    if is_broken && let Some(machine) = api.cordoned().await?.get(&only.name) {
        let pods = format!("/api/v1/namespaces/{}/pods", api.namespace);
        let labels = "app.kubernetes.io/name=hfcache,app.kubernetes.io/component=sentinel";
        api.delete(&format!("{pods}?labelSelector={labels}&fieldSelector=spec.nodeName={machine}")).await?;
    }
    Ok(())
}
