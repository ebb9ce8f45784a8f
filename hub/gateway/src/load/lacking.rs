//! Brings the files that a commit lacks, for a pin and for other commands that say that it is here.

use super::FileLoader;
use super::absent::{CONCURRENT_FILES, Requester};
use crate::gateway::Asker;
use crate::gateway::message::HubRequester;
use crate::gateway::retry::Retried;
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_base::access::User;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::wanted::lacking::{Lacking, files_had};
use hfcache_layout::pins::Pinned;
use hfcache_layout::repo_id::RepoId;
use std::collections::BTreeSet;

impl FileLoader {
    /// Like [`FileLoader::get_lacking`], for the commit that a pin stands for.
    pub async fn get_pinned(&self, user: &User, id: &RepoId, what: &Pinned) -> Result<BTreeSet<String>> {
        match self.store.repo(&self.store.stored_name(id).await?).pinned_commit(what).await? {
            Some(commit) => Box::pin(self.get_lacking(user, id, &commit, None)).await,
            None => Ok(BTreeSet::new()),
        }
    }

    /// Waits until a commit has the files that it lacks, or those among `only`. Returns the optional ones that
    /// nothing can bring for this user.
    pub async fn get_lacking(
        &self,
        user: &User,
        id: &RepoId,
        revision: &str,
        only: Option<&BTreeSet<String>>,
    ) -> Result<BTreeSet<String>> {
        let gone = || Error::new(Kind::NotFound, format!("{id}@{revision} is not in the cache"));
        let repo = self.store.as_user(Some(user)).existing(id).await?.ok_or_else(gone)?;
        let commit = repo.commit(revision).await?.ok_or_else(gone)?;
        let (repo, commit) = (&repo, commit.as_str());
        let mut lacking = self.lacking(user, repo, commit).await?;
        if let Some(only) = only {
            lacking.needed.retain(|path| only.contains(path));
            lacking.optional.retain(|path| only.contains(path));
            lacking.is_undecided = false;
        }
        let get = |path: String| async move { self.get_path(self.job(user, 0), repo, commit, &path).await };
        let needed = std::mem::take(&mut lacking.needed);
        let token = self.tokens(self.job(user, 0), repo).await.pop();
        let asker = Asker { requester: HubRequester::of(Some(user)), token };
        Box::pin(self.get_in_batches(asker, repo, commit, &needed)).await?;
        stream::iter(needed).map(get).buffer_unordered(CONCURRENT_FILES).try_collect::<()>().await?;
        lacking.require_here()?;
        // Another commit may have brought all of its files back. This only decides what listings show.
        let _may_fail = self.store.absence().mark_stored(&repo.id, commit).await;
        self.get_optional(user, repo, commit, lacking.optional).await
    }

    async fn lacking(&self, user: &User, repo: &ExistingRepo, commit: &str) -> Result<Lacking> {
        let mut had = files_had(repo, commit).await?;
        had.extend(
            self.store.absence().unhashed(&repo.id, commit).await?.into_iter().map(|path| (path, false)),
        );
        let list = repo.tree(commit).await?;
        let lacking = Lacking::new(repo.id.kind, list.as_deref(), &had);
        if list.is_some() || !lacking.is_undecided || self.is_unlisted(repo, commit).await? {
            return Ok(lacking);
        }
        // Older clients store no list, but the Hub may have it.
        let asker = Asker { requester: HubRequester::of(Some(user)), token: None };
        let list = Box::pin(self.complete_tree(&asker, repo, commit)).await?.ok();
        Ok(Lacking::new(repo.id.kind, list.as_deref(), &had))
    }

    /// Returns the files that have no source, or that a rule or the Hub refuses. Any other failure may pass, and so
    /// is an error.
    async fn get_optional(
        &self,
        user: &User,
        repo: &ExistingRepo,
        commit: &str,
        paths: BTreeSet<String>,
    ) -> Result<BTreeSet<String>> {
        if paths.is_empty() || !self.may_be_on_hub(repo, commit).await? {
            return Ok(paths);
        }
        let access_policy = self.store.access_policy().await?;
        let (allowed, mut left_out): (BTreeSet<String>, BTreeSet<String>) =
            paths.into_iter().partition(|path| access_policy.check_file(path).is_ok());
        let job = self.job(user, 0);
        // No job has needed them so far, so they are not worth waiting out an outage.
        let requester =
            if self.is_hub_reachable().await { job } else { Requester { retried: Retried::Request, ..job } };
        let get = |path: String| async move {
            let got = self.get_path(requester, repo, commit, &path).await;
            match got {
                Err(error) if matches!(error.kind(), Kind::NotFound | Kind::AccessDenied) => Ok(Some(path)),
                got => got.map(|()| None),
            }
        };
        let refused: Vec<Option<String>> =
            stream::iter(allowed).map(get).buffer_unordered(CONCURRENT_FILES).try_collect().await?;
        left_out.extend(refused.into_iter().flatten());
        Ok(left_out)
    }
}
