//! The upstream Hub, which changes, closes, opens and forgets repositories.

use super::RECHECK;
use crate::steps::{Access, Files, Name, Op, Who, changed, git_id};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a node may believe what the Hub has said.
const MEMORY: Duration = RECHECK.saturating_add(Duration::from_secs(12));

/// One without commits does not exist.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HubRepo {
    pub access: Access,
    /// The last one is that of `main`.
    pub commits: Vec<(String, Files)>,
}

impl HubRepo {
    pub fn files(&self, id: &str) -> Option<&Files> {
        self.commits.iter().find(|(other, _)| other == id).map(|(_, files)| files)
    }

    pub fn meaning(&self, revision: &str) -> Option<&(String, Files)> {
        if revision == "main" {
            self.commits.last()
        } else {
            self.commits.iter().find(|(id, _)| id == revision)
        }
    }

    /// `None` has no token.
    pub fn admits(&self, who: Option<Who>) -> bool {
        match self.access {
            Access::Public => true,
            Access::Gated(one, other) | Access::Hidden(one, other) => who == Some(one) || who == Some(other),
        }
    }

    pub fn change(&mut self, op: &Op, title: &str) {
        match op {
            Op::Publish(changes) => {
                let before = self.commits.last().map(|(_, files)| files.clone()).unwrap_or_default();
                self.commits.push((git_id(title.as_bytes()), changed(before, changes)));
            }
            Op::Allow(access) => self.access = *access,
            Op::Forget(kept) => drop(self.commits.drain(..self.commits.len().saturating_sub(*kept))),
            _ => {}
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Upstream {
    /// Each state that a repository has had, and when it ended.
    states: [Vec<(HubRepo, Duration)>; Name::ALL.len()],
    /// Until somebody uses a name, no node knows anything about it.
    pub(super) asked: BTreeSet<Name>,
    pub(super) has_damaged: bool,
}

impl Default for Upstream {
    fn default() -> Self {
        Self {
            states: Name::ALL.map(|_| vec![(HubRepo::default(), Duration::MAX)]),
            asked: [].into(),
            has_damaged: false,
        }
    }
}

impl Upstream {
    pub(super) fn now(&self, name: Name) -> &HubRepo {
        let states = &self.states[name as usize];
        &states[states.len() - 1].0
    }

    /// The states that a node may still take for the current one.
    pub(super) fn lately(&self, name: Name, now: Duration) -> impl Iterator<Item = &HubRepo> {
        let states = self.states[name as usize].iter();
        states.filter(move |(_, ended)| now < ended.saturating_add(MEMORY)).map(|(hub, _)| hub)
    }

    pub(super) fn ever(&self, name: Name) -> impl Iterator<Item = &HubRepo> {
        self.lately(name, Duration::ZERO)
    }

    pub(super) fn change(&mut self, name: Name, op: &Op, title: &str, now: Duration) {
        let mut hub = self.now(name).clone();
        hub.change(op, title);
        let states = &mut self.states[name as usize];
        states.retain(|_| self.asked.contains(&name));
        states.iter_mut().for_each(|(_, ended)| *ended = now.min(*ended));
        states.push((hub, Duration::MAX));
    }
}
