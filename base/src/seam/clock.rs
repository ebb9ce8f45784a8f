//! Time. Implemented by `node` and the simulator only.

use crate::meta::Timestamp;
use async_trait::async_trait;
use std::time::Duration;

/// A reading of a monotonic clock. Meaningless on other nodes or after a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MonotonicTime(pub Duration);

impl MonotonicTime {
    #[must_use]
    pub fn after(self, d: Duration) -> Self {
        Self(self.0.saturating_add(d))
    }

    /// The time since `earlier`; zero if that is in fact later.
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

#[async_trait]
pub trait Clock: Send + Sync + 'static {
    /// Monotonic time, for durations and deadlines. Cheap enough for every request.
    fn now(&self) -> MonotonicTime;
    /// Wall-clock time, for display and file times; may jump.
    fn wall(&self) -> Timestamp;
    async fn sleep(&self, d: Duration);

    /// The pause of periodic work. It may end early, so that all such work shares one wake-up.
    async fn tick(&self, period: Duration) {
        self.sleep(period).await;
    }
}

impl dyn Clock {
    /// Runs `work` with a time limit. `None` if it takes longer.
    pub async fn within<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            // In a block, so that work which need not wait starts no timer.
            () = async { self.sleep(limit).await } => None,
        }
    }
}
