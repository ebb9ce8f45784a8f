//! Leaves a stream of small requests from one caller to a single thread.
//!
//! The kernel hands requests to the waiting threads in turn, so each one finds its CPU caches cold. While one
//! caller makes all requests, the other threads stand by. They come back for a second caller, for a large
//! transfer, and as soon as no more requests are read: the remaining thread may be waiting for a disk.

use parking_lot::{Condvar, Mutex};
use std::time::Duration;

/// How many requests in a row make a stream.
const STREAM_FROM: u64 = 64;
/// Transfers of this many bytes are worth several threads.
const LARGE: usize = 128 << 10;
/// How often threads that stand by check that requests are still being read.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct Standby {
    stream: Mutex<Stream>,
    ended: Condvar,
}

#[derive(Default)]
struct Stream {
    caller: u32,
    requests: u64,
}

impl Standby {
    /// Records a request that transfers `bytes`. `caller` is a thread id, or 0 for the kernel itself.
    pub(super) fn record(&self, caller: u32, bytes: usize) {
        let mut stream = self.stream.lock();
        if bytes >= LARGE || caller != 0 && caller != stream.caller {
            *stream = Stream { caller, requests: 0 };
            self.ended.notify_all();
        } else if caller != 0 {
            stream.requests += 1;
        }
    }

    /// Blocks as long as one thread is enough. That thread must never call this.
    pub(super) fn wait(&self) {
        let mut stream = self.stream.lock();
        while stream.requests >= STREAM_FROM {
            let before = stream.requests;
            if self.ended.wait_for(&mut stream, CHECK_INTERVAL).timed_out() && stream.requests == before {
                stream.requests = 0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_requests_of_one_caller_continue_a_stream() {
        for (caller, bytes, continues) in [(7, 4_096, true), (0, 0, true), (8, 0, false), (7, LARGE, false)] {
            let standby = Standby::default();
            (0..=STREAM_FROM).for_each(|_| standby.record(7, 0));
            standby.record(caller, bytes);
            assert_eq!(standby.stream.lock().requests >= STREAM_FROM, continues, "{caller} {bytes}");
            // No more requests are read, so this must return.
            standby.wait();
            assert_eq!(standby.stream.lock().requests, 0);
        }
    }
}
