//! Decides whether a signal ends the wait of a program that opens or reads a file. The kernel interrupts a request for
//! every signal, but programs do not expect `open` to fail because they were paused, or because a child has ended.

use super::procfs::proc_text;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::sleep;

/// The kernel only reports the first signal, so later ones have to be looked for.
const POLL_PAUSE: Duration = Duration::from_millis(200);
/// Opening a stored file takes less time than this.
const UNSEEN_GRACE: Duration = Duration::from_secs(2);
/// The signals that do not end a program without a handler.
const HARMLESS: [i32; 8] = [
    libc::SIGCHLD,
    libc::SIGCONT,
    libc::SIGSTOP,
    libc::SIGTSTP,
    libc::SIGTTIN,
    libc::SIGTTOU,
    libc::SIGURG,
    libc::SIGWINCH,
];

/// Returns when a thread has got SIGINT, or a signal that ends its program. For a thread that this process cannot
/// see, any signal counts, because its program could not be ended otherwise.
pub(super) async fn ending(thread: u32, interrupted: &Notify) {
    loop {
        sleep(POLL_PAUSE).await;
        match proc_text(format!("/proc/{thread}/status")).as_deref().and_then(is_ending) {
            Some(true) => return,
            Some(false) => {}
            None => break,
        }
    }
    interrupted.notified().await;
    sleep(UNSEEN_GRACE).await;
}

fn is_ending(status: &str) -> Option<bool> {
    let mask = |name: &str| {
        let digits = status.lines().find_map(|line| line.strip_prefix(name))?;
        u64::from_str_radix(digits.trim(), 16).ok()
    };
    let bit = |signal: i32| 1u64 << (signal - 1);
    let pending = (mask("SigPnd:")? | mask("ShdPnd:")?) & !mask("SigBlk:")? & !mask("SigIgn:")?;
    let survived = mask("SigCgt:")? & !bit(libc::SIGINT) | HARMLESS.map(bit).iter().sum::<u64>();
    Some(pending & !survived != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ends(signal: i32, blocked: bool, caught: bool) -> bool {
        let mask = |is_set: bool| u64::from(is_set) << (signal - 1);
        let (pending, blocked, caught) = (mask(true), mask(blocked), mask(caught));
        let status = format!(
            "SigPnd:\t0\nShdPnd:\t{pending:016x}\nSigBlk:\t{blocked:016x}\nSigIgn:\t0\nSigCgt:\t{caught:016x}\n"
        );
        is_ending(&status).unwrap()
    }

    #[test]
    fn only_sigint_and_fatal_signals_end_the_wait() {
        assert!(ends(libc::SIGKILL, false, false) && ends(libc::SIGTERM, false, false));
        assert!(ends(libc::SIGINT, false, true));
        assert!(!ends(libc::SIGTERM, false, true) && !ends(libc::SIGINT, true, true));
        assert!(!ends(libc::SIGTSTP, false, false) && !ends(libc::SIGCHLD, false, true));
        assert_eq!(is_ending(""), None);
    }
}
