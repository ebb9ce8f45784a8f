//! Measurements made by tests. They are printed and appended as JSON lines to
//! `target/hfcache-tests/measured.jsonl`. They don't fail tests, because a busy machine is not a bug.

use serde_json::{Value, json};
use std::fs::File;
use std::io::Write;
use std::time::{Instant, SystemTime};

/// Records the seconds since `start`.
pub fn record_time(test: &str, what: &str, start: Instant) {
    record(test, what, start.elapsed().as_secs_f64(), "s");
}

/// Records how many of something there were per second since `start`.
pub fn record_rate(test: &str, what: &str, count: u64, start: Instant) {
    record(test, what, count as f64 / start.elapsed().as_secs_f64(), "per s");
}

pub fn record(test: &str, what: &str, value: f64, unit: &str) {
    println!("  measured {test}: {what} = {value:.3} {unit}");
    let at = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |d| d.as_secs());
    let line: Value = json!({ "at": at, "test": test, "what": what, "value": value, "unit": unit });
    let dir = crate::binary::target_dirs().0.join("hfcache-tests");
    // Failing to store a measurement must not fail the test.
    let kept = std::fs::create_dir_all(&dir)
        .and_then(|()| File::options().create(true).append(true).open(dir.join("measured.jsonl")))
        .and_then(|mut file| writeln!(file, "{line}"));
    if let Err(error) = kept {
        println!("  (could not store that: {error})");
    }
}
