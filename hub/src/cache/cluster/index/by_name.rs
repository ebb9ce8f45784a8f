//! Which commit `.by-name` shows of a repository.

use super::evicted::NamedCommit;
use crate::cache::cluster::store::Store;
use crate::cache::repo::Repo;
use crate::layout::branch::{BY_NAME, MAIN, needed};
use crate::layout::paths::RepoLock;
use crate::layout::repo_id::RepoId;
use hfcache_base::Result;
use std::cmp::Reverse;
use std::collections::BTreeSet;

impl Store {
    /// It follows `main`, unless an imported folder has had this path. It may be evicted.
    pub(crate) async fn commit_by_name(&self, id: &RepoId) -> Result<Option<NamedCommit>> {
        let repo = self.repo(id);
        let kept = repo.read_ref(BY_NAME).await?.map(|commit| NamedCommit { commit, is_kept: true });
        let evicted = self.files.unless_outage(self.evicted().named(id)).await.transpose()?.flatten();
        let Some(main) = repo.read_ref(MAIN).await? else { return Ok(kept.or(evicted)) };
        let main = NamedCommit { commit: main, is_kept: false };
        let Some(other) = kept.or(evicted).filter(|other| *other != main) else { return Ok(Some(main)) };
        if repo.records().of(&main.commit).await?.is_upload() {
            return Ok(Some(main));
        }
        if other.is_kept || !self.can_replace(&repo, &other.commit, &main.commit).await? {
            return Ok(Some(other));
        }
        // This only spares the next lookup the comparison, so a node that may not write does without.
        let _cleared = self.files.unless_outage(self.evicted().set_named(id, None)).await;
        Ok(Some(main))
    }

    /// Whether a branch could have moved from an evicted commit to this one.
    async fn can_replace(&self, repo: &Repo, evicted: &str, new: &str) -> Result<bool> {
        let Some(old) = self.evicted().read(&repo.id, evicted).await? else { return Ok(true) };
        let Some(tree) = repo.tree(new).await? else { return Ok(true) };
        let mut files = needed(None, &old.files.keys().cloned().collect(), &tree, &BTreeSet::new());
        // Large files come last.
        files.sort_by_key(|file| Reverse(file.size));
        for file in files {
            if !repo.has_file(new, &file.path).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Gives a commit that has come back its branch again, if it was that of an imported folder.
    pub(crate) async fn restore_by_name(&self, id: &RepoId, commit: &str) -> Result<()> {
        let kept = Some(NamedCommit { commit: commit.to_owned(), is_kept: true });
        if self.evicted().named(id).await? != kept {
            return Ok(());
        }
        let repo = self.repo(id);
        let _lock = repo.lock(RepoLock::Commit).await?;
        if self.evicted().named(id).await? != kept || repo.commit(commit).await?.is_none() {
            return Ok(());
        }
        if repo.read_ref(BY_NAME).await?.is_none() {
            repo.branches().set_ref(BY_NAME, commit).await?;
            repo.writer().sync([id.ref_path(BY_NAME)].into_iter()).await?;
        }
        self.evicted().set_named(id, None).await
    }
}
