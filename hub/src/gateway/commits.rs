//! Stores the commits of an upstream Hub with their lists of files, and who may use them.

use super::download::FetchError;
use super::interest::Interest;
use super::pieces::Source;
use super::rules::Rules;
use super::upstream::{Upstream, is_gated, is_unknown_route, named_in};
use crate::accounts::AccountNames;
use crate::cache::cluster::store::Store;
use crate::http::credentials::UpstreamCredentials;
use crate::http::error::ApiError;
use crate::layout::origin::{CommitSource, Origin};
use crate::layout::paths::RepoLock;
use crate::layout::repo_id::{RepoId, is_commit};
use crate::layout::tree::RepoFile;
use hyper::StatusCode;
use serde_json::Value;
use std::sync::Arc;

pub(super) struct Commits {
    pub(super) store: Store,
    pub(super) rules: Rules,
    pub(super) accounts: Arc<dyn AccountNames>,
}

/// Runs a download if the cache lists its file. If the commit is removed, the error tells the caller to ask
/// for the revision again.
pub(super) async fn while_listed(
    store: &Store,
    source: &Source,
    download: impl Future<Output = Result<(), FetchError>>,
) -> Result<(), FetchError> {
    let repo = store.repo(&source.repo);
    let file = &source.file;
    if repo.lists(&file.commit, &file.path, file.etag()).await? {
        let end = download.await;
        if end.is_ok() || repo.lists(&file.commit, &file.path, file.etag()).await? {
            return end;
        }
    }
    let message = format!("{} was removed from the cache during the download; try again", repo.id);
    Err(ApiError::new(StatusCode::CONFLICT, message).into())
}

impl Commits {
    /// The commit of a revision and the description of its repository, if the rules and the token allow its
    /// download.
    pub(super) async fn describe(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        revision: &str,
    ) -> Result<(String, Value), ApiError> {
        let (commit, about) = upstream.describe(id, revision).await?;
        self.rules.check(id, &about, None)?;
        self.rules.check(&named_in(id, &about), &about, None)?;
        upstream.check_gate(id, &about).await?;
        Ok((commit, about))
    }

    /// Fails unless this gateway could download every file that the cache has of a commit. Returns the commit
    /// that the upstream Hub means by its name.
    pub(super) async fn check_present(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        commit: &str,
    ) -> Result<String, ApiError> {
        let repo = self.store.repo(id);
        let mut list = if repo.has_hub_list(commit).await? { repo.tree(commit).await? } else { None };
        let mut present: Vec<(String, String)> = Vec::new();
        if let Some(list) = &list {
            let blobs = repo.blobs().await?;
            let stored = list.files.iter().filter(|file| blobs.contains(file.etag()));
            present.extend(stored.map(|file| (file.path.clone(), file.etag().to_owned())));
        } else {
            let entries = repo.snapshot(commit).await?.into_iter().filter(|entry| entry.content.is_some());
            present.extend(entries.map(|entry| (entry.path, entry.etag.unwrap_or_default())));
        }
        // First, because the caller takes the refusal for a gated repository as a yes.
        present.iter().try_for_each(|(path, _)| self.rules.check_file(path))?;
        let (found, about) = self.describe(upstream, id, commit).await?;
        let list = match list.take() {
            Some(list) => list,
            None => Arc::new(upstream.tree(id, &found, about).await?),
        };
        let mut largest: Option<&RepoFile> = None;
        for (path, etag) in &present {
            let file = list.file(path).filter(|file| file.etag() == etag);
            let unlisted =
                || ApiError::new(StatusCode::NOT_FOUND, format!("{} has no such {path}", upstream.host()));
            largest = largest.into_iter().chain([file.ok_or_else(unlisted)?]).max_by_key(|file| file.size);
        }
        // A Hub may still describe a repository whose content it has blocked.
        if let Some(file) = largest {
            upstream.probe(id, &found, &file.path).await?;
        }
        Ok(found)
    }

    /// Describes a repository for a user. They lose their access here if the upstream Hub knows them and says no.
    async fn describe_for(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        revision: &str,
        uid: u32,
    ) -> Result<(String, Value), ApiError> {
        let described = match upstream.check_access(id).await {
            Ok(()) => self.describe(upstream, id, revision).await,
            // Only those with access get the description of a private repository.
            Err(unknown) if is_unknown_route(&unknown) => match self.describe(upstream, id, revision).await {
                Ok((_, about)) if is_gated(&about) => {
                    let message = format!("{} does not tell who may use {id}", upstream.host());
                    Err(ApiError::new(StatusCode::FORBIDDEN, message))
                }
                described => described,
            },
            Err(error) => Err(error),
        };
        // Other errors have other reasons, such as a token that has expired.
        if described.as_ref().is_err_and(ApiError::is_final) {
            self.store.revoke(id, uid, &self.accounts).await?;
        }
        described
    }

    /// Stores the commit that a revision means, with its list of files. From then on, a user with their own
    /// token may use the repository.
    pub(super) async fn store_commit(
        &self,
        upstream: &Upstream,
        asked: &RepoId,
        revision: &str,
        credentials: Option<UpstreamCredentials>,
        interest: &Interest,
    ) -> Result<String, ApiError> {
        let mut id = self.store.stored_name(asked).await?;
        if let Some(commit) = self.uploaded(&id, revision).await? {
            return Ok(commit);
        }
        let upstream = credentials
            .as_ref()
            .map_or_else(|| upstream.clone(), |credentials| upstream.with_token(&credentials.token));
        let (commit, about) = match &credentials {
            Some(credentials) => self.describe_for(&upstream, &id, revision, credentials.uid).await?,
            None => self.describe(&upstream, &id, revision).await?,
        };
        // What is here stays where it is.
        if self.store.find(&id.directory()).await?.is_none() {
            let named = self.store.stored_name(&named_in(&id, &about)).await?;
            self.store.repo(&named).add_alias(&id).await?;
            id = named;
            if let Some(commit) = self.uploaded(&id, revision).await? {
                return Ok(commit);
            }
        }
        let id = &id;
        let store = if credentials.is_some() { self.store.for_one_task() } else { self.store.clone() };
        if let Some(credentials) = &credentials {
            store.admit(id, credentials.uid).await?;
        }
        // Everybody gets the description of a gated repository, so a gateway can check that before eviction.
        let is_private = about["private"] == true || !is_gated(&about);
        let owner = credentials.as_ref().map(|credentials| credentials.uid).filter(|_| is_private);
        // A long list takes longer than any client waits, and cannot be continued. Their next attempt finds
        // it.
        let _to_the_end = interest.show();
        let repo = store.repo(id);
        let list = if repo.has_hub_list(&commit).await? {
            None
        } else {
            Some(upstream.tree(id, &commit, about).await?)
        };
        let lock = repo.lock(RepoLock::Commit).await?;
        // Somebody may have uploaded a commit meanwhile.
        if let Some(commit) = self.uploaded(id, revision).await? {
            return Ok(commit);
        }
        if let Some(list) = list {
            // What a user's token has shown only goes into the directory that was closed for it.
            if credentials.is_none() {
                store.ensure_repo(id).await?;
            }
            let source = CommitSource::Upstream { url: upstream.url() };
            repo.put_hub_list(&lock, &commit, &list, &Origin::new(source, owner, store.now())).await?;
        } else if repo.commit(&commit).await?.is_none() {
            return Err(ApiError::busy(format!("{id} was removed meanwhile; try again")));
        }
        if !is_commit(revision) {
            repo.follow_upstream(&lock, revision, &commit).await?;
        }
        Ok(commit)
    }

    /// The commit of a revision if the repository was uploaded to this cluster. Another one of the same name
    /// elsewhere does not matter then.
    async fn uploaded(&self, id: &RepoId, revision: &str) -> Result<Option<String>, ApiError> {
        let Some(repo) = self.store.held(id).await? else { return Ok(None) };
        let wanted = repo.commit(revision).await?;
        let main = repo.commit("main").await?.filter(|main| wanted.as_ref() != Some(main));
        for commit in [wanted.clone(), main].into_iter().flatten() {
            if repo.tree(&commit).await?.is_some_and(|tree| tree.is_local()) {
                return wanted.map(Some).ok_or_else(|| ApiError::no_revision(id, revision));
            }
        }
        Ok(None)
    }
}
