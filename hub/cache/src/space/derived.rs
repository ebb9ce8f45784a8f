//! Finds and deletes prepared datasets and compiled kernels. `hfcache_layout::rules::derived` recognises them.

use super::SpaceHost;
use super::upstream::ask_upstream;
use crate::access::prepared::Prepared;
use crate::cache::cluster::entries::{ancestors, if_found, is_named};
use crate::cache::cluster::index::repo_view::entries;
use crate::cache::cluster::store::Store;
use hfcache_base::meta::{Attr, FileKind, Presence, RenameMode, Subject};
use hfcache_base::seam::MetaView;
use hfcache_base::seam::views::SHARED_BY_USER;
use hfcache_base::{InodeId, Result};
use hfcache_layout::rules::derived::{Derived, KERNELS, KERNELS_DEPTH, PREPARED, PREPARED_DEPTH, SET_ASIDE};
use hfcache_layout::rules::keep::Replacement;
use std::collections::BTreeSet;

/// The search for directories goes so much deeper for those below a lock file's, or below a `cache_dir`.
const SEARCH_DEPTH: usize = PREPARED_DEPTH + 2;

/// A directory in which a library has made everything.
#[derive(Clone, Debug)]
pub(super) struct DerivedDirectory {
    kind: Derived,
    pub(super) attr: Attr,
    parent: InodeId,
    /// Its path in the mount.
    pub(super) path: String,
    pub(super) bytes: u64,
}

/// The directories from the top of the mount down to this one. Empty if it is elsewhere.
pub(super) fn way_down(view: &dyn MetaView, root: InodeId, dir: InodeId) -> Result<Vec<InodeId>> {
    let above = ancestors(view, dir)?.into_iter().rev();
    Ok(above.skip_while(|dir| *dir != root).skip(1).collect())
}

/// The names on such a way, and what they say about its last directory.
fn recognise(view: &dyn MetaView, root: InodeId, way: &[InodeId]) -> Result<Option<(String, Derived)>> {
    let [top, .., dir] = *way else { return Ok(None) };
    // A path is slow to find.
    if !(way.len() == KERNELS_DEPTH && is_named(view, root, KERNELS, top)?
        || way.len() >= PREPARED_DEPTH && is_named(view, root, PREPARED, top)?)
    {
        return Ok(None);
    }
    let Ok(path) = String::from_utf8(view.path(dir)?) else { return Ok(None) };
    let names: Vec<&str> = path.split('/').collect();
    let names = &names[names.len().saturating_sub(way.len())..];
    Ok(Derived::at(names).map(|kind| (names.join("/"), kind)))
}

/// The directory that is evicted together with a file at the end of this way, as far as names tell.
pub(super) fn directory_on(view: &dyn MetaView, root: InodeId, way: &[InodeId]) -> Result<Option<InodeId>> {
    for way in way.get(..KERNELS_DEPTH).into_iter().chain([way]) {
        if recognise(view, root, way)?.is_some() {
            return Ok(way.last().copied());
        }
    }
    Ok(None)
}

async fn subdirectories(store: &Store, dir: InodeId) -> Result<Vec<(String, Attr)>> {
    let all = store.files.view(move |view| if_found(entries(view, dir, usize::MAX))).await?;
    Ok(all.into_iter().flatten().filter(|(_, entry)| entry.kind == FileKind::Directory).collect())
}

/// The users who have directories from `hfcache env`.
pub(super) async fn owners(store: &Store) -> Result<BTreeSet<u32>> {
    let mut found = BTreeSet::new();
    for name in SHARED_BY_USER {
        if let Some(top) = if_found(store.files.lookup(store.root, name.as_bytes()).await)? {
            found.extend(subdirectories(store, top.attr.ino).await?.into_iter().map(|(_, dir)| dir.uid));
        }
    }
    Ok(found)
}

/// Adds the directories that the index of uses lacks. Nobody knows their last use, so that is now.
pub(super) async fn discover(store: &Store) -> Result<()> {
    let uses = store.directory_uses();
    for (top, depth) in [(KERNELS, KERNELS_DEPTH), (PREPARED, SEARCH_DEPTH)] {
        let found = if_found(store.files.lookup(store.root, top.as_bytes()).await)?;
        let mut todo: Vec<_> = found.map(|dir| (vec![top.to_owned()], dir.attr.ino)).into_iter().collect();
        while let Some((names, dir)) = todo.pop() {
            let path: Vec<&str> = names.iter().map(String::as_str).collect();
            if Derived::at(&path).is_some() {
                if uses.last(dir).await?.is_none() && DerivedDirectory::find(store, dir).await?.is_some() {
                    uses.record(dir).await?;
                }
            // The archives that `datasets` has unpacked may have very many files.
            } else if names.len() < depth && !path.ends_with(&["downloads", "extracted"]) {
                for (name, below) in subdirectories(store, dir).await? {
                    todo.push(([&names[..], &[name]].concat(), below.ino));
                }
            }
        }
    }
    Ok(())
}

impl DerivedDirectory {
    /// `None` if this is no such directory, or if somebody may have saved something in it.
    pub(super) async fn find(store: &Store, dir: InodeId) -> Result<Option<Self>> {
        let root = store.root;
        let look = move |view: &dyn MetaView| {
            let Some((path, kind)) = recognise(view, root, &way_down(view, root, dir)?)? else {
                return Ok(None);
            };
            let (attr, listed) = (view.attr(dir)?, entries(view, dir, usize::MAX)?);
            // The size of a directory is the number of its entries. The list lacks names that are not UTF-8.
            let is_made = listed.len() as u64 == attr.size && kind.has_made(&listed);
            let (parent, bytes) = (view.parent(dir)?, view.usage(Subject::Tree(dir))?.bytes);
            Ok(is_made.then_some(Self { kind, attr, parent, path, bytes }))
        };
        Ok(if_found(store.files.view(look).await)?.flatten())
    }

    pub(super) const fn has_subdirectories(&self) -> bool {
        matches!(self.kind, Derived::Kernels(_))
    }

    /// Whether it can be made again, as far as its name tells.
    pub(super) const fn assumed_replacement(&self) -> Replacement {
        match self.kind {
            Derived::Rows { commit: None, .. } => Replacement::Unavailable,
            Derived::SetAside => Replacement::Likely,
            _ => Replacement::Downloadable,
        }
    }

    /// Whether it can be made again. For rows, that takes the files of their commit.
    pub(super) async fn replacement(&self, store: &Store, host: &dyn SpaceHost) -> Result<Replacement> {
        let Derived::Rows { name, commit: Some(commit) } = &self.kind else {
            return Ok(self.assumed_replacement());
        };
        let prepared = Prepared { name: name.clone(), commit: commit.clone() };
        let Some(id) = prepared.source_among(store, &prepared.namesakes(store).await?).await? else {
            return Ok(Replacement::Unavailable);
        };
        let record = store.repo(&id).records().of(commit).await?;
        let offered = if record.in_place().is_some() || !record.is_upload() && host.has_gateway().await {
            ask_upstream(store, &id, commit, host.offer(&id, commit)).await?
        } else {
            Replacement::Unavailable
        };
        let snapshot = store.find(&id.snapshot_path(commit)).await?;
        let is_stored = snapshot.is_some_and(|snapshot| snapshot.presence() == Presence::Present);
        Ok(if is_stored && offered != Replacement::Downloadable { Replacement::Likely } else { offered })
    }

    /// Renames it, so that no job finds a part of it. Returns the work that deletes it.
    pub(super) async fn set_aside(
        self,
        store: Store,
        skips_trash: bool,
    ) -> Result<impl Future<Output = Result<()>>> {
        let name = self.path.rsplit('/').next().unwrap_or_default();
        let aside = match self.kind {
            Derived::SetAside => name.to_owned(),
            _ => format!("{name}{SET_ASIDE}{}", self.attr.ino.0),
        };
        if aside != name {
            let (from, to) = ((self.parent, name.as_bytes()), (self.parent, aside.as_bytes()));
            store.files.rename(store.caller(), from, to, RenameMode::NoReplace).await?;
        }
        Ok(async move { store.remove_tree(self.parent, aside.as_bytes(), self.attr, skips_trash).await })
    }
}
