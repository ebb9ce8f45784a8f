//! Reads and sets who may read a repository. A restricted directory is closed, and its group and access
//! control list name the readers. So the mount and the endpoint of every node enforce the rule, whatever
//! their version, and also while the upstream Hub cannot be asked.
//!
//! All changes need the lock for commits. If one is interrupted, nobody can read who may neither before nor
//! after it, and it can be repeated.

use super::entries::if_found;
use super::store::Store;
use crate::accounts::{AccountCertainty, AccountNames, absent_user, certainty};
use hfcache_base::Result;
use hfcache_base::access::{User, is_private};
use hfcache_base::acl::{ACCESS, Acl, DEFAULT, Tag};
use hfcache_base::meta::{Attr, FileKind, SetAttr, Share};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::readers::{GATE, GATED_UPSTREAM, GateRecord, Readers, RepoGate};
use std::sync::Arc;

const ALL: u32 = 7;

/// The permissions of repositories.
#[derive(Clone, Copy)]
pub struct RepoPermissions<'a> {
    store: &'a Store,
}

impl Store {
    pub const fn permissions(&self) -> RepoPermissions<'_> {
        RepoPermissions { store: self }
    }
}

impl RepoPermissions<'_> {
    pub async fn readers(self, dir: &Attr) -> Result<Readers> {
        let acl = self.store.files.xattr(dir.ino, ACCESS).await?;
        let gate = if is_private(dir) { self.store.files.xattr(dir.ino, GATE).await? } else { None };
        let is_upstream = is_private(dir) && self.is_gated(dir).await?;
        Ok(Readers::of(dir.into(), acl.as_deref(), gate.as_deref(), is_upstream))
    }

    /// The gate of a repository; `None` unless its owners name those who may read it.
    pub async fn gate(self, dir: &Attr) -> Result<Option<RepoGate>> {
        Ok(if let Readers::Gate(gate) = self.readers(dir).await? { Some(gate) } else { None })
    }

    /// Whether the upstream Hub decides who may use the repository in this directory.
    pub async fn is_gated(self, dir: &Attr) -> Result<bool> {
        Ok(self.store.files.xattr(dir.ino, GATED_UPSTREAM).await?.is_some())
    }

    /// Replaces the rule of a repository, and returns when that is durable.
    pub async fn set_readers(self, dir: &Attr, readers: &Readers) -> Result<()> {
        let dir = &self.store.files.attr(dir.ino).await?.attr;
        let old = self.readers(dir).await?;
        // Only root can set the attributes, and the caller has checked who owns a gate.
        let root = self.store.as_root();
        match (readers, &old) {
            (Readers::Gate(gate), _) => root.permissions().set_gate(dir, gate, &old).await?,
            // In this order, the owners of the gate keep their access all the time.
            (Readers::Everybody, Readers::Gate(_)) => {
                root.directories().share(dir, Share { group: None }).await?;
                root.permissions().remove_lists(dir).await?;
            }
            (Readers::Group(gid), Readers::Gate(gate)) => {
                root.permissions().put_gate(dir, gate, Some(*gid)).await?;
                root.directories().share(dir, Share { group: Some(*gid) }).await?;
                root.permissions().remove_lists(dir).await?;
            }
            (Readers::Everybody | Readers::Group(_), _) => {
                self.store.require_write(dir).await?;
                root.permissions().remove_lists(dir).await?;
                let group = if let Readers::Group(gid) = readers { Some(*gid) } else { None };
                self.store.directories().share(dir, Share { group }).await?;
            }
            (Readers::Upstream(users), _) => {
                root.permissions().remove_lists(dir).await?;
                root.files.set_xattr(dir.ino, GATED_UPSTREAM, b"1").await?;
                root.directories().share(dir, Share { group: Some(0) }).await?;
                for uid in users {
                    root.permissions()
                        .open_to(&self.store.files.attr(dir.ino).await?.attr, Tag::User(*uid))
                        .await?;
                }
            }
            (Readers::Custom { mode, gid, acl, .. }, _) => {
                root.permissions().remove_lists(dir).await?;
                let mut list = acl
                    .as_deref()
                    .map(Acl::parse)
                    .transpose()?
                    .flatten()
                    .unwrap_or_else(|| Acl::of_mode(*mode));
                if !self.store.policy().await?.users_write() {
                    list.set_mode(list.mode() & !0o022);
                }
                let closed = SetAttr { mode: Some(0o700), gid: Some(*gid), ..SetAttr::default() };
                self.store.files.set_attr(dir.ino, closed).await?;
                self.store.files.set_xattr(dir.ino, ACCESS, &list.to_bytes()).await?;
            }
        }
        self.store.files.fsync_names(dir.ino).await
    }

    /// Removes the pins of users who may not read a repository, so that they cannot keep its owners from
    /// removing it. What the upstream Hub decides ends no pin, and neither does a doubt about somebody's groups.
    pub async fn unpin_outsiders(self, id: &RepoId, accounts: &Arc<dyn AccountNames>) -> Result<()> {
        let store = self.store.as_root();
        let Some(dir) = store.find(&id.directory()).await? else { return Ok(()) };
        let readers = store.permissions().readers(&dir).await?;
        if matches!(readers, Readers::Upstream(_)) {
            return Ok(());
        }
        let repo = store.repo(id);
        let has_groups = readers.list().is_some_and(|list| !list.groups.is_empty());
        for uid in repo.pins().await?.owners() {
            let is_certain = !has_groups || certainty(accounts, uid).await == AccountCertainty::Current;
            if is_certain && !readers.admit(&absent_user(accounts, uid).await) {
                repo.unpin(None, |pin| pin.owner == Some(uid)).await?;
                store.billing().charge_pins(id, accounts).await?;
            }
        }
        Ok(())
    }

    async fn set_gate(self, dir: &Attr, gate: &RepoGate, old: &Readers) -> Result<()> {
        let is_new = !matches!(old, Readers::Gate(_));
        if is_new {
            self.remove_lists(dir).await?;
        }
        let dir = &self.store.files.attr(dir.ino).await?.attr;
        let is_managed = !self.store.policy().await?.users_write();
        // Nobody has more access than the record says: they lose it before, and get it afterwards.
        let mut listed: Vec<_> = self.acl(dir, ACCESS).await?.entries().iter().map(|(tag, _)| *tag).collect();
        listed.retain(|tag| matches!(tag, Tag::User(_) | Tag::Group(_)));
        let wanted = gate.entries();
        for tag in listed.iter().filter(|tag| !wanted.contains(tag)) {
            self.change_acl(dir, ACCESS, *tag, None, is_managed).await?;
        }
        let had_group = matches!(old, Readers::Gate(_) | Readers::Group(_));
        let other_group = Some(dir.gid).filter(|gid| *gid != gate.group && had_group);
        self.put_gate(dir, gate, other_group).await?;
        // Unless it has ever been in a shared directory, it decides by itself who gets to what is in it.
        let decides_alone = is_managed && self.store.files.xattr(dir.ino, DEFAULT).await?.is_none();
        for tag in wanted.iter().filter(|tag| !listed.contains(tag)) {
            if decides_alone {
                self.change_acl(dir, ACCESS, *tag, Some(ALL), true).await?;
            } else {
                self.open_to(dir, *tag).await?;
            }
        }
        if is_new || other_group.is_some() {
            self.store.directories().share(dir, Share { group: Some(gate.group) }).await?;
        }
        if other_group.is_some() {
            self.put_gate(dir, gate, None).await?;
        }
        Ok(())
    }

    async fn put_gate(self, dir: &Attr, gate: &RepoGate, other_group: Option<u32>) -> Result<()> {
        self.store.put_attribute(dir.ino, GATE, &GateRecord { gate: gate.clone(), other_group }).await
    }

    /// Leaves the decision to the mode and the group of the directory.
    async fn remove_lists(self, dir: &Attr) -> Result<()> {
        let is_upstream = self.is_gated(dir).await?;
        let has_gate = self.store.files.xattr(dir.ino, GATE).await?.is_some();
        if !is_upstream && !has_gate && self.store.policy().await?.users_write() {
            // Its list may be that of the whole shared directory.
            return Ok(());
        }
        if self.store.files.xattr(dir.ino, ACCESS).await?.is_some() {
            let mode = self.store.files.attr(dir.ino).await?.attr.mode;
            self.store.files.set_xattr(dir.ino, ACCESS, &Acl::of_mode(mode).to_bytes()).await?;
        }
        if is_upstream {
            // New files would inherit a list that keeps the new readers out.
            let forget = |inode: Attr| async move {
                match inode.kind {
                    FileKind::Directory => self.store.files.remove_xattr(inode.ino, DEFAULT).await,
                    _ => Ok(()),
                }
            };
            forget(dir.clone()).await?;
            self.store.change_below(dir, forget).await?;
            self.store.files.remove_xattr(dir.ino, GATED_UPSTREAM).await?;
        }
        if has_gate {
            self.store.files.remove_xattr(dir.ino, GATE).await?;
        }
        Ok(())
    }

    /// Lets a user or group into a directory and everything in it, unless its list has them already.
    pub(super) async fn open_to(self, top: &Attr, named: Tag) -> Result<()> {
        if named == Tag::User(User::SUPERUSER.uid)
            || self.acl(top, ACCESS).await?.permissions(named).is_some()
        {
            return Ok(());
        }
        self.add_everywhere(top, named).await
    }

    /// Adds an entry to the lists of a directory and of everything in it. What is created meanwhile inherits it.
    pub async fn add_everywhere(self, top: &Attr, named: Tag) -> Result<()> {
        let is_managed = !self.store.policy().await?.users_write();
        self.change_acl(top, DEFAULT, named, Some(ALL), is_managed).await?;
        self.add_below(top, named).await?;
        // Last, so that an interrupted change is repeated.
        self.change_acl(top, ACCESS, named, Some(ALL), is_managed).await
    }

    pub(super) async fn add_below(self, top: &Attr, named: Tag) -> Result<()> {
        let is_managed = !self.store.policy().await?.users_write();
        let open = |inode: Attr| async move {
            if inode.kind == FileKind::Directory {
                self.change_acl(&inode, DEFAULT, named, Some(ALL), is_managed).await?;
            }
            self.change_acl(&inode, ACCESS, named, Some(ALL), is_managed).await
        };
        self.store.change_below(top, open).await
    }

    async fn acl(self, inode: &Attr, name: &[u8]) -> Result<Acl> {
        let found = if_found(self.store.files.xattr(inode.ino, name).await)?.flatten();
        let found = found.map(|value| Acl::parse(&value)).transpose()?.flatten();
        Ok(found.unwrap_or_else(|| Acl::of_mode(inode.mode)))
    }

    /// Sets or removes one entry of an ACL. In a read-only directory, the mask keeps everybody from writing.
    /// The entries are the same in both kinds of cache.
    pub async fn change_acl(
        self,
        inode: &Attr,
        name: &[u8],
        named: Tag,
        permissions: Option<u32>,
        is_managed: bool,
    ) -> Result<()> {
        let old = self.acl(inode, name).await?;
        let mut list = old.with(named, permissions);
        if is_managed {
            list.set_mode(list.mode() & !0o022);
        }
        if list == old {
            return Ok(());
        }
        if_found(self.store.files.set_xattr(inode.ino, name, &list.to_bytes()).await).map(drop)
    }
}
