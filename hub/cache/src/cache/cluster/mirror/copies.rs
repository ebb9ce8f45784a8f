//! The files of the mirror that are only copies of what a directory of the site has.

use super::{MirrorStore, mirror_note};
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::store::CONCURRENCY;
use futures::future::try_join_all;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::mirror::{IMPORTED, MirrorNote, encode, in_mount, split};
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

/// Whether a file of the mirror is a copy.
pub(crate) fn is_copy(view: &dyn MetaView, file: InodeId) -> Result<bool> {
    Ok(as_copy(view, view.attr(file)?)?.is_some())
}

/// The directory that the mirror has for a path of the source.
fn directory_at(view: &dyn MetaView, root: InodeId, path: &str) -> Result<Option<InodeId>> {
    let path = in_mount(path);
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
        let uses = self.store.directory_uses();
        if uses.is_due(dir, BROUGHT_RENEWAL).await? { uses.record(dir).await } else { Ok(()) }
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
        for some in copies.chunks(PAGE) {
            let seen = some.iter().map(|copy| (copy.attr.ino, copy.attr.ctime));
            files.drop_unchanged(seen.filter(|(ino, _)| !files.is_dirty(*ino)).collect()).await?;
            let before: Vec<Attr> = some.iter().map(|copy| copy.attr.clone()).collect();
            let freed = move |view: &dyn MetaView| {
                let is_dropped = |file: &&Attr| view.attr(file.ino).is_ok_and(|now| now.is_absent());
                Ok(before.iter().filter(is_dropped).map(|file| file.allocated).sum::<u64>())
            };
            dropped += files.view(freed).await?;
        }
        Ok(dropped)
    }
}

impl MirrorCopy {
    /// The directory of its source.
    pub(crate) fn directory(&self) -> &str {
        split(&self.note.source).map_or("", |(dir, _)| dir)
    }
}
