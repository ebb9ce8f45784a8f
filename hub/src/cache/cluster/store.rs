//! Writes the cache, in the layout described in [`crate::cache::cluster`]. Whoever reads it at the same time, through the mount of any
//! node, finds complete files and links that lead somewhere: a blob is stored before the links to it, and a branch moves last.

use super::content::Content;
use super::entries::{hub_directory, if_found, require, walk};
use crate::access::{NOBODY, READ, SEARCH, User, WRITE};
use crate::cache::cluster::node_files::NodeFiles;
use crate::layout::repo_id::{RepoId, split_path};
use crate::layout::tree::{Tree, tree_file};
use hfcache_base::meta::{Attr, FileKind, NewNode, RenameMode};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::Caller;
use ring::rand::{SecureRandom, SystemRandom};
use std::ops::Range;
use std::sync::Arc;

/// Before the policy of a shared directory applies, see `hfcache share`.
const DIRECTORY_MODE: u32 = 0o755;
const FILE_MODE: u32 = 0o644;

/// The cache, as one user may change it.
#[derive(Clone)]
pub(crate) struct Store {
    pub(super) files: Arc<NodeFiles>,
    root: InodeId,
    /// `None`: somebody unknown, with the rights that everybody has.
    pub(super) user: Option<User>,
}

impl Store {
    pub(crate) fn new(files: &Arc<NodeFiles>, root: InodeId, user: Option<&User>) -> Self {
        Self { files: Arc::clone(files), root, user: user.cloned() }
    }

    pub(super) fn caller(&self) -> Caller {
        let uid = self.user.as_ref().map_or(NOBODY, |user| user.uid);
        let gid = self.user.as_ref().and_then(|user| user.gids.first().copied()).unwrap_or(uid);
        Caller { uid, gid, ..Caller::default() }
    }

    /// Fails unless this user may add and remove names.
    pub(crate) async fn require_write(&self, dir: &Attr) -> Result<()> {
        require(&self.files, self.user.as_ref(), dir, WRITE | SEARCH).await
    }

    /// The directory at a path below the cache. Creates what does not exist.
    pub(crate) async fn dir(&self, path: &[impl AsRef<str>]) -> Result<Attr> {
        let user = self.user.as_ref();
        let mut at = hub_directory(&self.files, self.root, user).await?;
        for name in path {
            let name = name.as_ref().as_bytes();
            if let Some(found) = if_found(walk(&self.files, user, &at, &[name]).await)? {
                at = found;
                continue;
            }
            self.require_write(&at).await?;
            let made = self.files.make(self.caller(), at.ino, name, NewNode::Directory, DIRECTORY_MODE).await;
            at = match made {
                Err(e) if e.kind() == Kind::Exists => self.files.lookup(at.ino, name).await?.attr,
                made => made?.attr,
            };
        }
        Ok(at)
    }

    /// A directory of a repository.
    pub(crate) async fn repo_dir(&self, repo: &RepoId, path: &[&str]) -> Result<Attr> {
        self.dir(&[&[repo.directory().as_str()], path].concat()).await
    }

    /// A file or directory below one that this user may search.
    pub(crate) async fn find(&self, dir: &Attr, name: &str) -> Result<Option<Attr>> {
        if_found(walk(&self.files, self.user.as_ref(), dir, &[name]).await)
    }

    /// Opens a file for reading.
    pub(crate) async fn read(&self, file: &Attr) -> Result<Content> {
        require(&self.files, self.user.as_ref(), file, READ).await?;
        Content::open(&self.files, file.ino).await
    }

    /// Starts a file that gets its name when it is complete.
    pub(crate) async fn draft(&self, dir: &Attr, name: &str) -> Result<Draft> {
        let mut random = [0; 4];
        SystemRandom::new().fill(&mut random).map_err(|_| Kind::Internal)?;
        // Clients of the Hub use the same names, and remove old ones.
        let temporary = format!("{name}.{:08x}.incomplete", u32::from_le_bytes(random));
        self.open_draft(dir, name, temporary, false).await
    }

    /// Continues a blob where an earlier attempt, on any node, has ended. The caller holds the lock of the blob.
    pub(crate) async fn resume(&self, repo: &RepoId, etag: &str) -> Result<Draft> {
        let dir = self.repo_dir(repo, &["blobs"]).await?;
        self.open_draft(&dir, etag, format!("{etag}.gateway.incomplete"), true).await
    }

    /// Creates the temporary file. Only one that is kept may exist already.
    async fn open_draft(&self, dir: &Attr, name: &str, temporary: String, is_kept: bool) -> Result<Draft> {
        self.require_write(dir).await?;
        let created = self.files.create(self.caller(), dir.ino, temporary.as_bytes(), FILE_MODE, !is_kept);
        let (attr, file) = created.await?;
        Ok(Draft {
            content: Arc::new(Content::new(&self.files, file)),
            store: self.clone(),
            dir: dir.ino,
            temporary: Some(temporary),
            name: name.to_owned(),
            len: attr.size,
            is_kept,
        })
    }

    pub(crate) async fn has_blob(&self, repo: &RepoId, etag: &str) -> Result<bool> {
        let blobs = self.repo_dir(repo, &["blobs"]).await?;
        Ok(if_found(self.files.lookup(blobs.ino, etag.as_bytes()).await)?.is_some())
    }

    /// Creates or replaces a file. Readers see either the old or the new content.
    pub(crate) async fn put(&self, dir: &Attr, name: &str, content: &[u8]) -> Result<()> {
        let mut draft = self.draft(dir, name).await?;
        draft.append(content).await?;
        draft.publish().await
    }

    /// Stores a blob, whose hash the caller has checked, unless the repository has it.
    pub(crate) async fn put_blob(&self, repo: &RepoId, etag: &str, content: &[u8]) -> Result<()> {
        if self.has_blob(repo, etag).await? {
            return Ok(());
        }
        self.put(&self.repo_dir(repo, &["blobs"]).await?, etag, content).await
    }

    /// Makes a blob of the repository a file of a commit.
    pub(crate) async fn link(&self, repo: &RepoId, commit: &str, path: &str, etag: &str) -> Result<()> {
        let names = split_path(path).ok_or(Kind::Invalid)?;
        let Some((name, dirs)) = names.split_last() else { return Err(Kind::Invalid.into()) };
        let dir = self.repo_dir(repo, &[&["snapshots", commit], dirs].concat()).await?;
        let target = format!("{}blobs/{etag}", "../".repeat(names.len() + 1)).into_bytes();
        loop {
            let old = if_found(self.files.lookup(dir.ino, name.as_bytes()).await)?.map(|entry| entry.attr);
            if let Some(old) = &old
                && old.kind == FileKind::Symlink
                && self.files.readlink(old.ino).await? == target
            {
                return Ok(());
            }
            self.require_write(&dir).await?;
            if old.is_some() {
                if_found(self.files.unlink(self.caller(), dir.ino, name.as_bytes()).await)?;
            }
            let node = NewNode::Symlink(target.clone());
            match self.files.make(self.caller(), dir.ino, name.as_bytes(), node, 0o777).await {
                // Somebody else was faster.
                Err(e) if e.kind() == Kind::Exists => {}
                made => return made.map(drop),
            }
        }
    }

    /// Stores the complete list of files of a commit.
    pub(crate) async fn put_tree(&self, repo: &RepoId, commit: &str, tree: &Tree) -> Result<()> {
        let trees = self.repo_dir(repo, &["trees"]).await?;
        self.put(&trees, &format!("{commit}.json"), &tree_file(tree)).await
    }

    /// Makes a branch or tag refer to a commit. Creates it if it does not exist.
    pub(crate) async fn set_ref(&self, repo: &RepoId, name: &str, commit: &str) -> Result<()> {
        let names = split_path(name).ok_or(Kind::Invalid)?;
        let Some((name, dirs)) = names.split_last() else { return Err(Kind::Invalid.into()) };
        let dir = self.repo_dir(repo, &[&["refs"], dirs].concat()).await?;
        self.put(&dir, name, commit.as_bytes()).await
    }

    /// Removes a file or link. It is no error if it does not exist.
    pub(crate) async fn remove(&self, dir: &Attr, name: &str) -> Result<()> {
        self.require_write(dir).await?;
        if_found(self.files.unlink(self.caller(), dir.ino, name.as_bytes()).await).map(drop)
    }
}

/// A file that is being written.
pub(crate) struct Draft {
    content: Arc<Content>,
    store: Store,
    dir: InodeId,
    /// `None` once it has its final name.
    temporary: Option<String>,
    name: String,
    len: u64,
    /// Whether to keep the file when this is dropped before it is published.
    is_kept: bool,
}

impl Draft {
    pub(crate) async fn append(&mut self, data: &[u8]) -> Result<()> {
        self.content.write(self.len, data).await?;
        self.len += data.len() as u64;
        Ok(())
    }

    /// Appends a part of another file, so that both have the same place on the disks. Returns for how many bytes this was
    /// possible.
    pub(crate) async fn share(&mut self, from: &Content, range: Range<u64>) -> Result<u64> {
        let copied = self.content.copy(self.len, from, range).await?;
        self.len += copied;
        Ok(copied)
    }

    pub(crate) const fn len(&self) -> u64 {
        self.len
    }

    /// The file, to read it before it is complete.
    pub(crate) fn content(&self) -> Arc<Content> {
        Arc::clone(&self.content)
    }

    /// Removes the file.
    pub(crate) fn remove(mut self) {
        self.is_kept = false;
    }

    /// Makes the file durable and gives it its name, replacing an older file.
    pub(crate) async fn publish(self) -> Result<()> {
        let (dir, name) = (self.dir, self.name.clone());
        self.publish_in(dir, &name).await
    }

    /// The same in another directory, with a name that may depend on the content.
    pub(crate) async fn publish_in(mut self, dir: InodeId, name: &str) -> Result<()> {
        self.content.save().await?;
        let Some(temporary) = &self.temporary else { return Ok(()) };
        let (from, to) = ((self.dir, temporary.as_bytes()), (dir, name.as_bytes()));
        self.store.files.rename(self.store.caller(), from, to, RenameMode::Replace).await?;
        self.temporary = None;
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        let Some(temporary) = self.temporary.take().filter(|_| !self.is_kept) else { return };
        let (files, caller, dir) = (Arc::clone(&self.store.files), self.store.caller(), self.dir);
        self.store.files.runtime().spawn(async move {
            if let Err(error) = if_found(files.unlink(caller, dir, temporary.as_bytes()).await) {
                tracing::debug!(name = temporary, error = %error, "remove an unfinished file");
            }
        });
    }
}
