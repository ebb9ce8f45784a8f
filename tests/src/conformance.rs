//! Third-party test suites for file systems, run on a local ext4 and on the mount of a node.
//!
//! The reference is ext4 on the same machine: what passes there must pass on the mount. Exceptions are listed
//! in [`exclusions`] with a reason, and must still fail.

pub mod calls;
pub mod exclusions;
pub mod exerciser;
pub mod fsx;
pub mod kernel;
pub mod pjdfstest;
pub mod place;
pub mod stress;
pub mod tools;
pub mod verdict;

/// A number from the environment, or `default`.
pub fn setting(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {text:?}")),
        Err(_) => default,
    }
}

/// `HFCACHE_SEED`, which is new in each daily run. Callers must print it.
pub fn seed() -> u64 {
    setting("HFCACHE_SEED", 1)
}
