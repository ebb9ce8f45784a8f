//! The system's clocks, random numbers and memory.

pub mod memory;

use async_trait::async_trait;
use aws_lc_rs::rand::SecureRandom;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::{Clock, MonotonicTime, Rng};
use rustix::time::{ClockId, clock_gettime};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Reads a clock that starts at boot.
fn reading(clock: ClockId) -> Duration {
    let t = clock_gettime(clock);
    Duration::new(t.tv_sec.unsigned_abs(), t.tv_nsec.unsigned_abs() as u32)
}

/// The system's clocks. Uses CLOCK_BOOTTIME instead of `Instant`, which stops while a machine is suspended: a
/// node that wakes up must know that its leases have expired.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealClock;

#[async_trait]
impl Clock for RealClock {
    fn now(&self) -> MonotonicTime {
        MonotonicTime(reading(ClockId::Boottime))
    }

    fn wall(&self) -> Timestamp {
        let nanos = match SystemTime::now().duration_since(UNIX_EPOCH) {
            Ok(d) => i64::try_from(d.as_nanos()).unwrap_or(i64::MAX),
            Err(e) => i64::try_from(e.duration().as_nanos()).map_or(i64::MIN, |n| -n),
        };
        Timestamp(nanos)
    }

    async fn sleep(&self, d: Duration) {
        tokio::time::sleep(d).await;
    }

    async fn tick(&self, period: Duration) {
        let begun = self.now().0.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0);
        self.sleep(period.saturating_sub(Duration::from_nanos(begun as u64))).await;
    }
}

#[derive(Clone, Debug)]
pub struct RealRng(aws_lc_rs::rand::SystemRandom);

impl Default for RealRng {
    fn default() -> Self {
        Self(aws_lc_rs::rand::SystemRandom::new())
    }
}

impl RealRng {
    /// Fills a buffer with random bytes. Panics if the kernel has no random numbers, because keys would not
    /// be secure.
    #[expect(clippy::expect_used, reason = "there are no secure keys without random numbers")]
    pub fn fill(&self, buf: &mut [u8]) {
        self.0.fill(buf).expect("the kernel's random numbers");
    }
}

impl Rng for RealRng {
    fn next_u64(&self) -> u64 {
        let mut buf = [0; 8];
        self.fill(&mut buf);
        u64::from_le_bytes(buf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_runs_forward_and_the_wall_is_after_2024() {
        let clock = RealClock;
        let first = clock.now();
        assert!(clock.now() >= first);
        assert!(clock.wall().0 > 1_704_067_200_000_000_000);
    }

    #[test]
    fn random_numbers_differ() {
        let rng = RealRng::default();
        assert_ne!(rng.next_u64(), rng.next_u64());
    }
}
