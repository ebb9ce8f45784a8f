//! A small table in memory, whose entries age.

use hfcache_base::limits::BoundedMap;
use hfcache_base::seam::MonotonicTime;
use parking_lot::Mutex;
use std::hash::Hash;
use std::time::Duration;

const ENTRIES_MAX: usize = 10_000;

pub(super) struct Remembered<K, T>(Mutex<BoundedMap<K, (MonotonicTime, T), ENTRIES_MAX>>);

impl<K, T> Default for Remembered<K, T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash, T: Clone> Remembered<K, T> {
    pub(super) fn put(&self, key: K, now: MonotonicTime, value: T) {
        self.0.lock().insert(key, (now, value));
    }

    pub(super) fn get(&self, key: &K, now: MonotonicTime, age_max: Duration) -> Option<T> {
        let (time, value) = self.0.lock().get(key).cloned()?;
        (now.since(time) < age_max).then_some(value)
    }
}
