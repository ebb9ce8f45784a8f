//! A squash removes the earlier commits, however they came, or fails. Only a use of one of those may stop it.

use super::Promise::Use;
use super::judgement::Verdict;
use super::{Model, NOTICE, Repo, UNUSED_FOR};
use crate::steps::{BY_NAME, Name};
use std::collections::BTreeSet;

impl Repo {
    /// All commits that no tag names, and that no other branch has in its history. The branch of an imported folder
    /// only stands in for `main`.
    pub(super) fn squashed(&self, branch: &str) -> BTreeSet<String> {
        let others = self
            .branches
            .iter()
            .filter(|(name, _)| *name != branch && (branch, name.as_str()) != ("main", BY_NAME));
        let kept = BTreeSet::from_iter(others.flat_map(|(_, id)| self.history(id)).chain(self.tags.values()));
        self.ids(|id, _| !kept.contains(id))
    }
}

impl Model {
    pub(super) fn judge_squash(&self, v: &mut Verdict, name: Name, branch: &str) {
        let repo = self.repo(name);
        let going = repo.squashed(branch);
        let staying = repo.ids(|id, _| !going.contains(id));
        let kept = BTreeSet::from_iter(staying.iter().flat_map(|id| repo.commits[id].named()));
        for id in &going {
            v.never_if(!repo.pinners(id).is_empty(), Use, "what is pinned stays");
            let loses_file = self.jobs_on(name, id).any(|job| !kept.contains(&job.content));
            v.never_if(loses_file, Use, "what a job has open stays");
            // Nobody can tell for which of two commits a job has read a file that both have.
            let rule = self.protection(name, id).filter(|_| staying.is_empty());
            v.never_if(rule.is_some(), Use, rule.unwrap_or_default());
        }
        let recent = repo.uses.iter().filter(|(_, at)| self.began < **at + UNUSED_FOR + 2 * NOTICE);
        let open = self.jobs.values().filter(|job| job.name == name).map(|job| &job.commit);
        let mut used = recent.map(|(id, _)| id).chain(open);
        // A download counts as used when it arrives.
        v.may_fail |= going.iter().any(|id| {
            repo.commits[id].is_download() && self.began < repo.commits[id].arrived + UNUSED_FOR + 2 * NOTICE
        });
        v.may_fail |= used.any(|id| id.as_ref().is_none_or(|id| !staying.contains(id)));
    }
}
