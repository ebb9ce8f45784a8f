//! Creates the node of this machine, or the whole cluster, and writes its configuration.

use super::secrets::{self, JoinSecret};
use crate::kubernetes::api::Api;
use crate::kubernetes::local::blocking;
use crate::kubernetes::probe;
use anyhow::{Context, Result, bail};
use clap::Args;
use hfcache_layout::{LoginUrl, PinningPod, words};
use hfcache_net::{Identity, JoinToken};
use hfcache_node::data::config::Config;
use hfcache_node::data::config::file::table as table_of;
use hfcache_node::data::{DataDir, contents, disks, shard_dirs};
use hfcache_node::handlers::cache::convert::TRASH;
use hfcache_node::setup::{init, join, settings::set};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// Lines of the form KEY=VALUE, as for `hfcache config set`. Arguments would show secrets to everybody.
pub const SETTINGS_VARIABLE: &str = "HFCACHE_SETTINGS";
/// How long members get to say that there is a cluster, after a new installation over old data.
const CREATE_AFTER: Duration = Duration::from_secs(12);
/// Exists in the data directory while that is emptied.
const DISCARDED: &str = "discarded";
/// The port of a new cluster. MetalLB has the one that is usual elsewhere.
const FIRST_PORT: u16 = 8613;
const RETRY_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct Setup {
    /// Data directory
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Mount point
    #[arg(long, value_name = "DIR")]
    pub mount: PathBuf,
    /// Name of this node in Kubernetes
    #[arg(long, value_name = "NAME")]
    pub name: String,
    /// Address of this machine
    #[arg(long, value_name = "IP")]
    ip: IpAddr,
    /// Port for other nodes; gossip uses the next one [default: the one in use, or 8613]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Join as a light member
    #[arg(long)]
    pub light: bool,
    /// The nodes that may be gateways [default: all]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    gateways: Vec<String>,
    /// The label of the machine that names its failure domain
    #[arg(long, value_name = "LABEL")]
    domain_label: Option<String>,
}

impl Setup {
    /// Keys without a setting have their defaults. Only what the cluster knows of a node is taken from its
    /// `saved` configuration.
    pub fn config(&self, saved: Option<&Config>) -> Result<Config> {
        let port = self.port.or(saved.map(|saved| saved.listen.port())).unwrap_or(FIRST_PORT);
        let least = serde_json::json!({
            "name": saved.map_or_else(|| PinningPod::shorten(&self.name), |saved| saved.name.clone()),
            "domain": saved.map_or("", |saved| &saved.domain),
            "listen": SocketAddr::new(self.ip, port),
            "storage": !self.light,
            "light": self.light,
            "mount": { "point": self.mount },
        });
        let mut table = table_of(&serde_json::from_value(least)?)?;
        for line in std::env::var(SETTINGS_VARIABLE)
            .unwrap_or_default()
            .lines()
            .filter(|line| !line.trim().is_empty())
        {
            set(&mut table, line).context("`settings` of the chart")?;
        }
        let mut config = Config::parse(&toml::to_string(&table)?).context("`settings` of the chart")?;
        if !self.gateways.is_empty() && !words(&self.gateways.join(",")).contains(&self.name) {
            config.hub.upstream = LoginUrl::default();
        }
        Ok(config)
    }

    /// Fails if the node would refuse the disks of this pod.
    pub async fn check_disks(&self, api: &Api) -> Result<()> {
        let data = DataDir::new(&self.data);
        if self.light || data.has_left() || data.path().join(DISCARDED).exists() {
            return Ok(());
        }
        match shard_dirs::check(&data, &self.config(None)?) {
            Err(e) if !is_removed(api, &data).await => Err(e.context("`storage.disks` of the chart")),
            _ => Ok(()),
        }
    }

    /// Returns when the node can start. If it exists, that does not depend on Kubernetes.
    pub async fn prepare(&self, api: &Api, has_failed: bool) -> Result<Config> {
        let data = DataDir::new(&self.data);
        // With this mode, the node does not make it immutable, so it can be deleted after the chart.
        if !self.mount.parent().is_some_and(|dir| has_entry(dir, &self.mount)) {
            fs::create_dir(&self.mount).context("create the mount point")?;
        }
        if data.path().join(DISCARDED).exists() {
            discard(&data)?;
        }
        if data.format().exists() {
            let saved = Config::load_unchecked(&data)?;
            if data.has_left() && saved.storage && !self.light {
                warn!("this node has left the cluster; remove the label hfcache/storage from its machine");
                std::future::pending::<()>().await;
            }
            if data.has_left() || (saved.light && !self.light) || (has_failed && is_removed(api, &data).await)
            {
                info!("the node of this machine is replaced by a new one");
                discard(&data)?;
            } else if !data.first_token().exists() {
                if saved.storage && self.light {
                    bail!(
                        "this machine stores data, but has lost its label. Give it the label again, run `hfcache node leave` in \
                         its pod, and then remove the label"
                    );
                }
                let config = self.config(Some(&saved))?;
                return config.save(&data).map(|()| config);
            }
        }
        let began = Instant::now();
        loop {
            match self.enter(api, &data, began).await {
                Ok(config) => return Ok(config),
                Err(e) => probe::report(Some(&format!("not a member yet: {e:#}"))),
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    /// Joins the cluster, or creates it. Whoever wants to create one does so first and claims the Secret
    /// then, so that the ID in it is never that of a cluster that does not exist.
    async fn enter(&self, api: &Api, data: &DataDir, began: Instant) -> Result<Config> {
        let mut secret =
            JoinSecret::read(api, if self.light { secrets::LIGHT } else { secrets::STORAGE }).await?;
        let mut config = self.config(None)?;
        if config.domain.is_empty()
            && let Some(label) = &self.domain_label
        {
            let machine = api.get(&format!("/api/v1/nodes/{}", self.name)).await?;
            config.domain = machine["metadata"]["labels"][label].as_str().unwrap_or_default().to_owned();
        }
        let own = || {
            let identity = Identity::load(&data.identity()).ok()?;
            if data.holds_node() { Some(identity.cluster().to_string()) } else { None }
        };
        if let Some(cluster) = secret.get(secrets::CLUSTER) {
            if own().is_some_and(|own| own == cluster) {
                return Ok(config);
            }
            if data.first_token().exists() && !data.raft().exists() {
                // Another machine was faster.
                discard(data)?;
            }
            let token: JoinToken =
                secret.get(secrets::TOKEN).context("the cluster has no token yet")?.parse()?;
            if self.port.is_none()
                && let Some(seed) = token.seeds.first()
            {
                config.listen.set_port(seed.addr.port());
            }
            let data = data.clone();
            let joining = config.clone();
            blocking(move || join::join(&data, &joining, &token)).await?;
            info!(cluster, "joined");
            return Ok(config);
        }
        if self.light {
            bail!("there is no cluster yet; label the storage nodes with hfcache/storage=true");
        }
        if !secret.is_from_installation()
            || began.elapsed() < CREATE_AFTER
            || secrets::has_had_cluster(api).await?
        {
            bail!("waiting for members of an existing cluster");
        }
        let cluster = match own() {
            Some(own) => own,
            // Nobody gets the token that this makes.
            None => init::create(data, &config, TRASH, 1, true)?.0,
        };
        secret.set(api, &[(secrets::CLUSTER, &cluster)]).await?;
        info!(cluster, "created the cluster");
        Ok(config)
    }
}

/// Does not touch what may be mounted there.
fn has_entry(dir: &Path, path: &Path) -> bool {
    dir.read_dir().into_iter().flatten().flatten().any(|entry| entry.path() == path)
}

async fn is_removed(api: &Api, data: &DataDir) -> bool {
    let Ok(identity) = Identity::load(&data.identity()) else { return false };
    let Ok(secret) = JoinSecret::read(api, secrets::STORAGE).await else { return false };
    secret.get(secrets::CLUSTER) == Some(identity.cluster().to_string())
        && secret.get(&secrets::member(identity.node())).as_deref() == Some(secrets::REMOVED)
}

/// Deletes a node, with its shards. Files of others stay.
fn discard(data: &DataDir) -> Result<()> {
    let mark = data.path().join(DISCARDED);
    data.write_atomic(&mark, b"this node is being deleted\n", 0o644)?;
    let mut dirs = shard_dirs::remembered(data).unwrap_or_default();
    dirs.extend(Config::load_unchecked(data).iter().flat_map(|config| config.disk_roots(data)));
    // The pod of a light member does not see the disks.
    for dir in dirs.iter().filter(|dir| disks::is_marked_as_own(data, dir)) {
        contents::delete_shards(dir)?;
    }
    contents::delete_node(data)?;
    data.remove(&mark)
}
