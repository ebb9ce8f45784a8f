//! The variables that a failure sets, so that a job which goes on reaches neither the Hub nor another cache. What they
//! replace is saved, and the next success brings it back.

use super::{CACHE, Change, OTHER_CACHES, TOOL_CACHES, for_apptainer};
use crate::parse::SLURM_LOCK;
use hfcache_base::seam::views::CacheView;
use hfcache_layout::LockFile;

/// Stands in for the mount point. Without it, clients would write to the user's home.
pub(super) const NOWHERE: &str = "/dev/null/hfcache-is-not-running";
/// How the values begin that are no paths.
pub(super) const FAILED: &str = "hfcache-env-failed";
/// Comes before the name of a variable that was replaced.
pub(super) const SAVED: &str = "HFCACHE_SAVED_";
const ENDPOINT: &str = "HF_ENDPOINT";
/// The variables for caches, with their directories in a mount.
const DIRECTORIES: [(&str, &str); 3] =
    [(CACHE, "hub"), ("HF_DATASETS_CACHE", "datasets"), ("HF_ASSETS_CACHE", "assets")];
const REASON_MAX: usize = 200;

pub(super) fn is_refusing(value: &str) -> bool {
    value.starts_with(FAILED) || value.starts_with(NOWHERE)
}

/// An address with the reason as its scheme. Clients refuse that at once, without a retry, a proxy or a fallback to
/// their cache, and their error shows it.
pub(super) fn endpoint(reason: &str) -> String {
    let words = reason.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut scheme = words.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    scheme.truncate(REASON_MAX);
    format!("{FAILED}.{scheme}://127.0.0.1:0")
}

fn current(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn saved(name: &str) -> String {
    format!("{SAVED}{name}")
}

/// The value that a variable would have if nothing had failed.
pub(super) fn before(name: &str) -> Option<String> {
    match current(name) {
        Some(value) if is_refusing(&value) => current(&saved(name)),
        // Loading a module again first removes what it has set.
        None if name == ENDPOINT => current(&saved(name)),
        value => value,
    }
}

/// `locks` are the variables for a lock file that has failed, too.
pub(super) fn changes(reason: &str, locks: Vec<(&'static str, String)>) -> Vec<Change> {
    let keeps_lock = locks.is_empty();
    let mut values = vec![(ENDPOINT, endpoint(reason))];
    values.extend(DIRECTORIES.map(|(name, directory)| (name, format!("{NOWHERE}/{directory}"))));
    values.extend(TOOL_CACHES.map(|name| (name, format!("{NOWHERE}/hub"))));
    for name in OTHER_CACHES.into_iter().filter(|name| current(name).is_some()) {
        values.push((name, if name.ends_with("ENDPOINT") { endpoint(reason) } else { NOWHERE.into() }));
    }
    // The path of the cache may be all that a worker has of its lock.
    let is_locked = |value: &str| CacheView::at(value.as_ref()).is_some_and(|view| view.lock.is_some());
    let mut changes = Vec::new();
    for (name, value) in values.into_iter().chain(locks) {
        for name in [name.to_owned(), for_apptainer(name)] {
            match current(&name).filter(|old| !is_refusing(old)) {
                Some(old) if keeps_lock && is_locked(&old) => changes.push((name, Some(old))),
                Some(old) => changes.extend([(saved(&name), Some(old)), (name, Some(value.clone()))]),
                None => changes.push((name, Some(value.clone()))),
            }
        }
    }
    changes
}

/// Adds to the changes of a success what is left to undo of an earlier failure.
pub(super) fn undo(changes: &mut Vec<Change>) {
    let caches = DIRECTORIES.map(|(name, _)| name).into_iter().chain(OTHER_CACHES).chain(TOOL_CACHES);
    let names = caches.chain([ENDPOINT, LockFile::VARIABLE, SLURM_LOCK]);
    for name in names.flat_map(|name| [name.to_owned(), for_apptainer(name)]) {
        if current(&saved(&name)).is_some() {
            changes.push((saved(&name), None));
        }
        let before = before(&name);
        if before != current(&name) && changes.iter().all(|(other, _)| *other != name) {
            changes.push((name, before));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_reason_becomes_a_scheme() {
        assert_eq!(endpoint("Read /größe:\n`x`"), "hfcache-env-failed.read-gr-e-x://127.0.0.1:0");
        let long: reqwest::Url = endpoint(&"ä'b ".repeat(1_000)).parse().unwrap();
        assert!(long.scheme().len() < 2 * REASON_MAX && is_refusing(long.as_str()));
    }
}
