//! Counts the background work of a node that ends by itself, so that a test can wait for all of it.

use tokio::sync::watch;

#[derive(Clone, Default)]
pub struct PendingWork(watch::Sender<usize>);

/// One piece of work, which ends when this is dropped.
#[must_use]
pub struct WorkGuard(PendingWork);

impl PendingWork {
    pub fn begin(&self) -> WorkGuard {
        self.0.send_modify(|count| *count += 1);
        WorkGuard(self.clone())
    }

    /// The work counts from now on, also while its task waits to be started.
    pub fn track<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        let guard = self.begin();
        async move {
            let _guard = guard;
            work.await
        }
    }

    /// Returns when no work is left, including whatever the present work starts.
    pub async fn finished(&self) {
        // This object keeps the channel open.
        drop(self.0.subscribe().wait_for(|count| *count == 0).await);
    }
}

impl Drop for WorkGuard {
    fn drop(&mut self) {
        self.0.0.send_modify(|count| *count -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Waker};

    #[test]
    fn work_counts_until_it_has_ended_or_is_dropped() {
        let pending = PendingWork::default();
        let mut context = Context::from_waker(Waker::noop());
        let (done, dropped) = (pending.track(async {}), pending.track(async {}));
        let mut finished = pin!(pending.finished());
        assert!(pin!(done).poll(&mut context).is_ready());
        assert!(finished.as_mut().poll(&mut context).is_pending());
        drop(dropped);
        assert!(finished.poll(&mut context).is_ready());
    }
}
