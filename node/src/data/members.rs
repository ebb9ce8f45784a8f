//! The members when this node joined, in `DATA/members.json`. A light member keeps its possible serving
//! replicas there. A replica keeps the newest members in `DATA/last-members.json`, in case it loses its metadata.

use super::config::Config;
use super::{DataDir, json_file};
use anyhow::Result;
use hfcache_base::meta::Timestamp;
use hfcache_base::{ClusterMap, Epoch, Member, NodeId};
use hfcache_net::{Identity, JoinGrant, JoinRequest, JoinToken, NodeKey, request_join, request_light_join};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The members that this node knows at its start. It accepts their connections until its own cluster map is
/// as new: the log starts with maps from long before, whose members may all be gone.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstMembers {
    pub epoch: Epoch,
    pub members: Vec<Member>,
    /// The names of the members, which may be their host names, too.
    #[serde(default)]
    pub names: BTreeMap<NodeId, String>,
}

impl FirstMembers {
    pub fn save(&self, data: &DataDir) -> Result<()> {
        data.write_atomic(&data.members(), &serde_json::to_vec(self)?, 0o644)
    }

    pub fn of(map: &ClusterMap) -> Self {
        let names = map.nodes.values().map(|node| (node.id, node.name.clone())).collect();
        Self { epoch: map.epoch, members: map.members(), names }
    }

    /// The members that can be the serving replica of a light member.
    pub fn serving_replicas(map: &ClusterMap) -> Self {
        let mut all = Self::of(map);
        all.members.retain(|member| map.trusts(member.id));
        all
    }

    /// Saves the members in this map, unless they are saved already.
    pub fn keep_up(data: &DataDir, map: &ClusterMap, is_light: bool) -> Result<()> {
        let now = if is_light { Self::serving_replicas(map) } else { Self::of(map) };
        let file = if is_light { data.members() } else { last_members(data) };
        let saved: Option<Self> = json_file::read(&file, "").ok().flatten();
        if saved.is_some_and(|saved| saved.members == now.members && saved.names == now.names) {
            return Ok(());
        }
        data.write_atomic(&file, &serde_json::to_vec(&now)?, 0o644)
    }

    /// Loads the list, which is empty on the first node of a cluster.
    pub fn load(data: &DataDir) -> Result<Self> {
        let advice = "copy `last-members.json` from the data directory of a storage node in its place";
        let newest = |error| json_file::read(&last_members(data), "").ok().flatten().map(Some).ok_or(error);
        Ok(json_file::read(&data.members(), advice).or_else(newest)?.unwrap_or_default())
    }

    /// The newest members that a replica knows without its metadata.
    pub fn load_last(data: &DataDir) -> Result<Self> {
        json_file::read(&last_members(data), "").ok().flatten().map_or_else(|| Self::load(data), Ok)
    }

    /// The addresses of the first members; empty if unknown.
    pub fn addresses(data: &DataDir) -> Vec<SocketAddr> {
        Self::load(data).unwrap_or_default().members.into_iter().map(|member| member.addr).collect()
    }
}

fn last_members(data: &DataDir) -> PathBuf {
    data.path().join("last-members.json")
}

/// Lets a light member learn the current nodes from those in a token. The cluster knows the member by its key,
/// so the token is not used up, and a member that was removed is refused.
pub fn learn_from(data: &DataDir, config: &Config, token: &JoinToken, identity: &Identity) -> Result<()> {
    let only_seeds = JoinToken::new(token.cluster, token.seeds.clone(), Timestamp(0))?;
    let JoinGrant { epoch, members, .. } = ask(config, &only_seeds, identity.key())?;
    FirstMembers { epoch, members, names: BTreeMap::new() }.save(data)
}

fn ask(config: &Config, token: &JoinToken, key: &NodeKey) -> Result<JoinGrant> {
    let Config { name, listen, domain, storage, .. } = config.clone();
    let request = JoinRequest { name, listen, domain, storage };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(if config.light {
        runtime.block_on(request_light_join(token, &request, key))?
    } else {
        runtime.block_on(request_join(token, &request, key))?
    })
}

/// Asks to be admitted, and saves the identity and the members. Can be repeated with the same key.
pub fn ask_to_join(data: &DataDir, config: &Config, token: &JoinToken, key: NodeKey) -> Result<Identity> {
    let grant = ask(config, token, &key)?;
    let identity = Identity::from_grant(&grant, key);
    FirstMembers { epoch: grant.epoch, members: grant.members, names: BTreeMap::new() }.save(data)?;
    identity.save(&data.identity())?;
    Ok(identity)
}
