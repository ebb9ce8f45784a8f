//! This process: how it replaces itself, when it ends, and how many files it can open.

use anyhow::{Context, Result};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, set_parent_process_death_signal, setrlimit};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The join token can be passed in this environment variable.
pub const TOKEN_VARIABLE: &str = "HFCACHE_TOKEN";

/// Replaces this process with a new `hfcache` that keeps the PID; returns only on failure. This drops all old
/// state, and removes join tokens from the command line and environment, where other users could read them.
pub fn replace(arguments: impl IntoIterator<Item = OsString>) -> anyhow::Error {
    let mut command = Command::new("/proc/self/exe");
    command.args(arguments).env_remove(TOKEN_VARIABLE);
    if let Some(name) = std::env::args_os().next() {
        command.arg0(name);
    }
    anyhow::Error::from(command.exec()).context("restart")
}

/// Makes the kernel send SIGTERM when the thread that started this process ends.
pub fn end_with_parent() -> Result<()> {
    set_parent_process_death_signal(Some(Signal::TERM))
        .context("request a signal at the end of the parent process")
}

/// The device and the inode of a program.
pub type ProgramFile = (u64, u64);

/// The file that this process runs, even if it has been replaced since.
pub fn program() -> Option<ProgramFile> {
    std::fs::metadata("/proc/self/exe").ok().map(|file| (file.dev(), file.ino()))
}

/// Administrators and logrotate send SIGHUP to daemons, and systemd does not restart one that ends by it. The
/// processes that this one starts ignore it, too.
pub fn ignore_hangups() {
    // SAFETY: this installs no handler.
    unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) };
}

/// Raises the limit of open files to the maximum.
pub fn raise_open_files() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum
        && let Err(e) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
    {
        tracing::warn!(error = %e, "raise the limit of open files");
    }
}
