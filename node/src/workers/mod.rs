//! What a node does in the background. Each worker has a name and a state, which `status --json` shows, and
//! takes its time from [`Clock`].

pub mod announce;
pub mod backups;
pub mod drain;
pub mod eviction;
pub mod guard;
pub mod last_known;
pub mod late_disks;
pub mod light;
pub mod listed;
pub mod lost;
pub mod migrate;
pub mod old_members;
pub mod search;
pub mod small_files;
pub mod trim;
pub mod upkeep;
pub mod usage;
pub mod warm;
pub mod watch;

use crate::running::node_info::WorkerState;
use crate::running::workers::Workers;
use hfcache_base::seam::Clock;
use hfcache_base::{Kind, Result};
use std::sync::Arc;
use std::time::Duration;

pub enum Next {
    /// Not sooner than this.
    After(Duration),
    /// At most this much later: together with other periodic work, or when the node is told to catch up.
    Every(Duration),
    Done,
}

pub trait Worker: Send + 'static {
    const NAME: &'static str;

    /// The pause before the first step.
    fn delay(&self) -> Duration {
        Duration::ZERO
    }

    /// The pause after a step that has failed.
    fn retry_after(&self) -> Duration {
        Duration::from_secs(2)
    }

    /// Dropped at any point when the node stops.
    fn step(&mut self) -> impl Future<Output = Result<Next>> + Send;

    /// Makes the next step do everything that the worker would otherwise put off.
    fn hurry(&mut self) {}
}

/// Runs a worker until it is done.
pub async fn run<W: Worker>(mut worker: W, clock: Arc<dyn Clock>, workers: Workers) {
    let mut rounds = workers.rounds();
    let mut next = Next::After(worker.delay());
    let mut failure = None;
    let mut finished = 0;
    loop {
        match next {
            Next::After(pause) if pause.is_zero() => {}
            Next::After(pause) => {
                // No round waits for a worker that pauses on purpose.
                workers.show(W::NAME, WorkerState::Waiting, failure.clone(), u64::MAX);
                clock.sleep(pause).await;
            }
            Next::Every(period) => {
                workers.show(W::NAME, WorkerState::Waiting, failure.clone(), finished);
                tokio::select! {
                    biased;
                    _ = rounds.changed() => {}
                    () = clock.tick(period) => {}
                }
            }
            Next::Done => break,
        }
        workers.show(W::NAME, WorkerState::Working, failure.clone(), finished);
        let round = *rounds.borrow_and_update();
        if round > finished {
            worker.hurry();
        }
        match worker.step().await {
            Ok(then) => {
                (next, finished) = (then, round);
                failure = None;
            }
            Err(e) => {
                let error = e.to_string();
                let may_pass = e.kind().is_transient() || e.kind() == Kind::Busy;
                if may_pass || failure.as_ref() == Some(&error) {
                    tracing::debug!(worker = W::NAME, error, "background work has failed");
                } else {
                    tracing::warn!(worker = W::NAME, error, "background work has failed");
                }
                if !may_pass {
                    finished = round;
                }
                failure = Some(error);
                workers.show(W::NAME, WorkerState::Waiting, failure.clone(), finished);
                tokio::select! {
                    biased;
                    _ = rounds.changed() => {}
                    () = clock.sleep(worker.retry_after()) => {}
                }
                next = Next::After(Duration::ZERO);
            }
        }
    }
    workers.show(W::NAME, WorkerState::Done, None, u64::MAX);
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_sim::clock::SimClock;
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    const HOUR: Duration = Duration::from_secs(3_600);

    /// Each step takes a second, and the third one fails with this error.
    struct Counter(Arc<AtomicU32>, Kind);

    impl Worker for Counter {
        const NAME: &str = "counter";

        async fn step(&mut self) -> Result<Next> {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if self.0.fetch_add(1, Relaxed) == 2 { Err(self.1.into()) } else { Ok(Next::Every(HOUR)) }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn catching_up_waits_for_a_whole_step_that_succeeds() {
        for (error, outcome) in [(Kind::Unavailable, (true, 4)), (Kind::Io, (false, 3))] {
            let (steps, workers) = (Arc::new(AtomicU32::new(0)), Workers::default());
            tokio::spawn(run(Counter(steps.clone(), error), SimClock::exact(), workers.clone()));
            tokio::task::yield_now().await;
            workers.catch_up().await.unwrap();
            assert_eq!(steps.load(Relaxed), 2, "the first step had begun too early");
            assert_eq!((workers.catch_up().await.is_ok(), steps.load(Relaxed)), outcome);
            tokio::time::sleep(HOUR * 3 / 2).await;
            assert_eq!(steps.load(Relaxed), 5, "it also runs by itself");
        }
    }
}
