//! Recovery from the permanent loss of a majority. `hfcache recover` makes one stopped survivor the only
//! voter of a new generation of the cluster. Members of the old generation stop when they meet it.
//! `hfcache node rejoin` brings them back: with their shards, but without their metadata, which may contain
//! changes that the survivor never received. See docs/adr/0009-recovery-from-a-lost-majority.md.

use super::rejoin::{info_of, sound_metadata, summary};
use crate::commands::prelude::*;
use crate::commands::terminal::confirm;
use hfcache_base::NodeId;
use hfcache_base::seam::{Clock, Net};
use hfcache_net::identity::next_run;
use hfcache_net::{Identity, NetConfig, Network};
use hfcache_node::backups;
use hfcache_node::data::config::Config;
use hfcache_node::data::service::start_line;
use hfcache_node::data::superseded::{record_superseded, refuse_superseded};
use hfcache_node::data::{DataDir, Lock, private, registry, shard_dirs};
use hfcache_node::system::RealClock;
use hfcache_node::units::{list, rough, utc};
use hfcache_raft::consensus::Survivor;
use hfcache_storage::{Losses, RealDisk, losses, serve_stopped};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::Arc;

#[derive(Debug, Args)]
#[command(
    after_help = "Use this only if most voters are lost for good, for example the first node of two, or two nodes of \
    three. If they may come back, wait for them: nothing is lost.\n\n\
    Stop one surviving node and run the command there. It refuses if a majority is reachable or if another \
    survivor has newer changes. It reports how recent this node's metadata is and which files are lost, and asks \
    for confirmation. Then it makes this node the only voter, in a new generation of the cluster.\n\n\
    If the metadata of this node is damaged, the command uses its newest backup instead. Only do that if no node \
    has sound metadata: start all nodes first, so that it can ask them.\n\n\
    Afterwards, start the node, then:\n  \
    - on each other survivor, run `hfcache node rejoin`; its stored data is kept\n  \
    - for each lost node, run `hfcache node remove NODE`\n  \
    - on each light member, empty the data directory and join again with a new token\n  \
    - to add nodes, run `hfcache token create`\n\n\
    EXAMPLES:\n  hfcache recover --dry-run\n  hfcache recover"
)]
pub struct Recover {
    /// Data directory of the surviving node, which must be stopped [default: /var/lib/hfcache]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Only report what would be lost
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation
    #[arg(long)]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Recover {
    pub fn run(self) -> Result<u8> {
        let data = registry::resolve(self.data.as_deref())?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .context("start runtime")?;
        let recovery = runtime.block_on(Recovery::open(&data))?;
        let plan = runtime.block_on(recovery.plan())?;
        if !self.json {
            print(report(&plan))?;
        }
        if !self.dry_run {
            if !self.yes && !confirm("Continue with this node alone?")? {
                eprintln!("hfcache: nothing was changed");
                return Ok(1);
            }
            runtime.block_on(recovery.carry_out())?;
        }
        if self.json {
            let mut answer = serde_json::to_value(&plan)?;
            answer["recovered"] = (!self.dry_run).into();
            print_json(&answer)?;
        } else if !self.dry_run {
            print(next_steps(&plan, &data))?;
        }
        Ok(0)
    }
}

fn names(nodes: &BTreeMap<NodeId, String>) -> String {
    list(nodes.iter().map(|(id, name)| format!("{name} ({id})")))
}

fn report(plan: &RecoveryPlan) -> String {
    let mut text = format!(
        "{} ({}) has all changes up to {} ({} ago). Later changes are lost.\n",
        plan.name,
        plan.node,
        plan.known_until,
        rough(plan.known_seconds_ago)
    );
    if let Some(backup) = &plan.backup {
        text.insert_str(
            0,
            &format!("The metadata of this node is damaged, so this uses {}.\n", backup.display()),
        );
    }
    if !plan.lost_voters.is_empty() {
        let _ = writeln!(text, "Unreachable voters: {}.", names(&plan.lost_voters));
    }
    let losses = &plan.losses;
    text += &match losses.lost_files {
        0 => "All files can still be read.".to_owned(),
        files => format!(
            "LOST: {} ({} in {}) cannot be read from the reachable nodes.",
            count(files, "file", "files"),
            bytes(losses.lost_bytes),
            count(losses.lost_chunks, "chunk", "chunks")
        ),
    };
    if losses.lost_files > 0 && !losses.unheard.is_empty() {
        let unheard = list(&losses.unheard);
        let _ = write!(
            text,
            "\nThe data on {unheard} is not counted. It comes back with each node that rejoins."
        );
    }
    if !plan.survivors.is_empty() {
        let _ = write!(text, "\nOther survivors, which must rejoin: {}.", names(&plan.survivors));
    }
    if plan.light_members > 0 {
        let members = count(plan.light_members, "light member", "light members");
        let _ = write!(text, "\n{members} must join again, with an empty data directory.");
    }
    text += "\nWhat was removed, made private, withdrawn or revoked after that time is back, so repeat such changes.";
    if !plan.valid_tokens.is_empty() {
        let _ = write!(text, " These tokens are valid: {}.", list(&plan.valid_tokens));
    }
    text
}

fn next_steps(plan: &RecoveryPlan, data: &DataDir) -> String {
    let mut text = format!(
        "This node is now the only voter, in generation {} of the cluster. Start it:\n  {}\n",
        plan.generation,
        start_line(data)
    );
    for name in plan.survivors.values() {
        let _ =
            writeln!(text, "When {name} has stopped by itself, run there:\n  hfcache node rejoin --data DIR");
    }
    for id in plan.lost_voters.keys() {
        let _ = writeln!(text, "If {id} still has its disks, run there:\n  hfcache node rejoin --data DIR");
        let _ = writeln!(text, "If it is gone for good, run here:\n  hfcache node remove {id}");
    }
    text + "If you make backups of the cache, import the last one with --update-refs, and give the nightly command a new directory."
}

/// The consequences of a recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RecoveryPlan {
    /// The surviving node.
    pub node: NodeId,
    pub name: String,
    /// The new generation of the cluster.
    pub generation: u64,
    /// Time of the newest change that this node has.
    pub known_until: String,
    pub known_seconds_ago: u64,
    /// Unreachable voters and their names.
    pub lost_voters: BTreeMap<NodeId, String>,
    /// Other reachable members, which have to rejoin.
    pub survivors: BTreeMap<NodeId, String>,
    /// How many light members the recovery removes.
    pub light_members: u64,
    /// The IDs of the tokens that admit nodes afterwards, although somebody may have revoked them since.
    pub valid_tokens: Vec<String>,
    /// Files that cannot be read from the reachable nodes.
    pub losses: Losses,
    /// The backup that replaces damaged metadata.
    pub backup: Option<PathBuf>,
}

/// A stopped node that can become the only voter.
struct Recovery {
    data: DataDir,
    config: Config,
    identity: Identity,
    survivor: Survivor,
    unpacked: Option<Unpacked>,
    _lock: Lock,
}

/// Metadata from a backup. It is deleted unless it has replaced that of the node.
struct Unpacked {
    backup: PathBuf,
    dir: PathBuf,
}

impl Drop for Unpacked {
    fn drop(&mut self) {
        let _moved = std::fs::remove_dir_all(&self.dir);
    }
}

async fn unpack_newest_backup(data: &DataDir) -> Result<(Survivor, Unpacked)> {
    for file in backups::list(&data.backups())?.into_iter().rev() {
        let unpacked = Unpacked { backup: file.path, dir: data.backups().join("unpacked") };
        // A crash may have left one.
        let _none = std::fs::remove_dir_all(&unpacked.dir);
        let backup = std::fs::File::open(&unpacked.backup).context("open a backup")?;
        match Survivor::from_backup(Arc::new(RealDisk), &unpacked.dir, backup).await {
            Ok(survivor) => return Ok((survivor, unpacked)),
            Err(e) if e.kind().is_full() => return Err(e).context("unpack a backup"),
            Err(e) => note(&format!("cannot use {}: {e}", unpacked.backup.display())),
        }
    }
    bail!(
        "the metadata of this node is damaged or missing, and {} has no usable backup. Run this command on a node \
         with sound metadata, or copy the newest backup of another storage node there",
        data.backups().display()
    )
}

impl Recovery {
    async fn open(data: &DataDir) -> Result<Self> {
        data.check()?;
        refuse_superseded(data)?;
        let lock = data.lock()?;
        private::start();
        let identity = Identity::load(&data.identity())?;
        if identity.node().is_light() {
            bail!("a light member has no copy of the metadata: run this command on a storage node");
        }
        let (survivor, unpacked) = match sound_metadata(data)? {
            Some(survivor) => (survivor, None),
            None => {
                unpack_newest_backup(data).await.map(|(survivor, unpacked)| (survivor, Some(unpacked)))?
            }
        };
        if !survivor.view().map()?.nodes.contains_key(&identity.node()) {
            bail!("this node never received the metadata: run this command on another survivor");
        }
        Ok(Self {
            data: data.clone(),
            config: Config::load(data)?,
            identity,
            survivor,
            unpacked,
            _lock: lock,
        })
    }

    /// Contacts the other members and determines what would be lost. Fails if the majority is not lost, or if
    /// another node has newer changes.
    async fn plan(&self) -> Result<RecoveryPlan> {
        let network = Network::start(
            self.identity.clone(),
            NetConfig {
                listen: self.config.listen,
                advertise: None,
                run: next_run(&self.data.identity())?,
                bulk: true,
            },
        )
        .await?;
        let plan = self.look(&network).await;
        let newer = *network.newer().borrow();
        network.shutdown().await;
        if let Some(newer) = newer {
            bail!(record_superseded(&self.data, newer));
        }
        plan
    }

    async fn look(&self, network: &Network) -> Result<RecoveryPlan> {
        let map = self.survivor.view().map()?;
        let me = self.identity.node();
        network.set_members(map.epoch, map.members());
        let clock: Arc<dyn Clock> = Arc::new(RealClock);
        if self.config.storage {
            let roots = shard_dirs::open(&self.data, &self.identity, &self.config)?.usable;
            serve_stopped(network, Arc::new(RealDisk), clock.clone(), roots)
                .await
                .context("read the shards")?;
        }
        let others = map.nodes.keys().filter(|id| **id != me);
        let asked = others.map(|id| async { (*id, applied_by(network, *id).await) });
        let heard: BTreeMap<NodeId, u64> = futures::future::join_all(asked)
            .await
            .into_iter()
            .filter_map(|(id, at)| Some((id, at?)))
            .collect();
        let name =
            |id: &NodeId| map.nodes.get(id).map_or_else(|| id.to_string(), |n| format!("{} ({id})", n.name));

        let voters = self.survivor.voters()?;
        let is_sound = self.unpacked.is_none() && !self.survivor.has_forgotten();
        let alive: BTreeSet<NodeId> =
            voters.iter().copied().filter(|id| *id == me && is_sound || heard.contains_key(id)).collect();
        if alive.len() > voters.len() / 2 {
            bail!(
                "the majority is not lost, because {} of {} voters are available: {}. Start this node instead:\n  \
                {}{}",
                alive.len(),
                voters.len(),
                list(alive.iter().map(name)),
                if self.unpacked.is_some() { "hfcache node rejoin && " } else { "" },
                start_line(&self.data)
            );
        }
        let last = self.survivor.last();
        if let Some((id, at)) = heard.iter().max_by_key(|(_, at)| **at).filter(|(_, at)| **at > last) {
            bail!(
                "{} has {}, which would be lost. Start this node again and run `hfcache recover` there. If that \
                 node is unusable, stop it and repeat this command.",
                name(id),
                count(at - last, "newer change", "newer changes")
            );
        }
        let view = || -> Box<dyn hfcache_base::seam::MetaView> { Box::new(self.survivor.view()) };
        let time = self.survivor.view().time()?;
        let tokens = view().tokens()?.into_iter();
        let valid = tokens.filter(|token| !token.revoked && token.uses > 0 && token.expires > clock.wall());
        let named = |ids: &mut dyn Iterator<Item = NodeId>| {
            ids.map(|id| (id, map.nodes.get(&id).map_or_else(String::new, |n| n.name.clone()))).collect()
        };
        Ok(RecoveryPlan {
            node: me,
            name: self.config.name.clone(),
            generation: self.identity.generation() + 1,
            known_until: utc(time),
            known_seconds_ago: u64::try_from((clock.wall().0 - time.0) / 1_000_000_000).unwrap_or(0),
            lost_voters: named(
                &mut voters.difference(&alive).copied().filter(|id| *id != me || self.unpacked.is_none()),
            ),
            survivors: named(&mut heard.keys().copied()),
            light_members: view().light_members()?.len() as u64,
            valid_tokens: valid.map(|token| token.id).collect(),
            losses: losses(network, &map, &view, NodeId(0), false, &[], &|_| ()).await?,
            backup: self.unpacked.as_ref().map(|unpacked| unpacked.backup.clone()),
        })
    }

    /// Makes this node the only voter of a new generation. Can be repeated after an error.
    async fn carry_out(self) -> Result<()> {
        let node = self.identity.node();
        let generation = self.identity.generation() + 1;
        summary(&self.survivor, generation)?.save(&self.data)?;
        // This first: if the next step fails, this node is a voter without a majority, which is harmless.
        self.identity.in_generation(generation).save(&self.data.identity())?;
        self.survivor.recover(node).await.context("make this node the only voter")?;
        self.data.record_failure(None);
        let Some(unpacked) = &self.unpacked else { return Ok(()) };
        self.data.set_state_aside()?;
        // The new log is no old copy, whatever the count of the damaged one was.
        let _none = std::fs::remove_file(self.data.raft_count());
        std::fs::rename(&unpacked.dir, self.data.raft()).context("replace the metadata")?;
        self.data.record_ran()
    }
}

/// The log index that a member has applied; `None` if it is unreachable.
async fn applied_by(network: &Network, node: NodeId) -> Option<u64> {
    // A node that has rejoined is of no help until it has the metadata.
    Some(info_of(network, node).await?.applied).filter(|applied| *applied > 0)
}
