//! The rules that lead from a revision to a commit: a full commit, else a branch, tag or pull request, else
//! the start of a commit. Pure.

use crate::branch::short_name;
use crate::repo_id::{is_commit, is_short_commit};

/// How to look a revision up.
#[derive(Debug, PartialEq, Eq)]
pub struct Meaning<'a> {
    /// The names below `refs` that it can mean, the likeliest first.
    pub refs: Vec<&'a str>,
    /// Whether it names a commit or the start of one, if none of these exists.
    pub may_be_commit: bool,
}

impl<'a> Meaning<'a> {
    pub fn of(revision: &'a str) -> Self {
        let short = Some(short_name(revision)).filter(|short| *short != revision);
        Self {
            refs: [Some(revision), short].into_iter().flatten().filter(|name| !is_commit(name)).collect(),
            may_be_commit: is_commit(revision) || is_short_commit(revision),
        }
    }
}

/// The commit in a file below `refs`; `None` if it is damaged.
pub fn parse_ref(content: &[u8]) -> Option<String> {
    let commit = std::str::from_utf8(content).ok()?.trim();
    is_commit(commit).then(|| commit.to_owned())
}

/// Whether a name below `refs` is a branch, tag or pull request. Clients also store there which commit an
/// abbreviation means.
pub fn is_ref(name: &str, commit: &str) -> bool {
    !(Meaning::of(name).may_be_commit && commit.starts_with(name))
}

/// Whether one name is below the other. As in git, `a` and `a/b` cannot both be names.
pub fn are_nested(one: &str, other: &str) -> bool {
    let is_below = |a: &str, b: &str| a.strip_prefix(b).is_some_and(|rest| rest.starts_with('/'));
    is_below(one, other) || is_below(other, one)
}

/// The commit of a name in `snapshots` or `trees`.
pub fn commit_of_entry(name: &str) -> Option<&str> {
    Some(name.strip_suffix(".json").unwrap_or(name)).filter(|name| is_commit(name))
}

/// The commit with this full or abbreviated name. `None` if there is none, or if it is not clear which one.
pub fn find_commit<'a>(revision: &str, commits: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let mut matching = commits.into_iter().filter(|commit| commit.starts_with(revision));
    let found = matching.next()?;
    if !Meaning::of(revision).may_be_commit {
        return None;
    }
    matching.all(|other| other == found).then_some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

    #[test]
    fn a_revision_can_have_a_full_name() {
        let names = |revision| Meaning::of(revision).refs;
        assert_eq!((names("main"), names("refs/pr/1")), (vec!["main"], vec!["refs/pr/1"]));
        assert_eq!(names("refs/heads/try/it"), ["refs/heads/try/it", "try/it"]);
        assert_eq!(names("refs/tags/v1"), ["refs/tags/v1", "v1"]);
        assert!(names(COMMIT).is_empty());
    }

    #[test]
    fn files_below_refs_contain_a_commit() {
        assert_eq!(parse_ref(format!("{COMMIT}\n").as_bytes()).as_deref(), Some(COMMIT));
        for damaged in ["", "main", &COMMIT[1..]] {
            assert_eq!(parse_ref(damaged.as_bytes()), None, "{damaged}");
        }
        assert!(is_ref("main", COMMIT) && !is_ref(&COMMIT[..7], COMMIT));
        assert!(is_ref("0", COMMIT) && is_ref(&COMMIT[..6], COMMIT), "too short for an abbreviation");
    }

    #[test]
    fn an_abbreviation_must_be_clear() {
        let other = COMMIT.replace("89ab", "0000");
        let known = [COMMIT, COMMIT, &other];
        assert_eq!(find_commit(COMMIT, known), Some(COMMIT));
        assert_eq!(find_commit(&COMMIT[..10], known), Some(COMMIT));
        for unclear in [&COMMIT[..8], "", "0", "main"] {
            assert_eq!(find_commit(unclear, known), None, "{unclear}");
        }
        assert_eq!(commit_of_entry(&format!("{COMMIT}.json")), Some(COMMIT));
        assert_eq!((commit_of_entry(COMMIT), commit_of_entry("CACHEDIR.TAG")), (Some(COMMIT), None));
    }
}
