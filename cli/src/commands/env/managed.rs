//! The environment for a managed cache: clients read the mount, and ask the node for what is missing.

use super::{Variable, set};
use crate::client::user_dirs;
use crate::commands::prelude::*;
use hfcache_base::seam::views::{CLUSTER_VERSION, CacheView, ENDPOINT};
use hfcache_base::{Feature, InodeId};
use hfcache_gateway::{bare_url, mounted_url};
use hfcache_layout::HUB;
use hfcache_node::data::DataDir;
use hfcache_node::data::registry::RegisteredNode;
use hfcache_node::handlers::space::share::DERIVED;
use reqwest::Url;
use rustix::fs::{Access, StatVfsMountFlags, access, getxattr, statvfs};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::Metadata;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// Older or more specific variables, which would lead clients to another cache or Hub.
const OTHER_CACHES: [&str; 9] = [
    "HUGGINGFACE_HUB_CACHE",
    "HUGGINGFACE_ASSETS_CACHE",
    "TRANSFORMERS_CACHE",
    "PYTORCH_TRANSFORMERS_CACHE",
    "PYTORCH_PRETRAINED_BERT_CACHE",
    "SENTENCE_TRANSFORMERS_HOME",
    "DIFFUSERS_CACHE",
    "LLAMA_CACHE",
    "MODEL_ENDPOINT",
];
/// Seconds for which clients wait for a file: a week.
const CLIENT_TIMEOUT_SECONDS: &str = "604800";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// `node` is `None` if this user cannot see it. `group` shares prepared datasets and assets.
pub(super) fn variables(
    mount: &Path,
    node: Option<&RegisteredNode>,
    group: Option<&str>,
    has_majority: bool,
) -> Result<Vec<Variable>> {
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let mut all = vec![set("HF_HUB_CACHE", text(&cache(mount)))];
    let is_read_only =
        !has_majority || statvfs(mount).is_ok_and(|about| about.f_flag.contains(StatVfsMountFlags::RDONLY));
    let dirs = DERIVED
        .map(|name| if is_read_only { Ok(None) } else { user_dirs::directory(mount, name, group).map(Some) });
    let errors: BTreeSet<String> =
        dirs.iter().filter_map(|dir| dir.as_ref().err()).map(|error| format!("{error:#}")).collect();
    if group.is_some() && !errors.is_empty() {
        // All at once, so that the user has to ask only once.
        bail!(errors.into_iter().collect::<Vec<_>>().join("\n"));
    }
    for (variable, dir) in ["HF_DATASETS_CACHE", "HF_ASSETS_CACHE"].into_iter().zip(dirs) {
        // Models load without it.
        let dir = dir.unwrap_or_else(|error| {
            note(&escape(&format!("{variable} stays in your home: {error:#}")));
            None
        });
        all.push((variable, dir.as_deref().map(text)));
    }
    match node.map_or_else(|| endpoint_of(mount), endpoint) {
        Some(url) => all.extend(endpoint_variables(url, mount)),
        None => {
            eprintln!(
                "hfcache: no Hub endpoint was found for {}, so only what is in the cache loads",
                escape(&text(mount))
            );
            all.push(set("HF_HUB_OFFLINE", "1"));
        }
    }
    all.extend(
        ["HF_HUB_DISABLE_XET", "HF_HUB_DISABLE_TELEMETRY", "HF_HUB_DISABLE_UPDATE_CHECK"]
            .map(|name| set(name, "1")),
    );
    all.extend(OTHER_CACHES.map(|name| (name, None)));
    Ok(all)
}

/// The user's view of the cache, unless the cluster has none yet. Root works in the cache itself.
fn cache(mount: &Path) -> PathBuf {
    let uid = user_dirs::uid_in(mount);
    let view = mount.join(HUB).join(CacheView { owner: uid, lock: None }.name());
    // An older node does not tell a user in a container their number, and then this view is not theirs.
    let is_own = |about: Metadata| {
        about.ino() >= InodeId::FIRST_UNSTORED.0 && access(&view, Access::WRITE_OK) != Err(Errno::ACCESS)
    };
    if uid != 0 && view.symlink_metadata().is_ok_and(is_own) { view } else { mount.join(HUB) }
}

pub(super) fn endpoint_variables(url: String, mount: &Path) -> Vec<Variable> {
    let bare = match bare_url(&url) {
        Some(bare) if cluster_has(mount, Feature::BareEndpoint) => Some(bare),
        _ => None,
    };
    let urls: Vec<&str> = [&url].into_iter().chain(&bare).map(String::as_str).collect();
    let mut all = super::without_proxy(&urls, |name| std::env::var(name).ok());
    all.push(set("HF_ENDPOINT", bare.unwrap_or(url)));
    all.extend(
        ["HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"].map(|name| set(name, CLIENT_TIMEOUT_SECONDS)),
    );
    all
}

fn cluster_has(mount: &Path, feature: Feature) -> bool {
    let mut version = [0];
    getxattr(mount, CLUSTER_VERSION, &mut version).is_ok() && feature.is_in(version[0])
}

/// `None` if it is off.
pub(super) fn endpoint(node: &RegisteredNode) -> Option<String> {
    if rustix::process::geteuid().is_root()
        && let Ok(secret) = std::fs::read_to_string(DataDir::new(&node.data).root_secret())
        && let Some(url) = &node.hub
    {
        return Some(mounted_url(url, Some(&secret)));
    }
    node.mounted.clone()
}

/// Asks the mount, because this process cannot see the node. A container may have a network of its own, too.
fn endpoint_of(mount: &Path) -> Option<String> {
    let mut value = [0; 1_024];
    let len = getxattr(mount, ENDPOINT, &mut value).ok()?;
    let url = std::str::from_utf8(&value[..len]).ok()?;
    let addresses = Url::parse(url).ok()?.socket_addrs(|| None).ok()?;
    let is_reachable =
        addresses.iter().any(|address| TcpStream::connect_timeout(address, CONNECT_TIMEOUT).is_ok());
    if is_reachable { Some(url.into()) } else { None }
}
