//! The one deadline of whoever waits for a download. Faults of the upstream Hub, a gateway or the cluster
//! only end the wait if nothing has arrived for this long.

use crate::http::error::ApiError;
use hfcache_base::seam::{Clock, MonotonicTime};
use std::sync::Arc;
use std::time::Duration;

/// The default of `hub.timeout`.
pub const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// Shorter than a download lasts without a client.
const PAUSE_MAX: Duration = Duration::from_secs(3);

pub(crate) struct Deadline {
    clock: Arc<dyn Clock>,
    limit: Duration,
    /// The first fault since the last progress. Waiting for one's turn is no fault.
    failing_since: Option<MonotonicTime>,
    done: u64,
}

impl Deadline {
    pub(crate) fn new(clock: &Arc<dyn Clock>, limit: Duration) -> Self {
        Self { clock: Arc::clone(clock), limit, failing_since: None, done: 0 }
    }

    /// So many bytes have arrived. Those that arrive a second time are no progress.
    pub(crate) fn advance(&mut self, done: u64) {
        if done > self.done {
            self.done = done;
            self.failing_since = None;
        }
    }

    /// Pauses before the next attempt. Returns the error if it is permanent, or if the time is up.
    pub(crate) async fn retry(&mut self, error: ApiError) -> Result<(), ApiError> {
        let now = self.clock.now();
        let waited = now.since(*self.failing_since.get_or_insert(now));
        if !error.is_transient() || waited >= self.limit {
            return Err(error);
        }
        self.clock.sleep(waited.clamp(PAUSE_MIN, PAUSE_MAX).min(self.limit - waited)).await;
        Ok(())
    }
}
