//! Finds and lists names in a view. A published name always wins. What the owner has added is for them alone,
//! and its names are never cached, so that others can use the same path. Others only find added directories,
//! and cannot open them.

use super::nodes::{Backing, NOBODY, Node, Numbered};
use super::{UserViews, rules};
use crate::request::Call;
use hfcache_base::limits::READ_LEASE;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::lists::{Face, Viewer};
use hfcache_base::seam::views::CacheView;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Caller, Entry, Row};
use hfcache_layout::HUB;
use std::time::Duration;

/// Most bytes in the path of a directory, which is kept in memory.
const PATH_MAX: usize = 1_024;
/// Most added names in one reply.
const PAGE: usize = 128;

impl UserViews {
    /// The top of a view, if this is the directory of the cache.
    pub(super) async fn top(&self, caller: Caller, dir: InodeId, view: CacheView) -> Result<Option<Entry>> {
        let CacheView { owner, lock } = view;
        let Some(hub) =
            self.tree.find(caller, InodeId::ROOT, HUB.as_bytes()).await?.filter(|hub| hub.attr.ino == dir)
        else {
            return Ok(None);
        };
        let node = Node { owner, lock, path: Vec::new(), backing: Backing::Published(dir), snapshot: None };
        self.numbered(caller, node, hub).await.map(Some)
    }

    pub(super) async fn published(&self, caller: Caller, dir: &Node, name: &[u8]) -> Result<Option<Entry>> {
        let Backing::Published(ino) = dir.backing else { return Ok(None) };
        self.unless_hidden(dir, name, self.tree.find(caller, ino, name).await?).await
    }

    /// Like [`Self::published`], with the names that only a list has.
    async fn shown(&self, caller: Caller, pid: u32, dir: &Node, name: &[u8]) -> Result<Option<Entry>> {
        let Backing::Published(ino) = dir.backing else { return Ok(None) };
        let found = self.tree.find_shown(caller, self.viewer_in(dir, caller, pid), ino, name).await?;
        self.unless_hidden(dir, name, found).await
    }

    fn viewer_in(&self, dir: &Node, caller: Caller, pid: u32) -> Viewer {
        let owner = self.options.export.ids.identity(dir.owner, 0).uid;
        self.options.viewer(Face::View(owner), caller, pid)
    }

    async fn unless_hidden(&self, dir: &Node, name: &[u8], found: Option<Entry>) -> Result<Option<Entry>> {
        let Some(entry) = found.filter(|entry| !rules::is_hidden(&dir.path, entry.attr.kind)) else {
            return Ok(None);
        };
        let is_shown =
            !rules::has_snapshots(&dir.path) || self.repos.shows(dir.owner, &dir.path[0], Some(name)).await?;
        Ok(is_shown.then_some(entry))
    }

    pub(super) async fn lookup(&self, caller: Caller, pid: u32, dir: &Node, name: Vec<u8>) -> Result<Entry> {
        if !dir.path.is_empty() && self.is_locked_out(caller, pid, dir, &name).await? {
            return Err(Kind::NotFound.into());
        }
        if let Some(entry) = self.shown(caller, pid, dir, &name).await? {
            return self.as_published(caller, dir, &name, entry).await;
        }
        if let Backing::Published(snapshots) = dir.backing
            && rules::has_snapshots(&dir.path)
            && let Some(hidden) = self.tree.find(caller, snapshots, &name).await?
            && self.is_offline(pid).await
        {
            return self.as_published(caller, dir, &name, Entry { name_ttl: Duration::ZERO, ..hidden }).await;
        }
        self.add_locked_ref(caller, pid, dir, &name).await?;
        self.added_for(caller, dir, &name).await
    }

    /// Snapshots are hidden so that loaders go on to ask the Hub, which such a thread would not.
    async fn is_offline(&self, pid: u32) -> bool {
        let is_offline = self.options.is_offline;
        self.options.files.runtime().spawn_blocking(move || is_offline(pid)).await.unwrap_or(false)
    }

    async fn as_published(&self, caller: Caller, dir: &Node, name: &[u8], entry: Entry) -> Result<Entry> {
        if !rules::has_own_number(&dir.path, &entry.attr) {
            return Ok(entry);
        }
        self.numbered(caller, dir.published_child(name, entry.attr.ino), entry).await
    }

    /// What the owner has added, as far as the caller may see it.
    pub(super) async fn added_for(&self, caller: Caller, dir: &Node, name: &[u8]) -> Result<Entry> {
        let added = self.added(caller, dir, name).await;
        if caller.uid == dir.owner {
            return added;
        }
        // After a failed lookup, the kernel drops the name for everybody. It may be the owner's working
        // directory, which would then have no path any more.
        added.ok().filter(|entry| entry.attr.kind == FileKind::Directory).ok_or_else(|| Kind::NotFound.into())
    }

    async fn added(&self, caller: Caller, dir: &Node, name: &[u8]) -> Result<Entry> {
        if !dir.stores(name) {
            return Ok(self.scratch.lock().lookup(dir, name)?);
        }
        let entry = self.private.entry(Caller { uid: dir.owner, ..caller }, dir, name).await?;
        self.as_private(caller, dir, name, entry).await
    }

    /// How the view shows what the owner has added, and the cluster stores.
    pub(super) async fn as_private(
        &self,
        caller: Caller,
        dir: &Node,
        name: &[u8],
        entry: Entry,
    ) -> Result<Entry> {
        let entry = Entry { name_ttl: Duration::ZERO, ..entry };
        if entry.attr.kind != FileKind::Directory {
            return Ok(entry);
        }
        let node = Node { path: dir.path_of(name), backing: Backing::Private(entry.attr.ino), ..*dir };
        self.numbered(caller, node, entry).await
    }

    pub(super) async fn numbered(&self, caller: Caller, node: Node, mut entry: Entry) -> Result<Entry> {
        check_length(&node.path)?;
        self.show(caller, &node, &mut entry.attr).await?;
        let Numbered { id, is_new, forgotten } = self.nodes.lock().number(caller.uid, node);
        if let Some(notifications) = self.notifications.get() {
            notifications.forgotten(&forgotten);
        }
        self.renumber(&mut entry, id);
        if is_new {
            // Until now, no invalidation was repeated for this number.
            entry.attr_ttl = Duration::ZERO;
        }
        Ok(entry)
    }

    /// Gives an entry its number in a view, and limits its lifetime. Not even an immutable directory has
    /// lasting attributes there: its owner can add to it, and its number may be forgotten.
    pub(super) fn renumber(&self, entry: &mut Entry, id: InodeId) {
        entry.attr.ino = id;
        if entry.attr_ttl > READ_LEASE {
            let lease = self.options.meta.read_local().map(|(_, until)| until);
            entry.attr_ttl = lease.unwrap_or_default().since(self.options.clock.now()).min(READ_LEASE);
        }
    }

    /// Makes the kernel let the owner of the view write to what they may read. Nobody may read more.
    pub(super) async fn show(&self, caller: Caller, node: &Node, attr: &mut Attr) -> Result<()> {
        let Backing::Published(ino) = node.backing else { return Ok(()) };
        if node.owner == NOBODY {
            if self.is_saved_dataset(caller, node).await? {
                attr.mode |= (attr.mode & 0o444) >> 1;
            }
            attr.nlink = attr.nlink.min(1);
            // Storing a file changes no name here, and `tar` fails if a directory changes while it reads it.
            if attr.kind == FileKind::Directory
                && let Some(snapshot) = node.snapshot
                && let Ok(Some(all)) = self.tree.find(caller, snapshot, b"..").await
            {
                (attr.size, attr.mtime, attr.ctime) = (0, all.attr.mtime, all.attr.mtime);
            }
            return Ok(());
        }
        let public = if attr.kind == FileKind::Directory { 0o555 } else { 0o444 };
        if attr.mode & public == public && self.tree.acl(caller, ino).await?.is_none() {
            // Not by the mode, which copies of the directory would get.
            attr.uid = node.owner;
            attr.mode |= 0o200;
        } else {
            // Only the kernel knows the groups of a process.
            attr.mode |= (attr.mode & 0o444) >> 1;
        }
        if attr.kind == FileKind::Directory {
            // Tells programs that the number of subdirectories is unknown.
            attr.nlink = attr.nlink.min(1);
            // Python only finds a new module if this has changed.
            attr.mtime = attr.mtime.max(self.private.mtime(node).unwrap_or(attr.mtime));
        }
        Ok(())
    }

    /// Merges published and added names by their cookies. `page` asks for the published ones after a cookie.
    pub(super) async fn list(
        &self,
        caller: Caller,
        pid: u32,
        dir: &Node,
        mut cookie: u64,
        page: impl Fn(u64) -> Call,
    ) -> Result<Vec<Row>> {
        loop {
            let mut rows = self.published_rows(caller, pid, dir, page(cookie)).await?;
            let added = self.added_rows(caller, dir, cookie).await?;
            // Beyond the end of one page, names of that side could be missing.
            let last_added = if added.len() >= PAGE || rows.is_empty() { added.last() } else { None };
            let ends = [rows.last(), last_added];
            let Some(end) = ends.into_iter().flatten().map(|row| row.cookie).min() else { return Ok(rows) };
            rows.retain(|row| row.cookie <= end && !rules::is_hidden(&dir.path, row.kind));
            rows = match (dir.path.as_slice(), dir.backing) {
                ([], Backing::Published(hub)) => {
                    self.repos.usable_repos(caller, dir.owner, hub, rows).await?
                }
                ([_], Backing::Published(ino)) => self.repos.without_secrets(caller, pid, ino, rows).await?,
                _ => rows,
            };
            for row in std::mem::take(&mut rows) {
                let is_shown = !rules::has_snapshots(&dir.path)
                    || self.repos.shows(dir.owner, &dir.path[0], Some(&row.name)).await?
                    || self.is_offline(pid).await;
                if is_shown && !self.is_locked_out(caller, pid, dir, &row.name).await? {
                    rows.push(row);
                }
            }
            for row in added.into_iter().filter(|row| row.cookie <= end) {
                if self.shown(caller, pid, dir, &row.name).await?.is_none() {
                    rows.push(row);
                }
            }
            if !rows.is_empty() {
                rows.sort_by_key(|row| row.cookie);
                return Ok(rows);
            }
            cookie = end;
            tokio::task::yield_now().await;
        }
    }

    async fn published_rows(&self, caller: Caller, pid: u32, dir: &Node, page: Call) -> Result<Vec<Row>> {
        let Backing::Published(ino) = dir.backing else { return Ok(Vec::new()) };
        let mut rows = self.tree.shown_rows(caller, self.viewer_in(dir, caller, pid), ino, page).await?;
        for row in &mut rows {
            // These get their numbers when somebody uses them.
            row.entry.take_if(|entry| rules::has_own_number(&dir.path, &entry.attr));
        }
        Ok(rows)
    }

    async fn added_rows(&self, caller: Caller, dir: &Node, cookie: u64) -> Result<Vec<Row>> {
        if caller.uid != dir.owner {
            return Ok(Vec::new());
        }
        let mut rows =
            if dir.stores_any() { self.private.rows(dir, cookie, PAGE).await? } else { Vec::new() };
        if !dir.stores_all() {
            rows.extend(self.scratch.lock().rows(dir, cookie, PAGE));
            rows.sort_by_key(|row| row.cookie);
            rows.truncate(PAGE);
        }
        Ok(rows)
    }
}

pub(super) fn check_length(path: &[Vec<u8>]) -> Result<(), Kind> {
    let length: usize = path.iter().map(|name| name.len() + 1).sum();
    if length > PATH_MAX { Err(Kind::NameTooLong) } else { Ok(()) }
}
