//! What an action changes. Where the promises leave a choice, there is one model for each.

use super::limits::{
    CHANGED_MEANWHILE, CRASHED_DELETE, CRASHED_MOVE, CRASHED_REMOVAL, FAILED_CREATE, MOVED_TRASH, RESTART,
    XET_PARTS,
};
use super::upstream::HubRepo;
use super::{
    Action, Commit, Gate, Job, Link, Model, Outcome, Pinned, Readers, Removal, Repo, Report, Source,
    Violation, any_of, may_change, owners_of_gate,
};
use crate::steps::{
    Approval, BY_NAME, File, Files, Interface, Name, Node, Op, Via, Way, Who, changed, room_for,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// What else happens during an action.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Meanwhile<'a> {
    Nothing,
    Step(&'a Action),
    /// A node loses power.
    Crash,
    /// One of two gateways does.
    Kill,
    /// The light member reaches nobody.
    Cut,
}

/// Begins the name of a commit until a look at the cache tells its real one.
pub(super) const UNKNOWN: char = '?';

impl Model {
    /// The states that can follow.
    pub fn after(
        &self,
        action: &Action,
        outcome: &Outcome,
        meanwhile: Meanwhile,
    ) -> Result<Vec<Self>, Violation> {
        let action = &self.as_fetched(action);
        let named = self.relinked(action);
        let mut states = any_of(named.iter().map(|state| state.after_named(action, outcome, meanwhile)))?;
        if matches!(outcome, Outcome::Refused(_)) && self.has_redirects() {
            states.extend(Vec::from_iter(states.iter().map(|state| state.with_links_of(self))));
        }
        Ok(states)
    }

    fn after_named(
        &self,
        action: &Action,
        outcome: &Outcome,
        meanwhile: Meanwhile,
    ) -> Result<Vec<Self>, Violation> {
        self.judge(action, outcome, meanwhile)?;
        let mut next = self.clone();
        next.reserve(action, matches!(outcome, Outcome::Done(_)) && meanwhile == Meanwhile::Nothing);
        next.trim_trash(action);
        next.note_token(action, matches!(outcome, Outcome::Done(_)) && meanwhile != Meanwhile::Crash);
        let name = self.target(action);
        next.repo_mut(name).is_only_looked_at =
            matches!(action.op, Op::Look(..)) && meanwhile == Meanwhile::Nothing && self.is_quiet(name);
        if meanwhile == Meanwhile::Nothing && self.is_told_of_deletion(action) {
            next.repo_mut(name).refused = self.began;
        }
        next.attempt(action);
        if action.op == Op::Close {
            next.jobs.remove(&action.who);
        }
        let Outcome::Done(report) = outcome else {
            let may_not_fit = self.may_lack_room(action, meanwhile) || self.may_lack_quota(action);
            if XET_PARTS.applies_if(matches!(action.op, Op::Commit(_, _, Via::Xet)) && may_not_fit) {
                let sent = next.sending.get_mut(&action.who);
                let same = sent.filter(|(sent, _)| self.target(sent) == self.target(action));
                same.into_iter().for_each(|(_, may_end)| *may_end = true);
            }
            let mut closed = next.clone();
            closed.repo_mut(action.name).readers = match action.op {
                Op::MoveIn(_, Some(reader)) => Readers::Private([reader].into(), [].into()),
                _ => Readers::private(action.who, action.name),
            };
            // An empty commit without a branch does not take the name.
            let repo = self.repo(action.name);
            let is_vacant =
                repo.meaning("main").is_none() && repo.commits.values().all(|commit| commit.files.is_empty());
            let may_close = FAILED_CREATE
                .applies_if(matches!(action.op, Op::Create(Some(true)) | Op::MoveIn(_, Some(_))))
                && is_vacant
                && may_change(action.who, action.name);
            return Ok([next].into_iter().chain(may_close.then_some(closed)).collect());
        };
        self.check_report(action, report)?;
        let mut states = next.succeed(action, report, meanwhile == Meanwhile::Nothing);
        // An upload at the same time may bring the same content again.
        for repo in states.iter_mut().flat_map(|state| &mut state.repos) {
            repo.dropped.retain(|_| meanwhile == Meanwhile::Nothing);
        }
        Ok(states)
    }

    /// The states in which a crash can leave an action that has not reported success.
    pub fn interrupted(&self, action: &Action, outcome: &Outcome) -> Result<Vec<Self>, Violation> {
        let done = Outcome::Done(Report { is_incomplete: true, ..Report::default() });
        let finished = self.after(action, &done, Meanwhile::Crash);
        let unlinked = |state: &Self, name: Name| {
            let mut next = state.clone();
            next.repo_mut(name).moved_to = None;
            next
        };
        let name = self.target(action);
        let mut halfway = Vec::new();
        match (&action.op, &finished) {
            // The link from the old name comes in a second step. A move back first removes that link.
            (Op::Move(to), Ok(moved)) if CRASHED_MOVE.applies() => {
                halfway.extend(moved.iter().map(|state| unlinked(state, name)));
                halfway.extend((self.repo(*to).moved_to == Some(name)).then(|| unlinked(self, *to)));
            }
            // The readers go last.
            (Op::Delete, Ok(_)) if CRASHED_DELETE.applies() => {
                halfway.push(self.clone());
                halfway[0].remove(name, &self.repo(name).ids(|_, _| true));
                halfway[0].repo_mut(name).is_half_deleted = self.repo(name).is_upload();
            }
            _ => {}
        }
        Ok([any_of([self.after(action, outcome, Meanwhile::Crash), finished])?, halfway].concat())
    }

    /// A repeated `rm` or `delete_repo` continues the removal that the crash has interrupted. The other calls
    /// choose their commits anew, so they can leave two removals in the trash.
    pub fn repeat(&mut self, action: &Action) {
        let continues = matches!(action.op, Op::Remove(_) | Op::Delete);
        let may_differ = action.op.removes() && !continues || matches!(action.op, Op::Restore(_));
        if CRASHED_REMOVAL.applies_if(may_differ || self.evicts()) {
            self.doubt_trash(&Name::ALL);
        }
    }

    /// A crash ends the programs on its node, and those that wait for it.
    pub fn crash(&mut self, node: Node, now: Duration) {
        (self.now, self.restarted) = (now, now);
        self.sending.values_mut().for_each(|(_, may_end)| *may_end = RESTART.applies());
        self.sending.retain(|_, (action, _)| action.node != node);
        self.sent_tokens.retain(|(_, other, _)| *other != node);
        for job in self.jobs.clone().into_values() {
            self.touch(job.name, job.commit);
        }
        for job in self.jobs.values_mut() {
            job.commit.take_if(|_| job.node == node || job.interface == Interface::Endpoint);
        }
        self.jobs.retain(|_, job| job.node != node);
    }

    /// The repository that an action is about. A new one may take the old name of another.
    pub fn target(&self, action: &Action) -> Name {
        if matches!(action.op, Op::Create(_)) { action.name } else { self.follow(action.name) }
    }

    fn succeed(mut self, action: &Action, report: &Report, is_alone: bool) -> Vec<Self> {
        let Action { who, op, revision, title, .. } = action;
        let name = self.target(action);
        let unknown = || format!("{UNKNOWN}{title}");
        let branch = action.branch();
        let head = self.repo(name).branches.get(branch).cloned();
        let files = head.as_ref().map(|id| self.repo(name).commits[id].files.clone()).unwrap_or_default();
        let is_alias = matches!(op, Op::Alias(other) if self.follow(*other) == name);
        let removals = self.trash[name as usize].len();
        let names = [self.repo(name).branches.clone(), self.repo(name).tags.clone()];
        let mut others = Vec::new();
        let repo = &mut self.repos[name as usize];
        match op {
            Op::Create(private) => {
                repo.moved_to = None;
                // Clients also say "public" when their user has said nothing, so that opens no restricted name.
                if *private == Some(true) {
                    repo.readers = Readers::private(*who, name);
                }
                self.add(name, Some("main"), unknown(), self.upload(Files::new(), None, "initial commit"));
                self.disturb(name);
            }
            Op::Commit(..) | Op::CopyFrom(_) => {
                let new = match op {
                    Op::Commit(_, changes, _) => changed(files.clone(), changes),
                    _ => files.clone().into_iter().chain(action.files.clone()).collect(),
                };
                if new != files || report.pull.is_some() || head.is_none() {
                    let id = report.commit.clone().unwrap_or_else(unknown);
                    self.add(
                        name,
                        report.pull.as_deref().or(Some(branch)),
                        id,
                        self.upload(new, head, title),
                    );
                }
            }
            Op::Send(_) => drop(self.sending.insert(*who, (action.clone(), false))),
            Op::Branch(new, _) | Op::Tag(new, _) => {
                let named = repo.meaning(revision).map(|id| (new.text().to_owned(), id.clone()));
                if matches!(op, Op::Tag(..)) { repo.tags.extend(named) } else { repo.branches.extend(named) }
            }
            Op::EmptyBranch(new) => {
                self.add(name, Some(new.text()), unknown(), self.upload(Files::new(), None, "empty branch"));
            }
            Op::DeleteBranch(_) => drop(repo.branches.remove(revision)),
            Op::DeleteTag(_) => drop(repo.tags.remove(revision)),
            Op::Squash(_) => {
                let squashed = repo.squashed(branch);
                self.add(name, Some(branch), unknown(), self.upload(files, None, title));
                self.remove(name, &squashed);
                if is_alone {
                    self.repo_mut(name).squashed_away = squashed;
                }
            }
            Op::Purge(_) => self.purge(name, action.files.get(&File::Weights)),
            Op::Move(to) => self.rename(*who, name, *to),
            Op::Delete => {
                let all = repo.ids(|_, _| true);
                let is_upload = std::mem::take(&mut repo.is_half_deleted) || repo.is_upload();
                self.remove(name, &all);
                // An upload goes with its readers. Anything else can come back through a gateway.
                if is_upload {
                    self.repo_mut(name).readers = Readers::All;
                }
            }
            Op::Private(_) | Op::Gate(_) => {
                let old = repo.readers.clone();
                repo.readers = old.clone().with(op, *who, name);
                if matches!(old, Readers::Admitted(_)) && repo.readers == Readers::All {
                    repo.was_opened = true;
                    repo.commits.values_mut().for_each(|commit| commit.meant_for = Who::ALL.into());
                }
                // Who makes a private repository private again may or may not choose its owners anew.
                if old.is_private() && repo.readers.is_private() {
                    others.push(self.clone());
                    self.repo_mut(name).readers = old;
                }
                // A name that was opened on purpose is not vacant, so a restore may refuse to fill it.
                if self.repo(name).commits.is_empty() && self.repo(name).readers == Readers::All {
                    self.doubt_trash(&[name]);
                }
            }
            Op::Ask | Op::Accept(_) | Op::Reject(_) => match (&mut repo.readers, op) {
                (Readers::Gate(gate), Op::Accept(user)) => drop(gate.requests.insert(*user, Some(true))),
                (Readers::Gate(gate), Op::Reject(user)) => drop(gate.requests.insert(*user, Some(false))),
                (Readers::Gate(gate), _) => {
                    gate.requests.entry(*who).or_insert((gate.approval == Approval::Auto).then_some(true));
                }
                _ => {}
            },
            // The Hub decides about its `main`, so the next look does.
            Op::Import(_) if !may_change(*who, name) => {
                self.arrive(name, revision);
                let admitted = self.admitted(&action.files);
                self.repo_mut(name)
                    .commits
                    .entry(revision.clone())
                    .and_modify(|commit| commit.gain(admitted));
            }
            Op::Import(_) | Op::MoveIn(..) => {
                let wanted = if matches!(op, Op::Import(_)) { "main" } else { BY_NAME };
                let branch = repo.meaning(wanted).is_none().then_some(wanted);
                if let Op::MoveIn(_, reader) = op {
                    // Whether the folder also becomes `main` depends on the Hub's answer.
                    repo.former_names[0].insert("main".into(), revision.clone());
                    if let (Some(reader), Readers::All, true) =
                        (reader, &repo.readers, repo.commits.is_empty())
                    {
                        repo.readers = Readers::Private([*reader].into(), [].into());
                    }
                }
                let mut commit =
                    Commit { source: Source::Import, ..self.upload(action.files.clone(), None, title) };
                commit.present = self.admitted(&action.files);
                self.add(name, branch, revision.clone(), commit);
            }
            Op::Remove(_) => self.remove(name, &action.commits),
            Op::Evict(_) => action.commits.iter().for_each(|id| self.evict(name, id, self.began)),
            Op::Prune(_) => {
                self.remove(name, &report.pruned);
                self.disturb(name);
            }
            Op::Restore(_) => return self.restore(action, report),
            Op::EmptyTrash => {
                self.doubt_trash(&Name::ALL);
                self.repos.iter_mut().for_each(|repo| repo.trashed.clear());
            }
            Op::Pin(None) => drop(repo.pins.insert((*who, Pinned::All))),
            Op::Pin(Some(_)) => {
                repo.pins.extend(action.commits.iter().map(|id| (*who, Pinned::Commit(id.clone()))))
            }
            Op::Hold(_) => drop(repo.pins.insert((*who, Pinned::Branch(revision.clone())))),
            Op::Share(user, adds) => repo.readers.share(*user, *adds),
            Op::Directory(is_there) => {
                self.lacks_directory = !is_there;
                self.has_lacked_directory |= !is_there;
            }
            Op::Unpin => repo.pins.retain(|(owner, _)| owner != who),
            Op::Alias(other) if !is_alias => {
                (self.repo_mut(*other).moved_to, self.repo_mut(*other).link) = (Some(name), Link::Made);
                self.doubt_trash(&[*other]);
            }
            Op::Recover => self.recover(name),
            Op::Lose(_) => self.lose(action),
            Op::Reconnect => self.reconnect(),
            Op::Load(_, file, Interface::Path(way)) => {
                let id = report.commit.clone().unwrap_or_default();
                self.arrive(name, &id);
                let is_shared = self.may_have_blob_elsewhere(name, &id, *file);
                if let Some(commit) = self.repo_mut(name).commits.get_mut(&id) {
                    commit.gain((commit.has_path(*file) || !is_shared).then_some(*file));
                    commit.has_folder |= *way == Way::Folder;
                }
            }
            Op::Load(_, file, interface) if interface.is_online() => {
                let id = report.commit.clone().unwrap_or_default();
                self.arrive(name, &id);
                self.mark_used(name, &id);
                if let Some(commit) = self
                    .repo_mut(name)
                    .commits
                    .get_mut(&id)
                    .filter(|_| matches!(interface, Interface::Job | Interface::Pull))
                {
                    commit.gain([*file]);
                    commit.is_evicted = false;
                }
                // What happens at the same time may find the branch of this download.
                if branch == "main"
                    && self.repo(name).meaning("main").is_none()
                    && self.repo(name).commits.contains_key(&id)
                {
                    let mut named = self.clone();
                    named.repo_mut(name).branches.insert("main".into(), id);
                    others.push(named);
                }
            }
            Op::Open(_, file, interface) => {
                let version = repo.commits.get(revision).and_then(|commit| commit.files.get(file));
                let commit = version.map(|_| revision.clone());
                let content = (*file, version.copied().unwrap_or_default());
                self.jobs.insert(
                    *who,
                    Job {
                        node: action.node,
                        name,
                        interface: *interface,
                        commit,
                        content,
                        since: self.now,
                        is_lost: false,
                    },
                );
            }
            _ if op.is_upstream() => self.upstream.change(action, self.now),
            Op::Quota(Some(files)) => drop(self.quotas.insert(*who, room_for(*files))),
            Op::Quota(None) => drop(self.quotas.entry(*who).and_modify(|quota| *quota = u64::MAX / 2)),
            Op::Capacity(files) => self.capacity = files.map(room_for),
            Op::Policy(policy) => self.policy = *policy,
            Op::Deny(name, file) => self.deny(*name, *file),
            Op::Withdraw => self.withdraw(name, &action.commits, is_alone),
            Op::Reinstate => self.reinstate(name),
            Op::Lock(_) => self.lock(action),
            Op::Upgrade => {
                for node in [Node::Replica, Node::Light] {
                    self.crash(node, self.now);
                }
                for name in Name::ALL {
                    self.forget_audiences(name);
                    let link = &mut self.repo_mut(name).link;
                    *link = if *link == Link::Made { Link::Made } else { Link::Doubtful };
                }
            }
            _ => {}
        }
        if let Some(last) = self.trash[name as usize].get_mut(removals) {
            last.taken.former_names = names;
        }
        self.repos.iter_mut().for_each(|repo| repo.end_pins_of_outsiders(!self.has_lacked_directory));
        others.insert(0, self);
        others
    }

    /// Without its records, the cache can only take a commit to be for the present readers of its repository.
    pub(super) fn forget_audiences(&mut self, name: Name) {
        let Repo { readers, commits, is_old, .. } = self.repo_mut(name);
        *is_old = *readers != Readers::All;
        for commit in commits.values_mut() {
            commit.known_for.retain(|who| readers.include(*who));
            commit.meant_for = readers.users();
        }
        let removed = self.trash[name as usize].iter_mut().flat_map(|old| old.taken.commits.values_mut());
        removed.for_each(|commit| commit.known_for.clear());
    }

    fn upload(&self, files: Files, parent: Option<String>, title: &str) -> Commit {
        let present = files.keys().copied().collect();
        let (title, serial) = (title.to_owned(), self.serial);
        Commit {
            files,
            present,
            absent: BTreeSet::new(),
            is_evicted: false,
            has_folder: false,
            source: Source::Upload,
            parent,
            title,
            serial,
            arrived: self.began,
            meant_for: BTreeSet::new(),
            known_for: BTreeSet::new(),
            used: None,
            is_optional: false,
            is_arriving: false,
        }
    }

    /// A commit that is there already only gains files.
    fn add(&mut self, name: Name, branch: Option<&str>, id: String, commit: Commit) {
        self.serial += 1;
        let repo = self.repo_mut(name);
        repo.branches.extend(branch.map(|branch| (branch.to_owned(), id.clone())));
        let present = commit.present.clone();
        // Whoever brings a commit gives it to the present readers.
        let readers = if commit.is_arriving { BTreeSet::new() } else { repo.readers.users() };
        let commit = repo.commits.entry(id).or_insert(commit);
        commit.is_evicted &= present.is_empty();
        commit.gain(present);
        commit.meant_for.extend(readers);
    }

    /// Adds a commit of the upstream Hub, without any of its files.
    pub(super) fn arrive(&mut self, name: Name, id: &str) {
        let Some(files) = self.upstream.ever(name).find_map(|hub| hub.files(id)) else { return };
        let is_private = self.upstream.lately(name, self.began).any(HubRepo::is_private);
        let source = if is_private { Source::PrivateDownload } else { Source::Download };
        let commit = Commit {
            source,
            present: BTreeSet::new(),
            is_arriving: true,
            ..self.upload(files.clone(), None, "")
        };
        self.add(name, None, id.to_owned(), commit);
    }

    pub(super) fn mark_used(&mut self, name: Name, id: &str) {
        if let Some(commit) = self.repos[name as usize].commits.get_mut(id) {
            commit.used = Some(self.began);
        }
    }

    fn remove(&mut self, name: Name, ids: &BTreeSet<String>) {
        self.remove_as_of(name, ids, self.began);
    }

    /// A commit may only skip the trash if the Hub has said since this time that the site itself can download it.
    pub(super) fn remove_as_of(&mut self, name: Name, ids: &BTreeSet<String>, since: Duration) {
        let may_skip = self.repo(name).ids(|id, _| self.may_be_public(name, id, since));
        let bringers = self.bringers.iter().filter(|((other, ..), _)| *other == name);
        let pinners = self.repo(name).pins.iter().map(|(owner, _)| *owner);
        let payers = bringers.flat_map(|(_, users)| users.iter().flatten().copied()).chain(pinners).collect();
        let repo = &mut self.repos[name as usize];
        let mut taken = repo.take(ids);
        if taken.commits.is_empty() {
            return;
        }
        repo.is_eviction_last &= self.capacity.is_some();
        repo.dropped.extend(taken.contents());
        taken.commits.iter_mut().for_each(|(id, commit)| commit.is_optional = may_skip.contains(id));
        let stored = taken.commits.values().filter(|old| !old.is_optional && !old.is_evicted);
        repo.trashed.extend(stored.flat_map(Commit::contents));
        for commit in taken.commits.values_mut() {
            commit.has_folder = false;
            // What it has shared with other commits may have gone before it comes back.
            if commit.is_evicted {
                commit.absent.append(&mut commit.present);
            }
        }
        repo.drop_unused();
        self.trash[name as usize].push(Removal { taken, payers, is_undone: false });
        for job in self.jobs.values_mut().filter(|job| job.name == name) {
            job.commit.take_if(|id| ids.contains(id));
        }
        self.disturb(name);
    }

    /// What was sent to a repository, and is not committed yet, may go with a removal.
    pub(super) fn disturb(&mut self, name: Name) {
        let disturbed = Vec::from_iter(
            self.sending.iter().filter(|(_, (sent, _))| self.follow(sent.name) == name).map(|(who, _)| *who),
        );
        for who in disturbed {
            self.sending.entry(who).and_modify(|(_, may_end)| *may_end = CHANGED_MEANWHILE.applies());
        }
    }

    /// From now on, anything of these repositories may be missing from the trash.
    pub(super) fn doubt_trash(&mut self, names: &[Name]) {
        for name in names {
            let all =
                self.trash[*name as usize].iter_mut().flat_map(|removal| removal.taken.commits.values_mut());
            all.for_each(|commit| commit.is_optional = true);
        }
    }

    /// Replaces each commit that has these weights, or follows one that has.
    fn purge(&mut self, name: Name, version: Option<&u8>) {
        let repo = self.repo_mut(name);
        let old = repo.rewritten(version);
        let renamed = |id: &String| if old.contains(id) { format!("{UNKNOWN}{id}") } else { id.clone() };
        for id in &old {
            let mut commit = repo.commits[id].clone();
            commit.files.retain(|file, other| *file != File::Weights || Some(&*other) != version);
            commit.present.retain(|file| commit.files.contains_key(file));
            commit.absent.retain(|file| commit.files.contains_key(file));
            commit.has_folder = false;
            commit.parent = commit.parent.as_ref().map(renamed);
            repo.commits.insert(renamed(id), commit);
        }
        repo.branches.values_mut().chain(repo.tags.values_mut()).for_each(|id| *id = renamed(id));
        self.remove(name, &old);
    }

    /// The readers follow the name, and those who pay stay the same.
    fn rename(&mut self, who: Who, from: Name, to: Name) {
        self.disturb(from);
        let mut repo = std::mem::replace(self.repo_mut(from), Repo { moved_to: Some(to), ..Repo::default() });
        match &mut repo.readers {
            _ if from.namespace() == to.namespace() => {}
            Readers::Gate(gate) => {
                gate.owners = owners_of_gate(who, to);
                gate.requests.retain(|asker, _| *asker != who && Some(*asker) != to.user());
            }
            Readers::Private(owners, _) => *owners = owners_of_gate(who, to),
            _ => {}
        }
        *self.repo_mut(to) = repo;
        // What was removed under the new name is from another repository, and what was removed under the old one
        // may lack content that has moved.
        if MOVED_TRASH.applies() {
            self.doubt_trash(&[from, to]);
        }
        for ((_, file, version), payers) in
            self.bringers.clone().into_iter().filter(|((name, ..), _)| *name == from)
        {
            self.bringers.entry((to, file, version)).or_default().extend(payers);
            if self.uploaded.contains(&(from, file, version)) {
                self.uploaded.insert((to, file, version));
            }
        }
        self.jobs.values_mut().filter(|job| job.name == from).for_each(|job| job.name = to);
    }
}

impl Readers {
    /// After a change of settings, which leaves the other setting as it is.
    fn with(self, op: &Op, who: Who, name: Name) -> Self {
        if matches!(self, Self::Admitted(_)) && *op != Op::Private(false) {
            return self;
        }
        let gate = if let Self::Gate(gate) = &self { Some(gate.clone()) } else { None };
        let was_private = gate.as_ref().map_or(self != Self::All, |gate| gate.is_private);
        let is_private = if let Op::Private(wish) = op { *wish } else { was_private };
        let approval = if let Op::Gate(wish) = op { *wish } else { gate.as_ref().map(|gate| gate.approval) };
        let guests = match self {
            Self::Private(_, guests) | Self::Gate(Gate { guests, .. }) => guests,
            _ => BTreeSet::new(),
        };
        match (approval, gate) {
            (Some(approval), Some(gate)) => Self::Gate(Gate { approval, is_private, ..gate }),
            (Some(approval), None) => Self::Gate(Gate {
                approval,
                is_private,
                owners: owners_of_gate(who, name),
                guests,
                requests: [].into(),
            }),
            (None, _) if is_private => Self::Private(owners_of_gate(who, name), guests),
            (None, _) => Self::All,
        }
    }
}
