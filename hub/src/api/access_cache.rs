//! Remembers when something has last happened to a user of a repository.

use crate::layout::repo_id::RepoId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Most visits to remember.
const ENTRIES_MAX: usize = 100_000;

#[derive(Default)]
pub(crate) struct AccessCache(Mutex<HashMap<(String, u32), Instant>>);

impl AccessCache {
    pub(crate) fn add(&self, repo: &RepoId, uid: u32) {
        let mut all = self.0.lock();
        if all.len() >= ENTRIES_MAX {
            all.clear();
        }
        all.insert((repo.directory(), uid), Instant::now());
    }

    pub(crate) fn is_recent(&self, repo: &RepoId, uid: u32, time: Duration) -> bool {
        self.0.lock().get(&(repo.directory(), uid)).is_some_and(|since| since.elapsed() < time)
    }
}
