//! Work that many clients share ends soon after the last one has gone.

use super::error::{Cause, DownloadError};
use futures::FutureExt;
use hfcache_base::seam::{Clock, MonotonicTime};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long work continues while nobody waits for it. Clients that have timed out try again within 8 seconds.
const LINGER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Default)]
struct Waiters {
    count: usize,
    /// Until when those who have gone may come back.
    until: Option<MonotonicTime>,
}

/// Who waits for some work.
#[derive(Clone)]
pub(crate) struct Interest {
    waiters: watch::Sender<Waiters>,
    clock: Arc<dyn Clock>,
}

/// One of them.
pub(crate) struct Waiting {
    interest: Interest,
    linger: Duration,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let until = self.interest.clock.now().after(self.linger);
        self.interest.waiters.send_modify(|waiters| {
            waiters.count -= 1;
            waiters.until = waiters.until.max(Some(until));
        });
    }
}

impl Interest {
    pub(crate) fn new(clock: &Arc<dyn Clock>) -> Self {
        Self { waiters: watch::Sender::default(), clock: Arc::clone(clock) }
    }

    pub(crate) fn show(&self) -> Waiting {
        self.show_with(LINGER)
    }

    /// Registers a waiter who comes back within `linger`, or never.
    pub(crate) fn show_with(&self, linger: Duration) -> Waiting {
        self.waiters.send_modify(|waiters| waiters.count += 1);
        Waiting { interest: self.clone(), linger }
    }

    /// Does the work as long as somebody wants it. Also returns if it panics, so that nobody waits for it in
    /// vain.
    pub(crate) async fn run<T, E: From<DownloadError>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let error = tokio::select! {
            done = AssertUnwindSafe(work).catch_unwind() => match done {
                Ok(done) => return done,
                Err(_) => DownloadError::new(Cause::Other, "the gateway has failed; see its log"),
            },
            () = self.lost() => DownloadError::new(Cause::GatewayDown, "nobody waits for this any more"),
        };
        Err(error.into())
    }

    async fn lost(&self) {
        let mut waiting = self.waiters.subscribe();
        let left = |until: Option<MonotonicTime>| until.map_or(LINGER, |until| until.since(self.clock.now()));
        while let Ok(until) = waiting.wait_for(|now| now.count == 0).await.map(|now| now.until)
            && self.clock.within(left(until), waiting.changed()).await.is_some()
        {}
    }
}
