//! Finds out which files a commit has. If they are too many for a list, the upstream Hub is asked about each.

use super::{FileLoader, LoadError};
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::message::UpstreamQuery;
use crate::gateway::upstream::repos::file_of;
use crate::gateway::{Asker, Lookup};
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::threads::compute;
use hfcache_layout::paths::RepoLock;
use hfcache_layout::tree::{RepoFile, Tree};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

impl FileLoader {
    /// The file at a path of a commit, and whether that commit was made in a cluster.
    pub(super) async fn listed_file(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        asker: &Asker,
    ) -> Result<(RepoFile, bool), LoadError> {
        if repo.tree(commit).await?.is_none() && repo.is_nonexistent(commit, path).await? {
            return Err(LoadError::NoSuchFile);
        }
        if !self.is_unlisted(repo, commit).await? {
            let tree = self.complete_tree(asker, repo, commit).await?.map_err(|_| LoadError::Unknown)?;
            return Ok((tree.file(path).ok_or(LoadError::NoSuchFile)?.clone(), tree.is_local()));
        }
        let query =
            UpstreamQuery::File { repo: repo.id.directory(), commit: commit.into(), path: path.into() };
        let entry = match self.ask_about_commit(asker, repo, query).await {
            Ok(Value::Null) => return Err(LoadError::NoSuchFile),
            Err(error) if error.cause == Cause::NoFile => return Err(LoadError::NoSuchFile),
            entry => entry.map_err(LoadError::Unanswered)?,
        };
        match file_of(&entry, &entry["path"], &entry["oid"], &entry["lfs"]["oid"]) {
            Some(file) if file.path == path => Ok((file, false)),
            _ => Err(Error::new(Kind::Protocol, "a gateway has described another file").into()),
        }
    }

    /// If the file at this path is absent and has no hash, asks for that. With a list, all files of the commit get
    /// theirs.
    pub(super) async fn learn_hashes(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        asker: &Asker,
    ) -> Result<(), LoadError> {
        let (store, id) = (&self.store, &repo.id);
        if !store.find(&id.file_path(commit, path)).await?.is_some_and(|file| file.is_absent()) {
            return Ok(());
        }
        let files: Vec<RepoFile> = match self.complete_tree(asker, repo, commit).await? {
            Ok(tree) => tree.files.clone(),
            Err(Some(error)) if !self.is_unlisted(repo, commit).await? || error.cause.is_transient() => {
                return Err(LoadError::Unanswered(error));
            }
            Err(_) => vec![self.listed_file(repo, commit, path, asker).await?.0],
        };
        let _lock = store.repo(id).lock(RepoLock::Commit).await?;
        for file in &files {
            store.absence().give_hash(id, commit, file).await?;
        }
        Ok(())
    }

    /// The complete list of files. Older clients do not store it, but a gateway can. Without a list, the inner
    /// error says why no gateway has got it.
    pub async fn complete_tree(
        &self,
        asker: &Asker,
        repo: &ExistingRepo,
        commit: &str,
    ) -> Result<Result<Arc<Tree>, Option<DownloadError>>> {
        if let Some(tree) = repo.tree(commit).await? {
            return Ok(Ok(tree));
        }
        let Some(gateways) = self.gateways().await else { return Ok(Err(None)) };
        // While the upstream Hub is away, the files that are here must load without it.
        let lookup = Lookup { is_optional: gateways.upstream_failure().is_some(), needs_list: true };
        match gateways.resolve(asker, &repo.id, commit, lookup).await {
            Ok(_) => Ok(repo.tree(commit).await?.ok_or(None)),
            Err(error) => Ok(Err(Some(error))),
        }
    }

    /// Whether gateways answer for the files of this commit.
    pub async fn is_unlisted(&self, repo: &ExistingRepo, commit: &str) -> Result<bool> {
        Ok(repo.is_unlisted_download(commit).await? && self.gateways().await.is_some())
    }

    /// A commit never changes, so any earlier answer will do. That is `null` if the Hub had no such path.
    pub async fn ask_about_commit(
        &self,
        asker: &Asker,
        repo: &ExistingRepo,
        query: UpstreamQuery,
    ) -> Result<Value, DownloadError> {
        let no_gateway = || DownloadError::new(Cause::NoRepo, "the cluster has no gateway");
        let gateways = self.gateways().await.ok_or_else(no_gateway)?;
        if !self.is_hub_reachable().await
            && let Some(answer) = self.stored_answer(repo, &query).await
        {
            return Ok(answer);
        }
        match gateways.pass_on(asker, query.clone(), Duration::MAX).await {
            Err(error) if error.cause.is_transient() => self.stored_answer(repo, &query).await.ok_or(error),
            answer => answer,
        }
    }

    /// What the Hub has answered before, if a gateway has stored that.
    pub async fn stored_answer(&self, repo: &ExistingRepo, query: &UpstreamQuery) -> Option<Value> {
        let (_, commit) = query.commit()?;
        let json = repo.stored_answer(commit, &query.key()).await.ok()??;
        compute(move || serde_json::from_slice(&json).ok()).await.ok()?
    }
}
