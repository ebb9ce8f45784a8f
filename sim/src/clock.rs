//! Clocks that run too fast or too slow, or are set to a wrong time.

use crate::power::Power;
use async_trait::async_trait;
use hfcache_base::limits::CLOCK_DRIFT_PER_MILLE;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::{Clock, MonotonicTime};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Simulations start at 2027-01-01.
const EPOCH: i64 = 1_798_761_600 * 1_000_000_000;

/// The clocks of a machine. They outlive its crashes.
#[derive(Debug)]
pub struct MachineClock {
    start: Instant,
    /// How much faster it runs than real time, in millionths.
    drift: i64,
    /// Nanoseconds by which its wall clock is ahead.
    ahead: AtomicI64,
    skipped: watch::Sender<Duration>,
}

impl MachineClock {
    /// `drift` is between -1,000 and 1,000: 1,000 is the fastest clock that the cluster tolerates.
    pub fn new(start: Instant, drift: i64) -> Arc<Self> {
        // Two clocks may differ by the limit, so each may be wrong by half of it.
        let drift = drift * i64::from(CLOCK_DRIFT_PER_MILLE) / 2;
        Arc::new(Self { start, drift, ahead: AtomicI64::new(0), skipped: watch::Sender::default() })
    }

    /// Sets the wall clock ahead by this many seconds.
    pub fn set_ahead(&self, seconds: i64) {
        self.ahead.store(seconds * 1_000_000_000, Ordering::Relaxed);
    }

    fn scaled(&self, time: Duration, by: i64) -> Duration {
        let nanos = time.as_nanos() as i128;
        Duration::from_nanos((nanos + nanos * i128::from(by) / 1_000_000) as u64)
    }
}

/// The clocks of a machine during one run of its node.
#[derive(Clone, Debug)]
pub struct SimClock {
    pub machine: Arc<MachineClock>,
    pub power: Power,
}

impl SimClock {
    /// A clock without drift on a machine that never fails, for tests of single crates.
    pub fn exact() -> Arc<Self> {
        Arc::new(Self { machine: MachineClock::new(Instant::now(), 0), power: Power::default() })
    }

    /// Skips time, as if the machine had been suspended.
    pub fn skip(&self, time: Duration) {
        self.machine.skipped.send_modify(|skipped| *skipped += time);
    }
}

#[async_trait]
impl Clock for SimClock {
    fn now(&self) -> MonotonicTime {
        MonotonicTime(
            self.machine.scaled(self.machine.start.elapsed(), self.machine.drift)
                + *self.machine.skipped.borrow(),
        )
    }

    fn wall(&self) -> Timestamp {
        Timestamp(EPOCH + self.now().0.as_nanos() as i64 + self.machine.ahead.load(Ordering::Relaxed))
    }

    async fn sleep(&self, d: Duration) {
        let end = self.now().after(d);
        let mut skipped = self.machine.skipped.subscribe();
        while self.now() < end {
            // The timer has a resolution of a millisecond.
            let left =
                self.machine.scaled(end.since(self.now()), -self.machine.drift).max(Duration::from_micros(1));
            tokio::select! {
                biased;
                () = tokio::time::sleep(left) => {}
                _ = skipped.changed() => {}
            }
        }
        self.power.needed().await;
    }
}
