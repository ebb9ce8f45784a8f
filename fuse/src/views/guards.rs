//! What the mount refuses beyond permissions. Root in a container is often only the user who has started it.

use super::UserViews;
use crate::request::{Call, Request};
use hfcache_base::acl::ACCESS;
use hfcache_base::seam::MetaView;
use hfcache_base::seam::views::{SHARED_BY_USER, directory_owner};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::Caller;

impl UserViews {
    /// Checks whether a request outside of the views is allowed.
    pub(super) async fn guard(&self, request: &Request) -> Result<()> {
        let Request { caller, ino, call, .. } = request;
        let is_known_content =
            || self.options.published.is_content(self.options.meta.read_stale().as_ref(), *ino);
        let is_refused = match call {
            Call::Make { name, .. } | Call::Create { name, .. } | Call::Link { name, .. } => {
                self.is_name_of_another(*caller, *ino, name).await?
            }
            Call::Rename { new_parent, new_name, .. } => {
                self.is_name_of_another(*caller, *new_parent, new_name).await?
            }
            // Published files have the same inode in all views, so the path that has led here is unknown.
            _ if caller.uid != 0 => false,
            Call::Open { flags } if flags & (libc::O_ACCMODE | libc::O_TRUNC) as u32 != 0 => {
                self.is_content(*ino).await?
            }
            Call::Setattr { set, handle: None } if set.size.is_some() => self.is_content(*ino).await?,
            // Archivers do this to every file, so it must not wait for a replica. The kernel has looked the
            // file up, and this node still knows what it has told it.
            Call::Setattr { set, .. } if set.mode.or(set.uid).or(set.gid).is_some() => is_known_content(),
            Call::Setxattr { name, .. } | Call::Removexattr { name } if name == ACCESS => is_known_content(),
            _ => false,
        };
        if is_refused { Err(Kind::AccessDenied.into()) } else { Ok(()) }
    }

    async fn is_content(&self, ino: InodeId) -> Result<bool> {
        let options = &self.options;
        let look = |state: &dyn MetaView| Ok(options.published.is_content(state, ino));
        if options.files.is_in_outage() {
            look(options.meta.read_stale().as_ref())
        } else {
            Box::pin(options.meta.read_known(look)).await
        }
    }

    /// Whether a name is that of another user's directory. Whoever had it first could keep that user from
    /// working.
    async fn is_name_of_another(&self, caller: Caller, dir: InodeId, name: &[u8]) -> Result<bool> {
        if caller.uid == 0 || directory_owner(name).is_none_or(|owner| owner == caller.uid) {
            return Ok(false);
        }
        for top in SHARED_BY_USER {
            if self
                .tree
                .find(caller, InodeId::ROOT, top.as_bytes())
                .await?
                .is_some_and(|top| top.attr.ino == dir)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The user as whom a call is made. In a view, root acts as its owner.
    pub(super) async fn acting(&self, caller: Caller, id: InodeId, call: &Call) -> Caller {
        if caller.uid != 0 {
            return caller;
        }
        let of_directory = self.node(id).ok().map(|node| node.owner);
        let Some(uid) = of_directory.or_else(|| self.scratch.lock().owner(id)) else { return caller };
        let owner = Caller { uid, ..caller };
        if !matches!(call, Call::Make { .. } | Call::Create { .. }) {
            return owner;
        }
        Caller { gid: self.options.with_groups(owner, 0).await.gids[0], ..owner }
    }
}
