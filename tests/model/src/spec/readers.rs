//! Who may read a repository after a step. The readers of a download follow the Hub, so the model learns them from
//! a look, if they were allowed.

use super::Promise::{Privacy, Use};
use super::judgement::Verdict;
use super::limits::{
    FIRST_PRIVATE, NEW_PRIVATE, OTHER_READERS, RESTORED_READERS, RESTRICTED_NAME, UPLOAD_HIDES,
};
use super::upstream::HubRepo;
use super::{Action, Commit, Listing, Model, Readers, Source, Violation, require};
use crate::steps::{Access, Name, Op, Who};
use std::collections::BTreeSet;

impl Model {
    /// Who may pay for each file of a commit.
    fn bringers_of(&self, name: Name, commit: &Commit) -> impl Iterator<Item = &BTreeSet<Option<Who>>> {
        commit.files.iter().filter_map(move |(file, version)| self.bringers.get(&(name, *file, *version)))
    }

    pub(super) fn may_pay(&self, who: Who, name: Name) -> bool {
        let mut private =
            self.repo(name).commits.values().filter(|old| old.source == Source::PrivateDownload);
        private.any(|commit| self.bringers_of(name, commit).any(|users| users.contains(&Some(who))))
    }

    /// Whether a commit has certainly come from a private repository, which was never published since.
    pub(super) fn is_private(&self, name: Name, commit: &Commit) -> bool {
        commit.source == Source::PrivateDownload
            && self.upstream.lately(name, commit.arrived).all(HubRepo::is_private)
    }

    /// Whether a private commit certainly counts for this user.
    pub(super) fn pays_for(&self, who: Who, name: Name, commit: &Commit) -> bool {
        self.is_private(name, commit)
            && !commit.present.is_empty()
            && self.bringers_of(name, commit).all(|users| users.iter().eq([&Some(who)]))
    }

    /// Whether the Hub's answer may suspend a user. Who pays for a repository that is not found may have deleted it.
    pub(super) fn may_be_refused(&self, who: Who, name: Name) -> bool {
        let repo = self.repo(name);
        let has_others = repo.readers.users().iter().any(|other| ![who, Who::Root].contains(other));
        let keeps = !OTHER_READERS.applies_if(has_others)
            && repo.commits.values().any(|commit| self.pays_for(who, name, commit));
        let refuses = |hub: &HubRepo| if hub.is_missing(who) { !keeps } else { !hub.admits(Some(who)) };
        self.upstream.lately(name, self.began).any(refuses)
    }

    /// Whether the Hub may let a user in, or a payer may get back what it no longer finds.
    pub(super) fn may_be_admitted(&self, who: Who, name: Name) -> bool {
        let admits = |hub: &HubRepo| hub.admits(Some(who)) || hub.is_missing(who) && self.may_pay(who, name);
        self.upstream.lately(name, self.began).any(admits)
    }

    /// A reader only gets what a colleague has fetched from a private repository if the Hub confirms their access.
    pub(super) fn judge_withheld(&self, v: &mut Verdict, action: &Action) {
        let who = action.who;
        let name =
            if let Op::CopyFrom(source) = action.op { self.follow(source) } else { self.target(action) };
        let is_confirmed = matches!(action.op, Op::Load(_, _, interface) if interface.way().is_none())
            && self.upstream.knows(who, self.began)
            && self
                .upstream
                .lately(name, self.began)
                .all(|hub| hub.admits(Some(who)) && !hub.commits.is_empty());
        let repo = self.repo(name);
        let lacks_files = repo.withheld.iter().any(|(other, _)| *other == who);
        v.may_fail_if(lacks_files && !is_confirmed, NEW_PRIVATE);
        // Nobody asks the Hub about a repository with uploads, so it confirms nothing.
        v.may_fail_if(lacks_files && repo.has_uploads(), UPLOAD_HIDES);
    }

    pub(super) fn compare_readers(&mut self, name: Name, seen: &Listing) -> Result<(), Violation> {
        let found = seen.readers.clone().unwrap_or_else(|| Readers::All.users());
        let repo = self.repo(name);
        let before = repo.readers.users();
        let lately = || self.upstream.lately(name, self.began);
        let was_closed = matches!(repo.readers, Readers::Admitted(_));
        let is_new = !repo.is_established && repo.commits.values().all(|commit| commit.is_arriving);
        let closes = repo.readers == Readers::All
            && seen.is_closed
            && (is_new || repo.may_close() || RESTRICTED_NAME.applies_if(repo.was_vacant))
            && lately().any(|hub| hub.access != Access::Public);
        let opens = was_closed && !seen.is_closed;
        let is_private_news =
            |commit: &Commit| commit.is_arriving && commit.source == Source::PrivateDownload;
        // The readers change first, and the commit may then find no room.
        let may_lack_room = self.capacity.is_some() && lately().any(HubRepo::is_private);
        let may_suspend = FIRST_PRIVATE
            .applies_if(repo.commits.values().any(is_private_news) || may_lack_room)
            && (repo.is_old
                || self.upstream.ever(name).any(|hub| !hub.is_private() && !hub.commits.is_empty()));
        let is_restored = RESTORED_READERS.applies_if(repo.is_restored);
        // What another user finds on the Hub was not deleted.
        let was_shut_out = |who: Who| {
            let is_other = |other: &Who| *other != who && lately().any(|hub| !hub.is_missing(*other));
            found.iter().any(is_other)
                && self.upstream.ever(name).any(|hub| hub.is_missing(who))
                && self.may_pay(who, name)
        };
        let is_as_on_hub = |who: &Who| {
            if found.contains(who) {
                self.may_be_admitted(*who, name)
            } else {
                may_suspend || is_restored || self.may_be_refused(*who, name) || was_shut_out(*who)
            }
        };
        let is_right = match repo.readers {
            // Those whom the Hub admits get in when they ask.
            Readers::All if closes => found.iter().all(|who| *who == Who::Root || is_as_on_hub(who)),
            Readers::Admitted(_) => {
                (&found ^ &before).iter().all(is_as_on_hub)
                    && (!opens || lately().any(|hub| hub.access == Access::Public))
            }
            _ => found == before,
        };
        require(is_right, Privacy, "exactly those can read who may", || {
            format!("{found:?} can read {name:?}, whose readers are {:?}", repo.readers)
        })?;
        let may_withhold =
            (was_closed || closes) && self.upstream.ever(name).any(|hub| hub.access != Access::Public);
        require(seen.withheld.is_empty() || may_withhold, Privacy, "exactly those can read who may", || {
            format!("{name:?} withholds {:?}", seen.withheld)
        })?;
        self.repo_mut(name).withheld.clone_from(&seen.withheld);
        self.compare_audiences(name, &found, was_closed || closes)?;
        if opens {
            self.publish(name);
        } else if was_closed || closes {
            self.repo_mut(name).readers = Readers::Admitted(found.clone());
        }
        let knows_users = !self.has_lacked_directory;
        let repo = self.repo_mut(name);
        (repo.is_restored, repo.was_vacant) = (false, false);
        repo.was_deserted |= seen.is_closed && !repo.readers.has_user();
        repo.commits.values_mut().for_each(|commit| commit.is_arriving &= !commit.has_paths());
        repo.is_established = repo.commits.values().any(|commit| !commit.is_arriving);
        repo.pins.extend(&repo.optional_pins & &seen.pins);
        repo.optional_pins.clear();
        repo.end_pins_of_outsiders(knows_users);
        repo.pins.extend(&std::mem::take(&mut repo.optional_pins) & &seen.pins);
        require(repo.pins == seen.pins, Use, "only its owner, or that of the repository, ends a pin", || {
            format!("{name:?} has {:?}, not {:?}", seen.pins, repo.pins)
        })
    }

    /// Nobody gets at a commit through the Hub unless the Hub has offered it to them, or they could read it before.
    fn compare_audiences(
        &mut self,
        name: Name,
        found: &BTreeSet<Who>,
        hub_decides: bool,
    ) -> Result<(), Violation> {
        let Self { repos, upstream, began, .. } = self;
        let repo = &mut repos[name as usize];
        let (withheld, shown) = (&repo.withheld, &mut repo.shown);
        for (id, commit) in &mut repo.commits {
            let offers = |hub: &HubRepo, who| hub.admits(Some(who)) && hub.files(id).is_some();
            let is_private = upstream.ever(name).all(|hub| hub.files(id).is_none() || hub.is_private());
            for who in Who::ALL {
                // The Hub may have let them in just before somebody has brought this commit for all readers.
                let was_just_brought = !commit.is_download() && commit.arrived >= *began;
                if who == Who::Root
                    // A gate is no secret.
                    || commit.is_download() && !is_private
                    || was_just_brought && upstream.lately(name, *began).any(|hub| hub.admits(Some(who)))
                    || upstream.lately(name, *began).any(|hub| offers(hub, who))
                    || commit.is_arriving && upstream.ever(name).any(|hub| offers(hub, who))
                {
                    commit.meant_for.insert(who);
                }
            }
            let contents = |who: &Who| {
                Vec::from_iter(commit.files.iter().map(|(file, version)| (*who, (*file, *version))))
            };
            shown.extend(commit.meant_for.iter().flat_map(contents));
        }
        for (id, commit) in &mut repo.commits {
            if !commit.has_paths() && commit.is_arriving {
                continue;
            }
            // Who only gets files that they had before learns nothing.
            let learns = |who: &Who| {
                let mut contents = commit.named().map(|content| (*who, content));
                !hub_decides
                    || commit.meant_for.contains(who)
                    || contents.any(|content| !withheld.contains(&content) && !shown.contains(&content))
            };
            let found = BTreeSet::from_iter(found.iter().copied().filter(learns));
            // A name that is private stays so for whatever arrives.
            if hub_decides || commit.is_arriving && !repo.readers.is_private() {
                let stranger = found.difference(&commit.meant_for).next();
                require(
                    stranger.is_none(),
                    Privacy,
                    "nobody reads a commit that was not meant for them",
                    || format!("{stranger:?} can read {id} of {name:?}"),
                )?;
            }
            commit.meant_for.extend(&found);
            if commit.is_download() && (hub_decides || commit.is_arriving && repo.readers == Readers::All) {
                commit.known_for.extend(found);
            }
        }
        Ok(())
    }

    /// What was downloaded for its owners is a download like any other once the Hub publishes it.
    fn publish(&mut self, name: Name) {
        self.repo_mut(name).readers = Readers::All;
        let commits = self.repo_mut(name).commits.values_mut();
        commits.filter(|commit| commit.is_download()).for_each(|commit| commit.source = Source::Download);
        for ((other, ..), payers) in &mut self.bringers {
            payers.extend((*other == name).then_some(None));
        }
    }
}
