//! Directory operations.

use crate::cache::{Entry, FoundName};
use crate::env::Lease;
use crate::{Caller, Files};
use hfcache_base::limits::{NAME_MAX, READDIR_PAGE};
use hfcache_base::meta::{Attr, FileKind, NewNode, Op, RenameMode, Reply};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};
use std::sync::Arc;

/// A directory entry as listed.
#[derive(Clone, Debug)]
pub struct Row {
    pub name: Vec<u8>,
    pub ino: InodeId,
    pub kind: FileKind,
    /// Where to continue the listing after this entry.
    pub cookie: u64,
    /// The attributes, if they were asked for. Missing for `.` and `..`, and for what another node is working
    /// on.
    pub entry: Option<Entry>,
}

/// Cookies of `.` and `..`.
const DOT: u64 = 1;
const DOT_DOT: u64 = 2;

impl Files {
    pub async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Entry> {
        if name.len() > NAME_MAX {
            return Err(Kind::NameTooLong.into());
        }
        let found = self.view_for_load(parent, Some(name), |view, lease| {
            let (attr, name) = match name {
                b"." => (view.attr(parent)?, None),
                b".." => (view.attr(view.parent(parent)?)?, None),
                name => {
                    let attr = view.lookup(parent, name)?;
                    let name = FoundName::new(view, &attr, parent, name);
                    (attr, Some(name))
                }
            };
            Ok(self.lasting_entry(view, attr, &lease, name))
        });
        Ok(self.after_growth(found.await?).await)
    }

    /// Creates anything but a regular file to be opened at once: see [`Files::create`]. The umask is not
    /// applied to `mode` yet.
    pub async fn make(
        &self,
        caller: Caller,
        parent: InodeId,
        name: &[u8],
        node: NewNode,
        mode: u32,
    ) -> Result<Entry> {
        let Caller { uid, gid, umask, request } = caller;
        let name = name.to_vec();
        let op = Op::Create { parent, name, node, mode, umask, uid, gid, exclusive: true };
        match self.change_names(request, op).await? {
            Reply::Attr(attr) | Reply::Entry { attr, .. } => Ok(self.entry_after(attr)),
            _ => Err(Kind::Internal.into()),
        }
    }

    pub async fn link(
        self: &Arc<Self>,
        caller: Caller,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Entry> {
        let op = Op::Link { ino, parent, name: name.to_vec() };
        let anonymous = self.table.file(ino).filter(|file| file.link.is_unlinked());
        if let Some(file) = &anonymous {
            // Created without a name (O_TMPFILE): save the bytes first, so that whoever finds the name finds
            // them. This may take a while.
            check_names(&op)?;
            self.cache.cache_no_names_in(&[parent]);
            file.save().await?;
        }
        let reply = self.change_names(caller.request, op).await?;
        let attr = self.env.attr_of(reply, ino).await?;
        if let Some(file) = anonymous {
            self.unlinked.named(&file);
        }
        Ok(self.entry_after(attr))
    }

    /// Removes a name of anything but a directory.
    pub async fn unlink(self: &Arc<Self>, caller: Caller, parent: InodeId, name: &[u8]) -> Result<()> {
        let target = self.unlinked.before_removal(parent, name);
        let op = Op::Unlink { parent, name: name.to_vec(), hold: target.is_some() };
        let done = self.change_names(caller.request, op).await;
        self.unlinked.after_removal(target);
        done.map(drop)
    }

    pub async fn rmdir(&self, caller: Caller, parent: InodeId, name: &[u8]) -> Result<()> {
        self.change_names(caller.request, Op::Rmdir { parent, name: name.to_vec() }).await.map(drop)
    }

    pub async fn rename(
        self: &Arc<Self>,
        caller: Caller,
        (parent, name): (InodeId, &[u8]),
        (new_parent, new_name): (InodeId, &[u8]),
        mode: RenameMode,
    ) -> Result<()> {
        let target = match mode {
            RenameMode::Replace => self.unlinked.before_removal(new_parent, new_name),
            RenameMode::NoReplace | RenameMode::Exchange => None,
        };
        let op = Op::Rename {
            parent,
            name: name.to_vec(),
            new_parent,
            new_name: new_name.to_vec(),
            mode,
            hold: target.is_some(),
            uid: caller.uid,
        };
        let done = self.change_names(caller.request, op).await;
        self.unlinked.after_removal(target);
        done.map(drop)
    }

    /// Makes a change that a front end of this node waits for. For `request` see [`Caller::request`].
    pub(crate) async fn change_names(&self, request: u64, op: Op) -> Result<Reply> {
        self.env.writable()?;
        check_names(&op)?;
        if !self.for_cache {
            let _uncached = self.env.uncached_change();
            return self.env.commit_in_log(op).await;
        }
        let own = self.cache.own_change(&op);
        let reply = self.env.commit_for(request, op).await;
        own.finished(&reply);
        reply
    }

    /// Lists up to `limit` entries from a cookie (0: the start), with their attributes if `plus`. Empty at
    /// the end.
    pub async fn readdir(
        &self,
        dir: InodeId,
        cookie: u64,
        limit: usize,
        plus: bool,
        no_atime: bool,
    ) -> Result<Vec<Row>> {
        let listed = self.env.view_of(dir, None, |view, lease| {
            let rows = self.list(view, dir, cookie, limit.clamp(1, READDIR_PAGE), plus, &lease);
            match rows {
                // Removed while open: an empty listing, as on every file system.
                Err(e) if e.kind() == Kind::NotFound => Ok(Vec::new()),
                rows => {
                    if !no_atime && cookie == 0 && rows.is_ok() {
                        self.atimes.was_read(view, dir);
                    }
                    rows
                }
            }
        });
        listed.await
    }

    fn list(
        &self,
        view: &dyn MetaView,
        dir: InodeId,
        cookie: u64,
        limit: usize,
        plus: bool,
        lease: &Lease,
    ) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        let special = |name: &[u8], ino, cookie| Row {
            name: name.to_vec(),
            ino,
            kind: FileKind::Directory,
            cookie,
            entry: None,
        };
        if cookie < DOT {
            rows.push(special(b".", dir, DOT));
        }
        if cookie < DOT_DOT {
            rows.push(special(b"..", view.parent(dir)?, DOT_DOT));
        }
        let after = if cookie <= DOT_DOT { 0 } else { cookie };
        for found in view.readdir(dir, after, limit)? {
            let Attr { ino, kind, .. } = found.attr;
            let mut has_attr = plus;
            if plus && view.is_elsewhere(ino) {
                // A front end with a cache asks for the attributes when it needs them; others need them now.
                has_attr = !self.for_cache && view.attr(ino).is_ok();
            }
            let entry = has_attr.then(|| {
                let name = FoundName::new(view, &found.attr, dir, &found.name);
                self.entry(found.attr, lease, Some(name))
            });
            rows.push(Row { name: found.name, ino, kind, cookie: found.cookie, entry });
        }
        Ok(rows)
    }
}

/// Rejects names that no directory can contain.
fn check_names(op: &Op) -> Result<()> {
    let check = |name: &[u8]| match name {
        _ if name.len() > NAME_MAX => Err(Kind::NameTooLong.into()),
        b"" | b"." | b".." => Err(Kind::Invalid.into()),
        _ if name.contains(&b'/') || name.contains(&0) => Err(Kind::Invalid.into()),
        _ => Ok(()),
    };
    match op {
        Op::Create { name, .. }
        | Op::Link { name, .. }
        | Op::Unlink { name, .. }
        | Op::Rmdir { name, .. } => check(name),
        Op::Rename { name, new_name, .. } => check(name).and_then(|()| check(new_name)),
        _ => Ok(()),
    }
}
