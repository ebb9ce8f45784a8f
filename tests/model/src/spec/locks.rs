//! With a lock file, a name means its locked commit, whatever has happened since. So such a load is judged as one
//! that names the commit.

use super::Promise::Integrity;
use super::judgement::Verdict;
use super::{Action, Model};
use crate::steps::{File, Files, HEADS, Interface, Name, Op, Ref, Rev, TAGS, Way, Who};
use std::collections::BTreeMap;

/// The lines of one repository: names of revisions, with their commits.
#[derive(Clone, Debug, PartialEq)]
pub struct Lock {
    name: Name,
    lines: BTreeMap<String, (String, Files)>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct LockedLoad {
    pub lock: Lock,
    /// What the program names. It knows nothing of the lock.
    pub revision: String,
    pub interface: Interface,
    /// Whether the program has the variable with the lock file.
    pub has_variable: bool,
}

impl Lock {
    pub fn text(&self) -> String {
        let line = |(revision, (id, _)): (&String, &(String, Files))| {
            format!("{}@{revision} {id}\n", self.name.text())
        };
        self.lines.iter().map(line).collect()
    }

    fn commit(&self, revision: &str) -> Option<&String> {
        let named = self.lines.get(revision.trim_start_matches(HEADS).trim_start_matches(TAGS));
        named.or_else(|| self.lines.values().find(|(id, _)| id == revision)).map(|(id, _)| id)
    }
}

impl Model {
    /// A user may lock what the cache has, or what the Hub has published.
    pub(super) fn plan_lock(&self, mut action: Action, revision: Ref) -> Option<Action> {
        let name = self.target(&action);
        let repo = self.repo(name);
        let local = repo.meaning(revision.text()).map(|id| (id.clone(), repo.commits[id].files.clone()));
        let (id, files) = local.or_else(|| self.upstream.now(name).meaning(revision.text()).cloned())?;
        (action.revision, action.commits, action.files) = (revision.text().into(), [id].into(), files);
        (!revision.is_long()).then_some(action)
    }

    pub(super) fn lock(&mut self, Action { who, name, revision, commits, files, .. }: &Action) {
        let mut lines =
            self.locks.remove(who).filter(|old| old.name == *name).map(|old| old.lines).unwrap_or_default();
        lines.extend(commits.first().map(|id| (revision.clone(), (id.clone(), files.clone()))));
        self.locks.insert(*who, Lock { name: *name, lines });
    }

    /// Anybody may use the lock file of a colleague. Root has no view here.
    pub(super) fn plan_locked(
        &self,
        mut action: Action,
        rev: Rev,
        file: File,
        interface: Interface,
    ) -> Option<Action> {
        let lock =
            self.locks.get(&action.who).or(self.locks.values().next()).filter(|_| action.who != Who::Root)?;
        let is_by_name = interface == Interface::Path(Way::ByName);
        let repo = self.repo(self.target(&action));
        // A line for `main` says nothing about the path of a folder.
        if is_by_name && repo.by_name() != repo.meaning("main") {
            return None;
        }
        let revision =
            if is_by_name { lock.commit("main").map(|_| "main".to_owned())? } else { action.revision };
        action.revision = lock.commit(&revision).unwrap_or(&revision).clone();
        let has_variable = matches!(action.op, Op::Locked(..));
        action.op = Op::Load(rev, file, if is_by_name { Interface::Mount } else { interface });
        // Offline, a long name is only found if it is stored.
        let is_found =
            interface != Interface::View || !revision.starts_with(HEADS) && !revision.starts_with(TAGS);
        action.locked = Some(LockedLoad { lock: lock.clone(), revision, interface, has_variable });
        is_found.then_some(action)
    }

    pub(super) fn judge_lock(&self, v: &mut Verdict, action: &Action) {
        let (Some(LockedLoad { lock, revision, interface, .. }), Op::Load(_, file, _)) =
            (&action.locked, &action.op)
        else {
            return;
        };
        let name = self.target(action);
        // The gateways decide when two names come to mean one repository.
        let is_unclear = lock.name != action.name && self.has_redirects();
        v.is_unknown_if(is_unclear);
        let is_named = self.follow(lock.name) == name || is_unclear;
        let version = self.repo(name).commits.get(revision).and_then(|commit| commit.files.get(file));
        let is_shared = interface.way().is_some()
            && revision.len() == 40
            && lock.lines.values().any(|(_, files)| {
                files.contains_key(file) && (version.is_none() || files.get(file) == version)
            });
        let is_locked = lock.commit(revision).is_some();
        // The path of another commit may lead to a file that a locked one has, too.
        v.is_unknown_if(!is_locked && is_shared);
        v.never_if(
            !is_named || !is_locked && !is_shared,
            Integrity,
            "a job only gets what its lock file names",
        );
    }
}
