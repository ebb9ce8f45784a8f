//! Counts repeated lines instead of logging each, so that no user can flood the log and push the audit log out of it.
//!
//! | lines | in each period |
//! |---|---|
//! | refusals | each different one once, and only the first few of each user |
//! | the rest of the audit log | all, because each records a download or a change |
//! | all others from `info` on | the first hundred of each kind |

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::sync::LazyLock;
use std::time::Duration;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

const AUDIT: &str = "hfcache_audit";
const PERIOD: Duration = Duration::from_secs(30);
const REFUSALS_PER_USER: u64 = 20;
/// In containers, one user can have thousands of IDs. Beyond so many, they share one count.
const USERS_MAX: usize = 16;
const LINES_PER_KIND: u64 = 100;
/// Longer lines are cut where they are remembered.
const TEXT_MAX: usize = 1_024;
/// Only the lines with the counts have this field.
const COUNT: &str = "repeats";

static COUNTS: LazyLock<Mutex<Counts>> = LazyLock::new(Mutex::default);

/// The fields of an event.
#[derive(Default)]
struct Line {
    message: String,
    /// The user, or else the address of the client.
    who: String,
    text: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => return self.message = format!("{value:?}"),
            name @ ("uid" | "client") if self.who.is_empty() => self.who = format!(" {name}={value:?}"),
            _ => {}
        }
        let _infallible = write!(self.text, " {field}={value:?}");
    }
}

/// The refusals of one user.
#[derive(Default)]
struct Refusals {
    /// Those that were logged, and how often each came again.
    logged: BTreeMap<String, u64>,
    others: u64,
}

/// What has come in this period.
#[derive(Default)]
struct Counts {
    refusals: BTreeMap<String, Refusals>,
    /// By the place in the source: how many have come, and the last one that was left out.
    kinds: BTreeMap<&'static str, (u64, String)>,
}

fn shortened(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(TEXT_MAX));
    text.shrink_to_fit();
    text
}

impl Counts {
    /// Returns whether to log a line of the audit log.
    fn admit_audit(&mut self, Line { message, mut who, text }: Line) -> bool {
        if message != "refused" {
            return true;
        }
        if self.refusals.len() >= USERS_MAX && !self.refusals.contains_key(&who) {
            who.clear();
        }
        let (Refusals { logged, others }, text) = (self.refusals.entry(who).or_default(), shortened(text));
        if let Some(repeats) = logged.get_mut(&text) {
            *repeats += 1;
            return false;
        }
        let has_room = (logged.len() as u64) < REFUSALS_PER_USER;
        if has_room {
            logged.insert(text, 0);
        } else {
            *others += 1;
        }
        has_room
    }

    /// Returns whether to log any other line.
    fn admit(&mut self, kind: &'static str, Line { message, text, .. }: Line) -> bool {
        let (count, last) = self.kinds.entry(kind).or_default();
        *count += 1;
        if *count > LINES_PER_KIND {
            *last = shortened(message + &text);
        }
        *count <= LINES_PER_KIND
    }

    /// What the audit log has left out, and how often.
    fn left_out_of_audit(&self) -> Vec<(String, u64)> {
        let mut lines = Vec::new();
        for (who, Refusals { logged, others }) in &self.refusals {
            lines.extend(logged.iter().map(|(text, repeats)| (format!("refused again{text}"), *repeats)));
            lines.push((format!("refused other requests{who}"), *others));
        }
        lines.retain(|(_, repeats)| *repeats > 0);
        lines
    }
}

/// Logs the counts of what was left out, and begins a new period.
pub fn log_counts() {
    let counts = std::mem::take(&mut *COUNTS.lock());
    for (line, repeats) in counts.left_out_of_audit() {
        tracing::info!(target: AUDIT, repeats, "{line}");
    }
    for (count, last) in counts.kinds.into_values().filter(|(count, _)| *count > LINES_PER_KIND) {
        tracing::warn!(repeats = count - LINES_PER_KIND, "left out lines like: {last}");
    }
}

pub(super) struct LimitRepeats;

impl LimitRepeats {
    pub(super) fn start() -> std::io::Result<Self> {
        let count = || {
            loop {
                std::thread::sleep(PERIOD);
                log_counts();
            }
        };
        std::thread::Builder::new().name("log-counts".into()).spawn(count).map(|_| Self)
    }
}

impl<S: Subscriber> Layer<S> for LimitRepeats {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let about = event.metadata();
        if *about.level() > Level::INFO || about.fields().field(COUNT).is_some() {
            return true;
        }
        let mut line = Line::default();
        event.record(&mut line);
        let mut counts = COUNTS.lock();
        if about.target() == AUDIT { counts.admit_audit(line) } else { counts.admit(about.name(), line) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(message: &str, uid: u64, path: u64) -> Line {
        let who = format!(" uid={uid}");
        Line { message: message.into(), text: format!("{who} path={path}"), who }
    }

    #[test]
    fn refusals_are_few_lines_whatever_varies_and_all_are_counted() {
        for (users, paths, expected) in [(1, 1, 1), (1, 4_000, 20), (4_000, 1, 36), (10, 3, 30)] {
            let mut counts = Counts::default();
            let logged =
                (0..4_000).filter(|n| counts.admit_audit(line("refused", n % users, n % paths))).count();
            let left_out = counts.left_out_of_audit();
            assert_eq!(logged, expected, "{users} users, {paths} paths");
            assert_eq!(left_out.iter().map(|(_, repeats)| repeats).sum::<u64>(), 4_000 - logged as u64);
            assert!(left_out.len() <= logged && counts.refusals.len() <= USERS_MAX + 1);
        }
    }

    #[test]
    fn no_change_and_no_download_is_left_out() {
        let mut counts = Counts::default();
        assert!((0..9_000).all(|_| counts.admit_audit(line("downloaded", 1, 1))));
        assert!((0..9_000).all(|_| counts.admit_audit(line("removed", 1, 1))));
        assert_eq!(counts.left_out_of_audit(), []);
    }

    #[test]
    fn each_other_kind_of_line_has_its_own_limit() {
        let mut counts = Counts::default();
        assert_eq!((0..500).filter(|n| counts.admit("one", line("failed", 1, *n))).count(), 100);
        assert!(counts.admit("other", line("failed", 1, 1)));
        assert_eq!(counts.kinds["one"], (500, "failed uid=1 path=499".to_owned()));
    }
}
