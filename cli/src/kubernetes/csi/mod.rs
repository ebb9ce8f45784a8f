//! `hfcache csi`: a node plugin of the Container Storage Interface. A volume is a bind mount of a directory
//! in the mount of the node, so all pods of a machine share its local copies and the page cache.

mod clients;
mod endpoint;
#[doc(hidden)]
pub mod fuzz;
mod grpc;
mod http;
mod messages;
mod mounts;
mod proxy;
mod records;
mod upkeep;
mod volumes;

use super::local::LocalNode;
use super::rules::Permissions;
use super::source::DRIVER;
use super::{in_container, stopped};
use anyhow::{Context, Result, bail};
use clap::Args;
use hfcache_layout::PinningPod;
use hfcache_node::data::{DEFAULT_DIR, DataDir};
use hfcache_node::log::LogOptions;
use records::Records;
use rustix::fs::Mode;
use std::fs::{Permissions as FileMode, remove_file, set_permissions};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::UnixListener;
use volumes::Volumes;

/// The kubelet sends the percent-encoded path of the socket as the authority of its requests. HTTP/2 servers
/// refuse that, unless an @ makes it a user name.
const SOCKET: &str = "csi@hfcache.sock";

#[derive(Debug, Args)]
#[command(
    after_help = "The Helm chart runs this on each machine, as root and with the processes of the machine in view. It registers \
    with the kubelet by itself. Volumes stay when it ends.\n\n\
    EXAMPLE:\n  hfcache csi --name \"$(hostname)\" --rules /etc/hfcache/rules.yaml --ip 10.0.0.7"
)]
pub struct CsiCommand {
    /// Name of this node in Kubernetes
    #[arg(long, value_name = "NAME")]
    name: String,
    /// YAML file that says which namespaces may use what
    #[arg(long, value_name = "FILE")]
    rules: PathBuf,
    /// Data directory of the hfcache node
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    data: PathBuf,
    /// Where the root directory of that node is, if it runs outside of this container
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,
    /// Directory of the kubelet
    #[arg(long, value_name = "DIR", default_value = "/var/lib/kubelet")]
    kubelet: PathBuf,
    /// Its directory for the logs of pods, which tells their namespaces
    #[arg(long, value_name = "DIR", default_value = "/var/log/pods")]
    pod_logs: PathBuf,
    /// Address of this machine, at which pods get a Hub endpoint [default: none]
    #[arg(long, value_name = "IP")]
    ip: Option<IpAddr>,
    /// Port of that endpoint
    #[arg(long, value_name = "PORT", default_value_t = 8611, requires = "ip")]
    port: u16,
    /// Also serve the metrics of the node at that address, to everybody
    #[arg(long, value_name = "PORT", requires = "ip")]
    metrics_port: Option<u16>,
    #[command(flatten)]
    log: LogOptions,
}

impl CsiCommand {
    pub fn run(self) -> Result<u8> {
        hfcache_node::process::raise_open_files();
        in_container(&self.log, self.serve())
    }

    async fn serve(&self) -> Result<()> {
        if !rustix::process::geteuid().is_root() {
            bail!("only root can mount volumes");
        }
        PinningPod::new(&self.name, DRIVER, DRIVER)
            .context("--name must be the name of a node in Kubernetes")?;
        // It starts anyway, so that pods can be deleted.
        if let Err(e) = Permissions::load(&self.rules, DRIVER) {
            tracing::error!(error = format!("{e:#}"), "no pod gets a volume");
        }
        let registry = self.kubelet.join("plugins_registry");
        if !registry.is_dir() {
            bail!("{} does not exist; set --kubelet, or `kubelet` in the chart", registry.display());
        }
        // Directories get the modes that are named.
        rustix::process::umask(Mode::empty());
        let data = DataDir::new(LocalNode::seen_at(&self.root, &std::path::absolute(&self.data)?));
        let node = LocalNode { data, root: self.root.clone() };
        let records = Records::open(self.kubelet.join("plugins").join(DRIVER))?;
        let volumes =
            Arc::new(Volumes::new(self.name.clone(), self.rules.clone(), node.clone(), records.clone()));
        let stopped = stopped()?;
        if let Some(ip) = self.ip {
            let clients = clients::PodClients::new(records, self.pod_logs.clone());
            let listener = http::listen(SocketAddr::new(ip, self.port))?;
            tokio::spawn(endpoint::serve(listener, node.clone(), clients, self.rules.clone()));
            if let Some(port) = self.metrics_port {
                tokio::spawn(http::serve_metrics(http::listen(SocketAddr::new(ip, port))?, node));
            }
        }
        tokio::spawn(upkeep::run(volumes.clone()));
        tokio::spawn(grpc::serve(listen(&registry)?, volumes));
        tracing::info!(driver = DRIVER, "waiting for the kubelet");
        stopped.await;
        Ok(())
    }
}

/// Takes the socket from an earlier plugin. It stays at the end, because by then it may be that of the next
/// one.
fn listen(registry: &Path) -> Result<UnixListener> {
    let bind = || {
        // The kubelet ignores names with a dot, so it only finds the socket when that is ready and private.
        let (_dir, hidden) = hfcache_node::socket::short_path(registry, &format!(".{SOCKET}"))?;
        let shown = registry.join(SOCKET);
        let _left = (remove_file(&hidden), remove_file(&shown));
        let socket = tokio::net::UnixSocket::new_stream()?;
        socket.bind(&hidden)?;
        set_permissions(&hidden, FileMode::from_mode(0o600))?;
        let listener = socket.listen(128)?;
        std::fs::rename(hidden, shown).map(|()| listener)
    };
    bind().with_context(|| format!("listen in {}", registry.display()))
}
