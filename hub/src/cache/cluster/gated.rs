//! Repositories that the other Hub shows to some users only. Their permissions here are the same: an access
//! control list names these users, so that the mount and the endpoint of every node enforce it, also while
//! the other Hub cannot be asked.

use super::entries::if_found;
use super::store::Store;
use crate::layout::paths::RepoLock;
use crate::layout::repo_id::RepoId;
use hfcache_base::access::{User, is_private};
use hfcache_base::acl::{ACCESS, Acl, DEFAULT, Tag};
use hfcache_base::meta::{Attr, FileKind, Share};
use hfcache_base::{Error, Kind, Result};

/// Attribute of the directories whose lists are kept here. Others belong to uploads, or to an administrator.
const MARK: &[u8] = b"trusted.hfcache.gated";
pub(super) const ALL: u32 = 7;

/// Why a user could not be let into a repository.
pub(crate) enum AdmitError {
    /// The cache has it from a time when everybody could read it.
    WasPublic(RepoId),
    TooManyShares,
    Other(Error),
}

impl From<Error> for AdmitError {
    fn from(error: Error) -> Self {
        Self::Other(error)
    }
}

impl Store {
    /// Whether the other Hub decides who may use the repository in this directory.
    pub(crate) async fn is_gated(&self, dir: &Attr) -> Result<bool> {
        Ok(self.files.xattr(dir.ino, MARK).await?.is_some())
    }

    /// Lets a user use a repository to which the other Hub gives them access. The first one creates it.
    pub(crate) async fn admit(&self, repo: &RepoId, uid: u32) -> Result<(), AdmitError> {
        let _lock = self.repo(repo).lock(RepoLock::Commit).await?;
        let dir = self.ensure_repo(repo).await?;
        let is_open = !is_private(&dir);
        if !self.is_gated(&dir).await? {
            if !is_open {
                // An administrator has decided which group may use it.
                return Ok(());
            }
            if !self.entries(&dir).await?.is_empty() {
                return Err(AdmitError::WasPublic(repo.clone()));
            }
            self.files.set_xattr(dir.ino, MARK, b"1").await?;
        }
        if is_open {
            let closed = self.share(&dir, Share { group: Some(0) }).await;
            closed.map_err(|e| match e.kind() {
                Kind::NoSpace => AdmitError::TooManyShares,
                _ => e.into(),
            })?;
        }
        Ok(self.open_to(&self.dir(&repo.directory()).await?, uid).await?)
    }

    /// Takes this permission back.
    pub(crate) async fn revoke(&self, repo: &RepoId, uid: u32) -> Result<()> {
        let _lock = self.repo(repo).lock(RepoLock::Commit).await?;
        match self.find(&repo.directory()).await? {
            // Nobody gets past it.
            Some(dir) if self.is_gated(&dir).await? => self.change_acl(&dir, ACCESS, uid, None, false).await,
            _ => Ok(()),
        }
    }

    /// Adds a user to the lists of a directory and of everything in it. What is created meanwhile inherits
    /// the entry.
    pub(super) async fn open_to(&self, top: &Attr, uid: u32) -> Result<()> {
        if uid == User::SUPERUSER.uid || self.acl(top, ACCESS).await?.permissions(Tag::User(uid)).is_some() {
            return Ok(());
        }
        let is_managed = !self.policy().await?.users_write();
        let open = |inode: Attr, lists: &'static [&'static [u8]]| async move {
            for name in lists.iter().filter(|name| **name == ACCESS || inode.kind == FileKind::Directory) {
                self.change_acl(&inode, name, uid, Some(ALL), is_managed).await?;
            }
            Ok(())
        };
        open(top.clone(), &[DEFAULT]).await?;
        self.change_below(top, |inode| open(inode, &[DEFAULT, ACCESS])).await?;
        // Last, so that an interrupted change is repeated.
        open(top.clone(), &[ACCESS]).await
    }

    /// The users that the list of a directory names.
    pub(super) async fn listed_users(&self, dir: &Attr) -> Result<Vec<u32>> {
        let user = |(tag, _): &(Tag, u32)| if let Tag::User(uid) = tag { Some(*uid) } else { None };
        Ok(self.acl(dir, ACCESS).await?.entries().iter().filter_map(user).collect())
    }

    async fn acl(&self, inode: &Attr, name: &[u8]) -> Result<Acl> {
        let found = if_found(self.files.xattr(inode.ino, name).await)?.flatten();
        let found = found.map(|value| Acl::parse(&value)).transpose()?.flatten();
        Ok(found.unwrap_or_else(|| Acl::of_mode(inode.mode)))
    }

    /// In a read-only directory, the mask of the list keeps everybody from writing. The entries are the same
    /// in both kinds of cache.
    pub(crate) async fn change_acl(
        &self,
        inode: &Attr,
        name: &[u8],
        uid: u32,
        permissions: Option<u32>,
        is_managed: bool,
    ) -> Result<()> {
        let mut list = self.acl(inode, name).await?.with_user(uid, permissions);
        if is_managed {
            list.set_mode(list.mode() & !0o022);
        }
        if_found(self.files.set_xattr(inode.ino, name, &list.to_bytes()).await).map(drop)
    }
}
