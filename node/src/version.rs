//! Which program this is: its version, its commit, and the newest cluster version that it supports.

use hfcache_base::wire;
use std::sync::{LazyLock, OnceLock};

pub(crate) const NUMBER: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<Option<&str>> = OnceLock::new();

/// Records the commit of this build. Only `main` knows it, so that the library does not change with each
/// commit.
pub fn set_commit(commit: Option<&'static str>) {
    COMMIT.get_or_init(|| commit);
}

pub(crate) fn commit() -> Option<&'static str> {
    COMMIT.get().copied().flatten()
}

/// What `--version` prints. Scripts rely on the number being first.
pub fn line() -> &'static str {
    static LINE: LazyLock<String> = LazyLock::new(|| {
        format!("{NUMBER} (commit {}, cluster version {})", commit().unwrap_or("unknown"), wire::VERSION)
    });
    LINE.as_str()
}
