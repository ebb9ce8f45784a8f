//! Whether an action must succeed, may succeed, or must fail.

use super::Promise::{self, Durability, Fairness, Integrity, Privacy, Use};
use super::upstream::HubRepo;
use super::{Action, Commit, Model, Outcome, Readers, Source, Violation, may_change, require};
use crate::steps::{Access, Door, File, Files, LARGE, Name, Op, Place, Policy, Ref, Via, Who};
use std::collections::BTreeSet;

/// Without any entry, the action must succeed.
#[derive(Default)]
struct Verdict {
    forbidden: Option<(Promise, &'static str)>,
    may_fail: bool,
}

impl Verdict {
    fn never_if(&mut self, applies: bool, promise: Promise, rule: &'static str) {
        self.forbidden = self.forbidden.or(applies.then_some((promise, rule)));
    }

    const fn may_fail_if(&mut self, applies: bool) {
        self.may_fail |= applies;
    }
}

impl Model {
    /// `is_disturbed`: something else has happened at the same time, so that a failure is acceptable.
    pub(super) fn judge(
        &self,
        action: &Action,
        outcome: &Outcome,
        is_disturbed: bool,
    ) -> Result<(), Violation> {
        let verdict = self.verdict(action);
        match (outcome, verdict.forbidden) {
            (Outcome::Done(_), Some((promise, rule))) => {
                require(false, promise, rule, || "it succeeded".into())
            }
            (Outcome::Refused(why), None) => {
                let is_for_space = ["full", "quota"].iter().any(|word| why.to_lowercase().contains(word));
                let is_excused = is_disturbed
                    || verdict.may_fail
                    || is_for_space && self.may_lack_space(action)
                    || why.contains("sends damaged content") && self.upstream.may_pause(self.began);
                let promise = match action.op {
                    Op::Private(_) | Op::Gate(_) | Op::Reject(_) => Privacy,
                    Op::Restore(_) => Durability,
                    Op::Close => Use,
                    _ => Fairness,
                };
                require(is_excused, promise, "what is allowed succeeds", || why.clone())
            }
            _ => Ok(()),
        }
    }

    /// Closing and removing also work without any space.
    pub(super) fn may_lack_space(&self, action: &Action) -> bool {
        let needs_none = matches!(
            action.op,
            Op::Private(true)
                | Op::Reject(_)
                | Op::Delete
                | Op::Remove(_)
                | Op::Prune(_)
                | Op::Unpin
                | Op::Close
        );
        let large = match action.op {
            Op::Pin(_) | Op::Hold(_) | Op::Restore(_) => u64::from(u8::MAX),
            Op::Load(..) | Op::Write(_) => 2,
            _ => action.files.keys().filter(|file| file.is_large()).count() as u64,
        };
        let unfinished =
            self.sending.get(&action.who).map(|(sent, _)| sent.files.keys().filter(|file| file.is_large()));
        let large = large + unfinished.map_or(0, Iterator::count) as u64;
        let needed = self.paid.get(&action.who).unwrap_or(&0) + large * LARGE + LARGE / 4;
        !needs_none
            && (self.has_capacity || self.quotas.get(&action.who).is_some_and(|quota| needed > *quota))
    }

    fn verdict(&self, action: &Action) -> Verdict {
        let Action { who, op, .. } = action;
        let name = self.target(action);
        let repo = self.repo(name);
        let can_read = repo.readers.include(*who);
        let mut v = Verdict::default();
        match op {
            Op::Load(_, file, door) | Op::Open(_, file, door) => {
                self.judge_load(&mut v, action, *file, *door)
            }
            Op::Close => v.may_fail_if(self.jobs.get(who).is_none_or(|job| job.commit.is_none())),
            Op::Write(place) => {
                v.never_if(*place == Place::Published, Integrity, "no user changes a published file");
                v.never_if(
                    *place == Place::Snapshot && !can_read,
                    Privacy,
                    "only readers get into a repository",
                );
                v.may_fail_if(*place == Place::Top);
                v.may_fail_if(repo.commits.get(&action.revision).is_some_and(Commit::may_be_hidden));
            }
            Op::Ask => v.may_fail_if(!matches!(&repo.readers, Readers::Gate(gate) if !gate.is_private)),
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
                v.may_fail_if(*who != Who::Root || *other == name || self.is_on_hub(*other));
                v.may_fail_if(
                    self.repo(*other).readers != Readers::All || self.repo(*other).moved_to.is_some(),
                );
            }
            Op::Unpin => v.may_fail_if(!repo.pins.iter().any(|(owner, _)| owner == who)),
            Op::EmptyTrash | Op::Compress | Op::Wait(_) => return v,
            _ if op.is_upstream() || op.is_setting() => return v,
            _ => {
                let is_private_download = |commit: &Commit| commit.source == Source::PrivateDownload;
                let is_theirs = can_read
                    && matches!(repo.readers, Readers::Admitted(_))
                    && match op {
                        Op::Remove(_) | Op::Evict(_) | Op::Delete => {
                            repo.commits.values().any(is_private_download)
                        }
                        _ => matches!(op, Op::Restore(_)),
                    };
                let has_right = may_change(*who, name);
                v.never_if(!has_right && !is_theirs, Durability, "only its owners change a repository");
                v.may_fail_if(!can_read);
                let removes_own_download = matches!(op, Op::Remove(_))
                    && repo.commits.values().all(is_private_download)
                    && self.upstream.ever(name).all(|hub| matches!(hub.access, Access::Hidden(..)));
                v.may_fail_if(!has_right && !removes_own_download);
                self.judge_change(&mut v, action, name);
            }
        }
        let can_begin = matches!(op, Op::Create(_) | Op::Import(_) | Op::Restore(_) | Op::Load(..));
        v.may_fail_if(repo.commits.is_empty() && !can_begin);
        v
    }

    fn judge_change(&self, v: &mut Verdict, action: &Action, name: Name) {
        let Action { who, op, revision, .. } = action;
        let repo = self.repo(name);
        let can_read = repo.readers.include(*who);
        let head = repo.branches.get(revision).map(|id| &repo.commits[id]);
        let moves_branch = |v: &mut Verdict, is_held: bool| {
            v.never_if(head.is_none() && !repo.branches.is_empty(), Integrity, "a commit needs a branch");
            v.never_if(is_held, Integrity, "a held branch stays");
            v.may_fail_if(repo.tags.contains_key(revision));
            v.may_fail_if(head.is_none_or(|head| head.present.len() < head.files.len()));
        };
        let respects_pins = |v: &mut Verdict, mut owners: BTreeSet<Who>| {
            owners.remove(who);
            // The pin of somebody who has just lost access is about to end.
            v.may_fail_if(!owners.is_empty());
            let holds = owners.iter().any(|owner| repo.readers.include(*owner));
            v.never_if(holds, Use, "a pin holds against everybody else");
        };
        let removes = |v: &mut Verdict, ids: &BTreeSet<String>| {
            respects_pins(v, ids.iter().flat_map(|id| repo.pinners(id)).collect());
            v.never_if(ids.iter().any(|id| self.is_open(name, id)), Use, "what a job has open stays");
            v.may_fail_if(self.may_seem_open(name));
        };
        let cleans = |v: &mut Verdict, ids: &BTreeSet<String>| {
            let rule = ids.iter().find_map(|id| self.protection(name, id));
            v.never_if(rule.is_some(), Use, rule.unwrap_or_default());
            v.may_fail_if(self.may_seem_used(name));
        };
        match op {
            Op::Create(_) => {
                v.never_if(repo.meaning("main").is_some(), Durability, "a name is only taken once");
                v.may_fail_if(!repo.commits.is_empty());
            }
            Op::Commit(_, _, via) => {
                v.never_if(
                    action.files.contains_key(&File::Escape),
                    Fairness,
                    "names have no control characters",
                );
                moves_branch(v, *via != Via::PullRequest && repo.is_held(revision));
                v.may_fail_if(*via == Via::Sent && self.sending.get(who).is_none_or(|(_, may_end)| *may_end));
            }
            Op::Send(_) => v.may_fail_if(action.files.contains_key(&File::Escape)),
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
                v.may_fail_if(!is_offered);
                moves_branch(v, repo.is_held(revision));
            }
            Op::Branch(new, _) | Op::Tag(new, _) => {
                let own = if matches!(op, Op::Tag(..)) { &repo.tags } else { &repo.branches };
                v.never_if(own.contains_key(new.text()), Integrity, "a branch or tag is only created once");
                v.never_if(
                    matches!(new, Ref::Hex | Ref::Pull),
                    Integrity,
                    "no name looks like another revision",
                );
                v.never_if(repo.meaning(revision).is_none(), Integrity, "a branch or tag needs a commit");
                v.may_fail_if(repo.is_in_the_way(new.text()) || matches!(op, Op::Tag(Ref::Main, _)));
            }
            Op::DeleteBranch(_) => {
                v.never_if(repo.is_held(revision), Integrity, "a held branch stays");
                v.may_fail_if(head.is_none() || revision == "main");
            }
            Op::DeleteTag(_) => v.may_fail_if(!repo.tags.contains_key(revision) || repo.is_held(revision)),
            Op::Squash(_) => {
                moves_branch(v, repo.is_held(revision));
                cleans(v, &repo.squashed(revision));
            }
            Op::Purge(_) => {
                let rewritten = repo.rewritten(action.files.get(&File::Weights));
                cleans(v, &rewritten);
                v.may_fail_if(rewritten.iter().any(|id| repo.commits[id].source != Source::Upload));
            }
            Op::Move(to) => {
                v.never_if(!may_change(*who, *to), Durability, "only its owners change a repository");
                v.never_if(!can_read, Privacy, "only readers decide who may read");
                v.never_if(!self.repo(*to).commits.is_empty(), Durability, "a name is only taken once");
                // A failed download can leave a directory without commits.
                v.may_fail_if(self.repo(*to).readers != Readers::All || self.is_on_hub(*to));
                v.may_fail_if(self.repo(*to).moved_to.is_some_and(|other| other != name));
                // Jobs go on under the old name.
                respects_pins(v, repo.pins.iter().map(|(owner, _)| *owner).collect());
            }
            Op::Delete => removes(v, &repo.ids(|_, _| true)),
            Op::Remove(_) => removes(v, &action.commits),
            Op::Evict(_) => {
                cleans(v, &action.commits);
                let policy = self.policy.clamp(Policy::Downloads, Policy::Imports);
                let lost =
                    repo.ids(|id, _| action.commits.contains(id) && !self.is_evictable(name, id, policy));
                v.never_if(!lost.is_empty(), Durability, "eviction spares what cannot be downloaded");
                // What has just arrived counts as used.
                v.may_fail_if(true);
            }
            Op::Private(_) | Op::Gate(_) => {
                v.never_if(!can_read, Privacy, "only readers decide who may read")
            }
            Op::Accept(user) | Op::Reject(user) => {
                v.never_if(!can_read, Privacy, "only readers decide who may read");
                let Readers::Gate(gate) = &repo.readers else { return v.may_fail_if(true) };
                let is_accepted = matches!(op, Op::Accept(_));
                v.may_fail_if(
                    gate.owners.contains(user) || gate.requests.get(user) == Some(&Some(is_accepted)),
                );
                v.may_fail_if(!is_accepted && !gate.requests.contains_key(user));
            }
            Op::ListRequests => v.may_fail_if(!matches!(repo.readers, Readers::Gate(_))),
            Op::Restore(_) => {
                v.may_fail_if(self.restorable(action).is_none_or(|removal| !self.is_certain(action, removal)))
            }
            _ => {}
        }
    }

    fn judge_load(&self, v: &mut Verdict, action: &Action, file: File, door: Door) {
        let Action { who, revision, .. } = action;
        let name = self.target(action);
        let repo = self.repo(name);
        let local = repo.meaning(revision).map(|id| (id, &repo.commits[id]));
        let can_read = repo.readers.include(*who);
        let is_here = local.is_some_and(|(_, commit)| commit.present.contains(&file));
        if !door.is_online() {
            v.never_if(!can_read, Privacy, "only readers get a file");
            v.may_fail_if(door == Door::View && local.is_some_and(|(_, commit)| commit.may_be_hidden()));
            return v.may_fail_if(!is_here);
        }

        let hubs = || self.upstream.lately(name, self.began);
        let admits = |hub: &HubRepo| hub.admits(Some(*who));
        let shuts_out = |hub: &HubRepo| {
            matches!(hub.access, Access::Gated(..)) && !hub.commits.is_empty() && !admits(hub)
        };
        let hub_decides = matches!(repo.readers, Readers::Admitted(_));
        let is_download = repo.commits.values().all(|commit| commit.source == Source::Download);
        let is_known = self.upstream.knows(*who, self.began);
        let is_restricted = hubs().any(|hub| hub.access != Access::Public);
        let is_admitted = hub_decides && hubs().any(admits);
        v.never_if(!can_read && !is_admitted, Privacy, "only readers get a file");
        let is_shut_out =
            hub_decides && is_download && *who != Who::Root && is_known && hubs().all(shuts_out);
        v.never_if(is_shut_out, Privacy, "who loses access on the Hub loses it here");
        let is_open = |hub: &HubRepo| admits(hub) && !hub.commits.is_empty();
        let is_welcome = is_known && hubs().all(is_open);
        v.may_fail_if((hub_decides || is_restricted && repo.may_close()) && !is_welcome);
        // A commit that the Hub does not offer keeps a repository closed. A gate still lets single users in.
        let stays_restricted = hubs().all(|hub| hub.access != Access::Public);
        let is_harmless = |id: &String, commit: &Commit| {
            commit.source == Source::Download && stays_restricted
                || commit.is_download() && hubs().all(|hub| hub.files(id).is_some())
        };
        v.may_fail_if(!can_read && !repo.commits.iter().all(|(id, commit)| is_harmless(id, commit)));

        // The branch may move to a commit whose file cannot come.
        let is_reachable = is_known || !is_restricted && self.upstream.serves(*who, self.began);
        let is_sound = is_reachable && !self.upstream.may_damage(self.began);
        let can_come = |files: &Files| files.contains_key(&file) && file != File::Pickle && is_sound;
        let mut published = self.upstream.ever(name).filter_map(|hub| hub.meaning(revision));
        let may_move = revision == "main" && local.is_none_or(|(_, commit)| commit.source != Source::Upload);
        v.may_fail_if(may_move && published.any(|(_, files)| !can_come(files)));
        // Until its next check, the branch can mean a newer commit whose files the Hub has just withdrawn.
        let is_newer = |hub: &HubRepo| {
            hub.meaning(revision).zip(local).is_some_and(|((published, _), (held, _))| published != held)
        };
        v.may_fail_if(may_move && hubs().any(|hub| is_open(hub) && is_newer(hub)) && !hubs().all(is_open));
        if is_here && can_read {
            return;
        }

        // It has to be downloaded. What stays public here gets nothing that is restricted there.
        let offers = |hub: &HubRepo, revision| {
            admits(hub) && hub.meaning(revision).is_some_and(|(_, files)| can_come(files))
        };
        v.may_fail_if(
            !hubs().all(|hub| offers(hub, revision) && local.is_none_or(|(id, _)| offers(hub, id))),
        );
        v.may_fail_if(repo.commits.values().any(|commit| commit.source == Source::Upload));
        // A node remembers for a moment that an upload has hidden the repository of the Hub.
        let mut removed = self.trash[name as usize].iter().flat_map(|removal| removal.taken.commits.values());
        v.may_fail_if(self.may_seem_used(name) && removed.any(|commit| commit.source == Source::Upload));
        let is_new = repo.touched.is_none() && repo.readers == Readers::All;
        let closes = repo.readers == Readers::All && is_download && self.upstream.serves_site(self.began);
        v.may_fail_if(!hub_decides && !is_new && !closes && is_restricted);
    }

    /// A file that was closed a moment ago may still seem open.
    fn may_seem_open(&self, name: Name) -> bool {
        self.jobs.values().any(|job| job.name == name)
            || self.repo(name).touched.is_some_and(|touched| self.began < touched + 2 * super::NOTICE)
    }

    pub(super) fn is_on_hub(&self, name: Name) -> bool {
        self.upstream.ever(name).any(|hub| !hub.commits.is_empty())
    }
}
