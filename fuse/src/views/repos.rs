//! Which names the top of a view lists. `hf cache ls` and llama.cpp look into each of them, and fail at the
//! first that they may not open. Lookups find the others, too.

use super::ViewsOptions;
use super::absent::StoredTree;
use crate::request::{Call, Reply};
use futures::{StreamExt, TryStreamExt, stream};
use hfcache_base::access::{READ, SEARCH, User, may};
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Caller, Row};
use hfcache_layout::paths::SNAPSHOTS;
use std::future::ready;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// A light member may have to ask another node about each repository.
const CONCURRENT_CHECKS: usize = 16;

/// Decides which repositories and snapshots a user is shown.
#[derive(Clone)]
pub(super) struct RepoFilter {
    pub(super) tree: Arc<StoredTree>,
    pub(super) options: Arc<ViewsOptions>,
}

impl RepoFilter {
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
        let user = user.get_or_init(|| self.options.with_groups(caller)).await;
        Ok(may(Some(user), repo, self.tree.acl(caller, repo.ino).await?.as_ref(), READ | SEARCH))
    }

    /// Follows the link of another spelling.
    async fn repo_dir(&self, caller: Caller, hub: InodeId, name: &[u8]) -> Result<Option<Attr>> {
        let mut attr = self.tree.entry(caller, hub, Call::Lookup { name: name.to_vec() }).await?.attr;
        if attr.kind == FileKind::Symlink
            && let Reply::Value(target) = self.tree.ask(caller, attr.ino, Call::Readlink).await?
            && !target.contains(&b'/')
        {
            attr = self.tree.entry(caller, hub, Call::Lookup { name: target }).await?.attr;
        }
        Ok((attr.kind == FileKind::Directory).then_some(attr))
    }
}
