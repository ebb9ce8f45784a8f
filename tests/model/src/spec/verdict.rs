//! Whether an action must succeed, may succeed, or must fail.

use super::Promise::{Durability, Fairness, Integrity, Privacy, Use};
use super::judgement::Verdict;
use super::limits::*;
use super::upstream::HubRepo;
use super::{
    Action, Commit, Job, Meanwhile, Model, NOTICE, Outcome, Readers, Source, UNUSED_FOR, Violation,
    may_change, require,
};
use crate::steps::{
    Access, CURATORS, File, Files, HEADS, Interface, Name, Op, Place, Policy, Ref, TAGS, Via, Who,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a load without a gateway may take to fail, together with the looks after it.
const AT_ONCE: Duration = Duration::from_secs(10);

impl Model {
    pub(super) fn judge(
        &self,
        action: &Action,
        outcome: &Outcome,
        meanwhile: Meanwhile,
    ) -> Result<(), Violation> {
        let mut v = self.verdict(action);
        let why = match (outcome, v.forbidden) {
            (Outcome::Done(_), Some((promise, rule))) => {
                return require(false, promise, rule, || "it succeeded".into());
            }
            (Outcome::Refused(why), None) => why,
            (Outcome::Done(_), None)
                if matches!(action.op, Op::Create(_)) && meanwhile == Meanwhile::Nothing =>
            {
                let hides = self.is_shown_by_hub(action.name);
                return require(!hides, Integrity, "an upload hides nothing of the Hub", || {
                    "it succeeded".into()
                });
            }
            _ => return Ok(()),
        };
        if self.upstream.is_out_of_reach
            && matches!(action.op, Op::Load(..))
            && meanwhile == Meanwhile::Nothing
        {
            let asked = self.began.max(self.restarted);
            require(self.now < asked + AT_ONCE, Fairness, "nobody waits without a gateway", || why.clone())?;
        }
        match meanwhile {
            Meanwhile::Crash => v.may_fail |= RESTART.applies() || NO_MAJORITY.applies(),
            Meanwhile::Cut => v.may_fail |= NO_MAJORITY.applies(),
            Meanwhile::Step(other) if matches!(other.op, Op::Lose(_)) => {
                let lost = self.during_loss(other);
                v.may_fail |= lost.verdict(&lost.as_fetched(action)).may_fail;
            }
            Meanwhile::Step(other) => v.may_fail_if(self.disturbs(other, action), CHANGED_MEANWHILE),
            // A job notices nothing but a pause.
            Meanwhile::Nothing | Meanwhile::Kill => {}
        }
        if ["full", "quota", "nospace"].iter().any(|word| why.to_lowercase().contains(word)) {
            v.may_fail |= self.may_lack_room(action, meanwhile) || self.may_lack_quota(action);
        }
        v.may_fail_if(
            why.contains("sends damaged content") && self.upstream.may_pause(self.began),
            DAMAGED_TWICE,
        );
        let is_curator = action.who == Who::Root || action.who.groups().contains(&CURATORS);
        v.may_fail_if(is_curator && why.contains("has not said whether it has"), HUB_UNASKED);
        let promise = match action.op {
            Op::Private(_) | Op::Gate(_) | Op::Reject(_) | Op::Share(..) => Privacy,
            Op::Restore(_) => Durability,
            Op::Close => Use,
            _ => Fairness,
        };
        require(v.may_fail, promise, "what is allowed succeeds", || why.clone())
    }

    /// Whether an action can fail in the middle of another, although it would work both before and after it.
    fn disturbs(&self, other: &Action, action: &Action) -> bool {
        let name = self.target(other);
        let is_same = name == self.target(action)
            || matches!(action.op, Op::CopyFrom(source) if self.follow(source) == name);
        match other.op {
            // Its name has become a link since the command has looked it up.
            _ if action.op.is_command() && action.name != self.target(action) => true,
            Op::EmptyTrash => matches!(action.op, Op::Restore(_)),
            Op::Move(_) | Op::Private(_) | Op::Gate(_) | Op::Reject(_) | Op::MoveIn(_, Some(_)) => is_same,
            _ if matches!(action.op, Op::MoveIn(_, Some(_))) => is_same,
            // It can close the repository, or suspend its other readers.
            Op::Load(_, _, interface) => {
                is_same
                    && interface.is_online()
                    && self.upstream.lately(name, self.began).any(|hub| hub.access != Access::Public)
                    && (!action.op.asks_hub()
                        || !self.upstream.knows(action.who, self.began)
                        || self.upstream.lately(name, self.began).any(|hub| hub.is_missing(action.who)))
            }
            _ => is_same && other.op.removes(),
        }
    }

    fn verdict(&self, action: &Action) -> Verdict {
        let Action { who, op, .. } = action;
        let name = self.target(action);
        let repo = self.repo(name);
        let can_read = repo.readers.include(*who);
        let mut v = Verdict::default();
        self.judge_bans(&mut v, action);
        self.judge_lock(&mut v, action);
        self.judge_withheld(&mut v, action);
        v.may_fail_if(self.lacks_directory && op.needs_names(), UNKNOWN_USER);
        match op {
            Op::Withdraw | Op::Reinstate | Op::Lock(_) => return v,
            Op::Load(_, file, Interface::Path(way)) => self.judge_path(&mut v, action, *file, *way),
            Op::Look(_, file) => self.judge_look(&mut v, action, *file),
            Op::Lose(_) | Op::Reconnect => return v,
            Op::Import(_) if !may_change(*who, name) => {
                let offers =
                    |hub: &HubRepo| hub.access == Access::Public && hub.files(&action.revision).is_some();
                let is_published = self.upstream.lately(name, self.began).any(offers);
                v.never_if(!is_published, Integrity, "a guest only imports what the Hub has published");
                v.never_if(repo.readers != Readers::All, Durability, "only its owners change a repository");
                let has_pickle = self.admitted(&action.files).contains(&File::Pickle);
                v.never_if(has_pickle, Integrity, "rules hold for guests");
                let is_confirmed =
                    action.files.keys().all(|file| self.is_fetchable(action, &action.revision, *file));
                v.may_fail_if(
                    !is_confirmed || !self.is_shown_by_hub(name) || self.has_redirects(),
                    GUEST_IMPORT,
                );
            }
            Op::Load(_, file, interface) | Op::Open(_, file, interface) => {
                self.judge_load(&mut v, action, *file, *interface)
            }
            Op::Close => {
                v.is_pointless_if(!self.jobs.contains_key(who));
                v.may_fail_if(self.jobs.get(who).is_some_and(|job| job.commit.is_none()), CHANGED_MEANWHILE);
                let is_lost = |job: &Job| job.is_lost && !repo.contents().contains(&job.content);
                v.may_fail_if(self.jobs.get(who).is_some_and(is_lost), NO_SOURCE);
            }
            Op::Write(place) => {
                v.never_if(*place == Place::Published, Integrity, "no user changes a published file");
                v.never_if(
                    *place == Place::Snapshot && !can_read,
                    Privacy,
                    "only readers get into a repository",
                );
                v.may_fail_if(
                    repo.commits.get(&action.revision).is_some_and(Commit::may_be_hidden),
                    NOT_IN_VIEW,
                );
            }
            Op::Ask => v.is_pointless_if(!matches!(&repo.readers, Readers::Gate(gate) if !gate.is_private)),
            Op::Pin(_) => v.never_if(!can_read, Privacy, "only readers pin"),
            Op::Alias(other) => {
                v.never_if(
                    *who != Who::Root && self.follow(*other) != name,
                    Integrity,
                    "only root gives other names",
                );
                v.never_if(
                    *other != name && !self.repo(*other).commits.is_empty(),
                    Durability,
                    "a name is only taken once",
                );
                v.is_pointless_if(*other == name || self.repo(*other).moved_to.is_some());
                self.judge_new_name(&mut v, *other);
            }
            Op::Unpin => v.is_pointless_if(!repo.pins.iter().any(|(owner, _)| owner == who)),
            Op::EmptyTrash | Op::Compress | Op::Upgrade | Op::Wait(_) => return v,
            _ if op.is_upstream() || op.is_setting() => return v,
            _ => {
                self.judge_right(&mut v, action, name);
                self.judge_change(&mut v, action, name);
            }
        }
        let can_begin =
            matches!(op, Op::Create(_) | Op::Import(_) | Op::MoveIn(..) | Op::Restore(_) | Op::Load(..));
        v.is_pointless_if(repo.commits.is_empty() && !can_begin);
        v
    }

    fn judge_new_name(&self, v: &mut Verdict, name: Name) {
        v.may_fail_if(self.repo(name).readers != Readers::All, RESTRICTED_NAME);
        v.may_fail_if(self.is_on_hub(name), EMPTY_DIRECTORY);
    }

    /// Besides its owners, the readers of a private download can remove and restore it. The user for whom it
    /// counts can also remove it after the Hub has refused them.
    fn judge_right(&self, v: &mut Verdict, action: &Action, name: Name) {
        let Action { who, op, commits, .. } = action;
        let repo = self.repo(name);
        let can_read = repo.readers.include(*who);
        let may_be_theirs = match op {
            Op::Remove(_) | Op::Evict(_) | Op::Delete => {
                self.may_pay(*who, name)
                    || can_read && repo.commits.values().any(|old| old.source == Source::PrivateDownload)
            }
            Op::Restore(_) => {
                let removals = self.trash[name as usize].iter();
                let mut removed = removals.flat_map(|removal| removal.taken.commits.values());
                let has_private = removed.any(|old| old.source == Source::PrivateDownload);
                can_read && (has_private || matches!(repo.readers, Readers::Admitted(_)))
            }
            _ => false,
        };
        let has_right = may_change(*who, name);
        v.never_if(!has_right && !may_be_theirs, Durability, "only its owners change a repository");
        let is_theirs = |id: &String| {
            let Some(commit) = repo.commits.get(id) else { return false };
            can_read && self.is_private(name, commit) || self.pays_for(*who, name, commit)
        };
        if !matches!(op, Op::Remove(_)) || !commits.iter().all(is_theirs) {
            v.may_fail_if(!can_read, ONLY_READERS);
            v.may_fail_if(!has_right, ONLY_RM);
        }
    }

    fn judge_change(&self, v: &mut Verdict, action: &Action, name: Name) {
        let Action { who, op, revision, .. } = action;
        let repo = self.repo(name);
        let can_read = repo.readers.include(*who);
        let branch = action.branch();
        let head = repo.branches.get(branch).map(|id| &repo.commits[id]);
        let hub_decides = matches!(repo.readers, Readers::Admitted(_));
        let moves_branch = |v: &mut Verdict, is_held: bool| {
            v.never_if(head.is_none() && !repo.branches.is_empty(), Integrity, "a commit needs a branch");
            v.never_if(is_held, Integrity, "a held branch stays");
            v.never_if(revision.starts_with(TAGS), Integrity, "a commit needs a branch");
            v.is_pointless_if(head.is_none());
            v.may_fail_if(repo.tags.contains_key(revision), TAG_FIRST);
            v.may_fail_if(head.is_some_and(|head| head.present.len() < head.files.len()), PARTIAL_DOWNLOAD);
        };
        let respects_pins = |v: &mut Verdict, mut owners: BTreeSet<Who>| {
            owners.remove(who);
            v.never_if(!owners.is_empty(), Use, "a pin holds against everybody else");
        };
        let removes = |v: &mut Verdict, ids: &BTreeSet<String>| {
            respects_pins(v, ids.iter().flat_map(|id| repo.pinners(id)).collect());
            v.never_if(ids.iter().any(|id| self.is_open(name, id)), Use, "what a job has open stays");
            v.may_fail_if(self.may_seem_open(name), SHARED_USE);
        };
        let cleans = |v: &mut Verdict, ids: &BTreeSet<String>| {
            let rule = ids.iter().find_map(|id| self.protection(name, id));
            v.never_if(rule.is_some(), Use, rule.unwrap_or_default());
            v.may_fail_if(self.may_seem_used(name), SHARED_USE);
        };
        match op {
            Op::Create(_) => {
                v.never_if(repo.meaning("main").is_some(), Durability, "a name is only taken once");
                v.is_pointless_if(!repo.commits.is_empty());
                v.may_fail_if(self.is_on_hub(name), HUB_HAS_NAME);
            }
            Op::Commit(_, changes, via) => {
                // A commit at the same time may have deleted it. The Hub refuses that, too.
                let is_gone = |file| head.is_some_and(|head| !head.files.contains_key(file));
                v.is_pointless_if(changes.iter().any(|(file, version)| version.is_none() && is_gone(file)));
                v.never_if(
                    action.files.contains_key(&File::Escape),
                    Fairness,
                    "names have no control characters",
                );
                moves_branch(v, *via != Via::PullRequest && repo.is_held(branch));
                v.may_fail |= *via == Via::Sent && self.sending.get(who).is_none_or(|(_, may_end)| *may_end);
            }
            Op::MoveIn(_, Some(reader)) => {
                let has_others =
                    repo.readers.users().iter().any(|other| ![*reader, Who::Root].contains(other));
                let is_taken = repo.readers != Readers::All || !repo.commits.is_empty();
                // The command passes over a folder of which the cache has everything.
                let is_new = repo.commits.get(revision).is_none_or(|old| old.present.len() < old.files.len());
                v.never_if(
                    is_taken && has_others && is_new,
                    Privacy,
                    "nothing closed becomes open on its way in",
                );
                // An empty directory may be left of a download, and others may get in later.
                v.is_unknown_if(
                    is_taken || self.is_on_hub(name) || repo.touched.is_some() || repo.grown.is_some(),
                );
            }
            Op::Send(_) => v.is_pointless_if(action.files.contains_key(&File::Escape)),
            Op::CopyFrom(source) => {
                let source = self.repo(self.follow(*source));
                let content = (File::Weights, action.files[&File::Weights]);
                let is_offered = source.readers.include(*who) && source.contents().contains(&content);
                let is_known = self.bringers.contains_key(&(name, content.0, content.1));
                v.never_if(
                    !source.readers.include(*who) && !is_known,
                    Privacy,
                    "a hash does not give the content",
                );
                v.is_pointless_if(!is_offered);
                moves_branch(v, repo.is_held(branch));
            }
            Op::Branch(new, _) | Op::EmptyBranch(new) | Op::Tag(new, _) => {
                let own = if matches!(op, Op::Tag(..)) { &repo.tags } else { &repo.branches };
                v.never_if(own.contains_key(new.text()), Integrity, "a branch or tag is only created once");
                v.never_if(
                    matches!(new, Ref::Hex | Ref::Pull) || new.is_long(),
                    Integrity,
                    "no name looks like another revision",
                );
                let lacks_start = !matches!(op, Op::EmptyBranch(_)) && repo.meaning(revision).is_none();
                v.never_if(lacks_start, Integrity, "a branch or tag needs a commit");
                v.is_pointless_if(repo.is_in_the_way(new.text()) || matches!(op, Op::Tag(Ref::Main, _)));
                v.is_pointless_if(repo.is_misnamed(revision));
            }
            Op::DeleteBranch(_) => {
                v.never_if(repo.is_held(branch), Integrity, "a held branch stays");
                v.is_pointless_if(head.is_none() || revision == "main");
            }
            Op::DeleteTag(_) => {
                v.is_pointless_if(!repo.tags.contains_key(revision));
                v.may_fail_if(repo.is_held(branch), HOLD);
            }
            Op::Squash(_) => {
                moves_branch(v, repo.is_held(branch));
                self.judge_squash(v, name, branch);
            }
            Op::Purge(_) => {
                let rewritten = repo.rewritten(action.files.get(&File::Weights));
                cleans(v, &rewritten);
                let stays = |old: &Commit| old.source != Source::Upload || old.is_evicted;
                v.may_fail_if(rewritten.iter().any(|id| stays(&repo.commits[id])), PARTIAL_DOWNLOAD);
            }
            Op::Move(to) => {
                v.never_if(!may_change(*who, *to), Durability, "only its owners change a repository");
                v.never_if(!can_read, Privacy, "only readers decide who may read");
                v.never_if(!self.repo(*to).commits.is_empty(), Durability, "a name is only taken once");
                // Under another name, the Hub would refuse all its readers.
                v.never_if(hub_decides, Privacy, "the Hub decides about a download that it restricts");
                v.is_pointless_if(self.repo(*to).moved_to.is_some_and(|other| other != name));
                self.judge_new_name(v, *to);
                // Jobs go on under the old name.
                respects_pins(v, repo.pins.iter().map(|(owner, _)| *owner).collect());
            }
            Op::Delete => removes(v, &repo.ids(|_, _| true)),
            Op::Remove(_) => removes(v, &action.commits),
            Op::Evict(_) => {
                cleans(v, &action.commits);
                let policy = self.policy.clamp(Policy::Downloads, Policy::Imports);
                for id in action.commits.iter().filter(|id| repo.commits.contains_key(*id)) {
                    let (may_go, must_go) = self.is_evictable(name, id, policy);
                    let is_evicted = repo.commits[id].is_evicted;
                    v.never_if(
                        !may_go && !is_evicted,
                        Durability,
                        "eviction spares what cannot be downloaded",
                    );
                    v.is_pointless_if(is_evicted);
                    v.is_unknown_if(!must_go);
                }
                // What has just arrived counts as used.
                let is_new = repo.grown.is_some_and(|at| self.began < at + UNUSED_FOR + 2 * NOTICE);
                v.may_fail_if(is_new, SHARED_USE);
                v.may_fail_if(self.upstream.may_be_slow(self.began), SLOW_CHECK);
            }
            Op::Private(_) | Op::Gate(_) => {
                v.never_if(!can_read, Privacy, "only readers decide who may read");
                let adds_gate = hub_decides && matches!(op, Op::Gate(Some(_)));
                v.never_if(adds_gate, Privacy, "the Hub decides about a download that it restricts");
            }
            Op::Accept(user) | Op::Reject(user) => {
                v.never_if(!can_read, Privacy, "only readers decide who may read");
                let Readers::Gate(gate) = &repo.readers else { return v.is_pointless_if(true) };
                let is_accepted = matches!(op, Op::Accept(_));
                v.is_pointless_if(
                    gate.owners.contains(user) || gate.requests.get(user) == Some(&Some(is_accepted)),
                );
                v.is_pointless_if(!is_accepted && !gate.requests.contains_key(user));
            }
            Op::Share(..) => {
                v.never_if(!can_read, Privacy, "only readers decide who may read");
                let expels = hub_decides && *who == Who::Root && matches!(op, Op::Share(_, false));
                v.is_pointless_if(
                    !expels && !matches!(repo.readers, Readers::Private(..) | Readers::Gate(_)),
                );
            }
            Op::ListRequests => v.is_pointless_if(!matches!(repo.readers, Readers::Gate(_))),
            Op::Restore(_) => {
                let Some(removal) = self.restorable(action) else { return v.is_pointless_if(true) };
                v.may_fail_if(self.has_new_readers(name, removal), NEW_READERS);
                v.may_fail_if(!removal.taken.readers.include(*who), ONLY_READERS);
                v.is_unknown_if(!self.is_in_trash(action, removal));
            }
            _ => {}
        }
    }

    fn judge_load(&self, v: &mut Verdict, action: &Action, file: File, interface: Interface) {
        let Action { who, revision, .. } = action;
        let name = self.target(action);
        let repo = self.repo(name);
        let local = repo.meaning(revision).map(|id| (id, &repo.commits[id]));
        let can_read = repo.readers.include(*who);
        let is_here = local.is_some_and(|(_, commit)| commit.present.contains(&file));
        v.is_pointless_if(local.is_some() && repo.is_misnamed(revision));
        if !interface.is_online() {
            v.never_if(!can_read, Privacy, "only readers get a file");
            let is_hidden =
                interface == Interface::View && local.is_some_and(|(_, commit)| commit.may_be_hidden());
            v.may_fail_if(is_hidden, NOT_IN_VIEW);
            v.may_fail_if(revision.starts_with(HEADS), SHORT_OFFLINE);
            return v.is_pointless_if(!is_here);
        }
        self.judge_admission(v, *who, name);

        let hubs = || self.upstream.lately(name, self.began);
        let is_open = |hub: &HubRepo| hub.admits(Some(*who)) && !hub.commits.is_empty();
        let is_restricted = hubs().any(|hub| hub.access != Access::Public);
        let is_known = self.upstream.knows(*who, self.began);
        let may_not_come = |v: &mut Verdict| {
            v.may_fail_if(is_restricted && !is_known, HUB_DECIDES);
            v.may_fail_if(!self.upstream.serves(*who, self.began), RATE_LIMIT);
            v.may_fail_if(self.upstream.may_damage(self.began), DAMAGED_ONCE);
            v.may_fail_if(file == File::Pickle, DENIED_FILE);
            v.may_fail |= self.may_be_kept_out(name, Some(file));
        };
        // The branch may move to a commit without the file. Jobs keep the old one until the new one is complete.
        let may_move = action.branch() == "main" && local.is_none_or(|(_, old)| old.source != Source::Upload);
        let is_other = |(id, _): &&(String, Files)| may_move && local.is_none_or(|(old, _)| old != id);
        let others =
            Vec::from_iter(self.upstream.ever(name).filter_map(|hub| hub.meaning(revision)).filter(is_other));
        v.is_pointless_if(others.iter().any(|(_, files)| !files.contains_key(&file)));
        if NEW_AT_ONCE.applies_if(interface != Interface::Job && !others.is_empty()) {
            may_not_come(v);
            v.may_fail_if(!hubs().all(is_open) && hubs().any(is_open), RECHECKED);
        }
        if is_here && can_read {
            return;
        }

        // It has to be downloaded.
        may_not_come(v);
        let offers = |hub: &HubRepo, revision| {
            is_open(hub) && hub.meaning(revision).is_some_and(|(_, files)| files.contains_key(&file))
        };
        // A branch does not wait for a commit of which nothing is here.
        let stays = local.filter(|(_, old)| !may_move || !old.present.is_empty() || repo.is_held("main"));
        let is_offered = |hub: &HubRepo| offers(hub, revision) && stays.is_none_or(|(id, _)| offers(hub, id));
        v.is_pointless_if(!is_offered(self.upstream.now(name)));
        v.may_fail_if(!hubs().all(is_offered), RECHECKED);
        let is_upload = |commit: &Commit| commit.source == Source::Upload;
        v.may_fail_if(repo.commits.values().any(is_upload), UPLOAD_HIDES);
        // A node remembers for a moment that an upload has hidden the repository of the Hub.
        let mut removed = self.trash[name as usize].iter().flat_map(|removal| removal.taken.commits.values());
        v.may_fail_if(self.may_seem_used(name) && removed.any(is_upload), RECHECKED);
        if is_restricted && !matches!(repo.readers, Readers::Admitted(_)) {
            let is_download = repo.commits.values().all(|commit| commit.source == Source::Download);
            v.may_fail_if(repo.readers != Readers::All, RESTRICTED_NAME);
            v.may_fail_if(!is_download || repo.was_opened, STAYS_OPEN);
            v.may_fail_if(repo.touched.is_some() && !self.upstream.serves_site(self.began), RATE_LIMIT);
        }
    }

    /// Whether the Hub lets a user into a download, or keeps them out.
    fn judge_admission(&self, v: &mut Verdict, who: Who, name: Name) {
        let repo = self.repo(name);
        let can_read = repo.readers.include(who);
        let hubs = || self.upstream.lately(name, self.began);
        let hub_decides = matches!(repo.readers, Readers::Admitted(_));
        let is_known = self.upstream.knows(who, self.began);
        let is_admitted = hub_decides && self.may_be_admitted(who, name);
        v.never_if(!can_read && !is_admitted, Privacy, "only readers get a file");
        let shuts_out = |hub: &HubRepo| {
            matches!(hub.access, Access::Gated(..)) && !hub.commits.is_empty() && !hub.admits(Some(who))
        };
        let is_download = repo.commits.values().all(|commit| commit.source == Source::Download);
        let is_shut_out = hub_decides && is_download && who != Who::Root && is_known && hubs().all(shuts_out);
        v.never_if(is_shut_out, Privacy, "who loses access on the Hub loses it here");
        let closes = repo.may_close() && hubs().any(|hub| hub.access != Access::Public);
        v.may_fail_if((hub_decides || closes) && self.may_be_refused(who, name), HUB_DECIDES);
        let is_unwelcome = !is_known || hubs().any(|hub| !hub.admits(Some(who)));
        v.may_fail_if((closes || !can_read) && is_unwelcome, HUB_DECIDES);
        let is_for_them = |(id, commit): (&String, &Commit)| {
            commit.known_for.contains(&who)
                || commit.source == Source::Download
                || commit.is_download() && hubs().all(|hub| hub.files(id).is_some())
        };
        v.may_fail_if(!can_read && !repo.commits.iter().all(is_for_them), OTHERS_HISTORY);
    }

    /// A file that was closed a moment ago may still seem open.
    fn may_seem_open(&self, name: Name) -> bool {
        self.jobs.values().any(|job| job.name == name)
            || self.repo(name).touched.is_some_and(|touched| self.began < touched + 2 * NOTICE)
    }

    /// Whether a gateway certainly finds a repository there.
    pub(super) fn is_shown_by_hub(&self, name: Name) -> bool {
        let upstream = &self.upstream;
        !upstream.is_out_of_reach
            && !self.may_be_kept_out(name, None)
            && upstream.serves_site(self.began)
            && !upstream.may_be_slow(self.began)
            && upstream.lately(name, self.began).all(|hub| !hub.commits.is_empty() && !hub.is_private())
    }

    pub(super) fn is_on_hub(&self, name: Name) -> bool {
        self.upstream.ever(name).any(|hub| !hub.commits.is_empty())
    }
}
