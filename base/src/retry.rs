//! Retries of transient errors, with growing pauses, until a deadline.

use crate::Error;
use crate::seam::{Clock, MonotonicTime};
use std::time::Duration;

const PAUSE_MIN: Duration = Duration::from_millis(30);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Decides whether a failed operation is tried again, and waits before it is.
///
/// ```ignore
/// let mut backoff = Backoff::new(clock, limit);
/// loop {
///     match attempt(backoff.left()).await {
///         Err(e) if backoff.again(&e).await => {}
///         result => return result,
///     }
/// }
/// ```
pub struct Backoff<'a> {
    clock: &'a dyn Clock,
    until: MonotonicTime,
    pause: Duration,
}

impl<'a> Backoff<'a> {
    /// The last attempt starts before `limit` has passed.
    pub fn new(clock: &'a dyn Clock, limit: Duration) -> Self {
        Self { clock, until: clock.now().after(limit), pause: PAUSE_MIN }
    }

    /// The time until the deadline.
    pub fn left(&self) -> Duration {
        self.until.since(self.clock.now())
    }

    /// Waits before the next attempt. Returns false at once if the error is permanent or too little time is
    /// left.
    pub async fn again(&mut self, error: &Error) -> bool {
        error.kind().is_transient() && self.wait().await
    }

    /// Like [`Backoff::again`], for callers that know that another attempt can help.
    pub async fn wait(&mut self) -> bool {
        if self.pause >= self.left() {
            return false;
        }
        self.clock.sleep(self.pause).await;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Kind;
    use crate::meta::Timestamp;
    use std::pin::pin;
    use std::sync::Mutex;
    use std::task::{Context, Poll, Waker};

    /// Time passes only by sleeping, which returns at once.
    #[derive(Default)]
    struct Sleeps(Mutex<Vec<Duration>>);

    #[async_trait::async_trait]
    impl Clock for Sleeps {
        fn now(&self) -> MonotonicTime {
            MonotonicTime(self.0.lock().unwrap().iter().sum())
        }

        fn wall(&self) -> Timestamp {
            Timestamp::default()
        }

        async fn sleep(&self, d: Duration) {
            self.0.lock().unwrap().push(d);
        }
    }

    fn again(backoff: &mut Backoff<'_>, kind: Kind) -> bool {
        let error = Error::from(kind);
        let Poll::Ready(again) = pin!(backoff.again(&error)).poll(&mut Context::from_waker(Waker::noop()))
        else {
            panic!("the test's clock never waits");
        };
        again
    }

    #[test]
    fn transient_errors_are_retried_with_growing_pauses_until_the_deadline() {
        let clock = Sleeps::default();
        let mut backoff = Backoff::new(&clock, Duration::from_secs(2));
        while again(&mut backoff, Kind::Unavailable) {}
        let pauses: Vec<u128> = clock.0.lock().unwrap().iter().map(Duration::as_millis).collect();
        assert_eq!(pauses, [30, 60, 120, 240, 480, 500, 500]);
        assert_eq!(backoff.left(), Duration::from_millis(70));
    }

    #[test]
    fn permanent_errors_are_returned_at_once() {
        let clock = Sleeps::default();
        let mut backoff = Backoff::new(&clock, Duration::from_secs(2));
        assert!(!again(&mut backoff, Kind::NoSpace));
        assert_eq!(backoff.left(), Duration::from_secs(2));
    }
}
