//! Large buffers that the whole process reuses. Fresh memory costs page faults and zeroing, more than it
//! costs to decrypt the data. The buffers are aligned, so that direct I/O needs no copy.

use crate::limits::Tuning;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};

/// Every buffer starts at a multiple of this.
pub const ALIGNMENT: usize = 4_096;
/// Capacities are powers of two plus this, so that a header or a tag does not double the memory.
const SLACK: usize = 2 * ALIGNMENT;
const CAPACITY_MIN: usize = 64 << 10;

static POOL: Pool = Pool::new();

/// Goes back to the pool when it, or the last [`Bytes`] of it, is dropped.
pub struct Buffer {
    memory: Vec<u8>,
    start: usize,
    len: usize,
    pool: &'static Pool,
}

impl Buffer {
    /// A buffer of `len` bytes. It may hold another user's data, so pass on only what you have written.
    pub fn take(len: usize) -> Self {
        POOL.take(len)
    }

    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    pub fn into_bytes(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

/// Splits bytes that come in parts into runs of `len` bytes, without copying. The last run may be shorter.
pub fn split(parts: &[Bytes], len: usize) -> impl Iterator<Item = Vec<Bytes>> {
    let mut parts = parts.iter().cloned();
    let mut rest = Bytes::new();
    std::iter::from_fn(move || {
        let mut run = Vec::with_capacity(1);
        let mut room = len;
        while room > 0 {
            if rest.is_empty() {
                let Some(next) = parts.next() else { break };
                rest = next;
                continue;
            }
            let part = rest.split_to(room.min(rest.len()));
            room -= part.len();
            run.push(part);
        }
        if run.is_empty() { None } else { Some(run) }
    })
}

/// The parts in one piece. Copies them unless there is only one.
pub fn join(parts: &[Bytes]) -> Bytes {
    if let [whole] = parts {
        return whole.clone();
    }
    let mut all = Buffer::take(parts.iter().map(Bytes::len).sum());
    let mut at = 0;
    for part in parts {
        all[at..at + part.len()].copy_from_slice(part);
        at += part.len();
    }
    all.into_bytes()
}

/// Frees a part of the unused buffers, so that an idle node keeps none. Returns whether some are left.
pub fn shrink() -> bool {
    POOL.shrink()
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..][..self.len]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..][..self.len]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.pool.put(std::mem::take(&mut self.memory));
    }
}

struct Pool(Mutex<Unused>);

struct Unused {
    /// Oldest first.
    buffers: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl Pool {
    const fn new() -> Self {
        Self(Mutex::new(Unused { buffers: VecDeque::new(), bytes: 0 }))
    }

    fn take(&'static self, len: usize) -> Buffer {
        let size = len.saturating_sub(SLACK).next_power_of_two().max(CAPACITY_MIN) + SLACK + ALIGNMENT;
        let memory = self.reuse(size).unwrap_or_else(|| vec![0; size]);
        let start = memory.as_ptr().align_offset(ALIGNMENT);
        Buffer { memory, start, len, pool: self }
    }

    fn reuse(&self, size: usize) -> Option<Vec<u8>> {
        let mut unused = self.0.lock();
        let newest = unused.buffers.iter().rposition(|memory| memory.len() == size)?;
        unused.bytes -= size;
        unused.buffers.remove(newest)
    }

    fn put(&self, memory: Vec<u8>) {
        let mut unused = self.0.lock();
        unused.bytes += memory.len();
        unused.buffers.push_back(memory);
        drop(unused);
        self.trim(Tuning::get().in_flight << 20);
    }

    fn shrink(&self) -> bool {
        let bytes = self.0.lock().bytes;
        self.trim(bytes - bytes / 32);
        self.0.lock().bytes > 0
    }

    fn trim(&self, limit: usize) {
        loop {
            let mut unused = self.0.lock();
            if unused.bytes <= limit {
                return;
            }
            let Some(oldest) = unused.buffers.pop_front() else { return };
            unused.bytes -= oldest.len();
            // The memory is freed without the lock.
            drop(unused);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_reused_after_its_last_slice() {
        static POOL: Pool = Pool::new();
        let mut first = POOL.take(1_000_000);
        first[0] = 7;
        let part = first.into_bytes().slice(10..20);
        assert_eq!(POOL.0.lock().bytes, 0);
        drop(part);
        assert_eq!(POOL.take((1 << 20) + 20)[0], 7);
    }

    #[test]
    fn runs_have_the_same_length_wherever_the_parts_end() {
        let parts = ["", "abcd", "e", "", "fgh", ""].map(Bytes::from);
        let runs: Vec<Bytes> = split(&parts, 3).map(|run| join(&run)).collect();
        assert_eq!(runs, ["abc", "def", "gh"]);
        assert_eq!(split(&parts, 4).count(), 2);
        assert_eq!(split(&parts[..1], 4).count(), 0);
    }

    #[test]
    fn buffers_are_aligned_and_have_the_length_asked_for() {
        for len in [0, 1, 1 << 20, (1 << 20) + SLACK, (1 << 20) + SLACK + 1] {
            let buffer = Buffer::take(len);
            assert_eq!(buffer.len(), len);
            assert_eq!(buffer.as_ptr().align_offset(ALIGNMENT), 0);
        }
    }

    #[test]
    fn unused_memory_is_bounded_and_freed() {
        static POOL: Pool = Pool::new();
        let many: Vec<_> = (0..10).map(|_| POOL.take(16 << 20)).collect();
        drop(many);
        assert!(POOL.0.lock().bytes <= Tuning::get().in_flight << 20);
        assert!((0..10).any(|_| !POOL.shrink()));
        assert!(POOL.0.lock().buffers.is_empty());
    }
}
