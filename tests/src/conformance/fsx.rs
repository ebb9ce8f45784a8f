//! Runs the crate `fsx`, a file system exerciser, on one file.

use super::tools;
use crate::node;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const VERSION: &str = "0.3.2";

/// Operations per process. fsx never unmaps what it mapped for reading. After more operations than this, each
/// call is slow because of all the mappings, and in the end mmap fails.
const ROUND: u64 = 25_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// `pread`, `pwrite` and `sendfile`.
    Buffered,
    /// Mostly mappings.
    Mapped,
}

#[derive(Debug)]
pub struct Fsx {
    program: PathBuf,
    scratch: PathBuf,
}

impl Fsx {
    /// Installs fsx. What it stores on failure goes to `scratch`.
    pub fn new(scratch: &Path) -> Self {
        Self { program: tools::from_crates_io("fsx", VERSION), scratch: scratch.into() }
    }

    /// Runs operations on a file in `dir`, starting over with another seed every 25,000 operations. If a byte
    /// is wrong, fails with the seed and the output.
    pub fn run(
        &self,
        mode: Mode,
        dir: &Path,
        operations: u64,
        seed: u64,
        timeout: Duration,
    ) -> Result<(), String> {
        let config = self.scratch.join(format!("fsx-{mode:?}.toml"));
        std::fs::write(&config, configuration(mode)).expect("write a configuration");
        for (round, done) in (0..operations).step_by(ROUND as usize).enumerate() {
            let seed = seed.wrapping_add(round as u64);
            self.round(&config, dir, ROUND.min(operations - done), seed, timeout)?;
        }
        Ok(())
    }

    fn round(
        &self,
        config: &Path,
        dir: &Path,
        operations: u64,
        seed: u64,
        timeout: Duration,
    ) -> Result<(), String> {
        let mut command = Command::new(&self.program);
        command.arg("-f").arg(config).arg("-N").arg(operations.to_string()).arg("-S").arg(seed.to_string());
        command.arg("-P").arg(&self.scratch).arg(dir.join("fsx")).env("NO_COLOR", "1");
        let output = node::run(command, timeout)
            .ok_or_else(|| format!("seed {seed} (HFCACHE_SEED): fsx did not finish within {timeout:?}"))?;
        if output.status.success() {
            return Ok(());
        }
        let printed =
            String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
        let lines: Vec<&str> = printed.lines().collect();
        let first = lines.iter().take(30).copied();
        let last = lines.iter().skip(30.max(lines.len().saturating_sub(60))).copied();
        let history: Vec<&str> = first.chain(last).collect();
        Err(format!("seed {seed} (HFCACHE_SEED): fsx: {}\n{}", output.status, history.join("\n")))
    }
}

fn configuration(mode: Mode) -> String {
    let (maps, plain) = match mode {
        Mode::Buffered => (0, 10),
        Mode::Mapped => (10, 3),
    };
    // Mappings end at page boundaries, so a small file is enough to have many of them. Operations must not be
    // empty: posix_fallocate returns EINVAL for those on every file system, which fsx would take for "not
    // supported".
    format!(
        "flen = 300000\n[opsize]\nmin = 1\nmax = 65536\n[weights]\nclose_open = 1\ninvalidate = {}\nmapread = {maps}\nmapwrite = \
         {maps}\nread = {plain}\nwrite = {plain}\ntruncate = 3\nfsync = 0.5\nfdatasync = 0.5\nposix_fallocate = \
         1\npunch_hole = 2\nsendfile = {}\nposix_fadvise = 1\ncopy_file_range = 2\n",
        maps / 10,
        plain / 5
    )
}
