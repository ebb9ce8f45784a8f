//! Adds a node to a cluster, which admits it if the token is valid.

use super::{create_directories, finish};
use crate::address;
use crate::data::config::Config;
use crate::data::superseded::refuse_superseded;
use crate::data::{DataDir, members};
use crate::health::quorum::REMOVED;
use crate::system::RealClock;
use anyhow::{Result, bail};
use hfcache_base::seam::Clock;
use hfcache_base::{Error, Kind};
use hfcache_net::{Identity, JoinToken, NodeKey};

/// Tells a stopped light member of the token's cluster the current nodes, because all that it knew may have
/// been replaced while it was off. Returns it with its settings, or `None` if the directory has no such
/// member.
pub fn join_again(data: &DataDir, token: &JoinToken) -> Result<Option<(Identity, Config)>> {
    if !data.holds_node() || data.has_left() || data.in_use() != Some(false) {
        return Ok(None);
    }
    let identity = Identity::load(&data.identity())?;
    if !identity.node().is_light() || identity.cluster() != token.cluster {
        return Ok(None);
    }
    refuse_superseded(data)?;
    let config = Config::load(data)?;
    members::learn_from(data, &config, token, &identity).map_err(|e| {
        match e.downcast_ref().map(Error::kind) {
            Some(Kind::Unauthorized) => anyhow::anyhow!(REMOVED),
            _ => explain(token, e),
        }
    })?;
    Ok(Some((identity, config)))
}

pub fn join(data: &DataDir, config: &Config, token: &JoinToken) -> Result<Identity> {
    data.refuse_node()?;
    if config.listen.ip().is_loopback() && !token.seeds.iter().any(|seed| seed.addr.ip().is_loopback()) {
        bail!(
            "the other nodes are on other machines and cannot reach {}.\nUse an address of this machine:\n{}",
            config.listen.ip(),
            address::choices(config.listen.port())
        );
    }
    if Identity::exists(&data.identity()) {
        let existing = Identity::load(&data.identity())?;
        if existing.cluster() != token.cluster {
            bail!(
                "{} has the keys of a node of cluster {}, but the token is for cluster {}.\n\
                 Use another --data directory, or delete this one if you do not need that node any more.",
                data.path().display(),
                existing.cluster(),
                token.cluster
            );
        }
    }
    let _lock = create_directories(data, config)?;
    let key = NodeKey::load_or_create(&data.identity())?;
    let identity = members::ask_to_join(data, config, token, key).map_err(|e| explain(token, e))?;
    finish(data, config)?;
    Ok(identity)
}

fn explain(token: &JoinToken, e: anyhow::Error) -> anyhow::Error {
    let Some(kind) = e.downcast_ref().map(Error::kind) else { return e };
    let hint = match kind {
        Kind::Unauthorized => "\nCreate a new one on a node of the cluster: `hfcache token create`.",
        _ if token.is_expired(RealClock.wall()) => {
            "\nAccording to this machine's clock, the token has expired. Create a new one: `hfcache token create`."
        }
        Kind::Unavailable | Kind::TimedOut => {
            "\nCheck that one of these nodes is running and that no firewall blocks UDP. If they have been reinstalled or \
             replaced, the token no longer works; create a new one with `hfcache token create`."
        }
        _ => "",
    };
    anyhow::anyhow!("{e}{hint}")
}
