//! The list of conversions, in the order in which they run.

use super::{evicted, lost, private, wanted};
use hfcache_base::seam::MetaView;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::{AccountNames, is_in_managed_cache};
use hfcache_gateway::unshare_blobs;
use hfcache_layout::RepoId;
use hfcache_layout::paths::SHARED_BLOBS;
use std::sync::Arc;

#[derive(Clone, Copy, Debug)]
pub(super) enum Conversion {
    /// 0.4.0 has removed evicted commits, and kept a record of their paths.
    EvictedCommits,
    /// 0.4.0 has moved lost files aside.
    LostFiles,
    /// Up to 0.4.0, `managed on` has left the blobs that clients share between repositories where they were.
    SharedBlobs,
    /// Up to 0.3.0, a private upload belonged to the primary group of its user.
    PrivateUploads,
    /// 0.5.0 has converted evicted commits without their folders.
    Folders,
    /// 0.1.0 has kept one request of each user for a repository.
    Wanted,
    /// Up to 0.3.0, commits had no records. Until one is stored, it is inferred from the files each time.
    Records,
    /// Up to 0.3.0, the metadata had no index. The leader builds it in the log, as for a new cluster.
    Index,
}

impl Conversion {
    pub const ALL: [Self; 8] = [
        Self::EvictedCommits,
        Self::LostFiles,
        Self::SharedBlobs,
        Self::PrivateUploads,
        Self::Folders,
        Self::Wanted,
        Self::Records,
        Self::Index,
    ];

    /// The name in the mark, which never changes.
    pub const fn name(self) -> &'static str {
        match self {
            Self::EvictedCommits => "evicted-commits",
            Self::LostFiles => "lost-files",
            Self::SharedBlobs => "shared-blobs",
            Self::PrivateUploads => "private-uploads",
            Self::Folders => "folders",
            Self::Wanted => "wanted",
            Self::Records => "records",
            Self::Index => "index",
        }
    }

    /// What the status and the log call it.
    pub const fn task(self) -> &'static str {
        match self {
            Self::EvictedCommits => "converting the repositories with evicted commits",
            Self::LostFiles => "looking for lost files in the repositories",
            Self::SharedBlobs => "moving shared blobs into their repositories",
            Self::PrivateUploads => "closing private uploads to the primary groups of their users",
            Self::Folders => "restoring the folders of evicted commits",
            Self::Wanted => "converting the list of wanted repositories",
            Self::Records => "making the records of commits",
            Self::Index => "building the index of the metadata",
        }
    }

    /// Whether the cache in `hub` has anything for which a job would get a wrong result. Each node asks this before
    /// it mounts, so it only looks at a few entries.
    pub fn is_urgent(self, view: &dyn MetaView, hub: InodeId) -> Result<bool> {
        match self {
            Self::EvictedCommits => evicted::exist(view, hub),
            Self::LostFiles => lost::exist(view, hub),
            Self::SharedBlobs => {
                let blobs = view.lookup(hub, SHARED_BLOBS.as_bytes())?;
                Ok(is_in_managed_cache(view, view.parent(hub)?, blobs.ino, None))
            }
            Self::PrivateUploads | Self::Folders | Self::Wanted | Self::Records | Self::Index => Ok(false),
        }
    }

    /// The names of the parts that are converted one by one. Most are the directories of repositories.
    pub async fn parts(self, store: &Store) -> Result<Vec<String>> {
        let is_managed = !store.policy().await?.users_write();
        let repos = store.repo_dirs(None).await?.into_iter().map(|(id, _)| id.directory());
        let whole = |is_due: bool| is_due.then(|| self.name().to_owned()).into_iter().collect();
        Ok(match self {
            Self::EvictedCommits => evicted::repos(store).await?,
            Self::LostFiles | Self::Folders => repos.collect(),
            Self::SharedBlobs => whole(is_managed && store.find(SHARED_BLOBS).await?.is_some()),
            Self::Wanted => wanted::repos(store).await?,
            Self::PrivateUploads => private::repos(store).await?,
            Self::Records if is_managed => repos.collect(),
            Self::Records => Vec::new(),
            Self::Index => whole(repos.len() > 0 && !has_index(store).await?),
        })
    }

    /// Converts one part. If this is interrupted or has been done before, it can be repeated.
    pub async fn convert(self, store: &Store, accounts: &Arc<dyn AccountNames>, part: &str) -> Result<()> {
        let repo = || RepoId::from_directory(part.as_bytes()).ok_or(Kind::Invalid);
        match self {
            Self::EvictedCommits => evicted::convert(store, &repo()?).await,
            Self::LostFiles => lost::convert(store, &repo()?).await,
            Self::SharedBlobs => unshare_blobs(store).await,
            Self::PrivateUploads => private::close(store, accounts, &repo()?).await,
            Self::Folders => evicted::add_folders(store, &repo()?).await,
            Self::Wanted => wanted::convert(store, &repo()?).await,
            Self::Records => store.repo(&repo()?).records().make_all().await.map(drop),
            Self::Index if has_index(store).await? => Ok(()),
            Self::Index => Err(Error::new(Kind::Unavailable, "the leader is still building the index")),
        }
    }
}

async fn has_index(store: &Store) -> Result<bool> {
    store.files.view(|view| Ok(view.index_status()?.is_some())).await
}
