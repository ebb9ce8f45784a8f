//! Locks ranges of a file, so that threads can write different ones at once.

use hfcache_base::interval::IntervalSet;
use parking_lot::{Condvar, Mutex};
use std::ops::Range;

#[derive(Default)]
pub(super) struct RangeLock {
    locked: Mutex<IntervalSet>,
    released: Condvar,
}

pub(super) struct RangeGuard<'a> {
    lock: &'a RangeLock,
    range: Range<u64>,
}

impl RangeLock {
    pub fn lock(&self, range: Range<u64>) -> RangeGuard<'_> {
        let mut locked = self.locked.lock();
        self.released.wait_while(&mut locked, |locked| !locked.within(&range).is_empty());
        locked.insert(range.clone());
        RangeGuard { lock: self, range }
    }
}

impl Drop for RangeGuard<'_> {
    fn drop(&mut self) {
        self.lock.locked.lock().remove(self.range.clone());
        self.lock.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread;
    use std::time::Duration;

    #[test]
    fn only_overlapping_ranges_wait() {
        let lock = RangeLock::default();
        let guards = [lock.lock(0..10), lock.lock(10..20)];
        thread::scope(|scope| {
            let waiter = scope.spawn(|| drop(lock.lock(9..11)));
            for guard in guards {
                thread::sleep(Duration::from_millis(20));
                assert!(!waiter.is_finished());
                drop(guard);
            }
        });
    }
}
