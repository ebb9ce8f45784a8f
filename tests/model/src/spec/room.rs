//! What eviction may take, what it must take, and whether an action may lack space.

use super::limits::{
    BRIMFUL, IMPORT_TWICE, NO_ROOM, OWN_TRASH, PASSED_OVER, QUOTA, RESERVED, RESTORE_ROOM, XET_LATE,
};
use super::upstream::{HubRepo, MEMORY};
use super::{Action, Meanwhile, Model, Readers, Source};
use crate::steps::{Access, File, Interface, LARGE, Name, Op, Policy, Token, Via, Who};
use std::collections::BTreeSet;
use std::time::Duration;

/// What the small files and the bookkeeping of one action can take.
const SMALL: u64 = LARGE / 8;
/// How long a reservation can outlast its transfer.
const LINGER: Duration = Duration::from_secs(70);
/// How long eviction may go by the answer of a slow Hub.
const ANSWER_LASTS: Duration = Duration::from_secs(60);

fn count_large<'a>(files: impl IntoIterator<Item = &'a File>) -> u64 {
    files.into_iter().filter(|file| file.is_large()).count() as u64
}

impl Op {
    const fn uses_xet(&self) -> bool {
        matches!(self, Self::Commit(_, _, Via::Xet | Via::Sent) | Self::Send(_))
    }

    /// Closing and removing also work without any space.
    const fn needs_space(&self) -> bool {
        !matches!(
            self,
            Self::Private(true) | Self::Reject(_) | Self::Share(_, false) | Self::Unpin | Self::Close
        ) && !matches!(self, Self::Delete | Self::Remove(_) | Self::Evict(_) | Self::Prune(_))
            && !matches!(
                self,
                Self::Wait(_) | Self::Compress | Self::EmptyTrash | Self::Upgrade | Self::Reconnect
            )
            && !matches!(self, Self::Withdraw | Self::Reinstate | Self::Lock(_) | Self::Look(..))
            && !self.is_upstream()
            && !self.is_setting()
    }
}

impl Model {
    /// Whether the Hub may have said, since this time, that anybody can download all that the cluster has of a commit.
    pub(super) fn may_be_public(&self, name: Name, id: &str, since: Duration) -> bool {
        let commit = &self.repo(name).commits[id];
        (commit.present.is_empty() || commit.is_evicted) && commit.source != Source::Upload
            || self.may_be_offered(name, id, since)
    }

    pub(super) fn may_be_offered(&self, name: Name, id: &str, since: Duration) -> bool {
        let is_public = |hub: &HubRepo| hub.access == Access::Public && hub.files(id).is_some();
        !self.repo(name).commits[id].present.contains(&File::Pickle)
            && self.upstream.since(name, since).any(is_public)
    }

    /// Whether the site, or one of the users whom the Hub has let in, may be able to download a commit again.
    pub(super) fn may_be_replaceable(&self, name: Name, id: &str) -> bool {
        let repo = self.repo(name);
        let commit = &repo.commits[id];
        let is_slow = self.upstream.may_be_slow(self.began.saturating_sub(ANSWER_LASTS));
        let since = self.began.saturating_sub(if is_slow { ANSWER_LASTS } else { MEMORY });
        let is_gated = |hub: &HubRepo| matches!(hub.access, Access::Gated(..)) && hub.files(id).is_some();
        self.may_be_public(name, id, since)
            || commit.is_download()
                && !commit.present.contains(&File::Pickle)
                && (repo.readers.has_user() || repo.attended.is_some_and(|at| since <= at))
                && self.upstream.since(name, since).any(is_gated)
    }

    /// Whether a gateway will certainly say that a commit can be downloaded again.
    fn is_replaceable(&self, name: Name, id: &str) -> bool {
        let repo = self.repo(name);
        let commit = &repo.commits[id];
        let is_always = |has_access: fn(Access) -> bool| {
            let published = self.upstream.ever(name).skip_while(|hub| hub.files(id).is_none());
            let mut all = published.chain(self.upstream.lately(name, commit.arrived));
            !PASSED_OVER.applies_if(all.any(|hub| hub.files(id).is_none() || !has_access(hub.access)))
        };
        let is_for_its_users = commit.source == Source::Download
            && matches!(repo.readers, Readers::Admitted(_))
            && !repo.was_deserted
            && self.upstream.site_token() == Token::Good;
        // Its list also leads to a denied file that another commit or an upload has brought.
        let is_here = |version: &u8| {
            repo.contents().contains(&(File::Pickle, *version))
                || self.uploaded.contains(&(name, File::Pickle, *version))
        };
        !commit.files.get(&File::Pickle).is_some_and(is_here)
            && !PASSED_OVER.applies_if(self.has_ever_denied())
            && self.upstream.serves_site(self.began.saturating_sub(MEMORY))
            && (is_always(|access| access == Access::Public)
                || is_for_its_users && is_always(|access| matches!(access, Access::Gated(..))))
    }

    /// Whether a policy may cover a commit, and whether it certainly does.
    pub(super) fn is_evictable(&self, name: Name, id: &str, policy: Policy) -> (bool, bool) {
        let is_covered = match policy {
            Policy::Nothing => false,
            Policy::Downloads => return (self.may_be_replaceable(name, id), self.is_replaceable(name, id)),
            Policy::Imports => self.repo(name).commits[id].source != Source::Upload,
            Policy::All => true,
        };
        (is_covered, is_covered)
    }

    /// Whether the cluster may remove a commit by itself.
    pub(super) fn may_evict(&self, name: Name, id: &str) -> bool {
        self.evicts() && self.is_evictable(name, id, self.policy).0 && self.protection(name, id).is_none()
    }

    /// Whether things can change without a step that names them.
    pub const fn evicts(&self) -> bool {
        self.capacity.is_some()
    }

    pub(super) fn may_be_growing(&self, name: Name) -> bool {
        self.reservations
            .iter()
            .any(|(other, _, at)| self.follow(*other) == name && self.began < *at + LINGER)
    }

    /// The large files that eviction must be able to free outside of one repository. A transfer waits for those
    /// that were only used a moment ago.
    fn evictable_files(&self, except: Name) -> u64 {
        let is_idle = |name: &Name| {
            *name != except
                && !RESERVED.applies_if(self.may_be_growing(*name))
                && self.jobs.values().all(|job| job.name != *name)
        };
        let of = |name: Name| {
            let repo = self.repo(name);
            let stays =
                |id: &str| !self.is_evictable(name, id, self.policy).1 || !repo.pinners(id).is_empty();
            let kept = Vec::from_iter(repo.commits.iter().filter(|(id, _)| stays(id)));
            let mut contents = repo.contents();
            contents
                .retain(|(file, version)| kept.iter().all(|(_, old)| old.files.get(file) != Some(version)));
            count_large(contents.iter().map(|(file, _)| file))
        };
        Name::ALL.into_iter().filter(is_idle).map(of).sum()
    }

    /// At least as many as the large files of a repository that could come back.
    fn absent_files(&self, name: Name) -> u64 {
        count_large(self.repo(name).commits.values().flat_map(|commit| &commit.absent))
    }

    /// At least as many as the large files that a pin could bring.
    fn unstored_files(&self, name: Name) -> u64 {
        count_large(self.repo(name).commits.values().flat_map(|commit| commit.unstored()))
    }

    /// How many large files an action can add to the cache.
    fn growth(&self, action: &Action) -> u64 {
        let own = count_large(action.files.keys());
        match &action.op {
            Op::Load(_, file, interface) if interface.is_online() => count_large([file]),
            Op::Restore(_) => {
                let removed = self.trash[action.name as usize].iter().flat_map(|old| old.taken.contents());
                // It keeps 64 KiB free for its records.
                count_large(BTreeSet::from_iter(removed).iter().map(|(file, _)| file))
                    + self.absent_files(action.name)
                    + 1
            }
            Op::Pin(_) | Op::Hold(_) => self.unstored_files(self.target(action)),
            Op::Open(..) => self.absent_files(self.target(action)),
            Op::Purge(_) => 0,
            op if XET_LATE.applies_if(op.uses_xet()) => 2 * own,
            op if IMPORT_TWICE.applies_if(matches!(op, Op::Import(_) | Op::MoveIn(..))) => 2 * own,
            _ => own,
        }
    }

    /// Notes what an upload or import may leave reserved. That is nothing if it has stored all its files.
    pub(super) fn reserve(&mut self, action: &Action, is_done: bool) {
        let name = self.target(action);
        let is_new = |(file, version): (&File, &u8)| {
            !file.is_large() || !self.bringers.contains_key(&(name, *file, *version))
        };
        let files = match action.op {
            Op::Commit(_, _, Via::Lfs) if is_done && action.files.iter().all(is_new) => 0,
            Op::Commit(..) | Op::Send(_) | Op::Import(_) | Op::MoveIn(..) | Op::CopyFrom(_) => {
                self.growth(action)
            }
            Op::Load(..) if !is_done => self.growth(action),
            _ => return,
        };
        self.reservations.retain(|(.., at)| self.began < *at + LINGER);
        self.reservations.push((name, files, self.now));
    }

    /// Whether the cache may be too small for an action, even after eviction.
    pub(super) fn may_lack_room(&self, action: &Action, meanwhile: Meanwhile) -> bool {
        let Some(capacity) = self.capacity.filter(|_| action.op.needs_space()) else { return false };
        let name = self.target(action);
        let reserved =
            self.reservations.iter().filter(|(.., at)| RESERVED.applies_if(self.began < *at + LINGER));
        let (others, is_other_used) = match meanwhile {
            Meanwhile::Nothing => (0, false),
            Meanwhile::Step(other) => (self.growth(other), self.target(other) != name),
            Meanwhile::Crash | Meanwhile::Kill | Meanwhile::Cut => (self.growth(action), false),
        };
        let needed = self.growth(action) + others + reserved.map(|(_, files, _)| files).sum::<u64>();
        // What does not fit is passed on.
        let needed = if matches!(action.op, Op::Load(_, _, Interface::Endpoint)) { 0 } else { needed };
        let evicts_nothing = is_other_used
            || RESTORE_ROOM.applies_if(matches!(action.op, Op::Restore(_)))
            || XET_LATE.applies_if(action.op.uses_xet() && !self.repo(name).contents().is_empty());
        let freed = if evicts_nothing { 0 } else { self.evictable_files(name) };
        BRIMFUL.applies_if(self.used + SMALL > capacity)
            || NO_ROOM.applies_if(self.used + SMALL + needed * LARGE > capacity + freed * LARGE)
    }

    fn may_exceed_quota(&self, who: Who, files: u64) -> bool {
        let unfinished = self.sending.get(&who).map_or(0, |(sent, _)| count_large(sent.files.keys()));
        let needed = self.paid.get(&who).unwrap_or(&0) + (files + unfinished) * LARGE + 2 * SMALL;
        QUOTA.applies_if(self.quotas.get(&who).is_some_and(|quota| needed > *quota))
    }

    /// How many large files can come to count for somebody who pins this repository.
    fn pinned_files(&self, name: Name) -> u64 {
        count_large(self.repo(name).contents().iter().map(|(file, _)| file)) + self.unstored_files(name) + 1
    }

    /// Whether an action may take its user beyond their quota. A public download does not, unless they pin it.
    pub(super) fn may_lack_quota(&self, action: &Action) -> bool {
        let name = self.target(action);
        let repo = self.repo(name);
        let is_theirs = repo.pins.iter().any(|(owner, _)| *owner == action.who)
            || repo.commits.values().any(|commit| commit.source == Source::PrivateDownload)
            || self.upstream.lately(name, self.began).any(HubRepo::is_private);
        let files = match action.op {
            Op::Load(..) if !is_theirs => return false,
            Op::Load(..) | Op::Write(_) => 1,
            Op::Pin(_) | Op::Hold(_) => self.pinned_files(name),
            Op::Import(_) => self.growth(action),
            _ => count_large(action.files.keys()),
        };
        action.op.needs_space() && self.may_exceed_quota(action.who, files)
    }

    /// Whoever needs their quota loses their own trash, and nobody else does.
    pub(super) fn trim_trash(&mut self, action: &Action) {
        let name = self.target(action);
        let pinners = self.repo(name).pins.iter().map(|(owner, _)| *owner);
        let mut needy =
            BTreeSet::from_iter(pinners.filter(|who| self.may_exceed_quota(*who, self.pinned_files(name))));
        needy.extend(self.may_lack_quota(action).then_some(action.who));
        for (repo, trash) in self.repos.iter_mut().zip(&mut self.trash) {
            for removal in
                trash.iter_mut().filter(|old| OWN_TRASH.applies_if(!old.payers.is_disjoint(&needy)))
            {
                removal.taken.commits.values_mut().for_each(|commit| commit.is_optional = true);
                repo.trashed.clear();
            }
        }
    }
}
