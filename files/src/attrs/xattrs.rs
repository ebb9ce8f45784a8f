//! Extended attributes.

use crate::{Caller, Files};
use hfcache_base::acl::{self, Acl};
use hfcache_base::limits::XATTR_VALUE_MAX;
use hfcache_base::meta::{FileKind, Op, SET_GID, SetAttr, XattrMode, XattrSpace};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};

const PERMISSIONS: u32 = 0o777;

impl Files {
    /// Reads an extended attribute. Fails with [`Kind::NoData`] if there is no such attribute.
    pub async fn xattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>> {
        let read = |view: &dyn MetaView, _| view.xattr(ino, name)?.ok_or(Kind::NoData.into());
        if XattrSpace::of(name)?.is_acl() {
            return self.view_for_load(ino, None, read).await;
        }
        self.env.view_of(ino, None, read).await
    }

    /// The names of all attributes that the caller may see.
    pub async fn xattrs(&self, caller: Caller, ino: InodeId) -> Result<Vec<Vec<u8>>> {
        let mut names = self.env.view_of(ino, None, |view, _| view.xattrs(ino)).await?;
        names.retain(|name| caller.uid == 0 || XattrSpace::of(name) != Ok(XattrSpace::Trusted));
        Ok(names)
    }

    /// Setting an ACL also sets the permission bits; `kill_sgid` then clears the set-group-id bit.
    pub async fn set_xattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
        kill_sgid: bool,
    ) -> Result<()> {
        // The namespace checks this, too, but a value that is too large need not be sent there.
        if value.len() > XATTR_VALUE_MAX {
            return Err(Kind::ValueTooLong.into());
        }
        XattrSpace::of(name)?;
        self.env.writable()?;
        if name == acl::ACCESS && self.has_mode(ino, value, kill_sgid) {
            return Ok(());
        }
        let op = Op::SetXattr { ino, name: name.to_vec(), value: value.to_vec(), mode, kill_sgid };
        self.change_names(0, op).await.map(drop)
    }

    /// Whether an ACL says what the permission bits already do, so that setting it would only change the
    /// ctime. `cp -a` sets one on every file.
    fn has_mode(&self, ino: InodeId, value: &[u8], kill_sgid: bool) -> bool {
        let Some(list) = Acl::parse(value).ok().flatten().filter(Acl::is_mode) else { return false };
        let found = self.env.view_now(|view, _| {
            let attr = view.attr(ino)?;
            let kept = if kill_sgid { attr.mode & !SET_GID } else { attr.mode } & !PERMISSIONS;
            let set = SetAttr { mode: Some(kept | list.mode()), ..SetAttr::default() };
            Ok(attr.kind != FileKind::Symlink && view.has_attr(ino, &set)?)
        });
        found.is_some_and(|has| has.unwrap_or(false))
    }

    pub async fn remove_xattr(&self, ino: InodeId, name: &[u8]) -> Result<()> {
        XattrSpace::of(name)?;
        self.change_names(0, Op::RemoveXattr { ino, name: name.to_vec() }).await.map(drop)
    }
}
