//! Commands for the repositories in the cache: what is there, whether it is undamaged, and what to keep. They
//! work on ordinary files with the permissions of the user, so they need no running node for a cache
//! elsewhere. Only a managed cache is changed by its node.

pub mod alias;
pub mod bring;
pub mod copies;
pub mod downloads;
pub mod evict;
pub mod folder;
pub mod history;
pub mod import;
pub mod ls;
pub mod managed;
pub mod pin;
pub mod pull;
pub mod readers;
mod removal;
pub mod rm;
pub mod stored;
pub mod summary;
pub mod usage;
pub mod verify;
pub mod wanted;
pub mod warm;
pub mod withdraw;

use super::client::NodeChoice;
use super::prelude::*;
pub use crate::client::patterns::Patterns;
use crate::parse::{now, read_lock, read_text};
use hfcache_base::meta::Timestamp;
use hfcache_cache::{CachedRepo, NotMovedReason, PlainCache, PlainRepo};
use hfcache_layout::{HUB, RepoAt, RepoId};
use hfcache_node::data::registry::{self, RegisteredNode};
use hfcache_node::units::rough;
use managed::changes::ManagedCache;
use std::sync::Arc;

/// Options of all commands for the cache.
#[derive(Clone, Debug, Args)]
pub struct CacheOptions {
    /// Directory of the cache [default: that of the running node]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
    #[command(flatten)]
    node: NodeChoice,
    /// Print JSON
    #[arg(long, conflicts_with = "quiet")]
    json: bool,
    /// Only print names
    #[arg(long, short)]
    quiet: bool,
}

impl CacheOptions {
    fn open(&self) -> Result<PlainCache> {
        let path = match &self.cache {
            Some(path) => path.clone(),
            None => self.node.cache()?,
        };
        let path = path.canonicalize().with_context(|| format!("open the cache {}", path.display()))?;
        if !path.is_dir() {
            bail!("{} is not a directory", path.display());
        }
        Ok(PlainCache::new(path))
    }
}

/// The option of commands that take repositories, and those of a lock file, too.
#[derive(Clone, Debug, Args)]
pub struct LockOption {
    /// Also include the commits in this lock file
    #[arg(long, value_name = "FILE")]
    lock: Option<PathBuf>,
}

impl LockOption {
    pub const fn is_given(&self) -> bool {
        self.lock.is_some()
    }

    pub fn targets(&self) -> Result<Vec<RepoAt>> {
        Ok(self.lock.as_deref().map(read_lock).transpose()?.map(|lock| lock.targets()).unwrap_or_default())
    }

    /// The commits of the lock file, for commands that get no new commits. Fails if one is not in the cache.
    fn cached_targets(&self, cache: impl FnOnce() -> Result<PlainCache>) -> Result<Vec<RepoAt>> {
        let Some(file) = &self.lock else { return Ok(Vec::new()) };
        let (targets, cache) = (self.targets()?, cache()?);
        for at in &targets {
            let commit = at.revision.as_deref().unwrap_or_default();
            if matches!(cache.find(&at.id).and_then(|repo| repo.commit(commit)), Ok(None)) {
                bail!("{at} is not in the cache; first run `hfcache pull --lock {}`", file.display());
            }
        }
        Ok(targets)
    }
}

/// The node to ask for changes; `None` if the cache is not managed.
pub fn managed(cache: &PlainCache) -> Result<Option<ManagedCache>> {
    let path = cache.path();
    if cache.managed().with_context(|| format!("open the cache {}", path.display()))?.is_none()
        || !stored::is_in_cluster(path)?
    {
        return Ok(None);
    }
    let node = node_of(&path.canonicalize()?).with_context(|| {
        format!(
            "{} is managed, and its node was not found; run this on the node itself, outside of containers",
            path.display()
        )
    })?;
    Ok(Some(ManagedCache { client: Client { data: Some(node.data), json: false }, path: path.to_owned() }))
}

/// The node whose cache is at this path, whether that is managed or not.
pub fn node_with_cache(path: &Path) -> Option<ManagedCache> {
    let path = path.canonicalize().ok().filter(|path| stored::is_in_cluster(path).unwrap_or(false))?;
    let node =
        node_of(&path).filter(|node| node.mount.join(HUB).canonicalize().is_ok_and(|hub| hub == path))?;
    Some(ManagedCache { client: Client { data: Some(node.data), json: false }, path })
}

/// Lets imports ask the node of a cache. `managed` is that node if the cache is managed.
pub fn for_import(cache: PlainCache, managed: Option<&ManagedCache>) -> PlainCache {
    let guard = managed.cloned().or_else(|| node_with_cache(cache.path()));
    let cache = guard.into_iter().fold(cache, |cache, node| cache.with_guard(Arc::new(node)));
    managed.into_iter().fold(cache, |cache, node| cache.with_sink(Arc::new(node.clone())))
}

/// An environment variable with a path.
pub fn path_in(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// Where the Hugging Face clients of this user keep their files.
pub fn own_home() -> Option<PathBuf> {
    let caches = || path_in("XDG_CACHE_HOME").or_else(|| Some(path_in("HOME")?.join(".cache")));
    path_in("HF_HOME").or_else(|| Some(caches()?.join("huggingface")))
}

/// The token that they would use.
pub fn own_token() -> Option<String> {
    let saved =
        || read_text(&path_in("HF_TOKEN_PATH").or_else(|| Some(own_home()?.join("token")))?, 4_096).ok();
    let token = std::env::var("HF_TOKEN").ok().or_else(saved)?;
    Some(token.trim().to_owned()).filter(|token| !token.is_empty())
}

/// Why a branch has not moved.
pub const fn describe_not_moved(reason: NotMovedReason) -> &'static str {
    match reason {
        NotMovedReason::Exists => "somebody has just created it; --update-refs moves it",
        NotMovedReason::Upstream => "it means another commit on the Hub",
        NotMovedReason::Held => "a pin holds it",
        NotMovedReason::Incomplete => "the new commit lacks files that the old one has here",
    }
}

/// The running node in whose mount a path is. Its links must be resolved.
fn node_of(path: &Path) -> Option<RegisteredNode> {
    let nodes = registry::all_running();
    // Resolving a mount point waits for its node, so other nodes are only touched if that is necessary.
    let is_behind_link =
        |node: &&RegisteredNode| node.mount.canonicalize().is_ok_and(|at| path.starts_with(at));
    nodes
        .iter()
        .find(|node| path.starts_with(&node.mount))
        .or_else(|| nodes.iter().find(is_behind_link))
        .cloned()
}

/// Finds the `wanted` repositories in the cache, or all if none is named.
fn select(cache: &PlainCache, wanted: &[RepoAt]) -> Result<Vec<PlainRepo>> {
    if wanted.is_empty() {
        return cache.repos().with_context(|| format!("list {}", cache.path().display()));
    }
    let mut found: Vec<PlainRepo> = Vec::new();
    for at in wanted {
        let repo = cache.find(&at.id).with_context(|| format!("look up {}", at.id))?;
        if !repo.exists().unwrap_or(false) || repo.is_only_rule() {
            let near = near_names(cache, &at.id);
            let tip = if near.is_empty() {
                "`hfcache ls` shows what the cache has".into()
            } else {
                format!("it has {}", hfcache_node::units::list(near))
            };
            bail!("{} is not in the cache {}; {tip}", at.id, cache.path().display());
        }
        if found.iter().all(|other| other.id != repo.id) {
            found.push(repo);
        }
    }
    Ok(found)
}

/// Like [`select`], for commands that show or read content. Scripts ask them whether something is stored.
fn select_stored(cache: &PlainCache, wanted: &[RepoAt]) -> Result<Vec<PlainRepo>> {
    let found = select(cache, wanted)?;
    for at in wanted {
        let repo = cache.find(&at.id).with_context(|| format!("look up {}", at.id))?;
        let commit = at.revision.as_ref().map(|revision| require_commit(&repo, at, revision)).transpose()?;
        if repo.is_absent(commit.as_deref()) {
            match repo.imported_from(commit) {
                Some(dir) => bail!(
                    "{at} was imported in place, and its files are only in {dir}. The first load copies them into \
                     the cluster, and so does `hfcache warm {at}`"
                ),
                None => bail!(
                    "{at} is not in the cache, because it was evicted; `hfcache pull {at}` gets it again"
                ),
            }
        }
    }
    Ok(found)
}

/// Up to three repositories that this user can read, and whose names contain this one or are much like it.
fn near_names(cache: &PlainCache, typed: &hfcache_layout::RepoId) -> Vec<String> {
    let typed = typed.to_string().to_lowercase();
    let is_near = |name: &String| {
        let name = name.to_lowercase();
        name.contains(&typed) || strsim::normalized_damerau_levenshtein(&name, &typed) > 0.85
    };
    let repos = cache.repos().unwrap_or_default().into_iter();
    let readable = repos.filter(|repo| repo.dir().join("snapshots").is_dir());
    readable.map(|repo| repo.id.to_string()).filter(is_near).take(3).collect()
}

/// The commit that a revision means.
fn require_commit(repo: &PlainRepo, at: &RepoAt, revision: &str) -> Result<String> {
    let found = repo.commit(revision).with_context(|| format!("look up {at}"))?;
    found.with_context(|| format!("{at} is not in the cache; `hfcache ls {}` lists its revisions", at.id))
}

fn is_readable(repo: &PlainRepo) -> bool {
    rustix::fs::access(repo.dir().join("."), rustix::fs::Access::READ_OK).is_ok()
}

/// All repositories, except those that others keep private.
fn readable(cache: &PlainCache) -> Result<Vec<PlainRepo>> {
    let is_closed = |repo: &PlainRepo| {
        rustix::fs::access(repo.dir().join("."), rustix::fs::Access::READ_OK)
            == Err(rustix::io::Errno::ACCESS)
    };
    Ok(select(cache, &[])?.into_iter().filter(|repo| !is_closed(repo)).collect())
}

/// Looks at each repository. Those of other users that this one may not read are left out with a note.
fn scan(repos: &[PlainRepo]) -> Vec<CachedRepo> {
    let mut scanned = Vec::new();
    for repo in repos {
        match repo.scan() {
            Ok(found) => scanned.push(found),
            Err(e) => note(&format!("left out {}: {e}", repo.id)),
        }
    }
    scanned
}

/// `org/name@0123abcd`, short enough for people.
fn short(repo: &RepoId, commit: &str) -> String {
    format!("{repo}@{}", commit.get(..8).unwrap_or(commit))
}

/// `3 hours ago`.
fn ago(now: Timestamp, then: Timestamp) -> String {
    let seconds = now.0.saturating_sub(then.0) / 1_000_000_000;
    format!("{} ago", rough(u64::try_from(seconds).unwrap_or(0)))
}
