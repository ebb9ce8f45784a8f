//! Starts the Hub endpoint and the gateway.

pub mod port;

use crate::accounts::{ACCOUNTS, Database};
use crate::data::DataDir;
use crate::data::config::Config;
use crate::data::config::hub::{DEFAULT_LISTEN, HubConfig};
use crate::intercept::certificate;
use crate::socket::{bind_for_all, tcp_address, unix_path};
use crate::units;
use anyhow::{Context, Result};
use hfcache_base::access::User;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::{Net, ServiceId};
use hfcache_cache::DiskFiles;
use hfcache_cache::{AccountCertainty, AccountNames, CacheSpace, ClusterCache, EndpointThreads};
use hfcache_endpoint::{Hub, TcpAccess, Tls};
use hfcache_fuse::export::Ids;
use hfcache_gateway::{GatewayClient, GatewayService, INTERCEPT_ADDRESS};
use port::{EndpointPort, tcp_listener};
use std::net::TcpListener;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tracing::{info, warn};

/// A socket in the data directory that is like `hub.socket`, but refuses all changes. For pods with a
/// read-only volume.
pub const READERS_SOCKET: &str = "read.sock";
/// When to warn about a certificate. The alert HfcacheCertificateExpires does so, too.
const RENEW_BEFORE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The parts of the node that the endpoint needs.
pub struct Cluster {
    pub cache: ClusterCache,
    pub net: Arc<dyn Net>,
    pub space: Arc<CacheSpace>,
    pub gateways: Arc<GatewayClient>,
    pub hub: Arc<Hub>,
}

/// If the certificate of an endpoint expires soon, says when: "expires in 3 days".
pub fn expiry(expires: Timestamp, now: Timestamp) -> Option<String> {
    let left = expires.0.saturating_sub(now.0) / 1_000_000_000;
    let span = units::rough(left.unsigned_abs());
    match left {
        ..0 => Some(format!("expired {span} ago")),
        _ if left.unsigned_abs() < RENEW_BEFORE.as_secs() => Some(format!("expires in {span}")),
        _ => None,
    }
}

/// A running endpoint.
pub struct Endpoint {
    pub port: Arc<EndpointPort>,
    /// The certificates of its listeners.
    pub tls: Vec<Arc<Tls>>,
    /// Whether this node has an upstream Hub.
    pub is_gateway: bool,
    /// What this node downloads for the cluster, and how it asks those that do. Both also work without an
    /// endpoint.
    pub gateway: Option<Arc<GatewayService>>,
    pub gateways: Option<Arc<GatewayClient>>,
}

/// The sockets of the endpoint. They are bound before the mount appears, so that a job which has waited for the
/// mount is not refused. The endpoint itself starts afterwards, because its certificates may be in the mount.
pub struct Listeners {
    port: Arc<EndpointPort>,
    /// `None` if the endpoint is off, or its address is in use.
    tcp: Option<TcpListener>,
    intercept: Option<TcpListener>,
    /// Each with whether it refuses all changes.
    unix: Vec<(UnixListener, bool)>,
}

impl Listeners {
    /// An address in use is only an error if it is not the default one, because any user can take that, and must not
    /// keep the node from storing data. Of the sockets that were `held` for this process, it keeps those that it needs.
    pub fn bind(
        config: &HubConfig,
        port: Arc<EndpointPort>,
        data: &DataDir,
        mut held: Vec<OwnedFd>,
    ) -> Result<Self> {
        let mut listeners = Self { port, tcp: None, intercept: None, unix: Vec::new() };
        let Some(address) = config.address()? else { return Ok(listeners) };
        for (socket, is_read_only) in
            [(data.path().join(&config.socket), false), (data.path().join(READERS_SOCKET), true)]
        {
            match unix_listener(&socket, &mut held) {
                Ok(listener) => listeners.unix.push((listener, is_read_only)),
                Err(e) => {
                    warn!(error = %e, socket = %socket.display(), "the Hub endpoint has no Unix socket")
                }
            }
        }
        // The others could be in the way.
        held.retain(|socket| {
            tcp_address(socket).is_some_and(|old| old == address || old == INTERCEPT_ADDRESS)
        });
        if config.intercept {
            let listener = tcp_listener(INTERCEPT_ADDRESS, &mut held);
            listeners.intercept = Some(listener.context("listen for hub.intercept")?);
        }
        listeners.tcp = match listeners.port.bind(address, &mut held) {
            Ok(listener) => Some(listener),
            Err(e) if config.listen == DEFAULT_LISTEN => {
                warn!(error = %e, %address, "the Hub endpoint waits for its port; free it, or change hub.listen");
                None
            }
            Err(e) => return Err(e).with_context(|| format!("listen on hub.listen = {address}")),
        };
        Ok(listeners)
    }

    /// Copies for the next process, of all but the one that [`EndpointPort`] keeps.
    pub fn sockets(&self) -> std::io::Result<Vec<OwnedFd>> {
        let tcp = self.intercept.iter().map(AsFd::as_fd);
        let unix = self.unix.iter().map(|(listener, _)| listener.as_fd());
        tcp.chain(unix).map(|socket| socket.try_clone_to_owned()).collect()
    }
}

fn unix_listener(path: &Path, held: &mut Vec<OwnedFd>) -> std::io::Result<UnixListener> {
    match held.iter().position(|socket| unix_path(socket).as_deref() == Some(path)) {
        Some(at) => Ok(held.swap_remove(at).into()),
        None => bind_for_all(path)?.into_std(),
    }
}

/// Starts to serve the cache, on threads of its own. They end with `tasks`.
pub async fn start(
    config: &HubConfig,
    listeners: Listeners,
    ids: Ids,
    data: &DataDir,
    cluster: Cluster,
    tasks: &mut JoinSet<()>,
) -> Result<Endpoint> {
    let threads = EndpointThreads::start()?;
    let endpoint = serve(config, listeners, ids, data, cluster, &threads)?;
    tasks.spawn(async move {
        let _threads = threads;
        std::future::pending().await
    });
    Ok(endpoint)
}

fn serve(
    config: &HubConfig,
    listeners: Listeners,
    ids: Ids,
    data: &DataDir,
    cluster: Cluster,
    threads: &EndpointThreads,
) -> Result<Endpoint> {
    // All sockets and tasks below belong to these threads.
    let _threads = threads.handle().enter();
    let Cluster { cache, net, space, gateways, hub } = cluster;
    let ids = Arc::new(ids);
    let names: Arc<dyn AccountNames> = Arc::new(Names(Arc::clone(&ids)));
    let upstream = config.upstream()?;
    if let Some(upstream) = &upstream {
        info!(url = %upstream.url, "this node is a gateway to another Hub");
    }
    let gateway = GatewayService::new(
        upstream,
        Arc::new(DiskFiles::default()),
        &cache,
        Arc::clone(&space),
        Arc::clone(&names),
    )
    .context("set up hub.upstream")?;
    net.serve(ServiceId::Hub, threads.service(gateway.clone()));
    let is_gateway = !config.upstream.is_empty();
    tokio::spawn(Arc::clone(&gateways).register(is_gateway));
    tokio::spawn(hfcache_gateway::copy_next_shards(&cache));
    let port = listeners.port;
    let endpoint = |tls| Endpoint {
        port: Arc::clone(&port),
        tls,
        is_gateway,
        gateway: Some(gateway),
        gateways: Some(Arc::clone(&gateways)),
    };
    let (Some(address), Some(url)) = (config.address()?, config.url()) else {
        return Ok(endpoint(Vec::new()));
    };
    let tls = config.tls()?.map(Arc::new);
    for (listener, is_read_only) in listeners.unix {
        let ids = Arc::clone(&ids);
        let identify = Arc::new(move |user| in_cluster(&ids, &user));
        tokio::spawn(hfcache_endpoint::serve_unix(
            Arc::clone(&hub),
            listener.try_into()?,
            is_read_only,
            identify,
        ));
    }
    let identify = Arc::new(move |uid| in_cluster(&ids, &User { uid, gids: ACCOUNTS.groups(uid) }));
    let access = |tls: Option<Arc<Tls>>, is_intercepted| {
        if let Some(tls) = tls.clone() {
            tokio::spawn(tls.watch());
        }
        let token = Some(config.token.clone()).filter(|token| !token.is_empty());
        TcpAccess { token, url: url.clone(), tls, root_secret: data.root_secret(), is_intercepted }
    };
    let mut certificates = Vec::new();
    if let Some(listener) = listeners.intercept {
        let tls = Arc::new(certificate::load(data, config)?);
        info!(address = %INTERCEPT_ADDRESS, "answering for huggingface.co and hf.co");
        certificates.push(Arc::clone(&tls));
        let access = access(Some(tls), true);
        tokio::spawn(hfcache_endpoint::serve_tcp(
            Arc::clone(&hub),
            listener.try_into()?,
            access,
            identify.clone(),
        ));
    }
    if config.is_exposed() {
        warn!(%address, "the Hub endpoint sends files and tokens unencrypted; set hub.certificate and hub.key");
    }
    certificates.extend(tls.clone());
    let (access, bound, endpoint) = (access(tls, false), listeners.tcp, endpoint(certificates));
    tokio::spawn(async move {
        let listener = match bound {
            Some(listener) => listener,
            None => port.bind_when_free(address).await,
        };
        match listener.try_into() {
            Ok(listener) => {
                info!(url, "serving the Hub endpoint");
                hfcache_endpoint::serve_tcp(hub, listener, access, identify).await;
            }
            Err(e) => warn!(error = %e, "serve the Hub endpoint"),
        }
    });
    Ok(endpoint)
}

/// The names of users and groups on this machine, by their IDs in the cluster.
pub struct Names(pub Arc<Ids>);

impl AccountNames for Names {
    fn user_name(&self, uid: u32) -> Option<String> {
        ACCOUNTS.user_name(self.0.users.to_local(uid)?)
    }

    fn user(&self, name: &str) -> Option<u32> {
        self.0.users.to_cluster(ACCOUNTS.id(Database::Passwd, name)?)
    }

    fn groups(&self, uid: u32) -> Vec<u32> {
        let local = self.0.users.to_local(uid).map(|uid| User { uid, gids: ACCOUNTS.groups(uid) });
        local.and_then(|user| in_cluster(&self.0, &user)).map(|user| user.gids).unwrap_or_default()
    }

    fn group(&self, name: &str) -> Option<u32> {
        self.0.groups.to_cluster(ACCOUNTS.id(Database::Group, name)?)
    }

    fn certainty(&self, uid: u32) -> AccountCertainty {
        self.0.users.to_local(uid).map_or(AccountCertainty::Unlisted, |uid| ACCOUNTS.certainty(uid))
    }

    fn is_group_unknown(&self, name: &str) -> bool {
        ACCOUNTS.is_group_unknown(name)
    }
}

/// A user of this machine as the cluster knows them, by the same rules as in the mount.
pub fn in_cluster(ids: &Ids, user: &User) -> Option<User> {
    if ids.is_squashed(user.uid) {
        return Some(User { uid: ids.anon.uid, gids: vec![ids.anon.gid] });
    }
    let gids = user.gids.iter().filter(|gid| !ids.is_squashed_group(**gid));
    let gids = gids.filter_map(|gid| ids.groups.to_cluster(*gid)).collect();
    Some(User { uid: ids.users.to_cluster(user.uid)?, gids })
}

/// The ID in the cluster of whoever runs the node. They count as root, but have their own permissions in the mount.
pub fn runner_in_cluster(config: &Config) -> u32 {
    let runner = User { uid: rustix::process::geteuid().as_raw(), gids: Vec::new() };
    config.mount.ids().ok().and_then(|ids| in_cluster(&ids, &runner)).map_or(0, |runner| runner.uid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_fuse::export::{IdMap, Squash};

    #[test]
    fn certificates_are_renewed_in_time() {
        let day = 24 * 60 * 60 * 1_000_000_000;
        let expiry = |days: i64| expiry(Timestamp(100 * day), Timestamp((100 - days) * day));
        assert_eq!((expiry(8), expiry(6).as_deref()), (None, Some("expires in 6 days")));
        assert_eq!(expiry(-3).as_deref(), Some("expired 3 days ago"));
    }

    #[test]
    fn users_have_the_names_of_this_machine() {
        let names = Names(Arc::new(Ids { users: IdMap::new([(0, 5000)]).unwrap(), ..Ids::default() }));
        assert_eq!((names.user_name(5000).as_deref(), names.user_name(3_999_999_999)), (Some("root"), None));
        assert_eq!((names.group("root"), names.group("no-such-group-here")), (Some(0), None));
    }

    #[test]
    fn users_have_the_rights_they_have_in_the_mount() {
        let user = |uid, gids: &[u32]| User { uid, gids: gids.to_vec() };
        let mut ids = Ids { users: IdMap::new([(1001, 5001)]).unwrap(), ..Ids::default() };
        assert_eq!(in_cluster(&ids, &user(1001, &[7, 0])), Some(user(5001, &[7, 0])));
        assert_eq!(in_cluster(&ids, &user(5001, &[7])), None, "another user has this ID in the cluster");
        ids.squash = Squash::Root;
        assert_eq!(in_cluster(&ids, &user(0, &[0])), Some(user(65_534, &[65_534])));
        assert_eq!(in_cluster(&ids, &user(1001, &[7, 0])), Some(user(5001, &[7])));
    }
}
