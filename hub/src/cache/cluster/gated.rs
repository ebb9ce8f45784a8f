//! Repositories that the other Hub shows to some users only. Their permissions here are the same: an access control list names
//! these users, so that the mount and the endpoint of every node enforce it, also while the other Hub cannot be asked.

use super::entries::{if_found, list};
use super::manage::AT_ONCE;
use super::store::Store;
use crate::access::User;
use crate::http::describe::is_private;
use crate::http::refusal::Refusal;
use crate::layout::repo_id::RepoId;
use futures::future::try_join_all;
use hfcache_base::acl::{ACCESS, Acl, DEFAULT, Tag};
use hfcache_base::meta::{Attr, FileKind, Share};
use hfcache_base::{Kind, Result};
use hyper::StatusCode;

/// Attribute of the directories whose lists are kept here. Others belong to uploads, or to an administrator.
const MARK: &[u8] = b"trusted.hfcache.gated";
const ALL: u32 = 7;

impl Store {
    /// Whether the other Hub decides who may use the repository in this directory.
    pub(crate) async fn is_gated(&self, dir: &Attr) -> Result<bool> {
        match self.files.xattr(dir.ino, MARK).await {
            Ok(_) => Ok(true),
            Err(e) if e.kind() == Kind::NoData => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Lets a user use a repository to which the other Hub gives them access. The first one creates it.
    pub(crate) async fn admit(&self, repo: &RepoId, uid: u32) -> Result<(), Refusal> {
        let _lock = self.lock(repo).await?;
        let dir = self.repo_dir(repo, &[]).await?;
        let is_open = !is_private(&dir);
        if !self.is_gated(&dir).await? {
            if !is_open {
                // An administrator has decided which group may use it.
                return Ok(());
            }
            if !list(&self.files, self.user.as_ref(), &dir).await?.is_empty() {
                let message = format!(
                    "{repo} was public and is restricted now. Everybody can still use what is in this cluster. To get new \
                     versions for those with access, an administrator must remove it first: hfcache rm {repo}"
                );
                return Err(Refusal::new(StatusCode::FORBIDDEN, message));
            }
            self.files.set_xattr(dir.ino, MARK, b"1").await?;
        }
        if is_open {
            let closed = self.files.set_share(dir.ino, Some(Share { group: Some(0) })).await;
            closed.map_err(|e| match e.kind() {
                Kind::NoSpace => {
                    let message =
                        "the cluster has too many directories with rules for sharing; see `hfcache share ls`";
                    Refusal::new(StatusCode::INSUFFICIENT_STORAGE, message)
                }
                _ => e.into(),
            })?;
        }
        Ok(self.open_to(&dir, uid).await?)
    }

    /// Takes this permission back.
    pub(crate) async fn expel(&self, repo: &RepoId, uid: u32) -> Result<()> {
        let _lock = self.lock(repo).await?;
        match self.find(&self.hub().await?, &repo.directory()).await? {
            // Nobody gets past it.
            Some(dir) if self.is_gated(&dir).await? => self.change_acl(&dir, ACCESS, uid, None).await,
            _ => Ok(()),
        }
    }

    /// Adds a user to the lists of a directory and of everything in it. What is created meanwhile inherits the entry.
    async fn open_to(&self, top: &Attr, uid: u32) -> Result<()> {
        if uid == User::SUPERUSER.uid || self.acl(top, ACCESS).await?.permissions(Tag::User(uid)).is_some() {
            return Ok(());
        }
        let mut todo = vec![top.clone()];
        while let Some(dir) = todo.pop() {
            self.change_acl(&dir, DEFAULT, uid, Some(ALL)).await?;
            let rows = list(&self.files, self.user.as_ref(), &dir).await?;
            let entries = rows.into_iter().filter_map(|row| Some(row.entry?.attr));
            let entries: Vec<Attr> = entries.filter(|attr| attr.kind != FileKind::Symlink).collect();
            for some in entries.chunks(AT_ONCE) {
                try_join_all(some.iter().map(|entry| self.change_acl(entry, ACCESS, uid, Some(ALL)))).await?;
            }
            todo.extend(entries.into_iter().filter(|attr| attr.kind == FileKind::Directory));
        }
        // Last, so that an interrupted change is repeated.
        self.change_acl(top, ACCESS, uid, Some(ALL)).await
    }

    async fn acl(&self, inode: &Attr, name: &[u8]) -> Result<Acl> {
        let found = match self.files.xattr(inode.ino, name).await {
            Ok(value) => Acl::parse(&value)?,
            Err(e) if matches!(e.kind(), Kind::NoData | Kind::Stale) => None,
            Err(e) => return Err(e),
        };
        Ok(found.unwrap_or_else(|| Acl::of_mode(inode.mode)))
    }

    async fn change_acl(&self, inode: &Attr, name: &[u8], uid: u32, permissions: Option<u32>) -> Result<()> {
        let list = self.acl(inode, name).await?.with_user(uid, permissions).to_bytes();
        if_found(self.files.set_xattr(inode.ino, name, &list).await).map(drop)
    }
}
