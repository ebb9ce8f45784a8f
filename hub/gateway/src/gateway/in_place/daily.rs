//! Remembers which sources have had their access times renewed.

use crate::gateway::message::{InPlaceRequest, Request};
use hfcache_base::limits::BoundedMap;
use hfcache_base::seam::MonotonicTime;
use hfcache_base::wire;
use parking_lot::Mutex;
use std::time::Duration;

const DAY: Duration = Duration::from_secs(86_400);
const ENTRIES_MAX: usize = 50_000;

#[derive(Default)]
pub(crate) struct Daily(Mutex<BoundedMap<Vec<u8>, MonotonicTime, ENTRIES_MAX>>);

impl Daily {
    /// Says yes to each request once a day.
    pub(super) fn is_due(&self, request: &InPlaceRequest, now: MonotonicTime) -> bool {
        let (key, mut done) = (wire::encode(&Request::InPlace(request.clone())), self.0.lock());
        let is_due = done.get(&key).is_none_or(|last| now.since(*last) >= DAY);
        if is_due {
            done.insert(key, now);
        }
        is_due
    }
}
