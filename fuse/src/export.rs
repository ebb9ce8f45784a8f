//! How a mount shows the tree: only a part of it, with mapped user and group ids, or with fewer permissions.
//! A layer around any [`FileSystem`], left out if a mount needs none of this. It rewrites each request,
//! checks it if the kernel can't, and rewrites the reply.
//!
//! ```text
//! ids         maps user and group ids in both directions, also in ACLs; squashing
//! rights      permission checks for callers whose identity differs from what the kernel sees
//! rate_limit  rate limits for users and groups
//! ```
//!
//! The kernel checks permissions by the attributes it gets and the caller's local identity. For squashed
//! callers that would be wrong, so each operation is checked here first. With [`Squash::All`] this is
//! everybody, and the kernel must not check at all ([`Export::kernel_checks`]); with [`Squash::Root`] it is
//! only root, whom the kernel allows everything.

mod ids;
mod rate_limit;
mod rights;

use crate::request::{Answer, Call, FileSystem, Opened, Reply, Request};
use hfcache_base::limits::OPERATION_TIMEOUT;
use hfcache_base::meta::{FileKind, XattrSpace};
use hfcache_base::seam::{LocalFile, Meta, MetaView};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Caller, Entry, FrontCache, Row};
pub use ids::{IdMap, Ids, Squash};
pub use rate_limit::RateLimiter;
pub use rights::Credentials;
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Debug)]
pub struct ExportOptions {
    /// The directory to use as root of the mount.
    pub root: InodeId,
    pub ids: Ids,
}

impl ExportOptions {
    /// Whether the tree is shown unchanged.
    pub fn is_plain(&self) -> bool {
        self.root == InodeId::ROOT && self.ids.is_plain()
    }
}

#[derive(Clone)]
pub struct Export {
    inner: Arc<dyn FileSystem>,
    meta: Arc<dyn Meta>,
    root: Root,
    ids: Arc<Ids>,
}

impl Export {
    /// `inner` must use the namespace of `meta`.
    pub fn new(options: ExportOptions, inner: Arc<dyn FileSystem>, meta: Arc<dyn Meta>) -> Arc<Self> {
        let ExportOptions { root, ids } = options;
        Arc::new(Self { inner, meta, root: Root(root), ids: Arc::new(ids) })
    }

    /// Whether the kernel should check permissions (`default_permissions`).
    pub fn kernel_checks(options: &ExportOptions) -> bool {
        options.ids.squash != Squash::All
    }
}

/// The directory that the mount shows as its root. The kernel knows it by the root's number.
#[derive(Clone, Copy)]
struct Root(InodeId);

impl Root {
    /// The inode behind the kernel's inode number.
    fn ino(self, shown: InodeId) -> InodeId {
        if shown == InodeId::ROOT { self.0 } else { shown }
    }

    /// The kernel's inode number.
    fn shown(self, ino: InodeId) -> InodeId {
        if ino == self.0 { InodeId::ROOT } else { ino }
    }
}

impl FileSystem for Export {
    fn mounted(&self, cache: Arc<dyn FrontCache>) {
        self.inner.mounted(Arc::new(ShownCache { cache, root: self.root }));
    }

    fn serve(&self, request: Request) -> Answer {
        let export = self.clone();
        Box::pin(async move { export.serve_shown(request).await })
    }

    fn answered(&self, request: u64) {
        self.inner.answered(request);
    }

    fn delayed(&self, dir: InodeId) {
        self.inner.delayed(self.root.ino(dir));
    }

    fn unmounted(&self) {
        self.inner.unmounted();
    }
}

impl Export {
    async fn serve_shown(&self, mut request: Request) -> Result<Reply> {
        self.translate(&mut request)?;
        let squashed = self.ids.is_squashed(request.caller.uid);
        let who = self.ids.identity(request.caller.uid, request.caller.gid);
        request.caller = Caller { uid: who.uid, gid: who.gid, ..request.caller };
        let names = request.call.returns_names();
        let mut may_cache_names = true;
        if squashed || names && self.ids.squashes() {
            let check = |view: &dyn MetaView| {
                let checked = if squashed { rights::check(view, who, &request)? } else { None };
                Ok((checked, !names || self.is_searchable(view, request.ino)))
            };
            let checked = match self.meta.read_now(|view, _| check(view)) {
                Some(checked) => checked?,
                None => self.read_for(&request, check).await?,
            };
            may_cache_names = checked.1;
            if let Some(call) = checked.0 {
                request.call = call;
            }
        }
        let dir = request.ino;
        let caller = request.caller;
        let opens = if let Call::Create { flags, .. } = request.call { Some(flags) } else { None };
        let acl = matches!(&request.call, Call::Getxattr { name, .. } if is_acl(name));
        let reply = self.inner.serve(request).await?;
        if let (Reply::Created(entry, opened), Some(flags), true) = (&reply, opens, squashed) {
            self.check_opened(who, caller, entry, opened, flags).await?;
        }
        self.shown(reply, dir, may_cache_names, acl)
    }

    /// Reads the state from which a request will be answered. An outage may begin while it waits.
    async fn read_for<T>(&self, request: &Request, read: impl Fn(&dyn MetaView) -> Result<T>) -> Result<T> {
        // A light member with a slow replica needs several round trips for one attempt.
        let gets_replies = || self.meta.status().replica_has_quorum;
        let mut seconds = 0;
        while seconds < OPERATION_TIMEOUT.as_secs() {
            if self.inner.is_served_in_outage(request) {
                return self.meta.read_known(&read).await;
            }
            let attempt = if gets_replies() { 10 } else { 1 };
            match self.meta.read(Duration::from_secs(attempt), &read).await {
                Err(e) if e.kind() == Kind::Fenced && attempt > 1 => {}
                Err(e) if matches!(e.kind(), Kind::Unavailable | Kind::TimedOut) => {}
                other => return other,
            }
            seconds += if gets_replies() { 1 } else { attempt };
        }
        Err(Kind::Unavailable.into())
    }

    /// Replaces what is local to this mount by what it means in the cluster.
    fn translate(&self, request: &mut Request) -> Result<()> {
        request.ino = self.root.ino(request.ino);
        match &mut request.call {
            // Nobody gets above the root of the mount.
            Call::Lookup { name } if name == b".." && request.ino == self.root.0 => *name = b".".to_vec(),
            Call::Rename { new_parent, .. } => *new_parent = self.root.ino(*new_parent),
            Call::Setattr { set, .. } => {
                set.uid = set.uid.map(|uid| self.ids.users.stored(uid, self.ids.anon.uid));
                set.gid = set.gid.map(|gid| self.ids.groups.stored(gid, self.ids.anon.gid));
            }
            // The kernel assumes that squashed root may keep set-id bits.
            Call::Write { flags, cached, .. } => {
                flags.kill_set_id |= !*cached && self.ids.is_squashed(request.caller.uid);
            }
            Call::Getxattr { name, .. } | Call::Removexattr { name } => self.check_xattr(name)?,
            Call::Setxattr { name, value, .. } => {
                self.check_xattr(name)?;
                if is_acl(name) {
                    *value = self.ids.stored_acl(value)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Refuses the attributes of ACLs if everybody is squashed.
    fn check_xattr(&self, name: &[u8]) -> Result<(), Kind> {
        let hidden = XattrSpace::of(name)?.is_acl() && self.ids.squash == Squash::All;
        if hidden { Err(Kind::NotSupported) } else { Ok(()) }
    }

    /// Whether the kernel may cache names in a directory. It uses them without asking, even for callers who
    /// may not search the directory.
    fn is_searchable(&self, view: &dyn MetaView, dir: InodeId) -> bool {
        // A kernel that checks no permissions would not notice that the directory is delegated to another
        // node.
        self.ids.squash != Squash::All
            && view.attr(dir).is_ok_and(|attr| rights::may(&attr, self.ids.anon, rights::SEARCH))
    }

    /// Checks the rights to a file that CREATE has opened. If the file existed, its own mode decides.
    async fn check_opened(
        &self,
        who: Credentials,
        caller: Caller,
        entry: &Entry,
        opened: &Opened,
        flags: u32,
    ) -> Result<()> {
        // A file that belongs to the caller was created by this call, or its owner could have opened it
        // anyway.
        if entry.attr.uid == who.uid || rights::may(&entry.attr, who, rights::wanted(flags)) {
            return Ok(());
        }
        let call = Call::Release { handle: opened.handle, flocked: false };
        let _closed = self.inner.serve(Request { caller, pid: 0, ino: entry.attr.ino, call }).await;
        Err(Kind::AccessDenied.into())
    }

    /// Replaces what is in a reply by what this mount shows.
    fn shown(&self, mut reply: Reply, dir: InodeId, may_cache_names: bool, acl: bool) -> Result<Reply> {
        match &mut reply {
            Reply::Entry(entry) | Reply::Attr(entry) | Reply::Created(entry, _) => {
                self.show(entry, may_cache_names);
            }
            Reply::Rows(rows) => {
                rows.iter_mut().for_each(|row| self.show_row(row, dir, may_cache_names));
            }
            Reply::Value(value) if acl => *value = self.ids.shown_acl(value)?,
            Reply::Names(names) => names.retain(|name| self.check_xattr(name).is_ok()),
            _ => {}
        }
        Ok(reply)
    }

    fn show(&self, entry: &mut Entry, may_cache_name: bool) {
        entry.attr.ino = self.root.shown(entry.attr.ino);
        entry.attr.uid = self.ids.users.shown(entry.attr.uid, self.ids.anon.uid);
        entry.attr.gid = self.ids.groups.shown(entry.attr.gid, self.ids.anon.gid);
        // The kernel enforces this bit even if it leaves all other checks to us, and it would compare the
        // owner with the caller's local id.
        if self.ids.squash == Squash::All && entry.attr.kind == FileKind::Directory {
            entry.attr.mode &= !rights::STICKY;
        }
        if !may_cache_name {
            entry.name_ttl = Duration::ZERO;
        }
    }

    fn show_row(&self, row: &mut Row, dir: InodeId, may_cache_name: bool) {
        // Nothing above the root of the mount is visible.
        let above = dir == self.root.0 && row.name == b"..";
        row.ino = if above { InodeId::ROOT } else { self.root.shown(row.ino) };
        if let Some(entry) = &mut row.entry {
            self.show(entry, may_cache_name);
        }
    }
}

fn is_acl(name: &[u8]) -> bool {
    XattrSpace::of(name).is_ok_and(XattrSpace::is_acl)
}

/// Translates inode numbers in notifications.
struct ShownCache {
    cache: Arc<dyn FrontCache>,
    root: Root,
}

impl ShownCache {
    fn notify(&self, ino: InodeId, notify: impl FnOnce(&dyn FrontCache, InodeId)) {
        // The real root is hidden if the mount has another directory as root.
        if ino != InodeId::ROOT || self.root.0 == InodeId::ROOT {
            notify(self.cache.as_ref(), self.root.shown(ino));
        }
    }
}

impl FrontCache for ShownCache {
    fn attr_changed(&self, ino: InodeId) {
        self.notify(ino, |cache, ino| cache.attr_changed(ino));
    }

    fn data_changed(&self, ino: InodeId) {
        self.notify(ino, |cache, ino| cache.data_changed(ino));
    }

    fn page_changed(&self, ino: InodeId, offset: u64) {
        self.notify(ino, |cache, ino| cache.page_changed(ino, offset));
    }

    fn grown(&self, ino: InodeId, from: u64, size: u64) {
        self.notify(ino, |cache, ino| cache.grown(ino, from, size));
    }

    fn name_gone(&self, dir: InodeId, name: &[u8]) {
        self.notify(dir, |cache, dir| cache.name_gone(dir, name));
    }

    fn expire_name(&self, dir: InodeId, name: &[u8]) {
        self.notify(dir, |cache, dir| cache.expire_name(dir, name));
    }

    fn keeps_names(&self) -> bool {
        self.cache.keeps_names()
    }

    fn is_coherent_with_direct_writes(&self) -> bool {
        self.cache.is_coherent_with_direct_writes()
    }

    fn can_share(&self) -> bool {
        self.cache.can_share()
    }

    fn share(&self, copy: &dyn LocalFile) -> Option<u32> {
        self.cache.share(copy)
    }

    fn unshare(&self, number: u32) {
        self.cache.unshare(number);
    }
}
