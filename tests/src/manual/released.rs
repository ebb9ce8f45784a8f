//! What programs can rely on because it was released. Each kind of thing has a file in `tests/released`, with
//! one on each line.

use crate::binary::workspace;
use std::collections::BTreeSet;
use std::fs;

/// Fails if something that was released is not in `present`.
#[track_caller]
pub fn check(kind: &str, present: &BTreeSet<String>) {
    check_with(kind, present, |line| present.contains(line));
}

/// Like [`check`], where `is_kept` judges each released line. With `HFCACHE_RELEASE=1`, adds `present` to
/// what was released.
#[track_caller]
pub fn check_with(kind: &str, present: &BTreeSet<String>, is_kept: impl Fn(&str) -> bool) {
    let path = workspace().join(format!("tests/released/{kind}.txt"));
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()));
    let gone: Vec<&str> = text.lines().filter(|line| !is_kept(line)).collect();
    assert!(gone.is_empty(), "these {kind} were released, and are gone or changed:\n{}", gone.join("\n"));
    if std::env::var_os("HFCACHE_RELEASE").is_some() {
        let all: BTreeSet<&str> = text.lines().chain(present.iter().map(String::as_str)).collect();
        fs::write(&path, all.into_iter().flat_map(|line| [line, "\n"]).collect::<String>())
            .unwrap_or_else(|error| panic!("write {}: {error}", path.display()));
    } else {
        assert!(!text.is_empty(), "{} is empty", path.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "these commands were released, and are gone or changed:\nstatus --json")]
    fn what_is_gone_is_named() {
        check_with("commands", &BTreeSet::new(), |line| line != "status --json");
    }
}
