//! Hashes what the cluster has stored of a file, whatever the local copy contains.

use crate::handlers::prelude::*;
use crate::mount::paths::require;
use hfcache_base::access::READ;
use hfcache_cache::{StoredHash, hash_stored};
use hfcache_layout::HashKind;
use std::path::PathBuf;

#[derive(Serialize, Deserialize)]
pub struct HashStored {
    path: PathBuf,
    kind: HashKind,
    #[serde(skip)]
    user: Option<User>,
}

impl HashStored {
    pub const fn new(path: PathBuf, kind: HashKind) -> Self {
        Self { path, kind, user: None }
    }
}

impl AdminRequest for HashStored {
    const OP: &str = "hash-stored";
    type Reply = StoredHash;

    /// Limits the request to the files that the user may read.
    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<StoredHash> {
        let file = node.meta.read(crate::admin::QUORUM_TIMEOUT, |view| {
            let file = node.paths.find_for(view, &self.path, self.user.as_ref())?;
            if let Some(user) = &self.user {
                require(view, user, &file, READ)?;
            }
            Ok(file)
        });
        let file = file.await?;
        let stored = progress.during(hash_stored(node.cache()?, &file, self.kind)).await?;
        if stored.repaired {
            tracing::warn!(path = %self.path.display(), "repaired a damaged local copy; check the disk of the data directory");
        }
        Ok(stored)
    }
}
