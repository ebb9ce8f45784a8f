//! Creates a cluster with one node. The first start of that node completes it.

use super::{create_directories, finish};
use crate::data::DataDir;
use crate::data::config::Config;
use crate::system::RealClock;
use crate::units::later;
use anyhow::{Result, bail};
use hfcache_base::NodeId;
use hfcache_base::seam::Clock;
use hfcache_net::{Identity, JoinToken, Seed};
use std::time::Duration;

/// Lifetime of the first token.
const TOKEN_TTL: Duration = Duration::from_secs(24 * 3_600);

/// Creates a cluster with one node, a trash retention of `trash` seconds and a join token for `uses` nodes.
pub fn create(
    data: &DataDir,
    config: &Config,
    trash: u64,
    uses: u32,
    is_managed: bool,
) -> Result<(String, NodeId, String)> {
    data.refuse_node()?;
    if Identity::exists(&data.identity()) && !data.first_token().exists() {
        bail!(
            "{} has the keys of a node that did not finish joining.\n\
             Repeat `hfcache node join`, or delete the directory to create a new cluster.",
            data.path().display()
        );
    }
    let _lock = create_directories(data, config)?;
    let identity = Identity::new_cluster()?;
    let expires = later(RealClock.wall(), TOKEN_TTL);
    let seed = Seed { addr: config.listen, key: identity.key().hash() };
    let token = JoinToken::new(identity.cluster(), vec![seed], expires)?;
    // The cluster is not running yet. These files are for its first start.
    data.write_atomic(&data.first_token(), &serde_json::to_vec(&token.record(uses))?, 0o600)?;
    if trash > 0 {
        data.write_atomic(&data.first_trash(), format!("{trash}\n").as_bytes(), 0o644)?;
    }
    if is_managed {
        data.write_atomic(&data.first_managed(), b"sealed at the first start\n", 0o644)?;
    } else if data.first_managed().exists() {
        // From an earlier attempt.
        data.remove(&data.first_managed())?;
    }
    data.write_atomic(&data.first_directories(), b"made at the first start\n", 0o644)?;
    identity.save(&data.identity())?;
    finish(data, config)?;
    Ok((identity.cluster().to_string(), identity.node(), token.to_string()))
}
