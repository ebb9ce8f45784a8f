//! Work that many clients share ends soon after the last one has gone.

use crate::http::error::ApiError;
use futures::FutureExt;
use hfcache_base::{Error, Kind};
use hyper::StatusCode;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// How long work continues while nobody waits for it. Clients that have timed out try again within 8 seconds.
const LINGER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Default)]
struct Waiters {
    count: usize,
    /// Until when those who have gone may come back.
    until: Option<Instant>,
}

/// Who waits for some work.
#[derive(Clone, Default)]
pub(crate) struct Interest(watch::Sender<Waiters>);

/// One of them.
pub(crate) struct Waiting {
    interest: Interest,
    linger: Duration,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.interest.0.send_modify(|waiters| {
            waiters.count -= 1;
            waiters.until = waiters.until.max(Some(Instant::now() + self.linger));
        });
    }
}

impl Interest {
    pub(crate) fn show(&self) -> Waiting {
        self.show_with(LINGER)
    }

    /// For one who comes back within `linger`, or never.
    pub(crate) fn show_with(&self, linger: Duration) -> Waiting {
        self.0.send_modify(|waiters| waiters.count += 1);
        Waiting { interest: self.clone(), linger }
    }

    /// Does the work as long as somebody wants it. Also returns if it panics, so that nobody waits for it in
    /// vain.
    pub(crate) async fn run<T, E: From<ApiError>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let error = tokio::select! {
            done = AssertUnwindSafe(work).catch_unwind() => match done {
                Ok(done) => return done,
                Err(_) => Error::new(Kind::Internal, "the gateway has failed; see its log").into(),
            },
            () = self.lost() => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "nobody waits for this any more"),
        };
        Err(error.into())
    }

    async fn lost(&self) {
        let mut waiting = self.0.subscribe();
        while let Ok(until) = waiting.wait_for(|now| now.count == 0).await.map(|now| now.until)
            && timeout_at(until.unwrap_or_else(|| Instant::now() + LINGER), waiting.changed()).await.is_ok()
        {
        }
    }
}
