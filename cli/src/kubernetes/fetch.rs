//! Downloads and warms the content of volumes. That may take hours, so it goes on in the background while
//! somebody keeps asking.

use super::local::{LocalNode, blocking};
use super::rules::Permissions;
use super::source::{TreePath, VolumeFiles, failed};
use crate::client::endpoint::{EndpointError, HubEndpoint, select};
use crate::client::folder;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use hfcache_base::access::is_private;
use hfcache_layout::{RepoAt, RepoId};
use hfcache_node::handlers::cache::warm::{Warm, WarmProgress};
use hfcache_node::units::bytes;
use indicatif::ProgressBar;
use parking_lot::Mutex;
use reqwest::StatusCode;
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tokio::task::AbortHandle;
use tonic::{Code, Status};

/// Work ends if nobody has asked for it this long. The kubelet asks at least every two minutes.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(600);

/// A commit whose folder is complete.
#[derive(Clone, Debug)]
pub struct FetchedCommit {
    /// The repository as it is stored, which may be another name than was asked for.
    pub repo: RepoId,
    pub commit: String,
    pub folder: TreePath,
    is_private: bool,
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
    /// Starts a job unless it is running, and waits for it. After `timeout`, the error tells how far it is.
    async fn wait<F>(
        &self,
        key: String,
        timeout: Duration,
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
        let Ok(done) = tokio::time::timeout(timeout, result).await else {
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
        files: &VolumeFiles,
        permissions: &Permissions,
        token: Option<&String>,
        timeout: Duration,
    ) -> Result<FetchedCommit, Status> {
        permissions.require_repo(&at.id, false)?;
        let token = match token {
            Some(token) if permissions.has_private(&at.id) => Some(token.trim().to_owned()),
            _ => None,
        };
        let key = format!("{at} {files:?} {token:?}");
        let fetched = self
            .commits
            .wait(key, timeout, |bar| fetch(self.node.clone(), at.clone(), files.clone(), token, bar))
            .await?;
        permissions.require_repo(&fetched.repo, fetched.is_private).map(|()| fetched)
    }

    /// Copies a directory to the disk of this machine. Without the copy, pods are only slower, so a failure
    /// is no error.
    pub async fn warm(&self, path: &TreePath, timeout: Duration) -> Result<(), Status> {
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
        self.copies.wait(path.to_string(), timeout, warm).await
    }

    /// Forgets old jobs. Call this from time to time.
    pub fn forget_old(&self) {
        self.commits.forget_old();
        self.copies.forget_old();
    }
}

async fn fetch(
    node: LocalNode,
    at: RepoAt,
    files: VolumeFiles,
    token: Option<String>,
    bar: ProgressBar,
) -> Result<FetchedCommit, Status> {
    let explain = |e| explain(&at, &e);
    node.mount()?;
    bar.set_message(format!("downloading {at}"));
    let (_dir, socket) = node.hub_socket(false).map_err(explain)?;
    let endpoint = HubEndpoint::at_socket(&socket, token).map_err(explain)?;
    let mut selection = select(&endpoint, &at, &files.patterns, false).await.map_err(explain)?;
    if files.all_formats == Some(false) {
        selection.keep_one_format();
    }
    let stored = node.find(at.id.clone()).await?;
    let repo = stored.id.clone();
    let dir = blocking(move || stored.dir().metadata()).await.map_err(failed)?;
    let folder = loop {
        match folder::make(&node.data, &endpoint, &repo, &selection, &bar).await.map_err(explain) {
            // A gateway that is away for the moment is no reason to leave files out.
            Err(e)
                if e.code() != Code::Unavailable
                    && files.all_formats.is_none()
                    && selection.keep_one_format() =>
            {
                tracing::info!(why = e.message(), "taking only one format of the weights");
            }
            made => break TreePath::in_cache(&made?),
        }
    };
    Ok(FetchedCommit { repo, commit: selection.commit, folder, is_private: is_private(&dir) })
}

fn explain(at: &RepoAt, error: &anyhow::Error) -> Status {
    let message = hfcache_node::chart::reword(&format!("cannot get {at}: {error:#}"));
    match error.downcast_ref::<EndpointError>().map(|refusal| refusal.status) {
        Some(StatusCode::NOT_FOUND | StatusCode::UNAUTHORIZED) => Status::not_found(message),
        Some(StatusCode::FORBIDDEN | StatusCode::UNAVAILABLE_FOR_LEGAL_REASONS) => {
            Status::permission_denied(message)
        }
        _ => Status::unavailable(message),
    }
}
