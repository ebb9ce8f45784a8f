//! Looks up and lists files and directories with the permissions of a user.

use super::node_files::NodeFiles;
use hfcache_base::access::{READ, SEARCH, User, depends_on_acl, may};
use hfcache_base::acl::{ACCESS, Acl};
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::meta::Attr;
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_layout::paths::FILES_MAX;

/// Turns the error for a missing file or directory into `None`.
pub fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(e) if matches!(e.kind(), Kind::NotFound | Kind::NotDirectory | Kind::Stale) => Ok(None),
        Err(e) => Err(e),
    }
}

pub(super) async fn require(files: &NodeFiles, user: Option<&User>, attr: &Attr, want: u32) -> Result<()> {
    let acl = if depends_on_acl(user, attr) {
        files.xattr(attr.ino, ACCESS).await?.map(|value| Acl::parse(&value)).transpose()?.flatten()
    } else {
        None
    };
    if may(user, attr, acl.as_ref(), want) { Ok(()) } else { Err(Kind::AccessDenied.into()) }
}

/// Lists a directory with attributes.
pub(super) async fn list(files: &NodeFiles, user: Option<&User>, dir: &Attr) -> Result<Vec<(Vec<u8>, Attr)>> {
    require(files, user, dir, READ | SEARCH).await?;
    let mut found = Vec::new();
    let mut cookie = 0;
    loop {
        let page = files.readdir(dir.ino, cookie, READDIR_PAGE).await?;
        let Some(last) = page.last() else { return Ok(found) };
        if found.len() > FILES_MAX {
            return Err(Kind::TooLarge.into());
        }
        cookie = last.cookie;
        found.extend(page.into_iter().filter_map(|row| Some((row.name, row.entry?.attr))));
    }
}

/// A directory and all above it. Empty if it is gone.
pub(crate) fn ancestors(view: &dyn MetaView, mut dir: InodeId) -> Result<Vec<InodeId>> {
    let mut found = Vec::new();
    while let Some(parent) = if_found(view.parent(dir))? {
        found.push(dir);
        if parent == dir {
            break;
        }
        dir = parent;
    }
    Ok(found)
}

pub(crate) fn is_named(view: &dyn MetaView, dir: InodeId, name: &str, ino: InodeId) -> Result<bool> {
    Ok(if_found(view.lookup(dir, name.as_bytes()))?.is_some_and(|found| found.ino == ino))
}
