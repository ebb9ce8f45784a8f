//! Waiting for conditions, and giving up on calls that hang.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// Interval between checks.
const POLL: Duration = Duration::from_millis(20);
/// How much the time of a cluster may differ from that of this machine.
const SKEW: Duration = Duration::from_millis(100);

/// A time between the previous step and the next one, as commands accept it.
pub fn moment() -> String {
    thread::sleep(SKEW);
    let date = Command::new("date").args(["-u", "+%Y-%m-%dT%H:%M:%S.%NZ"]).output().expect("run date");
    thread::sleep(SKEW);
    String::from_utf8(date.stdout).expect("text").trim().to_owned()
}

/// Waits until `condition` is true; panics after `limit`.
#[track_caller]
pub fn eventually(what: &str, limit: Duration, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < limit, "{what}: timed out after {limit:?}");
        thread::sleep(POLL);
    }
}

/// Waits until `probe` succeeds; panics with its last error after `limit`.
#[track_caller]
pub fn until<T>(what: &str, limit: Duration, mut probe: impl FnMut() -> Result<T, String>) -> T {
    let start = Instant::now();
    loop {
        match probe() {
            Ok(value) => return value,
            Err(error) => assert!(start.elapsed() < limit, "{what}: timed out after {limit:?}: {error}"),
        }
        thread::sleep(POLL);
    }
}

/// Runs something that may block forever, such as a call on a mount whose daemon is stopped, in its own
/// thread. Panics after `limit`; the thread then ends when the cluster is torn down.
#[track_caller]
pub fn within<T: Send + 'static>(
    limit: Duration,
    what: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> T {
    match try_within(limit, body) {
        Some(value) => value,
        None => panic!("{what}: did not return within {limit:?}"),
    }
}

/// Like [`within`], but returns `None` after `limit`.
pub fn try_within<T: Send + 'static>(
    limit: Duration,
    body: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (tell, told) = mpsc::sync_channel(1);
    thread::Builder::new()
        .name("within".into())
        .spawn(move || {
            // The receiver may have given up.
            let _ = tell.send(catch_unwind(AssertUnwindSafe(body)));
        })
        .expect("start a thread");
    match told.recv_timeout(limit) {
        Ok(Ok(value)) => Some(value),
        Ok(Err(panic)) => resume_unwind(panic),
        Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_comes_through_and_a_block_is_left() {
        assert_eq!(within(Duration::from_secs(60), "add", || 1 + 1), 2);
        let (keep, blocked) = mpsc::channel::<()>();
        assert!(try_within(Duration::from_millis(10), move || blocked.recv()).is_none());
        drop(keep);
    }

    #[test]
    #[should_panic(expected = "the reason")]
    fn a_panic_comes_through() {
        within(Duration::from_secs(60), "panic", || panic!("the reason"));
    }

    #[test]
    #[should_panic(expected = "pigs fly: timed out after 0ns: they walk")]
    fn a_probe_says_why() {
        until::<()>("pigs fly", Duration::ZERO, || Err("they walk".into()));
    }
}
