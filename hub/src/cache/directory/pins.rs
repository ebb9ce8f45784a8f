//! Pins: revisions that `hfcache evict` keeps. A pin is an empty file in the directory of a repository, so that all nodes, and
//! people with a shell, see the same ones: `.pins/COMMIT`, or `.pins/all` for every revision, also future ones. Its owner and
//! time tell who has pinned it and when.

use super::beneath::create_mark;
use super::{PlainRepo, names};
use crate::layout::repo_id::is_commit;
use std::collections::BTreeSet;
use std::fs;
use std::io::Result;

pub(crate) const PINS: &str = ".pins";
const ALL: &str = "all";

/// The pins of a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pins {
    pub all: bool,
    pub commits: BTreeSet<String>,
}

impl Pins {
    pub fn keep(&self, commit: &str) -> bool {
        self.all || self.commits.contains(commit)
    }
}

impl PlainRepo {
    pub fn pins(&self) -> Result<Pins> {
        let names = names(&self.dir().join(PINS))?;
        let all = names.iter().any(|name| name == ALL);
        Ok(Pins { all, commits: names.into_iter().filter(|name| is_commit(name)).collect() })
    }

    /// Pins a commit, or with `None` all of them. The repository must exist.
    pub fn pin(&self, commit: Option<&str>) -> Result<()> {
        let pin = format!("{PINS}/{}", commit.unwrap_or(ALL));
        self.create_at(&pin, create_mark)?;
        self.sync([pin])
    }

    /// Removes the pin of a commit, or with `None` all pins of the repository. Returns whether there was one.
    pub fn unpin(&self, commit: Option<&str>) -> Result<bool> {
        let removed = match commit {
            Some(commit) => self.at(&format!("{PINS}/{commit}"), |pin| fs::remove_file(pin)),
            None => self.at(PINS, |pins| fs::remove_dir_all(pins)),
        };
        removed.map(|removed| removed.is_some())
    }
}
