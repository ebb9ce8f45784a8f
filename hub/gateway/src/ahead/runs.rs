//! Downloads small files ahead of a job that asks for all of them in order, as `snapshot_download` does. Such a
//! job has only a few requests in flight, and each waits for the Hub and then for the cluster.

use crate::gateway::error::DownloadError;
use crate::gateway::interest::Interest;
use crate::gateway::message::WantedFile;
use crate::gateway::relay::Relay;
use crate::gateway::retry::{Retried, Retry};
use crate::gateway::{FileRequest, GatewayClient};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hfcache_base::Result;
use hfcache_base::limits::MIB;
use hfcache_cache::budget::slots::Uid;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::Tree;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use tokio::sync::watch;

/// A job takes all files if it has asked for so many of the last [`RECENT`].
const DENSE: usize = 32;
const RECENT: usize = 40;
/// How many files are downloaded ahead. At most so many are in vain.
const AHEAD: usize = 32;
const SMALL_MAX: u64 = MIB;
/// Most runs for all users together. Further jobs do without.
const RUNS_MAX: usize = 256;

/// The requests of one user for one commit. It ends soon after the last of them.
struct Run {
    tree: Arc<Tree>,
    /// Places in the list of the commit.
    asked: watch::Sender<BTreeSet<usize>>,
    interest: Interest,
}

#[derive(Default)]
pub(crate) struct Runs(Mutex<HashMap<(Uid, String), Weak<Run>>>);

/// The place of the last file, if the job has asked for nearly all before it.
fn front(asked: &BTreeSet<usize>) -> Option<usize> {
    if asked.len() >= DENSE { asked.last().copied() } else { None }
}

impl Runs {
    /// Begins to fetch ahead for a job that is about to wait for a file. Its permissions must have been
    /// checked.
    pub(crate) async fn begin(&self, Relay { gateways, store, wanted, .. }: &Relay) -> Result<()> {
        let repo = wanted.file.check()?;
        let tree = store.repo(&repo).tree(&wanted.file.commit).await?.unwrap_or_default();
        // Without a managed cache, nothing would evict what nobody needed after all.
        if wanted.file.size > SMALL_MAX
            || tree.files.len() <= DENSE
            || !store.policy().await?.reserves_space()
        {
            return Ok(());
        }
        let key = (wanted.requester.uid, repo.snapshot_path(&wanted.file.commit));
        let mut runs = self.0.lock();
        runs.retain(|_, run| run.strong_count() > 0);
        if runs.len() < RUNS_MAX && !runs.contains_key(&key) {
            let run = Arc::new(Run {
                tree,
                asked: watch::Sender::default(),
                interest: Interest::new(&gateways.clock),
            });
            runs.insert(key, Arc::downgrade(&run));
            let (gateways, wanted) = (Arc::clone(gateways), wanted.clone());
            tokio::spawn(async move {
                if let Err(error) = run.interest.run(run.download(&gateways, &repo, &wanted)).await {
                    tracing::debug!(%repo, reason = error.message, "stopped reading ahead");
                }
            });
        }
        Ok(())
    }

    /// A job has asked for a file, whether that is in the cache or not.
    pub(crate) fn note(&self, uid: Uid, repo: &RepoId, commit: &str, path: &str) {
        let run = self.0.lock().get(&(uid, repo.snapshot_path(commit))).and_then(Weak::upgrade);
        let Some(run) = run else { return };
        let _waiting = run.interest.show();
        let at = run.tree.files.partition_point(|file| file.path.as_str() < path);
        run.asked.send_modify(|asked| {
            asked.retain(|other| other.abs_diff(at) < RECENT);
            asked.insert(at);
        });
    }
}

impl Run {
    /// Waits until the file at this place is due, or a later one. Returns the place of that file.
    async fn due(&self, next: usize) -> Option<usize> {
        let mut asked = self.asked.subscribe();
        loop {
            let front = front(&asked.borrow_and_update());
            if let Some(front) = front.filter(|front| next <= front + AHEAD) {
                return Some(next.max(front + 1)).filter(|at| *at < self.tree.files.len());
            }
            asked.changed().await.ok()?;
        }
    }

    async fn download(
        &self,
        gateways: &Arc<GatewayClient>,
        repo: &RepoId,
        first: &FileRequest,
    ) -> Result<(), DownloadError> {
        let mut running = FuturesUnordered::new();
        let mut next = 0;
        loop {
            let at = tokio::select! {
                Some(stored) = running.next() => {
                    let stored: Result<(), DownloadError> = stored;
                    // The job asks for this file itself, and then gets the error.
                    if let Err(error) = stored && !error.cause.is_transient() {
                        return Err(error);
                    }
                    continue;
                }
                Some(at) = self.due(next), if running.len() < AHEAD => at,
                else => return Ok(()),
            };
            next = at + 1;
            let file = &self.tree.files[at];
            if file.size <= SMALL_MAX {
                let wanted =
                    FileRequest { file: WantedFile::new(repo, &first.file.commit, file), ..first.clone() };
                running.push(gateways.pending.track(async move {
                    gateways.store(&wanted, &mut Retry::new(&gateways.clock, Retried::Request)).await
                }));
            }
        }
    }
}
