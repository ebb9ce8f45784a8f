//! Clients whose cache is the mount. If the file that they ask about is in its snapshot when they get the
//! answer, they use it, and neither lock nor download anything. In a managed cache they cannot write, so
//! everything that they would write is there, too.

use super::Hub;
use super::files::Located;
use super::notices::Awaited;
use super::waiting::Wait;
use crate::cache::cluster::ExistingRepo;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::message::WantedFile;
use crate::gateway::retry::Retry;
use crate::gateway::updates::Update;
use crate::http::connection::RequestContext;
use crate::http::error::{ApiError, NO_ENTRY};
use crate::http::response::{ApiResult, HubBody, text, warn};
use crate::layout::paths::split_last;
use crate::layout::repo_id::{RepoId, is_commit};
use futures::FutureExt;
use hfcache_base::Result;
use hfcache_base::access::is_private;
use hyper::header::ACCEPT_ENCODING;
use hyper::{Method, Response};
use std::sync::Arc;

/// How often a branch may move while one request waits.
const MOVES_MAX: usize = 3;
/// Most marks of absent files in a directory. Everybody can cause them.
const MARKS_MAX: u64 = 200;
/// Most links for other spellings of names, counted together with the repositories.
const NAMES_MAX: u64 = 200_000;

impl Hub {
    /// Answers HEAD when the file is in the cache.
    pub(super) async fn mounted_head(
        &self,
        context: RequestContext<'_>,
        id: RepoId,
        revision: &str,
        path: &str,
    ) -> ApiResult {
        let wait = Wait::new(self, context, &id);
        let awaited =
            Awaited { hub: self, context, repo: &id, revision, path, fault: Arc::clone(&wait.fault) };
        let answered = wait.run(|wait| self.try_head(context, &id, revision, path, &mut wait.retry).boxed());
        tokio::select! {
            biased;
            answered = answered => answered,
            Some(redirect) = awaited.redirect().boxed() => Ok(redirect),
        }
    }

    async fn try_head(
        &self,
        context: RequestContext<'_>,
        id: &RepoId,
        revision: &str,
        path: &str,
        retry: &mut Retry,
    ) -> ApiResult {
        // Downloads need the true size. Who accepts compression, like `has_file` of transformers, only asks
        // if the file exists.
        let is_read_only = context.head.method == Method::HEAD
            && text(context.head, ACCEPT_ENCODING).is_some_and(|codings| codings.contains("gzip"));
        let mut moves = 0;
        loop {
            let (repo, commit) = self.try_revision(context, id, revision).await?;
            self.record_asker(context, &repo, &commit).await;
            match self.locate(&repo, &commit, path, context).await {
                Ok(Located::Upstream(relay)) if !is_read_only && moves <= MOVES_MAX => {
                    let demand = self.demands.add(&relay).await?;
                    self.demands.runs.begin(&relay).await?;
                    self.demands.runs.note(relay.wanted.requester.uid, &repo.id, &commit, path);
                    let copying = demand.copy(&relay.wanted.file);
                    match relay.gateways.store(&relay.wanted, retry).await {
                        Ok(()) => copying.catch_up(&self.options.clock).await,
                        // The cache or the upstream Hub has lost the commit, so the revision is looked up again.
                        Err(error) if error.cause == Cause::CommitRemoved => {}
                        Err(error)
                            if error.cause == Cause::NoRevision && commit != revision && moves == 0 => {}
                        Err(error) => return Err(self.not_stored(context, &repo, &relay.wanted.file, error)),
                    }
                    moves += 1;
                }
                Ok(Located::Upstream(_)) if !is_read_only => {
                    return Err(ApiError::not_held(&repo.id, path, false).shown());
                }
                Ok(located) => {
                    if !is_read_only && moves == 0 {
                        self.demands.renew(&repo.id, &commit, path);
                        self.demands.runs.note(Self::asker(context).requester.uid, &repo.id, &commit, path);
                    }
                    let mut response = self.send(&repo, &commit, path, located, context).await?;
                    self.warn_if_behind(&repo, revision, &mut response).await;
                    return Ok(response);
                }
                Err(error) if error.code == Some(NO_ENTRY) => {
                    let marked = self.store.files.unless_outage(self.mark_absent(&repo, &commit, path));
                    log(marked.await.unwrap_or(Ok(())));
                    // With the commit, clients would try to write the mark themselves, and print an error.
                    return Err(ApiError { commit: None, ..error });
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// What to tell a job about a file that has not arrived.
    fn not_stored(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        file: &WantedFile,
        error: DownloadError,
    ) -> ApiError {
        // Its code keeps programs from going on with defaults instead of a small file.
        let missing = ApiError::not_held(&repo.id, &file.path, file.sha256.is_some());
        if error.cause.is_transient() || error.cause.is_wrong_set_up() {
            self.record_wanted(context.user, &repo.id, &file.commit, Some(&file.path));
            return ApiError { code: missing.code, ..error.into() };
        }
        // Other errors would make clients wait for half a minute, and then take the file for optional.
        let told: ApiError =
            if error.cause.is_hidden() { error.into() } else { missing.because(&error.message) };
        told.shown()
    }

    /// Tells a job that it does not get the newest commit.
    pub(super) async fn warn_if_behind(
        &self,
        repo: &ExistingRepo,
        revision: &str,
        response: &mut Response<HubBody>,
    ) {
        if !is_commit(revision)
            && !self.store.files.is_in_outage()
            && let Ok(Some(reason)) = repo.behind(revision).await
        {
            warn(response, &format!("behind-{}", repo.id), &reason);
        }
    }

    /// Spares later jobs the question, and tells those without a network.
    async fn mark_absent(&self, repo: &ExistingRepo, commit: &str, path: &str) -> Result<()> {
        let Some(tree) = repo.tree(commit).await? else {
            return Ok(());
        };
        let mark = format!("{}/{path}", repo.id.absent_path(commit));
        let is_dir =
            |dir: &str| dir.is_empty() || tree.files.iter().any(|file| split_last(&file.path).0 == dir);
        // The size of a directory is the number of its entries.
        let marks = self.store.find(split_last(&mark).0).await?.map_or(0, |dir| dir.size);
        if marks < MARKS_MAX && is_dir(split_last(path).0) && !is_dir(path) {
            self.store.repo(&repo.id).io.mark(&mark).await?;
        }
        Ok(())
    }

    /// Clients write the commit to `refs/REVISION` unless it is there, however they have spelled the
    /// revision.
    pub(super) async fn prepare_mount(
        &self,
        repo: &ExistingRepo,
        name: &RepoId,
        revision: &str,
        commit: &str,
    ) {
        let prepare = async {
            repo.make_locks_dir(name).await?;
            // Clients look for the name as they have spelled it.
            if *name != repo.id && self.store.dir("").await?.size < NAMES_MAX {
                self.store.repo(&repo.id).add_alias(name).await?;
            }
            let cluster = self.store.repo(&repo.id);
            let path = repo.id.ref_path(revision);
            if is_commit(revision) || cluster.io.stat(&path).await?.is_some() {
                return Ok(());
            }
            match revision.strip_prefix("refs/").and_then(|rest| rest.split_once('/')) {
                // As a link, it moves with the branch.
                Some((_, short)) => {
                    let target = format!("{}{short}", "../".repeat(revision.matches('/').count()));
                    cluster.io.symlink(&path, &target).await.map(drop)
                }
                None => cluster.set_ref(revision, commit).await,
            }
        };
        log(prepare.await);
    }

    /// Lets a gateway check a branch and fetch what its new commit lacks, and waits a little for that.
    /// Returns whether there was anything to do.
    pub(super) async fn update(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        branch: &str,
        is_old: bool,
    ) -> Result<bool, ApiError> {
        if self.store.files.is_in_outage() || !is_old && repo.pending(branch).await?.is_none() {
            return Ok(false);
        }
        let Some(gateways) = self.gateways().await else { return Ok(false) };
        let mut asker = Self::asker(context);
        asker.requester.is_background = true;
        let update = Update {
            gateways: Arc::clone(gateways),
            repo: self.store.repo(&repo.id),
            branch: branch.to_owned(),
            is_old,
            asker,
            is_private: is_private(repo.dir()),
            timeout: self.options.timeout,
        };
        self.store.files.unless_outage(self.updates.wait_for(update)).await;
        Ok(true)
    }
}

/// Nodes that may not change the cache do without. Most clients do not mind.
fn log(prepared: Result<()>) {
    if let Err(error) = prepared {
        tracing::debug!(%error, "prepare the cache for a client of the mount");
    }
}
