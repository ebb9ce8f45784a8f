//! Runs the Hub endpoint of a node; see `hfcache_hub`.

use crate::accounts::{Accounts, Database};
use crate::socket::bind_for_all;
use crate::units;
use anyhow::{Context, Result, anyhow, bail};
use hfcache_base::InodeId;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::{Clock, Meta, Net, ServiceId};
use hfcache_files::Files;
use hfcache_fuse::export::Ids;
use hfcache_hub::bundle::BundleKey;
use hfcache_hub::{
    AccountNames, DownloadRules, EndpointThreads, Gateway, Gateways, Hub, HubOptions, Pages, TcpAccess, Tls,
    UpstreamOptions, User, mounted_url,
};
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinSet;
use tracing::{info, warn};

pub const DEFAULT_LISTEN: &str = "127.0.0.1:8610";

/// How often each node looks for unfinished uploads.
const CLEAN_UP_PAUSE: Duration = Duration::from_secs(6 * 60 * 60);
/// Most connections that wait to be accepted.
const BACKLOG: u32 = 1_024;
/// When to warn about a certificate. The alert HfcacheCertificateExpires does so, too.
const RENEW_BEFORE: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// `[hub]` in `hfcache.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HubConfig {
    pub listen: String,
    pub socket: PathBuf,
    pub token: String,
    /// PEM files for clients that connect with TLS.
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub url: String,
    /// Makes this node a gateway.
    pub upstream: String,
    pub upstream_token: String,
    pub proxy: String,
    pub ca: PathBuf,
    pub recheck: String,
    /// What may be downloaded from there.
    pub allow: Vec<String>,
    pub deny: Vec<String>,
    pub licenses: Vec<String>,
    pub deny_files: Vec<String>,
    pub contact: String,
    /// Public keys whose bundles may be imported.
    pub bundle_keys: Vec<String>,
}

impl Default for HubConfig {
    fn default() -> Self {
        Self {
            listen: DEFAULT_LISTEN.into(),
            socket: "hub.sock".into(),
            token: String::new(),
            certificate: PathBuf::new(),
            key: PathBuf::new(),
            url: String::new(),
            upstream: String::new(),
            upstream_token: String::new(),
            proxy: String::new(),
            ca: PathBuf::new(),
            recheck: "10m".into(),
            allow: Vec::new(),
            deny: Vec::new(),
            licenses: Vec::new(),
            deny_files: Vec::new(),
            contact: String::new(),
            bundle_keys: Vec::new(),
        }
    }
}

impl HubConfig {
    /// The address to listen on; `None` if the endpoint is off.
    pub fn address(&self) -> Result<Option<SocketAddr>> {
        if self.listen == "off" {
            return Ok(None);
        }
        let address: SocketAddr = self
            .listen
            .parse()
            .map_err(|_| anyhow!("hub.listen must be IP:PORT or \"off\", not {}", self.listen))?;
        if address.port() == 0 {
            bail!("hub.listen needs a port");
        }
        if !address.ip().is_loopback() && self.token.is_empty() {
            bail!("other machines can reach hub.listen = {address}, so hub.token must be set");
        }
        if !self.token.chars().all(|c| c.is_ascii_graphic()) {
            bail!("hub.token may only contain printable characters without spaces");
        }
        Ok(Some(address))
    }

    pub fn check(&self) -> Result<()> {
        for key in &self.bundle_keys {
            key.parse::<BundleKey>().with_context(|| format!("hub.bundle_keys: {key:?}"))?;
        }
        self.recheck()?;
        self.rules().check().context("hub.allow, hub.deny or hub.deny_files")?;
        if self.certificate.as_os_str().is_empty() != self.key.as_os_str().is_empty() {
            bail!("hub.certificate and hub.key must be set together");
        }
        for (key, url) in [("hub.url", &self.url), ("hub.upstream", &self.upstream)] {
            if !url.is_empty() && !is_url(url) {
                bail!("{key} must start with http:// or https://, not {url}");
            }
        }
        self.address().map(drop)
    }

    /// How long a branch is valid before it is checked again.
    pub fn recheck(&self) -> Result<Duration> {
        units::parse_span(&self.recheck).map_err(|why| anyhow!("hub.recheck: {why}"))
    }

    fn rules(&self) -> DownloadRules {
        DownloadRules {
            allow: self.allow.clone(),
            deny: self.deny.clone(),
            licenses: self.licenses.clone(),
            deny_files: self.deny_files.clone(),
            contact: self.contact.clone(),
        }
    }

    /// Where this node downloads what is missing; `None` if it is no gateway.
    pub fn upstream(&self) -> Result<Option<UpstreamOptions>> {
        let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        let Some(url) = given(&self.upstream) else { return Ok(None) };
        let ca = match self.ca.as_os_str().is_empty() {
            true => Vec::new(),
            false => {
                std::fs::read(&self.ca).with_context(|| format!("read hub.ca = {}", self.ca.display()))?
            }
        };
        Ok(Some(UpstreamOptions {
            url,
            token: given(&self.upstream_token),
            proxy: given(&self.proxy),
            ca,
            rules: self.rules(),
        }))
    }

    /// `None` without a certificate. Fails if it cannot be used.
    pub fn tls(&self) -> Result<Option<Tls>> {
        if self.certificate.as_os_str().is_empty() {
            return Ok(None);
        }
        Tls::new(&self.certificate, &self.key).map(Some).context("set up hub.certificate and hub.key")
    }

    /// Whether files and tokens cross the network without encryption.
    pub fn is_exposed(&self) -> bool {
        let is_local = |address: SocketAddr| address.ip().is_loopback();
        self.certificate.as_os_str().is_empty()
            && self.address().is_ok_and(|a| a.is_some_and(|a| !is_local(a)))
    }

    /// What clients on this machine use as `HF_ENDPOINT`.
    pub fn url(&self) -> Option<String> {
        let mut address = self.address().ok()??;
        if !self.url.is_empty() {
            return Some(self.url.clone());
        }
        if address.ip().is_unspecified() {
            let ip: IpAddr =
                if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
            address.set_ip(ip);
        }
        let scheme = if self.certificate.as_os_str().is_empty() { "http" } else { "https" };
        Some(format!("{scheme}://{address}"))
    }

    /// The same if their cache is the mount. They need no token then.
    pub fn mounted_url(&self) -> Option<String> {
        Some(mounted_url(&self.url()?, Some(self.token.as_str()).filter(|token| !token.is_empty())))
    }
}

fn is_url(text: &str) -> bool {
    ["http://", "https://"].iter().any(|scheme| text.starts_with(scheme))
}

/// The parts of the node that the endpoint needs.
pub struct Cluster {
    pub files: Arc<Files>,
    /// The directory that the node mounts.
    pub root: InodeId,
    pub net: Arc<dyn Net>,
    pub meta: Arc<dyn Meta>,
    pub clock: Arc<dyn Clock>,
    /// What people see at the endpoint's address.
    pub pages: Arc<dyn Pages>,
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
#[derive(Default)]
pub struct Endpoint {
    /// Or why there is none.
    pub url: String,
    pub tls: Option<Arc<Tls>>,
    /// What this node downloads for the cluster, and how it asks those that do. Both also work without an endpoint.
    pub gateway: Option<Arc<Gateway>>,
    pub gateways: Option<Arc<Gateways>>,
}

/// Starts to serve the cache, on threads of its own. They end with `tasks`.
pub async fn start(
    config: &HubConfig,
    ids: Ids,
    data: &Path,
    root_secret: PathBuf,
    cluster: Cluster,
    tasks: &mut JoinSet<()>,
) -> Result<Endpoint> {
    let threads = EndpointThreads::start()?;
    let endpoint = serve(config, ids, data, root_secret, cluster, &threads)?;
    tasks.spawn(async move {
        let _threads = threads;
        std::future::pending().await
    });
    Ok(endpoint)
}

/// An address in use is only an error if it is not the default one, because several nodes of a machine have the same default.
fn serve(
    config: &HubConfig,
    ids: Ids,
    data: &Path,
    root_secret: PathBuf,
    cluster: Cluster,
    threads: &EndpointThreads,
) -> Result<Endpoint> {
    // All sockets and tasks below belong to these threads.
    let _threads = threads.handle().enter();
    let Cluster { files, root, net, meta, clock, pages } = cluster;
    let upstream = config.upstream()?;
    if let Some(upstream) = &upstream {
        info!(url = upstream.url, "this node is a gateway to another Hub");
    }
    let gateway = Gateway::new(upstream, &files, root, Arc::clone(&clock)).context("set up hub.upstream")?;
    net.serve(ServiceId::Hub, threads.service(gateway.clone()));
    let gateways = Arc::new(Gateways::new(net, meta, Arc::clone(&clock), files.runtime().clone()));
    let endpoint =
        |url, tls| Endpoint { url, tls, gateway: Some(gateway), gateways: Some(Arc::clone(&gateways)) };
    let (Some(address), Some(url)) = (config.address()?, config.url()) else {
        return Ok(endpoint("off".into(), None));
    };
    let ids = Arc::new(ids);
    let options = HubOptions {
        accounts: Arc::new(Names(Arc::clone(&ids))),
        gateways: Some(Arc::clone(&gateways)),
        recheck: config.recheck()?,
        pages: Some(pages),
        ..HubOptions::new(clock)
    };
    let tls = config.tls()?.map(Arc::new);
    let hub = Hub::new(&files, root, options);
    let socket = data.join(&config.socket);
    let upkeep = Arc::clone(&hub);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(CLEAN_UP_PAUSE).await;
            if let Err(error) = upkeep.clean_up().await {
                warn!(%error, "remove unfinished uploads");
            }
        }
    });
    match bind_for_all(&socket) {
        Ok(listener) => {
            let (hub, ids) = (Arc::clone(&hub), Arc::clone(&ids));
            tokio::spawn(async move {
                match hfcache_hub::serve_unix(hub, listener, |user| in_cluster(&ids, &user)).await {}
            });
        }
        Err(e) => warn!(error = %e, socket = %socket.display(), "the Hub endpoint has no Unix socket"),
    }
    let listener = match listen(address) {
        Ok(listener) => listener,
        Err(e) if config.listen == DEFAULT_LISTEN => {
            warn!(error = %e, %address, "the Hub endpoint is not available; choose another address with hub.listen");
            return Ok(endpoint(format!("not available: {address}: {e}"), None));
        }
        Err(e) => return Err(e).with_context(|| format!("listen on hub.listen = {address}")),
    };
    info!(url, "serving the Hub endpoint");
    if config.is_exposed() {
        warn!(%address, "the Hub endpoint sends files and tokens unencrypted; set hub.certificate and hub.key");
    }
    if let Some(tls) = tls.clone() {
        tokio::spawn(async move { match tls.watch().await {} });
    }
    let token = Some(config.token.clone()).filter(|token| !token.is_empty());
    let access = TcpAccess { token, url: url.clone(), tls: tls.clone(), root_secret };
    let accounts = Arc::<Accounts>::default();
    let identify = move |uid| in_cluster(&ids, &User { uid, gids: accounts.groups(uid) });
    tokio::spawn(async move { match hfcache_hub::serve_tcp(hub, listener, access, identify).await {} });
    Ok(endpoint(url, tls))
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// The names of users and groups on this machine, by their IDs in the cluster.
pub struct Names(pub Arc<Ids>);

impl AccountNames for Names {
    fn user_name(&self, uid: u32) -> Option<String> {
        let local = self.0.users.to_local(uid)?;
        Some(Database::Passwd.name(local)).filter(|name| *name != local.to_string())
    }

    fn group(&self, name: &str) -> Option<u32> {
        self.0.groups.to_cluster(Database::Group.id(name).ok()?)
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

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_fuse::export::{IdMap, Squash};

    fn config(listen: &str, token: &str) -> HubConfig {
        HubConfig { listen: listen.into(), token: token.into(), ..HubConfig::default() }
    }

    #[test]
    fn only_this_machine_may_ask_without_a_token() {
        for (listen, token, url) in [
            (DEFAULT_LISTEN, "", Some("http://127.0.0.1:8610")),
            ("[::1]:80", "", Some("http://[::1]:80")),
            ("10.0.0.1:8610", "hf_secret", Some("http://10.0.0.1:8610")),
            ("0.0.0.0:8610", "hf_secret", Some("http://127.0.0.1:8610")),
            ("off", "", None),
        ] {
            let config = config(listen, token);
            assert!(config.address().is_ok());
            assert_eq!(config.url().as_deref(), url);
        }
        let with_tls = |listen| HubConfig {
            certificate: "/etc/hub.crt".into(),
            key: "/etc/hub.key".into(),
            ..config(listen, "hf_secret")
        };
        assert_eq!(with_tls("10.0.0.1:443").url().as_deref(), Some("https://10.0.0.1:443"));
        let named = HubConfig { url: "https://node1:443".into(), ..with_tls("10.0.0.1:443") };
        assert!(named.check().is_ok() && named.url().as_deref() == Some("https://node1:443"));
        assert!(HubConfig { key: PathBuf::new(), ..with_tls(DEFAULT_LISTEN) }.check().is_err());
        assert!(HubConfig { url: "node1".into(), ..HubConfig::default() }.check().is_err());
        assert!(config("10.0.0.1:443", "hf_secret").is_exposed() && !config(DEFAULT_LISTEN, "").is_exposed());
        assert!(!with_tls("10.0.0.1:443").is_exposed());
        let upstream = |url: &str| HubConfig { upstream: url.into(), ..HubConfig::default() };
        assert!(upstream("").upstream().unwrap().is_none() && upstream("huggingface.co").check().is_err());
        assert!(upstream("127.0.0.1:9000").check().is_err());
        assert_eq!(
            upstream("https://huggingface.co").upstream().unwrap().unwrap().url,
            "https://huggingface.co"
        );
        for (listen, token) in [
            ("10.0.0.1:8610", ""),
            ("0.0.0.0:8610", ""),
            ("on", ""),
            ("127.0.0.1:0", ""),
            (DEFAULT_LISTEN, "a b"),
        ] {
            assert!(config(listen, token).address().is_err(), "{listen} {token}");
        }
    }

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
