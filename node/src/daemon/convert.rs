//! Turns a node that only mounts into a light member, at its first start with `light = true`. Each step can
//! be repeated.

use crate::data::DataDir;
use crate::data::config::Config;
use crate::data::members::{FirstMembers, ask_to_join};
use anyhow::{Context, Result, bail};
use hfcache_base::meta::Timestamp;
use hfcache_net::bounds::TOKEN_SEEDS_MAX;
use hfcache_net::{Identity, JoinToken, Seed};
use hfcache_raft::consensus::Store;
use hfcache_storage::RealDisk;
use std::sync::Arc;

/// Returns the identity with which to start.
pub fn as_configured(data: &DataDir, config: &Config, mut identity: Identity) -> Result<Identity> {
    if identity.node().is_light() && !config.light {
        bail!("{}", crate::startup::STAYS_LIGHT);
    }
    if config.light && !identity.node().is_light() {
        let advice = "become a light member (to start as before: hfcache config set light=false)";
        identity = ask(data, config, &identity).context(advice)?;
        tracing::info!(node = %identity.node(), "this node is now a light member");
    }
    if config.light {
        data.forget_state()?;
    }
    Ok(identity)
}

fn ask(data: &DataDir, config: &Config, identity: &Identity) -> Result<Identity> {
    let map = data
        .raft()
        .exists()
        .then(|| Store::open(Arc::new(RealDisk), &data.raft()))
        .transpose()?
        .map(|state| state.map());
    let serving_replicas = match map.filter(|map| !map.nodes.is_empty()) {
        Some(map) => FirstMembers::serving_replicas(&map),
        None => FirstMembers::load(data)?,
    };
    let others =
        serving_replicas.members.iter().filter(|member| member.id != identity.node()).take(TOKEN_SEEDS_MAX);
    let seeds = others.map(|member| Seed { addr: member.addr, key: member.key }).collect();
    // It only says whom to ask. The cluster knows this node by its key.
    let token = JoinToken::new(identity.cluster(), seeds, Timestamp(0))?;
    ask_to_join(data, config, &token, identity.key().clone())
}
