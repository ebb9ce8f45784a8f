//! Gives each commit its record, after the cache has become managed or root has written into it.

use super::CacheSpace;
use crate::cache::cluster::absence;
use crate::cache::cluster::entries::if_found;
use futures::future::{BoxFuture, join_all};
use hfcache_base::Result;
use std::sync::Arc;

const CONCURRENT_REPOS: usize = 16;

impl CacheSpace {
    /// Gives every commit a record, and ends the names of commits that were evicted long ago. Jobs go on
    /// meanwhile, and it can be interrupted.
    pub fn make_records<'a>(self: &'a Arc<Self>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let began = self.clock.now();
            let mut made = 0;
            for some in self.store.repos(None).await?.chunks(CONCURRENT_REPOS) {
                let repos: Vec<_> = some.iter().map(|(id, _)| self.store.repo(id)).collect();
                let counts =
                    join_all(repos.iter().map(|repo| repo.records().make_all()).collect::<Vec<_>>()).await;
                for (repo, count) in repos.iter().zip(counts) {
                    match count {
                        Ok(count) => made += count,
                        Err(error) if error.kind().is_transient() => return Err(error),
                        Err(error) => {
                            tracing::warn!(repo = %repo.id, %error, "make the records of a repository")
                        }
                    }
                }
            }
            if made > 0 {
                let seconds = self.clock.now().since(began).as_secs_f32();
                tracing::info!(commits = made, seconds, "made the records of commits");
            }
            for (id, _) in self.store.repo_dirs(None).await? {
                if_found(self.store.absence().expire(&id).await)?;
            }
            self.store.backup_notes().expire(absence::AGE_MAX).await
        })
    }
}
