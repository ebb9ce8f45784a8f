//! The bytes of a draft on their way to the shard holders. They stay in memory until they are committed, and
//! never reach the local disk.

use super::WINDOW;
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes without gaps. They can only grow at their end.
#[derive(Clone)]
pub(crate) struct Held {
    parts: VecDeque<Part>,
    end: u64,
    /// The right to hold the window that is being filled.
    permit: Arc<OwnedSemaphorePermit>,
}

/// The bytes of one write.
#[derive(Clone)]
struct Part {
    offset: u64,
    bytes: Bytes,
    /// Goes back to the node with the last part of its window.
    _permit: Arc<OwnedSemaphorePermit>,
}

impl Part {
    fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }
}

fn take_permit(windows: &Arc<Semaphore>) -> Option<Arc<OwnedSemaphorePermit>> {
    Arc::clone(windows).try_acquire_owned().ok().map(Arc::new)
}

impl Held {
    /// `None` if the node holds as many `windows` as it may.
    pub(crate) fn begin(offset: u64, windows: &Arc<Semaphore>) -> Option<Self> {
        Some(Self { parts: VecDeque::new(), end: offset, permit: take_permit(windows)? })
    }

    /// Prepares for a write that stays within one window. Returns whether it can be held.
    pub(crate) fn admit(&mut self, offset: u64, windows: &Arc<Semaphore>) -> bool {
        if offset != self.end {
            return false;
        }
        if offset.is_multiple_of(WINDOW) {
            let Some(permit) = take_permit(windows) else { return false };
            self.permit = permit;
        }
        true
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        let part = Part {
            offset: self.end,
            bytes: Bytes::copy_from_slice(bytes),
            _permit: Arc::clone(&self.permit),
        };
        self.end = part.end();
        self.parts.push_back(part);
    }

    /// Frees the parts that end at this offset or before it.
    pub(super) fn free_before(&mut self, offset: u64) {
        while self.parts.pop_front_if(|part| part.end() <= offset).is_some() {}
    }

    fn overlapping(&self, range: Range<u64>) -> impl Iterator<Item = &Part> {
        let first = self.parts.partition_point(|part| part.end() <= range.start);
        self.parts.range(first..).take_while(move |part| part.offset < range.end)
    }

    /// Shares the parts that have bytes of a range.
    pub(super) fn share(&self, range: Range<u64>) -> Self {
        Self { parts: self.overlapping(range).cloned().collect(), permit: Arc::clone(&self.permit), ..*self }
    }

    pub(super) fn read(&self, range: &Range<u64>) -> Vec<Bytes> {
        let slice = |part: &Part| {
            let within = |offset: u64| (offset.clamp(part.offset, part.end()) - part.offset) as usize;
            part.bytes.slice(within(range.start)..within(range.end))
        };
        self.overlapping(range.clone()).map(slice).collect()
    }
}
