//! `hfcache node rejoin`: lets a node get its metadata from the others again. It keeps its shards.

use crate::commands::prelude::*;
use hfcache_base::{Error, Kind};
use hfcache_net::Identity;
use hfcache_node::data::config::Config;
use hfcache_node::data::members::FirstMembers;
use hfcache_node::data::service::start_line;
use hfcache_node::data::superseded::{Superseded, refuse_superseded};
use hfcache_node::data::{DataDir, private, registry};
use hfcache_raft::consensus::Survivor;
use hfcache_storage::RealDisk;
use std::sync::Arc;

#[derive(Debug, Args)]
#[command(
    after_help = "For a node whose metadata is damaged or missing, or that stopped because its cluster was recovered \
    without it (`hfcache recover` on another node). The node gets a new copy of the metadata when it starts. Its \
    stored data is kept. Damaged metadata is moved to raft.damaged in the data directory.\n\n\
    EXAMPLE:\n  hfcache node rejoin"
)]
pub struct Rejoin {
    /// Data directory of the node, which must be stopped [default: /var/lib/hfcache]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Rejoin {
    pub fn run(self) -> Result<u8> {
        let data = registry::resolve(self.data.as_deref())?;
        let generation = rejoin(&data)?;
        if self.json {
            print_json(&serde_json::json!({ "generation": generation }))?;
        } else {
            print(format!(
                "This node belongs to generation {generation} of the cluster, and gets the metadata from the \
                 others. Start it:\n  {}",
                start_line(&data)
            ))?;
        }
        Ok(0)
    }
}

/// The metadata of a stopped node; `None` if it is damaged or missing, or if the node has not received any.
pub(super) fn sound_metadata(data: &DataDir) -> Result<Option<Survivor>> {
    let is_damage =
        |e: &Error| !matches!(e.kind(), Kind::Busy | Kind::Version | Kind::NoSpace | Kind::NotPermitted);
    if data.check_state().is_err() {
        return Ok(None);
    }
    let opened = Survivor::open(Arc::new(RealDisk), &data.raft())
        .and_then(|own| Ok((!own.view().map()?.nodes.is_empty()).then_some(own)));
    match opened {
        Err(e) if is_damage(&e) => Ok(None),
        opened => opened.context("open the metadata"),
    }
}

/// Returns the generation of the node. Can be repeated.
fn rejoin(data: &DataDir) -> Result<u64> {
    data.check()?;
    let _lock = data.lock()?;
    private::start();
    let identity = Identity::load(&data.identity())?;
    if identity.node().is_light() {
        refuse_superseded(data)?;
    }
    let superseded = Superseded::load(data)?;
    let old = sound_metadata(data)?.map(|old| old.view().map()).transpose()?;
    if superseded.is_none() && (old.is_some() || Config::load(data)?.light) {
        bail!(
            "this node does not need to rejoin: its metadata is not damaged, and it has not met a newer generation \
             of its cluster. Start it: {}",
            start_line(data)
        );
    }
    let members = old.map_or_else(|| FirstMembers::load_last(data), |map| Ok(FirstMembers::of(&map)))?;
    if members.members.iter().all(|member| member.id == identity.node()) {
        bail!(
            "this node knows no other member. If there are some, copy last-members.json from the data directory of \
             one into {0}. Otherwise, go back to its newest backup: hfcache recover --data {0}",
            data.path().display()
        );
    }
    members.save(data)?;
    data.record_failure(None);
    let Some(Superseded { generation, .. }) = superseded else {
        // The other voters know that it has forgotten something, so it does not vote until it has caught up.
        return data.set_state_aside().map(|()| identity.generation());
    };
    identity.in_generation(generation).save(&data.identity())?;
    data.forget_state()?;
    data.remove(&data.superseded())?;
    Ok(generation)
}
