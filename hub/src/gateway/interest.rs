//! Work that many clients share ends soon after the last one has gone.

use crate::http::refusal::Refusal;
use futures::FutureExt;
use hfcache_base::{Error, Kind};
use hyper::StatusCode;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long work continues while nobody waits for it. Clients that have lost their patience try again within 8 seconds.
const LINGER: Duration = Duration::from_secs(10);

/// How many wait for some work.
#[derive(Clone, Default)]
pub(crate) struct Interest(watch::Sender<usize>);

/// One of them.
pub(crate) struct Waiting(Interest);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.0.send_modify(|count| *count -= 1);
    }
}

impl Interest {
    pub(crate) fn show(&self) -> Waiting {
        self.0.send_modify(|count| *count += 1);
        Waiting(self.clone())
    }

    /// Does the work as long as somebody wants it. Also returns if it panics, so that nobody waits for it in vain.
    pub(crate) async fn run<T, E: From<Refusal>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let refusal = tokio::select! {
            done = AssertUnwindSafe(work).catch_unwind() => match done {
                Ok(done) => return done,
                Err(_) => Error::new(Kind::Internal, "the gateway has failed; see its log").into(),
            },
            () = self.lost() => Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "nobody waits for this any more"),
        };
        Err(refusal.into())
    }

    async fn lost(&self) {
        let mut waiting = self.0.subscribe();
        while waiting.wait_for(|count| *count == 0).await.is_ok()
            && timeout(LINGER, waiting.changed()).await.is_ok()
        {}
    }
}
