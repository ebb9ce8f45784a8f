//! Reads what the kernel tells about processes.

use std::path::Path;

/// The text of a file in `/proc`. The kernel cuts the name of a process after 15 bytes, even within a character, so
/// the file need not be UTF-8.
pub fn proc_text(path: impl AsRef<Path>) -> Option<String> {
    std::fs::read(path).ok().map(String::from_utf8_lossy_owned)
}
