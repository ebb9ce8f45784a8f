//! Asks the node what the cluster has stored of a file. Reading it in the mount may show a damaged local copy
//! instead.

use super::node_of;
use crate::commands::prelude::*;
use hfcache_cache::StoredHash;
use hfcache_fuse::kernel::{mount_point, mountinfo};
use hfcache_layout::HashKind;
use hfcache_node::handlers::cache::stored::HashStored;
use hfcache_node::mount::point::device_name;
use std::os::unix::fs::MetadataExt;

/// Whether a file is in the mount of any node.
pub fn is_in_cluster(path: &Path) -> anyhow::Result<bool> {
    let device = device_name(path.metadata()?.dev());
    Ok(mountinfo::mounts()?.iter().any(|mount| mount.device == device && mount.kind == mount_point::TYPE))
}

/// Has the node hash a file from its shards. `None` if the file is not in a cluster. `data` is the directory
/// of the node, if the user has named one.
pub fn ask(data: Option<&Path>, path: &Path, kind: HashKind) -> anyhow::Result<Option<StoredHash>> {
    if !is_in_cluster(path)? {
        return Ok(None);
    }
    let path = path.canonicalize()?;
    let data = data.map(Path::to_owned).or_else(|| Some(node_of(&path)?.data));
    let data = data
        .context("its node was not found; use the mount of the node itself, and name the node with --data")?;
    Client { data: Some(data), json: false }.ask(HashStored::new(path, kind)).map(Some)
}
