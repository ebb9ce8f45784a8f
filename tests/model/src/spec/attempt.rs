//! What an action can leave behind even if it fails: payers, and signs of use.

use super::limits::{COPY_IS_USE, UNPAID_REPAIR};
use super::{Action, Job, Model, payer};
use crate::steps::{Interface, Name, Op, Via, Way, Who};

impl Model {
    /// The commit that a job uses, if the model can tell.
    fn used_commit(&self, action: &Action) -> Option<String> {
        let name = self.target(action);
        let repo = self.repo(name);
        match action.op {
            Op::Load(..) if self.is_on_hub(name) => None,
            Op::Load(_, _, Interface::Path(Way::ByName)) => repo.by_name().cloned(),
            Op::Load(..) | Op::Open(..) => repo.meaning(&action.revision).cloned(),
            Op::Close => self.jobs.get(&action.who)?.commit.clone(),
            _ => None,
        }
    }

    pub(super) fn touch(&mut self, name: Name, commit: Option<String>) {
        let repo = &mut self.repos[name as usize];
        repo.touched = Some(self.now);
        repo.uses.insert(commit, self.now);
    }

    pub(super) fn attempt(&mut self, action: &Action) {
        let Action { who, op, .. } = action;
        let name = self.target(action);
        let used = self.used_commit(action);
        let may_read_source = |source: &Name| self.repo(self.follow(*source)).readers.include(*who);
        if matches!(op, Op::Commit(..) | Op::Send(_) | Op::Import(_) | Op::MoveIn(..))
            || matches!(op, Op::CopyFrom(source) if may_read_source(source))
        {
            for (file, version) in &action.files {
                // Not even a pin makes anybody pay for what root or a curator has brought.
                let payer = payer(*who, name).unwrap_or(Who::Root);
                self.bringers.entry((name, *file, *version)).or_default().insert(Some(payer));
                self.uploaded.insert((name, *file, *version));
            }
        }
        match op {
            _ if self.may_download(action) => {
                self.touch(name, used.clone());
                self.repo_mut(name).was_vacant |= self.repo(name).commits.is_empty();
                let is_open = self.repo(name).readers.include(*who);
                for hub in
                    self.upstream.lately(name, self.began).filter(|hub| is_open || hub.admits(Some(*who)))
                {
                    let payer = hub.is_private().then_some(*who);
                    for (file, version) in hub.commits.iter().flat_map(|(_, files)| files) {
                        self.bringers.entry((name, *file, *version)).or_default().insert(payer);
                    }
                }
            }
            Op::CopyFrom(source) => self.touch(self.follow(*source), None),
            Op::Commit(_, _, Via::Sent) => drop(self.sending.remove(who)),
            Op::Restore(_) | Op::Recover => self.repo_mut(name).is_restored = true,
            Op::Commit(_, _, Via::Lfs | Via::PullRequest) => {
                let large = action.files.iter().filter(|(file, _)| file.is_large());
                let large = large.map(|(file, version)| (*file, *version)).collect();
                for other in Name::ALL.into_iter().filter(|other| *other != name) {
                    let source = self.repo(other);
                    if COPY_IS_USE
                        .applies_if(source.readers.include(*who) && !source.contents().is_disjoint(&large))
                    {
                        self.touch(other, None);
                    }
                }
            }
            _ => {}
        }
        match op {
            Op::Create(_) | Op::Load(..) | Op::Import(_) | Op::MoveIn(..) | Op::Lose(_) => {
                self.upstream.asked.extend([name])
            }
            Op::Move(to) | Op::Alias(to) => self.upstream.asked.extend([*to]),
            _ => {}
        }
        if matches!(
            op,
            Op::Load(..)
                | Op::Open(..)
                | Op::Close
                | Op::Write(_)
                | Op::Import(_)
                | Op::MoveIn(..)
                | Op::Lose(_)
                | Op::Restore(_)
                | Op::Recover
        ) {
            self.touch(name, used);
        }
        if let Op::Lose(_) = op {
            for job in self.jobs.values_mut() {
                job.is_lost |= action.files.get(&job.content.0) == Some(&job.content.1);
            }
            let is_over =
                |who: &Who| self.quotas.get(who).is_some_and(|quota| self.paid.get(who) > Some(quota));
            for ((_, file, version), payers) in &mut self.bringers {
                if action.files.get(file) == Some(version)
                    && UNPAID_REPAIR.applies_if(payers.iter().flatten().any(is_over))
                {
                    payers.insert(None);
                }
            }
        }
        if *op == Op::Close
            && let Some(Job { commit: Some(id), interface, .. }) = self.jobs.get(who).cloned()
            && interface != Interface::Endpoint
        {
            self.mark_used(name, &id);
        }
    }
}
