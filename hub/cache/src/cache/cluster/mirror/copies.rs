//! The files of the mirror that are only copies of what a directory of the site has. An index names their directories,
//! so that eviction never walks the mirror.

use super::{MirrorStore, mirror_note};
use crate::cache::cluster::entries::{ancestors, if_found};
use crate::cache::cluster::index::repo_view::entries;
use crate::cache::cluster::store::CONCURRENCY;
use crate::cache::io::CacheIo;
use futures::future::try_join_all;
use hfcache_base::meta::{Attr, FileKind, NewNode, Presence, Timestamp};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::mirror::{IMPORTED, MirrorNote, decode, encode, split};
use hfcache_layout::paths::{COPIES, NOTES};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Most entries to read in one view. A light member asks about them together.
const PAGE: usize = 256;
/// The files of one directory arrive in quick succession, and one record of their use is enough for this time.
const BROUGHT_RENEWAL: Duration = Duration::from_secs(1);

/// A stored file for whose bytes the cluster counts on its source.
#[derive(Clone, Debug)]
pub(crate) struct MirrorCopy {
    pub(crate) attr: Attr,
    note: MirrorNote,
}

fn index_path() -> String {
    format!("{NOTES}/{COPIES}")
}

fn record_path(dir: InodeId) -> String {
    format!("{}/{}", index_path(), dir.0)
}

fn as_copy(view: &dyn MetaView, attr: Attr) -> Result<Option<MirrorCopy>> {
    if attr.kind != FileKind::File || attr.is_absent() || attr.size == 0 || attr.nlink != 1 {
        return Ok(None);
    }
    let note = mirror_note(view, attr.ino)?.filter(|note| note.is_in_place && describes(note, &attr));
    Ok(note.map(|note| MirrorCopy { attr, note }))
}

/// Whether a file has the size and the time of its note.
pub(super) fn describes(note: &MirrorNote, file: &Attr) -> bool {
    (note.shape.size, note.shape.mtime) == (file.size, file.mtime.0)
}

/// The directory of a file, if that is a copy in the mirror whose top is `top`.
pub(crate) fn directory_of_copy(view: &dyn MetaView, top: InodeId, file: InodeId) -> Result<Option<InodeId>> {
    let find = || {
        let dir = view.directory_of(file)?;
        let is_copy = ancestors(view, dir)?.contains(&top) && as_copy(view, view.attr(file)?)?.is_some();
        Ok(is_copy.then_some(dir))
    };
    Ok(if_found(find())?.flatten())
}

/// The directory that the mirror has for a path of the source.
fn directory_at(view: &dyn MetaView, root: InodeId, path: &str) -> Result<Option<InodeId>> {
    let path = decode(&format!("{IMPORTED}{path}"));
    if_found(path.iter().try_fold(root, |dir, name| Ok(view.lookup(dir, name.as_bytes())?.ino)))
}

impl MirrorStore {
    /// The top of the mirror; `None` if there is none.
    pub async fn top(&self) -> Result<Option<InodeId>> {
        let top = if_found(self.store.files.lookup(self.store.root, IMPORTED.as_bytes()).await)?;
        Ok(top.filter(|top| top.attr.kind == FileKind::Directory).map(|top| top.attr.ino))
    }

    /// Records that a file of a tree in place has been brought, so that eviction finds its directory. Call this
    /// whenever such a file has got its bytes, from its source or from a duplicate.
    pub async fn record_brought(&self, file: InodeId) -> Result<()> {
        let dir = self.store.files.view(move |view| view.directory_of(file)).await?;
        if self.is_use_due(dir, BROUGHT_RENEWAL).await? { self.record_use(dir).await } else { Ok(()) }
    }

    /// When the copies in a directory were last used; `None` if the index lacks it.
    pub(crate) async fn last_use(&self, dir: InodeId) -> Result<Option<Timestamp>> {
        Ok(self.store.find(&record_path(dir)).await?.map(|record| record.mtime))
    }

    pub(crate) async fn is_use_due(&self, dir: InodeId, renewal: Duration) -> Result<bool> {
        Ok(self.last_use(dir).await?.is_none_or(|used| self.store.age(used) >= renewal))
    }

    /// Records a use of the copies in a directory, and adds that to the index.
    pub(crate) async fn record_use(&self, dir: InodeId) -> Result<()> {
        let store = &self.store;
        if self.last_use(dir).await?.is_some() {
            return store.touch(&record_path(dir)).await;
        }
        store.make_notes().await?;
        store.make(&store.dir(&index_path()).await?, &dir.0.to_string(), NewNode::File, 0o600).await.map(drop)
    }

    /// The directories in the index, with their last uses.
    pub(crate) async fn directories_with_copies(&self) -> Result<Vec<(InodeId, Timestamp)>> {
        let Some(index) = self.store.find(&index_path()).await? else { return Ok(Vec::new()) };
        let records = self.store.files.view(move |view| entries(view, index.ino, usize::MAX)).await?;
        let parse = |(name, record): (String, Attr)| Some((InodeId(name.parse().ok()?), record.mtime));
        Ok(records.into_iter().filter_map(parse).collect())
    }

    /// The copies in a directory, as far as their sizes and times tell. A file that somebody has moved or linked is
    /// none, because no import would save it if its source went away.
    pub(crate) async fn copies_in(&self, dir: InodeId) -> Result<Vec<MirrorCopy>> {
        let (root, mut copies, mut cookie) = (self.store.root, Vec::new(), Some(0));
        while let Some(after) = cookie {
            let read = move |view: &dyn MetaView| {
                let rows = if_found(view.readdir(dir, after, PAGE))?.unwrap_or_default();
                let next = rows.get(PAGE - 1).map(|last| last.cookie);
                let found: Vec<_> = rows.iter().map(|row| as_copy(view, row.attr.clone())).collect();
                let mut copies: Vec<MirrorCopy> = Vec::new();
                for (row, copy) in rows.iter().zip(found) {
                    let Some(copy) = if_found(copy)?.flatten() else { continue };
                    let Some((above, name)) = split(&copy.note.source) else { continue };
                    let is_known = copies.first().is_some_and(|first| first.directory() == above);
                    if name == encode(OsStr::from_bytes(&row.name))
                        && (is_known || directory_at(view, root, above)? == Some(dir))
                    {
                        copies.push(copy);
                    }
                }
                Ok((copies, next))
            };
            let (found, next) = self.store.files.view(read).await?;
            copies.extend(found);
            cookie = next;
        }
        Ok(copies)
    }

    /// Picks the copies that have the bytes of their sources.
    pub(crate) async fn untouched_among(&self, copies: Vec<MirrorCopy>) -> Result<Vec<MirrorCopy>> {
        let check = async |copy: &MirrorCopy| {
            let is_untouched =
                async { self.is_untouched(&copy.attr, &self.entry(copy.attr.ino).await?).await };
            if_found(is_untouched.await)
        };
        let mut untouched = Vec::new();
        for some in copies.chunks(CONCURRENCY) {
            let answers = try_join_all(some.iter().map(check).collect::<Vec<_>>()).await?;
            let confirmed = some.iter().zip(answers).filter(|(_, answer)| *answer == Some(true));
            untouched.extend(confirmed.map(|(copy, _)| copy.clone()));
        }
        Ok(untouched)
    }

    /// Drops the bytes of those copies that are exactly as they were. Returns how many bytes that were.
    pub(crate) async fn drop_copies(&self, copies: &[MirrorCopy]) -> Result<u64> {
        let (files, mut dropped) = (&self.store.files, 0);
        // In pages, so that each look is only a moment old.
        for some in copies.chunks(PAGE) {
            let inodes: Vec<InodeId> = some.iter().map(|copy| copy.attr.ino).collect();
            let read = move |view: &dyn MetaView| {
                let found: Vec<_> = inodes.iter().map(|ino| as_copy(view, view.attr(*ino)?)).collect();
                found.into_iter().map(|copy| Ok(if_found(copy)?.flatten())).collect::<Result<Vec<_>>>()
            };
            let mut inodes = Vec::new();
            for (then, now) in some.iter().zip(files.view(read).await?) {
                let is_same = |now: MirrorCopy| {
                    now.attr.data_version == then.attr.data_version && now.note == then.note
                };
                if now.is_some_and(is_same) && !files.is_dirty(then.attr.ino) {
                    inodes.push(then.attr.ino);
                    dropped += then.attr.allocated;
                }
            }
            files.set_presence(inodes, Presence::Dropped).await?;
        }
        Ok(dropped)
    }

    /// Takes a directory out of the index if it has no copies.
    pub(crate) async fn forget_if_empty(&self, dir: InodeId) -> Result<()> {
        if self.copies_in(dir).await?.is_empty() && self.store.discard(&record_path(dir)).await? {
            // Whoever has brought a file in between has still found the record.
            if !self.copies_in(dir).await?.is_empty() {
                self.record_use(dir).await?;
            }
        }
        Ok(())
    }
}

impl MirrorCopy {
    /// The directory of its source.
    pub(crate) fn directory(&self) -> &str {
        split(&self.note.source).map_or("", |(dir, _)| dir)
    }
}
