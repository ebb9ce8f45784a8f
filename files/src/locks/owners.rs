//! Remembers through which open file each `fcntl` lock was taken, to release it when that file is closed.
//!
//! There are two kinds of owners, which the kernel numbers alike. A process (`F_SETLK`) loses its locks when
//! it closes any descriptor of the file; FLUSH names it. An open file (`F_OFD_SETLK`) loses them when its
//! last descriptor is closed; RELEASE follows, but names no owner. So any lock taken through an open file
//! that is left at RELEASE belongs to the open file itself.

use hfcache_base::interval::IntervalSet;
use hfcache_base::meta::{Lock, LockKind};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

/// Most separate ranges remembered per owner; beyond that it counts as owner of the whole file.
const RANGES_MAX: usize = 256;

/// The number that stands for the handles of the last process.
pub(crate) const OF_LAST_PROCESS: u64 = 0;

struct Taken {
    handle: u64,
    owner: u64,
    ranges: IntervalSet,
    /// The open file is closed, and these locks are being released.
    leaving: bool,
}

/// The locks of one file: the rules, without any waiting.
#[derive(Default)]
struct FileLocks(Vec<Taken>);

impl FileLocks {
    /// Records a lock request. Returns `false`, and records nothing, while locks of the same owner are being
    /// released: the kernel reuses the number of a closed file, and the new lock would be released with the
    /// old one.
    fn take(&mut self, handle: u64, lock: &Lock) -> bool {
        if self.0.iter().any(|t| t.leaving && t.owner == lock.owner) {
            return false;
        }
        let range = range_of(lock);
        for other in self.0.iter_mut().filter(|t| t.owner == lock.owner && t.handle != handle) {
            other.ranges.remove(range.clone());
        }
        self.0.retain(|t| t.leaving || !t.ranges.is_empty());
        let known = self.0.iter_mut().find(|t| (t.handle, t.owner) == (handle, lock.owner));
        match known {
            Some(taken) => {
                taken.ranges.insert(range);
                if taken.ranges.iter().nth(RANGES_MAX).is_some() {
                    taken.ranges.insert(0..u64::MAX);
                }
            }
            None => {
                let mut ranges = IntervalSet::default();
                ranges.insert(range);
                self.0.push(Taken { handle, owner: lock.owner, ranges, leaving: false });
            }
        }
        true
    }

    fn flushed(&mut self, owner: u64) {
        self.0.retain(|t| t.leaving || t.owner != owner);
    }

    /// An open file is gone. Returns its remaining locks, which are leaving from now on.
    fn released(&mut self, handle: u64) -> Vec<Lock> {
        let mut left = Vec::new();
        for taken in self.0.iter_mut().filter(|t| t.handle == handle) {
            taken.leaving = true;
            left.extend(taken.ranges.iter().map(|range| lock_of(taken.owner, &range)));
        }
        left
    }

    fn given_up(&mut self, handle: u64) {
        self.0.retain(|t| t.handle != handle);
    }
}

fn range_of(lock: &Lock) -> Range<u64> {
    lock.start..lock.end.saturating_add(1)
}

fn lock_of(owner: u64, range: &Range<u64>) -> Lock {
    let end = if range.end == u64::MAX { u64::MAX } else { range.end - 1 };
    Lock { kind: LockKind::Posix, owner, exclusive: false, start: range.start, end, pid: 0 }
}

#[derive(Default)]
pub(crate) struct LockOwners {
    /// A lock was ever taken. From then on, new handles have to be flushed on every close.
    used: AtomicBool,
    locks: Mutex<FileLocks>,
    given_up: Notify,
}

impl LockOwners {
    /// Registers a lock before it is requested through a handle. Waits for locks of the same owner that are
    /// being released.
    pub(crate) async fn take(&self, handle: u64, lock: &Lock) {
        self.used.store(true, Ordering::SeqCst);
        loop {
            let given_up = self.given_up.notified();
            tokio::pin!(given_up);
            given_up.as_mut().enable();
            if self.locks.lock().take(handle, lock) {
                return;
            }
            given_up.await;
        }
    }

    /// The last process has taken these locks. Through which open file is unknown, so they are released with
    /// the last one at the latest.
    pub(crate) fn of_last_process(&self, locks: &[Lock]) {
        let mut file_locks = self.locks.lock();
        for lock in locks.iter().filter(|lock| lock.kind == LockKind::Posix) {
            self.used.store(true, Ordering::SeqCst);
            file_locks.take(OF_LAST_PROCESS, lock);
        }
    }

    pub(crate) fn any_lock_taken(&self) -> bool {
        self.used.load(Ordering::SeqCst)
    }

    /// A process has closed the file, which releases its locks.
    pub(crate) fn flushed(&self, owner: u64) {
        self.locks.lock().flushed(owner);
    }

    /// An open file is gone. Returns the locks to release; if there are any, [`LockOwners::given_up`] must
    /// follow.
    pub(crate) fn released(&self, handle: u64) -> Vec<Lock> {
        self.locks.lock().released(handle)
    }

    /// The remaining locks of an open file are released.
    pub(crate) fn given_up(&self, handle: u64) {
        self.locks.lock().given_up(handle);
        self.given_up.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(owner: u64, start: u64, end: u64) -> Lock {
        Lock { start, end, ..lock_of(owner, &(0..1)) }
    }

    fn left(locks: &mut FileLocks, handle: u64) -> Vec<(u64, u64, u64)> {
        locks.released(handle).iter().map(|l| (l.owner, l.start, l.end)).collect()
    }

    #[test]
    fn what_no_process_lost_by_closing_goes_with_the_open_file() {
        let mut locks = FileLocks::default();
        assert!(locks.take(1, &lock(70, 0, 9)) && locks.take(1, &lock(80, 20, u64::MAX)));
        locks.flushed(70);
        assert_eq!(left(&mut locks, 2), []);
        assert_eq!(left(&mut locks, 1), [(80, 20, u64::MAX)]);
        locks.given_up(1);
        assert_eq!(left(&mut locks, 1), []);
    }

    #[test]
    fn a_lock_goes_with_the_open_file_it_was_last_taken_through() {
        let mut locks = FileLocks::default();
        assert!(locks.take(1, &lock(80, 0, 9)) && locks.take(2, &lock(80, 5, 14)));
        assert_eq!(left(&mut locks, 1), [(80, 0, 4)]);
        locks.given_up(1);
        assert_eq!(left(&mut locks, 2), [(80, 5, 14)]);
    }

    #[test]
    fn the_next_owner_of_a_number_waits_until_the_last_one_has_left() {
        let mut locks = FileLocks::default();
        assert!(locks.take(1, &lock(80, 0, 9)));
        assert_eq!(left(&mut locks, 1).len(), 1);
        assert!(!locks.take(2, &lock(80, 0, 9)));
        assert!(locks.take(2, &lock(90, 0, 9)));
        locks.given_up(1);
        assert!(locks.take(2, &lock(80, 0, 9)));
    }

    #[test]
    fn many_ranges_of_one_owner_are_one() {
        let mut locks = FileLocks::default();
        for n in 0..2 * RANGES_MAX as u64 {
            assert!(locks.take(1, &lock(80, 2 * n, 2 * n)));
        }
        assert_eq!(left(&mut locks, 1), [(80, 0, u64::MAX)]);
    }
}
