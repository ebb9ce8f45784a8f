//! The environment for a managed cache: clients read the mount, and ask the node for what is missing.

use super::{OTHER_CACHES, Variable, refusal, set};
use crate::client::user_dirs;
use crate::commands::prelude::*;
use hfcache_base::seam::views::{CacheView, ENDPOINT};
use hfcache_gateway::{bare_url, mounted_url};
use hfcache_layout::HUB;
use hfcache_node::data::DataDir;
use hfcache_node::data::registry::RegisteredNode;
use hfcache_node::handlers::space::share::DERIVED;
use reqwest::Url;
use rustix::fs::{StatVfsMountFlags, getxattr, statvfs};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::net::TcpStream;
use std::time::Duration;

/// Keeps the programs that ignore [`OFFLINE`] away from the Hub. The others only fall back to their cache with an
/// ordinary address.
pub(super) const NO_ENDPOINT: &str = "http://127.0.0.1:0/hfcache-has-no-endpoint-here";
const OFFLINE: &str = "HF_HUB_OFFLINE";
/// Seconds for which clients wait for a file: a week.
const CLIENT_TIMEOUT_SECONDS: &str = "604800";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The variables for the directories in [`DERIVED`].
const DERIVED_VARIABLES: [&str; 2] = ["HF_DATASETS_CACHE", "HF_ASSETS_CACHE"];

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Leaves prepared datasets and assets in the user's home.
pub(super) fn derived_at_home() -> Vec<Variable> {
    DERIVED_VARIABLES.map(|variable| (variable, None)).into()
}

/// Puts prepared datasets and assets into the mount, where `group` shares them. Without a majority, each write takes
/// long to fail, so the first failure then ends the attempt.
pub(super) fn derived_in_mount(
    mount: &Path,
    group: Option<&str>,
    is_cut_off: impl Fn() -> bool,
) -> Result<Vec<Variable>> {
    if statvfs(mount).is_ok_and(|about| about.f_flag.contains(StatVfsMountFlags::RDONLY)) {
        return Ok(derived_at_home());
    }
    let mut dirs = Vec::new();
    for name in DERIVED {
        match user_dirs::directory(mount, name, group) {
            Err(error) if is_cut_off() => return Err(error),
            dir => dirs.push(dir),
        }
    }
    let errors: BTreeSet<String> =
        dirs.iter().filter_map(|dir| dir.as_ref().err()).map(|error| format!("{error:#}")).collect();
    if group.is_some() && !errors.is_empty() {
        // All at once, so that the user has to ask only once.
        bail!(errors.into_iter().collect::<Vec<_>>().join("\n"));
    }
    let variables = DERIVED_VARIABLES.into_iter().zip(dirs).map(|(variable, dir)| {
        // Models load without it.
        let dir =
            dir.inspect_err(|error| note(&escape(&format!("{variable} stays in your home: {error:#}"))));
        (variable, dir.ok().as_deref().map(text))
    });
    Ok(variables.collect())
}

/// `node` is `None` if this user cannot see it. `derived` has the variables for prepared datasets and assets.
pub(super) fn variables(
    mount: &Path,
    node: Option<&RegisteredNode>,
    derived: Vec<Variable>,
) -> Result<Vec<Variable>> {
    let mut all = vec![set("HF_HUB_CACHE", text(&cache(mount)))];
    all.extend(derived);
    match node.map_or_else(|| endpoint_of(mount), endpoint)? {
        Some(url) => all.extend(endpoint_variables(url)),
        None => {
            eprintln!(
                "hfcache: no Hub endpoint was found for {}, so only what is in the cache loads",
                escape(&text(mount))
            );
            all.extend(super::without_proxy(&[NO_ENDPOINT], |name| std::env::var(name).ok()));
            all.extend([set(OFFLINE, "1"), set("HF_ENDPOINT", NO_ENDPOINT)]);
        }
    }
    all.extend(
        ["HF_HUB_DISABLE_XET", "HF_HUB_DISABLE_TELEMETRY", "HF_HUB_DISABLE_UPDATE_CHECK"]
            .map(|name| set(name, "1")),
    );
    all.extend(OTHER_CACHES.map(|name| (name, None)));
    Ok(all)
}

/// The user's view of the cache. Root works in the cache itself.
fn cache(mount: &Path) -> PathBuf {
    let uid = user_dirs::uid_in(mount);
    let view = mount.join(HUB).join(CacheView { owner: uid, lock: None }.name());
    if uid != 0 && view.is_dir() { view } else { mount.join(HUB) }
}

pub(super) fn endpoint_variables(url: String) -> Vec<Variable> {
    let bare = bare_url(&url);
    let urls: Vec<&str> = [&url].into_iter().chain(&bare).map(String::as_str).collect();
    let mut all = super::without_proxy(&urls, |name| std::env::var(name).ok());
    all.push(set("HF_ENDPOINT", bare.unwrap_or(url)));
    all.extend(
        ["HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"].map(|name| set(name, CLIENT_TIMEOUT_SECONDS)),
    );
    if refusal::before("HF_ENDPOINT").is_some_and(|before| before.starts_with(NO_ENDPOINT)) {
        all.push((OFFLINE, None));
    }
    all
}

/// `None` if it is off.
pub(super) fn endpoint(node: &RegisteredNode) -> Result<Option<String>> {
    let listed = node.endpoint()?;
    if rustix::process::geteuid().is_root()
        && let Ok(secret) = std::fs::read_to_string(DataDir::new(&node.data).root_secret())
        && let Some(url) = &listed.hub
    {
        return Ok(Some(mounted_url(url, Some(&secret))));
    }
    Ok(listed.mounted)
}

/// Asks the mount, because this process cannot see the node. `None` if the endpoint is off, or if this container has
/// a network of its own.
fn endpoint_of(mount: &Path) -> Result<Option<String>> {
    let mut value = [0; 1_024];
    let len = match getxattr(mount, ENDPOINT, &mut value) {
        // Another file system passes the mount on, as in a sandbox.
        Err(Errno::NODATA | Errno::OPNOTSUPP) => 0,
        told => told.with_context(|| format!("ask {} for the Hub endpoint", mount.display()))?,
    };
    let told = String::from_utf8_lossy(&value[..len]).into_owned();
    if told.is_empty() {
        return Ok(None);
    }
    let Ok(url) = Url::parse(&told) else { bail!(told) };
    let addresses = url.socket_addrs(|| None).unwrap_or_default();
    let is_reachable =
        addresses.iter().any(|address| TcpStream::connect_timeout(address, CONNECT_TIMEOUT).is_ok());
    Ok(is_reachable.then_some(told))
}
