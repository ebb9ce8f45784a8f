//! Finds and deletes prepared datasets and compiled kernels. `hfcache_layout::rules::derived` recognises them.
//!
//! A dataset goes with all its configurations and versions, or not at all. Offline, `datasets` takes whichever of them
//! it finds, so a job would silently get other rows.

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
use hfcache_layout::rules::derived::{
    Derived, KERNELS, KERNELS_DEPTH, PREPARED, PREPARED_DEPTH, ROWS_DEPTH, SET_ASIDE,
};
use hfcache_layout::rules::keep::Replacement;
use std::collections::BTreeSet;

/// The search for directories goes so much deeper for those below a lock file's, or below a `cache_dir`.
const SEARCH_DEPTH: usize = PREPARED_DEPTH + 2;

/// A directory in which a library has made everything.
#[derive(Clone, Debug)]
pub(super) struct DerivedDirectory {
    /// The kernels, or each set of rows of the dataset.
    parts: Vec<Derived>,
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

/// The names on such a way, if it is long enough to lead to kernels, or to this many names below [`PREPARED`].
fn names_on(
    view: &dyn MetaView,
    root: InodeId,
    way: &[InodeId],
    depth: usize,
) -> Result<Option<Vec<String>>> {
    let [top, .., dir] = *way else { return Ok(None) };
    // A path is slow to find.
    if !(way.len() == KERNELS_DEPTH && is_named(view, root, KERNELS, top)?
        || way.len() >= depth && is_named(view, root, PREPARED, top)?)
    {
        return Ok(None);
    }
    let Ok(path) = String::from_utf8(view.path(dir)?) else { return Ok(None) };
    let names: Vec<String> = path.split('/').map(str::to_owned).collect();
    Ok(Some(names[names.len().saturating_sub(way.len())..].to_vec()))
}

fn recognise(names: &[String]) -> Option<Derived> {
    Derived::at(&names.iter().map(String::as_str).collect::<Vec<_>>())
}

/// How far below the directory that is evicted its parts are.
fn depth_of_parts(names: &[String]) -> usize {
    if names[0] == PREPARED { ROWS_DEPTH } else { 0 }
}

/// The directory that is evicted together with the last one of a way, if these names are those of a part.
fn whole_of(names: &[String], way: &[InodeId]) -> Option<InodeId> {
    recognise(names).map(|_| way[way.len() - 1 - depth_of_parts(names)])
}

/// The directory that is evicted together with a file at the end of this way, as far as names tell.
pub(super) fn directory_on(view: &dyn MetaView, root: InodeId, way: &[InodeId]) -> Result<Option<InodeId>> {
    for way in way.get(..KERNELS_DEPTH).into_iter().chain([way]) {
        if let Some(whole) =
            names_on(view, root, way, PREPARED_DEPTH)?.and_then(|names| whole_of(&names, way))
        {
            return Ok(Some(whole));
        }
    }
    Ok(None)
}

/// The parts that are so many levels below a directory. `None` if it has anything that no library has made.
fn parts_of(view: &dyn MetaView, names: &[String], dir: &Attr, depth: usize) -> Result<Option<Vec<Derived>>> {
    let listed = entries(view, dir.ino, usize::MAX)?;
    // The size of a directory is the number of its entries. The list lacks names that are not UTF-8.
    if listed.len() as u64 != dir.size {
        return Ok(None);
    }
    if depth == 0 {
        return Ok(recognise(names).filter(|part| part.has_made(&listed)).map(|part| vec![part]));
    }
    let mut parts = Vec::new();
    for (name, entry) in listed {
        let found = match entry.kind {
            FileKind::Directory => parts_of(view, &[names, &[name]].concat(), &entry, depth - 1)?,
            // `datasets` keeps its locks beside the rows.
            _ => (depth == 1 && name.ends_with(".lock")).then(Vec::new),
        };
        let Some(found) = found else { return Ok(None) };
        parts.extend(found);
    }
    Ok(Some(parts))
}

/// What follows the name of a directory that is being deleted.
fn aside_ending(dir: InodeId) -> String {
    format!("{SET_ASIDE}{}", dir.0)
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
    let (uses, mut seen) = (store.directory_uses(), BTreeSet::new());
    for (top, depth) in [(KERNELS, KERNELS_DEPTH), (PREPARED, SEARCH_DEPTH)] {
        let found = if_found(store.files.lookup(store.root, top.as_bytes()).await)?;
        let mut todo: Vec<_> =
            found.map(|dir| (vec![top.to_owned()], vec![dir.attr.ino])).into_iter().collect();
        while let Some((names, way)) = todo.pop() {
            if let Some(dir) = whole_of(&names, &way) {
                if seen.insert(dir)
                    && uses.last(dir).await?.is_none()
                    && DerivedDirectory::find(store, dir).await?.is_some()
                {
                    uses.record(dir).await?;
                }
            // The archives that `datasets` has unpacked may have very many files.
            } else if names.len() < depth && !names.ends_with(&["downloads".into(), "extracted".into()]) {
                for (name, below) in subdirectories(store, way[way.len() - 1]).await? {
                    todo.push(([&names[..], &[name]].concat(), [&way[..], &[below.ino]].concat()));
                }
            }
        }
    }
    Ok(())
}

/// Whether the files can be had from which rows were prepared.
async fn replacement_of(rows: &Prepared, store: &Store, host: &dyn SpaceHost) -> Result<Replacement> {
    let Some(id) = rows.source_among(store, &rows.namesakes(store).await?).await? else {
        return Ok(Replacement::Unavailable);
    };
    let commit = &rows.commit;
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

impl DerivedDirectory {
    /// `None` if this is no such directory, or if somebody may have saved something in it.
    pub(super) async fn find(store: &Store, dir: InodeId) -> Result<Option<Self>> {
        let root = store.root;
        let look = move |view: &dyn MetaView| {
            let way = way_down(view, root, dir)?;
            let Some(names) = names_on(view, root, &way, PREPARED_DEPTH - ROWS_DEPTH)? else {
                return Ok(None);
            };
            let (attr, path) = (view.attr(dir)?, names.join("/"));
            let parts = if path.ends_with(&aside_ending(dir)) {
                Some(vec![Derived::SetAside])
            } else {
                parts_of(view, &names, &attr, depth_of_parts(&names))?.filter(|parts| !parts.is_empty())
            };
            let (parent, bytes) = (view.parent(dir)?, view.usage(Subject::Tree(dir))?.bytes);
            Ok(parts.map(|parts| Self { parts, attr, parent, path, bytes }))
        };
        Ok(if_found(store.files.view(look).await)?.flatten())
    }

    pub(super) fn is_unchanged(&self, before: &Self) -> bool {
        (&self.parts, self.bytes, self.attr.ctime) == (&before.parts, before.bytes, before.attr.ctime)
    }

    /// Whether it can be made again, as far as its names tell.
    pub(super) fn assumed_replacement(&self) -> Replacement {
        let of_part = |part: &Derived| match part {
            Derived::Rows { commit: None, .. } => Replacement::Unavailable,
            Derived::SetAside => Replacement::Likely,
            _ => Replacement::Downloadable,
        };
        self.parts.iter().map(of_part).max().unwrap_or_default()
    }

    /// Whether it can be made again. For rows, that takes the files of their commits.
    pub(super) async fn replacement(&self, store: &Store, host: &dyn SpaceHost) -> Result<Replacement> {
        let (mut worst, mut asked) = (self.assumed_replacement(), BTreeSet::new());
        for part in &self.parts {
            if let Derived::Rows { name, commit: Some(commit) } = part
                && asked.insert(commit)
            {
                let rows = Prepared { name: name.clone(), commit: commit.clone() };
                worst = worst.max(replacement_of(&rows, store, host).await?);
            }
        }
        Ok(worst)
    }

    /// Renames it, so that no job finds a part of it. Returns the work that deletes it.
    pub(super) async fn set_aside(
        self,
        store: Store,
        skips_trash: bool,
    ) -> Result<impl Future<Output = Result<()>>> {
        let name = self.path.rsplit('/').next().unwrap_or_default();
        let ending = aside_ending(self.attr.ino);
        let aside = format!("{}{ending}", name.trim_end_matches(&ending));
        if aside != name {
            let (from, to) = ((self.parent, name.as_bytes()), (self.parent, aside.as_bytes()));
            store.files.rename(store.caller(), from, to, RenameMode::NoReplace).await?;
        }
        Ok(async move { store.remove_tree(self.parent, aside.as_bytes(), self.attr, skips_trash).await })
    }
}
