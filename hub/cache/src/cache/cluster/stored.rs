//! Lists what is in the cache, and what is not although somebody wants it. For overviews of the cluster. Also
//! tells what the shards of a file contain.

use super::node_cache::ClusterCache;
use super::node_files::NodeFiles;
use crate::cache::directory::verify::StoredHash;
use crate::threads::compute;
use hfcache_base::access::{User, is_private};
use hfcache_base::meta::{Attr, FileKind, Timestamp};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::Caller;
use hfcache_layout::etag::{Deserved, HashKind};
use hfcache_layout::managed::is_managed;
use hfcache_layout::paths::{BLOBS, FOLDERS, HUB, MANAGED, PINS, SNAPSHOTS, WANTED, commit_of_folder};
use hfcache_layout::repo_id::{RepoId, is_commit};

/// Bytes to fetch at a time for a hash.
const PIECE: u32 = 8 << 20;

/// A repository in the cache.
#[derive(Clone, Debug)]
pub struct StoredRepo {
    pub id: RepoId,
    pub directory: InodeId,
    pub is_private: bool,
}

impl StoredRepo {
    pub(crate) fn new((id, dir): (RepoId, Attr)) -> Self {
        Self { id, directory: dir.ino, is_private: is_private(&dir) }
    }
}

/// All repositories that this user may read; `None` is anybody. Empty if the user may not read the cache.
pub async fn stored_repos(cache: &ClusterCache, user: Option<&User>) -> Result<Vec<StoredRepo>> {
    match cache.requests.as_user(user).repos(None).await {
        Err(e) if e.kind() == Kind::AccessDenied => Ok(Vec::new()),
        found => Ok(found?.into_iter().map(StoredRepo::new).collect()),
    }
}

/// The repository in which a directory is, with its directory.
pub fn repo_above(view: &dyn MetaView, dir: InodeId) -> Option<(RepoId, InodeId)> {
    let path = view.path(dir).ok()?;
    let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
    let (up, id) =
        names.iter().rev().enumerate().find_map(|(up, name)| Some((up, RepoId::from_directory(name)?)))?;
    Some((id, (0..up).try_fold(dir, |dir, _| view.parent(dir)).ok()?))
}

/// Whether the repository with this directory has a pin.
pub fn is_pinned(view: &dyn MetaView, repo: InodeId) -> bool {
    // The size of a directory is the number of its entries.
    view.lookup(repo, PINS.as_bytes()).is_ok_and(|pins| pins.kind == FileKind::Directory && pins.size > 0)
}

/// Whether an inode, or a name in it, belongs to the managed cache in `root`, or is on the way there.
pub fn is_in_managed_cache(view: &dyn MetaView, root: InodeId, ino: InodeId, name: Option<&[u8]>) -> bool {
    let find = || -> Result<bool> {
        let hub = view.lookup(root, HUB.as_bytes())?;
        if !is_managed(hub.uid, hub.mode, view.lookup(hub.ino, MANAGED.as_bytes())?.uid) {
            return Ok(false);
        }
        if ino == root {
            return Ok(name.is_none_or(|name| name == HUB.as_bytes()));
        }
        let mut dir = if view.attr(ino)?.kind == FileKind::Directory { ino } else { view.directory_of(ino)? };
        while dir != hub.ino && dir != InodeId::ROOT {
            dir = view.parent(dir)?;
        }
        Ok(dir == hub.ino)
    };
    find().unwrap_or(false)
}

/// Whether this is published content that everybody may read, or a directory on the way there. See
/// [`hfcache_files::IsImmutable`].
pub fn is_immutable(path: &[u8], attr: &Attr) -> bool {
    let Ok(path) = std::str::from_utf8(path) else { return false };
    let is_directory = attr.kind == FileKind::Directory;
    let is_public = attr.mode & 0o004 != 0 && (!is_directory || attr.mode & 0o001 != 0);
    let is_published = match path.split('/').skip(1).collect::<Vec<_>>()[..] {
        [] => return is_public,
        [HUB] | [HUB, _, BLOBS | SNAPSHOTS | FOLDERS] => is_directory,
        [HUB, repo] => is_directory && RepoId::from_directory(repo.as_bytes()).is_some(),
        // Downloads in progress have a suffix.
        [HUB, _, BLOBS, name] => name.bytes().all(|byte| byte.is_ascii_hexdigit()),
        [HUB, _, SNAPSHOTS, commit, ..] => is_commit(commit),
        [HUB, _, FOLDERS, name, ..] => is_commit(commit_of_folder(name)),
        _ => false,
    };
    is_published && attr.nlink > 0 && (attr.kind == FileKind::Symlink || is_public && attr.mode & 0o022 == 0)
}

/// Hashes a file as its shards have it. Afterwards, this node returns the same bytes, whatever its local copy
/// and the page cache had before.
pub async fn hash_stored(cache: &ClusterCache, file: &Attr, kind: HashKind) -> Result<StoredHash> {
    let (hash, repaired) = hash_shards(&cache.requests.files, file, kind).await?;
    Ok(StoredHash { hash: hash.name, repaired })
}

/// Hashes a file as its shards have it. Also returns whether the local copy had other bytes.
pub async fn hash_shards(files: &NodeFiles, file: &Attr, kind: HashKind) -> Result<(Deserved, bool)> {
    let open = files.open(Caller::default(), file.ino).await?;
    let mut hash = kind.hash(file.size);
    let mut repaired = false;
    let mut seen = file.clone();
    for offset in (0..file.size).step_by(PIECE as usize) {
        let stored = files.read_stored(&open, offset, PIECE).await?;
        seen = files.require_unchanged(&seen).await?;
        repaired |= stored.repaired;
        hash = compute(move || {
            hash.update(&stored.bytes);
            hash
        })
        .await?;
    }
    files.drop_pages(&open).await?;
    Ok((hash.finish(), repaired))
}

/// A repository that clients have asked for.
#[derive(Clone, Debug)]
pub struct MissingRepo {
    pub id: RepoId,
    /// How many users have asked.
    pub users: u64,
    /// When somebody asked last. The same user counts once in ten minutes.
    pub time: Timestamp,
}

/// Repositories that clients have asked for and the cache does not have, the newest requests first. Their names may be
/// private, so only root and curators see those that they have not asked for themselves.
pub async fn missing_repos(cache: &ClusterCache, user: Option<&User>) -> Result<Vec<MissingRepo>> {
    let store = cache.requests.as_root();
    let (Some(user), Some(wanted)) = (user, store.find(WANTED).await?) else { return Ok(Vec::new()) };
    let sees_all = store.policy().await?.oversees(user);
    let mut missing = Vec::new();
    for (name, attr) in store.entries(&wanted).await? {
        let Some(id) = RepoId::from_directory(&name) else { continue };
        if !sees_all && store.find(&id.wanted_path(user.uid)).await?.is_none() {
            continue;
        }
        let stored = store.find(&store.stored_name(&id).await?.directory()).await?;
        if stored.is_none_or(|dir| super::is_only_rule(&dir)) {
            missing.push(MissingRepo { id, users: attr.size, time: attr.mtime });
        }
    }
    missing.sort_by_key(|repo| std::cmp::Reverse(repo.time));
    Ok(missing)
}
