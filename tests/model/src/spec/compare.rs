//! What the cache may look like after a step. Eviction and downloads happen by themselves, so the model
//! learns of them here, if they were allowed.

use super::Promise::{Durability, Fairness, Integrity, Privacy, Use};
use super::effect::UNKNOWN;
use super::upstream::HubRepo;
use super::{Commit, Model, Pinned, Readers, Repo, Source, Violation, require};
use crate::steps::{Access, File, Files, LARGE, Name, Who};
use std::collections::{BTreeMap, BTreeSet};

/// What is stored under a name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    pub moved_to: Option<Name>,
    /// Who can get into its directory, if it has one.
    pub readers: Option<BTreeSet<Who>>,
    pub commits: BTreeMap<String, Listed>,
    pub branches: BTreeMap<String, String>,
    pub tags: BTreeMap<String, String>,
    pub pins: BTreeSet<(Who, Pinned)>,
    /// All content, also without a commit.
    pub blobs: BTreeSet<(File, u8)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listed {
    pub title: String,
    pub parent: Option<String>,
    pub files: Files,
    /// Names that lead nowhere, or to something that nobody has brought.
    pub broken: BTreeSet<String>,
}

impl Model {
    /// The state if eviction has come before the step.
    pub fn after_evictions(&self, listings: &BTreeMap<Name, Listing>) -> Self {
        let mut next = self.clone();
        for (name, seen) in listings {
            for id in
                self.repo(*name).ids(|id, _| !seen.commits.contains_key(id) && self.may_evict(*name, id))
            {
                next.remove(*name, &[id].into());
            }
            next.doubt_order(*name, self.trash[*name as usize].len());
        }
        next
    }

    /// A copy of this state in which this name leads to no other.
    pub fn without_link(&self, name: Name) -> Self {
        let mut next = self.clone();
        next.repo_mut(name).moved_to = None;
        next
    }

    /// A copy of this state in which a repository has lost its commits, but not its readers.
    pub fn emptied(&self, name: Name) -> Self {
        let mut next = self.clone();
        next.remove(name, &self.repo(name).ids(|_, _| true));
        next
    }

    /// Of several evictions since the trash had so many removals, any may have been the last.
    fn doubt_order(&mut self, name: Name, removals: usize) {
        if self.trash[name as usize].len() > removals + 1 {
            self.doubt_trash(&[name]);
        }
    }

    pub fn compare(&mut self, name: Name, seen: &Listing) -> Result<(), Violation> {
        let moved_to = self.repo(name).moved_to;
        let leads_nowhere = self.repo(self.follow(name)).commits.is_empty();
        let is_right = seen.moved_to == moved_to || seen.moved_to.is_none() && leads_nowhere;
        require(is_right, Integrity, "an old name leads to its repository", || {
            format!("{name:?}: {seen:?}")
        })?;
        self.repo_mut(name).moved_to = seen.moved_to;
        self.learn_ids(name, seen);
        // A pin ends with its owner's access, and the same step may then evict its commit. Readers are checked below.
        if let Some(readers) = &seen.readers {
            self.repo_mut(name).pins.retain(|(owner, _)| readers.contains(owner));
        }
        self.compare_commits(name, seen)?;
        self.compare_refs(name, seen)?;
        self.compare_readers(name, seen)?;
        let repo = self.repo_mut(name);
        let left = &(&std::mem::take(&mut repo.dropped) & &seen.blobs) - &repo.contents();
        let is_awaited = |(file, version): &(File, u8)| {
            self.sending.values().any(|(sent, _)| sent.files.get(file) == Some(version))
                || self
                    .upstream
                    .ever(name)
                    .flat_map(|hub| &hub.commits)
                    .any(|(_, files)| files.get(file) == Some(version))
        };
        require(left.iter().all(is_awaited), Privacy, "removed content goes", || {
            format!("{name:?} has {left:?}")
        })
    }

    /// Some calls do not tell the name of the commit that they make.
    fn learn_ids(&mut self, name: Name, seen: &Listing) {
        let removed =
            self.trash[name as usize].last().map(|last| last.taken.ids(|_, _| true)).unwrap_or_default();
        let repo = self.repo_mut(name);
        // Two rewrites of one commit can differ only in their parents, so those get their names first.
        let mut unknowns = Vec::from_iter(repo.ids(|id, _| id.starts_with(UNKNOWN)));
        unknowns.sort_by_key(|id| repo.history(id).count());
        for unknown in unknowns {
            let wanted = &repo.commits[&unknown];
            let same =
                seen.commits.iter().filter(|(_, new)| new.title == wanted.title && new.files == wanted.files);
            let is_its_name = |id: &String| {
                repo.branches.iter().any(|(name, own)| *own == unknown && seen.branches.get(name) == Some(id))
            };
            let best = same.min_by_key(|&(id, new)| {
                let has_other_parent = new.parent != wanted.parent;
                (!is_its_name(id), has_other_parent, repo.commits.contains_key(id), removed.contains(id))
            });
            let Some((id, commit)) = best.and_then(|(id, _)| Some((id, repo.commits.remove(&unknown)?)))
            else {
                continue;
            };
            repo.commits.entry(id.clone()).or_insert(commit);
            let parents = repo.commits.values_mut().filter_map(|commit| commit.parent.as_mut());
            let uses = parents.chain(repo.branches.values_mut()).chain(repo.tags.values_mut());
            uses.filter(|used| **used == unknown).for_each(|used| used.clone_from(id));
        }
    }

    fn compare_commits(&mut self, name: Name, seen: &Listing) -> Result<(), Violation> {
        let removals = self.trash[name as usize].len();
        for (id, commit) in self.repo(name).commits.clone() {
            let found = seen.commits.get(&id);
            if found.is_some_and(|found| commit.present.iter().all(|file| found.files.contains_key(file))) {
                continue;
            }
            let details = || format!("{name:?} had {id} with {:?}, and has {found:?}", commit.present);
            if found.is_none()
                && (commit.is_optional || commit.present.is_empty() && commit.source != Source::Upload)
            {
                let repo = self.repo_mut(name);
                repo.take(&[id].into());
                continue;
            }
            let rule = self.protection(name, &id);
            require(rule.is_none(), Use, rule.unwrap_or_default(), details)?;
            require(
                self.may_evict(name, &id),
                Durability,
                "a commit stays whole until it is removed",
                details,
            )?;
            self.remove(name, &[id].into());
        }
        self.doubt_order(name, removals);
        for (id, found) in &seen.commits {
            let details = || format!("{name:?} has {id} with {found:?}");
            if !self.repo(name).commits.contains_key(id) {
                self.arrive(name, id);
            }
            let is_offered = self.upstream.ever(name).any(|hub| hub.files(id).is_some());
            // A download that was moved has no Hub, but gets a listed file if somebody uploads that content.
            let is_uploaded = |file: File| self.uploaded.contains(&(name, file, found.files[&file]));
            let Some(commit) = self.repos[name as usize].commits.get_mut(id) else {
                return require(false, Privacy, "a removed commit stays away", details);
            };
            let is_right = found.broken.is_empty()
                && found.files.iter().all(|(file, version)| commit.files.get(file) == Some(version));
            require(is_right, Integrity, "a commit has the published files", details)?;
            let mut new = found.files.keys().filter(|file| !commit.present.contains(file));
            let may_come = new.all(|file| {
                is_offered && (*file != File::Pickle || seen.blobs.contains(&(*file, found.files[file])))
                    || commit.is_download() && is_uploaded(*file)
            });
            require(may_come, Integrity, "only a gateway adds files to a commit", details)?;
            commit.present = found.files.keys().copied().collect();
            commit.is_optional = false;
        }
        Ok(())
    }

    /// Only `main` moves by itself, to a commit that the Hub has given that name.
    fn compare_refs(&mut self, name: Name, seen: &Listing) -> Result<(), Violation> {
        let Repo { branches, tags, former_names, .. } = self.repo_mut(name);
        for ((own, found), former) in
            [(branches, &seen.branches), (tags, &seen.tags)].into_iter().zip(std::mem::take(former_names))
        {
            for (name, id) in former.into_iter().filter(|(name, id)| found.get(name) == Some(id)) {
                own.entry(name).or_insert(id);
            }
        }
        let repo = self.repo(name);
        let is_free = !repo.is_held("main")
            && repo.meaning("main").is_none_or(|id| repo.commits[id].source != Source::Upload);
        if let Some(id) = seen.branches.get("main").filter(|id| is_free && repo.commits.contains_key(*id))
            && self.upstream.ever(name).any(|hub| hub.meaning("main").is_some_and(|(main, _)| main == id))
        {
            self.repo_mut(name).branches.insert("main".into(), id.clone());
        }
        let repo = self.repo(name);
        require(
            repo.branches == seen.branches && repo.tags == seen.tags,
            Integrity,
            "a name keeps its meaning",
            || {
                format!(
                    "{name:?} has {:?} and {:?}, not {:?} and {:?}",
                    seen.branches, seen.tags, repo.branches, repo.tags
                )
            },
        )
    }

    fn compare_readers(&mut self, name: Name, seen: &Listing) -> Result<(), Violation> {
        let everybody = Readers::All.users();
        let found = seen.readers.clone().unwrap_or_else(|| everybody.clone());
        let repo = self.repo(name);
        let before = repo.readers.users();
        let lately = || self.upstream.lately(name, self.began);
        let is_up_to_hub = match repo.readers {
            Readers::Admitted(_) => true,
            Readers::All => {
                (!repo.is_established && repo.commits.values().all(|commit| commit.is_arriving)
                    || repo.may_close())
                    && lately().any(|hub| hub.access != Access::Public)
            }
            _ => false,
        };
        let may_differ = |who: &Who| {
            lately().any(|hub| {
                hub.admits(Some(*who)) == found.contains(who)
                    || hub.commits.is_empty() && !found.contains(who)
            })
        };
        // Those whom the Hub admits get into a repository that has just closed when they ask.
        let is_new = repo.readers == Readers::All;
        let is_right =
            found == before || is_up_to_hub && (is_new || (&found ^ &before).iter().all(may_differ));
        require(is_right, Privacy, "exactly those can read who may", || {
            format!("{found:?} can read {name:?}, whose readers are {:?}", repo.readers)
        })?;
        let opens = found == everybody && found != before;
        let is_exposed = |commit: &Commit| commit.is_arriving || opens && commit.is_download();
        // A name that is restricted to a group stays so for whatever arrives.
        let is_for_group = matches!(repo.readers, Readers::Group(_));
        for id in &repo.ids(|_, commit| is_exposed(commit) && !commit.present.is_empty() && !is_for_group) {
            let is_for = |who: &Who, hub: &HubRepo| {
                hub.admits(Some(*who)) && (hub.files(id).is_some() || found != everybody)
            };
            let stranger = found
                .iter()
                .find(|who| **who != Who::Root && !self.upstream.ever(name).any(|hub| is_for(who, hub)));
            require(
                stranger.is_none(),
                Privacy,
                "a download has the readers that it has on the Hub",
                || format!("{stranger:?} can read {id} of {name:?}"),
            )?;
        }
        if opens {
            self.publish(name);
        }
        let repo = self.repo_mut(name);
        if found != before {
            repo.readers = if found == everybody { Readers::All } else { Readers::Admitted(found.clone()) };
        }
        repo.commits.values_mut().for_each(|commit| commit.is_arriving &= commit.present.is_empty());
        repo.is_established = repo.commits.values().any(|commit| !commit.is_arriving);
        let optional = std::mem::take(&mut repo.optional_pins);
        repo.pins.extend(&optional & &seen.pins);
        // Of two who ask while a download closes, the second is shut out for a moment.
        let may_end =
            |pin: &(Who, Pinned)| is_new && found != before && found.len() > 2 && !seen.pins.contains(pin);
        repo.pins.retain(|pin| found.contains(&pin.0) && !may_end(pin));
        require(repo.pins == seen.pins, Use, "readers keep their pins, and nobody else does", || {
            format!("{name:?} has {:?}, not {:?}", seen.pins, repo.pins)
        })
    }

    /// What was downloaded for its owners is a download like any other once the Hub publishes it.
    fn publish(&mut self, name: Name) {
        let commits = self.repo_mut(name).commits.values_mut();
        commits.filter(|commit| commit.is_download()).for_each(|commit| commit.source = Source::Download);
        for ((other, ..), payers) in &mut self.bringers {
            payers.extend((*other == name).then_some(None));
        }
    }

    /// Each set of users pays at least for the large files that nobody else can be paying for.
    pub fn compare_payments(&mut self, paid: &BTreeMap<Who, u64>) -> Result<(), Violation> {
        let large = |name: Name| {
            self.repo(name)
                .contents()
                .into_iter()
                .filter(|(file, _)| file.is_large())
                .map(move |content| (name, content))
        };
        let debts = Vec::from_iter(
            Name::ALL.into_iter().flat_map(large).map(|(name, content)| self.payers(name, content)),
        );
        for users in debts.iter().filter(|users| !users.is_empty()) {
            let owed = debts.iter().filter(|other| !other.is_empty() && other.is_subset(users)).count()
                as u64
                * LARGE;
            let sum: u64 = users.iter().filter_map(|who| paid.get(who)).sum();
            require(sum >= owed, Fairness, "what cannot be evicted counts for somebody", || {
                format!("{users:?} pay for {sum} bytes instead of {owed}")
            })?;
        }
        for (who, quota) in &self.quotas {
            let most = (*quota).max(self.paid.get(who).copied().unwrap_or(0)) + LARGE / 4;
            require(paid[who] <= most, Fairness, "nobody grows beyond their quota", || {
                format!("{who:?} has {}", paid[who])
            })?;
        }
        self.paid.clone_from(paid);
        Ok(())
    }

    /// After a crash, an action may be done in part. Nothing may be lost or exposed that is safe both with and
    /// without it.
    pub fn compare_between(states: &[Self], name: Name, seen: &Listing) -> Result<(), Violation> {
        let details = || format!("{name:?}: {seen:?}");
        let first = states[0].repo(name);
        for (id, commit) in &first.commits {
            let stays = states
                .iter()
                .all(|state| state.repo(name).commits.contains_key(id) && !state.may_evict(name, id));
            let is_whole = seen
                .commits
                .get(id)
                .is_some_and(|found| commit.present.iter().all(|file| found.files.contains_key(file)));
            require(
                is_whole || !stays || commit.present.is_empty(),
                Durability,
                "a crash loses no commit",
                details,
            )?;
        }
        for (branch, id) in &seen.branches {
            let is_broken = seen.commits.get(id).is_none_or(|found| !found.broken.is_empty());
            require(!is_broken, Integrity, "a crash leaves no branch without its files", || {
                format!("{branch} of {}", details())
            })?;
        }
        for content in &seen.blobs {
            let having = Vec::from_iter(
                states
                    .iter()
                    .map(|state| state.repo(state.follow(name)))
                    .filter(|repo| repo.contents().contains(content)),
            );
            let may_read = |who: &Who| {
                having
                    .iter()
                    .any(|repo| repo.readers.include(*who) || matches!(repo.readers, Readers::Admitted(_)))
            };
            let is_safe = having.is_empty() || seen.readers.iter().flatten().all(may_read);
            require(is_safe, Privacy, "a crash exposes nothing", details)?;
        }
        Ok(())
    }
}
