//! Changes whole repositories: their names, and who may use them.

use super::store::{DIRECTORY_MODE, Store};
use crate::cache::io::CacheIo;
use futures::TryFutureExt;
use hfcache_base::meta::{Attr, FileKind, RenameMode, SetAttr, Share};
use hfcache_base::{Kind, Result};
use hfcache_layout::paths::REMOVED_PREFIX;
use hfcache_layout::repo_id::RepoId;

const STICKY: u32 = 0o1000;

/// The directories of repositories.
#[derive(Clone, Copy)]
pub struct RepoDirectories<'a> {
    store: &'a Store,
}

impl Store {
    pub const fn directories(&self) -> RepoDirectories<'_> {
        RepoDirectories { store: self }
    }
}

impl RepoDirectories<'_> {
    /// Gives a staged repository its name. Fails with [`Kind::Exists`] if that is taken.
    pub async fn publish_repo(self, staged: &str, repo: &RepoId) -> Result<()> {
        let name = repo.directory();
        if self.store.read_link(&name).await?.is_some() {
            // The old name of a repository that has moved may be used again.
            self.store.remove(&name).await?;
        }
        let (hub, dir) = self.store.find_to_change(staged).await?.ok_or(Kind::NotFound)?;
        let from = (hub.ino, staged.as_bytes());
        self.store
            .files
            .rename(self.store.caller(), from, (hub.ino, name.as_bytes()), RenameMode::NoReplace)
            .await?;
        self.store.files.fsync_names(dir.ino).await
    }

    /// Renames a repository, and leaves a link at its old name. Fails with [`Kind::Exists`] if the new name
    /// is taken.
    pub async fn move_repo(self, from: &RepoId, to: &RepoId) -> Result<()> {
        let old = from.directory();
        let new = to.directory();
        let (hub, _) = self.require_removal(&old).await?;
        if self.store.read_link(&new).await?.as_ref() == Some(&old) {
            // It gets an old name back.
            self.store.remove(&new).await?;
        }
        let source = (hub.ino, old.as_bytes());
        let target = (hub.ino, new.as_bytes());
        self.store.files.rename(self.store.caller(), source, target, RenameMode::NoReplace).await?;
        self.store.symlink(&old, &new).await?;
        self.store.make_dir(&to.locks_path()).await
    }

    /// Removes a repository. Nobody finds a part of it: it loses its name first.
    pub async fn remove_repo(self, repo: &RepoId) -> Result<()> {
        let (_, dir) = self.require_removal(&repo.directory()).await?;
        let removed = format!("{REMOVED_PREFIX}{:x}", dir.ino.0);
        self.store.rename(&repo.directory(), &removed).await?;
        self.store.remove_all(&removed).await
    }

    /// The directories of the cache and of a repository, if this user may remove that and everything in it.
    async fn require_removal(self, name: &str) -> Result<(Attr, Attr)> {
        let (hub, dir) = self.store.find_to_change(name).await?.ok_or(Kind::NotFound)?;
        self.store.require_write(&dir).await?;
        let owns =
            |attr: &Attr| self.store.user.as_ref().is_some_and(|user| user.uid == 0 || user.uid == attr.uid);
        if hub.mode & STICKY != 0 && !owns(&hub) && !owns(&dir) {
            return Err(Kind::AccessDenied.into());
        }
        Ok((hub, dir))
    }

    /// Lets only this group use a directory and everything in it, or all users. In a managed cache, they can
    /// only read.
    pub async fn share(self, dir: &Attr, share: Share) -> Result<()> {
        self.store.require_write(dir).await?;
        let set = |attr: &Attr, mode, gid| {
            let set = SetAttr { mode: Some(mode), gid, ..SetAttr::default() };
            self.store.files.set_attr(attr.ino, set).map_ok(drop)
        };
        if self.store.policy().await?.users_write() {
            self.store.files.set_share(dir.ino, Some(share)).await?;
            return self
                .store
                .change_below(dir, |attr| set(&attr, share.mode(attr.kind, attr.mode), share.group))
                .await;
        }
        // The directory itself decides who gets to what is in it.
        set(dir, if share.group.is_some() { 0o750 } else { DIRECTORY_MODE }, share.group).await?;
        self.make_readable(dir).await
    }

    /// Lets whoever gets into a directory of a managed cache read everything in it.
    pub async fn make_readable(self, dir: &Attr) -> Result<()> {
        let readable = |attr: &Attr| attr.mode | if attr.kind == FileKind::Directory { 0o555 } else { 0o444 };
        let open = |attr: Attr| async move {
            if readable(&attr) != attr.mode {
                self.store
                    .files
                    .set_attr(attr.ino, SetAttr { mode: Some(readable(&attr)), ..SetAttr::default() })
                    .await?;
            }
            Ok(())
        };
        self.store.change_below(dir, open).await
    }
}
