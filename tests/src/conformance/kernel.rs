//! Kernel messages during a suite: a warning is a failure, even if every case passes.

use crate::record_skip;
use std::io::Write as _;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

/// Marks of messages that indicate a problem.
const BAD: [&str; 6] = ["BUG:", "WARNING:", "blocked for more than", "Oops", "general protection", "fuse:"];

fn lines() -> Option<Vec<String>> {
    let output = Command::new("dmesg").output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).lines().map(Into::into).collect())
}

/// Kernel messages so far.
#[derive(Debug)]
pub struct Messages(Option<Vec<String>>);

impl Messages {
    pub fn now() -> Self {
        let before = lines();
        if before.is_none() {
            record_skip("cannot read kernel messages");
        }
        Self(before)
    }

    /// Problems reported since then.
    pub fn problems(&self) -> Vec<String> {
        let Some(before) = &self.0 else { return Vec::new() };
        problems(before, &lines().unwrap_or_default())
    }
}

fn problems(before: &[String], after: &[String]) -> Vec<String> {
    // The ring buffer drops its oldest lines, so counting lines would not work.
    let old: std::collections::BTreeSet<&String> = before.iter().collect();
    after.iter().filter(|l| !old.contains(l) && BAD.iter().any(|b| l.contains(b))).cloned().collect()
}

/// Writes a line per second to the kernel log while `doing` runs. If two readers of /proc/kmsg have both seen
/// the last message, the slower one blocks until the next, even with `O_NONBLOCK`. stress-ng's `procfs` reads
/// it with several threads and would hang on an idle machine.
pub fn never_silent<T>(doing: impl FnOnce() -> T) -> T {
    thread::scope(|scope| {
        let (stop, stopped) = mpsc::channel::<()>();
        scope.spawn(move || {
            while stopped.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                let log = std::fs::File::options().write(true).open("/dev/kmsg");
                // If the log can't be written, it most likely can't be read either, so nobody waits for it.
                let _ = log.and_then(|mut log| log.write_all(b"<7>hfcache tests: still at it"));
            }
        });
        let done = doing();
        drop(stop);
        done
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_lines_that_mean_harm_count() {
        let say = |lines: &[&str]| lines.iter().map(|&l| l.to_owned()).collect::<Vec<_>>();
        let before = say(&["[1.0] WARNING: old", "[1.1] usb"]);
        let after =
            say(&["[1.1] usb", "[2.0] EXT4-fs mounted", "[2.1] INFO: task x blocked for more than 120 s"]);
        assert_eq!(problems(&before, &after), say(&["[2.1] INFO: task x blocked for more than 120 s"]));
    }
}
