//! Clients whose cache is the mount. If the file that they ask about is in its snapshot when they get the
//! answer, they use it, and neither lock nor download anything. In a managed cache they cannot write, so
//! everything that they would write is there, too.
//!
//! With `cache_dir` or `local_dir`, a job sends the same requests, but stores its files itself. So if a file takes long
//! or does not fit, the answer comes early, and a job whose cache is a view waits there.
//!
//! A file that cannot come is described in the same way, and only its download fails. `file_exists` sends the same
//! request, and would take the error for a missing file.

use super::asker;
use super::files::{FileSender, describe_whole};
use super::notices::Awaited;
use super::resolve::Revisions;
use super::waiting::Waits;
use futures::FutureExt;
use hfcache_base::Result;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_gateway::gateway::error::{Cause, DownloadError};
use hfcache_gateway::gateway::message::WantedFile;
use hfcache_gateway::gateway::retry::{Retry, WAIT_BESIDE_WEIGHTS};
use hfcache_gateway::http::client::{HubClient, Version};
use hfcache_gateway::http::connection::{Connection, RequestContext};
use hfcache_gateway::http::error::{ApiError, NO_ENTRY, NO_REPO};
use hfcache_gateway::http::mounted::Mounted;
use hfcache_gateway::http::response::{ApiResult, HubBody, text, warn};
use hfcache_gateway::http::route::UrlQuery;
use hfcache_gateway::load::{Consumer, FileLocation, LoadError};
use hfcache_layout::branch::MAIN;
use hfcache_layout::paths::split_last;
use hfcache_layout::repo_id::{RepoId, is_commit, split_path};
use hyper::header::ACCEPT_ENCODING;
use hyper::{Method, Response};
use std::sync::Arc;

/// How often a branch may move while one request waits.
const MOVES_MAX: usize = 3;
/// Most marks of nonexistent files in a directory. Everybody can cause them.
const MARKS_MAX: u64 = 200;
/// The file that transformers 4 with `peft` looks for in the default branch, whichever revision it loads.
const ADAPTER_CONFIG: &str = "adapter_config.json";
/// Earlier versions of `huggingface_hub` have their locks elsewhere.
const LOCKS_SINCE: Version = (0, 20);

pub(super) struct MountClients {
    pub(super) store: Store,
    pub(super) revisions: Arc<Revisions>,
    pub(super) files: Arc<FileSender>,
    pub(super) waits: Arc<Waits>,
}

impl MountClients {
    /// Answers HEAD when the file is in the cache.
    pub(super) async fn head(
        &self,
        context: RequestContext<'_>,
        id: RepoId,
        revision: &str,
        path: &str,
    ) -> ApiResult {
        let wait = self.waits.begin(context, &id);
        let awaited = Awaited {
            revisions: &self.revisions,
            context,
            repo: &id,
            revision,
            path,
            fault: Arc::clone(&wait.fault),
        };
        let answered = wait.run(|wait| self.try_head(context, &id, revision, path, &mut wait.retry).boxed());
        tokio::select! {
            biased;
            answered = answered => match answered {
                Err(error) if error.code == Some(NO_REPO) => self.despite(&awaited, &error).boxed().await.ok_or(error),
                answered => answered,
            },
            Some(redirect) = awaited.redirect().boxed() => Ok(redirect),
            Some(early) = self.once_it_flows(&awaited).boxed() => Ok(early),
        }
    }

    async fn once_it_flows(&self, awaited: &Awaited<'_>) -> Option<Response<HubBody>> {
        let notice = awaited.flow().await;
        let mut response = self.answer_early(awaited, None).await?;
        notice.add_to(&mut response, awaited.repo);
        Some(response)
    }

    async fn despite(&self, awaited: &Awaited<'_>, failure: &ApiError) -> Option<Response<HubBody>> {
        let has_waited = awaited.fault.lock().as_ref().is_some_and(|(_, last, _)| last.is_transient());
        let fault = has_waited.then(|| failure.clone().caused_by(Cause::UpstreamDown).into());
        self.answer_early(awaited, fault).await
    }

    /// Describes a file that is not in the cache. `None` unless the client is certain to cope with that. `fault` is one
    /// whose end it has waited for in vain.
    async fn answer_early(
        &self,
        awaited: &Awaited<'_>,
        fault: Option<DownloadError>,
    ) -> Option<Response<HubBody>> {
        let Awaited { context, repo: name, revision, path, .. } = *awaited;
        let (uid, process) = (context.user?.uid, Connection::of(context.head).process?);
        let programs = &self.store.files.memory.open.programs;
        if HubClient::of(context.head).python < Some(LOCKS_SINCE) || !programs.can_wait_at_lock(process).await
        {
            return None;
        }
        let (repo, commit) = self.revisions.try_revision(context, name, revision).await.ok()?;
        let loader = &self.files.loader;
        let mut response = match loader.locate(&repo, &commit, path, &asker(context)).await {
            Ok(FileLocation::Upstream(relay)) if relay.wanted.file.size <= self.files.plain_max => {
                loader.promise(&repo.id, uid, &relay.wanted.file, fault).await;
                self.files.send(&repo, &commit, path, FileLocation::Upstream(relay), context).await.ok()?
            }
            Err(LoadError::NoSource(file)) => {
                loader.promise(&repo.id, uid, &WantedFile::new(&repo.id, &commit, &file), None).await;
                describe_whole(&commit, &file, context.head)
            }
            _ => return None,
        };
        warn_if_behind(&repo, revision, &mut response).await;
        Some(response)
    }

    /// `@huggingface/hub` asks about a file in this way before it looks for it in its cache. If it had to download
    /// the file then, it would fail to replace the published link.
    pub(super) async fn before_paths_info(
        &self,
        context: RequestContext<'_>,
        id: &RepoId,
        revision: &str,
        query: &UrlQuery,
    ) -> Result<(), ApiError> {
        let RequestContext { user, head } = context;
        let is_other = HubClient::of(head).is_hub_library();
        let is_download = Mounted::of(head).is_some() && !is_other && query.is_set("expand");
        let paths: Vec<_> = query.all("paths").take(2).collect();
        let ([path], true) = (paths.as_slice(), is_download) else { return Ok(()) };
        if split_path(path).is_none() {
            return Ok(());
        }
        let mut head = head.clone();
        head.method = Method::HEAD;
        head.headers.remove(ACCEPT_ENCODING);
        match self.head(RequestContext { user, head: &head }, id.clone(), revision, path).await {
            Err(error) if error.code != Some(NO_ENTRY) => Err(error),
            _ => Ok(()),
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
        let (loader, asker) = (&self.files.loader, &asker(context));
        let mut moves = 0;
        loop {
            let (repo, commit) = if revision == MAIN && path == ADAPTER_CONFIG {
                self.revisions.try_optional_main(context, id, retry).await?
            } else {
                self.revisions.try_revision(context, id, revision).await?
            };
            self.files.record_asker(context, &repo, &commit).await;
            let located = if is_read_only {
                loader.locate(&repo, &commit, path, asker).await
            } else {
                loader.get(&repo, &commit, path, asker, Consumer::Client, retry).await
            };
            // If the cache or the upstream Hub has lost the commit, the revision is looked up again.
            let has_moved = |cause| {
                cause == Cause::CommitRemoved
                    || cause == Cause::NoRevision && commit != revision && moves == 0
            };
            match located {
                Ok(located) => {
                    let mut response = self.files.send(&repo, &commit, path, located, context).await?;
                    warn_if_behind(&repo, revision, &mut response).await;
                    return Ok(response);
                }
                Err(LoadError::NotStored(error)) if has_moved(error.cause) && moves < MOVES_MAX => moves += 1,
                Err(LoadError::NoSuchFile) => {
                    let marked = self.store.files.unless_outage(self.mark_nonexistent(&repo, &commit, path));
                    // Nodes that may not change the cache do without.
                    if let Some(Err(error)) = marked.await {
                        tracing::debug!(%error, "mark a file as nonexistent");
                    }
                    // With the commit, clients would try to write the mark themselves, and print an error.
                    return Err(ApiError::no_entry(&repo.id, path));
                }
                Err(error) => {
                    if matches!(&error, LoadError::NotStored(error) if error.cause.is_transient())
                        && repo.is_beside_weights(&commit, path).await?
                    {
                        retry.shorten(WAIT_BESIDE_WEIGHTS);
                    }
                    return Err(self.files.refusal(context, &repo.id, &commit, path, error));
                }
            }
        }
    }

    /// Spares later jobs the question, and tells those without a network.
    async fn mark_nonexistent(&self, repo: &ExistingRepo, commit: &str, path: &str) -> Result<()> {
        let Some(tree) = repo.tree(commit).await? else {
            return Ok(());
        };
        let mark = format!("{}/{path}", repo.id.no_exist_path(commit));
        let is_dir =
            |dir: &str| dir.is_empty() || tree.files.iter().any(|file| split_last(&file.path).0 == dir);
        // The size of a directory is the number of its entries.
        let marks = self.store.find(split_last(&mark).0).await?.map_or(0, |dir| dir.size);
        if marks < MARKS_MAX && is_dir(split_last(path).0) && !is_dir(path) {
            self.store.repo(&repo.id).io.mark(&mark).await?;
        }
        Ok(())
    }
}

/// Tells a job that it does not get the newest commit.
pub(super) async fn warn_if_behind(repo: &ExistingRepo, revision: &str, response: &mut Response<HubBody>) {
    if !is_commit(revision)
        && !repo.store.files.is_in_outage()
        && let Ok(Some(reason)) = repo.branches().behind(revision).await
    {
        warn(response, &format!("behind-{}", repo.id), &reason);
    }
}
