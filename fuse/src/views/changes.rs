//! Creates, renames and removes names in a view. No call that is passed on names a published directory.

use super::lookup::check_length;
use super::nodes::{NOBODY, Node};
use super::rules::{self, Addition};
use super::{UserViews, is_in_view};
use crate::request::{Call, Reply};
use hfcache_base::limits::NAME_MAX;
use hfcache_base::meta::{FileKind, NewNode, RenameMode};
use hfcache_base::seam::views::Listed;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Caller, Entry};
use std::sync::Arc;
use std::time::Duration;

impl UserViews {
    pub(super) async fn change(&self, caller: Caller, dir: &Node, call: Call) -> Result<Reply> {
        if caller.uid != dir.owner {
            return Err(Kind::AccessDenied.into());
        }
        // A client that has asked another endpoint would link the files of another commit there.
        if let Call::Make { name, .. } = &call
            && !dir.path.is_empty()
            && self.is_locked_out(caller, 0, dir, name).await?
        {
            return Err(Kind::AccessDenied.into());
        }
        // What is published may have appeared since the kernel's lookup.
        let if_published = match &call {
            Call::Create { name, .. } => Some((name, Kind::Stale)),
            Call::Make { name, .. } | Call::Link { name, .. } => Some((name, Kind::Exists)),
            Call::Unlink { name } | Call::Rmdir { name } | Call::Rename { name, .. } => {
                Some((name, Kind::AccessDenied))
            }
            _ => None,
        };
        if let Some((name, error)) = if_published
            && self.published(caller, dir, name).await?.is_some()
        {
            return Err(error.into());
        }
        if let Call::Make { name, node: NewNode::Directory, .. } = &call {
            check_length(&dir.path_of(name))?;
        }
        if if_published.map_or(dir.stores_all(), |(name, _)| dir.stores(name)) {
            self.change_private(caller, dir, call).await
        } else {
            self.change_scratch(caller, dir, call).await
        }
    }

    async fn change_private(&self, caller: Caller, dir: &Node, mut call: Call) -> Result<Reply> {
        // At once, because Python tries to store compiled modules while it loads a model.
        if self.options.files.is_in_outage() {
            return Err(Kind::ReadOnly.into());
        }
        let mut created = Vec::new();
        match &mut call {
            Call::Link { target, .. } if is_in_view(*target) => return Err(Kind::CrossDevice.into()),
            Call::Create { name, .. } | Call::Link { name, .. } => {
                self.require_unlisted(dir, name, &NewNode::File).await?;
                created.clone_from(name);
            }
            Call::Make { name, node, .. } => {
                self.require_unlisted(dir, name, node).await?;
                created.clone_from(name);
            }
            Call::Rename { name, new_parent, new_name, .. } => {
                let to = self.destination((dir, name), (*new_parent, new_name))?;
                if self.published(caller, &to, new_name).await?.is_some() {
                    return Err(Kind::AccessDenied.into());
                }
                self.require_unlisted(&to, new_name, &NewNode::File).await?;
                *new_parent = self.private.make_dir(caller, &to).await?;
            }
            _ => {}
        }
        let stored = self.private.make_dir(caller, dir).await?;
        let reply = match call {
            Call::Create { name, mode, flags } => {
                self.create_private(caller, stored, name, mode, flags).await?
            }
            call => self.tree.ask(caller, stored, call).await?,
        };
        Ok(match reply {
            Reply::Entry(entry) => Reply::Entry(self.as_private(caller, dir, &created, entry).await?),
            Reply::Created(entry, opened) => {
                Reply::Created(self.as_private(caller, dir, &created, entry).await?, opened)
            }
            reply => reply,
        })
    }

    /// Creates a private file. Another rank may just have created it; the kernel checks no permissions then,
    /// so it must be the caller's.
    async fn create_private(
        &self,
        caller: Caller,
        dir: InodeId,
        name: Vec<u8>,
        mode: u32,
        flags: u32,
    ) -> Result<Reply> {
        let exclusive = flags | libc::O_EXCL as u32;
        match self.tree.ask(caller, dir, Call::Create { name: name.clone(), mode, flags: exclusive }).await {
            Err(e) if e.kind() == Kind::Exists && flags != exclusive => {}
            created => return created,
        }
        let found = self.tree.find(caller, dir, &name).await?;
        let own = found.filter(|found| found.attr.kind == FileKind::File && found.attr.uid == caller.uid);
        let entry = Entry { attr_ttl: Duration::ZERO, ..own.ok_or(Kind::Stale)? };
        match self.tree.ask(caller, entry.attr.ino, Call::Open { flags }).await? {
            Reply::Opened(opened) => Ok(Reply::Created(entry, opened)),
            _ => Err(Kind::Internal.into()),
        }
    }

    /// Refuses the names of published files that nobody has fetched yet: clients would take what they find.
    async fn require_unlisted(&self, dir: &Node, name: &[u8], node: &NewNode) -> Result<()> {
        if dir.snapshot.is_none() {
            return Ok(());
        }
        let path = dir.path_of(name);
        let path: Vec<_> = path.iter().map(|name| String::from_utf8_lossy(name)).collect();
        let [repo, _, commit, below @ ..] = path.as_slice() else { return Err(Kind::Internal.into()) };
        match (self.options.published.listed(repo, commit, &below.join("/")).await?, node) {
            (Listed::Nothing, _) | (Listed::Directory, NewNode::Directory) => Ok(()),
            // A client has found the blob of another commit.
            (Listed::File(right), NewNode::Symlink(target)) if right == *target => Ok(()),
            _ => Err(Kind::AccessDenied.into()),
        }
    }

    /// The directory to which something is renamed. With [`Kind::CrossDevice`], programs copy instead.
    fn destination(
        &self,
        (from, name): (&Node, &[u8]),
        (id, new_name): (InodeId, &[u8]),
    ) -> Result<Arc<Node>> {
        let to = if is_in_view(id) { Some(self.node(id)?) } else { None };
        // In `.by-name`, all users have the same number for a directory.
        let to = to.map(|to| {
            if to.owner == NOBODY && to.backing == from.backing { Arc::new(from.clone()) } else { to }
        });
        to.filter(|to| to.view() == from.view() && to.snapshot.is_some() == from.snapshot.is_some())
            .filter(|to| to.stores(new_name) == from.stores(name))
            .ok_or_else(|| Kind::CrossDevice.into())
    }

    async fn change_scratch(&self, caller: Caller, dir: &Node, call: Call) -> Result<Reply> {
        match call {
            Call::Make { name, node, mode } => {
                let (kind, target) = match node {
                    NewNode::File => (FileKind::File, Vec::new()),
                    NewNode::Directory => (FileKind::Directory, Vec::new()),
                    NewNode::Symlink(target) => (FileKind::Symlink, target),
                    NewNode::Special(kind, _) => (kind, Vec::new()),
                };
                self.require_allowed(caller, dir, &name, kind).await?;
                Ok(Reply::Entry(self.scratch.lock().make(caller, dir, &name, kind, mode, target)?))
            }
            Call::Create { name, mode, flags } => {
                let is_temporary =
                    rules::addition(&dir.path_of(&name), FileKind::File) == Addition::Temporary;
                if !is_temporary || !rules::creates_temporary(flags) {
                    self.require_allowed(caller, dir, &name, FileKind::File).await?;
                }
                Ok(self.scratch.lock().create(caller, dir, &name, mode)?)
            }
            Call::Unlink { name } | Call::Rmdir { name } => {
                self.scratch.lock().unlink(dir, &name)?;
                Ok(Reply::Done)
            }
            Call::Rename { mode: RenameMode::Exchange, .. } => Err(Kind::Invalid.into()),
            Call::Rename { name, new_parent, new_name, .. } => {
                let to = self.destination((dir, &name), (new_parent, &new_name))?;
                self.rename_scratch(caller, (dir, &name), (&to, &new_name)).await.map(|()| Reply::Done)
            }
            _ => Err(Kind::NotSupported.into()),
        }
    }

    async fn rename_scratch(
        &self,
        caller: Caller,
        (dir, name): (&Node, &[u8]),
        (to, new_name): (&Node, &[u8]),
    ) -> Result<()> {
        let kind = self.scratch.lock().lookup(dir, name)?.attr.kind;
        if kind == FileKind::Directory {
            return Err(Kind::CrossDevice.into());
        }
        if rules::addition(&to.path_of(new_name), kind) == Addition::Refused {
            return Err(Kind::AccessDenied.into());
        }
        if self.published(caller, to, new_name).await?.is_none() {
            self.require_allowed(caller, to, new_name, kind).await?;
            return Ok(self.scratch.lock().rename((dir, name), (to, new_name))?);
        }
        // The published file stays. The kernel moves a name that is not cacheable, so it asks again.
        if rules::has_refs(&dir.path) && name.strip_suffix(b".tmp") == Some(new_name) {
            // All processes of llama.cpp use this name, and one that cannot rename it runs any cached file.
            return Ok(self.scratch.lock().unlist(dir, name)?);
        }
        Ok(self.scratch.lock().unlink(dir, name)?)
    }

    /// Whether this file begins a download for which the client has waited in vain. It never becomes a blob.
    async fn follows_failure(&self, caller: Caller, path: &[Vec<u8>], blob: &[u8]) -> Result<bool> {
        let (repo, etag) = (String::from_utf8_lossy(&path[0]), String::from_utf8_lossy(blob));
        let uid = self.options.opener(caller, 0).uid;
        Ok(rules::is_download(path) && self.options.published.has_failed(uid, &repo, &etag).await?)
    }

    async fn require_allowed(&self, caller: Caller, dir: &Node, name: &[u8], kind: FileKind) -> Result<()> {
        if name.len() > NAME_MAX {
            return Err(Kind::NameTooLong.into());
        }
        let path = dir.path_of(name);
        let is_allowed = match rules::addition(&path, kind) {
            Addition::Small => true,
            Addition::ForBlob([]) => false,
            Addition::ForBlob(blob) => {
                self.published(caller, dir, blob).await?.is_some()
                    || self.follows_failure(caller, &path, blob).await?
            }
            // A file that only happens to have the name of a temporary one would lose its content.
            Addition::Temporary | Addition::Refused => false,
        };
        if is_allowed { Ok(()) } else { Err(Kind::AccessDenied.into()) }
    }
}
