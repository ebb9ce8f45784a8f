//! Registers in the file system. A write creates something new and renames it over the register; a read looks
//! up the name and reads what it finds. Names are linearizable, so the registers must be, too.
//!
//! The value is in a file, in a symlink, or in a file in a new directory that a symlink leads to. About such
//! a directory, its node decides alone until somebody follows the link.

use crate::history::{Ask, History, Outcome};
use hfcache_tests::SeededRng;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

/// Number of registers, one of each kind. Few, so that nodes compete for them.
pub const KEYS: usize = 3;
/// Longest pause between operations. Pauses vary, so that some clients are between two calls when their node
/// freezes, and make the next one while it is frozen.
const THINK_MAX_US: usize = 16_000;
/// Pause after an error, like a real client.
const AFTER_ERROR: Duration = Duration::from_millis(50);

#[derive(Clone, Copy)]
enum Holder {
    File,
    Link,
    Directory,
}

const HOLDERS: [Holder; KEYS] = [Holder::File, Holder::Link, Holder::Directory];
/// The file in a [`Holder::Directory`].
const VALUE: &str = "value";

fn damaged(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the register holds {text:?}"))
}

/// Shared by all clients of a run.
#[derive(Debug, Default)]
pub struct Run {
    pub history: History,
    /// The next unused value.
    pub values: AtomicU64,
    /// Tells the clients to stop.
    pub stop: AtomicBool,
}

/// Reads a register through a mount. Fails with `InvalidData` if it does not contain a number.
pub fn read(dir: &Path, key: usize) -> io::Result<u64> {
    let path = dir.join(format!("r{key}"));
    let text = match HOLDERS[key] {
        Holder::File => fs::read_to_string(path)?,
        Holder::Link => fs::read_link(path)?.to_string_lossy().into_owned(),
        Holder::Directory => fs::read_to_string(path.join(VALUE))?,
    };
    text.parse().map_err(|_| damaged(&text))
}

/// Makes a directory with the value and some neighbours, and a link that leads there.
fn fill_directory(dir: &Path, name: &str, text: &str, link: &Path) -> io::Result<()> {
    let new = dir.join(name);
    fs::create_dir(&new)?;
    for n in 0..3 {
        fs::write(new.join(format!("f{n}")), vec![b'.'; n * 10_000])?;
    }
    fs::write(new.join("new"), text)?;
    fs::rename(new.join("new"), new.join(VALUE))?;
    symlink(name, link)
}

/// Writes a register through a mount. Returns [`Outcome::Info`] if it may or may not have been written.
pub fn write(dir: &Path, key: usize, value: u64) -> Outcome {
    let temporary = dir.join(format!("t{key}-{value}"));
    let text = value.to_string();
    let made = match HOLDERS[key] {
        Holder::File => fs::write(&temporary, &text),
        Holder::Link => symlink(&text, &temporary),
        Holder::Directory => fill_directory(dir, &format!("d{key}-{value}"), &text, &temporary),
    };
    if made.is_err() {
        // The register is unchanged.
        return Outcome::Fail;
    }
    match fs::rename(&temporary, dir.join(format!("r{key}"))) {
        Ok(()) => Outcome::Ok(value),
        Err(_) => Outcome::Info,
    }
}

/// Operations of each client that succeed. A busy machine needs longer for them than all faults take.
const OPERATIONS_MIN: usize = 70;

/// Runs one client on one mount until told to stop, but does not end before it has done enough. `restarts` is
/// incremented before the mount's node is killed, and again once it is back: in between, the path may lead to
/// the empty mount point.
pub fn client(me: usize, dir: &Path, run: &Run, restarts: &AtomicU64, random: SeededRng) {
    let Run { history, values, stop } = run;
    let mut done = 0;
    while !stop.load(Ordering::Relaxed) || done < OPERATIONS_MIN {
        let before = restarts.load(Ordering::SeqCst);
        let key = random.below(KEYS);
        let outcome = if random.below(5) < 2 {
            let value = values.fetch_add(1, Ordering::Relaxed);
            history.record(me, key, Ask::Write(value), || write(dir, key, value))
        } else {
            history.record(me, key, Ask::Read, || match read(dir, key) {
                Ok(value) => Outcome::Ok(value),
                Err(error) => {
                    assert_ne!(error.kind(), io::ErrorKind::InvalidData, "register {key}: {error}");
                    let mounted = before.is_multiple_of(2) && restarts.load(Ordering::SeqCst) == before;
                    let missing = error.kind() == io::ErrorKind::NotFound;
                    assert!(!(mounted && missing), "register {key} is missing: {error}");
                    Outcome::Fail
                }
            })
        };
        done += usize::from(matches!(outcome, Outcome::Ok(_)));
        let think = Duration::from_micros(random.below(THINK_MAX_US) as u64);
        thread::sleep(if matches!(outcome, Outcome::Ok(_)) { think } else { AFTER_ERROR });
    }
}
