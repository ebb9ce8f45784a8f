//! Records which commits this node uses, so that no node evicts them.
//! [`crate::cache::cluster::removal`] explains how a use and a removal see each other.

use super::directory_finder::directory_of;
use super::{SpaceHost, SpaceOptions};
use crate::cache::cluster::removal::open::{BATCH, repo_of};
use crate::cache::cluster::store::Store;
use crate::cache::policy::CachePolicy;
use crate::threads::run_on;
use futures::future::BoxFuture;
use hfcache_base::seam::{Clock, Meta, MetaView, MonotonicTime};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_files::Files;
use hfcache_layout::managed::{ManagedSettings, PROTECTION_MIN};
use hfcache_layout::paths::MANAGED;
use hfcache_layout::repo_id::{RepoId, is_commit};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const EVICTION_POLL: Duration = Duration::from_millis(100);
const SETTINGS_AGE_MAX: Duration = Duration::from_secs(1);
/// The pause after looking up the commits of files, as a multiple of the time that this took.
const RESTS: u32 = 20;

pub(super) struct Uses {
    /// Uses that are not recorded yet.
    pub(super) due: BTreeSet<(RepoId, String)>,
    /// Commits that are certainly used here, and when last.
    pub(super) known: BTreeMap<(RepoId, String), MonotonicTime>,
    /// Directories outside of the cache whose use is not recorded yet, each with a file that was used.
    directories: BTreeMap<InodeId, InodeId>,
    /// Files whose repository is not known yet.
    files: BTreeSet<InodeId>,
    /// The files that were mapped at the last look.
    pub(super) mapped: BTreeSet<InodeId>,
    /// When a file of a repository was last open.
    last_open: MonotonicTime,
    /// The repositories in use, by their directory.
    repos: BTreeMap<InodeId, OpenRepo>,
    /// When this node was last in touch with a majority.
    connected: MonotonicTime,
    /// When its last long interruption ended, and how long that was.
    interruption: (MonotonicTime, Duration),
}

#[derive(Default)]
struct OpenRepo {
    files: BTreeSet<InodeId>,
    /// When their commits were last looked up, and for which files.
    checked: Option<(MonotonicTime, BTreeSet<InodeId>)>,
    rests_until: MonotonicTime,
}

impl Uses {
    const fn new(now: MonotonicTime) -> Self {
        Self {
            due: BTreeSet::new(),
            known: BTreeMap::new(),
            directories: BTreeMap::new(),
            files: BTreeSet::new(),
            repos: BTreeMap::new(),
            mapped: BTreeSet::new(),
            last_open: now,
            connected: now,
            interruption: (now, Duration::MAX),
        }
    }
}

/// The policy of the cache as it was a moment ago. Every request needs it.
pub(super) struct RecentPolicy {
    store: Store,
    clock: Arc<dyn Clock>,
    last: Mutex<Option<(MonotonicTime, ManagedSettings)>>,
}

impl RecentPolicy {
    pub(super) fn new(store: &Store, options: &SpaceOptions) -> Self {
        Self { store: store.clone(), clock: Arc::clone(&options.clock), last: Mutex::default() }
    }

    pub(super) async fn get(&self) -> Result<CachePolicy> {
        let now = self.clock.now();
        let known = self.last.lock().clone();
        if let Some((_, settings)) = known.filter(|(read, _)| now.since(*read) < SETTINGS_AGE_MAX) {
            return Ok(CachePolicy::Managed(settings));
        }
        let policy = self.store.policy().await?;
        *self.last.lock() = policy.settings().map(|settings| (now, settings));
        Ok(policy)
    }
}

/// Keeps the commits that this node uses from being evicted.
pub struct UseTracker {
    pub(super) meta: Arc<dyn Meta>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) host: Arc<dyn SpaceHost>,
    pub(super) files: Arc<Files>,
    pub(super) store: Store,
    policy: Arc<RecentPolicy>,
    pub(super) uses: Mutex<Uses>,
}

impl UseTracker {
    pub(super) fn new(store: &Store, options: &SpaceOptions, policy: &Arc<RecentPolicy>) -> Self {
        Self {
            meta: Arc::clone(&options.meta),
            clock: Arc::clone(&options.clock),
            host: Arc::clone(&options.host),
            files: Arc::clone(store.files.unlimited()),
            store: store.clone(),
            policy: Arc::clone(policy),
            uses: Mutex::new(Uses::new(options.clock.now())),
        }
    }

    /// Keeps a commit that somebody asks for. Returns `false` if it was evicted just now: look it up again.
    pub fn protect<'a>(&'a self, id: &'a RepoId, commit: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            if !is_commit(commit) {
                return Err(Error::new(Kind::Invalid, "a record of use needs the full name of a commit"));
            }
            let Some(settings) = self.policy.get().await?.settings() else { return Ok(true) };
            let repo = self.store.repo(id);
            let age = repo.records().last_use(commit).await?.map(|used| self.store.age(used));
            if age.is_some() {
                self.queue_use(id, commit);
            }
            // A cluster that takes no changes evicts nothing either.
            if age.is_some_and(|age| age > settings.protection() / 2)
                || age.is_some() && self.could_be_pruned(id, commit).await?
            {
                match self.store.files.unless_outage(self.record_use(id, commit)).await {
                    Some(Err(error)) if error.kind().is_transient() => return Err(error),
                    Some(Err(error)) => tracing::debug!(repo = %id, %error, "record the use of a commit"),
                    _ => {}
                }
            }
            while !self.files.is_in_outage() && self.store.removals().is_being_removed(id, commit).await? {
                self.clock.sleep(EVICTION_POLL).await;
            }
            Ok(repo.commit(commit).await?.is_some())
        })
    }

    async fn could_be_pruned(&self, id: &RepoId, commit: &str) -> Result<bool> {
        Ok(self.store.repo(id).records().of(commit).await?.is_unclaimed())
    }

    pub(super) fn queue_use(&self, id: &RepoId, commit: &str) {
        let mut uses = self.uses.lock();
        uses.due.insert((id.clone(), commit.to_owned()));
        uses.known.insert((id.clone(), commit.to_owned()), self.clock.now());
    }

    /// Counts the files that programs have mapped as open. Returns whether there are any.
    pub async fn record_mappings(&self) -> Result<bool> {
        let mapped = self.store.files.memory.open.programs.mapped_files().await?;
        let mut uses = self.uses.lock();
        uses.files.extend(&mapped);
        uses.mapped = mapped;
        Ok(!uses.mapped.is_empty())
    }

    /// When a file of a repository, or another one that can be evicted, was last open on this node.
    pub fn last_open(&self) -> MonotonicTime {
        self.uses.lock().last_open
    }

    async fn record_use(&self, id: &RepoId, commit: &str) -> Result<()> {
        if self.host.may_change() {
            return self.store.repo(id).records().record_use(commit).await;
        }
        let host = Arc::clone(&self.host);
        let id = id.clone();
        let commit = commit.to_owned();
        run_on(self.files.runtime(), async move { host.record_use_elsewhere(&id, &commit).await }).await
    }

    /// Whether all nodes have had time to record their uses after an outage, or after the protection became shorter.
    pub(super) async fn are_uses_current(&self, settings: &ManagedSettings) -> Result<bool> {
        let changed = self.store.find(MANAGED).await?.map(|file| file.mtime).unwrap_or_default();
        let now = self.clock.now();
        let uses = self.uses.lock();
        let (ended, length) = uses.interruption;
        let is_short = |gap: Duration| gap < settings.protection() / 2;
        Ok(self.store.age(changed) > PROTECTION_MIN / 2
            && is_short(now.since(uses.connected))
            && (is_short(length) || now.since(ended) > PROTECTION_MIN))
    }

    /// Returns whether this node is in touch with a majority.
    pub(super) fn record_connection(&self) -> bool {
        if self.files.is_in_outage() || !self.meta.status().leased {
            return false;
        }
        let now = self.clock.now();
        let mut uses = self.uses.lock();
        let gap = now.since(std::mem::replace(&mut uses.connected, now));
        if gap > PROTECTION_MIN / 2 {
            uses.interruption = (now, gap);
        }
        true
    }

    /// Records what was asked for or opened since the last call, and what is open. An idle node reads
    /// nothing.
    pub fn renew_uses(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if !self.record_connection() {
                return Ok(());
            }
            let used = self.store.files.memory.open.without_ignored(self.files.take_used_files());
            self.uses.lock().files.extend(used);
            let created = self.files.take_created_files();
            {
                let uses = self.uses.lock();
                if created.is_empty()
                    && uses.files.is_empty()
                    && uses.due.is_empty()
                    && uses.repos.is_empty()
                    && uses.directories.is_empty()
                {
                    return Ok(());
                }
            }
            let Some(settings) = self.policy.get().await?.settings() else {
                *self.uses.lock() = Uses::new(self.clock.now());
                return Ok(());
            };
            self.uses.lock().known.retain(|_, used| self.clock.now().since(*used) < settings.protection());
            // One repository that fails must not cost the others their protection.
            let mut outcome = self.sort_files().await.and(self.sort_created(&created).await);
            let dirs: Vec<_> = self.uses.lock().repos.keys().copied().collect();
            for dir in dirs {
                outcome = outcome.and(self.check_repo(dir, &settings).await);
            }
            let due = self.uses.lock().due.clone();
            for key in due {
                let renewed = self.renew(&key.0, &key.1, &settings).await;
                if !renewed.as_ref().is_err_and(|e| e.kind().is_transient()) {
                    self.uses.lock().due.remove(&key);
                }
                outcome = outcome.and(renewed);
            }
            let directories = self.uses.lock().directories.clone();
            for (dir, file) in directories {
                let renewed = Box::pin(self.renew_directory(dir, file, &settings)).await;
                if !renewed.as_ref().is_err_and(|e| e.kind().is_transient()) {
                    self.uses.lock().directories.remove(&dir);
                }
                outcome = outcome.and(renewed);
            }
            outcome
        })
    }

    /// Records the use of a file outside of the cache, if eviction may take its directory.
    pub async fn protect_directory(&self, file: InodeId) -> Result<()> {
        let root = self.store.root;
        match self.store.files.view(move |view| directory_of(view, root, file)).await? {
            Some(dir) => self.store.directory_uses().record(dir).await,
            None => Ok(()),
        }
    }

    /// Like [`Self::renew`], for a directory outside of the cache. This also mends an index that lacks it.
    async fn renew_directory(&self, dir: InodeId, file: InodeId, settings: &ManagedSettings) -> Result<()> {
        let uses = self.store.directory_uses();
        if self.store.mirror().top().await?.is_some() {
            self.host.note_used_directory(dir);
        }
        if !uses.is_due(dir, settings.renewal()).await? {
            return Ok(());
        }
        if self.host.may_change() {
            return uses.record(dir).await;
        }
        let host = Arc::clone(&self.host);
        run_on(self.files.runtime(), async move { host.record_directory_use_elsewhere(file).await }).await
    }

    /// Records the use of a commit if the last record is old. Of the many nodes that use it, only the first
    /// writes.
    async fn renew(&self, id: &RepoId, commit: &str, settings: &ManagedSettings) -> Result<()> {
        let repo = self.store.repo(id);
        self.host.note_used_commit(id, commit);
        match repo.records().last_use(commit).await? {
            Some(used) if self.store.age(used) >= settings.renewal() => self.record_use(id, commit).await,
            Some(_) if repo.records().of(commit).await?.is_unread() => self.record_use(id, commit).await,
            _ => Ok(()),
        }
    }

    /// Finds the repositories of the files, and the directories of the others that can be evicted.
    async fn sort_files(&self) -> Result<()> {
        let hub = self.store.dir("").await?.ino;
        let files: Vec<_> = self.uses.lock().files.iter().copied().collect();
        let root = self.store.root;
        let place = |view: &dyn MetaView, file| match repo_of(view, hub, file)? {
            None => Ok((None, directory_of(view, root, file)?)),
            repo => Ok((repo, None)),
        };
        for batch in files.chunks(BATCH) {
            let find = |view: &dyn MetaView| {
                // All at once, so that a light member needs few round trips for them.
                let places: Vec<Result<_>> = batch.iter().map(|file| place(view, *file)).collect();
                places.into_iter().collect::<Result<Vec<_>>>()
            };
            let places = self.meta.read_known(find).await?;
            for (file, (dir, outside)) in batch.iter().zip(places) {
                let mut uses = self.uses.lock();
                uses.files.remove(file);
                if let Some(dir) = outside {
                    uses.last_open = self.clock.now();
                    uses.directories.insert(dir, *file);
                }
                if let Some(dir) = dir {
                    uses.last_open = self.clock.now();
                    uses.repos.entry(dir).or_default().files.insert(*file);
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Counts new files as a use of their directories, if eviction may take those.
    async fn sort_created(&self, files: &[InodeId]) -> Result<()> {
        let root = self.store.root;
        for batch in files.chunks(BATCH) {
            let find = |view: &dyn MetaView| {
                let dirs: Vec<_> = batch.iter().map(|file| directory_of(view, root, *file)).collect();
                dirs.into_iter().collect::<Result<Vec<_>>>()
            };
            let found = self.meta.read_known(find).await?.into_iter().zip(batch);
            self.uses.lock().directories.extend(found.filter_map(|(dir, file)| Some((dir?, *file))));
        }
        Ok(())
    }

    /// Finds the commits of the files that were used in a repository, unless that was done a moment ago.
    async fn check_repo(&self, dir: InodeId, settings: &ManagedSettings) -> Result<()> {
        let now = self.clock.now();
        let files = {
            let mut uses = self.uses.lock();
            let open = uses.repos.entry(dir).or_default();
            let is_recent = |at: &MonotonicTime| now.since(*at) < settings.renewal();
            if open.checked.as_ref().is_some_and(|(at, files)| is_recent(at) && open.files.is_subset(files)) {
                open.files.clear();
                return Ok(());
            }
            if now < open.rests_until {
                return Ok(());
            }
            if open.files.is_empty() {
                uses.repos.remove(&dir);
                return Ok(());
            }
            open.files.clone()
        };
        if let Some(repo) = self.repo_in(dir).await? {
            self.record_commits(&repo, &files).await?;
        }
        let mut uses = self.uses.lock();
        let open = uses.repos.entry(dir).or_default();
        open.files.retain(|file| !files.contains(file));
        open.checked = Some((now, files));
        open.rests_until = now.after((self.clock.now().since(now) * RESTS).min(settings.renewal()));
        Ok(())
    }
}
