//! Finds what a user has saved in their view. It is stored among their assets, outside of the cache, so it stays
//! whatever becomes of the models.

use super::ViewsOptions;
use super::absent::StoredTree;
use super::nodes::{Backing, Node, Path};
use crate::request::Call;
use hfcache_base::limits::OPERATION_TIMEOUT;
use hfcache_base::meta::{Attr, FileKind, NewNode, Timestamp};
use hfcache_base::seam::MetaView;
use hfcache_base::seam::views::{ASSETS, PRIVATE, private_name, user_directory};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_files::{Caller, Entry, Row};
use std::sync::Arc;
use std::time::Duration;

/// How often a waiting read checks whether an outage has begun.
const OUTAGE_CHECK: Duration = Duration::from_millis(100);
/// The directories of the user, of all their additions, and of those to one snapshot or other place.
const TOP_LEVELS: usize = 3;

/// Where the additions to a directory are, below [`ASSETS`].
fn private_path(dir: &Node) -> Option<Path> {
    let (place, below) = match dir.path.as_slice() {
        [] => (b"top".to_vec(), &[][..]),
        [repo] => ([repo.as_slice(), b".files"].concat(), &[][..]),
        [_, _] => return None,
        [_, _, commit, below @ ..] => (private_name(commit, dir.snapshot?), below),
    };
    let top: [_; TOP_LEVELS] = [user_directory(dir.owner).into_bytes(), PRIVATE.into(), place];
    Some(top.iter().chain(below).cloned().collect())
}

/// The kernel does not check this path, and somebody else may have made its first directory.
fn is_own(attr: &Attr, uid: u32, level: usize) -> bool {
    attr.kind == FileKind::Directory && attr.uid == uid && (level >= TOP_LEVELS || attr.mode & 0o022 == 0)
}

pub(super) struct PrivateFiles {
    pub(super) tree: Arc<StoredTree>,
    pub(super) options: Arc<ViewsOptions>,
}

impl PrivateFiles {
    fn find_dir(&self, state: &dyn MetaView, dir: &Node) -> Result<Attr> {
        if let Backing::Private(ino) = dir.backing {
            return state.attr(ino);
        }
        let path = private_path(dir).ok_or(Kind::NotFound)?;
        let uid = self.options.export.ids.identity(dir.owner, 0).uid;
        let mut at = state.lookup(self.options.export.root, ASSETS.as_bytes())?;
        for (level, name) in path.iter().enumerate() {
            at = Some(state.lookup(at.ino, name)?)
                .filter(|at| is_own(at, uid, level))
                .ok_or(Kind::NotFound)?;
        }
        Ok(at)
    }

    /// Reads the directory with the additions; `None` if something does not exist. In an outage, it reads the
    /// last known state, because loaders look for many optional files.
    async fn read_dir<T>(
        &self,
        dir: &Node,
        read: impl Fn(&dyn MetaView, InodeId) -> Result<T>,
    ) -> Result<Option<T>> {
        let meta = &self.options.meta;
        let read = |state: &dyn MetaView| match self.find_dir(state, dir).and_then(|dir| read(state, dir.ino))
        {
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::NotDirectory | Kind::Uncached) => Ok(None),
            found => found.map(Some),
        };
        if let Some(found) = meta.read_now(|state, _| read(state)) {
            return found;
        }
        let outage = async {
            while !self.options.files.is_in_outage() {
                self.options.clock.sleep(OUTAGE_CHECK).await;
            }
        };
        tokio::select! {
            biased;
            () = outage => read(meta.read_stale().as_ref()),
            found = meta.read(OPERATION_TIMEOUT, &read) => found,
        }
    }

    pub(super) async fn dir(&self, dir: &Node) -> Result<Option<InodeId>> {
        self.read_dir(dir, |_, ino| Ok(ino)).await
    }

    /// When the private files of a directory last changed, if this node knows that without asking.
    pub(super) fn mtime(&self, dir: &Node) -> Option<Timestamp> {
        dir.snapshot?;
        Some(self.options.meta.read_now(|state, _| self.find_dir(state, dir))?.ok()?.mtime)
    }

    pub(super) async fn entry(&self, caller: Caller, dir: &Node, name: &[u8]) -> Result<Entry> {
        let found = self.read_dir(dir, |state, ino| state.lookup(ino, name).map(|_| ino)).await?;
        let ino = found.ok_or(Kind::NotFound)?;
        if self.options.files.is_in_outage() {
            return Err(Error::new(Kind::Unavailable, "a user's files in a view need a majority"));
        }
        self.tree.entry(caller, ino, Call::Lookup { name: name.to_vec() }).await
    }

    pub(super) async fn rows(&self, dir: &Node, cookie: u64, limit: usize) -> Result<Vec<Row>> {
        let found = self.read_dir(dir, |state, ino| state.readdir(ino, cookie, limit)).await?;
        let rows = found.into_iter().flatten().map(|found| Row {
            name: found.name,
            ino: found.attr.ino,
            kind: found.attr.kind,
            cookie: found.cookie,
            entry: None,
        });
        Ok(rows.collect())
    }

    /// The directory with the additions. Creates what is missing, as the caller.
    pub(super) async fn make_dir(&self, caller: Caller, dir: &Node) -> Result<InodeId> {
        if let Some(ino) = self.dir(dir).await? {
            return Ok(ino);
        }
        if let Backing::Private(_) = dir.backing {
            return Err(Kind::NotFound.into());
        }
        // The number of the request is for the one change that the kernel has asked for.
        let caller = Caller { request: 0, umask: 0, ..caller };
        let mut at =
            self.tree.find(caller, InodeId::ROOT, ASSETS.as_bytes()).await?.ok_or(Kind::AccessDenied)?.attr;
        for (level, name) in private_path(dir).ok_or(Kind::Internal)?.into_iter().enumerate() {
            let may_create = level > 0 || at.mode & 0o003 == 0o003;
            if may_create && self.tree.find(caller, at.ino, &name).await?.is_none() {
                let make = Call::Make { name: name.clone(), node: NewNode::Directory, mode: 0o700 };
                match self.tree.ask(caller, at.ino, make).await {
                    Err(e) if e.kind() != Kind::Exists => return Err(e),
                    _ => {}
                }
            }
            let found = self.tree.find(caller, at.ino, &name).await?;
            at = found.filter(|found| is_own(&found.attr, caller.uid, level)).ok_or(Kind::AccessDenied)?.attr;
        }
        Ok(at.ino)
    }
}
