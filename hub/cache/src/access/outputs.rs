//! The repositories to which jobs with a lock file upload through this node.
//!
//! A lock file has the inputs of a job. Clients also read the card of their output before they replace it, so a lock
//! file does not refuse an output that it has no line for. If it has one, that line still decides about each load.

use hfcache_base::limits::BoundedMap;
use hfcache_base::seam::views::LockId;
use hfcache_layout::repo_id::RepoId;
use parking_lot::Mutex;

const OUTPUTS_MAX: usize = 100_000;

/// For each lock file and output, whether an upload is waiting for its commit.
#[derive(Default)]
pub struct JobOutputs(Mutex<BoundedMap<(LockId, String), bool, OUTPUTS_MAX>>);

fn key(lock: LockId, repo: &RepoId) -> (LockId, String) {
    (lock, repo.directory().to_lowercase())
}

impl JobOutputs {
    pub fn note(&self, lock: LockId, repo: &RepoId, awaits_commit: bool) {
        self.0.lock().insert(key(lock, repo), awaits_commit);
    }

    pub(super) fn has(&self, lock: LockId, repo: &RepoId) -> bool {
        self.0.lock().contains_key(&key(lock, repo))
    }

    pub fn awaits_commit(&self, lock: LockId, repo: &RepoId) -> bool {
        self.0.lock().get(&key(lock, repo)) == Some(&true)
    }
}
