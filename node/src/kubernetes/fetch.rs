//! Downloads and warms the content of volumes. That may take hours, so it goes on in the background while somebody keeps asking.

use super::local::{LocalNode, blocking};
use super::rules::Permissions;
use super::source::{TreePath, failed};
use crate::client::endpoint::{EndpointRefusal, HubEndpoint, select};
use crate::handlers::cache::changes::{Action, ChangeRepo};
use crate::handlers::cache::warm::{Warm, WarmProgress};
use crate::units::bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use hfcache_hub::{HUB, PlainCache, RepoAt, RepoId};
use indicatif::ProgressBar;
use parking_lot::Mutex;
use reqwest::StatusCode;
use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};
use tokio::task::AbortHandle;
use tonic::Status;

/// Work ends if nobody has asked for it this long. The kubelet asks at least every two minutes.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(600);

/// A commit whose folder is complete.
#[derive(Clone, Debug)]
pub struct FetchedCommit {
    /// As it is stored, which may be another name than was asked for.
    pub repo: RepoId,
    pub commit: String,
    is_private: bool,
}

impl FetchedCommit {
    pub fn folder(&self) -> TreePath {
        TreePath::in_cache(&self.repo.folder_path(&self.commit))
    }
}

struct Job<T> {
    result: Shared<BoxFuture<'static, Result<T, Status>>>,
    /// Hidden. It only holds the progress.
    bar: ProgressBar,
    task: AbortHandle,
    asked: Instant,
}

impl<T> Drop for Job<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Work in the background, once for all who ask with the same key.
struct Jobs<T>(Mutex<HashMap<String, Job<T>>>);

impl<T: Clone + Send + Sync + 'static> Jobs<T> {
    /// If the work takes longer than `patience`, the error tells how far it is.
    async fn wait<F>(
        &self,
        key: String,
        patience: Duration,
        start: impl FnOnce(ProgressBar) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let (result, bar) = {
            let mut all = self.0.lock();
            let job = all.entry(key.clone()).or_insert_with(|| {
                let bar = ProgressBar::hidden();
                let task = tokio::spawn(start(bar.clone()));
                let abort = task.abort_handle();
                let result = task.map(|ended| ended.map_err(failed)?);
                Job { result: result.boxed().shared(), bar, task: abort, asked: Instant::now() }
            });
            job.asked = Instant::now();
            (job.result.clone(), job.bar.clone())
        };
        let Ok(done) = tokio::time::timeout(patience, result).await else {
            // The kubelet would garble a percent sign.
            let share = bar.length().map(|all| format!(": {} of {}", bytes(bar.position()), bytes(all)));
            let share = share.unwrap_or_default();
            return Err(Status::aborted(format!("{}{share}; this goes on by itself", bar.message())));
        };
        self.0.lock().retain(|other, job| *other != key || !job.task.is_finished());
        done
    }

    fn forget_old(&self) {
        self.0.lock().retain(|_, job| job.asked.elapsed() < FORGOTTEN_AFTER);
    }
}

/// Calls return `ABORTED` while their work goes on.
pub struct Fetches {
    node: LocalNode,
    commits: Jobs<FetchedCommit>,
    copies: Jobs<()>,
}

impl Fetches {
    pub fn new(node: LocalNode) -> Self {
        Self { node, commits: Jobs(Mutex::default()), copies: Jobs(Mutex::default()) }
    }

    /// `token` is for the upstream Hub.
    pub async fn commit(
        &self,
        at: &RepoAt,
        permissions: &Permissions,
        token: Option<&String>,
        patience: Duration,
    ) -> Result<FetchedCommit, Status> {
        permissions.require_repo(&at.id, false)?;
        let token = token.filter(|_| permissions.has_private(&at.id)).map(|token| token.trim().to_owned());
        let key = format!("{at} {token:?}");
        let fetched =
            self.commits.wait(key, patience, |bar| fetch(self.node.clone(), at.clone(), token, bar)).await?;
        permissions.require_repo(&fetched.repo, fetched.is_private).map(|()| fetched)
    }

    /// Copies a directory to the disk of this machine. Without the copy, pods are only slower, so a failure is no error.
    pub async fn warm(&self, path: &TreePath, patience: Duration) -> Result<(), Status> {
        let node = self.node.clone();
        let paths = vec![path.below(&self.node.mount()?.there)];
        let warm = async move |bar: ProgressBar| {
            bar.set_message("copying to the disk of this machine");
            let request = Warm { files: Vec::new(), paths: paths.clone(), nodes: Vec::new(), user: None };
            let show = move |now| {
                if let Ok(WarmProgress { done, of }) = serde_json::from_value(now) {
                    bar.set_length(of);
                    bar.set_position(done);
                }
            };
            for error in
                node.ask_with(request, show).await.map_err(failed)?.into_iter().filter_map(|own| own.error)
            {
                tracing::warn!(?paths, error, "the volume is not warm");
            }
            Ok(())
        };
        self.copies.wait(path.to_string(), patience, warm).await
    }

    /// Call this from time to time.
    pub fn forget_old(&self) {
        self.commits.forget_old();
        self.copies.forget_old();
    }
}

async fn fetch(
    node: LocalNode,
    at: RepoAt,
    token: Option<String>,
    bar: ProgressBar,
) -> Result<FetchedCommit, Status> {
    let cache = PlainCache::new(node.mount()?.here.join(HUB));
    let fetch = async {
        bar.set_message(format!("downloading {at}"));
        let (_dir, socket) = node.hub_socket(false)?;
        let endpoint = HubEndpoint::at_socket(&socket, token)?;
        let all = select(&endpoint, &at, &|_| true, false).await?;
        let id = at.id.clone();
        let find = move || cache.find(&id).and_then(|repo| Ok((repo.dir().metadata()?.mode(), repo.id)));
        let (mode, repo) = blocking(find).await?;
        let make = || {
            node.ask(ChangeRepo {
                repo: repo.clone(),
                action: Action::MakeFolder(all.commit.clone()),
                user: None,
            })
        };
        // Most pods find everything there.
        if make().await.is_err() {
            bar.set_length(all.bytes());
            all.download(&endpoint, &bar).await?;
            make().await?;
        }
        anyhow::Ok(FetchedCommit { repo, commit: all.commit, is_private: mode & 0o005 != 0o005 })
    };
    fetch.await.map_err(|e| {
        let message = format!("cannot get {at}: {e:#}");
        match e.downcast_ref::<EndpointRefusal>().map(|refusal| refusal.status) {
            Some(StatusCode::NOT_FOUND | StatusCode::UNAUTHORIZED) => Status::not_found(message),
            Some(StatusCode::FORBIDDEN | StatusCode::UNAVAILABLE_FOR_LEGAL_REASONS) => {
                Status::permission_denied(message)
            }
            _ => Status::unavailable(message),
        }
    })
}
