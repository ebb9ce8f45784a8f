//! Keeps the branches that jobs load from the mount up to date. They get the old commit until the new one has the same files.

use super::Gateways;
use super::message::WantedFile;
use super::visitor::Visitor;
use crate::cache::repo::Repo;
use crate::http::refusal::Refusal;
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
const FILES_AT_ONCE: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Checking,
    Fetching,
    Over,
}

type Running = HashMap<String, (Instant, watch::Receiver<Stage>)>;

#[derive(Default)]
pub(crate) struct Updates(Arc<Mutex<Running>>);

impl Updates {
    /// Starts an update unless one is running. It goes on after this has returned.
    pub(crate) async fn wait_for(
        &self,
        gateways: &Arc<Gateways>,
        repo: Repo,
        branch: &str,
        is_old: bool,
        visitor: Option<Visitor>,
    ) {
        // An update without a token fails for a gated repository, and must not hold up one with a token.
        let key = format!("{}@{branch} {}", repo.id.directory(), visitor.is_some());
        let start = || {
            let (report, stage) = watch::channel(Stage::Checking);
            let (all, key) = (Arc::clone(&self.0), key.clone());
            let (gateways, branch) = (Arc::clone(gateways), branch.to_owned());
            tokio::spawn(async move {
                let updated = update(&gateways, &repo, &branch, is_old, visitor, &report).await;
                report.send_replace(Stage::Over);
                if let Err(refusal) = updated {
                    tracing::debug!(repo = %repo.id, branch, error = refusal.message, "update a branch");
                    tokio::time::sleep(FAILURE_PAUSE).await;
                }
                all.lock().remove(&key);
            });
            (Instant::now(), stage)
        };
        let (started, mut stage) = self.0.lock().entry(key.clone()).or_insert_with(start).clone();
        for (wait, done) in [(CHECK_WAIT, Stage::Checking), (FETCH_WAIT, Stage::Fetching)] {
            if timeout_at(started + wait, stage.wait_for(|now| *now > done)).await.is_err() {
                return;
            }
        }
    }
}

async fn update(
    gateways: &Arc<Gateways>,
    repo: &Repo,
    branch: &str,
    is_old: bool,
    visitor: Option<Visitor>,
    report: &watch::Sender<Stage>,
) -> Result<(), Refusal> {
    let check = async || match (gateways.resolve(&repo.id, branch, is_old).await, visitor.clone()) {
        (Err(refusal), Some(visitor)) if refusal.is_hidden() => {
            gateways.resolve_for(visitor, &repo.id, branch).await
        }
        (commit, _) => commit,
    };
    if is_old {
        check().await?;
    }
    let Some((old, new)) = repo.pending(branch).await? else { return Ok(()) };
    report.send_replace(Stage::Fetching);
    let lacking = repo.lacking(&old, &new).await?;
    let files: Vec<WantedFile> = lacking.iter().map(|file| WantedFile::new(&repo.id, &new, file)).collect();
    if files.is_empty() {
        // They have come another way.
        return check().await.map(drop);
    }
    // The gateway moves the branch with the last one.
    let token = visitor.as_ref().map(|visitor| &visitor.token);
    let stored = stream::iter(files).map(|file| async move { gateways.store(&file, token).await });
    stored.buffer_unordered(FILES_AT_ONCE).try_collect().await
}
