//! What an action changes. Where the promises leave a choice, there is one model for each.

use super::Promise::{Durability, Integrity, Privacy, Use};
use super::{
    Action, Commit, Gate, Job, Model, Pinned, Readers, Removal, Repo, Source, Violation, may_change,
    owners_of_gate, payer, require,
};
use crate::steps::{Access, Approval, Door, File, Files, Name, Node, Op, RANGE, Via, Who, changed, room_for};
use std::collections::BTreeSet;
use std::time::Duration;

#[derive(Clone, Debug)]
pub enum Outcome {
    Done(Report),
    Refused(String),
}

/// What a successful call says.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The commit that was made or read.
    pub commit: Option<String>,
    /// The branch of a new pull request.
    pub pull: Option<String>,
    /// What was read, or read back after it was written.
    pub bytes: Option<Vec<u8>>,
    pub pruned: BTreeSet<String>,
    pub requests: BTreeSet<Who>,
    /// A restore has named something that it could not bring back.
    pub is_incomplete: bool,
}

/// Begins the name of a commit until a look at the cache tells its real one.
pub(super) const UNKNOWN: char = '?';

impl Model {
    /// The states that can follow.
    pub fn after(
        &self,
        action: &Action,
        outcome: &Outcome,
        is_disturbed: bool,
    ) -> Result<Vec<Self>, Violation> {
        self.judge(action, outcome, is_disturbed)?;
        let mut next = self.clone();
        next.attempt(action);
        if action.op == Op::Close {
            next.jobs.remove(&action.who);
        }
        let Outcome::Done(report) = outcome else {
            // An upload with Xet that does not fit gives up all parts that its user has sent to the repository.
            if matches!(action.op, Op::Commit(_, _, Via::Xet)) && self.may_lack_space(action) {
                let sent = next.sending.get_mut(&action.who);
                let same = sent.filter(|(sent, _)| self.target(sent) == self.target(action));
                same.into_iter().for_each(|(_, may_end)| *may_end = true);
            }
            // A private repository is closed before it is filled. If that fails, an empty name may stay closed.
            let mut closed = next.clone();
            closed.repo_mut(action.name).readers = Readers::private(action.who, action.name);
            let may_close = action.op == Op::Create(Some(true))
                && self.repo(action.name).commits.is_empty()
                && may_change(action.who, action.name);
            return Ok([next].into_iter().chain(may_close.then_some(closed)).collect());
        };
        self.check_report(action, report)?;
        let mut states = next.succeed(action, report);
        // An upload at the same time may bring the same content again.
        states
            .iter_mut()
            .flat_map(|state| &mut state.repos)
            .for_each(|repo| repo.dropped.retain(|_| !is_disturbed));
        Ok(states)
    }

    /// A crash ends the programs on its node, and those that wait for it.
    pub fn crash(&mut self, node: Node, now: Duration) {
        self.now = now;
        self.sending.values_mut().for_each(|(_, may_end)| *may_end = true);
        self.sending.retain(|_, (action, _)| action.node != node);
        for job in self.jobs.values_mut() {
            self.repos[job.name as usize].touched = Some(self.now);
            job.commit.take_if(|_| job.node == node || job.door == Door::Endpoint);
        }
        self.jobs.retain(|_, job| job.node != node);
    }

    /// The repository that an action is about. A new one may take the old name of another.
    pub fn target(&self, action: &Action) -> Name {
        if matches!(action.op, Op::Create(_)) { action.name } else { self.follow(action.name) }
    }

    /// What also a failure can leave behind.
    fn attempt(&mut self, action: &Action) {
        let Action { who, op, .. } = action;
        let name = self.target(action);
        let may_read_source = |source: &Name| self.repo(self.follow(*source)).readers.include(*who);
        if matches!(op, Op::Commit(..) | Op::Send(_) | Op::Import(_))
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
            Op::Load(_, _, door) if door.is_online() => {
                for hub in self.upstream.lately(name, self.began) {
                    let payer = Some(*who).filter(|_| matches!(hub.access, Access::Hidden(..)));
                    for (file, version) in hub.commits.iter().flat_map(|(_, files)| files) {
                        self.bringers.entry((name, *file, *version)).or_default().insert(payer);
                    }
                }
            }
            Op::CopyFrom(source) => self.repos[self.follow(*source) as usize].touched = Some(self.now),
            Op::Commit(_, _, Via::Sent) => drop(self.sending.remove(who)),
            // A large file that the user can read in another repository is copied from there.
            Op::Commit(_, _, Via::Lfs | Via::PullRequest) => {
                let large = action.files.iter().filter(|(file, _)| file.is_large());
                let large = large.map(|(file, version)| (*file, *version)).collect();
                for other in Name::ALL.into_iter().filter(|other| *other != name) {
                    let source = &mut self.repos[other as usize];
                    if source.readers.include(*who) && !source.contents().is_disjoint(&large) {
                        source.touched = Some(self.now);
                    }
                }
            }
            _ => {}
        }
        match op {
            Op::Load(..) | Op::Import(_) => self.upstream.asked.extend([name]),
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
                | Op::Restore(_)
                | Op::Recover
        ) {
            self.repos[name as usize].touched = Some(self.now);
        }
        if *op == Op::Close
            && let Some(Job { commit: Some(id), door, .. }) = self.jobs.get(who).cloned()
            && door != Door::Endpoint
        {
            self.mark_used(name, &id);
        }
    }

    /// Whether a load can take this user's access away, and their pins with it, because the Hub restricts a
    /// download.
    fn may_be_shut_out(&self, name: Name, who: Who) -> bool {
        let repo = self.repo(name);
        let mut lately = self.upstream.lately(name, self.began);
        match repo.readers {
            _ if who == Who::Root => false,
            Readers::Admitted(_) => lately.any(|hub| !hub.admits(Some(who))),
            _ => repo.may_close() && lately.any(|hub| hub.access != Access::Public),
        }
    }

    fn check_report(&self, action: &Action, report: &Report) -> Result<(), Violation> {
        let name = self.target(action);
        let repo = self.repo(name);
        let is_content = |file: File, version: u8, door: Door| {
            let bytes = &file.content(version).bytes;
            report.bytes.as_deref() == Some(if door == Door::Range { &bytes[RANGE] } else { bytes })
        };
        let got = || format!("got {:?} bytes of {:?}", report.bytes.as_ref().map(Vec::len), report.commit);
        match &action.op {
            Op::Load(_, file, door) => {
                let id = report.commit.as_deref().unwrap_or_default();
                let local = repo.meaning(&action.revision);
                let hold = Pinned::Branch(action.revision.clone());
                let mut holders = repo.pins.iter().filter(|(_, pinned)| *pinned == hold);
                let may_move = local.is_none_or(|id| repo.commits[id].source != Source::Upload)
                    && holders.all(|(owner, _)| self.may_be_shut_out(name, *owner));
                let mut published = self.upstream.ever(name).filter_map(|hub| hub.meaning(&action.revision));
                let files = match local.filter(|local| *local == id || local.starts_with(UNKNOWN)) {
                    Some(id) => Some(&repo.commits[id].files),
                    None => published.find(|(other, _)| may_move && other == id).map(|(_, files)| files),
                };
                require(files.is_some(), Integrity, "a name leads to its commit", got)?;
                let is_right =
                    files.and_then(|files| files.get(file)).is_some_and(|v| is_content(*file, *v, *door));
                require(is_right, Integrity, "a reader gets the published bytes", got)
            }
            Op::Close => {
                let job = self.jobs.get(&action.who);
                let is_right = job.is_none_or(|job| is_content(job.content.0, job.content.1, job.door));
                require(is_right, Integrity, "a reader gets the published bytes", got)
            }
            Op::Write(_) => {
                require(is_content(File::Weights, 0, Door::View), Durability, "what was written stays", got)
            }
            Op::Prune(keep) => {
                let may_go = repo.ids(|id, commit| commit.source == Source::Upload && !repo.is_named(id));
                let uploads = repo.ids(|_, commit| commit.source == Source::Upload).len();
                let is_right =
                    report.pruned.is_subset(&may_go) && report.pruned.len() <= uploads.saturating_sub(*keep);
                require(is_right, Durability, "pruning only takes old uploads without a name", || {
                    format!("{report:?}")
                })?;
                let rule = report.pruned.iter().find_map(|id| self.protection(name, id));
                require(rule.is_none(), Use, rule.unwrap_or_default(), || format!("{report:?}"))
            }
            Op::ListRequests => {
                let Readers::Gate(gate) = &repo.readers else { return Ok(()) };
                let pending =
                    gate.requests.iter().filter(|(_, decision)| decision.is_none()).map(|(who, _)| who);
                require(pending.eq(&report.requests), Privacy, "owners see who has asked", || {
                    format!("{report:?}")
                })
            }
            _ => Ok(()),
        }
    }

    fn succeed(mut self, action: &Action, report: &Report) -> Vec<Self> {
        let Action { who, op, revision, title, .. } = action;
        let name = self.target(action);
        let unknown = || format!("{UNKNOWN}{title}");
        let head = self.repo(name).branches.get(revision).cloned();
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
                        report.pull.as_deref().or(Some(revision)),
                        id,
                        self.upload(new, head, title),
                    );
                }
            }
            Op::Send(_) => drop(self.sending.insert(*who, (action.clone(), self.quotas.contains_key(who)))),
            Op::Branch(new, _) | Op::Tag(new, _) => {
                let named = repo.meaning(revision).map(|id| (new.text().to_owned(), id.clone()));
                if matches!(op, Op::Tag(..)) { repo.tags.extend(named) } else { repo.branches.extend(named) }
            }
            Op::DeleteBranch(_) => drop(repo.branches.remove(revision)),
            Op::DeleteTag(_) => drop(repo.tags.remove(revision)),
            Op::Squash(_) => {
                let squashed = repo.squashed(revision);
                self.add(name, Some(revision), unknown(), self.upload(files, None, title));
                self.remove(name, &squashed);
            }
            Op::Purge(_) => self.purge(name, action.files.get(&File::Weights)),
            Op::Move(to) => self.rename(*who, name, *to),
            Op::Delete => {
                let all = repo.ids(|_, _| true);
                let is_upload =
                    !all.is_empty() && repo.commits.values().all(|old| old.source == Source::Upload);
                self.remove(name, &all);
                // An upload goes with its readers. Anything else can come back through a gateway.
                if is_upload {
                    self.repo_mut(name).readers = Readers::All;
                }
            }
            Op::Private(_) | Op::Gate(_) => {
                let old = repo.readers.clone();
                repo.readers = old.clone().with(op, *who, name);
                // Who makes a private repository private again may or may not choose its group anew.
                if matches!((&old, &repo.readers), (Readers::Group(_), Readers::Group(_))) {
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
            Op::Import(_) => {
                let branch = repo.meaning("main").is_none().then_some("main");
                let commit =
                    Commit { source: Source::Import, ..self.upload(action.files.clone(), None, title) };
                self.add(name, branch, revision.clone(), commit);
            }
            Op::Remove(_) | Op::Evict(_) => self.remove(name, &action.commits),
            Op::Prune(_) => {
                self.remove(name, &report.pruned);
                self.disturb(name);
            }
            Op::Restore(_) => return self.restore(action, report),
            Op::EmptyTrash => self.doubt_trash(&Name::ALL),
            Op::Pin(None) => drop(repo.pins.insert((*who, Pinned::All))),
            Op::Pin(Some(_)) => {
                repo.pins.extend(action.commits.iter().map(|id| (*who, Pinned::Commit(id.clone()))))
            }
            Op::Hold(_) => drop(repo.pins.insert((*who, Pinned::Branch(revision.clone())))),
            Op::Unpin => repo.pins.retain(|(owner, _)| owner != who),
            Op::Alias(other) if !is_alias => {
                self.repo_mut(*other).moved_to = Some(name);
                self.doubt_trash(&[*other]);
            }
            // All is as before, except that a backup leaves out what can be downloaded again.
            Op::Recover => {
                let left_out = self.repo(name).ids(|id, commit| {
                    commit.source != Source::Upload
                        && self.repo(name).pinners(id).is_empty()
                        && self.may_be_replaceable(name, id)
                });
                // If the repository has other commits, these come back without their files.
                for (id, commit) in &mut self.repo_mut(name).commits {
                    if left_out.contains(id) {
                        commit.present.clear();
                    }
                }
                // What does not fit into a quota counts for nobody. The lost files still count for a moment.
                let may_not_fit = |who: &Who| {
                    self.quotas
                        .get(who)
                        .zip(self.paid.get(who))
                        .is_some_and(|(quota, paid)| 2 * paid > *quota)
                };
                for ((other, ..), payers) in &mut self.bringers {
                    if *other == name && payers.iter().flatten().any(may_not_fit) {
                        payers.insert(None);
                    }
                }
                self.trash[name as usize].clear();
                self.upstream.asked.extend([name]);
            }
            Op::Load(_, file, door) if door.is_online() => {
                let id = report.commit.clone().unwrap_or_default();
                self.arrive(name, &id);
                self.mark_used(name, &id);
                if let Some(commit) = self.repo_mut(name).commits.get_mut(&id).filter(|_| *door == Door::Job)
                {
                    commit.present.insert(*file);
                }
                // What happens at the same time may find the branch of this download.
                if revision == "main"
                    && self.repo(name).meaning("main").is_none()
                    && self.repo(name).commits.contains_key(&id)
                {
                    let mut named = self.clone();
                    named.repo_mut(name).branches.insert("main".into(), id);
                    others.push(named);
                }
            }
            Op::Open(_, file, door) => {
                let version = repo.commits.get(revision).and_then(|commit| commit.files.get(file));
                let commit = version.map(|_| revision.clone());
                let content = (*file, version.copied().unwrap_or_default());
                self.jobs.insert(
                    *who,
                    Job { node: action.node, name, door: *door, commit, content, since: self.now },
                );
            }
            _ if op.is_upstream() => self.upstream.change(action, self.now),
            Op::Quota(Some(files)) => {
                self.quotas.insert(*who, room_for(*files));
                self.sending.entry(*who).and_modify(|(_, may_end)| *may_end = true);
                self.doubt_trash(&Name::ALL);
            }
            Op::Quota(None) => drop(self.quotas.entry(*who).and_modify(|quota| *quota = u64::MAX / 2)),
            Op::Capacity(files) => self.has_capacity = files.is_some(),
            Op::Policy(policy) => self.policy = *policy,
            _ => {}
        }
        if let Some(last) = self.trash[name as usize].get_mut(removals) {
            last.taken.former_names = names;
        }
        others.insert(0, self);
        others
    }

    fn upload(&self, files: Files, parent: Option<String>, title: &str) -> Commit {
        let present = files.keys().copied().collect();
        let (title, serial) = (title.to_owned(), self.serial);
        Commit {
            files,
            present,
            source: Source::Upload,
            parent,
            title,
            serial,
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
        repo.commits.entry(id).or_insert(commit).present.extend(present);
    }

    /// Adds a commit of the upstream Hub, without any of its files.
    pub(super) fn arrive(&mut self, name: Name, id: &str) {
        let Some(files) = self.upstream.ever(name).find_map(|hub| hub.files(id)) else { return };
        let is_private =
            self.upstream.lately(name, self.began).any(|hub| matches!(hub.access, Access::Hidden(..)));
        let source = if is_private { Source::PrivateDownload } else { Source::Download };
        let commit = Commit {
            source,
            present: BTreeSet::new(),
            is_arriving: true,
            ..self.upload(files.clone(), None, "")
        };
        self.add(name, None, id.to_owned(), commit);
    }

    fn mark_used(&mut self, name: Name, id: &str) {
        if let Some(commit) = self.repos[name as usize].commits.get_mut(id) {
            commit.used = Some(self.began);
        }
    }

    /// Only what can be downloaded again may skip the trash.
    pub(super) fn remove(&mut self, name: Name, ids: &BTreeSet<String>) {
        let may_skip =
            self.repo(name).ids(|id, _| !self.quotas.is_empty() || self.may_be_replaceable(name, id));
        let repo = &mut self.repos[name as usize];
        let mut taken = repo.take(ids);
        if taken.commits.is_empty() {
            return;
        }
        repo.dropped.extend(taken.contents());
        taken.commits.iter_mut().for_each(|(id, commit)| commit.is_optional = may_skip.contains(id));
        self.trash[name as usize].push(Removal { taken, is_undone: false });
        for job in self.jobs.values_mut().filter(|job| job.name == name) {
            job.commit.take_if(|id| ids.contains(id));
        }
        self.disturb(name);
    }

    /// What was sent to a repository, and is not committed yet, may go with a removal.
    fn disturb(&mut self, name: Name) {
        let disturbed = Vec::from_iter(
            self.sending.iter().filter(|(_, (sent, _))| self.follow(sent.name) == name).map(|(who, _)| *who),
        );
        for who in disturbed {
            self.sending.entry(who).and_modify(|(_, may_end)| *may_end = true);
        }
    }

    /// From now on, anything of these repositories may be missing from the trash.
    pub fn doubt_trash(&mut self, names: &[Name]) {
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
            commit.present = commit.files.keys().copied().collect();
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
            readers @ Readers::Group(_) => *readers = Readers::private(who, to),
            _ => {}
        }
        *self.repo_mut(to) = repo;
        // What was removed under the new name is from another repository, and what was removed under the old one
        // may lack content that has moved.
        self.doubt_trash(&[from, to]);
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
        let gate = if let Self::Gate(gate) = &self { Some(gate.clone()) } else { None };
        let was_private = gate.as_ref().map_or(self != Self::All, |gate| gate.is_private);
        let is_private = if let Op::Private(wish) = op { *wish } else { was_private };
        let approval = if let Op::Gate(wish) = op { *wish } else { gate.as_ref().map(|gate| gate.approval) };
        match (approval, gate) {
            (Some(approval), Some(gate)) => Self::Gate(Gate { approval, is_private, ..gate }),
            (Some(approval), None) => Self::Gate(Gate {
                approval,
                is_private,
                owners: owners_of_gate(who, name),
                requests: [].into(),
            }),
            (None, _) if is_private => Self::private(who, name),
            (None, _) => Self::All,
        }
    }
}
