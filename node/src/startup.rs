//! Whether a node can start with a configuration. The start, `config set` and `config check` all ask here.
//! What a file says by itself is checked by [`Config::parse`]; this is about the machine and the cluster.

use crate::data::config::Config;
use crate::data::config::hub::DEFAULT_LISTEN;
use crate::data::{DataDir, disks, shard_dirs};
use crate::intercept::certificate;
use crate::mount::{paths, point};
use crate::{address, log};
use anyhow::{Context, Result, bail};
use hfcache_base::meta::FileKind;
use hfcache_base::seam::Meta;
use hfcache_base::{InodeId, Kind, NodeId};
use hfcache_gateway::INTERCEPT_ADDRESS;
use rustix::fs::{Access, access};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long to wait for a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

pub const STAYS_LIGHT: &str = "a light member stays one: keep light = true in hfcache.toml, or let the node leave and join again without --light";

/// What the node itself occupies, so that it is free at the next start.
#[derive(Clone, Copy, Default)]
pub struct Occupied<'a> {
    /// The configuration of the running process, which has its ports.
    pub running: Option<&'a Config>,
    /// The node's mount, which may also be waiting for the next process.
    pub mount: Option<&'a Path>,
    /// The ports of the sockets that the last process has left.
    pub ports: &'a [u16],
}

/// Changes nothing. Blocks.
pub fn check_machine(data: &DataDir, config: &Config, occupied: Occupied<'_>) -> Result<()> {
    log::filter(&config.log.level).context("log.level")?;
    if occupied.mount != Some(&config.mount.point) {
        point::is_missing(&config.mount.point)?;
    }
    check_addresses(config, occupied)?;
    check_disks(data, config)?;
    // The endpoint starts after the mount, so its files may be there.
    let can_read = |file: &Path| occupied.running.is_some() || !file.starts_with(&config.mount.point);
    let hub = &config.hub;
    if can_read(&hub.ca)
        && let Some(upstream) = hub.upstream()?
    {
        upstream.check().context("set up hub.upstream, hub.proxy and hub.ca")?;
    }
    if hub.address()?.is_some() && can_read(&hub.certificate) && can_read(&hub.key) {
        hub.tls()?;
    }
    let is_from_site = hub.intercept && !hub.has_own_authority();
    if is_from_site && can_read(&hub.intercept_certificate) && can_read(&hub.intercept_key) {
        certificate::load(data, hub)?;
    }
    Ok(())
}

fn check_addresses(config: &Config, occupied: Occupied<'_>) -> Result<()> {
    let own = occupied.running.into_iter().flat_map(|running| {
        let hub = running.hub.address().ok().flatten().map(|hub| hub.port());
        let intercept = running.hub.intercept.then_some(INTERCEPT_ADDRESS.port());
        [running.listen.port(), running.listen.port() + 1].into_iter().chain(hub).chain(intercept)
    });
    let own: Vec<u16> = own.chain(occupied.ports.iter().copied()).collect();
    // If the node has the port itself, only the address can be tried.
    let bind = |address: SocketAddr, is_own| {
        TcpListener::bind((address.ip(), if is_own { 0 } else { address.port() }))
    };
    let listen = config.listen;
    if own.contains(&listen.port()) || own.contains(&(listen.port() + 1)) {
        bind(listen, true).with_context(|| {
            format!("cannot use listen = {listen}; choose one of\n{}\n", address::choices(listen.port()))
        })?;
    } else {
        address::check_ports(listen)?;
    }
    if config.hub.intercept {
        bind(INTERCEPT_ADDRESS, own.contains(&INTERCEPT_ADDRESS.port())).with_context(|| {
            format!(
                "hub.intercept needs {INTERCEPT_ADDRESS}: run the node as root, and let other servers use \
                 that port only on their own addresses"
            )
        })?;
    }
    // If the default address is in use, a node starts, and takes it once it is free.
    let Some(hub) = config.hub.address()? else { return Ok(()) };
    if config.hub.listen == DEFAULT_LISTEN {
        return Ok(());
    }
    if hub.port() == listen.port() && (hub.ip() == listen.ip() || hub.ip().is_unspecified()) {
        bail!("hub.listen = {hub} has the same port as listen; choose another one");
    }
    bind(hub, own.contains(&hub.port())).map(drop).with_context(|| format!("listen on hub.listen = {hub}"))
}

/// A node starts without disks that it had before and that have failed. New ones are created, and one of them
/// must work.
fn check_disks(data: &DataDir, config: &Config) -> Result<()> {
    shard_dirs::check(data, config)?;
    if !config.storage || config.disks.is_empty() {
        return Ok(());
    }
    let known = disks::recorded_mounts(data)?;
    let is_writable = |dir: &Path| dir.is_dir() && access(dir, Access::WRITE_OK).is_ok();
    let will_do = |dir: &PathBuf| {
        known.contains_key(dir) || dir.ancestors().find(|above| above.exists()).is_some_and(is_writable)
    };
    if !config.shard_dirs(data).iter().any(will_do) {
        bail!("disks: none of {:?} is a directory that the node can write or create", config.disks);
    }
    Ok(())
}

/// The cluster keeps the name with which a node has joined.
pub fn check_name(meta: &dyn Meta, me: NodeId, config: &Config) -> Result<()> {
    let light = || Some(meta.read_stale().light_member(me).ok()??.name);
    let known = meta.map().nodes.get(&me).map(|node| node.name.clone()).or_else(light);
    known.map_or(Ok(()), |name| keeps_name(&name, config))
}

pub fn keeps_name(name: &str, config: &Config) -> Result<()> {
    if config.name != name {
        bail!(
            "the name of a node cannot be changed: keep name = {name:?} in hfcache.toml, or let the node leave and join again with \
             --name"
        );
    }
    Ok(())
}

/// The directory to mount; see `mount.subdir`.
pub async fn shown_root(meta: &dyn Meta, config: &Config) -> Result<InodeId> {
    let subdir = &config.mount.subdir;
    let names = paths::names(subdir).unwrap_or_default();
    let shown = subdir.display();
    let look_up = || meta.read_known(|view| paths::look_up(view, &names));
    if look_up().await.is_err() {
        // Another node may have created it a moment ago.
        meta.catch_up(QUORUM_TIMEOUT).await.context("look up mount.subdir")?;
    }
    match look_up().await {
        Ok(attr) if attr.kind == FileKind::Directory => Ok(attr.ino),
        Ok(_) => bail!("mount.subdir = {shown} is not a directory"),
        Err(e) if matches!(e.kind(), Kind::NotFound | Kind::NotDirectory) => bail!(
            "mount.subdir = {shown} does not exist: create it in the mount of another node, or remove the key from \
             hfcache.toml"
        ),
        Err(e) => Err(e).context("look up mount.subdir"),
    }
}
