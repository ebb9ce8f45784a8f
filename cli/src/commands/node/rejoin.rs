//! `hfcache node rejoin`: lets a node get its metadata from the others again. It keeps its shards.

use crate::commands::prelude::*;
use crate::commands::terminal::confirm;
use hfcache_base::seam::{MetaView, Net};
use hfcache_base::{ClusterMap, Error, Kind, NodeId};
use hfcache_net::identity::next_run;
use hfcache_net::{Identity, NetConfig, Network};
use hfcache_node::data::config::Config;
use hfcache_node::data::members::FirstMembers;
use hfcache_node::data::service::start_line;
use hfcache_node::data::superseded::{StateSummary, Superseded, refuse_superseded};
use hfcache_node::data::{DataDir, private, registry};
use hfcache_node::running::node_info::{self, NodeInfo};
use hfcache_node::units::utc;
use hfcache_raft::consensus::Survivor;
use hfcache_storage::RealDisk;
use std::io::IsTerminal;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long to try to reach another member.
const ANSWER: Duration = Duration::from_secs(5);
/// Timeout of one attempt.
const ATTEMPT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
#[command(
    after_help = "For a node whose metadata is damaged or missing, or that stopped because its cluster was recovered \
    without it (`hfcache recover` on another node). The node gets a new copy of the metadata when it starts. Its \
    stored data is kept. The metadata that it had stays in the data directory. If that has newer files than the \
    recovered cluster, the command says so and asks first, because their data is deleted once the node runs.\n\n\
    EXAMPLE:\n  hfcache node rejoin"
)]
pub struct Rejoin {
    /// Data directory of the node, which must be stopped [default: /var/lib/hfcache]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Do not ask, although this node has newer files
    #[arg(long)]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Rejoin {
    pub fn run(self) -> Result<u8> {
        let data = registry::resolve(self.data.as_deref())?;
        let Some(generation) = rejoin(&data, self.yes)? else {
            note("nothing was changed");
            return Ok(1);
        };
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

pub(super) fn summary(state: &Survivor, generation: u64) -> Result<StateSummary> {
    let totals = state.view().totals()?;
    Ok(StateSummary {
        generation,
        index: state.last(),
        time: state.view().time()?,
        inodes: totals.inodes,
        bytes: totals.bytes,
    })
}

/// Where the recovery has continued. Only the node that has told this one about it is asked, because any other
/// one would stop if it still belongs to the old generation.
async fn ask_recovery(
    data: &DataDir,
    identity: &Identity,
    map: &ClusterMap,
    newer: Superseded,
) -> Result<Option<StateSummary>> {
    let config = NetConfig {
        listen: Config::load(data)?.listen,
        advertise: None,
        run: next_run(&data.identity())?,
        bulk: true,
    };
    let network = Network::start(identity.clone().in_generation(newer.generation), config).await?;
    let mut members = map.members();
    members.retain(|member| [identity.node(), newer.by].contains(&member.id));
    network.set_members(map.epoch, members);
    let info = info_of(&network, newer.by).await;
    network.shutdown().await;
    Ok(info.and_then(|info| info.recovery).filter(|recovery| recovery.generation == newer.generation))
}

/// Asks a member about itself; `None` if it is unreachable.
pub(super) async fn info_of(network: &Network, node: NodeId) -> Option<NodeInfo> {
    let start = Instant::now();
    loop {
        match node_info::ask(network, node, ATTEMPT).await {
            Ok(info) => return Some(info),
            Err(_) if start.elapsed() < ANSWER => tokio::time::sleep(PAUSE).await,
            Err(_) => return None,
        }
    }
}

/// Says how the state of this node compares with the recovered one. Returns whether it may be replaced.
fn may_replace(own: &StateSummary, recovery: Option<&StateSummary>, yes: bool) -> Result<bool> {
    let describe = |state: &StateSummary| {
        format!(
            "all changes up to {}: {}, {}",
            utc(state.time),
            count(state.inodes, "file", "files"),
            bytes(state.bytes)
        )
    };
    match recovery {
        Some(recovery) if !own.is_ahead_of(recovery) => return Ok(true),
        Some(recovery) => eprintln!(
            "This node is {} ahead of the recovered cluster. It has {}.\nThe recovery had {}.\n\
             If it rejoins, the data of its newer files is deleted. To keep them, undo the recovery: stop the recovered nodes for good, delete \
             superseded.json in this data directory, and start the old nodes.",
            count(own.index - recovery.index, "change", "changes"),
            describe(own),
            describe(recovery)
        ),
        None => {
            eprintln!("This node has {}. No node says whether the recovery had all of them.", describe(own));
            if !std::io::stdin().is_terminal() {
                return Ok(true);
            }
        }
    }
    Ok(yes || confirm("Replace the metadata of this node?")?)
}

/// Returns the generation of the node; `None` if the user has declined. Can be repeated.
fn rejoin(data: &DataDir, yes: bool) -> Result<Option<u64>> {
    data.check()?;
    let _lock = data.lock()?;
    private::start();
    let identity = Identity::load(&data.identity())?;
    if identity.node().is_light() {
        refuse_superseded(data)?;
    }
    let superseded = Superseded::load(data)?;
    let read = |old: Survivor| anyhow::Ok((old.view().map()?, summary(&old, identity.generation())?));
    let (old, own) = sound_metadata(data)?.map(read).transpose()?.unzip();
    if superseded.is_none() && (old.is_some() || Config::load(data)?.light) {
        bail!(
            "this node does not need to rejoin: its metadata is not damaged, and it has not met a newer generation \
             of its cluster. Start it: {}",
            start_line(data)
        );
    }
    let members =
        old.as_ref().map_or_else(|| FirstMembers::load_last(data), |map| Ok(FirstMembers::of(map)))?;
    if members.members.iter().all(|member| member.id == identity.node()) {
        bail!(
            "this node knows no other member. If there are some, copy last-members.json from the data directory of \
             one into {0}. Otherwise, go back to its newest backup: hfcache recover --data {0}",
            data.path().display()
        );
    }
    if let (Some(newer), Some(map), Some(own)) = (superseded, &old, &own) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let recovery = runtime.block_on(ask_recovery(data, &identity, map, newer)).ok().flatten();
        if !may_replace(own, recovery.as_ref(), yes)? {
            return Ok(None);
        }
        recovery.iter().try_for_each(|recovery| recovery.save(data))?;
    }
    members.save(data)?;
    data.record_failure(None);
    let Some(Superseded { generation, .. }) = superseded else {
        // The other voters know that it has forgotten something, so it does not vote until it has caught up.
        return data.set_state_aside().map(|()| Some(identity.generation()));
    };
    identity.in_generation(generation).save(&data.identity())?;
    let kept = data.keep_old_state(generation)?;
    if kept.exists() {
        note(&format!("the old metadata is in {}; delete that once you miss nothing", kept.display()));
    }
    data.remove(&data.superseded())?;
    Ok(Some(generation))
}
