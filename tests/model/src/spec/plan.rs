//! Fills in the commits and contents that a step means.

use super::effect::UNKNOWN;
use super::{LockedLoad, Model, Readers};
use crate::steps::{
    File, Files, HEADS, Interface, Name, Node, Op, Place, Ref, Rev, Step, Via, Way, Who, changed, git_id,
};
use std::collections::BTreeSet;

/// A step as a site can perform it.
#[derive(Clone, Debug, PartialEq)]
pub struct Action {
    pub who: Who,
    pub node: Node,
    pub name: Name,
    pub op: Op,
    /// For the commit that it makes. No other action has the same.
    pub title: String,
    /// The revision that it names, as a user would type it.
    pub revision: String,
    pub commits: BTreeSet<String>,
    /// The content that it brings, copies or deletes.
    pub files: Files,
    pub locked: Option<LockedLoad>,
    /// Whether the real command would do no more than this: `folder` finds all files of its commit, and `evict`
    /// finds no other commit.
    pub is_exact: bool,
}

impl Action {
    /// The short name of its revision, if that is a branch.
    pub(super) fn branch(&self) -> &str {
        self.revision.trim_start_matches(HEADS)
    }
}

impl Model {
    /// `None` if the step means nothing now, such as closing a file that is not open.
    pub fn plan(&self, step: &Step, title: String) -> Option<Action> {
        let Step(who, node, name, op) = step.clone();
        let target = self.follow(name);
        let repo = self.repo(target);
        let hub = self.upstream.now(target);
        let revision = |rev: &Rev| match rev {
            Rev::Named(name) => Some(name.text().to_owned()),
            Rev::Gone(number) => {
                let evicted = repo.commits.iter().filter(|(_, commit)| !commit.absent.is_empty());
                let removed =
                    self.trash[target as usize].last().into_iter().flat_map(|old| &old.taken.commits);
                let all =
                    Vec::from_iter(evicted.chain(removed).map(|(id, _)| id).filter(|id| id.len() == 40));
                Some(all[number.checked_rem(all.len())?].clone())
            }
            Rev::Back(back) => {
                let mut own = Vec::from_iter(&repo.commits);
                own.sort_by_key(|(_, commit)| commit.serial);
                let absent =
                    hub.commits.iter().map(|(id, _)| id).filter(|id| !repo.commits.contains_key(*id));
                let all = Vec::from_iter(absent.chain(own.into_iter().map(|(id, _)| id)));
                all.iter().rev().nth(back.checked_rem(all.len())?).map(|id| (*id).clone())
            }
        };
        let commit = |rev: &Rev| repo.meaning(&revision(rev)?).cloned();
        let weights = |files: &Files| Some(Files::from([(File::Weights, *files.get(&File::Weights)?)]));
        let (commits, files, locked) = Default::default();
        let mut action = Action {
            who,
            node,
            name,
            op: op.clone(),
            title,
            revision: "main".into(),
            commits,
            files,
            locked,
            is_exact: false,
        };
        match &op {
            Op::Commit(branch, changes, via) => {
                action.revision = branch.text().into();
                action.files = changed(Files::new(), changes);
                let old = repo.branches.get(action.branch()).map(|id| &repo.commits[id].files);
                let deleted = old.into_iter().flatten().filter(|(file, _)| {
                    changes.contains(&(**file, None)) && !action.files.contains_key(file)
                });
                let added = action.files.iter().map(|(file, version)| (*file, Some(*version)));
                action.op =
                    Op::Commit(*branch, deleted.map(|(file, _)| (*file, None)).chain(added).collect(), *via);
            }
            Op::Send(changes) => {
                action.files = changed(Files::new(), changes);
                return (!self.sending.contains_key(&who)).then_some(action);
            }
            Op::Finish => {
                action = self.sending.get(&who).or(self.sending.values().next())?.0.clone();
                let changes = action.files.iter().map(|(file, version)| (*file, Some(*version))).collect();
                action.op = Op::Commit(Ref::Main, changes, Via::Sent);
            }
            Op::CopyFrom(source) => {
                let source = self.repo(self.follow(*source));
                action.files = weights(&source.commits[source.meaning("main")?].files)?;
            }
            Op::Lock(name) => return self.plan_lock(action, *name),
            Op::Locked(rev, file, interface) => {
                action.revision = revision(rev)?;
                return self.plan_locked(action, *rev, *file, *interface);
            }
            Op::Worker(rev, file) => {
                action.revision = revision(rev)?;
                return self.plan_locked(action, *rev, *file, Interface::View);
            }
            Op::Withdraw => action.commits = repo.ids(|_, _| true),
            Op::Load(_, _, Interface::Path(Way::ByName)) => {}
            Op::Load(rev, _, Interface::Path(_)) | Op::Look(rev, _) => {
                action.revision = commit(rev).or_else(|| revision(rev).filter(|id| id.len() == 40))?;
                let at = repo.commits.get(&action.revision);
                action.is_exact = at.is_some_and(|at| at.present.len() == at.files.len());
            }
            Op::Lose(_) if !self.sending.is_empty() => return None,
            // A removal or a crash in the middle would find the file under another name.
            Op::Lose(rev) => {
                let id = commit(rev)
                    .filter(|id| !self.evicts() && repo.commits[id].present.contains(&File::Weights))?;
                action.files = weights(&repo.commits[&id].files)?;
                action.revision = id;
                (action.who, action.node) = (Who::Root, Node::Replica);
            }
            Op::Branch(_, rev) | Op::Tag(_, rev) | Op::Load(rev, ..) => action.revision = revision(rev)?,
            // These calls take short names.
            Op::DeleteBranch(name) | Op::DeleteTag(name) if name.is_long() => return None,
            Op::DeleteBranch(name) | Op::DeleteTag(name) | Op::Squash(name) => {
                action.revision = name.text().into()
            }
            Op::Hold(name) => action.revision = repo.branches.get_key_value(name.text())?.0.clone(),
            Op::Purge(rev) => action.files = weights(&repo.commits[&commit(rev)?].files)?,
            Op::Import(changes) | Op::MoveIn(changes, _) => {
                if matches!(op, Op::MoveIn(..)) {
                    action.who = Who::Root;
                }
                let own = || (git_id(action.title.as_bytes()), changed(Files::new(), changes));
                (action.revision, action.files) = hub.commits.last().cloned().unwrap_or_else(own);
                if action.files.is_empty() || action.files.contains_key(&File::Escape) {
                    return None;
                }
            }
            Op::Remove(None) | Op::Pin(None) | Op::Prune(_) => {
                action.commits = Some(repo.ids(|_, _| true)).filter(|all| !all.is_empty())?;
            }
            Op::Remove(Some(rev)) | Op::Pin(Some(rev)) => action.commits = [commit(rev)?].into(),
            Op::Evict(rev) => {
                action.commits = [commit(rev)?].into();
                let stored =
                    self.repos.iter().flat_map(|repo| &repo.commits).filter(|(_, at)| !at.is_evicted);
                action.is_exact = stored.map(|(id, _)| id).eq(&action.commits);
            }
            Op::Restore(Some(back)) => {
                let all =
                    self.trash[target as usize].iter().rev().flat_map(|removal| removal.taken.commits.keys());
                let all = Vec::from_iter(
                    all.filter(|id| !repo.commits.contains_key(*id) && !id.starts_with(UNKNOWN)),
                );
                action.commits = [all[back.checked_rem(all.len())?].clone()].into();
            }
            Op::Open(rev, file, _) => {
                action.revision = commit(rev).filter(|id| repo.commits[id].present.contains(file))?;
                return (!self.jobs.contains_key(&who)).then_some(action);
            }
            Op::Share(user, _) if repo.readers.is_owner(*user) => return None,
            Op::Close => {
                let (who, job) = self.jobs.get_key_value(&who).or(self.jobs.iter().next())?;
                (action.who, action.node, action.name) = (*who, job.node, job.name);
            }
            Op::Reconnect => {
                let has_lost = self.repos.iter().any(|repo| !repo.lost.is_empty());
                (action.who, action.node) = has_lost.then_some((Who::Root, Node::Replica))?;
            }
            Op::Alias(_) if repo.commits.is_empty() => return None,
            Op::Recover => {
                let is_busy = self.jobs.values().any(|job| job.name == target) || !self.sending.is_empty();
                action.who = (!is_busy && !repo.commits.is_empty() && !self.evicts()).then_some(Who::Root)?;
            }
            // Root has no view.
            Op::Write(_) | Op::Quota(_) if who == Who::Root => return None,
            Op::Write(Place::Published | Place::Snapshot) => {
                let is_here = |id: &&String| repo.commits[*id].present.contains(&File::Config);
                action.revision = repo.meaning("main").filter(is_here)?.clone();
            }
            Op::Publish(changes) if changes.iter().any(|(file, _)| *file == File::Escape) => return None,
            _ => {}
        }
        // The paths of absent files would be rare otherwise.
        if let Op::Load(Rev::Gone(_), file, _) | Op::Look(Rev::Gone(_), file) = &mut action.op
            && let Some(commit) = repo.meaning(&action.revision).map(|id| &repo.commits[id])
            && !commit.absent.contains(file)
        {
            *file = commit.absent.last().copied().unwrap_or(*file);
        }
        if op.is_command() {
            action.name = target;
        }
        Some(action)
    }

    /// Whether an action is a commit with the files that its branch has, or a restore without a removal.
    pub fn changes_nothing(&self, action: &Action) -> bool {
        let repo = self.repo(self.target(action));
        let old = repo.meaning(&action.revision).map(|id| repo.commits[id].files.clone()).unwrap_or_default();
        match &action.op {
            Op::Commit(_, changes, _) => changed(old.clone(), changes) == old,
            Op::CopyFrom(_) | Op::Send(_) => {
                action.files.iter().all(|(file, new)| old.get(file) == Some(new))
            }
            Op::Restore(_) => self.restorable(action).is_none_or(|removal| removal.is_undone),
            _ => false,
        }
    }

    /// Whether an action names something that does not exist, so that little can be learnt from it.
    pub fn is_futile(&self, action: &Action) -> bool {
        let name = self.target(action);
        let repo = self.repo(name);
        let local = repo.meaning(&action.revision).map(|id| &repo.commits[id]);
        match &action.op {
            Op::Create(_) => !repo.commits.is_empty(),
            Op::Load(_, _, Interface::Path(Way::ByName)) => repo.commits.is_empty(),
            Op::Load(Rev::Gone(_), ..) => false,
            Op::Load(_, file, interface) => {
                let remote =
                    self.upstream.now(name).meaning(&action.revision).filter(|_| interface.is_online());
                local.is_none_or(|local| !local.has_path(*file))
                    && remote.is_none_or(|(_, files)| !files.contains_key(file))
            }
            Op::Look(_, file) => local.is_none_or(|local| !local.absent.contains(file)),
            Op::Commit(..) | Op::Send(_) | Op::Squash(_) | Op::DeleteBranch(_) => local.is_none(),
            Op::Branch(new, _) | Op::EmptyBranch(new) | Op::Tag(new, _) => {
                local.is_none() || repo.meaning(new.text()).is_some()
            }
            Op::DeleteTag(_) => !repo.tags.contains_key(&action.revision),
            Op::Ask | Op::Accept(_) | Op::Reject(_) | Op::ListRequests => {
                !matches!(repo.readers, Readers::Gate(_))
            }
            Op::Move(to) => repo.commits.is_empty() || !self.repo(*to).commits.is_empty(),
            Op::Delete | Op::Private(_) | Op::Gate(_) => repo.commits.is_empty(),
            Op::Restore(_) => self.restorable(action).is_none(),
            Op::Share(..) => repo.readers == Readers::All,
            Op::Unpin => repo.pins.is_empty(),
            Op::Reinstate => !self.is_closed(name, None),
            _ => false,
        }
    }
}

impl Op {
    /// Commands look up the current name of a repository before they ask the node.
    pub const fn is_command(&self) -> bool {
        matches!(
            self,
            Self::Import(_)
                | Self::MoveIn(..)
                | Self::Lose(_)
                | Self::Reconnect
                | Self::Remove(_)
                | Self::Evict(_)
                | Self::Prune(_)
                | Self::Restore(_)
                | Self::EmptyTrash
                | Self::Pin(_)
                | Self::Hold(_)
                | Self::Unpin
                | Self::Share(..)
                | Self::Alias(_)
                | Self::Recover
                | Self::Withdraw
                | Self::Reinstate
        )
    }
}
