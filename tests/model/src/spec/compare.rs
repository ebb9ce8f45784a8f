//! What the cache may look like after a step. Eviction and downloads happen by themselves, so the model
//! learns of them here, if they were allowed.

use super::Promise::{Durability, Fairness, Integrity, Privacy, Use};
use super::effect::UNKNOWN;
use super::limits::DENIED_FILE;
use super::upstream::MEMORY;
use super::{Commit, Model, Pinned, Readers, Repo, Source, Violation, require};
use crate::steps::{File, Files, LARGE, Name, Who};
use std::collections::{BTreeMap, BTreeSet};

/// What is stored under a name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    pub moved_to: Option<Name>,
    /// Who can get into its directory, if it has one.
    pub readers: Option<BTreeSet<Who>>,
    /// The content that some of those cannot open.
    pub withheld: BTreeSet<(Who, (File, u8))>,
    /// Whether it keeps other users out.
    pub is_closed: bool,
    pub commits: BTreeMap<String, Listed>,
    pub branches: BTreeMap<String, String>,
    pub tags: BTreeMap<String, String>,
    pub pins: BTreeSet<(Who, Pinned)>,
    /// All content whose bytes are here, also without a commit.
    pub blobs: BTreeSet<(File, u8)>,
    /// The content in the trash of the whole cache, if the site can tell.
    pub trash: Option<BTreeSet<(File, u8)>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listed {
    pub title: String,
    pub parent: Option<String>,
    pub files: Files,
    /// The files that only have their paths.
    pub absent: Files,
    /// Whether listings pass over it.
    pub is_evicted: bool,
    /// Names that lead nowhere, or to something that nobody has brought.
    pub broken: BTreeSet<String>,
}

impl Listed {
    fn has_path(&self, file: File) -> bool {
        self.files.contains_key(&file) || self.absent.contains_key(&file)
    }

    /// Whether a commit has been evicted since the model has seen it.
    fn has_left(&self, commit: &Commit) -> bool {
        !commit.is_evicted
            && (self.is_evicted && !commit.present.is_empty()
                || commit.present.iter().any(|file| !self.files.contains_key(file)))
    }
}

impl Model {
    /// The state if eviction has come before the step.
    pub fn after_evictions(&self, listings: &BTreeMap<Name, Listing>) -> Self {
        let mut next = self.clone();
        for (name, seen) in listings {
            let has_left = |id: &String, commit: &Commit| match seen.commits.get(id) {
                Some(found) => found.has_left(commit),
                None => !commit.has_paths(),
            };
            for id in self.repo(*name).ids(|id, commit| has_left(id, commit) && self.may_evict(*name, id)) {
                next.evict(*name, &id, self.began.saturating_sub(MEMORY));
            }
        }
        next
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
        let repo = &mut self.repos[name as usize];
        if repo.readers.has_user() || seen.is_closed && seen.readers.iter().any(|users| users.len() > 1) {
            repo.attended = Some(self.now);
        }
        self.compare_commits(name, seen)?;
        self.compare_refs(name, seen)?;
        self.compare_readers(name, seen)?;
        let repo = self.repo_mut(name);
        repo.pulls.extend(repo.branches.keys().filter(|name| name.starts_with("refs/pr/")).cloned());
        let trashed = &std::mem::take(&mut repo.trashed) - &seen.blobs;
        let is_safe = seen.trash.as_ref().is_none_or(|trash| trashed.is_subset(trash));
        require(is_safe, Durability, "only what the site can download again skips the trash", || {
            format!("{name:?} has lost {trashed:?}, and the trash has {:?}", seen.trash)
        })?;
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

    /// Only a person's removal ends a path, and only an eviction takes its bytes.
    fn compare_departures(&mut self, name: Name, seen: &Listing) -> Result<(), Violation> {
        let before = self.clone();
        for (id, commit) in &before.repo(name).commits {
            let found = seen.commits.get(id);
            let details = || format!("{name:?} had {id} with {commit:?}, and has {found:?}");
            if found.is_none()
                && (commit.is_optional || !commit.has_paths() && commit.source != Source::Upload)
            {
                self.repo_mut(name).take(&[id.clone()].into());
                continue;
            }
            let has_path = |file: &File| found.is_some_and(|found| found.has_path(*file));
            let has_paths = commit.present.union(&commit.absent).all(has_path);
            require(has_paths, Durability, "a path stays until somebody removes it", details)?;
            let is_back = |file| found.is_some_and(|found| found.files.contains_key(file));
            let is_fetched = before.repo(name).is_only_looked_at && commit.absent.iter().any(is_back);
            require(!is_fetched, Fairness, "only opening a file downloads it", details)?;
            if found.is_some_and(|found| commit.is_optional || !found.has_left(commit)) {
                continue;
            }
            let rule = before.protection(name, id);
            require(rule.is_none(), Use, rule.unwrap_or_default(), details)?;
            let may_go = before.may_evict(name, id);
            require(may_go, Durability, "a commit stays whole until it is removed", details)?;
            // The Hub can have been asked before this step.
            self.evict(name, id, self.began.saturating_sub(MEMORY));
        }
        self.repo_mut(name).is_only_looked_at = false;
        Ok(())
    }

    fn compare_commits(&mut self, name: Name, seen: &Listing) -> Result<(), Violation> {
        self.compare_departures(name, seen)?;
        for id in std::mem::take(&mut self.repo_mut(name).squashed_away) {
            let is_gone = !seen.commits.contains_key(&id) || self.repo(name).commits.contains_key(&id);
            require(is_gone, Privacy, "a squash removes the earlier commits", || {
                format!("{name:?} has {id}")
            })?;
        }
        for (id, found) in &seen.commits {
            let details = || format!("{name:?} has {id} with {found:?}");
            if !self.repo(name).commits.contains_key(id) {
                self.arrive(name, id);
            }
            let is_offered = self.upstream.ever(name).any(|hub| hub.files(id).is_some());
            // A download that was moved has no Hub, but gets a listed file that an upload or another commit has brought.
            let contents = self.repo(name).contents();
            let is_here = |file: File| {
                let version = found.files[&file];
                contents.contains(&(file, version)) || self.uploaded.contains(&(name, file, version))
            };
            let Some(commit) = self.repos[name as usize].commits.get_mut(id) else {
                return require(false, Privacy, "a removed commit stays away", details);
            };
            let is_right = found.broken.is_empty()
                && found
                    .files
                    .iter()
                    .chain(&found.absent)
                    .all(|(file, version)| commit.files.get(file) == Some(version));
            require(is_right, Integrity, "a commit has the published files", details)?;
            let mut new = found.files.keys().filter(|file| !commit.has_path(**file));
            let may_come = new.all(|file| {
                is_offered && (*file != File::Pickle || seen.blobs.contains(&(*file, found.files[file])))
                    || commit.is_download() && is_here(*file)
            });
            require(may_come, Integrity, "only a gateway adds files to a commit", details)?;
            let has_grown = commit.is_arriving
                || commit.is_evicted && !found.is_evicted
                || found.files.keys().any(|file| !commit.present.contains(file));
            commit.present = found.files.keys().copied().collect();
            commit.absent = found.absent.keys().copied().collect();
            (commit.is_evicted, commit.is_optional) = (found.is_evicted, false);
            if has_grown {
                self.repos[name as usize].grown = Some(self.now);
            }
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
            let (old, new) = (repo.meaning("main").map(|old| &repo.commits[old]), &repo.commits[id]);
            let mut paths = old.into_iter().flat_map(|old| &old.absent);
            let ended = paths.find(|file| {
                new.files.contains_key(file)
                    && !new.has_path(**file)
                    && !DENIED_FILE.applies_if(**file == File::Pickle || self.has_ever_denied())
                    && !self.may_be_kept_out(name, Some(**file))
            });
            require(ended.is_none(), Durability, "a branch takes its paths along", || {
                format!("{id} of {name:?} lacks {ended:?}")
            })?;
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
            let stays = states.iter().all(|state| {
                state.repo(name).commits.get(id).is_some_and(|old| !old.is_evicted)
                    && !state.may_evict(name, id)
            });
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
