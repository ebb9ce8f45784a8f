//! Random choices that only depend on the seed, for tests and the simulator.

use crate::placement::mix;
use crate::seam::Rng;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A stream of random numbers. Each part of a simulation has its own, so that one more roll in a part does
/// not change all others.
#[derive(Debug)]
pub struct SeededRng(AtomicU64);

impl SeededRng {
    pub fn new(seed: u64, stream: &str) -> Self {
        Self(AtomicU64::new(stream.bytes().fold(mix(seed), |seed, byte| mix(seed ^ u64::from(byte)))))
    }

    /// A generator for a test with a single stream.
    pub const fn seeded(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }

    pub fn number(&self) -> u64 {
        self.next_u64()
    }

    pub fn bytes(&self, len: usize) -> Vec<u8> {
        std::iter::repeat_with(|| self.next_u64().to_le_bytes()).flatten().take(len).collect()
    }

    /// A number below `end`; 0 if that is 0.
    pub fn under(&self, end: u64) -> u64 {
        self.within(0..end.max(1))
    }

    pub fn one_in(&self, times: u64) -> bool {
        self.under(times) == 0
    }

    pub fn one<T: Copy>(&self, among: &[T]) -> T {
        *self.pick(among)
    }

    /// A number in this range, which must not be empty.
    pub fn within(&self, range: Range<u64>) -> u64 {
        range.start + self.next_u64() % (range.end - range.start)
    }

    pub fn below(&self, end: usize) -> usize {
        self.within(0..end as u64) as usize
    }

    /// Whether something happens that does so `per_mille` times out of a thousand.
    pub fn happens(&self, per_mille: u64) -> bool {
        self.within(0..1_000) < per_mille
    }

    pub fn pick<'a, T>(&self, among: &'a [T]) -> &'a T {
        &among[self.below(among.len())]
    }

    pub fn millis(&self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.within(range))
    }
}

impl Rng for SeededRng {
    fn next_u64(&self) -> u64 {
        mix(self.0.fetch_add(0x9E37_79B9_7F4A_7C15, Ordering::Relaxed))
    }
}
