//! Shows the directories in a private repository with the permissions of that repository. Only its own directory is
//! stored with them, so a copy of a snapshot would be open to everybody.
//!
//! The kernel keeps these attributes no longer than a lease, and asks again before it refuses somebody.

use super::absent::StoredTree;
use crate::request::{Call, Reply, Request};
use hfcache_base::access::is_private;
use hfcache_base::acl::ACCESS;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Caller, Entry};
use hfcache_layout::paths::SNAPSHOTS;

/// Whether a directory leaves it to those above it who may read. Any other one has permissions of its own.
const fn is_open_directory(attr: &Attr) -> bool {
    matches!(attr.kind, FileKind::Directory) && attr.mode & 0o007 == 0o005
}

impl StoredTree {
    /// The private repository of a managed cache that a directory is, or is in.
    fn find_private_repo(&self, state: &dyn MetaView, dir: InodeId) -> Result<Option<InodeId>> {
        // This is asked for the whole mount, so it begins with what a light member knows from the way here.
        let (mut repo, mut hub) = (dir, state.parent(dir)?);
        loop {
            match state.parent(hub)? {
                above if above == hub => return Ok(None),
                above if above == self.options.export.root => break,
                above => (repo, hub) = (hub, above),
            }
        }
        let is_it = is_private(&state.attr(repo)?)
            && self.options.published.is_managed(state, repo)
            && state.lookup(repo, SNAPSHOTS.as_bytes()).is_ok();
        Ok(is_it.then_some(repo))
    }

    /// Reads the last known state. In an outage, a light member does without what it lacks.
    pub(super) async fn find_known(
        &self,
        find: impl Fn(&dyn MetaView) -> Result<Option<InodeId>> + Send + Sync,
    ) -> Result<Option<InodeId>> {
        let (found, is_incomplete) = {
            let state = self.options.meta.read_stale();
            (find(state.as_ref()), state.is_incomplete())
        };
        if !is_incomplete || self.options.files.is_in_outage() {
            return Ok(found.ok().flatten());
        }
        Box::pin(self.options.meta.read_known(|state| Ok(find(state).ok().flatten()))).await
    }

    pub(super) async fn is_in_private_repo(&self, dir: InodeId) -> Result<bool> {
        Ok(self.find_known(|state| self.find_private_repo(state, dir)).await?.is_some())
    }

    /// The repository whose permissions an inode shows instead of its own.
    pub(super) async fn ruling_repo(&self, ino: InodeId) -> Result<Option<InodeId>> {
        let find = |state: &dyn MetaView| {
            if is_open_directory(&state.attr(ino)?) { self.find_private_repo(state, ino) } else { Ok(None) }
        };
        self.find_known(find).await
    }

    pub(super) async fn show_readers(&self, caller: Caller, entry: &mut Entry) -> Result<()> {
        if is_open_directory(&entry.attr)
            && let Some(ino) = self.ruling_repo(entry.attr.ino).await?
            && let Reply::Attr(repo) =
                self.inner.serve(Request { caller, pid: 0, ino, call: Call::Getattr }).await?
        {
            let attr = &mut entry.attr;
            (attr.uid, attr.gid, attr.mode) = (repo.attr.uid, repo.attr.gid, repo.attr.mode & 0o777);
            entry.attr_ttl = entry.attr_ttl.min(repo.attr_ttl);
        }
        Ok(())
    }

    /// Answers a request for the access control list of an inode, or for the names of its attributes.
    pub(super) async fn serve_access_list(&self, request: Request) -> Result<Reply> {
        let Some(repo) = self.ruling_repo(request.ino).await? else { return self.inner.serve(request).await };
        let Request { caller, pid, ino, call } = request;
        let ask = |ino| self.inner.serve(Request { caller, pid, ino, call: call.clone() });
        let of_repo = match ask(repo).await? {
            Reply::Names(names) => names,
            list => return Ok(list),
        };
        let Reply::Names(mut names) = ask(ino).await? else { return Err(Kind::Internal.into()) };
        names.retain(|name| name != ACCESS);
        names.extend(of_repo.into_iter().filter(|name| name == ACCESS));
        Ok(Reply::Names(names))
    }
}
