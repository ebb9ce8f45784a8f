//! Keeps the branches that jobs load from the mount up to date. They get the old commit until the new one has
//! the same files.

use super::deadline::Deadline;
use super::message::{Requester, WantedFile};
use super::{FileRequest, Gateways};
use crate::cache::repo::Repo;
use crate::http::credentials::UpstreamCredentials;
use crate::http::error::ApiError;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// How long after the start of an update jobs wait: for the upstream Hub's answer, and for the changed files.
const CHECK_WAIT: Duration = Duration::from_secs(3);
const FETCH_WAIT: Duration = Duration::from_secs(20);
/// How long not to try again after a failure.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);
const CONCURRENT_FILES: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Checking,
    Fetching,
    /// Or stuck, so that jobs do not wait for it.
    Over,
}

type Running = HashMap<String, (Instant, watch::Receiver<Stage>)>;

#[derive(Default)]
pub(crate) struct Updates(Arc<Mutex<Running>>);

/// The update of one branch.
pub(crate) struct Update {
    pub(crate) gateways: Arc<Gateways>,
    pub(crate) repo: Repo,
    pub(crate) branch: String,
    /// Whether it is time to ask the upstream Hub again.
    pub(crate) is_old: bool,
    pub(crate) requester: Requester,
    pub(crate) credentials: Option<UpstreamCredentials>,
    /// How long its downloads may make no progress.
    pub(crate) timeout: Duration,
}

impl Updates {
    /// Starts an update unless one is running. It goes on after this has returned.
    pub(crate) async fn wait_for(&self, update: Update) {
        // An update without a token fails for a gated repository, and must not hold up one with a token.
        let key =
            format!("{}@{} {}", update.repo.id.directory(), update.branch, update.credentials.is_some());
        let check_wait =
            if update.gateways.upstream_failure().is_some() { CHECK_WAIT / 10 } else { CHECK_WAIT };
        let start = || {
            let (report, stage) = watch::channel(Stage::Checking);
            let all = Arc::clone(&self.0);
            let key = key.clone();
            tokio::spawn(async move {
                let updated = update.run(&report).await;
                report.send_replace(Stage::Over);
                if let Err(error) = updated {
                    let Update { repo, branch, .. } = &update;
                    tracing::info!(repo = %repo.id, branch, error = error.message, "update a branch");
                    tokio::time::sleep(FAILURE_PAUSE).await;
                }
                all.lock().remove(&key);
            });
            (Instant::now(), stage)
        };
        let (started, mut stage) = self.0.lock().entry(key.clone()).or_insert_with(start).clone();
        for (wait, done) in [(check_wait, Stage::Checking), (FETCH_WAIT, Stage::Fetching)] {
            if timeout_at(started + wait, stage.wait_for(|now| *now > done)).await.is_err() {
                return;
            }
        }
    }
}

impl Update {
    async fn run(&self, report: &watch::Sender<Stage>) -> Result<(), ApiError> {
        if self.is_old {
            self.check().await?;
        }
        let Some((old, new)) = self.repo.pending(&self.branch).await? else { return Ok(()) };
        report.send_replace(Stage::Fetching);
        let lacking = self.repo.lacking(&self.branch, &old, &new).await?;
        if lacking.is_empty() {
            // They have come another way.
            return self.check().await;
        }
        // The gateway moves the branch with the last one.
        let files = Vec::from_iter(lacking.iter().map(|file| WantedFile::new(&self.repo.id, &new, file)));
        let stored = stream::iter(files).map(|file| self.store(file, report));
        stored.buffer_unordered(CONCURRENT_FILES).try_collect().await
    }

    async fn check(&self) -> Result<(), ApiError> {
        let Self { gateways, repo, branch, .. } = self;
        match (
            gateways.resolve(self.requester, &repo.id, branch, self.is_old).await,
            self.credentials.clone(),
        ) {
            (Err(error), Some(credentials)) if error.is_hidden() => {
                gateways.resolve_for(credentials, &repo.id, branch).await.map(drop)
            }
            (commit, _) => commit.map(drop),
        }
    }

    async fn store(&self, file: WantedFile, report: &watch::Sender<Stage>) -> Result<(), ApiError> {
        let token = self.credentials.as_ref().map(|credentials| credentials.token.clone());
        let wanted = FileRequest { requester: self.requester, file, token };
        let mut deadline = Deadline::new(&self.gateways.clock, self.timeout);
        while let Err(error) = self.gateways.store(&wanted, &mut deadline).await {
            let WantedFile { commit, path, .. } = &wanted.file;
            if !error.is_transient() && !self.repo.waiting_for(commit, path).await?.contains(&self.branch) {
                break;
            }
            report.send_replace(Stage::Over);
            deadline.retry(error).await?;
        }
        Ok(())
    }
}
