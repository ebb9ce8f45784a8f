//! From the names in a request to a repository and a commit. A gateway finds out what is not in the cache,
//! and checks branches again after some time.

use super::waiting::Wait;
use super::{DEFAULT_BRANCH, Hub};
use crate::cache::cluster::{ExistingRepo, is_only_rule};
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::{GatewayClient, Lookup};
use crate::http::connection::RequestContext;
use crate::http::error::ApiError;
use crate::http::mounted::Mounted;
use crate::layout::repo_id::RepoId;
use crate::layout::tree::Tree;
use futures::FutureExt;
use hfcache_base::access::User;
use hfcache_base::meta::Timestamp;
use std::sync::Arc;

impl Hub {
    /// A repository that this user may read.
    pub(super) async fn repo(
        &self,
        context: RequestContext<'_>,
        id: RepoId,
    ) -> Result<ExistingRepo, ApiError> {
        Wait::new(self, context, &id).run(|_| self.try_repo(context, &id).boxed()).await
    }

    async fn try_repo(&self, context: RequestContext<'_>, name: &RepoId) -> Result<ExistingRepo, ApiError> {
        let id = self.store.stored_name(name).await?;
        self.check_in(context, &id, DEFAULT_BRANCH).await?;
        if let Some(found) = self.existing_repo(context.user, &id).await? {
            return Ok(found);
        }
        self.resolve(context, &id, DEFAULT_BRANCH, false).await?;
        self.existing_repo(context.user, &id).await?.ok_or_else(|| ApiError::no_repo(&id))
    }

    async fn existing_repo(
        &self,
        user: Option<&User>,
        id: &RepoId,
    ) -> Result<Option<ExistingRepo>, ApiError> {
        Ok(self.store.as_user(user).existing(id).await?)
    }

    pub(super) async fn existing_revision(
        &self,
        user: Option<&User>,
        id: &RepoId,
        revision: &str,
    ) -> Result<Option<(ExistingRepo, String)>, ApiError> {
        let Some(repo) = self.existing_repo(user, id).await? else { return Ok(None) };
        Ok(repo.commit(revision).await?.map(|commit| (repo, commit)))
    }

    /// A repository, and the commit that a revision means.
    pub(super) async fn revision(
        &self,
        context: RequestContext<'_>,
        name: RepoId,
        revision: &str,
    ) -> Result<(ExistingRepo, String), ApiError> {
        Wait::new(self, context, &name).run(|_| self.try_revision(context, &name, revision).boxed()).await
    }

    /// Like [`Hub::revision`], but does not wait for the end of a fault.
    pub(super) async fn try_revision(
        &self,
        context: RequestContext<'_>,
        name: &RepoId,
        revision: &str,
    ) -> Result<(ExistingRepo, String), ApiError> {
        let (repo, commit) = self.find_revision(context, name, revision).await?;
        if self.protect(&repo, &commit).await? {
            return Ok((repo, commit));
        }
        // A commit that is stored again counts as used.
        Box::pin(self.find_revision(context, name, revision)).await
    }

    async fn find_revision(
        &self,
        context: RequestContext<'_>,
        name: &RepoId,
        revision: &str,
    ) -> Result<(ExistingRepo, String), ApiError> {
        let id = self.store.stored_name(name).await?;
        self.check_in(context, &id, revision).await?;
        let is_mounted = Mounted::of(context.head).is_some();
        let again = async || {
            self.existing_revision(context.user, &id, revision)
                .await?
                .ok_or_else(|| ApiError::no_revision(&id, revision))
        };
        let mut is_confirmed = true;
        let (repo, commit) = match self.existing_revision(context.user, &id, revision).await? {
            None => {
                self.resolve(context, &id, revision, false).await?;
                again().await?
            }
            Some(held) => {
                let is_old = self.is_old(held.0.branch_time(revision).await?);
                // Better an older commit than none.
                let is_renewed = if is_mounted {
                    self.update(context, &held.0, revision, is_old).await?
                } else {
                    is_old && self.resolve(context, &id, revision, true).await.is_ok()
                };
                is_confirmed = is_renewed || !is_old;
                if is_renewed { again().await? } else { held }
            }
        };
        if is_mounted {
            self.store.files.unless_outage(self.prepare_mount(&repo, name, revision, &commit)).await;
            return Ok((repo, commit));
        }
        // These clients have caches of their own, and can get what the newer commit still lacks, unless the
        // upstream Hub is away, or has closed or deleted the repository since.
        match repo.pending(revision).await? {
            Some((_, newer)) if is_confirmed && self.is_upstream_reachable().await => Ok((repo, newer)),
            _ => Ok((repo, commit)),
        }
    }

    /// Lets a gateway store the commit of a revision. Records it if that is not possible.
    async fn resolve(
        &self,
        context: RequestContext<'_>,
        id: &RepoId,
        revision: &str,
        is_held: bool,
    ) -> Result<(), ApiError> {
        let error = match self.gateways().await {
            Some(gateways) => {
                let lookup = Lookup { is_optional: is_held, needs_list: false };
                match gateways.resolve(&Self::asker(context), id, revision, lookup).await {
                    Ok(_) => {
                        context
                            .credentials()
                            .iter()
                            .for_each(|user| self.checked_in.add(&id.directory(), user.uid));
                        return Ok(());
                    }
                    Err(error) if error.cause.is_cut_off() => error.into(),
                    Err(error) => return Err(error.into()),
                }
            }
            None => self.missing(context.user, id, revision).await?.recorded(),
        };
        if !is_held {
            self.record_request(context, id, revision);
        }
        Err(error)
    }

    async fn missing(&self, user: Option<&User>, id: &RepoId, revision: &str) -> Result<ApiError, ApiError> {
        Ok(match self.existing_repo(user, id).await? {
            Some(repo) if !is_only_rule(repo.dir()) => ApiError::no_revision(id, revision),
            _ => ApiError::no_repo(id),
        })
    }

    /// What a revision would mean, if a gateway has to find that out. Changes nothing.
    pub(super) async fn preview(
        &self,
        context: RequestContext<'_>,
        id: &RepoId,
        revision: &str,
    ) -> Result<(String, Arc<Tree>), ApiError> {
        let id = &self.store.stored_name(id).await?;
        let mut held = None;
        let mut is_unlisted = false;
        // The upstream Hub may admit somebody who has no access here yet.
        if let Ok(Some((repo, commit))) = self.existing_revision(context.user, id, revision).await {
            match repo.tree(&commit).await? {
                Some(tree) if tree.is_local() || repo.pins().await?.hold(revision) => {
                    return Ok((commit, tree));
                }
                Some(tree) => held = Some((commit, tree)),
                None => is_unlisted = true,
            }
        }
        let Some(gateways) = self.gateways().await else {
            return match held {
                Some(held) => Ok(held),
                None if is_unlisted => Err(ApiError::unlisted(id, true)),
                None => Err(self.missing(context.user, id, revision).await?),
            };
        };
        let found = gateways.preview(&Self::asker(context), id, revision).await;
        found.map(|(commit, tree)| (commit, Arc::new(tree))).or_else(|error| held.ok_or(error.into()))
    }

    /// The complete list of files. Older clients do not store it, but a gateway can. Without a list, the inner
    /// error says why no gateway has got it.
    pub(super) async fn complete_tree(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        commit: &str,
    ) -> Result<Result<Arc<Tree>, Option<DownloadError>>, ApiError> {
        if let Some(tree) = repo.tree(commit).await? {
            return Ok(Ok(tree));
        }
        let Some(gateways) = self.gateways().await else { return Ok(Err(None)) };
        // While the upstream Hub is away, the files that are here must load without it.
        let lookup = Lookup { is_optional: gateways.upstream_failure().is_some(), needs_list: true };
        match gateways.resolve(&Self::asker(context), &repo.id, commit, lookup).await {
            Ok(_) => Ok(repo.tree(commit).await?.ok_or(None)),
            Err(error) => Ok(Err(Some(error))),
        }
    }

    /// The files of a commit that a gateway has stored without its list. It waits while that arrives. `None`
    /// if it is too long.
    pub(super) async fn long_tree(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        commit: &str,
    ) -> Result<Option<Arc<Tree>>, ApiError> {
        Wait::new(self, context, &repo.id).run(|_| self.try_long_tree(context, repo, commit).boxed()).await
    }

    async fn try_long_tree(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        commit: &str,
    ) -> Result<Option<Arc<Tree>>, ApiError> {
        match self.complete_tree(context, repo, commit).await? {
            Err(Some(error)) if error.cause != Cause::TooManyFiles => Err(error.into()),
            tree => Ok(tree.ok()),
        }
    }

    fn is_old(&self, branch: Option<Timestamp>) -> bool {
        let now = self.options.clock.wall();
        branch.is_some_and(|checked| now.0.saturating_sub(checked.0) > self.options.recheck.as_nanos() as i64)
    }

    /// `None` if the cluster has no gateway, so that waiting is of no use.
    pub(super) async fn gateways(&self) -> Option<&Arc<GatewayClient>> {
        let gateways = self.options.gateways.as_ref()?;
        gateways.exist().await.then_some(gateways)
    }

    /// Whether a download could start now, as far as this node knows.
    pub(super) async fn is_upstream_reachable(&self) -> bool {
        let Some(gateways) = &self.options.gateways else { return false };
        !self.store.files.is_in_outage() && gateways.upstream_failure().is_none() && gateways.any().await
    }
}
