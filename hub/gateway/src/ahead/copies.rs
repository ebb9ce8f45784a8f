//! Copies the next shards of a model to this node while a loader works on one. It watches the mount, because
//! most loaders ask no Hub between two shards. A node without a disk only fetches the beginning of the next
//! one, so that its link is not idle in between.

use super::sets::{numbered, shards_of};
use hfcache_base::seam::{Clock, MonotonicTime};
use hfcache_base::{InodeId, Result};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::node_cache::ClusterCache;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::CacheIndex;
use hfcache_files::Load;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::tree::{RepoFile, Tree};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;

/// A job that ends, or a rank that only needs some shards, leaves at most so many unread.
const SHARDS_AHEAD: usize = 2;
const TASKS_MAX: usize = 32;
/// How long a loader may take to get to a shard that was copied for it.
const EXPECTED_TTL: Duration = Duration::from_secs(600);

type FindSet = for<'a> fn(&RepoId, &'a Tree, &str) -> Option<Vec<&'a RepoFile>>;

struct NextShards {
    store: Store,
    clock: Arc<dyn Clock>,
    /// Shards that were copied for a loader which has not got there yet, and since when.
    expected: Mutex<HashMap<InodeId, MonotonicTime>>,
}

/// Runs until it is dropped.
pub fn copy_next_shards(cache: &ClusterCache) -> impl Future<Output = ()> + use<> {
    let store = cache.upkeep.clone();
    let mut loads = store.files.unlimited().loads();
    let clock = Arc::clone(store.files.clock());
    let next = Arc::new(NextShards { store, clock, expected: Mutex::default() });
    async move {
        let mut tasks = JoinSet::new();
        loop {
            let load = match loads.recv().await {
                Ok(load) => load,
                Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };
            while tasks.try_join_next().is_some() {}
            if !next.goes_on(load) || tasks.len() >= TASKS_MAX {
                continue;
            }
            let next = Arc::clone(&next);
            let work = next.store.files.pending().begin();
            tasks.spawn(async move {
                let _work = work;
                let result = match load {
                    Load::NearlyRead(ino) => next.begin_after(ino).await,
                    Load::MostlyRead(ino) | Load::OpenedCopy(ino) => next.copy_after(ino).await,
                };
                if let Err(error) = result {
                    tracing::debug!(?load, %error, "fetch the next shards");
                }
            });
        }
    }
}

impl NextShards {
    /// Whether a loader is at work. An open alone may be for the header, so it only continues a load.
    fn goes_on(&self, load: Load) -> bool {
        let (Load::MostlyRead(ino) | Load::NearlyRead(ino) | Load::OpenedCopy(ino)) = load;
        let now = self.clock.now();
        let mut expected = self.expected.lock();
        expected.retain(|_, since| now.since(*since) < EXPECTED_TTL);
        expected.remove(&ino).is_some() || load != Load::OpenedCopy(ino)
    }

    /// A wrong guess costs little here, so any files with consecutive numbers count as shards.
    async fn begin_after(&self, ino: InodeId) -> Result<()> {
        match self.shards_after(ino, |_, tree, path| numbered(tree, path)).await?.first() {
            Some(shard) => self.store.files.expect_reader(*shard).await,
            None => Ok(()),
        }
    }

    async fn copy_after(&self, ino: InodeId) -> Result<()> {
        let mut shards = self.shards_after(ino, shards_of).await?;
        shards.retain(|shard| self.expected.lock().insert(*shard, self.clock.now()).is_none());
        for shard in shards {
            self.store.files.fill(shard).await?;
        }
        Ok(())
    }

    async fn shards_after(&self, ino: InodeId, set_of: FindSet) -> Result<Vec<InodeId>> {
        let dir = self.store.files.directory_path(ino).await?;
        let id = dir.split(|byte| *byte == b'/').find_map(RepoId::from_directory);
        let Some(id) = id.filter(|id| id.kind == RepoKind::Model) else { return Ok(Vec::new()) };
        let Some(repo) = self.store.existing(&id).await? else { return Ok(Vec::new()) };
        let size = self.store.files.attr(ino).await?.attr.size;
        // Commits may share a shard. The branch is the best guess.
        let main = repo.commit("main").await?;
        for commit in main.into_iter().chain(candidates(&repo, ino).await?) {
            let tree = repo.known_files(&commit).await?;
            for file in tree.files.iter().filter(|file| file.size == size) {
                if self.blob(&id, file).await? != Some(ino) {
                    continue;
                }
                let set = set_of(&id, &tree, &file.path).unwrap_or_default();
                let at = set.iter().position(|shard| shard.path == file.path).unwrap_or(0);
                let mut next = Vec::new();
                for shard in set.iter().skip(at + 1).take(SHARDS_AHEAD) {
                    next.extend(self.blob(&id, shard).await?);
                }
                return Ok(next);
            }
        }
        Ok(Vec::new())
    }

    async fn blob(&self, id: &RepoId, file: &RepoFile) -> Result<Option<InodeId>> {
        Ok(self.store.repo(id).blob(file.etag()).await?.map(|blob| InodeId(blob.inode.1)))
    }
}

/// Commits that may have a file.
async fn candidates(repo: &ExistingRepo, ino: InodeId) -> Result<BTreeSet<String>> {
    let etags: Vec<_> = repo.blobs_with_inodes(&[ino].into()).await?.into_keys().collect();
    let users = repo.store.blob_users(&repo.id, &etags).await?;
    let linked: BTreeSet<_> = users.into_values().flat_map(|users| users.commits).collect();
    if linked.is_empty() { repo.commits().await } else { Ok(linked) }
}
