//! Asks the node what the cluster has stored of a file. Reading it in the mount may show a damaged local copy instead.

use super::node_of;
use crate::admin::client::Client;
use crate::admin::{AdminRequest, Progress};
use crate::mount::paths::require;
use crate::running::RunningNode;
use anyhow::Context;
use hfcache_base::access::{READ, User};
use hfcache_base::{Error, Kind, Result};
use hfcache_fuse::kernel::{mount_point, mountinfo};
use hfcache_hub::{StoredHash, hash_stored};
use rustix::fs::{major, minor};
use serde::{Deserialize, Serialize};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Whether a file is in the mount of any node.
pub fn is_in_cluster(path: &Path) -> anyhow::Result<bool> {
    let device = path.metadata()?.dev();
    let device = format!("{}:{}", major(device), minor(device));
    Ok(mountinfo::mounts()?.iter().any(|mount| mount.device == device && mount.kind == mount_point::TYPE))
}

/// `None` if the file is not in a cluster. `data` is the directory of the node, if the user has named one.
pub fn ask(data: Option<&Path>, path: &Path, is_sha256: bool) -> anyhow::Result<Option<StoredHash>> {
    if !is_in_cluster(path)? {
        return Ok(None);
    }
    let path = path.canonicalize()?;
    let data = data.map(Path::to_owned).or_else(|| Some(node_of(&path)?.data));
    let data = data
        .context("its node was not found; use the mount of the node itself, and name the node with --data")?;
    Client { data: Some(data), json: false }.ask(HashStored { path, is_sha256, user: None }).map(Some)
}

#[derive(Serialize, Deserialize)]
pub struct HashStored {
    path: PathBuf,
    is_sha256: bool,
    #[serde(skip)]
    user: Option<User>,
}

impl AdminRequest for HashStored {
    const OP: &str = "hash-stored";
    type Reply = StoredHash;

    /// Only files that the user may read.
    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<StoredHash> {
        let files =
            node.mount.files().ok_or_else(|| Error::new(Kind::Unavailable, "the node has not mounted"))?;
        let file = node.meta.read(crate::admin::QUORUM_DEADLINE, |view| {
            let file = node.paths.find_for(view, &self.path, self.user.as_ref())?;
            self.user.iter().try_for_each(|user| require(view, user, &file, READ))?;
            Ok(file)
        });
        let file = file.await?;
        let stored = progress.during(hash_stored(&files, &file, self.is_sha256)).await?;
        if stored.repaired {
            tracing::warn!(path = %self.path.display(), "repaired a damaged local copy; check the disk of the data directory");
        }
        Ok(stored)
    }
}
