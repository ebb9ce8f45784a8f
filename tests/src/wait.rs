//! Waiting for conditions, and giving up on calls that hang.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// The only time limit of waits and commands. It tells a hang from a busy machine, and checks no promise.
pub const HANGS_AFTER: Duration = Duration::from_secs(300);
/// The interval between checks grows with the time of waiting.
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(500);
const ROUNDS_MAX: usize = 50;
/// How much the time of a cluster may differ from that of this machine.
const SKEW: Duration = Duration::from_millis(100);

/// A time between the previous step and the next one, as commands accept it.
pub fn moment() -> String {
    thread::sleep(SKEW);
    let date = Command::new("date").args(["-u", "+%Y-%m-%dT%H:%M:%S.%NZ"]).output().expect("run date");
    thread::sleep(SKEW);
    String::from_utf8(date.stdout).expect("text").trim().to_owned()
}

/// Waits until a time that the product has been given is over. Waiting for longer must do no harm.
pub fn let_pass(time: Duration) {
    thread::sleep(time + SKEW);
}

/// Lets the nodes finish their background work. `round` runs `hfcache node settle` on each of them, and returns what
/// that prints. Work on one node can cause more on others, so this repeats until the log stays as it is.
pub(crate) fn settle(mut round: impl FnMut() -> Vec<String>) {
    let mut before = round();
    for _ in 0..ROUNDS_MAX {
        let now = round();
        if now == std::mem::replace(&mut before, now.clone()) {
            return;
        }
    }
    panic!("the cluster still changes after {ROUNDS_MAX} rounds of its background work");
}

/// Waits until `condition` is true. This is for other programs and for recovery from faults. For the background work
/// of healthy nodes, use `settle` of the cluster or the site, and look once.
#[track_caller]
pub fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    until(what, || if condition() { Ok(()) } else { Err("it is still false".into()) });
}

/// Like [`eventually`], for a probe that returns a value, or says what is missing.
#[track_caller]
pub fn until<T>(what: &str, probe: impl FnMut() -> Result<T, String>) -> T {
    poll(what, HANGS_AFTER, probe)
}

/// Like [`until`], for benchmarks, which may wait for longer.
#[track_caller]
pub fn poll<T>(what: &str, limit: Duration, mut probe: impl FnMut() -> Result<T, String>) -> T {
    let start = Instant::now();
    loop {
        match probe() {
            Ok(value) => return value,
            Err(error) => assert!(start.elapsed() < limit, "{what}: timed out after {limit:?}: {error}"),
        }
        // Many probes start a program, which would take the processor from the nodes.
        thread::sleep((start.elapsed() / 4).clamp(POLL_MIN, POLL_MAX));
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
        poll::<()>("pigs fly", Duration::ZERO, || Err("they walk".into()));
    }
}
