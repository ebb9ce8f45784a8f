//! A counter in a file, protected by a lock: whoever holds the lock reads it, adds one and saves it. If the
//! lock works and each holder sees what the last one saved, no number is used twice and none is lost.

use hfcache_tests::SeededRng;
use hfcache_tests::sys;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, BufRead, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// Interval between attempts to get the lock.
const POLL: Duration = Duration::from_millis(4);
/// Pause after an error, like a real client.
const AFTER_ERROR: Duration = Duration::from_millis(50);
/// How long a lock is guaranteed to last, whatever happens to its holder's node. A node that is away for
/// longer loses its session, but its client notices only at its next call. So it may correctly report an
/// increment late.
const LOCK_LIFETIME: Duration = Duration::from_secs(9);
/// Fixed length, so that one write replaces the number.
const DIGITS: usize = 20;

/// A successful increment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Increment {
    /// The new value of the counter.
    pub value: u64,
    /// When the lock had been acquired, by this machine's monotonic clock.
    pub from: Duration,
    /// When the value had been saved. The lock was held at least until then.
    pub until: Duration,
}

/// A client's report of one attempt, printed as one line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Line {
    /// Acknowledged.
    Counted(Increment),
    /// It may have taken effect.
    Unknown,
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Counted(Increment { value, from, until }) => {
                write!(f, "counted {value} {} {}", from.as_nanos(), until.as_nanos())
            }
            Self::Unknown => f.write_str("unknown"),
        }
    }
}

impl FromStr for Line {
    type Err = ();

    /// Fails for lines that are not from a client.
    fn from_str(line: &str) -> Result<Self, ()> {
        let words: Vec<&str> = line.split(' ').collect();
        let number = |text: &str| text.parse::<u64>().map_err(|_| ());
        match words[..] {
            ["unknown"] => Ok(Self::Unknown),
            ["counted", value, from, until] => Ok(Self::Counted(Increment {
                value: number(value)?,
                from: Duration::from_nanos(number(from)?),
                until: Duration::from_nanos(number(until)?),
            })),
            _ => Err(()),
        }
    }
}

/// Creates the counter and its lock.
pub fn make(dir: &Path) -> io::Result<()> {
    fs::write(dir.join("counter"), format!("{:0DIGITS$}", 0))?;
    fs::write(dir.join("lock"), "")
}

/// Reads the counter. Fails with `InvalidData` if it does not contain a number.
pub fn value(dir: &Path) -> io::Result<u64> {
    let text = fs::read_to_string(dir.join("counter"))?;
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, format!("the counter holds {text:?}"));
    if text.len() == DIGITS { text.parse().map_err(|_| damaged()) } else { Err(damaged()) }
}

enum Attempt {
    Counted(Increment),
    /// Nothing was changed.
    Refused(io::Error),
    Unknown,
}

fn attempt(dir: &Path, stop: &AtomicBool) -> Attempt {
    let held = || -> io::Result<Option<File>> {
        let lock = File::options().read(true).write(true).open(dir.join("lock"))?;
        loop {
            match lock.try_lock() {
                Ok(()) => return Ok(Some(lock)),
                Err(fs::TryLockError::WouldBlock) if stop.load(Ordering::Relaxed) => return Ok(None),
                Err(fs::TryLockError::WouldBlock) => thread::sleep(POLL),
                Err(fs::TryLockError::Error(error)) => return Err(error),
            }
        }
    };
    let lock = match held() {
        Ok(Some(lock)) => lock,
        Ok(None) => return Attempt::Refused(io::ErrorKind::WouldBlock.into()),
        Err(error) => return Attempt::Refused(error),
    };
    let from = sys::monotonic();
    let value = match value(dir) {
        Ok(old) => old + 1,
        Err(error) => return Attempt::Refused(error),
    };
    let written = || -> io::Result<()> {
        let file = File::options().write(true).open(dir.join("counter"))?;
        file.write_all_at(format!("{value:0DIGITS$}").as_bytes(), 0)?;
        file.sync_all()
    };
    let written = written();
    let until = sys::monotonic();
    // Release the lock only now: it must be held until `until`.
    drop(lock);
    if written.is_ok() { Attempt::Counted(Increment { value, from, until }) } else { Attempt::Unknown }
}

fn client(dir: &Path, stop: &AtomicBool, random: SeededRng) {
    let tell = |line: Line| {
        // One write per line. If nobody reads it, there is nothing to do.
        let _gone = io::stdout().lock().write_all(format!("{line}\n").as_bytes());
    };
    while !stop.load(Ordering::Relaxed) {
        match attempt(dir, stop) {
            Attempt::Counted(increment) => {
                tell(Line::Counted(increment));
                thread::sleep(Duration::from_micros(random.below(5_000) as u64));
            }
            Attempt::Refused(reason) => {
                assert_ne!(reason.kind(), io::ErrorKind::InvalidData, "under the lock: {reason}");
                thread::sleep(AFTER_ERROR);
            }
            Attempt::Unknown => {
                tell(Line::Unknown);
                thread::sleep(AFTER_ERROR);
            }
        }
    }
}

/// Runs clients on one mount and prints their reports until stdin is closed. Must run in a separate process
/// that starts no others: a child would close inherited descriptors, which blocks if the mount's node was
/// just disconnected.
pub fn clients(dir: &Path, seeds: &[u64]) {
    let stop = AtomicBool::new(false);
    // The current line may contain other output.
    println!();
    thread::scope(|scope| {
        for seed in seeds {
            let stop = &stop;
            scope.spawn(move || client(dir, stop, SeededRng::seeded(*seed)));
        }
        for _ in io::stdin().lock().lines() {}
        stop.store(true, Ordering::Relaxed);
    });
}

/// What is wrong with a run that left the counter at `last`, if anything.
pub fn evaluate(done: &[Increment], unknown: u64, last: u64) -> Option<String> {
    let mut done = done.to_vec();
    done.sort_by_key(|i| (i.value, i.from));
    for pair in done.windows(2) {
        let one = pair[0];
        let two = pair[1];
        if one.value == two.value {
            return Some(format!("{} was counted twice", one.value));
        }
        let until = one.until.min(one.from + LOCK_LIFETIME);
        if two.from < until {
            let by = until - two.from;
            return Some(format!(
                "the clients that counted {} and {} held the lock at once for {by:?}",
                one.value, two.value
            ));
        }
    }
    let count = done.len() as u64;
    let greatest = done.last().map_or(0, |i| i.value);
    if last < greatest || last < count {
        return Some(format!(
            "the counter ends at {last}, but {count} increments were acknowledged, up to {greatest}"
        ));
    }
    if last > count + unknown {
        return Some(format!(
            "the counter ends at {last} after {count} acknowledged and {unknown} unknown increments"
        ));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(value: u64, from: u64, until: u64) -> Increment {
        Increment { value, from: Duration::from_millis(from), until: Duration::from_millis(until) }
    }

    #[test]
    fn lines_come_back() {
        for line in [Line::Unknown, Line::Counted(at(7, 1, 2))] {
            assert_eq!(line.to_string().parse(), Ok(line));
        }
        assert!("counted 1 2".parse::<Line>().is_err() && "".parse::<Line>().is_err());
    }

    #[test]
    fn what_is_wrong_is_found() {
        let good = [at(2, 20, 30), at(1, 0, 10), at(4, 30, 50)];
        assert_eq!(evaluate(&good, 1, 4), None);
        assert_eq!(evaluate(&good, 2, 5), None);
        assert_eq!(evaluate(&[], 0, 0), None);
        assert_eq!(evaluate(&[at(1, 0, 26_000), at(2, 11_000, 11_010)], 0, 2), None, "its node was frozen");
        for (done, unknown, last, word) in [
            (vec![at(1, 0, 10), at(1, 20, 30)], 1, 2, "twice"),
            (vec![at(1, 0, 10), at(2, 9, 30)], 0, 2, "at once"),
            (vec![at(1, 0, 26_000), at(2, 5_000, 5_010)], 0, 2, "at once"),
            (vec![at(2, 0, 10), at(1, 20, 30)], 0, 2, "at once"),
            (vec![at(1, 0, 10), at(3, 20, 30)], 0, 2, "ends at 2"),
            (vec![at(1, 0, 10)], 1, 3, "ends at 3"),
            (vec![at(1, 0, 10), at(2, 20, 30)], 0, 1, "ends at 1"),
        ] {
            let found = evaluate(&done, unknown, last).unwrap();
            assert!(found.contains(word), "{found}");
        }
    }
}
