//! A running node, as seen by the requests of commands and of other nodes.

pub mod activity;
pub mod cache_backup;
pub mod call;
pub mod clocks;
pub mod data_disk;
pub mod file_use;
mod gauges;
pub mod joins;
pub mod light_traffic;
pub mod member_names;
pub mod metadata;
pub mod node_info;
pub mod orders;
pub mod quotas;
pub mod read_ahead;
pub mod repair_speed;
pub mod stop;
pub mod twins;
pub mod usage;
pub mod workers;

use crate::backups::Backups;
use crate::data::DataDir;
use crate::data::config::Config;
use crate::data::superseded::StateSummary;
use crate::hub::{Endpoint, Names};
use crate::mount::NodeMount;
use crate::mount::paths::{MountPaths, look_up};
use crate::{metrics, version};
use activity::{Activity, Places, TrafficStatus};
use clocks::ClusterClock;
use data_disk::DataDisk;
use hfcache_base::meta::{Subject, Timestamp};
use hfcache_base::seam::{Clock, Health, Meta, MetaView, MonotonicTime, Net};
use hfcache_base::{
    Allowed, ClusterMap, Error, InodeId, Kind, LightMember, Member, Node, NodeId, NodeState, Result,
};
use hfcache_cache::{AccessControl, AccountNames, CacheSpace, ClusterCache, eviction_problem};
use hfcache_gateway::{FileLoader, GatewayClient, ManagedWriter};
use hfcache_layout::HUB;
use hfcache_net::Identity;
use hfcache_storage::{Losses, SpaceStatus, Store, losses};
use light_traffic::{Contact, LightTraffic};
use metadata::Metadata;
use node_info::{LeaveProgress, NodeInfo, ShardStatus, ask_traffic};
use orders::KeptStatus;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use stop::Stop;
use tokio::sync::SetOnce;

/// Timeout for [`RunningNode::look`].
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the traffic of other nodes.
const TRAFFIC_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a report waits for the free space. After this, the last result is used.
const CHECK_DISKS_TIMEOUT: Duration = Duration::from_millis(300);
/// Light members may be thousands.
const OLDER_NAMES_MAX: usize = 3;

pub struct RunningNode {
    pub identity: Identity,
    pub config: Config,
    pub data: DataDir,
    pub paths: MountPaths,
    pub clock: Arc<dyn Clock>,
    /// The clock in `clock`, with its concrete type.
    pub cluster_clock: Arc<ClusterClock>,
    pub data_disk: DataDisk,
    pub metadata: Metadata,
    /// What both kinds of `metadata` offer.
    pub meta: Arc<dyn Meta>,
    pub net: Arc<dyn Net>,
    pub store: Arc<Store>,
    /// `None` on a light member.
    pub backups: Option<Arc<Backups>>,
    pub mount: NodeMount,
    pub stop: Stop,
    pub started: MonotonicTime,
    /// The value of `disks` in `hfcache.toml` that this node uses now.
    pub disks: tokio::sync::Mutex<Vec<PathBuf>>,
    pub leaving: Leaving,
    pub joins: joins::Joins,
    pub recovery: Option<StateSummary>,
    /// Space on the disks of this node.
    pub space: Mutex<SpaceStatus>,
    pub activity: Activity,
    /// When this node was last seen to have a read lease.
    pub last_lease: Mutex<MonotonicTime>,
    /// When this node or an earlier process last had a read lease, by the wall clock.
    pub last_majority: Arc<AtomicI64>,
    /// How far the standing orders for this node are fulfilled.
    pub kept: Mutex<Vec<KeptStatus>>,
    /// The sizes of repositories as a light member has last learned them, and when.
    pub repo_sizes: Mutex<HashMap<InodeId, (MonotonicTime, u64)>>,
    pub content_search: cache_backup::ContentSearch,
    pub workers: workers::Workers,
    /// Unset until it has started.
    pub hub: SetOnce<Endpoint>,
    /// Unset until it mounts.
    pub cache: OnceLock<ClusterCache>,
    pub cache_space: OnceLock<Arc<CacheSpace>>,
    pub access_control: OnceLock<Arc<AccessControl>>,
    pub loader: OnceLock<Arc<FileLoader>>,
    /// The directory that it has mounted.
    pub root: OnceLock<InodeId>,
    pub light_traffic: LightTraffic,
    /// The last contacts with the light members that this process has served.
    pub contacts: Mutex<BTreeMap<NodeId, Contact>>,
}

/// The state of `hfcache node leave`, which runs at most once at a time.
#[derive(Default)]
pub struct Leaving {
    pub running: tokio::sync::Mutex<()>,
    pub canceled: AtomicBool,
    /// `None` if this node is not leaving.
    pub progress: Mutex<Option<LeaveProgress>>,
}

impl RunningNode {
    /// Updates [`RunningNode::space`] and [`RunningNode::data_disk`].
    pub async fn check_disks(&self) {
        self.data_disk.probe(&self.data, self.clock.as_ref()).await;
        match self.store.space_status().await {
            Ok(space_status) => {
                let before = std::mem::replace(&mut *self.space.lock(), space_status);
                match (before.shards_full, space_status.shards_full) {
                    (false, true) if !self.exhausted_disks().is_empty() => tracing::warn!(
                        "a disk has free space, but no free inodes or quota. `hfcache status` names it"
                    ),
                    (false, true) => tracing::warn!(
                        "the disks are full. Free space with `hfcache evict`, or delete files. `hfcache status` says how to add space"
                    ),
                    (true, false) => tracing::info!("the disks have free space again"),
                    _ => {}
                }
            }
            Err(e) => tracing::debug!(error = %e, "check free disk space"),
        }
    }

    /// See [`NodeInfo::exhausted_disks`].
    pub fn exhausted_disks(&self) -> BTreeSet<PathBuf> {
        let data = self.data_disk.lacks_inodes().then(|| self.data.path().to_owned());
        self.store.exhausted_disks().into_iter().chain(data).collect()
    }

    /// Like [`RunningNode::info`], with the space that is free right now.
    pub async fn fresh_info(&self) -> NodeInfo {
        let _slow = tokio::time::timeout(CHECK_DISKS_TIMEOUT, self.check_disks()).await;
        self.info()
    }

    /// The directory that this node mounts.
    pub fn shown_root(&self) -> Result<InodeId> {
        match self.root.get() {
            Some(root) => Ok(*root),
            None => Ok(look_up(self.meta.read_stale().as_ref(), &self.paths.subdir)?.ino),
        }
    }

    /// When `bundle create --backup` has last saved all of the cache.
    pub fn last_cache_backup(&self) -> Option<Timestamp> {
        hfcache_cache::last_backup(self.meta.read_stale().as_ref(), self.shown_root().ok()?)
    }

    pub fn backups(&self) -> Result<Arc<Backups>> {
        self.backups.clone().ok_or_else(|| Error::new(Kind::NotSupported, "a light member has no backups"))
    }

    /// The cluster map with the light members added as nodes; with `only_running`, those that have a session.
    pub async fn map_with_light_members(&self, only_running: bool) -> Result<ClusterMap> {
        let (all, sessions) =
            self.meta.read_known(|view| Ok((view.light_members()?, view.sessions()?))).await?;
        let running: HashSet<NodeId> = sessions.into_iter().map(|session| session.node).collect();
        let mut map = ClusterMap::clone(&self.meta.map());
        for LightMember { member: Member { id, addr, key }, name, domain, rights } in all {
            let state = if running.contains(&id) { NodeState::Active } else { NodeState::Out };
            if state == NodeState::Active || !only_running {
                map.nodes
                    .insert(id, Node { id, key, name, addr, domain, storage: false, capacity: 0, state });
                map.rights.insert(id, rights);
            }
        }
        Ok(map)
    }

    /// Returns the last contacts with light members, and forgets the members that were removed.
    pub fn contacts(&self) -> BTreeMap<NodeId, Contact> {
        let view = self.meta.read_stale();
        let mut contacts = self.contacts.lock();
        contacts.retain(|id, _| !matches!(view.light_member(*id), Ok(None)));
        contacts.clone()
    }

    /// Who reads and writes what through this node.
    pub async fn traffic(&self) -> TrafficStatus {
        let hot: HashMap<InodeId, u64> = self.store.copy_store().by_directory().into_iter().collect();
        let rows = if self.metadata.is_light() { activity::LIGHT_ROWS_MAX } else { activity::ROWS_MAX };
        let report = |view: &dyn MetaView| Ok(self.activity.report(&hot, &mut self.places(view), rows));
        let mut info = self.meta.read_known(report).await.unwrap_or_default();
        info.downloads =
            self.hub.get().and_then(|hub| Some(hub.gateway.as_ref()?.downloads())).unwrap_or_default();
        info
    }

    /// How many percent of a repository are in copies of this size. Only blobs count, and the smallest need
    /// no copy.
    pub async fn share_of(&self, repo: InodeId, bytes: u64) -> u64 {
        let blobs = |view: &dyn MetaView| view.usage(Subject::Tree(view.lookup(repo, b"blobs")?.ino));
        let all = self.meta.read_known(blobs).await.unwrap_or_default();
        (bytes.saturating_mul(100) + all.bytes / 2)
            .checked_div(all.bytes)
            .map_or(100, |percent| percent.min(100))
    }

    fn places<'a>(&self, view: &'a dyn MetaView) -> Places<'a> {
        let hub = [self.paths.subdir.as_slice(), &[HUB.into()]].concat();
        Places::new(view, look_up(view, &hub).ok().map(|hub| hub.ino))
    }

    /// The cache in the mount of this node.
    pub fn managed_writer(&self) -> Result<ManagedWriter> {
        Ok(ManagedWriter::new(self.cache()?, self.account_names()?))
    }

    pub fn account_names(&self) -> Result<Arc<dyn AccountNames>> {
        let ids = self.config.mount.ids().map_err(|e| Error::new(Kind::Invalid, format!("{e:#}")))?;
        Ok(Arc::new(Names(Arc::new(ids))))
    }

    pub fn cache(&self) -> Result<&ClusterCache> {
        self.cache.get().ok_or_else(|| Error::new(Kind::Unavailable, "the node has not mounted"))
    }

    pub fn cache_space(&self) -> Result<&Arc<CacheSpace>> {
        self.cache_space.get().ok_or_else(|| Error::new(Kind::Unavailable, "the node has not mounted"))
    }

    pub fn loader(&self) -> Result<&Arc<FileLoader>> {
        self.loader.get().ok_or_else(|| Error::new(Kind::Unavailable, "the node has not mounted"))
    }

    pub fn access_control(&self) -> Result<&Arc<AccessControl>> {
        self.access_control.get().ok_or_else(|| Error::new(Kind::Unavailable, "the node has not mounted"))
    }

    /// The other nodes that could change the cache for this one, the best first.
    pub fn cache_writers(&self) -> Vec<NodeId> {
        let map = self.meta.map();
        let serving_replica = self.meta.status().serving_replica;
        let mut others: Vec<_> = map.nodes.keys().copied().filter(|id| map.trusts(*id)).collect();
        others.sort_by_key(|id| (self.net.health(*id) == Health::Suspect, Some(*id) != serving_replica));
        others
    }

    /// Why eviction does not reach its goal. A light member may not know.
    pub fn eviction_problem(&self) -> Option<String> {
        eviction_problem(self.meta.read_stale().as_ref(), *self.root.get()?)
    }

    /// Whether this node may write to the cache as root.
    pub fn may_change_cache(&self) -> bool {
        !self.config.mount.read_only && self.may_write_as_root(self.net.me())
    }

    /// Whether the rights of a member allow that. Its own settings may still forbid it.
    pub fn may_write_as_root(&self, node: NodeId) -> bool {
        let rights = self.meta.map().rights_of(node);
        rights.allowed != Allowed::Read && rights.users.is_none()
    }

    /// Like [`RunningNode::managed_writer`], if it may.
    pub fn authorized_writer(&self) -> Result<ManagedWriter> {
        if !self.may_change_cache() {
            return Err(Error::new(
                Kind::ReadOnly,
                "this node may not change a managed cache; use another node",
            ));
        }
        self.managed_writer()
    }

    /// The endpoint starts after the mount. In between, this waits, so that a command does not conclude that
    /// the cluster has no gateway.
    pub async fn endpoint(&self) -> Option<&Endpoint> {
        self.cache.get()?;
        Some(self.hub.wait().await)
    }

    /// Asks the gateways, of which there may be none. `None` until the node mounts.
    pub async fn gateway_client(&self) -> Option<&Arc<GatewayClient>> {
        self.endpoint().await?.gateways.as_ref()
    }

    /// The client for the gateways; `None` if no node can download anything at the moment.
    pub async fn gateways(&self) -> Option<&Arc<GatewayClient>> {
        let gateways = self.gateway_client().await?;
        gateways.any().await.then_some(gateways)
    }

    /// The names of all gateways if none of them answers. Empty until this node has started.
    pub async fn unanswering_gateways(&self) -> Vec<String> {
        match self.hub.get().and_then(|hub| hub.gateways.as_ref()) {
            Some(gateways) => gateways.all_away().await,
            None => Vec::new(),
        }
    }

    /// The names of the storage nodes that do not respond.
    pub fn silent_storage_nodes(&self) -> Vec<String> {
        let map = self.meta.map();
        let silent = map.storage_nodes().filter(|node| self.net.health(node.id) == Health::Suspect);
        silent.map(|node| node.name.clone()).collect()
    }

    /// The traffic of this node, and of those in the map that respond in time.
    pub async fn traffic_of(&self, map: &ClusterMap) -> BTreeMap<NodeId, TrafficStatus> {
        let me = self.net.me();
        let others: Vec<NodeId> = map.nodes.keys().copied().filter(|other| *other != me).collect();
        let mut all = ask_traffic(self.net.as_ref(), others, TRAFFIC_TIMEOUT).await;
        all.insert(me, self.traffic_with_subscribers().await);
        all
    }

    pub async fn traffic_with_subscribers(&self) -> TrafficStatus {
        TrafficStatus { light: self.light_traffic.sum(self.clock.now()), ..self.traffic().await }
    }

    fn cluster_time(&self) -> Timestamp {
        let as_leader = self.metadata.replica().and_then(|replica| replica.time());
        as_leader.unwrap_or_else(|| self.clock.wall())
    }

    /// What this node reports to the others.
    pub fn info(&self) -> NodeInfo {
        let raft = self.meta.status();
        let hub = self.hub.get();
        let space_status = *self.space.lock();
        let shards = self.config.storage.then(|| ShardStatus {
            repair: self.activity.repair(),
            ..ShardStatus::of(&self.store, &space_status)
        });
        let older = self.meta.older_light_members();
        let name = |id: &NodeId| Some(self.meta.read_stale().light_member(*id).ok()??.name);
        NodeInfo {
            version: version::NUMBER.into(),
            commit: version::commit().map(String::from),
            max_cluster_version: hfcache_base::wire::VERSION,
            older_light_members: older.len() as u64,
            older_light_names: older.iter().take(OLDER_NAMES_MAX).filter_map(name).collect(),
            pid: std::process::id(),
            uptime_seconds: self.clock.now().since(self.started).as_secs(),
            mount: self.config.mount.point.clone(),
            mounted: self.mount.is_mounted() && hub.is_some(),
            session: raft.session,
            leased: raft.leased,
            seconds_without_lease: (!raft.leased)
                .then(|| self.clock.now().since(*self.last_lease.lock()).as_secs()),
            serves_in_outage: self
                .mount
                .files()
                .zip(self.root.get())
                .is_some_and(|(files, root)| files.is_served_in_outage(*root, None)),
            applied: raft.applied,
            wall: self.cluster_clock.machine_time(),
            cluster_time: self.cluster_time(),
            data_disk_fault: self.data_disk.fault(),
            capacity: space_status.shards.total,
            free: space_status.shards.free,
            leaving: self.leaving.progress.lock().clone(),
            disk_full: raft.disk_full,
            staging_full: space_status.staging_full && !self.config.mount.read_only,
            metadata_differs: raft.differs,
            unusable_disks: self.store.unusable_disks(),
            exhausted_disks: self.exhausted_disks(),
            hub: hub.map(|hub| hub.port.describe()).unwrap_or_default(),
            hub_fault: hub.and_then(|hub| hub.port.state().fault),
            certificate_expires: hub.and_then(|hub| hub.tls.iter().filter_map(|tls| tls.expires()).min()),
            token_in_use: self
                .joins
                .next_to_expire(|| self.meta.read_stale().tokens().unwrap_or_default(), self.clock.wall()),
            refused_join: self.joins.refused.lock().clone(),
            recovery: self.recovery,
            slow_holders: self.store.slow_holders(),
            gateway: hub.is_some_and(|hub| hub.is_gateway),
            upstream_fault: hub.and_then(|hub| hub.gateway.as_ref()?.last_fault()),
            unusable_copy_dirs: self.store.copy_store().broken(),
            passthrough: self.mount.has_passthrough(),
            kept: self.kept.lock().clone(),
            shards,
            scrub: self.store.scrubbed(),
            traffic: self.activity.now(),
            counters: metrics::counters(),
            workers: self.workers.statuses(),
        }
    }

    /// Reads the cache. Fails soon without a quorum, where a program in the mount would wait.
    pub async fn look<T>(&self, look: impl Future<Output = Result<T>>) -> Result<T> {
        let found = tokio::time::timeout(READ_TIMEOUT, look).await;
        found.map_err(|_| Error::from(Kind::TimedOut))?
    }

    /// What would be lost with a node; see [`losses`].
    pub async fn losses(
        &self,
        node: NodeId,
        answers: bool,
        away: &[NodeId],
        progress: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<Losses> {
        let map = self.meta.map();
        let view = || self.meta.read_stale();
        losses(self.net.as_ref(), &map, &view, node, answers, away, progress).await
    }
}
