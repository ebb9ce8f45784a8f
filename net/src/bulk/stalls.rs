//! Looks after dialers whose programs are too old to probe their path. If their transfers stall, they get no
//! bulk connections for a while, so that they use QUIC.

use crate::bounds::STALLED_REFUSED;
use hfcache_base::limits::BULK_IDLE;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// Of one QUIC connection.
#[derive(Default)]
pub(crate) struct Stalls {
    last: watch::Sender<Option<Instant>>,
    /// Bulk connections on which nothing has arrived since their greeting.
    silent: AtomicUsize,
}

impl Stalls {
    pub(crate) fn is_refused(&self) -> bool {
        self.last.borrow().is_some_and(|at| at.elapsed() < STALLED_REFUSED)
    }

    /// Returns whether this is news.
    pub(crate) fn note(&self) -> bool {
        let is_new = !self.is_refused();
        self.last.send_replace(Some(Instant::now()));
        is_new
    }

    /// Returns at the next stall.
    pub(crate) async fn next(&self) {
        let _ = self.last.subscribe().changed().await;
    }

    /// Waits until `used` returns, which it does when the first bytes arrive. Returns `false` if they were
    /// lost: a dialer keeps one idle connection, and opens the others to send a call at once.
    pub(crate) async fn first_use(&self, used: impl Future<Output = ()>) -> bool {
        let mut used = std::pin::pin!(used);
        if timeout(BULK_IDLE, &mut used).await.is_ok() {
            return true;
        }
        let is_only = self.silent.fetch_add(1, Ordering::Relaxed) == 0;
        if is_only {
            used.await;
        }
        self.silent.fetch_sub(1, Ordering::Relaxed);
        is_only
    }
}
