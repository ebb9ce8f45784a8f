//! The members when this node joined, in `DATA/members.json`. A light member keeps its possible serving
//! replicas there.

use super::config::Config;
use super::{DataDir, json_file};
use anyhow::Result;
use hfcache_base::{ClusterMap, Epoch, Member};
use hfcache_net::{Identity, JoinRequest, JoinToken, NodeKey, request_join, request_light_join};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// This node accepts their connections until its own cluster map is as new: the log starts with maps from
/// long before, whose members may all be gone.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstMembers {
    pub epoch: Epoch,
    pub members: Vec<Member>,
}

impl FirstMembers {
    pub fn save(&self, data: &DataDir) -> Result<()> {
        data.write_atomic(&data.members(), &serde_json::to_vec(self)?, 0o644)
    }

    /// The members that can be the serving replica of a light member.
    pub fn serving_replicas(map: &ClusterMap) -> Self {
        let mut members = map.members();
        members.retain(|member| map.trusts(member.id));
        Self { epoch: map.epoch, members }
    }

    /// Empty on the first node of a cluster.
    pub fn load(data: &DataDir) -> Result<Self> {
        let advice = format!("delete {} and join again with a new token", data.path().display());
        Ok(json_file::read(&data.members(), &advice)?.unwrap_or_default())
    }

    /// Their addresses; empty if unknown.
    pub fn addresses(data: &DataDir) -> Vec<SocketAddr> {
        Self::load(data).unwrap_or_default().members.into_iter().map(|member| member.addr).collect()
    }
}

/// Asks to be admitted, and saves the identity and the members. Can be repeated with the same key.
pub fn ask_to_join(data: &DataDir, config: &Config, token: &JoinToken, key: NodeKey) -> Result<Identity> {
    let Config { name, listen, domain, storage, .. } = config.clone();
    let request = JoinRequest { name, listen, domain, storage };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let grant = if config.light {
        runtime.block_on(request_light_join(token, &request, &key))?
    } else {
        runtime.block_on(request_join(token, &request, &key))?
    };
    let identity = Identity::from_grant(&grant, key);
    FirstMembers { epoch: grant.epoch, members: grant.members }.save(data)?;
    identity.save(&data.identity())?;
    Ok(identity)
}
