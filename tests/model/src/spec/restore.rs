//! What a restore brings back: the last removal, or one commit, and never to more readers than it had. A backup
//! brings back everything but the bytes that the Hub has.

use super::limits::LEFT_OUT;
use super::{Action, Commit, Meanwhile, Model, Readers, Removal, Repo, Report, Source};
use crate::steps::{Approval, Interface, Name, Op, Who};

impl Removal {
    fn has(&self, action: &Action) -> bool {
        action.commits.iter().all(|id| self.taken.commits.contains_key(id))
    }
}

impl Model {
    /// The removal that a restore is about.
    pub(super) fn restorable(&self, action: &Action) -> Option<&Removal> {
        self.trash[action.name as usize].iter().rfind(|removal| removal.has(action))
    }

    /// Whether a name has neither commits nor readers of its own.
    fn is_vacant(&self, name: Name) -> bool {
        self.repo(name).commits.is_empty() && self.repo(name).readers == Readers::All
    }

    fn would_expose(&self, name: Name, removal: &Removal) -> bool {
        match (&self.repo(name).readers, &removal.taken.readers) {
            // The next look checks for whom each commit was meant.
            (Readers::Admitted(_), Readers::Admitted(_)) => false,
            // Whoever was accepted since would only have had to ask.
            (now @ Readers::Gate(_), then @ Readers::Gate(gate))
                if gate.approval == Approval::Auto && !gate.is_private =>
            {
                let could_ask = |who: &Who| gate.requests.get(who) != Some(&Some(false));
                !now.users().difference(&then.users()).all(could_ask)
            }
            (now, then) => !self.is_vacant(name) && !now.users().is_subset(&then.users()),
        }
    }

    pub(super) fn has_new_readers(&self, name: Name, removal: &Removal) -> bool {
        !self.is_vacant(name) && ![&Readers::All, &self.repo(name).readers].contains(&&removal.taken.readers)
    }

    /// Whether the model knows that this removal is the last, and that the trash has all of it.
    pub(super) fn is_in_trash(&self, action: &Action, Removal { taken, is_undone, .. }: &Removal) -> bool {
        let repo = self.repo(action.name);
        // A download can come and be evicted without being seen, and is then the last removal.
        let may_be_older = self.evicts() && self.is_on_hub(action.name)
            || repo.is_eviction_last && action.commits.is_empty();
        !is_undone
            && !may_be_older
            && taken.commits.iter().all(|(id, old)| !old.is_optional && !repo.commits.contains_key(id))
    }

    /// Whether nothing can keep this removal from being undone.
    fn is_certain(&self, action: &Action, removal: &Removal) -> bool {
        self.is_in_trash(action, removal)
            && !self.has_new_readers(action.name, removal)
            && removal.taken.readers.include(action.who)
            && !self.may_lack_room(action, Meanwhile::Nothing)
    }

    /// If the trash has nothing of a removal any more, an earlier one can be the last.
    pub(super) fn restore(self, action: &Action, report: &Report) -> Vec<Self> {
        let mut states = Vec::new();
        for (at, removal) in self.trash[action.name as usize].iter().enumerate().rev() {
            if !removal.has(action) {
                continue;
            }
            let mut next = self.clone();
            if !self.would_expose(action.name, removal) {
                let may_lack = report.is_incomplete && !self.is_certain(action, removal);
                next.undo(action, at, may_lack);
            }
            let named = next.with_former_names(action.name);
            states.extend([next].into_iter().chain(named));
            if action.commits.is_empty()
                && !removal.is_undone
                && removal.taken.commits.values().any(|old| !old.is_optional)
            {
                break;
            }
        }
        // It may only have brought the bytes of an eviction, which the next look shows.
        let repo = self.repo(action.name);
        states.extend(
            (repo.is_eviction_last || self.evicts() && repo.has_absent_files()).then(|| self.clone()),
        );
        // It may have said that nothing could come back.
        states.extend(
            report
                .is_incomplete
                .then_some(self.clone())
                .filter(|_| self.restorable(action).is_none_or(|removal| !self.is_certain(action, removal))),
        );
        if states.is_empty() { vec![self] } else { states }
    }

    /// What happens at the same time as a restore may already find the names that are back.
    fn with_former_names(&self, name: Name) -> Option<Self> {
        let mut named = self.clone();
        let Repo { branches, tags, former_names, commits, .. } = named.repo_mut(name);
        for (own, former) in [branches, tags].into_iter().zip(former_names) {
            for (name, id) in former.iter().filter(|(_, id)| commits.contains_key(*id)) {
                own.entry(name.clone()).or_insert_with(|| id.clone());
            }
        }
        (named != *self).then_some(named)
    }

    /// Whether an action certainly makes the Hub say that it no longer has a public repository of the cache.
    pub(super) fn is_told_of_deletion(&self, action: &Action) -> bool {
        let name = self.target(action);
        let repo = self.repo(name);
        matches!(action.op, Op::Load(_, _, Interface::Pull))
            && action.revision == "main"
            && repo.readers == Readers::All
            && !repo.is_held("main")
            && repo.commits.values().all(Commit::is_download)
            && !self.upstream.is_out_of_reach
            && self.upstream.knows(action.who, self.began)
            && self.upstream.serves_site(self.began)
            && !self.may_be_kept_out(name, None)
            && self.upstream.lately(name, self.began).all(|hub| hub.commits.is_empty())
    }

    /// All is as before, except that the files of what the Hub had when it was last asked may be absent.
    pub(super) fn recover(&mut self, name: Name) {
        let repo = self.repo(name);
        let left_out = repo.ids(|id, commit| {
            commit.source != Source::Upload
                && repo.pinners(id).is_empty()
                && LEFT_OUT.applies_if(self.may_be_public(name, id, repo.refused))
        });
        let repo = self.repo_mut(name);
        for (id, commit) in &mut repo.commits {
            commit.is_evicted |= left_out.contains(id);
            commit.has_folder = false;
        }
        repo.drop_unused();
        (repo.pulls, repo.is_eviction_last) = Default::default();
        // What does not fit into a quota counts for nobody. The lost files still count for a moment.
        let may_not_fit = |who: &Who| {
            self.quotas.get(who).zip(self.paid.get(who)).is_some_and(|(quota, paid)| 2 * paid > *quota)
        };
        for ((other, ..), payers) in &mut self.bringers {
            if *other == name && payers.iter().flatten().any(may_not_fit) {
                payers.insert(None);
            }
        }
        self.trash[name as usize].clear();
        self.forget_audiences(name);
        self.upstream.asked.extend([name]);
    }

    /// A name that exists stays where it is.
    fn undo(&mut self, action: &Action, at: usize, may_lack: bool) {
        let is_vacant = self.is_vacant(action.name);
        let removal = &mut self.trash[action.name as usize][at];
        let was_undone = std::mem::replace(&mut removal.is_undone, true);
        let taken = removal.taken.clone();
        let repo = self.repo_mut(action.name);
        let before = repo.clone();
        if is_vacant {
            repo.readers = taken.readers;
        }
        // What has skipped the trash and was downloaded again gets no names from it.
        let doubtful =
            taken.commits.iter().filter(|(id, old)| old.is_optional && before.commits.contains_key(*id));
        let doubtful = Vec::from_iter(doubtful.map(|(id, _)| id.clone()));
        let is_wanted = |id: &String| action.commits.is_empty() || action.commits.contains(id);
        for (id, old) in taken.commits.into_iter().filter(|(id, _)| is_wanted(id)) {
            let is_optional = may_lack || was_undone || old.is_optional;
            let commit = repo.commits.entry(id).or_insert(Commit { is_optional, used: None, ..old.clone() });
            commit.gain(old.present.into_iter().filter(|_| !is_optional));
        }
        let is_back = |(name, id): &(String, String)| {
            is_wanted(id) && !doubtful.contains(id) && !before.is_in_the_way(name)
        };
        repo.branches.extend(taken.branches.into_iter().filter(is_back));
        repo.tags.extend(taken.tags.into_iter().filter(is_back));
        repo.optional_pins = taken.pins;
        repo.former_names = taken.former_names;
    }
}
