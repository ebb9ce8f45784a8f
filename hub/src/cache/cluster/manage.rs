//! Changes whole repositories: who changes them, their names, and who may use them.

use super::content::Content;
use super::entries::{if_found, list, require};
use super::store::Store;
use crate::access::WRITE;
use crate::layout::repo_id::{RepoId, split_path};
use crate::layout::tree::Tree;
use futures::future::try_join_all;
use hfcache_base::meta::{Attr, FileKind, NewNode, RenameMode, SetAttr, Share};
use hfcache_base::{Error, Kind, Result};

/// Names that are changed at the same time.
pub(super) const AT_ONCE: usize = 32;
/// Where clients keep their locks, too.
const LOCKS: &str = ".locks";
const STICKY: u32 = 0o1000;

impl Store {
    /// Opens a file for writing. Creates it if it does not exist.
    async fn open(&self, dir: &Attr, name: &str) -> Result<Content> {
        let name = name.as_bytes();
        if if_found(self.files.lookup(dir.ino, name).await)?.is_none() {
            self.require_write(dir).await?;
        }
        let (attr, file) = self.files.create(self.caller(), dir.ino, name, 0o644, false).await?;
        let content = Content::new(&self.files, file);
        require(&self.files, self.user.as_ref(), &attr, WRITE).await?;
        Ok(content)
    }

    /// Waits until nobody else changes the branches of this repository, on any node. Lasts until the result is dropped.
    pub(crate) async fn lock(&self, repo: &RepoId) -> Result<Content> {
        self.take_lock(repo, "commit.lock").await
    }

    /// The same for a blob that is being downloaded. Clients that download through the mount use this lock, too.
    pub(crate) async fn lock_blob(&self, repo: &RepoId, etag: &str) -> Result<Content> {
        self.take_lock(repo, &format!("{etag}.lock")).await
    }

    async fn take_lock(&self, repo: &RepoId, name: &str) -> Result<Content> {
        let dir = self.dir(&[LOCKS, &repo.directory()]).await?;
        let file = self.open(&dir, name).await?;
        file.lock().await?;
        Ok(file)
    }

    /// Makes a branch or tag refer to a commit and releases the lock. Both happen even if the client goes away meanwhile, so that
    /// whoever gets the lock next finds the result.
    pub(crate) async fn finish_ref(
        &self,
        lock: Content,
        repo: &RepoId,
        name: &str,
        commit: &str,
    ) -> Result<()> {
        let (store, repo) = (self.clone(), repo.clone());
        let (name, commit) = (name.to_owned(), commit.to_owned());
        let moving = tokio::spawn(async move {
            let moved = store.set_ref(&repo, &name, &commit).await;
            drop(lock);
            moved
        });
        moving.await.unwrap_or_else(|e| Err(Error::new(Kind::Canceled, "move a branch").with_source(e)))
    }

    /// Creates the directory of a repository. Fails with [`Kind::Exists`] if there is one.
    pub(crate) async fn create_repo(&self, repo: &RepoId) -> Result<Attr> {
        let (hub, name) = (self.hub().await?, repo.directory());
        self.require_write(&hub).await?;
        if let Some(old) = if_found(self.files.lookup(hub.ino, name.as_bytes()).await)?
            && old.attr.kind == FileKind::Symlink
        {
            // The old name of a repository that has moved may be used again.
            self.remove(&hub, &name).await?;
        }
        let made =
            self.files.make(self.caller(), hub.ino, name.as_bytes(), NewNode::Directory, 0o755).await?;
        Ok(made.attr)
    }

    /// Renames a repository, and leaves a link at its old name. Fails with [`Kind::Exists`] if the new name is taken.
    pub(crate) async fn move_repo(&self, from: &RepoId, to: &RepoId) -> Result<()> {
        let (hub, old, new) = (self.hub().await?, from.directory(), to.directory());
        self.require_removal(&hub, &old).await?;
        let names = ((hub.ino, old.as_bytes()), (hub.ino, new.as_bytes()));
        self.files.rename(self.caller(), names.0, names.1, RenameMode::NoReplace).await?;
        let link = NewNode::Symlink(new.into_bytes());
        self.files.make(self.caller(), hub.ino, old.as_bytes(), link, 0o777).await.map(drop)
    }

    /// Removes a repository. Nobody finds a part of it: it loses its name first.
    pub(crate) async fn remove_repo(&self, repo: &RepoId) -> Result<()> {
        let (hub, name) = (self.hub().await?, repo.directory());
        let dir = self.require_removal(&hub, &name).await?;
        let removed = format!("{REMOVED}{:x}", dir.ino.0);
        let names = ((hub.ino, name.as_bytes()), (hub.ino, removed.as_bytes()));
        self.files.rename(self.caller(), names.0, names.1, RenameMode::Replace).await?;
        self.remove_all(&hub, removed.as_bytes()).await
    }

    /// The directory of a repository, if this user may remove it and everything in it.
    async fn require_removal(&self, hub: &Attr, name: &str) -> Result<Attr> {
        self.require_write(hub).await?;
        let dir = self.files.lookup(hub.ino, name.as_bytes()).await?.attr;
        self.require_write(&dir).await?;
        let owns = |attr: &Attr| self.user.as_ref().is_some_and(|user| user.uid == 0 || user.uid == attr.uid);
        if hub.mode & STICKY != 0 && !owns(hub) && !owns(&dir) {
            return Err(Kind::AccessDenied.into());
        }
        Ok(dir)
    }

    /// Stores blobs, whose hashes the caller has checked, unless the repository has them.
    pub(crate) async fn put_blobs(&self, repo: &RepoId, blobs: &[(String, Vec<u8>)]) -> Result<()> {
        try_join_all(blobs.iter().map(|(etag, content)| self.put_blob(repo, etag, content))).await.map(drop)
    }

    /// Stores the list of files of a commit and the links to their content, which must be there. No branch refers to it yet.
    pub(crate) async fn put_commit(&self, repo: &RepoId, commit: &str, tree: &Tree) -> Result<()> {
        self.repo_dir(repo, &["snapshots", commit]).await?;
        for some in tree.files.chunks(AT_ONCE) {
            try_join_all(some.iter().map(|file| self.link(repo, commit, &file.path, file.etag()))).await?;
        }
        self.put_tree(repo, commit, tree).await
    }

    /// Removes a branch or tag, and directories that only it needed.
    pub(crate) async fn remove_ref(&self, repo: &RepoId, name: &str) -> Result<()> {
        let mut names = split_path(name).ok_or(Kind::Invalid)?;
        let Some(last) = names.pop() else { return Err(Kind::Invalid.into()) };
        let dir = self.repo_dir(repo, &[&["refs"], names.as_slice()].concat()).await?;
        self.remove(&dir, last).await?;
        while let Some(last) = names.pop() {
            let dir = self.repo_dir(repo, &[&["refs"], names.as_slice()].concat()).await?;
            match if_found(self.files.rmdir(self.caller(), dir.ino, last.as_bytes()).await) {
                Err(e) if e.kind() == Kind::NotEmpty => break,
                removed => drop(removed?),
            }
        }
        Ok(())
    }

    /// Removes a directory with everything in it.
    pub(crate) async fn remove_all(&self, parent: &Attr, name: &[u8]) -> Result<()> {
        let Some(top) = if_found(self.files.lookup(parent.ino, name).await)? else { return Ok(()) };
        let mut dirs = vec![(parent.ino, name.to_vec(), top.attr)];
        let mut listed = 0;
        while let Some((_, _, dir)) = dirs.get(listed).cloned() {
            listed += 1;
            self.require_write(&dir).await?;
            let mut files = Vec::new();
            for row in list(&self.files, self.user.as_ref(), &dir).await? {
                match row.entry {
                    Some(entry) if row.kind == FileKind::Directory => {
                        dirs.push((dir.ino, row.name, entry.attr))
                    }
                    _ => files.push(row.name),
                }
            }
            for some in files.chunks(AT_ONCE) {
                let removals = some
                    .iter()
                    .map(async |name| if_found(self.files.unlink(self.caller(), dir.ino, name).await));
                try_join_all(removals).await?;
            }
        }
        for (parent, name, _) in dirs.iter().rev() {
            if_found(self.files.rmdir(self.caller(), *parent, name).await)?;
        }
        Ok(())
    }

    /// Lets only this group use a directory and everything in it, or all users.
    pub(crate) async fn share(&self, dir: &Attr, share: Share) -> Result<()> {
        self.require_write(dir).await?;
        self.files.set_share(dir.ino, Some(share)).await?;
        let mut todo = vec![dir.clone()];
        while let Some(dir) = todo.pop() {
            let rows = list(&self.files, self.user.as_ref(), &dir).await?;
            let entries = rows.into_iter().filter_map(|row| Some(row.entry?.attr));
            let entries: Vec<Attr> = entries.filter(|attr| attr.kind != FileKind::Symlink).collect();
            for some in entries.chunks(AT_ONCE) {
                let changes = some.iter().map(async |attr| {
                    let (mode, gid) = (share.mode(attr.kind, attr.mode), share.gid(attr.gid));
                    let set = SetAttr { mode: Some(mode), gid: Some(gid), ..SetAttr::default() };
                    if_found(self.files.set_attr(attr.ino, set).await)
                });
                try_join_all(changes).await?;
            }
            todo.extend(entries.into_iter().filter(|attr| attr.kind == FileKind::Directory));
        }
        Ok(())
    }

    /// The directory of the cache.
    pub(crate) async fn hub(&self) -> Result<Attr> {
        self.dir(&[""; 0]).await
    }
}

/// Repositories get such a name before they are removed.
pub(crate) const REMOVED: &str = ".removed-";
