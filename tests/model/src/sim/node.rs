//! One run of a node's program, wired as the real one is.

use super::client::{Client, TIMEOUT};
use super::mount::{Mount, Process, Processes};
use super::open_files::{OtherNodes, TellOpenFiles};
use crate::mock_hub::{MockHub, SITE_TOKEN};
use crate::site::repo_path;
use crate::spec::{LockedLoad, RECHECK, Report};
use crate::steps::{File, Interface, LAB, Name, Way, Who};
use anyhow::Result;
use async_trait::async_trait;
use hfcache_base::seam::views::{ASSETS, CacheView, LOCK_FILES, user_directory};
use hfcache_base::seam::{Clock, ServiceId};
use hfcache_base::{HandoverLog, InodeId, Kind};
use hfcache_cache::AccountCertainty;
use hfcache_cache::{
    AccessControl, AccountNames, CacheSpace, ClusterCache, SpaceHost, SpaceOptions, UsageRecord,
};
use hfcache_endpoint::{Hub, HubOptions};
use hfcache_files::{Files, FilesOptions};
use hfcache_fuse::Server;
use hfcache_fuse::export::{ExportOptions, Ids};
use hfcache_fuse::views::{UserViews, ViewsOptions};
use hfcache_gateway::{
    GatewayClient, GatewayService, LostFiles, ManagedWriter, PublishedCache, ShownFiles, UpstreamOptions,
};
use hfcache_layout::{LockFile, Offer, Replacement, RepoId, SiteRules};
use hfcache_sim::clock::SimClock;
use hfcache_sim::world::{Machine, Running};
use http_body_util::BodyExt;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::runtime::Handle;

pub struct Parts {
    pub running: Running,
    pub clock: Arc<dyn Clock>,
    pub hub: Arc<Hub>,
    pub lost: LostFiles,
    pub mount: Mount,
    pub writer: Arc<ManagedWriter>,
    pub gateways: Arc<GatewayClient>,
    pub space: Arc<CacheSpace>,
    pub observer: Observer,
    access: Arc<AccessControl>,
}

/// Interfaces with files of their own. They record no use and have no gateway, so that looking changes nothing.
pub struct Observer {
    pub hub: Arc<Hub>,
    pub mount: Mount,
    /// Without the views, so that it also lists what is absent.
    pub stored: Mount,
}

/// How often a node listens for withdrawals.
pub const HEAR_INTERVAL: Duration = Duration::from_secs(1);

/// The directory service.
#[derive(Default)]
pub struct Accounts {
    is_away: AtomicBool,
}

impl Accounts {
    pub fn set_away(&self, is_away: bool) {
        self.is_away.store(is_away, Relaxed);
    }

    fn users(&self) -> impl Iterator<Item = Who> {
        Who::ALL.into_iter().filter(|who| *who == Who::Root || !self.is_away.load(Relaxed))
    }
}

impl AccountNames for Accounts {
    fn user_name(&self, uid: u32) -> Option<String> {
        self.users().find(|who| who.uid() == uid).map(|who| who.login().to_owned())
    }

    fn group(&self, name: &str) -> Option<u32> {
        (name == "lab" && !self.is_away.load(Relaxed)).then_some(LAB)
    }

    fn groups(&self, uid: u32) -> Vec<u32> {
        self.users().filter(|who| who.uid() == uid).flat_map(Who::groups).copied().collect()
    }

    fn user(&self, name: &str) -> Option<u32> {
        self.users().find(|who| who.login() == name).map(Who::uid)
    }

    fn certainty(&self, uid: u32) -> AccountCertainty {
        if self.user_name(uid).is_some() { AccountCertainty::Current } else { AccountCertainty::Unknown }
    }

    fn is_group_unknown(&self, _: &str) -> bool {
        self.is_away.load(Relaxed)
    }
}

struct Host {
    writer: Arc<ManagedWriter>,
    gateways: Arc<GatewayClient>,
}

#[async_trait]
impl SpaceHost for Host {
    fn may_change(&self) -> bool {
        true
    }

    fn is_storage_away(&self) -> bool {
        false
    }

    async fn record_use_elsewhere(&self, _: &RepoId, _: &str) -> hfcache_base::Result<()> {
        Err(Kind::NotSupported.into())
    }

    async fn ordered(&self) -> hfcache_base::Result<BTreeSet<InodeId>> {
        Ok(BTreeSet::new())
    }

    async fn has_gateway(&self) -> bool {
        self.gateways.exist().await
    }

    async fn offer(&self, id: &RepoId, commit: &str) -> hfcache_base::Result<Offer> {
        self.gateways.offer(id, commit).await
    }

    async fn remove(
        &self,
        id: &RepoId,
        victims: &BTreeMap<String, Replacement>,
    ) -> hfcache_base::Result<BTreeSet<String>> {
        self.writer.evict(id, victims).await
    }
}

fn mount(
    running: &Running,
    files: &Arc<Files>,
    cache: &ClusterCache,
    processes: Arc<Processes>,
    options: HubOptions,
) -> Result<(Mount, Arc<AccessControl>, Arc<Hub>)> {
    let access = AccessControl::new(cache, "node", processes.clone());
    let hub = Hub::new(cache, HubOptions { access: Some(access.clone()), ..options });
    let options = ViewsOptions {
        export: ExportOptions { root: InodeId::ROOT, ids: Ids::default() },
        published: Box::new(PublishedCache::new(hub.loader())),
        lists: Box::new(ShownFiles::new(hub.loader())),
        loads: access.clone(),
        groups: Arc::new(|uid, _| Accounts::default().groups(uid)),
        groups_of_thread: |_| Vec::new(),
        job_of: hfcache_fuse::views::Job::Process,
        is_offline: |_| false,
        endpoint: Box::new(String::new),
        files: files.clone(),
        meta: running.meta.clone(),
        clock: files.clock().clone(),
        handover: HandoverLog::unread(),
    };
    let views = UserViews::new(options, Server::new(files.clone(), Handle::current(), Vec::new()))?;
    Ok((Mount::new(views, processes), access, hub))
}

impl Observer {
    fn new(running: &Running, clock: &Arc<dyn Clock>) -> Result<Self> {
        let options = FilesOptions {
            read_only: true,
            atime: false,
            write_back: None,
            handover: HandoverLog::unread(),
            clock: clock.clone(),
            runtime: Handle::current(),
        };
        let files = Files::new(options, running.meta.clone(), running.store.clone())?;
        let cache = ClusterCache::new(&files, InodeId::ROOT);
        let options =
            || HubOptions { accounts: Arc::new(Accounts::default()), ..HubOptions::new(clock.clone()) };
        Ok(Self {
            hub: Hub::new(&cache, options()),
            mount: mount(running, &files, &cache, Arc::default(), options())?.0,
            stored: Mount::new(Server::new(files, Handle::current(), Vec::new()), Arc::default()),
        })
    }
}

impl Parts {
    pub fn start(
        machine: &Machine,
        running: Running,
        upstream: Option<&Arc<MockHub>>,
        trees: Arc<super::tree::SimTrees>,
        accounts: &Arc<Accounts>,
    ) -> Result<Arc<Self>> {
        let Running { power, meta, net, files, store, .. } = running.clone();
        let clock: Arc<dyn Clock> =
            Arc::new(SimClock { machine: machine.clock.clone(), power: power.clone() });
        files.cache_immutable(InodeId::ROOT, hfcache_cache::is_immutable)?;
        if machine.id.is_light() {
            files.serve_in_outages(Box::new(|_, _, _| true), false);
        }
        let processes = Arc::new(Processes::default());
        let others = OtherNodes {
            net: net.clone(),
            meta: meta.clone(),
            clock: clock.clone(),
            processes: processes.clone(),
        };
        let cache = ClusterCache::with_programs(&files, InodeId::ROOT, Box::new(others));
        net.serve(ServiceId::Status, Arc::new(TellOpenFiles(cache.clone())));
        let writer = Arc::new(ManagedWriter::new(&cache, accounts.clone()));
        let gateways = Arc::new(GatewayClient::new(net.clone(), meta.clone(), clock.clone(), &cache));
        let host = Arc::new(Host { writer: writer.clone(), gateways: gateways.clone() });
        let options = SpaceOptions {
            node: machine.id,
            meta,
            chunks: store,
            clock: clock.clone(),
            host,
            timeout: TIMEOUT,
        };
        let space = CacheSpace::new(&cache, options);
        let is_gateway = upstream.is_some();
        let upstream = upstream.map(|upstream| UpstreamOptions {
            token: Some(SITE_TOKEN.into()),
            recheck: RECHECK,
            timeout: TIMEOUT,
            url: "https://hub.invalid".into(),
            rules: SiteRules { deny_files: vec!["*.bin".into()], ..SiteRules::default() },
            transport: Some(upstream.clone()),
            ..UpstreamOptions::default()
        });
        net.serve(
            ServiceId::Hub,
            GatewayService::new(upstream, trees, &cache, space.clone(), accounts.clone())?,
        );
        let options = HubOptions {
            accounts: accounts.clone(),
            gateways: Some(gateways.clone()),
            space: Some(space.clone()),
            recheck: RECHECK,
            timeout: TIMEOUT,
            ..HubOptions::new(clock.clone())
        };
        let (mount, access, hub) = mount(&running, &files, &cache, processes, options)?;
        let parts = Arc::new(Self {
            lost: LostFiles::new(hub.loader()),
            hub,
            mount,
            access,
            observer: Observer::new(&running, &clock)?,
            running,
            clock,
            writer,
            gateways,
            space,
        });
        let (working, evicts) = (parts.clone(), machine.id.0 == 1);
        tokio::spawn(async move { power.run(working.work(is_gateway, evicts)).await });
        Ok(parts)
    }

    pub async fn load_locked(
        &self,
        client: Client<'_>,
        locked: &LockedLoad,
        name: Name,
        file: File,
    ) -> Result<Report> {
        let lock: Arc<LockFile> = Arc::new(locked.lock.text().parse().map_err(anyhow::Error::msg)?);
        let view = CacheView { owner: client.who.uid(), lock: Some(lock.id()) };
        if locked.has_variable {
            self.access.remember(&lock);
        } else {
            self.store_lock(client.who, &lock).await?;
        }
        let client = Client { lock: locked.has_variable.then_some(&lock), ..client };
        load(&client, &self.mount, Some(view), locked.interface, name, &locked.revision, file).await
    }

    /// As the command that starts a job does it.
    async fn store_lock(&self, who: Who, lock: &LockFile) -> Result<()> {
        let mut path = ASSETS.to_owned();
        for name in [&user_directory(who.uid()), LOCK_FILES] {
            path = format!("{path}/{name}");
            self.mount.make_dir(who, &path).await?;
        }
        let path = format!("{path}/{}", lock.id());
        if self.mount.find(who, &path).await.is_ok_and(|stored| stored.size > 0) {
            return Ok(());
        }
        Ok(self.mount.write(who, &path, lock.to_variable().as_bytes()).await?)
    }

    /// Like a worker of a node, it goes on after errors.
    async fn repeat<T, F: Future<Output = hfcache_base::Result<T>>>(
        &self,
        pause: Duration,
        step: impl Fn() -> F,
    ) {
        loop {
            self.clock.sleep(pause).await;
            let _failed = step().await;
        }
    }

    async fn work(&self, is_gateway: bool, evicts: bool) {
        let evict = || async move { if evicts { self.space.keep_level().await } else { Ok(()) } };
        let record = &self.access.record;
        let save = || async move { record.collect(false).and(record.save().await) };
        tokio::join!(
            self.repeat(UsageRecord::SORT_INTERVAL, || record.sort()),
            self.repeat(UsageRecord::SAVE_INTERVAL, save),
            self.repeat(HEAR_INTERVAL, || self.access.hear_of_withdrawals()),
            self.gateways.clone().register(is_gateway),
            self.repeat(CacheSpace::RENEW_INTERVAL, || self.space.uses.renew_uses()),
            self.repeat(CacheSpace::RENEW_INTERVAL, || self.space.renew_reservations()),
            self.repeat(Duration::from_secs(2), evict),
        );
    }
}

/// Reads a file as a client does.
pub async fn load(
    client: &Client<'_>,
    mount: &Mount,
    view: Option<CacheView>,
    interface: Interface,
    name: Name,
    revision: &str,
    file: File,
) -> Result<Report> {
    let who = client.who;
    let repo = view.map_or_else(
        || repo_path(who, interface, name),
        |view| format!("hub/{}/{}", view.name(), name.directory()),
    );
    let mut commit = revision.to_owned();
    let mut is_behind = false;
    let token = who.is_logged_in().then(|| client.token.to_owned());
    let mount = &mount.for_process(Process { lock: client.lock.cloned(), token });
    if interface == Interface::Path(Way::ByName) {
        // Both belong to one job, which keeps its commit.
        let path = format!("hub/.by-name/{}", name.text());
        let bytes = mount.read(who, &format!("{path}/{}", file.path())).await?;
        let commit = mount.resolve(who, &path).await?.1.pop();
        return Ok(Report { commit, bytes: Some(bytes), ..Report::default() });
    } else if interface == Interface::Pull {
        (commit, is_behind) = client.pull(name, revision, file).await?;
    } else if interface.way().is_none() {
        let body;
        (commit, body) = client.download(name, revision, file, interface).await?;
        if interface != Interface::Job {
            let bytes = body.collect().await.map_err(|e| anyhow::anyhow!("{e}"))?.to_bytes();
            return Ok(Report { commit: Some(commit), bytes: Some(bytes.into()), ..Report::default() });
        }
    } else if revision.len() != 40 {
        commit = String::from_utf8(mount.read(who, &format!("{repo}/refs/{revision}")).await?)?;
    }
    let part = if interface == Interface::Path(Way::Folder) { "folders" } else { "snapshots" };
    let bytes = mount.read(who, &format!("{repo}/{part}/{commit}/{}", file.path())).await?;
    Ok(Report { commit: Some(commit), bytes: Some(bytes), is_behind, ..Report::default() })
}
