//! Finds out what a file of the mount is, by its inode.

use super::prepared::{self, Prepared};
use super::programs::Found;
use crate::cache::cluster::entries::is_named;
use crate::cache::cluster::index::repo_view::name_of;
use crate::cache::cluster::mirror::named::{NamedFile, named_in};
use hfcache_base::meta::Attr;
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::managed::is_managed;
use hfcache_layout::mirror::IMPORTED;
use hfcache_layout::paths::{BLOBS, DAMAGED, FOLDERS, HUB, MANAGED, SHARED_BLOBS, SNAPSHOTS, TREES};
use hfcache_layout::repo_id::RepoId;

/// A file with content of a repository.
pub(super) struct RepoContent {
    pub(super) attr: Attr,
    pub(super) repo: RepoId,
    pub(super) dir: InodeId,
    /// Whether it has a name in `blobs`, which tells its hash.
    pub(super) is_blob: bool,
}

/// A file below `imported`.
pub(super) struct MirroredFile {
    pub(super) attr: Attr,
    pub(super) named: Option<NamedFile>,
}

pub(super) enum Place {
    /// Most files, such as branches, and all unless the cache is managed.
    Other,
    /// The list of a commit, in this directory.
    List(InodeId),
    Content(RepoContent),
    Prepared(Prepared),
    Mirrored(MirroredFile),
    /// The file may be content of any repository.
    Unknown,
}

/// The repository in a directory. It is slow to find the name of a directory, but quick to confirm it.
fn repo_in(
    view: &dyn MetaView,
    hub: InodeId,
    dir: InodeId,
    known: &Found<InodeId, RepoId>,
) -> Result<Option<RepoId>> {
    let last = known.lock().get(&dir).cloned();
    if let Some(id) = last
        && is_named(view, hub, &id.directory(), dir)?
    {
        return Ok(Some(id));
    }
    let id = RepoId::from_directory(name_of(view, dir)?.as_bytes());
    if let Some(id) = &id {
        known.lock().insert(dir, id.clone());
    }
    Ok(id)
}

pub(super) fn place_of(
    view: &dyn MetaView,
    root: InodeId,
    file: InodeId,
    known: &Found<InodeId, RepoId>,
) -> Result<Place> {
    let hub = view.lookup(root, HUB.as_bytes())?;
    if !is_managed(hub.uid, hub.mode, view.lookup(hub.ino, MANAGED.as_bytes())?.uid) {
        return Ok(Place::Other);
    }
    let dir = view.directory_of(file)?;
    let (mut part, mut top) = (None, dir);
    for depth in 0.. {
        match view.parent(top)? {
            parent if parent == hub.ino => break,
            parent if parent == root && is_named(view, root, IMPORTED, top)? => {
                let attr = view.attr(file)?;
                return Ok(Place::Mirrored(MirroredFile { named: named_in(view, dir, &attr)?, attr }));
            }
            parent if parent == root => {
                return Ok(prepared::in_directory(view, root, top, dir, depth)?
                    .map_or(Place::Other, Place::Prepared));
            }
            parent if parent == top => return Ok(Place::Other),
            parent => (part, top) = (Some(top), parent),
        }
    }
    for name in [BLOBS, FOLDERS, SNAPSHOTS, DAMAGED] {
        if let Some(part) = part
            && is_named(view, top, name, part)?
        {
            let Some(repo) = repo_in(view, hub.ino, top, known)? else { return Ok(Place::Unknown) };
            let attr = view.attr(file)?;
            let is_blob = name == BLOBS || name == FOLDERS && attr.nlink > 1;
            return Ok(Place::Content(RepoContent { attr, repo, dir: top, is_blob }));
        }
    }
    if part == Some(dir) && is_named(view, top, TREES, dir)? {
        return Ok(Place::List(dir));
    }
    // A client of root may have put blobs there, for any repository.
    Ok(if is_named(view, hub.ino, SHARED_BLOBS, top)? { Place::Unknown } else { Place::Other })
}
