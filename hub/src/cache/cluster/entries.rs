//! Looks up and lists files and directories with the permissions of a user.

use crate::access::{READ, SEARCH, User, depends_on_acl, may};
use crate::cache::cluster::node_files::NodeFiles;
use hfcache_base::acl::{ACCESS, Acl};
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::Row;

/// The directory of the cache, see `hfcache env`.
const HUB: &[u8] = b"hub";
/// Most files or branches to list.
pub(crate) const FILES_MAX: usize = 1_000_000;

/// `None` if there is no such file or directory.
pub(crate) fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(e) if matches!(e.kind(), Kind::NotFound | Kind::NotDirectory | Kind::Stale) => Ok(None),
        Err(e) => Err(e),
    }
}

pub(crate) async fn require(files: &NodeFiles, user: Option<&User>, attr: &Attr, want: u32) -> Result<()> {
    let acl = match depends_on_acl(user, attr) {
        true => match files.xattr(attr.ino, ACCESS).await {
            Ok(value) => Acl::parse(&value)?,
            Err(e) if e.kind() == Kind::NoData => None,
            Err(e) => return Err(e),
        },
        false => None,
    };
    if may(user, attr, acl.as_ref(), want) { Ok(()) } else { Err(Kind::AccessDenied.into()) }
}

/// Looks up a path below a directory. Does not follow links.
pub(crate) async fn walk(
    files: &NodeFiles,
    user: Option<&User>,
    dir: &Attr,
    path: &[impl AsRef<[u8]>],
) -> Result<Attr> {
    let mut at = dir.clone();
    for name in path {
        if at.kind != FileKind::Directory {
            return Err(Kind::NotDirectory.into());
        }
        require(files, user, &at, SEARCH).await?;
        at = files.lookup(at.ino, name.as_ref()).await?.attr;
    }
    Ok(at)
}

/// Lists a directory with attributes.
pub(crate) async fn list(files: &NodeFiles, user: Option<&User>, dir: &Attr) -> Result<Vec<Row>> {
    require(files, user, dir, READ | SEARCH).await?;
    let mut rows: Vec<Row> = Vec::new();
    loop {
        let cookie = rows.last().map_or(0, |row| row.cookie);
        let page = files.readdir(dir.ino, cookie, READDIR_PAGE).await?;
        if page.is_empty() {
            rows.retain(|row| row.entry.is_some());
            return Ok(rows);
        }
        if rows.len() > FILES_MAX {
            return Err(Kind::TooLarge.into());
        }
        rows.extend(page);
    }
}

pub(crate) async fn hub_directory(files: &NodeFiles, root: InodeId, user: Option<&User>) -> Result<Attr> {
    walk(files, user, &files.attr(root).await?.attr, &[HUB]).await
}
