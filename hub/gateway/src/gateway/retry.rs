//! Who repeats what after which error, and for how long. docs/dev/downloads.md has the same table.

use super::error::{Cause, DownloadError};
use hfcache_base::seam::{Clock, MonotonicTime};
use std::sync::Arc;
use std::time::Duration;

/// The default of `hub.timeout`.
pub const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How long a fault holds up a job for a file beside weights that are here. Servers ask for many that they do not need.
/// Python clients try for 23 seconds to get a file that their private cache lacks.
pub const WAIT_BESIDE_WEIGHTS: Duration = Duration::from_secs(25);
/// How long a gateway keeps the lock of a download while nothing arrives. Then another one may try.
const GATEWAY_TIME: Duration = Duration::from_secs(90);
/// Most clients give up after 10 seconds, and ask again by themselves.
pub(super) const CLIENT_TIME: Duration = Duration::from_secs(5);

/// What is repeated, from the innermost to the outermost.
#[derive(Clone, Copy, Debug)]
pub enum Retried {
    /// A request to the API of the upstream Hub. Clients wait meanwhile.
    Question,
    /// A page of a list of files. A long list is expensive to begin again.
    Page,
    /// The first request of a download. Its clients have no response yet.
    FirstRange,
    Range,
    /// Storing a file. Staging files and files outside of the cache reserve nothing, and may take the space.
    Storing,
    /// A call to the gateways.
    Call,
    /// The request of a client that has a cache of its own.
    Request,
    /// The request of a job, or a transfer that has begun, with its `hub.timeout`.
    Job(Duration),
}

/// How often or how long to retry. The count starts again whenever bytes arrive.
enum Patience {
    Never,
    Times(u32),
    For(Duration),
}

impl Retried {
    const fn patience(self, cause: Cause) -> Patience {
        use Cause::{Busy, CacheFull, GatewayDown, RateLimited, UpstreamDown, WrongResponse};
        use Patience::{For, Never, Times};
        match (self, cause) {
            (Self::Question, Busy) => Times(2),
            (Self::Page, RateLimited) => For(DOWNLOAD_TIMEOUT),
            (Self::FirstRange, UpstreamDown) => For(Duration::from_millis(500)),
            (Self::Page | Self::FirstRange | Self::Range, UpstreamDown | Busy) => For(GATEWAY_TIME),
            (Self::FirstRange | Self::Range, WrongResponse) => Times(4),
            (Self::Storing, CacheFull) => Times(6),
            (Self::Call, GatewayDown) | (Self::Request, Busy | RateLimited) => For(CLIENT_TIME),
            (Self::Job(timeout), UpstreamDown | GatewayDown | Busy | RateLimited) => For(timeout),
            _ => Never,
        }
    }

    /// Pauses grow with the time since the first failure.
    fn pause(self, error: &DownloadError, waited: Duration) -> Duration {
        let within = |min, max| waited.clamp(Duration::from_millis(min), Duration::from_millis(max));
        match self {
            Self::Question => within(500, 1_000),
            Self::Page | Self::FirstRange | Self::Range => error.pause.unwrap_or_else(|| within(300, 8_000)),
            // Eviction catches up meanwhile.
            Self::Storing => Duration::from_secs(7),
            Self::Call => within(20, 500),
            // Shorter than a download lasts without a client. A gateway that waits for the end of a rate
            // limit answers without asking the upstream Hub.
            Self::Request | Self::Job(_) => {
                error.pause.unwrap_or_else(|| within(250, 3_000)).min(Duration::from_secs(3))
            }
        }
    }
}

/// The failures of one piece of work since its last progress.
pub struct Retry {
    clock: Arc<dyn Clock>,
    retried: Retried,
    /// Waiting for one's turn is no failure.
    failing_since: Option<MonotonicTime>,
    counted: u32,
    done: u64,
}

impl Retry {
    pub fn new(clock: &Arc<dyn Clock>, retried: Retried) -> Self {
        Self { clock: Arc::clone(clock), retried, failing_since: None, counted: 0, done: 0 }
    }

    /// How long a job waits without progress.
    pub const fn job_timeout(&self) -> Duration {
        if let Retried::Job(timeout) = self.retried { timeout } else { Duration::ZERO }
    }

    /// Lets a job give up after this time, unless it does so earlier.
    pub fn shorten(&mut self, limit: Duration) {
        if let Retried::Job(timeout) = &mut self.retried {
            *timeout = limit.min(*timeout);
        }
    }

    /// Records that `done` bytes have arrived. Bytes that arrive a second time are no progress.
    pub fn advance(&mut self, done: u64) {
        if done > self.done {
            self.done = done;
            self.failing_since = None;
            self.counted = 0;
        }
    }

    /// Pauses before the next attempt. Returns the error if there should be none.
    pub async fn after(&mut self, error: DownloadError) -> Result<(), DownloadError> {
        let now = self.clock.now();
        let waited = now.since(*self.failing_since.get_or_insert(now));
        let left = match self.retried.patience(error.cause) {
            Patience::Times(most) if self.counted < most => {
                self.counted += 1;
                Duration::MAX
            }
            Patience::For(limit) if waited < limit => limit - waited,
            Patience::Times(_) | Patience::For(_) | Patience::Never => return Err(error),
        };
        self.clock.sleep(self.retried.pause(&error, waited).min(left)).await;
        Ok(())
    }

    /// Repeats an attempt until it succeeds, or until there should be no other.
    pub async fn run<T, F>(mut self, mut attempt: impl FnMut() -> F) -> Result<T, DownloadError>
    where
        F: Future<Output = Result<T, DownloadError>>,
    {
        loop {
            let error = match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            self.after(error).await?;
        }
    }
}
