//! How long a request waits while the upstream Hub, a gateway or the cluster is away.

use super::Hub;
use crate::gateway::deadline::Deadline;
use crate::http::connection::Asker;
use crate::http::mounted::Mounted;
use crate::http::refusal::Refusal;
use crate::layout::repo_id::RepoId;
use hyper::StatusCode;
use std::time::Duration;

/// For clients with a cache of their own. Most give up after 10 seconds, and ask again by themselves.
const SHORT_WAIT: Duration = Duration::from_secs(5);
/// After a failure, loaders ask for other files within this time. They do not wait all over again.
const AFTERMATH: Duration = Duration::from_secs(5);

impl Hub {
    pub(super) fn deadline(&self) -> Deadline {
        Deadline::new(&self.options.clock, self.options.timeout)
    }
}

pub(super) struct Wait<'a> {
    hub: &'a Hub,
    repo: &'a RepoId,
    uid: u32,
    /// Its cache is the mount, and it waits as long as the node says.
    is_job: bool,
    pub(super) deadline: Deadline,
}

impl<'a> Wait<'a> {
    pub(super) fn new(hub: &'a Hub, asker: Asker<'_>, repo: &'a RepoId) -> Self {
        let uid = asker.user.map_or(u32::MAX, |user| user.uid);
        let is_job = Mounted::of(asker.head).is_some();
        let limit = if !is_job {
            SHORT_WAIT
        } else if hub.timed_out.is_recent(repo, uid, AFTERMATH) {
            Duration::ZERO
        } else {
            hub.options.timeout
        };
        Self { hub, repo, uid, is_job, deadline: Deadline::new(&hub.options.clock, limit) }
    }

    /// Pauses before the next attempt, or returns what to tell the client.
    pub(super) async fn retry(&mut self, error: Refusal) -> Result<(), Refusal> {
        if !self.is_job && !error.is_busy() {
            return Err(error);
        }
        match self.deadline.retry(error).await {
            Err(error) if self.is_job && error.is_transient() => {
                self.hub.timed_out.add(self.repo, self.uid);
                let message = format!(
                    "gave up on {} after {} s without progress, because {}. Start the job again later; the download \
                     will continue",
                    self.repo,
                    self.hub.options.timeout.as_secs(),
                    error.message
                );
                // After a status from 500, clients would ask again and again.
                Err(Refusal { status: StatusCode::FAILED_DEPENDENCY, message, ..error }.shown())
            }
            retried => retried,
        }
    }
}
