//! Records which commits this node uses, so that no node evicts them.
//!
//! A user writes the time of use and then reads the mark of eviction. Eviction writes its mark and then reads
//! the time. So at least one of them sees the other.

use super::CacheSpace;
use super::inventory::{ancestors, users_of};
use crate::cache::cluster::HeldRepo;
use crate::cache::cluster::entries::if_found;
use crate::cache::io::CacheIo;
use crate::cache::policy::CachePolicy;
use crate::layout::managed::{LEASE_MIN, ManagedSettings};
use crate::layout::paths::{BLOBS, EVICTION_LOCK, FOLDERS, MANAGED, SNAPSHOTS};
use crate::layout::repo_id::{RepoId, is_commit};
use crate::threads::run_on;
use hfcache_base::seam::{MonotonicTime, View};
use hfcache_base::{Error, InodeId, Kind, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// On the directory of a repository: the commit that is being evicted.
pub(super) const EVICTING: &str = "trusted.hfcache.evicting";
const EVICTION_POLL: Duration = Duration::from_millis(100);
const SETTINGS_AGE_MAX: Duration = Duration::from_secs(1);
/// Files to look up in one view.
const BATCH: usize = 256;
/// After looking up the commits of files, wait so many times as long as that took.
const RESTS: u32 = 20;

pub(super) struct Leases {
    settings: Option<(MonotonicTime, ManagedSettings)>,
    /// Uses that are not recorded yet.
    due: BTreeSet<(RepoId, String)>,
    /// Commits that are certainly used here, and when last.
    known: BTreeMap<(RepoId, String), MonotonicTime>,
    /// Files whose repository is not known yet.
    files: BTreeSet<InodeId>,
    /// Files that are open for an upload, as long as that lasts.
    ignored: BTreeMap<InodeId, Weak<()>>,
    /// When a file of a repository was last open.
    last_open: MonotonicTime,
    /// By their directory.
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

impl Leases {
    pub(super) const fn new(now: MonotonicTime) -> Self {
        Self {
            settings: None,
            due: BTreeSet::new(),
            known: BTreeMap::new(),
            files: BTreeSet::new(),
            repos: BTreeMap::new(),
            ignored: BTreeMap::new(),
            last_open: now,
            connected: now,
            interruption: (now, Duration::MAX),
        }
    }
}

/// The directory of the repository whose content a file is. Reading branches or lists is no use of a model.
fn repo_of(view: &dyn View, hub: InodeId, file: InodeId) -> Result<Option<InodeId>> {
    let Some(dir) = if_found(view.directory_of(file))? else { return Ok(None) };
    let above = ancestors(view, dir)?;
    let Some(&[part, repo, _]) = above.windows(3).find(|dirs| dirs[2] == hub) else { return Ok(None) };
    let is_part = |name: &str| view.lookup(repo, name.as_bytes()).is_ok_and(|found| found.ino == part);
    Ok([BLOBS, FOLDERS, SNAPSHOTS].into_iter().any(is_part).then_some(repo))
}

impl CacheSpace {
    /// The settings as they were a moment ago; `None` if the cache is not managed.
    pub async fn settings(&self) -> Result<Option<ManagedSettings>> {
        Ok(self.policy().await?.settings())
    }

    /// The policy as it was a moment ago.
    pub(crate) async fn policy(&self) -> Result<CachePolicy> {
        let now = self.clock.now();
        let known = self.leases.lock().settings.clone();
        if let Some((_, settings)) = known.filter(|(read, _)| now.since(*read) < SETTINGS_AGE_MAX) {
            return Ok(CachePolicy::Managed(settings));
        }
        let policy = self.store.policy().await?;
        self.leases.lock().settings = policy.settings().map(|settings| (now, settings));
        Ok(policy)
    }

    /// Keeps a commit that somebody asks for. Returns `false` if it was evicted just now: look it up again.
    pub async fn lease(&self, id: &RepoId, commit: &str) -> Result<bool> {
        if !is_commit(commit) {
            return Err(Error::new(Kind::Invalid, "a lease needs the full name of a commit"));
        }
        let Some(settings) = self.settings().await? else { return Ok(true) };
        let repo = self.store.repo(id);
        let age = repo.last_use(commit).await?.map(|used| self.age(used));
        if age.is_some() {
            self.queue_use(id, commit);
        }
        // A cluster that takes no changes evicts nothing either.
        if age.is_some_and(|age| age > settings.lease() / 2) {
            match self.store.files.unless_outage(self.record_use(id, commit)).await {
                Some(Err(error)) if error.kind().is_transient() => return Err(error),
                Some(Err(error)) => tracing::debug!(repo = %id, %error, "record the use of a commit"),
                _ => {}
            }
        }
        while self.is_being_evicted(id, commit).await? {
            self.clock.sleep(EVICTION_POLL).await;
        }
        Ok(repo.commit(commit).await?.is_some())
    }

    async fn is_being_evicted(&self, id: &RepoId, commit: &str) -> Result<bool> {
        if self.files.is_in_outage() {
            return Ok(false);
        }
        let Some(dir) = self.store.find(&id.directory()).await? else { return Ok(false) };
        let mark = if_found(self.store.files.xattr(dir.ino, EVICTING.as_bytes()).await)?.flatten();
        let marked: Option<String> = mark.and_then(|json| serde_json::from_slice(&json).ok());
        // A node that has failed leaves its mark, but not its lock.
        Ok(marked.as_deref() == Some(commit) && self.store.is_locked(EVICTION_LOCK).await)
    }

    pub(super) fn queue_use(&self, id: &RepoId, commit: &str) {
        let mut leases = self.leases.lock();
        leases.due.insert((id.clone(), commit.to_owned()));
        leases.known.insert((id.clone(), commit.to_owned()), self.clock.now());
    }

    /// An upload that copies from an earlier commit must not keep that from being pruned.
    pub(crate) fn ignore_file(&self, file: InodeId, upload: &Arc<()>) {
        self.leases.lock().ignored.insert(file, Arc::downgrade(upload));
    }

    /// Counts files as used that are not open, such as mappings of local copies.
    pub fn record_files(&self, files: impl IntoIterator<Item = InodeId>) {
        self.leases.lock().files.extend(files);
    }

    /// When a file of a repository was last open on this node.
    pub fn last_open(&self) -> MonotonicTime {
        self.leases.lock().last_open
    }

    async fn record_use(&self, id: &RepoId, commit: &str) -> Result<()> {
        if self.host.may_change() {
            return self.store.repo(id).record_use(commit).await;
        }
        let host = Arc::clone(&self.host);
        let id = id.clone();
        let commit = commit.to_owned();
        run_on(self.files.runtime(), async move { host.lease_elsewhere(&id, &commit).await }).await
    }

    /// Whether all nodes have had time to renew their leases after an outage, or after these became shorter.
    pub(super) async fn are_leases_current(&self, settings: &ManagedSettings) -> Result<bool> {
        let changed = self.store.find(MANAGED).await?.map(|file| file.mtime).unwrap_or_default();
        let now = self.clock.now();
        let leases = self.leases.lock();
        let (ended, length) = leases.interruption;
        let is_short = |gap: Duration| gap < settings.lease() / 2;
        Ok(self.age(changed) > LEASE_MIN / 2
            && is_short(now.since(leases.connected))
            && (is_short(length) || now.since(ended) > LEASE_MIN))
    }

    /// Returns whether this node is in touch with a majority.
    pub(super) fn record_connection(&self) -> bool {
        if self.files.is_in_outage() || !self.meta.status().leased {
            return false;
        }
        let now = self.clock.now();
        let mut leases = self.leases.lock();
        let gap = now.since(std::mem::replace(&mut leases.connected, now));
        if gap > LEASE_MIN / 2 {
            leases.interruption = (now, gap);
        }
        true
    }

    /// Records what was asked for or opened since the last call, and what is open. An idle node reads
    /// nothing.
    pub async fn renew_leases(&self) -> Result<()> {
        if !self.record_connection() {
            return Ok(());
        }
        let mut used = Vec::from_iter(self.files.take_used_files());
        self.leases.lock().ignored.retain(|_, upload| upload.strong_count() > 0);
        used.retain(|file| !self.leases.lock().ignored.contains_key(file));
        self.record_files(used);
        {
            let leases = self.leases.lock();
            if leases.files.is_empty() && leases.due.is_empty() && leases.repos.is_empty() {
                return Ok(());
            }
        }
        let Some(settings) = self.settings().await? else {
            *self.leases.lock() = Leases::new(self.clock.now());
            return Ok(());
        };
        self.leases.lock().known.retain(|_, used| self.clock.now().since(*used) < settings.lease());
        // One repository that fails must not cost the others their leases.
        let mut outcome = self.sort_files().await;
        let dirs = Vec::from_iter(self.leases.lock().repos.keys().copied());
        for dir in dirs {
            outcome = outcome.and(self.check_repo(dir, &settings).await);
        }
        let due = self.leases.lock().due.clone();
        for key in due {
            let renewed = self.renew(&key.0, &key.1, &settings).await;
            if !renewed.as_ref().is_err_and(|e| e.kind().is_transient()) {
                self.leases.lock().due.remove(&key);
            }
            outcome = outcome.and(renewed);
        }
        outcome
    }

    /// Of the many nodes that use a commit, only the first writes.
    async fn renew(&self, id: &RepoId, commit: &str, settings: &ManagedSettings) -> Result<()> {
        match self.store.repo(id).last_use(commit).await? {
            Some(used) if self.age(used) >= settings.renewal() => self.record_use(id, commit).await,
            Some(_) if self.store.is_never_used(id, commit).await? => self.record_use(id, commit).await,
            _ => Ok(()),
        }
    }

    /// Finds the repositories of the files.
    async fn sort_files(&self) -> Result<()> {
        let hub = self.store.dir("").await?.ino;
        let files = Vec::from_iter(self.leases.lock().files.iter().copied());
        for batch in files.chunks(BATCH) {
            let find = |view: &dyn View| batch.iter().map(|file| repo_of(view, hub, *file)).collect();
            let dirs: Vec<Option<InodeId>> = self.meta.read_known(find).await?;
            for (file, dir) in batch.iter().zip(dirs) {
                let mut leases = self.leases.lock();
                leases.files.remove(file);
                if let Some(dir) = dir {
                    leases.last_open = self.clock.now();
                    leases.repos.entry(dir).or_default().files.insert(*file);
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Finds the commits of the files that were used in a repository, unless that was done a moment ago.
    async fn check_repo(&self, dir: InodeId, settings: &ManagedSettings) -> Result<()> {
        let now = self.clock.now();
        let files = {
            let mut leases = self.leases.lock();
            let open = leases.repos.entry(dir).or_default();
            let is_recent = |at: &MonotonicTime| now.since(*at) < settings.renewal();
            if open.checked.as_ref().is_some_and(|(at, files)| is_recent(at) && open.files.is_subset(files)) {
                open.files.clear();
                return Ok(());
            }
            if now < open.rests_until {
                return Ok(());
            }
            if open.files.is_empty() {
                leases.repos.remove(&dir);
                return Ok(());
            }
            open.files.clone()
        };
        let path = if_found(self.meta.read_known(|view| view.path(dir)).await)?.unwrap_or_default();
        let id = path.rsplit(|byte| *byte == b'/').next().and_then(RepoId::from_directory);
        if let Some(id) = id
            && let Some(repo) = self.store.held(&id).await?
        {
            self.record_commits(&repo, &files).await?;
        }
        let mut leases = self.leases.lock();
        let open = leases.repos.entry(dir).or_default();
        open.files.retain(|file| !files.contains(file));
        open.checked = Some((now, files));
        open.rests_until = now.after((self.clock.now().since(now) * RESTS).min(settings.renewal()));
        Ok(())
    }

    /// A file that several commits have counts for those that this node is known to use, or else for all.
    /// Otherwise an unchanged `config.json` would keep every old revision of a popular model.
    async fn record_commits(&self, repo: &HeldRepo, files: &BTreeSet<InodeId>) -> Result<()> {
        let commits = Vec::from_iter(repo.commits().await?);
        let mut groups = Vec::new();
        if commits.len() > 1 {
            let mut blobs = repo.blob_attrs().await?;
            blobs.retain(|_, blob| files.contains(&blob.ino));
            groups.extend(users_of(repo, &commits, &blobs).await?.into_values());
        } else {
            groups.push(Vec::from_iter(0..commits.len()));
        }
        groups.sort_by_key(Vec::len);
        for group in groups {
            let keys = Vec::from_iter(group.iter().map(|at| (repo.id.clone(), commits[*at].clone())));
            let mut certain = keys.clone();
            certain.retain(|key| keys.len() == 1 || self.leases.lock().known.contains_key(key));
            if certain.is_empty() {
                self.leases.lock().due.extend(keys);
            }
            for (id, commit) in certain {
                self.queue_use(&id, &commit);
            }
        }
        Ok(())
    }
}
