//! Counts the bytes of bodies as they arrive, so that a slow transfer can be told from one that has stalled.

use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Default)]
pub(crate) struct BytesReceived(AtomicU64);

impl BytesReceived {
    pub(super) fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
