//! Which repositories a listing has. None names a private one to somebody who may not read it. The top of a view
//! only has those with files, because `hf cache ls` and llama.cpp fail at the first that they cannot open.
//!
//! Lookups find the others, too: the kernel shares their results between all users.

use super::ViewsOptions;
use super::absent::StoredTree;
use crate::request::{Call, Reply, Request};
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_base::access::{READ, SEARCH, User, is_private, may};
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::lists::Face;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Caller, Row};
use hfcache_layout::paths::{LOCKS, SNAPSHOTS};
use hfcache_layout::{HUB, RepoId};
use std::future::ready;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// A light member may have to ask another node about each repository.
const CONCURRENT_CHECKS: usize = 16;
/// Most links from an old name to a repository.
const LINKS_MAX: usize = 8;

/// Decides which repositories and snapshots a user is shown.
#[derive(Clone)]
pub(super) struct RepoFilter {
    pub(super) tree: Arc<StoredTree>,
    pub(super) options: Arc<ViewsOptions>,
}

impl RepoFilter {
    /// A page of any listing outside of the views. Only the last one is empty.
    pub(super) async fn list_for_caller(&self, request: Request) -> Result<Reply> {
        let Request { caller, pid, ino, mut call } = request;
        let viewer = self.options.viewer(Face::Hub, caller, pid);
        loop {
            let rows = self.tree.shown_rows(caller, viewer, ino, call.clone()).await?;
            let (Some(last), Call::Readdir { cookie, .. }) = (rows.last(), &mut call) else {
                return Ok(Reply::Rows(rows));
            };
            *cookie = last.cookie;
            let known = self.without_secrets(caller, pid, ino, rows).await?;
            if !known.is_empty() {
                return Ok(Reply::Rows(known));
            }
        }
    }

    /// Leaves out the repositories that the caller may not read, if `dir` is the cache or has its locks.
    pub(super) async fn without_secrets(
        &self,
        caller: Caller,
        thread: u32,
        dir: InodeId,
        rows: Vec<Row>,
    ) -> Result<Vec<Row>> {
        let names_repo = |row: &Row| RepoId::from_directory(&row.name).is_some();
        if caller.uid == 0 || !rows.iter().any(names_repo) {
            return Ok(rows);
        }
        let Some(hub) = self.tree.find(caller, InodeId::ROOT, HUB.as_bytes()).await? else { return Ok(rows) };
        let hub = hub.attr.ino;
        if dir != hub
            && self.tree.find(caller, hub, LOCKS.as_bytes()).await?.is_none_or(|locks| locks.attr.ino != dir)
        {
            return Ok(rows);
        }
        let user = &OnceCell::new();
        let checked = stream::iter(rows).map(|row| async move {
            if !names_repo(&row) {
                return Ok(Some(row));
            }
            match self.may_know(caller, thread, user, hub, dir, &row.name).await {
                Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale | Kind::Uncached) => Ok(None),
                may_know => may_know.map(|may_know| may_know.then_some(row)),
            }
        });
        checked.buffered(CONCURRENT_CHECKS).try_filter_map(|row| ready(Ok(row))).try_collect().await
    }

    /// A link or a lock that has outlasted its repository may name a private one, so only its owner sees it.
    async fn may_know(
        &self,
        caller: Caller,
        thread: u32,
        user: &OnceCell<User>,
        hub: InodeId,
        dir: InodeId,
        name: &[u8],
    ) -> Result<bool> {
        let entry = self.tree.entry(caller, dir, Call::Lookup { name: name.to_vec() }).await?.attr;
        if entry.uid == caller.uid {
            return Ok(true);
        }
        let is_repo = dir == hub && entry.kind == FileKind::Directory;
        let repo = if is_repo { Some(entry) } else { self.repo_dir(caller, hub, name).await? };
        // What leads out of the cache has no readers here.
        let Some(repo) = repo else { return Ok(true) };
        if is_private(&repo) {
            user.get_or_init(|| self.user_of_thread(caller, thread)).await;
        }
        self.may_enter(caller, user, &repo).await
    }

    async fn user_of_thread(&self, caller: Caller, thread: u32) -> User {
        let groups_of_thread = self.options.groups_of_thread;
        let of_thread = self.options.files.runtime().spawn_blocking(move || groups_of_thread(thread));
        let mut user = self.options.with_groups(caller, thread).await;
        user.gids.extend(of_thread.await.unwrap_or_default());
        user
    }

    /// Keeps the rows of `hub` that are repositories with files which the caller may read.
    pub(super) async fn usable_repos(
        &self,
        caller: Caller,
        owner: u32,
        hub: InodeId,
        rows: Vec<Row>,
    ) -> Result<Vec<Row>> {
        let user = &OnceCell::new();
        let checked = stream::iter(rows).map(|row| async move {
            let is_listed = self.is_listed(caller, user, owner, hub, &row.name).await;
            is_listed.map(|is_listed| is_listed.then_some(row))
        });
        checked.buffered(CONCURRENT_CHECKS).try_filter_map(|row| ready(Ok(row))).try_collect().await
    }

    /// The same for one name. `user` keeps the groups of the caller.
    pub(super) async fn is_listed(
        &self,
        caller: Caller,
        user: &OnceCell<User>,
        owner: u32,
        hub: InodeId,
        name: &[u8],
    ) -> Result<bool> {
        match self.is_usable(caller, user, owner, hub, name).await {
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale | Kind::Uncached) => Ok(false),
            is_usable => is_usable,
        }
    }

    async fn is_usable(
        &self,
        caller: Caller,
        user: &OnceCell<User>,
        owner: u32,
        hub: InodeId,
        name: &[u8],
    ) -> Result<bool> {
        if name.starts_with(b".") {
            return Ok(matches!(name, b"." | b".."));
        }
        let Some(repo) = self.repo_dir(caller, hub, name).await? else { return Ok(false) };
        Ok(self.may_enter(caller, user, &repo).await?
            && self.tree.find(caller, repo.ino, SNAPSHOTS.as_bytes()).await?.is_some()
            && self.shows(owner, name, None).await?)
    }

    /// Whether a view has the snapshot of a commit, or without a commit, any snapshot of the repository.
    pub(super) async fn shows(&self, owner: u32, repo: &[u8], commit: Option<&[u8]>) -> Result<bool> {
        let ids = &self.options.export.ids;
        if ids.is_squashed(owner) {
            return Ok(true);
        }
        let Some(uid) = ids.users.to_cluster(owner) else { return Ok(true) };
        let commit = commit.map(String::from_utf8_lossy);
        self.options.published.is_shown(&String::from_utf8_lossy(repo), commit.as_deref(), uid).await
    }

    pub(super) async fn may_enter(&self, caller: Caller, user: &OnceCell<User>, repo: &Attr) -> Result<bool> {
        if may(None, repo, None, READ | SEARCH) {
            return Ok(true);
        }
        let user = user.get_or_init(|| self.options.with_groups(caller, 0)).await;
        Ok(may(Some(user), repo, self.tree.acl(caller, repo.ino).await?.as_ref(), READ | SEARCH))
    }

    /// Follows the links of other spellings and old names.
    async fn repo_dir(&self, caller: Caller, hub: InodeId, name: &[u8]) -> Result<Option<Attr>> {
        let mut attr = self.tree.entry(caller, hub, Call::Lookup { name: name.to_vec() }).await?.attr;
        for _ in 0..LINKS_MAX {
            if attr.kind == FileKind::Symlink
                && let Reply::Value(target) = self.tree.ask(caller, attr.ino, Call::Readlink).await?
                && !target.contains(&b'/')
            {
                attr = self.tree.entry(caller, hub, Call::Lookup { name: target }).await?.attr;
            }
        }
        Ok((attr.kind == FileKind::Directory).then_some(attr))
    }
}
