//! Sees each file of the cache that a program opens in the mount. It refuses what is withdrawn, or outside of the
//! program's lock file, and records the rest.

mod prepared;

use super::record::UsageRecord;
use super::tally::{Visitor, unknown_job};
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::index::repo_view::name_of;
use crate::cache::cluster::memory::programs::ClientProcess;
use crate::cache::cluster::node_cache::ClusterCache;
use crate::cache::cluster::store::Store;
use crate::cache::io::CacheIndex;
use crate::layout::branch::BY_NAME;
use crate::layout::lock_file::{LockFile, RepoLines};
use crate::layout::managed::is_managed;
use crate::layout::paths::{BLOBS, DAMAGED, FOLDERS, HUB, MANAGED, SHARED_BLOBS, SNAPSHOTS};
use crate::layout::repo_id::{RepoAt, RepoId, is_commit};
use crate::layout::withdrawal::Withdrawn;
use async_trait::async_trait;
use hfcache_base::meta::Attr;
use hfcache_base::seam::MetaView;
use hfcache_base::seam::views::{LoadControl, Opener, RefMeaning};
use hfcache_base::{Error, Feature, InodeId, Kind, Result};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Most names of repositories, and most lock files, to remember.
const NAMES_MAX: usize = 100_000;
const LOCKS_MAX: usize = 1_000;
/// A lock file with more lines is only searched for other names of a repository if it does not name that.
const ALIASES_MAX: usize = 32;
/// Most requests whose job is being looked up.
const LOOKUPS_MAX: usize = 4_096;

/// A program that loads from the cache.
#[derive(Clone, Debug, Default)]
pub struct Loader {
    /// `None` if the node cannot see it.
    pub job: Option<String>,
    pub lock: Option<Arc<LockFile>>,
}

/// Looks at the programs of this machine.
#[async_trait]
pub trait Loaders: Send + Sync {
    /// Unless it must be `fresh`, the answer may be a second old.
    async fn of_thread(&self, thread: u32, fresh: bool) -> Result<Loader>;
    async fn of_client(&self, process: ClientProcess) -> Result<Loader>;
}

/// A file with content of the cache.
struct Content {
    attr: Attr,
    /// With its directory. `None` for a blob that clients have shared between repositories.
    repo: Option<(RepoId, InodeId)>,
}

enum Watched {
    Content(Content),
    /// What `datasets` has prepared, with the names from the dataset down to the commit.
    Prepared(Vec<String>),
}

type Names = Mutex<HashMap<InodeId, RepoId>>;

/// The repository in a directory. It is slow to find the name of a directory, but quick to confirm it.
fn repo_in(view: &dyn MetaView, hub: InodeId, dir: InodeId, names: &Names) -> Result<Option<RepoId>> {
    let known = names.lock().get(&dir).cloned();
    if let Some(id) = known
        && if_found(view.lookup(hub, id.directory().as_bytes()))?.is_some_and(|found| found.ino == dir)
    {
        return Ok(Some(id));
    }
    let id = RepoId::from_directory(name_of(view, dir)?.as_bytes());
    let mut names = names.lock();
    if names.len() >= NAMES_MAX {
        names.clear();
    }
    names.extend(id.clone().map(|id| (dir, id)));
    Ok(id)
}

/// `None` for most files, such as branches and lists, and for all unless the cache is managed.
fn watched(view: &dyn MetaView, root: InodeId, file: InodeId, names: &Names) -> Result<Option<Watched>> {
    let hub = view.lookup(root, HUB.as_bytes())?;
    if !is_managed(hub.uid, hub.mode, view.lookup(hub.ino, MANAGED.as_bytes())?.uid) {
        return Ok(None);
    }
    let dir = view.directory_of(file)?;
    let (mut part, mut top) = (None, dir);
    for depth in 0.. {
        match view.parent(top)? {
            parent if parent == hub.ino => break,
            parent if parent != top => (part, top) = (Some(top), parent),
            _ => return Ok(prepared::names_of_commit(view, root, dir, depth)?.map(Watched::Prepared)),
        }
    }
    let is_named = |dir, name: &str, ino| {
        Ok::<_, Error>(if_found(view.lookup(dir, name.as_bytes()))?.map(|found| found.ino) == ino)
    };
    for name in [BLOBS, FOLDERS, SNAPSHOTS, DAMAGED].into_iter().filter(|_| part.is_some()) {
        if is_named(top, name, part)? {
            let repo = repo_in(view, hub.ino, top, names)?.map(|id| (id, top));
            return Ok(Some(Watched::Content(Content { attr: view.attr(file)?, repo })));
        }
    }
    is_named(hub.ino, SHARED_BLOBS, Some(top))?
        .then(|| Ok(Watched::Content(Content { attr: view.attr(file)?, repo: None })))
        .transpose()
}

pub struct LoadWatch {
    pub record: UsageRecord,
    pub(super) store: Store,
    pub(super) loaders: Arc<dyn Loaders>,
    /// The name of this node.
    pub(super) machine: String,
    /// By their digests.
    pub(super) locks: Mutex<HashMap<String, Arc<LockFile>>>,
    pub(super) lookups: Arc<Semaphore>,
    names: Arc<Names>,
}

/// The name in the record for a revision of a repository that is called `asked`.
pub(super) fn recorded_name(stored: &RepoId, asked: &RepoId, revision: &str) -> String {
    let id = if asked.is_spelled_like(stored) { stored } else { asked };
    match (!is_commit(revision)).then(|| revision.to_owned()) {
        None if id == stored => String::new(),
        revision => RepoAt { id: id.clone(), revision }.to_string(),
    }
}

impl LoadWatch {
    pub fn new(cache: &ClusterCache, machine: &str, loaders: Arc<dyn Loaders>) -> Arc<Self> {
        Arc::new(Self {
            record: UsageRecord::new(cache),
            store: cache.requests.clone(),
            loaders,
            machine: machine.to_owned(),
            locks: Mutex::default(),
            lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
            names: Arc::default(),
        })
    }

    /// Lets the endpoint know a lock file by its digest.
    pub fn remember(&self, lock: &Arc<LockFile>) {
        let digest = lock.digest();
        let mut locks = self.locks.lock();
        if locks.len() >= LOCKS_MAX {
            locks.clear();
        }
        locks.insert(digest, Arc::clone(lock));
    }

    /// What a lock file says about a repository, under any of its names.
    pub(crate) async fn lines(&self, lock: &LockFile, name: &RepoId) -> Result<RepoLines> {
        let direct = lock.about(|other| other.is_spelled_like(name));
        if lock.lines().len() > ALIASES_MAX && !direct.is_empty() {
            return Ok(direct);
        }
        let stored_name = async |id: &RepoId| match self.store.stored_name(id).await {
            // A light member may have nobody to ask.
            Err(_) if self.store.files.is_in_outage() => Ok(id.clone()),
            stored => stored,
        };
        let stored = stored_name(name).await?;
        let mut aliases = BTreeSet::new();
        for other in BTreeSet::from_iter(lock.lines().iter().map(|line| line.name.id.clone())) {
            if other.kind == name.kind
                && (other.is_spelled_like(name) || stored_name(&other).await?.is_spelled_like(&stored))
            {
                aliases.insert(other);
            }
        }
        Ok(lock.about(|other| aliases.contains(other)))
    }

    /// Whether a lock file keeps a job from loading a commit, or without one, from loading any.
    pub async fn excludes(&self, lock: &LockFile, name: &RepoId, commit: Option<&str>) -> Result<bool> {
        let lines = self.lines(lock, name).await?;
        Ok(!lines.is_free() && !lines.commits().any(|locked| commit.is_none_or(|commit| commit == locked)))
    }

    /// The program, and what its lock file says about a repository.
    async fn look_at(&self, opener: Opener, id: &RepoId, fresh: bool) -> Result<(Loader, Option<RepoLines>)> {
        let loader = self.loaders.of_thread(opener.thread, fresh).await?;
        let lines = match &loader.lock {
            Some(lock) => Some(self.lines(lock, id).await?).filter(|lines| !lines.is_free()),
            None => None,
        };
        Ok((loader, lines))
    }

    fn note_name(&self, opener: Opener, loader: &Loader, repo: &RepoId, revision: &str, commit: &str) {
        let name = recorded_name(repo, repo, revision);
        self.with_visitor(opener.uid, loader.job.as_deref(), repo, |who| {
            self.record.tally.lock().asked(who, &name, commit, false);
        });
    }

    pub(super) fn with_visitor(
        &self,
        uid: u32,
        job: Option<&str>,
        repo: &RepoId,
        note: impl FnOnce(&Visitor<'_>),
    ) {
        let time = self.record.now();
        let job = job.map_or_else(|| unknown_job(&self.machine, time), str::to_owned);
        note(&Visitor { uid, job: &job, repo, time });
    }

    /// Published files open without a lease, so this only waits if the node lacks what it needs.
    async fn find<T: Send + 'static>(
        &self,
        find: impl Fn(&dyn MetaView) -> Result<Option<T>> + Send + Sync + 'static,
    ) -> Result<Option<T>> {
        let files = &self.store.files;
        let find = move |view: &dyn MetaView| Ok(if_found(find(view))?.flatten());
        let found = match files.stale_view(&find) {
            Some(found) => found,
            None if files.is_in_outage() => Ok(None),
            None => files.view(find).await,
        };
        // A node without a majority refuses what it does not know to be in the cache.
        if files.is_in_outage() { Ok(found.unwrap_or_default()) } else { found }
    }

    /// The names of the blobs that a file is.
    async fn blob_names(&self, content: &Content) -> Result<Vec<String>> {
        let Some((id, dir)) = &content.repo else { return Ok(Vec::new()) };
        // The kernel then looks the path up again.
        let repo = self.store.existing(id).await?.filter(|repo| repo.dir().ino == *dir).ok_or(Kind::Stale)?;
        Ok(repo.blobs_with_inodes(&[content.attr.ino].into()).await?.into_keys().collect())
    }

    async fn is_withdrawn(&self, withdrawn: &Withdrawn, content: &Content) -> Result<bool> {
        if content.repo.as_ref().is_some_and(|(id, _)| withdrawn.of_repo(id).is_some()) {
            return Ok(true);
        }
        if withdrawn.blobs_of_size(content.attr.size).next().is_none() {
            return Ok(false);
        }
        match self.blob_names(content).await?.as_slice() {
            [] => self.store.has_withdrawn_hash(withdrawn, &content.attr).await,
            names => Ok(names.iter().any(|etag| withdrawn.of_blob(etag).is_some())),
        }
    }

    /// Whether one of the locked commits has a file. Other commits may have it, too.
    async fn is_locked_in(&self, lines: &RepoLines, id: &RepoId, content: &Content) -> Result<bool> {
        if lines.is_empty() {
            return Ok(false);
        }
        let (repo, etags) = (self.store.repo(id), self.blob_names(content).await?);
        let users = self.store.blob_users(id, &etags).await?;
        if users.values().any(|users| lines.commits().any(|commit| users.commits.contains(commit))) {
            return Ok(true);
        }
        // The index does not know all links, and none that were only just made.
        for commit in lines.commits() {
            let has_it = match repo.tree(commit).await? {
                Some(tree) if !etags.is_empty() => {
                    etags.iter().any(|etag| tree.with_blob(etag).next().is_some())
                }
                _ => {
                    let mut files =
                        repo.snapshot(commit).await?.into_iter().filter_map(|entry| entry.content);
                    files.any(|file| file.stat.inode.1 == content.attr.ino.0)
                }
            };
            if has_it {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// A program only learns that it has no permission.
fn refuse(opener: Opener, repo: Option<&RepoId>, why: &'static str) -> Error {
    tracing::info!(target: "hfcache_audit", uid = opener.uid, repo = repo.map(display), why, "refused");
    Kind::AccessDenied.into()
}

#[async_trait]
impl LoadControl for LoadWatch {
    async fn admit(&self, opener: Opener, file: InodeId) -> Result<()> {
        let (root, names) = (self.store.root, Arc::clone(&self.names));
        let content = match self.find(move |view| watched(view, root, file, &names)).await? {
            Some(Watched::Content(content)) => content,
            Some(Watched::Prepared(names)) => return Box::pin(self.admit_prepared(opener, &names)).await,
            None => return Ok(()),
        };
        let repo = content.repo.as_ref().map(|(id, _)| id);
        if self.is_withdrawn(&*self.store.withdrawals().for_load().await?, &content).await? {
            return Err(refuse(opener, repo, "it is withdrawn"));
        }
        let Some(id) = repo else { return Ok(()) };
        // A shell may have taken another lock file a moment ago.
        for fresh in [false, true] {
            let (loader, lines) = self.look_at(opener, id, fresh).await?;
            if let Some(lines) = lines
                && !self.is_locked_in(&lines, id, &content).await?
            {
                continue;
            }
            self.with_visitor(opener.uid, loader.job.as_deref(), id, |who| {
                self.record.tally.lock().opened(who, file, content.attr.size);
            });
            return Ok(());
        }
        Err(refuse(opener, repo, "the lock file of the job does not name this commit"))
    }

    async fn ref_meaning(&self, opener: Opener, repo: &str, name: &str) -> Result<RefMeaning> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(RefMeaning::AsStored) };
        if self.store.withdrawals().for_load().await?.of_repo(&id).is_some() {
            return Ok(RefMeaning::Refused);
        }
        let (loader, lines) = self.look_at(opener, &id, true).await?;
        let meaning = lines.map_or(RefMeaning::AsStored, |lines| lines.meaning(name));
        let commit = match &meaning {
            RefMeaning::AsStored => self.store.repo(&id).read_ref(name).await.unwrap_or_default(),
            RefMeaning::Locked(commit) => Some(commit.clone()),
            RefMeaning::Refused => None,
        };
        commit.iter().for_each(|commit| self.note_name(opener, &loader, &id, name, commit));
        Ok(meaning)
    }

    async fn locked_path(&self, opener: Opener, repo: &str, usual: Option<&str>) -> Result<Option<String>> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(None) };
        let (loader, lines) = self.look_at(opener, &id, true).await?;
        // Without a line, the path leads where it always does, and its files cannot be opened.
        let locked = lines.and_then(|lines| lines.commit(BY_NAME).map(str::to_owned));
        locked
            .as_deref()
            .or(usual)
            .iter()
            .for_each(|commit| self.note_name(opener, &loader, &id, BY_NAME, commit));
        Ok(locked)
    }

    async fn locked_names(&self, opener: Opener, repo: &str) -> Result<Vec<String>> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(Vec::new()) };
        let (_, lines) = self.look_at(opener, &id, true).await?;
        Ok(lines.iter().flat_map(RepoLines::refs).map(|(name, _)| name).collect())
    }

    async fn hidden_commits(&self, opener: Opener, dir: InodeId, names: Vec<String>) -> Result<Vec<String>> {
        self.unlocked_prepared(opener, dir, names).await
    }

    async fn lock_obstacle(&self, opener: Opener) -> Option<String> {
        if !self.store.files.unlimited().meta().map().has(Feature::Locks) {
            return Some("lock files work once all nodes are upgraded; see `hfcache status`".into());
        }
        let is_seen =
            self.loaders.of_thread(opener.thread, true).await.is_ok_and(|loader| loader.job.is_some());
        let blind = "the node cannot see the environment of this process, so it could not follow a lock file. It has \
                     to run as root, and see all processes of the machine";
        (!is_seen).then(|| blind.into())
    }
}
