//! How long a request waits while the upstream Hub, a gateway or the cluster is away.

use super::HubOptions;
use super::recent::Recent;
use futures::future::BoxFuture;
use hfcache_base::seam::{Clock, MonotonicTime};
use hfcache_gateway::gateway::error::Cause;
use hfcache_gateway::gateway::retry::{Retried, Retry};
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::mounted::Mounted;
use hfcache_layout::repo_id::RepoId;
use hyper::StatusCode;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The time after a failure in which loaders ask for other files. They do not wait all over again.
const FAILURE_WINDOW: Duration = Duration::from_secs(5);

pub(super) struct Waits {
    pub(super) clock: Arc<dyn Clock>,
    pub(super) timeout: Duration,
    /// Whose jobs have waited in vain.
    timed_out: Recent,
}

impl Waits {
    pub(super) fn new(HubOptions { clock, timeout, .. }: &HubOptions) -> Self {
        Self { clock: Arc::clone(clock), timeout: *timeout, timed_out: Recent::new(clock) }
    }

    /// The retries for a job, or for a transfer that has begun.
    pub(super) fn retry(&self) -> Retry {
        Retry::new(&self.clock, Retried::Job(self.timeout))
    }

    pub(super) fn begin<'a>(&'a self, context: RequestContext<'_>, repo: &'a RepoId) -> Wait<'a> {
        let uid = context.user.map_or(u32::MAX, |user| user.uid);
        let is_job = Mounted::of(context.head).is_some();
        let retried = if !is_job {
            Retried::Request
        } else if self.timed_out.is_recent(&repo.directory(), uid, FAILURE_WINDOW) {
            Retried::Job(Duration::ZERO)
        } else {
            Retried::Job(self.timeout)
        };
        let retry = Retry::new(&self.clock, retried);
        Wait { waits: self, repo, uid, is_job, retry, fault: LastFault::default() }
    }
}

/// When an attempt has last failed, why, and for how long it is repeated.
pub(super) type LastFault = Arc<Mutex<Option<(MonotonicTime, ApiError, Duration)>>>;

pub(super) struct Wait<'a> {
    waits: &'a Waits,
    repo: &'a RepoId,
    uid: u32,
    /// Whether the client is a job whose cache is the mount, and which waits as long as the node says.
    is_job: bool,
    pub(super) retry: Retry,
    pub(super) fault: LastFault,
}

impl Wait<'_> {
    /// Repeats an attempt until it succeeds, fails for good, or the time is up.
    pub(super) async fn run<T>(
        mut self,
        attempt: impl for<'w> Fn(&'w mut Self) -> BoxFuture<'w, Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        loop {
            let error = match attempt(&mut self).await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            *self.fault.lock() = Some((self.waits.clock.now(), error.clone(), self.retry.job_timeout()));
            self.pause(error).await?;
        }
    }

    /// Pauses before the next attempt, or returns what to tell the client.
    pub(super) async fn pause(&mut self, error: ApiError) -> Result<(), ApiError> {
        let Err(last) = self.retry.after(error.clone().into()).await else { return Ok(()) };
        if !self.is_job || !last.cause.is_transient() {
            return Err(error);
        }
        self.waits.timed_out.add(&self.repo.directory(), self.uid);
        // Without a timeout of its own, it follows a request that has waited in vain.
        let waited = Some(self.retry.job_timeout()).filter(|timeout| !timeout.is_zero());
        Err(gave_up(self.repo, waited.unwrap_or(self.waits.timeout), error))
    }
}

/// What to tell a job that has waited in vain for the end of a fault.
pub(super) fn gave_up(repo: &RepoId, waited: Duration, fault: ApiError) -> ApiError {
    let message = format!(
        "gave up on {repo} after {} s without progress, because {}. Start the job again later; the download will \
         continue",
        waited.as_secs(),
        fault.message
    );
    // After a status from 500, clients would ask again and again.
    ApiError { status: StatusCode::FAILED_DEPENDENCY, message, ..fault }.caused_by(Cause::Other).shown()
}
