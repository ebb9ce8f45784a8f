//! The cache as one user may read and change it: paths, directories and permissions.

use super::content::FileReader;
use super::entries::{if_found, list, require};
use super::node_files::NodeFiles;
use crate::permits::ReadPermit;
use hfcache_base::access::{NOBODY, READ, SEARCH, User, WRITE};
use hfcache_base::meta::{Attr, FileKind, NewNode, Payer, Timestamp};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_files::Caller;
use hfcache_layout::paths::{HUB, split_last};
use hfcache_layout::repo_id::RepoId;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// The mode of new directories, before the policy of a shared directory applies; see `hfcache share`.
pub(crate) const DIRECTORY_MODE: u32 = 0o755;
pub(crate) const FILE_MODE: u32 = 0o644;
/// Names that are changed at the same time.
pub const CONCURRENCY: usize = 32;

#[derive(Clone)]
pub struct Store {
    pub files: Arc<NodeFiles>,
    /// The directory that contains the cache.
    pub root: InodeId,
    /// `None`: somebody unknown, with the rights that everybody has.
    pub user: Option<User>,
    /// Whose quota new blobs count for, if not for their owner's.
    pub(crate) payer: Option<Payer>,
    /// How long a write to full disks waits for eviction.
    pub eviction_wait: Duration,
    /// The directories at the top of the cache as a task has first found them.
    seen: Option<Arc<Mutex<HashMap<String, InodeId>>>>,
    /// The directory of a repository that is being created, and the name that it has until then.
    staged: Option<Arc<(String, String)>>,
}

impl Store {
    /// A store that acts as root, for what the cluster does by itself.
    pub(super) fn new(files: Arc<NodeFiles>, root: InodeId) -> Self {
        Self {
            files,
            root,
            user: Some(User::SUPERUSER),
            payer: None,
            eviction_wait: Duration::ZERO,
            seen: None,
            staged: None,
        }
    }

    pub fn as_user(&self, user: Option<&User>) -> Self {
        Self { user: user.cloned(), ..self.clone() }
    }

    /// A store for work that takes a while. It cannot write to a repository that has replaced the one that it
    /// found first, because that may have other readers.
    pub fn for_one_task(&self) -> Self {
        Self { seen: Some(Arc::default()), ..self.clone() }
    }

    /// Finds a repository in a directory of another name, where nobody else looks for it.
    pub fn staging(&self, id: &RepoId, directory: &str) -> Self {
        Self { staged: Some(Arc::new((id.directory(), directory.to_owned()))), ..self.clone() }
    }

    /// The names on the way to a path in the cache.
    fn names_to<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a str> + Send {
        let mut names = path.split_terminator('/');
        let top = names.next().map(|top| match self.staged.as_deref() {
            Some((repo, staged)) if repo == top => staged.as_str(),
            _ => top,
        });
        top.into_iter().chain(names)
    }

    /// The first directory that this task has found under a name at the top.
    fn first_seen(&self, name: &str, found: &Attr) -> InodeId {
        match &self.seen {
            Some(seen) if found.kind == FileKind::Directory => {
                *seen.lock().entry(name.to_owned()).or_insert(found.ino)
            }
            _ => found.ino,
        }
    }

    /// The time of day.
    pub fn now(&self) -> Timestamp {
        self.files.clock().wall()
    }

    /// How long ago a time was. Zero for the near future; a time in the far future is from wrong clocks, and
    /// counts as old.
    pub fn age(&self, time: Timestamp) -> Duration {
        let now = self.now();
        let distance = Duration::from_nanos(now.0.abs_diff(time.0));
        if time > now && distance <= hfcache_base::limits::CLOCK_JUMP { Duration::ZERO } else { distance }
    }

    pub fn as_root(&self) -> Self {
        self.as_user(Some(&User::SUPERUSER))
    }

    pub fn caller(&self) -> Caller {
        let uid = self.user.as_ref().map_or(NOBODY, |user| user.uid);
        let gid = self.user.as_ref().and_then(|user| user.gids.first().copied()).unwrap_or(uid);
        Caller { uid, gid, ..Caller::default() }
    }

    pub async fn require(&self, attr: &Attr, want: u32) -> Result<()> {
        require(&self.files, self.user.as_ref(), attr, want).await
    }

    /// Fails unless this user may add and remove names.
    pub async fn require_write(&self, dir: &Attr) -> Result<()> {
        self.require(dir, WRITE | SEARCH).await
    }

    pub async fn entries(&self, dir: &Attr) -> Result<Vec<(Vec<u8>, Attr)>> {
        list(&self.files, self.user.as_ref(), dir).await
    }

    /// What has this name in a directory. Does not follow links.
    pub async fn find_in(&self, dir: &Attr, name: &str) -> Result<Option<Attr>> {
        if dir.kind != FileKind::Directory {
            return Ok(None);
        }
        self.require(dir, SEARCH).await?;
        Ok(if_found(self.files.lookup(dir.ino, name.as_bytes()).await)?.map(|entry| entry.attr))
    }

    /// What is at a path in the cache; the empty one is the cache itself. Does not follow links.
    pub async fn find(&self, path: &str) -> Result<Option<Attr>> {
        let mut at = self.files.attr(self.root).await?.attr;
        for (depth, name) in [HUB].into_iter().chain(self.names_to(path)).enumerate() {
            let Some(next) = self.find_in(&at, name).await? else { return Ok(None) };
            if depth == 1 {
                self.first_seen(name, &next);
            }
            at = next;
        }
        Ok(Some(at))
    }

    /// The directory of a name that exists, if the user may change it, and what has the name.
    pub(crate) async fn find_to_change(&self, path: &str) -> Result<Option<(Attr, Attr)>> {
        let (dir, name) = split_last(path);
        let Some(dir) = self.find(dir).await? else { return Ok(None) };
        let Some(found) = self.find_in(&dir, name).await? else { return Ok(None) };
        self.require_write(&dir).await.map(|()| Some((dir, found)))
    }

    /// The directory of a repository. A new one is public, so this is only for work that decides who may
    /// read.
    pub async fn ensure_repo(&self, id: &RepoId) -> Result<Attr> {
        let name = id.directory();
        if self.find(&name).await?.is_none() {
            self.make(&self.dir("").await?, &name, NewNode::Directory, DIRECTORY_MODE).await?;
        }
        self.dir(&name).await
    }

    /// The directory at a path in the cache. Creates what does not exist, except a repository.
    pub async fn dir(&self, path: &str) -> Result<Attr> {
        let mut at = self.find("").await?.ok_or(Kind::NotFound)?;
        for (depth, name) in self.names_to(path).enumerate() {
            let found = self.find_in(&at, name).await?;
            if depth == 0
                && found.as_ref().is_none_or(|dir| self.first_seen(name, dir) != dir.ino)
                && let Some(id) = RepoId::from_directory(name.as_bytes())
            {
                return Err(Error::new(Kind::Changed, format!("{id} was removed meanwhile; try again")));
            }
            at = match found {
                Some(found) => found,
                None => match self.make(&at, name, NewNode::Directory, DIRECTORY_MODE).await? {
                    Some(made) => made,
                    None => self.find_in(&at, name).await?.ok_or(Kind::NotFound)?,
                },
            };
            if at.kind != FileKind::Directory {
                return Err(Kind::NotDirectory.into());
            }
        }
        Ok(at)
    }

    /// Creates an entry in a directory; `None` if the name exists.
    pub async fn make(&self, dir: &Attr, name: &str, node: NewNode, mode: u32) -> Result<Option<Attr>> {
        self.require_write(dir).await?;
        match self.files.make(self.caller(), dir.ino, name.as_bytes(), node, mode).await {
            Err(e) if e.kind() == Kind::Exists => Ok(None),
            made => made.map(|made| Some(made.attr)),
        }
    }

    /// An extended attribute with JSON; `None` also if it is damaged, or its inode is gone.
    pub async fn attribute<T: DeserializeOwned>(&self, ino: InodeId, name: &[u8]) -> Result<Option<T>> {
        let json = if_found(self.files.xattr(ino, name).await)?.flatten();
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
    }

    pub async fn put_attribute(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &(impl Serialize + Sync),
    ) -> Result<()> {
        let json = serde_json::to_vec(value)
            .map_err(|e| Error::new(Kind::Internal, "encode an attribute").with_source(e))?;
        self.files.set_xattr(ino, name, &json).await
    }

    /// Opens a file for reading.
    pub async fn open(&self, file: &Attr, _: ReadPermit) -> Result<FileReader> {
        self.open_readable(file).await
    }

    pub(super) async fn open_readable(&self, file: &Attr) -> Result<FileReader> {
        self.require(file, READ).await?;
        FileReader::open(&self.files, file.ino).await
    }

    /// Removes the directory `top`, which has this name in `parent`, with all that is in it.
    pub(crate) async fn remove_tree(
        &self,
        parent: InodeId,
        name: &[u8],
        top: Attr,
        skips_trash: bool,
    ) -> Result<()> {
        let remove = |dir: InodeId, name: Vec<u8>, file: InodeId| async move {
            self.files.unlink(self.caller(), dir, &name).await?;
            if skips_trash { self.files.purge(file).await } else { Ok(()) }
        };
        let mut dirs = vec![(parent, name.to_vec(), top)];
        let mut listed = 0;
        while let Some((_, _, dir)) = dirs.get(listed).cloned() {
            listed += 1;
            self.require_write(&dir).await?;
            let (below, files): (Vec<_>, Vec<_>) =
                self.entries(&dir).await?.into_iter().partition(|(_, attr)| attr.kind == FileKind::Directory);
            dirs.extend(below.into_iter().map(|(name, attr)| (dir.ino, name, attr)));
            for some in files.chunks(CONCURRENCY) {
                let removals: Vec<_> =
                    some.iter().map(|(name, file)| remove(dir.ino, name.clone(), file.ino)).collect();
                let removed = futures::future::join_all(removals).await;
                removed.into_iter().try_for_each(|removed| if_found(removed).map(drop))?;
            }
        }
        for (parent, name, _) in dirs.iter().rev() {
            if_found(self.files.rmdir(self.caller(), *parent, name).await)?;
        }
        Ok(())
    }

    /// Calls `change` for everything below a directory except links, a directory before what is in it.
    pub(crate) async fn change_below<F>(&self, top: &Attr, change: impl Fn(Attr) -> F) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        let mut todo = vec![top.clone()];
        while let Some(dir) = todo.pop() {
            let entries = self.entries(&dir).await?.into_iter().map(|(_, attr)| attr);
            let entries: Vec<Attr> = entries.filter(|attr| attr.kind != FileKind::Symlink).collect();
            for some in entries.chunks(CONCURRENCY) {
                let changed = futures::future::join_all(some.iter().cloned().map(&change)).await;
                changed.into_iter().try_for_each(|changed| if_found(changed).map(drop))?;
            }
            todo.extend(entries.into_iter().filter(|attr| attr.kind == FileKind::Directory));
        }
        Ok(())
    }
}
