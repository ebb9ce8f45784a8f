//! Lets all viewers share a result for some time, so that many of them are no load for the cluster.

use hfcache_base::Result;
use hfcache_base::seam::{Clock, MonotonicTime};
use std::time::Duration;
use tokio::sync::Mutex;

/// The last result, with when it was found and how long it is kept.
pub(super) struct TimedResult<T>(Mutex<Option<(MonotonicTime, Duration, T)>>);

impl<T: Clone> TimedResult<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Returns the last result, or runs `find` if that is too old. `ttl` gets the time that `find` has taken.
    pub(super) async fn get(
        &self,
        clock: &dyn Clock,
        ttl: impl FnOnce(Duration) -> Duration,
        find: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        // The lock is held while asking, so that others wait for the same answer.
        let mut known = self.0.lock().await;
        let began = clock.now();
        if let Some((found, ttl, result)) = known.as_ref()
            && began.since(*found) < *ttl
        {
            return Ok(result.clone());
        }
        let result = find.await?;
        let now = clock.now();
        *known = Some((now, ttl(now.since(began)), result.clone()));
        Ok(result)
    }
}
