//! The parts of a node, in the order in which they start.

use super::directory::LightMembers;
use super::metadata::{Metadata, is_removed_light_member};
use super::notify::{self, UnlessOldCopy, reaches_majority};
use super::web::Web;
use super::{first_start, outage, systemd};
use crate::accounts::Accounts;
use crate::admin::{Requester, server, users};
use crate::backups::Backups;
use crate::data::config::{Atime, Config, SmallFiles};
use crate::data::members::FirstMembers;
use crate::data::{DataDir, json_file, registry, shard_dirs, superseded};
use crate::handlers::Requests;
use crate::handlers::cache::space_host::NodeSpaceHost;
use crate::health::quorum;
use crate::mount::NodeMount;
use crate::mount::guard::{self, FoundMount, Guard};
use crate::mount::paths::MountPaths;
use crate::running::activity::Activity;
use crate::running::light_traffic::LightTraffic;
use crate::running::orders;
use crate::running::stop::Stop;
use crate::running::{Leaving, RunningNode};
use crate::socket::bind_for_all;
use crate::workers::announce::{AnnounceCapacity, AnnounceDomain, RetireKey, announce};
use crate::workers::backups::WriteBackups;
use crate::workers::drain::DrainDisks;
use crate::workers::eviction::{Evict, FindMappings, RenewLeases, RenewReservations};
use crate::workers::guard::RenewGuard;
use crate::workers::light::TellHome;
use crate::workers::old_members::RemoveOldMembers;
use crate::workers::private_files::RemovePrivateFiles;
use crate::workers::trim::TrimTrash;
use crate::workers::warm::KeepWarm;
use crate::workers::watch::{NoteMajority, SaveScrub, WatchActivity, WatchClock, WatchDisks};
use crate::workers::{self, Worker};
use crate::world::{RealClock, RealRng};
use crate::{hub, startup};
use anyhow::{Context, Result};
use hfcache_base::InodeId;
use hfcache_base::access::User;
use hfcache_base::meta::{Applied, Change};
use hfcache_base::placement::mix;
use hfcache_base::seam::{ChangeSink, Clock, Disk, Meta, Net, Rng, ServiceId};
use hfcache_base::{Allowed, Epoch, Member, Notes, Secret};
use hfcache_files::{Files, FilesOptions};
use hfcache_fuse::export::{Export, ExportOptions, Pace};
use hfcache_fuse::kernel::Mount;
use hfcache_fuse::request::FileSystem;
use hfcache_fuse::views::{UserViews, ViewsOptions};
use hfcache_fuse::{Server, Twins};
use hfcache_hub::PublishedCache;
use hfcache_net::identity::next_run;
use hfcache_net::{Identity, NetConfig, Network};
use hfcache_raft::consensus::disk_space;
use hfcache_raft::member::Failure;
use hfcache_storage::{RealDisk, Store, StoreOptions};
use parking_lot::Mutex;
use std::sync::atomic::AtomicI64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tracing::{info, warn};

/// How often a node that lost its session checks whether it can reach the cluster again.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Longer than the kernel uses names and attributes without asking.
const CACHED_FOR: Duration = Duration::from_millis(750);
/// How long a removed node stays connected, so that a leaving node receives the reply and stops cleanly.
const REMOVAL_GRACE: Duration = Duration::from_secs(2);

/// Parts that have not started are `None`.
#[derive(Default)]
pub(super) struct Parts {
    net: Option<Arc<Network>>,
    metadata: Option<Metadata>,
    store: Option<Arc<Store>>,
    pub(super) tree: NodeMount,
    /// The last process has left a mount.
    continues: bool,
    tasks: JoinSet<()>,
}

impl Parts {
    /// Starts all parts. Returns when the mount is ready.
    pub(super) async fn start(
        &mut self,
        data: &DataDir,
        config: Config,
        identity: Identity,
        mut found: Option<FoundMount>,
        stop: &Stop,
    ) -> Result<()> {
        let clock: Arc<dyn Clock> = Arc::new(RealClock);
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
        self.watch_generation(&network, data, stop);
        let net: Arc<dyn Net> = network.clone();

        let disk = Arc::new(RealDisk);
        if let Some(found) = &found {
            // Until then, the kernel may use what the last process told it, and this one does not know that.
            tokio::time::sleep(CACHED_FOR.saturating_sub(found.ended)).await;
        }
        let notes = notes(data, disk.clone(), found.is_some())?;
        let metadata =
            Metadata::open(data, &config, (net.clone(), clock.clone(), rng.clone()), notes.clone()).await?;
        self.metadata = Some(metadata.clone());
        let meta = metadata.meta();
        let map_from = metadata.tell_first_members(data, net.as_ref())?;
        network.set_directory(LightMembers::new(&meta, clock.clone(), config.light));
        self.follow_map(map_from, &meta, &network, data, stop);
        self.watch_metadata(&metadata, &net, data, stop);

        let mut options =
            StoreOptions::new(data.path().into(), disk, net.clone(), clock.clone(), rng.clone());
        options.storage = config.storage;
        options.compression = config.compression;
        // On a shared disk, Raft has priority.
        options.reserve = options.reserve.max(disk_space::reserved(RealDisk.space(data.path())?.total));
        let disks = shard_dirs::open(data, &identity, &config)?;
        options.disks = disks.usable;
        options.unusable = disks.unusable;
        options.scrub = config.scrub()?;
        options.scrubbed = json_file::read(&data.scrubbed(), "starting from the beginning")
            .unwrap_or_else(|e| {
                warn!(error = format!("{e:#}"), "read how far scrubbing had come");
                None
            })
            .unwrap_or_default();
        options.continues = found.is_some();
        let (home, copy_dirs) = config.copies.places(data.path())?;
        (options.hot_size, options.hot_floor, options.copy_dirs) = (home.size, home.keep_free, copy_dirs);
        options.salt = identity
            .cluster()
            .0
            .iter()
            .fold(identity.generation(), |salt, byte| mix(salt ^ u64::from(*byte)));
        options.worth = orders::worth(config.name.clone());
        let store = Store::open(options).await.context("open chunk store")?;
        self.store = Some(store.clone());

        let node = Arc::new(RunningNode {
            identity: identity.clone(),
            config: config.clone(),
            data: data.clone(),
            paths: MountPaths::new(&config.mount.point, &config.mount.subdir),
            clock: clock.clone(),
            meta: meta.clone(),
            net: net.clone(),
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
            workers: Arc::default(),
            hub: OnceLock::new(),
            cache_space: OnceLock::new(),
            root: OnceLock::new(),
            light_traffic: LightTraffic::default(),
        });
        self.work(&node, RenewGuard(node.clone()));
        self.work(&node, WatchDisks(node.clone()));
        self.work(&node, SaveScrub { node: node.clone(), saved: store.scrubbed() });
        self.work(&node, WatchActivity(node.clone()));
        self.work(&node, NoteMajority { node: node.clone(), saved: None });
        net.serve(ServiceId::Status, Arc::new(UnlessOldCopy(metadata.clone(), node.clone())));
        self.serve_users(&node)?;
        let requests = Requests { node: node.clone(), caller: Requester::Owner };
        let socket = server::bind(data.path())?;
        let requests = Arc::new(requests);
        self.tasks.spawn(async move {
            if let Err(e) = server::serve(socket, requests).await {
                warn!(error = format!("{e:#}"), "serve admin socket");
            }
        });

        if let Some(replica) = metadata.replica() {
            first_start::start_cluster(replica, data, &config, &identity).await?;
        }
        // On its own, so that it goes on while the node mounts.
        let mut waiting = JoinSet::new();
        waiting.spawn(metadata.clone().reach_cluster(data.clone(), net.clone()));
        let mut reached =
            std::pin::pin!(async { waiting.join_next().await.context("wait for the cluster")?? });
        let mut early = None;
        let session = tokio::select! {
            session = &mut reached => session?,
            root = outage::is_time_to_mount(&node, &metadata, &notes, found.is_some()) => {
                warn!("there is no majority; serving only the managed cache until there is one");
                store.attach_to_read(&meta);
                let found = found.take().map(|found| FoundMount { has_session: false, ..found });
                early = Some(self.serve(&node, root, (notes.clone(), found), true).await?);
                reached.await?
            }
        };
        if let Some(found) = found.as_mut().filter(|_| !session.is_continued) {
            found.has_session = false;
            warn!("the session of the last process has ended: open files with locks or unsaved bytes fail");
        }
        store.attach(&meta);
        self.work(&node, DrainDisks(node.clone()));
        if let Some(replica) = metadata.replica() {
            replica.decide_with(store.clone(), config.mount.small_files == SmallFiles::Fast).await?;
            // Before other nodes can join and delete the default directories.
            first_start::set_up_cluster(meta.as_ref(), data).await?;
            network.serve_joins(node.clone());
        } else {
            self.work(&node, TellHome::new(node.clone()));
        }
        if !announce(&node).await {
            self.work(&node, AnnounceCapacity(node.clone()));
        }
        if let Err(e) = startup::check_name(meta.as_ref(), me, &config) {
            warn!("{e}");
        }
        self.work(&node, AnnounceDomain(node.clone()));
        self.work(&node, RetireKey(node.clone()));
        self.work(&node, RemoveOldMembers { meta: meta.clone(), net: net.clone() });
        if config.storage {
            self.work(&node, TrimTrash::new(meta.clone(), store.clone(), clock.clone()));
            if let Some(every) = config.backup()? {
                self.work(&node, WriteBackups { node: node.clone(), every });
            }
        }

        // So that `statfs` is right from the start.
        store.ask_space().await;
        match early {
            Some(files) => files.session_opened()?,
            None => drop(
                self.serve(&node, startup::shown_root(meta.as_ref(), &config).await?, (notes, found), false)
                    .await?,
            ),
        }
        self.work(&node, RemovePrivateFiles(node.clone()));
        self.work(&node, KeepWarm::new(node.clone()));
        self.work(&node, WatchClock(node.clone()));
        self.work(&node, Evict { node: node.clone(), expired: node.clock.now() });
        self.work(&node, RenewLeases(node.clone()));
        self.work(&node, RenewReservations(node.clone()));
        self.work(&node, FindMappings::new(node.clone()));
        self.tasks.spawn(notify::report(node));
        Ok(())
    }

    /// Mounts, and starts the Hub endpoint. For `is_starting` see [`Files::serve_in_outages`].
    async fn serve(
        &mut self,
        node: &Arc<RunningNode>,
        root: InodeId,
        left: (Arc<Notes>, Option<FoundMount>),
        is_starting: bool,
    ) -> Result<Arc<Files>> {
        let RunningNode { config, data, meta, net, clock, .. } = node.as_ref();
        node.root.get_or_init(|| root);
        let ids = config.mount.ids()?.limited_to(meta.map().rights_of(net.me()).users);
        let files = self.mount(node, ExportOptions { root, ids: ids.clone() }, left, is_starting).await?;
        let net = net.clone();
        let meta = meta.clone();
        let clock = clock.clone();
        let pages = Web::new(node.clone());
        let space = NodeSpaceHost::open(node, &files, root);
        let cluster = hub::Cluster { files: files.clone(), root, net, meta, clock, space, pages };
        if let Err(e) = data.create_root_secret(&RealRng::default()) {
            warn!(error = format!("{e:#}"), "the Hub endpoint cannot identify root");
        }
        let endpoint = hub::start(&config.hub, ids, data, cluster, &mut self.tasks).await?;
        node.hub.get_or_init(|| endpoint);
        info!(mount = %config.mount.point.display(), listen = %config.listen, "ready");
        systemd::notify(&format!("READY=1\nSTATUS=mounted at {}", config.mount.point.display()));
        Ok(files)
    }

    fn work(&mut self, node: &RunningNode, worker: impl Worker) {
        self.tasks.spawn(workers::run(worker, node.clock.clone(), node.workers.clone()));
    }

    /// What to tell if the node ends because its metadata is damaged, whichever part failed over that first.
    pub(super) fn damage(&self, data: &DataDir) -> Option<String> {
        Some(format!("{};\n{}", self.metadata.as_ref()?.replica()?.damage()?, data.way_back()))
    }

    /// Answers other users of this machine, if the node is registered where they can see it.
    fn serve_users(&mut self, node: &Arc<RunningNode>) -> Result<()> {
        let Some(path) = registry::socket(node.data.path()) else { return Ok(()) };
        let ids = node.config.mount.ids()?;
        let node = node.clone();
        let handler = move |user| {
            let anonymous = || User { uid: ids.anon.uid, gids: vec![ids.anon.gid] };
            let user = hub::in_cluster(&ids, &user).unwrap_or_else(anonymous);
            Requests { node: node.clone(), caller: Requester::User(user) }
        };
        match bind_for_all(&path) {
            Ok(listener) => drop(self.tasks.spawn(async move {
                if let Err(e) = users::serve(listener, handler).await {
                    warn!(error = format!("{e:#}"), "serve users");
                }
            })),
            Err(e) => {
                warn!(
                    error = format!("bind {}: {e}", path.display()),
                    "only root can ask this node for its status"
                );
            }
        }
        Ok(())
    }

    /// Stops this node when it meets a newer generation of its cluster.
    fn watch_generation(&mut self, network: &Network, data: &DataDir, stop: &Stop) {
        let mut newer = network.newer();
        let data = data.clone();
        let stop = stop.clone();
        self.tasks.spawn(async move {
            let Ok(Some(newer)) = newer.wait_for(Option::is_some).await.map(|newer| *newer) else { return };
            stop.broken(superseded::note_superseded(&data, newer));
        });
    }

    /// Passes changes of the cluster map to the network, starting with epoch `from`. Stops this node when it was removed.
    fn follow_map(
        &mut self,
        from: Epoch,
        meta: &Arc<dyn Meta>,
        net: &Arc<Network>,
        data: &DataDir,
        stop: &Stop,
    ) {
        let changed = Arc::new(Notify::new());
        let sink = Arc::new(MapSink { map: changed.clone(), light: Notify::new() });
        meta.subscribe(sink.clone());
        // Each time, all connections are checked, and hundreds of light members may boot in a second.
        self.tasks.spawn(async move {
            loop {
                sink.light.notified().await;
                tokio::time::sleep(REMOVAL_GRACE).await;
                sink.map.notify_one();
            }
        });
        let meta = meta.clone();
        let net = net.clone();
        let data = data.clone();
        let stop = stop.clone();
        self.tasks.spawn(async move {
            let mut known: Vec<Member> = Vec::new();
            loop {
                let map = meta.map();
                let now = map.members();
                // A new node has no map until it hears from the leader, and then old ones first.
                if now.is_empty() || map.epoch < from {
                    changed.notified().await;
                    continue;
                }
                net.set_limited(map.rights.keys().copied().filter(|node| !map.trusts(*node)).collect());
                if let Some(Secret(key)) = map.gossip_key.key
                    && let Err(e) = net.identity().replace_gossip_secret(&data.identity(), key)
                {
                    warn!(error = %e, "save the gossip key");
                }
                if net.me().is_light()
                    && FirstMembers::load(&data)
                        .is_ok_and(|saved| saved.members != FirstMembers::homes(&map).members)
                    && let Err(e) = FirstMembers::homes(&map).save(&data)
                {
                    warn!(error = format!("{e:#}"), "save the members");
                }
                let mut gone = std::mem::replace(&mut known, now.clone());
                gone.retain(|member| !map.nodes.contains_key(&member.id));
                if gone.is_empty() {
                    // That also disconnects light members that were removed.
                    net.set_members(map.epoch, now);
                    changed.notified().await;
                    continue;
                }
                // Stay connected, because a leaving node still has to receive the reply.
                net.set_members(map.epoch, [&now[..], &gone].concat());
                tokio::time::sleep(REMOVAL_GRACE).await;
                if gone.iter().any(|member| member.id == net.me()) {
                    stop.broken("this node was removed from its cluster");
                }
            }
        });
    }

    /// Handles failures of the consensus. After losing its session, the node restarts as soon as it can reach the
    /// cluster. Until then, the mount stays and returns errors, because otherwise programs would write to the empty
    /// directory below.
    fn watch_metadata(&mut self, metadata: &Metadata, net: &Arc<dyn Net>, data: &DataDir, stop: &Stop) {
        let mut failure = metadata.member().failure();
        let meta = metadata.meta();
        let net = net.clone();
        let data = data.clone();
        let stop = stop.clone();
        let tree = self.tree.clone();
        self.tasks.spawn(async move {
            let Ok(failure) = failure.wait_for(Option::is_some).await.map(|f| f.clone()) else { return };
            match failure {
                None => {}
                // This node is stopping or leaving, and has closed the session itself.
                Some(Failure::SessionLost) if tree.ending() => {}
                Some(Failure::Raft(_)) if tree.ending() && net.me().is_light() => {}
                Some(Failure::Raft(why)) if net.me().is_light() => stop.broken(why),
                Some(Failure::Raft(why)) => stop.broken(format!("Raft failed: {why}")),
                Some(Failure::SessionLost) => {
                    warn!("session lost: file operations fail until the cluster is reachable again");
                    let me = net.me();
                    while !reaches_majority(meta.as_ref(), net.as_ref(), me) {
                        if is_removed_light_member(&data, net.as_ref()) {
                            return stop.broken(quorum::REMOVED);
                        }
                        tokio::time::sleep(LOOK_EVERY).await;
                    }
                    stop.restart("the session was lost, and the cluster is reachable again");
                }
            }
        });
    }

    async fn mount(
        &mut self,
        node: &RunningNode,
        export: ExportOptions,
        (notes, found): (Arc<Notes>, Option<FoundMount>),
        is_starting: bool,
    ) -> Result<Arc<Files>> {
        let RunningNode { config, data, meta, clock, stop, store, .. } = node;
        let runtime = tokio::runtime::Handle::current();
        let may_change = |net: &Arc<Network>| meta.map().rights_of(net.me()).allowed > Allowed::Read;
        let read_only = config.mount.read_only || !self.net.as_ref().is_none_or(may_change);
        let atime = config.mount.atime == Atime::Relatime;
        let write_back = config.mount.write_back()?;
        let options = FilesOptions {
            read_only,
            atime,
            write_back,
            notes: notes.clone(),
            clock: clock.clone(),
            runtime: runtime.clone(),
        };
        let files = Files::new(options, meta.clone(), store.clone())?;
        files.serve_in_outages(outage::is_sealed(node, export.root), is_starting);
        files.cache_immutable(export.root, hfcache_hub::is_immutable)?;
        first_start::set_up_managed(&files, data).await?;
        let mut options = crate::mount::default_options(&config.mount.point, runtime.clone());
        options.allow_other = config.mount.allow_other;
        options.read_only = read_only;
        options.kernel_checks = Export::kernel_checks(&export);
        options.gate = Some(Pace::new(meta.clone(), clock.clone(), export.ids.clone()));
        let open = match &found {
            Some(found) => files.resume(found.has_session).await.context("continue with open files")?,
            None => Vec::new(),
        };
        if let Some(metadata) = &self.metadata
            && found.as_ref().is_some_and(|found| found.has_session)
        {
            let handles = Vec::from_iter(open.iter().map(|handle| handle.id()));
            metadata.member().release_flocks_except(&handles).await.context("release old locks")?;
        }
        let server = Server::new(files.clone(), runtime, open);
        let serving: Arc<dyn FileSystem> =
            if export.is_plain() { server } else { Export::new(export.clone(), server, meta.clone()) };
        let published = Box::new(PublishedCache::new(&files, export.root));
        let accounts = Accounts::default();
        let views = ViewsOptions {
            export,
            published,
            groups: Arc::new(move |uid| accounts.groups(uid)),
            files: files.clone(),
            meta: meta.clone(),
            clock: clock.clone(),
            notes,
        };
        let serving: Arc<dyn FileSystem> = Twins::new(files.clone(), UserViews::new(views, serving)?);
        let data = data.clone();
        let mount_config = config.mount.clone();
        let mount = move || -> Result<_> {
            let _one = guard::lock(&data)?;
            if let Some(FoundMount { orphan, guard, .. }) = found {
                // They are this process's now, and must fail if it crashes.
                let taken = if orphan.unfinished.is_empty() { Ok(()) } else { guard.keep_unfinished(&[]) };
                match taken.and_then(|()| Ok(Mount::take_over(&options, serving.clone(), orphan)?)) {
                    Ok(mount) => return Ok((Arc::new(mount), Some(guard))),
                    Err(e) => {
                        warn!(error = %e, "cannot continue with the mount; open files fail");
                        guard.let_go();
                    }
                }
            }
            let guard = Guard::start(&data, &mount_config);
            let mount = Mount::start(options, serving)?;
            let keep = |guard: Guard| guard.keep(&mount, &mount_config).map(|()| guard);
            let guard = guard.and_then(keep).inspect_err(|e| {
                warn!(
                    error = format!("{e:#}"),
                    "no mount guard: if this node is killed, a dead mount will remain"
                );
            });
            Ok((Arc::new(mount), guard.ok()))
        };
        let tree = self.tree.clone();
        let mounting = self.tree.mounting().await;
        let mounted = files.clone();
        let start = move || -> Result<_> {
            let (mount, guard) = mount()?;
            mounted.forget_pages();
            mounted.accept_changes_soon();
            let ended = mount.watch();
            tree.put(mounted, mount, guard);
            drop(mounting);
            Ok(ended)
        };
        let mut ended = tokio::task::spawn_blocking(start).await.context("mount")??;
        let tree = self.tree.clone();
        let stop = stop.clone();
        let point = config.mount.point.clone();
        self.tasks.spawn(async move {
            // An error means that the sender is gone. Either way, the mount is not served any more.
            let _ = ended.wait_for(|over| *over).await;
            if !tree.ending() {
                stop.broken(format!("{} was unmounted externally", point.display()));
            }
        });
        Ok(files)
    }

    /// Stops everything that has started, in reverse order. With `replaced`, the next process continues with the mount.
    pub(super) async fn stop(&mut self, replaced: bool) -> Result<()> {
        // If this process has not come to the mount of the last one, that stays for the next one, too.
        let left = replaced && (self.tree.leave().await? || self.continues && !self.tree.is_mounted());
        let saved = if left { Ok(()) } else { self.tree.take_down().await };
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

/// The notes for the next process, which begin with those of the last one if this one continues with its mount.
fn notes(data: &DataDir, disk: Arc<dyn Disk>, continues: bool) -> Result<Arc<Notes>> {
    if continues {
        match Notes::of_last_process(&disk, &data.notes()) {
            Ok(notes) => return Ok(notes),
            Err(e) => warn!(error = %e, "cannot read the notes of the last process"),
        }
    }
    Ok(Notes::new(&disk, &data.notes())?)
}

/// Signals changes of the members.
struct MapSink {
    map: Arc<Notify>,
    light: Notify,
}

impl ChangeSink for MapSink {
    fn applied(&self, batch: &[Applied]) {
        for change in batch.iter().flat_map(|a| &a.changes) {
            match change {
                Change::Map => self.map.notify_one(),
                Change::Light(_) => self.light.notify_one(),
                _ => {}
            }
        }
    }

    fn replaced(&self) {
        self.map.notify_one();
    }
}
