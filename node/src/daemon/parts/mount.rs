//! Offers the files to programs: through the mount, and through the Hub endpoint.

use super::Parts;
use crate::accounts::ACCOUNTS;
use crate::daemon::web::Web;
use crate::daemon::{first_start, outage, systemd};
use crate::data::DataDir;
use crate::data::config::{Atime, MountConfig};
use crate::handlers::cache::space_host::NodeSpaceHost;
use crate::migrate::Migration;
use crate::mount::guard::{self, FoundMount};
use crate::mount::loaders::MachineLoaders;
use crate::mount::take_over_or_mount;
use crate::process_ids::ProcessIds;
use crate::running::RunningNode;
use crate::running::file_use::NodePrograms;
use crate::system::RealRng;
use crate::workers::last_known::KeepLastKnown;
use crate::workers::usage::RecordUsage;
use crate::{chart, hub};
use anyhow::{Context, Result};
use futures::future::OptionFuture;
use hfcache_base::{Allowed, HandoverLog, InodeId};
use hfcache_cache::{AccessControl, CacheSpace, ClusterCache};
use hfcache_endpoint::{Hub, HubOptions};
use hfcache_files::{Files, FilesOptions};
use hfcache_fuse::export::{Export, ExportOptions, RateLimiter};
use hfcache_fuse::request::FileSystem;
use hfcache_fuse::views::{UserViews, ViewsOptions};
use hfcache_fuse::{Repeats, Server, Twins};
use hfcache_gateway::{GatewayClient, PublishedCache, ShownFiles};
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// How long services and logins wait for a node that cannot serve files yet.
const BOOT_WAIT: Duration = Duration::from_secs(30);

impl Parts {
    /// Lets the machine go on with its boot after [`BOOT_WAIT`], with a stand-in if nothing is mounted by then.
    /// Returns the mount of the last process, unless that is a stand-in. Its programs go on waiting.
    pub(super) async fn limit_boot_wait(
        &mut self,
        data: &DataDir,
        config: &MountConfig,
        mut found: Option<FoundMount>,
    ) -> Result<Option<FoundMount>> {
        // No boot waits for a pod, and its volumes must not be published before they work.
        let needs_stand_in = found.is_none() && !chart::is_in_use() && !guard::has_keeper();
        if let Some(stand_in) = found.take_if(|found| found.is_stand_in()) {
            self.tree.stand_in(data, config, Some(stand_in)).await?;
        }
        let (tree, data, config) = (self.tree.clone(), data.clone(), config.clone());
        self.tasks.spawn(async move {
            tokio::time::sleep(BOOT_WAIT).await;
            if needs_stand_in && let Err(e) = tree.stand_in(&data, &config, None).await {
                warn!(error = format!("{e:#}"), "mount without the cluster");
            }
            if !tree.ending() {
                if !tree.is_mounted() {
                    warn!("not ready yet; the mount begins to work when the cluster answers");
                }
                systemd::notify("READY=1");
            }
        });
        Ok(found)
    }

    /// Mounts, and starts the Hub endpoint. For `is_starting` see [`Files::serve_in_outages`].
    pub(super) async fn serve(
        &mut self,
        node: &Arc<RunningNode>,
        root: InodeId,
        handover: Arc<HandoverLog>,
        found: Option<FoundMount>,
        is_starting: bool,
    ) -> Result<Arc<Files>> {
        let RunningNode { config, data, meta, net, .. } = node.as_ref();
        node.root.get_or_init(|| root);
        let ids = config.mount.ids()?.limited_to(meta.map().rights_of(net.me()).users);
        let held = std::mem::take(&mut self.sockets);
        let listeners = hub::Listeners::bind(&config.hub, Arc::clone(&self.port), data, held)?;
        self.sockets = listeners.sockets().context("keep the sockets of the Hub endpoint")?;
        let (files, cluster) =
            self.mount(node, ExportOptions { root, ids: ids.clone() }, handover, found, is_starting).await?;
        let account = Arc::downgrade(&cluster.space);
        files.wait_for_room_with(Box::new(move || {
            let space = account.upgrade();
            Box::pin(async move {
                OptionFuture::from(space.as_ref().map(CacheSpace::wait_for_room)).await == Some(true)
            })
        }));
        self.work(node, KeepLastKnown::new(node.clone()));
        self.work(node, RecordUsage::new(node.clone()));
        if let Err(e) = data.create_root_secret(&RealRng::default()) {
            warn!(error = format!("{e:#}"), "the Hub endpoint cannot identify root");
        }
        self.endpoint = Some(Arc::clone(&cluster.hub));
        let endpoint = hub::start(&config.hub, listeners, ids, data, cluster, &mut self.tasks).await?;
        let _only_once = node.hub.set(endpoint);
        info!(mount = %config.mount.point.display(), listen = %config.listen, "ready");
        systemd::notify(&format!("READY=1\nSTATUS=mounted at {}", config.mount.point.display()));
        Ok(files)
    }

    async fn mount(
        &mut self,
        node: &Arc<RunningNode>,
        export: ExportOptions,
        handover: Arc<HandoverLog>,
        found: Option<FoundMount>,
        is_starting: bool,
    ) -> Result<(Arc<Files>, hub::Cluster)> {
        let RunningNode { config, data, meta, clock, stop, store, .. } = node.as_ref();
        let runtime = tokio::runtime::Handle::current();
        let may_change = meta.map().rights_of(node.net.me()).allowed > Allowed::Read;
        let read_only = config.mount.read_only || !may_change;
        let atime = config.mount.atime == Atime::Relatime;
        let write_back = config.mount.write_back()?;
        let options = FilesOptions {
            read_only,
            atime,
            write_back,
            handover: handover.clone(),
            clock: clock.clone(),
            runtime: runtime.clone(),
        };
        let files = Files::new(options, meta.clone(), store.clone())?;
        files.serve_in_outages(outage::is_managed(node, export.root), is_starting);
        files.cache_immutable(export.root, hfcache_cache::is_immutable)?;
        let cache = node.cache.get_or_init(|| {
            ClusterCache::with_programs(&files, export.root, Box::new(NodePrograms::of(node)))
        });
        first_start::set_up_managed(cache, data).await?;
        let mut options = crate::mount::default_options(&config.mount.point, runtime.clone());
        options.allow_other = config.mount.allow_other;
        options.read_only = read_only;
        options.kernel_checks = Export::kernel_checks(&export);
        options.gate = Some(RateLimiter::new(meta.clone(), clock.clone(), export.ids.clone()));
        let open = match &found {
            Some(found) => files.resume(found.has_session).await.context("continue with open files")?,
            None => Vec::new(),
        };
        if found.as_ref().is_some_and(|found| found.has_session) {
            let handles: Vec<_> = open.iter().map(|handle| handle.id()).collect();
            node.metadata.member().release_flocks_except(&handles).await.context("release old locks")?;
        }
        let migration = Migration::new(&cache.requests);
        let is_leader = || meta.status().leader == Some(node.net.me());
        let converted = Box::pin(migration.before_mount(node.may_change_cache(), is_leader));
        files.before_serving(converted).await.context("convert the cache of an earlier release")?;
        let server = Server::new(files.clone(), runtime, open);
        let serving: Arc<dyn FileSystem> =
            if export.is_plain() { server } else { Export::new(export.clone(), server, meta.clone()) };
        let loaders = Arc::new(MachineLoaders::new(&config.name, clock.clone()));
        let loads =
            Arc::clone(node.access_control.get_or_init(|| AccessControl::new(cache, &config.name, loaders)));
        KeepLastKnown::resume(node)?;
        if let Err(error) = node.resume_usage() {
            warn!(%error, "read the last rows of the record of use");
        }
        let cluster = connect(node, cache, &export)?;
        let loader = node.loader.get_or_init(|| Arc::clone(cluster.hub.loader()));
        let port = Arc::clone(&self.port);
        let views = ViewsOptions {
            export,
            published: Box::new(PublishedCache::new(loader)),
            lists: Box::new(ShownFiles::new(loader)),
            loads,
            groups: Arc::new(|uid, thread| ACCOUNTS.groups_in(uid, thread)),
            groups_of_thread: |thread| {
                ProcessIds::of(thread).map(|ids| ids.supplementary_groups()).unwrap_or_default()
            },
            job_of: crate::mount::jobs::job_of,
            is_offline: crate::mount::environment::may_be_offline,
            endpoint: Box::new(move || port.for_mount()),
            files: files.clone(),
            meta: meta.clone(),
            clock: clock.clone(),
            handover,
        };
        let serving: Arc<dyn FileSystem> =
            Repeats::new(files.clone(), Twins::new(files.clone(), UserViews::new(views, serving)?));
        let data = data.clone();
        let mount_config = config.mount.clone();
        let tree = self.tree.clone();
        let mounting = self.tree.mounting().await;
        let mounted = files.clone();
        let start = move || -> Result<_> {
            // A stand-in cannot know that the cluster only allows this node to read.
            let found = tree.end_stand_in(read_only == mount_config.read_only)?.or(found);
            let kept = guard::options(&mount_config);
            let (mount, guard) = take_over_or_mount(&data, &mount_config, kept, options, serving, found)?;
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
        Ok((files, cluster))
    }
}

/// Makes the parts through which the mount and the endpoint get files.
fn connect(node: &Arc<RunningNode>, cache: &ClusterCache, export: &ExportOptions) -> Result<hub::Cluster> {
    let RunningNode { config, meta, net, clock, .. } = node.as_ref();
    let space = NodeSpaceHost::open(node, cache);
    let gateways = Arc::new(GatewayClient::new(net.clone(), meta.clone(), clock.clone(), cache));
    let options = HubOptions {
        accounts: Arc::new(hub::Names(Arc::new(export.ids.clone()))),
        gateways: Some(Arc::clone(&gateways)),
        recheck: config.hub.recheck()?,
        timeout: config.hub.timeout()?,
        contact: config.hub.contact.clone(),
        pages: Some(Web::new(node.clone())),
        space: Some(Arc::clone(&space)),
        access: Some(Arc::clone(node.access_control()?)),
        ..HubOptions::new(clock.clone())
    };
    Ok(hub::Cluster {
        hub: Hub::new(cache, options),
        cache: cache.clone(),
        net: net.clone(),
        space,
        gateways,
    })
}
