//! Remembers when a user has last done something with a repository or a file.

use hfcache_base::seam::{Clock, MonotonicTime};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

const ENTRIES_MAX: usize = 100_000;

pub(super) struct Recent {
    clock: Arc<dyn Clock>,
    times: Mutex<HashMap<(String, u32), MonotonicTime>>,
}

impl Recent {
    pub(super) fn new(clock: &Arc<dyn Clock>) -> Self {
        Self { clock: Arc::clone(clock), times: Mutex::default() }
    }

    pub(super) fn add(&self, name: &str, uid: u32) {
        let mut all = self.times.lock();
        if all.len() >= ENTRIES_MAX {
            all.clear();
        }
        all.insert((name.to_owned(), uid), self.clock.now());
    }

    pub(super) fn is_recent(&self, name: &str, uid: u32, time: Duration) -> bool {
        self.times.lock().get(&(name.to_owned(), uid)).is_some_and(|at| self.clock.now().since(*at) < time)
    }
}
