//! Keeps the branches that jobs load from the mount up to date. They get the old commit until the new one has
//! the same files.

use super::error::DownloadError;
use super::message::WantedFile;
use super::retry::{Retried, Retry};
use super::{Asker, FileRequest, GatewayClient, Lookup};
use crate::http::credentials::{HubToken, TokenHash};
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_base::seam::MonotonicTime;
use hfcache_cache::cache::repo::Repo;
use hfcache_layout::repo_id::RepoId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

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
    /// The update has ended or is stuck, so jobs do not wait for it.
    Over,
}

type Running = HashMap<(RepoId, String, Option<TokenHash>), (MonotonicTime, watch::Receiver<Stage>)>;

#[derive(Default)]
pub struct Updates(Arc<Mutex<Running>>);

/// The update of one branch.
pub struct Update {
    pub gateways: Arc<GatewayClient>,
    pub repo: Repo,
    pub branch: String,
    /// Whether it is time to ask the upstream Hub again.
    pub is_old: bool,
    pub asker: Asker,
    /// How long its downloads may make no progress.
    pub timeout: Duration,
}

impl Updates {
    /// Starts an update unless one is running. It goes on after this has returned.
    pub async fn wait_for(&self, update: Update) {
        // An update that fails because of its token must not hold up one with another token.
        let key =
            (update.repo.id.clone(), update.branch.clone(), update.asker.token.as_ref().map(HubToken::hash));
        let clock = Arc::clone(&update.gateways.clock);
        let check_wait =
            if update.gateways.upstream_failure().is_some() { CHECK_WAIT / 10 } else { CHECK_WAIT };
        let start = || {
            let (report, stage) = watch::channel(Stage::Checking);
            let all = Arc::clone(&self.0);
            let key = key.clone();
            let pending = update.gateways.pending.begin();
            tokio::spawn(async move {
                let updated = update.run(&report).await;
                drop(pending);
                report.send_replace(Stage::Over);
                if let Err(error) = updated {
                    let Update { repo, branch, .. } = &update;
                    tracing::info!(repo = %repo.id, branch, error = error.message, "update a branch");
                    update.gateways.clock.sleep(FAILURE_PAUSE).await;
                }
                all.lock().remove(&key);
            });
            (clock.now(), stage)
        };
        let (started, mut stage) = self.0.lock().entry(key.clone()).or_insert_with(start).clone();
        for (wait, done) in [(check_wait, Stage::Checking), (FETCH_WAIT, Stage::Fetching)] {
            let passed = async { stage.wait_for(|now| *now > done).await.is_ok() };
            if clock.within(started.after(wait).since(clock.now()), passed).await.is_none() {
                return;
            }
        }
    }
}

impl Update {
    async fn run(&self, report: &watch::Sender<Stage>) -> Result<(), DownloadError> {
        if self.is_old {
            self.check().await?;
        }
        let Some((old, new)) = self.repo.branches().pending(&self.branch).await? else { return Ok(()) };
        report.send_replace(Stage::Fetching);
        let lacking = self.repo.branches().lacking(&self.branch, &old, &new).await?;
        if lacking.is_empty() {
            // They have come another way.
            return self.check().await;
        }
        // The gateway moves the branch with the last one.
        let files: Vec<_> = lacking.iter().map(|file| WantedFile::new(&self.repo.id, &new, file)).collect();
        let stored = stream::iter(files).map(|file| self.store(file, report));
        stored.buffer_unordered(CONCURRENT_FILES).try_collect().await
    }

    async fn check(&self) -> Result<(), DownloadError> {
        let lookup = Lookup { is_optional: self.is_old, needs_list: false };
        self.gateways.resolve(&self.asker, &self.repo.id, &self.branch, lookup).await.map(drop)
    }

    async fn store(&self, file: WantedFile, report: &watch::Sender<Stage>) -> Result<(), DownloadError> {
        let token = self.asker.token.clone();
        let wanted = FileRequest { requester: self.asker.requester, file, token, holder: None };
        let mut retry = Retry::new(&self.gateways.clock, Retried::Job(self.timeout));
        while let Err(error) = self.gateways.store(&wanted, &mut retry).await {
            let WantedFile { commit, path, .. } = &wanted.file;
            if !error.cause.is_transient()
                && !self.repo.branches().waiting_for(commit, path).await?.contains(&self.branch)
            {
                break;
            }
            report.send_replace(Stage::Over);
            retry.after(error).await?;
        }
        Ok(())
    }
}
