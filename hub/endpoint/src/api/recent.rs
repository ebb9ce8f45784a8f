//! Remembers when a user has last done something with a repository or a file.

use hfcache_base::limits::BoundedMap;
use hfcache_base::seam::{Clock, MonotonicTime};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

const ENTRIES_MAX: usize = 100_000;

pub(super) struct Recent {
    clock: Arc<dyn Clock>,
    times: Mutex<BoundedMap<(String, u32), MonotonicTime, ENTRIES_MAX>>,
}

impl Recent {
    pub(super) fn new(clock: &Arc<dyn Clock>) -> Self {
        Self { clock: Arc::clone(clock), times: Mutex::default() }
    }

    pub(super) fn add(&self, name: &str, uid: u32) {
        self.times.lock().insert((name.to_owned(), uid), self.clock.now());
    }

    pub(super) fn is_recent(&self, name: &str, uid: u32, time: Duration) -> bool {
        self.times.lock().get(&(name.to_owned(), uid)).is_some_and(|at| self.clock.now().since(*at) < time)
    }
}
