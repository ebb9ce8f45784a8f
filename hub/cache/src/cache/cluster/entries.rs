//! Looks up and lists files and directories with the permissions of a user.

use super::node_files::NodeFiles;
use hfcache_base::access::{READ, SEARCH, User, depends_on_acl, may};
use hfcache_base::acl::{ACCESS, Acl};
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::meta::{Attr, DirName};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_layout::paths::FILES_MAX;
use std::collections::HashMap;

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

/// Lists the saved files of a directory that `is_wanted` accepts. It reads the inodes in the order in which they are
/// stored. In that of the names, each would cost a read of the database once they outgrow its cache.
pub(crate) async fn pick(
    files: &NodeFiles,
    dir: InodeId,
    is_wanted: impl Fn(&str, &Attr) -> bool,
) -> Result<HashMap<String, Attr>> {
    let mut names: Vec<DirName> = Vec::new();
    loop {
        let after = names.last().map_or(0, |last| last.cookie);
        let page = files.view(move |view| view.dir_names(dir, after, READDIR_PAGE)).await?;
        if page.is_empty() {
            break;
        }
        if names.len() > FILES_MAX {
            return Err(Kind::TooLarge.into());
        }
        names.extend(page);
    }
    names.sort_unstable_by_key(|entry| entry.ino);
    let mut picked = HashMap::new();
    for page in names.chunks(READDIR_PAGE) {
        let inodes: Vec<_> = page.iter().map(|entry| entry.ino).collect();
        // No failure ends this early, so that a light member fetches all that it lacks at once.
        let read = move |view: &dyn MetaView| {
            let attrs: Vec<_> = inodes.iter().map(|ino| if_found(view.attr(*ino))).collect();
            attrs.into_iter().collect::<Result<Vec<_>>>()
        };
        for (entry, attr) in page.iter().zip(files.view(read).await?) {
            if let (Ok(name), Some(attr)) = (str::from_utf8(&entry.name), attr)
                && attr.nlink > 0
                && is_wanted(name, &attr)
            {
                picked.insert(name.to_owned(), attr);
            }
        }
    }
    Ok(picked)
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
