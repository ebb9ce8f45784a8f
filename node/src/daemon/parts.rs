//! The parts of a node, in the order in which they start.

mod mount;
mod watch;

use super::directory::LightMembers;
use super::{first_start, notify, outage};
use crate::admin::{Requester, server};
use crate::backups::Backups;
use crate::data::config::{Config, SmallFiles};
use crate::data::registry::Registration;
use crate::data::superseded::StateSummary;
use crate::data::{DataDir, disks, json_file, shard_dirs};
use crate::handlers::Requests;
use crate::handlers::peers::PeerQuestions;
use crate::hub::port::EndpointPort;
use crate::mount::NodeMount;
use crate::mount::guard::FoundMount;
use crate::mount::paths::MountPaths;
use crate::running::activity::Activity;
use crate::running::clocks::ClusterClock;
use crate::running::data_disk::DataDisk;
use crate::running::joins::Joins;
use crate::running::light_traffic::LightTraffic;
use crate::running::metadata::Metadata;
use crate::running::stop::Stop;
use crate::running::{Leaving, RunningNode, orders, twins};
use crate::socket::holder;
use crate::startup;
use crate::system::{RealClock, RealRng};
use crate::workers::announce::{AnnounceCapacity, AnnounceDomain, RetireKey, announce};
use crate::workers::backups::WriteBackups;
use crate::workers::drain::DrainDisks;
use crate::workers::eviction::{Evict, FindMappings, RenewReservations, RenewUses};
use crate::workers::guard::RenewGuard;
use crate::workers::late_disks::TakeLateDisks;
use crate::workers::light::ReportToReplica;
use crate::workers::listed::StayListed;
use crate::workers::lost::MendLost;
use crate::workers::migrate::Migrate;
use crate::workers::old_members::RemoveOldMembers;
use crate::workers::search::SearchMembers;
use crate::workers::small_files::WatchSmallFiles;
use crate::workers::trim::TrimTrash;
use crate::workers::upkeep::{Caretaker, KeepUp};
use crate::workers::usage::EndPins;
use crate::workers::warm::KeepWarm;
use crate::workers::watch::{RecordMajority, SaveScrub, WatchActivity, WatchClock, WatchDisks};
use crate::workers::{self, Worker};
use anyhow::{Context, Result};
use hfcache_base::HandoverLog;
use hfcache_base::placement::mix;
use hfcache_base::seam::{Clock, Disk, Net, Rng, ServiceId};
use hfcache_endpoint::Hub;
use hfcache_files::Files;
use hfcache_net::identity::next_run;
use hfcache_net::{Identity, NetConfig, Network};
use hfcache_raft::consensus::{Consensus, disk_space};
use hfcache_raft::light::Light;
use hfcache_storage::{RealDisk, Store, StoreOptions};
use parking_lot::Mutex;
use std::os::fd::OwnedFd;
use std::sync::atomic::AtomicI64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tracing::{info, warn};

/// A time that is longer than the kernel uses names and attributes without asking.
const KERNEL_CACHE_TTL: Duration = Duration::from_millis(750);

/// How long a node that stops looks for the commits of the last files that were opened.
const LAST_SORT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a planned restart waits for the transfers of the endpoint. New clients wait meanwhile.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(8);

/// Parts that have not started are `None`.
pub(super) struct Parts {
    node: Option<Arc<RunningNode>>,
    net: Option<Arc<Network>>,
    metadata: Option<Metadata>,
    store: Option<Arc<Store>>,
    pub(super) tree: NodeMount,
    /// The last process has left a mount.
    continues: bool,
    endpoint: Option<Arc<Hub>>,
    /// The sockets of the endpoint. Until it has started, they are those of the last process.
    sockets: Vec<OwnedFd>,
    port: Arc<EndpointPort>,
    tasks: JoinSet<()>,
}

/// What the steps of a start pass on.
struct Startup {
    node: Arc<RunningNode>,
    network: Arc<Network>,
    handover: Arc<HandoverLog>,
    /// The mount of the last process, until this one continues with it.
    found: Option<FoundMount>,
    /// Set if the node has mounted before it had a session.
    mounted_early: Option<Arc<Files>>,
}

impl Parts {
    pub(super) fn new(sockets: Vec<OwnedFd>, port: Arc<EndpointPort>) -> Self {
        Self {
            node: None,
            net: None,
            metadata: None,
            store: None,
            tree: NodeMount::default(),
            continues: false,
            endpoint: None,
            sockets,
            port,
            tasks: JoinSet::new(),
        }
    }

    /// Lets the requests of the endpoint end, and leaves its sockets to the next process.
    pub(super) async fn leave_endpoint(&mut self, data: &DataDir) {
        self.sockets.extend(self.port.take_socket());
        if let Some(endpoint) = self.endpoint.take()
            && tokio::time::timeout(TRANSFER_TIMEOUT, endpoint.close()).await.is_err()
        {
            info!("breaking the transfers of the Hub endpoint that are still under way");
        }
        if self.node.is_some()
            && !self.sockets.is_empty()
            && let Err(e) = holder::leave(data, &self.sockets)
        {
            warn!(
                error = format!("{e:#}"),
                "the Hub endpoint refuses clients until the next process has started"
            );
        }
    }

    /// Starts all parts. Returns when the mount is ready.
    pub(super) async fn start(
        &mut self,
        data: &DataDir,
        config: Config,
        identity: Identity,
        found: Option<FoundMount>,
        registration: Arc<Mutex<Registration>>,
        stop: &Stop,
    ) -> Result<()> {
        let found = self.limit_boot_wait(data, &config.mount, found).await?;
        let mut startup = self.start_common(data, config, identity, found, stop).await?;
        let ids = startup.node.config.mount.ids()?;
        self.work(&startup.node, StayListed::new(startup.node.clone(), ids, registration));
        self.answer_requests(&startup.node)?;
        match startup.node.metadata.clone() {
            Metadata::Replica(replica) => self.start_replica(&mut startup, &replica).await?,
            Metadata::Light(light) => self.start_light(&mut startup, &light).await?,
        }
        self.start_member_workers(&startup.node).await?;
        self.finish_start(startup).await
    }

    /// Starts what needs no other node: the network, the metadata and the chunk store.
    async fn start_common(
        &mut self,
        data: &DataDir,
        config: Config,
        identity: Identity,
        found: Option<FoundMount>,
        stop: &Stop,
    ) -> Result<Startup> {
        let cluster_clock = ClusterClock::new(Arc::new(RealClock));
        let clock: Arc<dyn Clock> = cluster_clock.clone();
        let rng: Arc<dyn Rng> = Arc::new(RealRng::default());
        let me = identity.node();
        info!(node = %me, name = config.name, cluster = %identity.cluster(), version = crate::version::line(), "starting");

        let network = Network::start(
            identity.clone(),
            NetConfig {
                listen: config.listen,
                advertise: None,
                run: next_run(&data.identity())?,
                bulk: true,
            },
        )
        .await?;
        self.net = Some(network.clone());
        self.continues = found.is_some();
        let net: Arc<dyn Net> = network.clone();

        if let Some(found) = &found {
            // Until then, the kernel may use what the last process told it, and this one does not know that.
            tokio::time::sleep(KERNEL_CACHE_TTL.saturating_sub(found.ended)).await;
        }
        let handover = handover(data, Arc::new(RealDisk), found.is_some())?;
        // The voters make the cluster time from the clocks of their machines.
        let raft_clock: Arc<dyn Clock> = if config.light { clock.clone() } else { Arc::new(RealClock) };
        let metadata =
            Metadata::open(data, &config, net.clone(), raft_clock, rng.clone(), handover.clone()).await?;
        self.metadata = Some(metadata.clone());
        self.watch_generation(&network, &metadata, data, stop);
        let map_from = metadata.admit_first_members(data, net.as_ref())?;
        network.set_directory(LightMembers::new(&metadata, clock.clone()));
        self.follow_map(map_from, &metadata, &network, data, stop);
        self.watch_metadata(&metadata, &net, data, stop);
        let map = metadata.meta().map();
        if !metadata.is_light() && map.nodes.get(&me).is_some_and(|node| node.addr != config.listen) {
            net.set_members(map.epoch, map.members());
            twins::refuse(net.as_ref(), clock.as_ref(), map.nodes.keys().copied(), config.listen, data)
                .await?;
        }

        let mut options = store_options(data, &config, &identity, net.clone(), clock.clone(), rng)?;
        options.continues = self.continues;
        let store = Store::open(options).await.context("open chunk store")?;
        self.store = Some(store.clone());

        let node = Arc::new(RunningNode {
            identity,
            config: config.clone(),
            data: data.clone(),
            paths: MountPaths::new(&config.mount.point, &config.mount.subdir),
            clock: clock.clone(),
            cluster_clock,
            data_disk: DataDisk::default(),
            metadata: metadata.clone(),
            meta: metadata.meta(),
            net,
            store: store.clone(),
            backups: metadata
                .replica()
                .map(|replica| Arc::new(Backups::new(data.backups(), replica.clone()))),
            mount: self.tree.clone(),
            stop: stop.clone(),
            started: clock.now(),
            disks: tokio::sync::Mutex::new(config.disks.clone()),
            leaving: Leaving::default(),
            space: Mutex::default(),
            activity: Activity::default(),
            last_lease: Mutex::new(clock.now()),
            last_majority: Arc::new(AtomicI64::new(
                json_file::read(&data.last_majority(), "").ok().flatten().unwrap_or(0),
            )),
            kept: Mutex::default(),
            joins: Joins::load(data),
            recovery: StateSummary::of_recovery(data),
            repo_sizes: Mutex::default(),
            content_search: Default::default(),
            workers: Default::default(),
            hub: SetOnce::new(),
            cache: OnceLock::new(),
            cache_space: OnceLock::new(),
            access_control: OnceLock::new(),
            loader: OnceLock::new(),
            root: OnceLock::new(),
            light_traffic: LightTraffic::default(),
            contacts: Mutex::default(),
        });
        self.node = Some(node.clone());
        self.work(&node, RenewGuard(node.clone()));
        self.work(&node, WatchDisks(node.clone()));
        self.work(&node, TakeLateDisks::new(node.clone()));
        self.work(&node, WatchSmallFiles::new(data.clone()));
        self.work(&node, SaveScrub { node: node.clone(), saved: store.scrubbed() });
        self.work(&node, WatchActivity(node.clone()));
        self.work(&node, SearchMembers { node: node.clone(), network: network.clone() });
        Ok(Startup { node, network, handover, found, mounted_early: None })
    }

    /// Answers other nodes and commands, so that they can tell what this node is waiting for.
    fn answer_requests(&mut self, node: &Arc<RunningNode>) -> Result<()> {
        node.net.serve(ServiceId::Status, Arc::new(PeerQuestions(node.clone())));
        let requests = Requests { node: node.clone(), caller: Requester::Owner };
        let socket = server::bind(node.data.path())?;
        let requests = Arc::new(requests);
        self.tasks.spawn(async move {
            if let Err(e) = server::serve(socket, requests).await {
                warn!(error = format!("{e:#}"), "serve admin socket");
            }
        });
        Ok(())
    }

    async fn start_replica(&mut self, startup: &mut Startup, replica: &Arc<Consensus>) -> Result<()> {
        let node = startup.node.clone();
        let RunningNode { config, data, identity, meta, store, .. } = node.as_ref();
        first_start::start_cluster(replica, data, config, identity).await?;
        self.open_session(startup).await?;
        replica.decide_with(store.clone(), config.mount.small_files == SmallFiles::Fast).await?;
        // Before other nodes can join and delete the default directories.
        first_start::set_up_cluster(meta.as_ref(), data).await?;
        startup.network.serve_joins(node);
        Ok(())
    }

    async fn start_light(&mut self, startup: &mut Startup, light: &Light) -> Result<()> {
        self.open_session(startup).await?;
        let RunningNode { config, store, .. } = startup.node.as_ref();
        light.decide_with(store.clone(), config.mount.small_files == SmallFiles::Fast).await?;
        self.work(&startup.node, ReportToReplica::new(startup.node.clone()));
        Ok(())
    }

    /// Waits for the cluster. If that takes long, it serves the managed cache meanwhile.
    async fn open_session(&mut self, startup: &mut Startup) -> Result<()> {
        let Startup { node, handover, found, mounted_early, .. } = startup;
        let RunningNode { data, metadata, meta, net, store, .. } = node.as_ref();
        // On its own, so that it goes on while the node mounts.
        let mut waiting = JoinSet::new();
        waiting.spawn(metadata.clone().reach_cluster(data.clone(), net.clone()));
        let mut reached =
            std::pin::pin!(async { waiting.join_next().await.context("wait for the cluster")?? });
        let session = tokio::select! {
            session = &mut reached => session?,
            root = outage::is_time_to_mount(node, handover, found.is_some()) => {
                warn!("there is no majority; serving only the managed cache until there is one");
                store.attach_to_read(meta);
                let found = found.take().map(|found| FoundMount { has_session: false, ..found });
                *mounted_early = Some(self.serve(node, root, handover.clone(), found, true).await?);
                reached.await?
            }
        };
        if !session.is_continued
            && let Some(found) = found.as_mut()
        {
            found.has_session = false;
            warn!("the session of the last process has ended: open files with locks or unsaved bytes fail");
        }
        self.work(node, WatchClock::start(node.clone()).await);
        store.attach(meta);
        self.work(node, RecordMajority::start(node.clone()).await);
        self.work(node, DrainDisks(node.clone()));
        Ok(())
    }

    /// Starts the work that a node does for its cluster.
    async fn start_member_workers(&mut self, node: &Arc<RunningNode>) -> Result<()> {
        let RunningNode { config, meta, net, store, clock, .. } = node.as_ref();
        if !announce(node).await {
            self.work(node, AnnounceCapacity(node.clone()));
        }
        if let Err(e) = startup::check_name(meta.as_ref(), net.me(), config) {
            warn!("{e}");
        }
        self.work(node, AnnounceDomain(node.clone()));
        self.work(node, RetireKey(node.clone()));
        self.work(node, RemoveOldMembers { meta: meta.clone(), net: net.clone() });
        if config.storage {
            self.work(
                node,
                TrimTrash::new(
                    net.me(),
                    meta.clone(),
                    store.clone(),
                    clock.clone(),
                    node.paths.subdir.clone(),
                ),
            );
            if let Some(every) = config.backup()? {
                self.work(node, WriteBackups { node: node.clone(), every });
            }
        }
        Ok(())
    }

    /// Mounts unless that is done, and starts the work that needs the files.
    async fn finish_start(&mut self, startup: Startup) -> Result<()> {
        let Startup { node, handover, found, mounted_early, .. } = startup;
        // So that `statfs` is right from the start.
        node.store.ask_space().await;
        if let Some(files) = mounted_early {
            files.session_opened()?;
        } else {
            let root = startup::shown_root(node.meta.as_ref(), &node.config).await?;
            self.serve(&node, root, handover, found, false).await?;
        }
        if !node.metadata.is_light() && !node.config.mount.read_only {
            let caretaker = Caretaker::new(node.clone());
            self.work(&node, Evict { node: node.clone(), caretaker: caretaker.clone() });
            self.work(&node, MendLost::new(node.clone(), caretaker.clone()));
            self.work(&node, EndPins { node: node.clone(), caretaker: caretaker.clone() });
            self.work(&node, Migrate { node: node.clone(), caretaker: caretaker.clone() });
            self.work(&node, KeepUp::new(node.clone(), caretaker));
        }
        self.work(&node, KeepWarm::new(node.clone()));
        self.work(&node, RenewUses(node.clone()));
        self.work(&node, RenewReservations(node.clone()));
        self.work(&node, FindMappings::new(node.clone()));
        self.tasks.spawn(notify::report(node));
        Ok(())
    }

    fn work(&mut self, node: &RunningNode, worker: impl Worker) {
        self.tasks.spawn(workers::run(worker, node.clock.clone(), node.workers.clone()));
    }

    /// What to tell if the node ends because its metadata is damaged, whichever part failed over that first.
    pub(super) fn damage(&self, data: &DataDir) -> Option<String> {
        Some(format!("{};\n{}", self.metadata.as_ref()?.replica()?.damage()?, data.way_back()))
    }

    /// Stops everything that has started, in reverse order. With `replaced`, the next process continues with
    /// the mount.
    pub(super) async fn stop(&mut self, replaced: bool) -> Result<()> {
        let node = self.node.take();
        if !replaced && let Some(node) = node.as_ref() {
            node.save_last_usage().await;
        }
        // If this process has not come to the mount of the last one, that stays for the next one, too.
        let left = replaced && (self.tree.leave().await? || self.continues && !self.tree.is_mounted());
        let saved = if left { Ok(()) } else { self.tree.take_down().await };
        if let Some(node) = &node
            && let Ok(watch) = node.access_control()
        {
            let _unsorted = node.clock.within(LAST_SORT_TIMEOUT, watch.record.sort()).await;
            let _too_many = watch.record.collect(true);
            if let Err(error) = node.spool_usage().await {
                warn!(%error, "keep the last rows of the record of use");
            }
        }
        if let Some(store) = &self.store {
            if left {
                store.leave_local_files();
            }
            store.shutdown().await;
        }
        let mut closed = Ok(());
        if let Some(metadata) = &self.metadata {
            closed = metadata.shutdown(left).await;
        }
        if let Some(net) = &self.net {
            net.shutdown().await;
        }
        self.tasks.shutdown().await;
        saved?;
        closed.context("close the metadata")
    }
}

/// The handover log for the next process, which begins with that of the last one if this one continues with
/// its mount.
fn handover(data: &DataDir, disk: Arc<dyn Disk>, continues: bool) -> Result<Arc<HandoverLog>> {
    if continues {
        match HandoverLog::of_last_process(&disk, &data.handover()) {
            Ok(handover) => return Ok(handover),
            Err(e) => warn!(error = %e, "cannot read the notes of the last process"),
        }
    }
    Ok(HandoverLog::new(&disk, &data.handover())?)
}

fn store_options(
    data: &DataDir,
    config: &Config,
    identity: &Identity,
    net: Arc<dyn Net>,
    clock: Arc<dyn Clock>,
    rng: Arc<dyn Rng>,
) -> Result<StoreOptions> {
    let mut options = StoreOptions::new(data.path().into(), Arc::new(RealDisk), net, clock, rng);
    options.storage = config.storage;
    options.compression = config.compression;
    // On a shared disk, Raft has priority.
    options.reserve = options.reserve.max(disk_space::reserved(RealDisk.space(data.path())?.total));
    let disks = shard_dirs::open(data, identity, config)?;
    options.disks = disks.usable;
    options.unusable = disks.unusable;
    options.scrub = config.scrub()?;
    options.scrubbed = json_file::read(&data.scrubbed(), "starting from the beginning")
        .unwrap_or_else(|e| {
            warn!(error = format!("{e:#}"), "read how far scrubbing had come");
            None
        })
        .unwrap_or_default();
    let (primary, copy_dirs) = config.copies.places(data.path())?;
    options.copies_size = primary.size;
    options.copies_floor = primary.keep_free;
    let above = copy_dirs.iter().filter_map(|dir| Some(dir.path.parent()?.to_owned())).collect();
    options.check_mount = disks::check_for_copies(data.clone(), above);
    options.copy_dirs = copy_dirs;
    options.salt =
        identity.cluster().0.iter().fold(identity.generation(), |salt, byte| mix(salt ^ u64::from(*byte)));
    options.priority = orders::priority(config.name.clone());
    Ok(options)
}
