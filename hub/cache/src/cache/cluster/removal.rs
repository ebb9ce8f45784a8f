//! The one way in which commits leave the cache of a cluster: lock, mark, look again, remove.
//!
//! A job records its use and then reads the mark. A removal writes the mark and then reads the use. So at
//! least one of them sees the other. A removal that may take recently used commits also asks all nodes which
//! of their files are open.

pub(crate) mod open;

use super::entries::if_found;
use super::memory::programs::ClientProcess;
use super::store::Store;
use crate::cache::history::{PruneRule, Pruned};
use crate::cache::io::{CacheIo, Locked};
use crate::cache::repo::Repo;
use hfcache_base::meta::{Attr, Timestamp};
use hfcache_base::{Backoff, InodeId, Kind, Result};
use hfcache_layout::paths::{EVICTION_LOCK, RepoLock};
use hfcache_layout::pins::Pin;
use hfcache_layout::repo_id::{RepoId, is_commit};
use hfcache_layout::rules::keep::{CommitState, KeepReason, KeepRules, Replacement, keep_reason};
use hfcache_layout::rules::readers::Readers;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The attribute on a repository's directory that lists the commits about to go, separated by spaces, or
/// [`ANY`].
const MARK: &[u8] = b"trusted.hfcache.evicting";
const ANY: &str = "*";
/// Most commits that a mark names.
pub const MARKED_MAX: usize = 100;
const TRIES_MAX: u32 = 5;
/// The kernel tells a node a moment later that a file was closed, and the node itself opens files briefly. So a
/// removal only gives up if a file stays open for this long.
const CLOSING_TIME: Duration = Duration::from_secs(2);
/// The attribute on the origin of a removed commit that has its [`RemovalNote`].
pub const NOTE: &[u8] = b"trusted.hfcache.removal";
/// The attribute on a repository's directory that says when its last removal began.
pub const LAST_REMOVAL: &[u8] = b"trusted.hfcache.last-removal";

/// What a restore needs to know about a commit, because the trash may lose any of its files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RemovalNote {
    /// When the removal began, which is the same for all commits that go together.
    pub began: Timestamp,
    pub files: usize,
    pub refs: Vec<String>,
    pub readers: Readers,
}

/// Which commits to remove, and by which rules.
pub struct RemovalRequest<'a> {
    pub id: &'a RepoId,
    pub commits: &'a BTreeSet<String>,
    pub rules: KeepRules,
    /// The pins that count.
    pub pins: &'a (dyn Fn(&Pin) -> bool + Sync),
    /// What the upstream Hub has said, if it was asked.
    pub replacements: BTreeMap<String, Replacement>,
    /// The program that asks for the removal. What only it has open does not count.
    pub asker: Option<ClientProcess>,
    /// Commits that stay. An open file that one of these has, too, does not count.
    pub staying: Vec<String>,
}

/// Commits that no job begins to use until the claim ends. If it is dropped, its mark ends with the lock.
#[must_use]
pub struct RemovalClaim<'a> {
    store: &'a Store,
    lock: &'a Locked,
    id: &'a RepoId,
    dir: Option<InodeId>,
    pub is_eviction: bool,
    pub commits: BTreeSet<String>,
    /// The commits that were asked for, but must stay.
    pub kept: BTreeMap<String, KeepReason>,
}

impl<'a> RemovalRequest<'a> {
    pub fn new(id: &'a RepoId, commits: &'a BTreeSet<String>, rules: KeepRules) -> Self {
        Self {
            id,
            commits,
            rules,
            pins: &|_| true,
            replacements: BTreeMap::new(),
            asker: None,
            staying: Vec::new(),
        }
    }
}

/// Decides which commits may go, and marks them.
#[derive(Clone, Copy)]
pub struct Removals<'a> {
    store: &'a Store,
}

impl Store {
    pub const fn removals(&self) -> Removals<'_> {
        Removals { store: self }
    }
}

impl<'a> Removals<'a> {
    /// How long a commit stays after a use. A shared directory records none.
    pub async fn protection(self) -> Result<Duration> {
        Ok(self.store.policy().await?.settings().map(|settings| settings.protection()).unwrap_or_default())
    }

    /// The states of the commits that exist. Branches and tags are left to the caller.
    async fn states(self, request: &RemovalRequest<'_>) -> Result<BTreeMap<String, CommitState>> {
        let repo = self.store.repo(request.id);
        let pins = repo.pins().await?;
        let records_use = self.store.policy().await?.records_use();
        let mut states = BTreeMap::new();
        for commit in request.commits {
            if !is_commit(commit) || repo.commit(commit).await?.is_none() {
                continue;
            }
            let record = repo.records().of(commit).await?;
            let state = CommitState {
                is_pinned: pins.on(commit).any(request.pins),
                is_upload: record.is_only_here(),
                replacement: request.replacements.get(commit).copied().unwrap_or_default(),
                idle: records_use.then(|| self.store.age(record.used)),
                is_unread: record.is_unclaimed(),
                ..CommitState::default()
            };
            states.insert(commit.clone(), state);
        }
        Ok(states)
    }

    /// The commits that would stay, as far as that is known without asking the nodes. Changes nothing.
    pub async fn would_keep(self, request: &RemovalRequest<'_>) -> Result<BTreeMap<String, KeepReason>> {
        Ok(kept(&self.states(request).await?, request.rules))
    }

    /// Marks commits, and then decides which of them may go. The lock is that for commits.
    pub async fn claim(self, lock: &'a Locked, request: &RemovalRequest<'a>) -> Result<RemovalClaim<'a>> {
        let RemovalRequest { id, rules, .. } = *request;
        let protection = self.protection().await?;
        let has_jobs = !protection.is_zero() && !request.commits.is_empty();
        let dir = if has_jobs { self.store.find(&id.directory()).await?.map(|dir| dir.ino) } else { None };
        self.mark(dir, request.commits).await?;
        let mut states = self.states(request).await?;
        // A node records a use up to a second after a file was opened, so a removal by name always asks.
        let is_named = matches!(rules, KeepRules::Remove { .. });
        let may_be_open = |state: &CommitState| {
            (is_named || !state.is_unread && state.idle.is_some_and(|idle| idle < protection))
                && keep_reason(state, rules).is_none()
                && keep_reason(&CommitState { is_open: true, ..*state }, rules).is_some()
        };
        let doubtful: Vec<String> =
            states.iter().filter(|(_, state)| may_be_open(state)).map(|(commit, _)| commit.clone()).collect();
        if dir.is_some() && !doubtful.is_empty() {
            let open = self.open_among(request, &doubtful).await?;
            // Jobs of the open commits need not wait.
            self.mark(dir, &(request.commits - &open)).await?;
            states = self.states(request).await?;
            for (commit, state) in &mut states {
                state.is_open = open.contains(commit);
            }
        }
        let kept = kept(&states, rules);
        let commits = states.into_keys().filter(|commit| !kept.contains_key(commit)).collect();
        let is_eviction = matches!(rules, KeepRules::Evict { .. });
        Ok(RemovalClaim { store: self.store, lock, id, dir, is_eviction, commits, kept })
    }

    async fn open_among(self, request: &RemovalRequest<'_>, commits: &[String]) -> Result<BTreeSet<String>> {
        let Some(repo) = self.store.existing(request.id).await? else { return Ok(BTreeSet::new()) };
        let mut backoff = Backoff::new(self.store.files.clock().as_ref(), CLOSING_TIME);
        loop {
            let open = repo.open_commits(commits, request.asker, &request.staying).await?;
            if open.is_empty() || !backoff.wait().await {
                return Ok(open);
            }
        }
    }

    async fn mark(self, dir: Option<InodeId>, commits: &BTreeSet<String>) -> Result<()> {
        let Some(dir) = dir else { return Ok(()) };
        let names: Vec<&str> = commits.iter().map(String::as_str).collect();
        self.store
            .put_attribute(dir, MARK, &if names.len() > MARKED_MAX { ANY.into() } else { names.join(" ") })
            .await?;
        // A node that decides alone in this directory would keep the mark to itself.
        self.store.files.fsync_names(dir).await
    }

    /// Whether a directory has a mark, which a node that has failed may have left.
    async fn is_marked(self, dir: InodeId) -> Result<bool> {
        Ok(self.store.attribute::<String>(dir, MARK).await?.is_some())
    }

    pub(crate) async fn is_being_removed(self, id: &RepoId, commit: &str) -> Result<bool> {
        let Some(dir) = self.store.find(&id.directory()).await? else { return Ok(false) };
        let mark: String = self.store.attribute(dir.ino, MARK).await?.unwrap_or_default();
        // A node that has failed leaves its mark, but not its lock.
        Ok(mark.split(' ').any(|marked| marked == commit || marked == ANY)
            && (self.store.is_locked(&id.lock_path(RepoLock::Commit)).await
                || self.store.is_locked(EVICTION_LOCK).await))
    }

    /// A download adds its file without the lock, so a removal can miss the link, or take the blob. This
    /// waits for such a removal, and takes away what it has left.
    pub async fn tidy_after_download(self, id: &RepoId, commit: &str, path: &str, etag: &str) -> Result<()> {
        let repo = self.store.repo(id);
        let Some(dir) = self.store.find(&id.directory()).await? else { return Ok(()) };
        if !self.is_marked(dir.ino).await?
            && (repo.tree(commit).await?.is_some() || repo.is_unlisted_download(commit).await?)
            && self.store.find(&id.blob_path(etag)).await?.is_some()
        {
            return Ok(());
        }
        let lock = repo.lock_to_remove().await?;
        if repo.tree(commit).await?.is_none() && repo.origin(commit).await?.is_none() {
            repo.remover()
                .remove(&lock, &BTreeSet::from([commit.to_owned()]), self.store.policy().await?.removal())
                .await?;
        } else if self.store.find(&id.blob_path(etag)).await?.is_none() {
            self.store.remove(&id.file_path(commit, path)).await?;
        }
        Ok(())
    }

    /// Removes the old commits that nothing refers to and nobody uses.
    pub async fn prune(self, id: &RepoId, rule: PruneRule, dry_run: bool) -> Result<Pruned> {
        let repo = self.store.repo(id);
        // With the lock, a new tag or branch cannot go with its commit.
        let lock = if dry_run { None } else { Some(repo.lock_to_remove().await?) };
        let mut plan = repo.history().plan_prune(rule, self.store.now()).await?;
        let candidates = plan.commits.clone();
        let request =
            RemovalRequest::new(id, &candidates, KeepRules::Prune { unused_for: self.protection().await? });
        let Some(lock) = lock else {
            plan.spare(self.would_keep(&request).await?);
            return repo.history().outcome_of(&plan).await;
        };
        let claim = self.claim(&lock, &request).await?;
        plan.spare(claim.kept.clone());
        let outcome = repo.history().outcome_of(&plan).await?;
        if repo.history().remove_uncommitted(&lock, &plan).await? || !claim.commits.is_empty() {
            claim.carry_out().await?;
        } else {
            claim.give_up().await?;
        }
        Ok(outcome)
    }
}

fn kept(states: &BTreeMap<String, CommitState>, rules: KeepRules) -> BTreeMap<String, KeepReason> {
    states.iter().filter_map(|(commit, state)| Some((commit.clone(), keep_reason(state, rules)?))).collect()
}

/// Removing is how people get space again, so it goes on without what cannot be stored.
pub fn unless_full(id: &RepoId, stored: Result<()>) -> Result<()> {
    match stored {
        Err(error) if !error.kind().is_transient() => {
            tracing::debug!(repo = %id, %error, "note a removal");
            Ok(())
        }
        stored => stored,
    }
}

impl RemovalClaim<'_> {
    /// Removes the commits with their branches and pins. If this is interrupted, it can be repeated.
    pub async fn carry_out(self) -> Result<()> {
        let removed = self.remove(&self.commits).await;
        removed.and(self.give_up().await)
    }

    /// Drops the bytes of the commits. Those without any file go altogether, because no path leads into them.
    pub async fn evict(self, to_trash: bool) -> Result<()> {
        let Self { store, id, .. } = self;
        let evicted = async {
            let (mut named, mut others) = (BTreeSet::new(), BTreeSet::new());
            for commit in &self.commits {
                // The size of a directory is the number of its entries.
                let has_files = store.find(&id.snapshot_path(commit)).await?.is_some_and(|dir| dir.size > 0);
                if has_files { &mut named } else { &mut others }.insert(commit.clone());
            }
            if !others.is_empty() {
                self.remove(&others).await?;
            }
            if let Some(dir) = store.find(&id.directory()).await?
                && !named.is_empty()
            {
                // From now on, a restore of the repository undoes this, and no earlier removal.
                unless_full(id, store.put_attribute(dir.ino, LAST_REMOVAL, &dir.ctime).await)?;
            }
            store.absence().evict(self.lock, id, &named, to_trash).await
        };
        let evicted = evicted.await;
        evicted.and(self.give_up().await)
    }

    async fn remove(&self, commits: &BTreeSet<String>) -> Result<()> {
        let Self { store, id, .. } = *self;
        let policy = store.policy().await?;
        let repo = store.repo(id);
        if policy.checks_restores() && !commits.is_empty() {
            self.remember(&repo, commits).await?;
        }
        // What absent commits share with these must not stay behind.
        let mut shared = BTreeSet::new();
        if !store.absence().commits(id).await?.is_subset(commits) {
            shared = store.absence().published_blobs(id, commits).await?;
        }
        let mut tries = 1;
        loop {
            match repo.remover().remove(self.lock, commits, policy.removal()).await {
                // Downloads that were running have added files meanwhile.
                Err(e) if e.kind() == Kind::NotEmpty && tries < TRIES_MAX => tries += 1,
                removed => break removed?,
            }
        }
        if !shared.is_empty() {
            store.absence().drop_unused(id, shared, &BTreeSet::new(), true).await?;
        }
        store.absence().settle(id).await
    }

    /// Lets jobs use the commits again.
    pub async fn give_up(self) -> Result<()> {
        let Some(dir) = self.dir else { return Ok(()) };
        if_found(self.store.files.remove_xattr(dir, MARK).await).map(drop)
    }

    /// Stores what is needed to bring the commits back from the trash, and not from a backup.
    async fn remember(&self, repo: &Repo, commits: &BTreeSet<String>) -> Result<()> {
        let Self { store, id, .. } = *self;
        let Some(dir) = store.find(&id.directory()).await? else { return Ok(()) };
        if !self.is_eviction {
            unless_full(id, store.backup_notes().note_removal(id).await)?;
        }
        if store.files.has_trash().await? { self.write_notes(repo, &dir, commits).await } else { Ok(()) }
    }

    async fn write_notes(&self, repo: &Repo, dir: &Attr, commits: &BTreeSet<String>) -> Result<()> {
        let Self { store, id, .. } = *self;
        let (readers, refs) = (store.permissions().readers(dir).await?, repo.refs().await?);
        // The mark has just set this time, by the clock of the trash.
        let mut began = dir.ctime;
        let mut origins: Vec<(&String, Attr)> = Vec::new();
        for commit in commits {
            let Some(origin) = store.find(&id.origin_path(commit)).await? else { continue };
            match store.attribute::<RemovalNote>(origin.ino, NOTE).await? {
                // This continues an interrupted removal, which knew the commit as it was.
                Some(note) => began = began.min(note.began),
                None => origins.push((commit, origin)),
            }
        }
        store.put_attribute(dir.ino, LAST_REMOVAL, &began).await?;
        for (commit, origin) in origins {
            // The note changes a time from which a missing record is inferred.
            repo.records().make(commit).await?;
            let note = RemovalNote {
                began,
                files: repo.io.names_below(&id.snapshot_path(commit)).await?.len(),
                refs: refs.iter().filter(|(_, at)| at == commit).map(|(name, _)| name.clone()).collect(),
                readers: readers.clone(),
            };
            // Without a note, a restore goes by the times in the trash.
            unless_full(id, store.put_attribute(origin.ino, NOTE, &note).await)?;
        }
        Ok(())
    }
}
