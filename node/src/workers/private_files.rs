//! Removes what users have written beside models that are gone, however they went.

use super::upkeep::Caretaker;
use super::{Next, Worker};
use crate::running::RunningNode;
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::meta::{Attr, DirEntry, FileKind};
use hfcache_base::seam::views::{ASSETS, PRIVATE, is_gone, snapshot_of};
use hfcache_base::{InodeId, Result};
use hfcache_files::{Caller, Files};
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Most changes for one user in one round, so that the others get their turn.
const REMOVALS_MAX: usize = 2_000;

pub struct RemovePrivateFiles {
    pub node: Arc<RunningNode>,
    pub caretaker: Arc<Caretaker>,
}

impl Worker for RemovePrivateFiles {
    const NAME: &str = "remove-private-files";

    async fn step(&mut self) -> Result<Next> {
        let node = &self.node;
        if let Some(files) = node.mount.files()
            && let Some(assets) = self.directory(node.shown_root()?, ASSETS)
            && self.caretaker.is_me().await
        {
            let mut cookie = 0;
            while let Some(users) = self.next_page(assets.ino, &mut cookie).await? {
                for dir in users.iter().filter_map(|user| self.directory(user.attr.ino, PRIVATE)) {
                    match self.clean(&files.uncached(), &dir).await {
                        Err(e) if e.kind().is_transient() => return Err(e),
                        // Another node may have been faster.
                        Err(error) => tracing::debug!(uid = dir.uid, %error, "remove files beside a model"),
                        Ok(()) => {}
                    }
                }
            }
        }
        Ok(Next::Every(CHECK_INTERVAL))
    }
}

/// They look at the last known state, which recalls no directory from a node that works in it.
impl RemovePrivateFiles {
    fn directory(&self, parent: InodeId, name: &str) -> Option<Attr> {
        let found = self.node.meta.read_stale().lookup(parent, name.as_bytes());
        found.ok().filter(|attr| attr.kind == FileKind::Directory)
    }

    async fn next_page(&self, dir: InodeId, cookie: &mut u64) -> Result<Option<Vec<DirEntry>>> {
        tokio::task::yield_now().await;
        let page = self.node.meta.read_stale().readdir(dir, *cookie, READDIR_PAGE)?;
        let Some(last) = page.last() else { return Ok(None) };
        *cookie = last.cookie;
        Ok(Some(page))
    }

    async fn clean(&self, files: &Arc<Files>, dir: &Attr) -> Result<()> {
        let mut cookie = 0;
        let mut budget = REMOVALS_MAX;
        while let Some(page) = self.next_page(dir.ino, &mut cookie).await? {
            for entry in page {
                let Some(snapshot) = snapshot_of(&entry.name) else { continue };
                let seems_gone = is_gone(self.node.meta.read_stale().attr(snapshot));
                if seems_gone && is_gone(files.attr(snapshot).await.map(|entry| entry.attr)) {
                    self.remove(files, dir, entry, &mut budget).await?;
                }
            }
        }
        Ok(())
    }

    /// Only empties directories of the owner of `top`, who could do that, too.
    async fn remove(
        &self,
        files: &Arc<Files>,
        top: &Attr,
        entry: DirEntry,
        budget: &mut usize,
    ) -> Result<()> {
        let caller = Caller { uid: top.uid, gid: top.gid, ..Caller::default() };
        let mut path = vec![(top.ino, entry)];
        while let Some((parent, entry)) = path.pop().filter(|_| *budget > 0) {
            *budget -= 1;
            let Attr { ino, kind, uid, .. } = entry.attr;
            if kind != FileKind::Directory {
                files.unlink(caller, parent, &entry.name).await?;
                continue;
            }
            let child = self.node.meta.read_stale().readdir(ino, 0, 1)?.pop();
            match child.filter(|_| uid == top.uid) {
                Some(child) => path.extend([(parent, entry), (ino, child)]),
                None => files.rmdir(caller, parent, &entry.name).await?,
            }
        }
        Ok(())
    }
}
