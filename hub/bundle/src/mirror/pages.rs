//! Lists the entries of the mirror in pages. Paths decide where a page ends, so a change only replaces its own page.
//! Each page also has the directories above its entries, so a damaged one only costs its own.

use crate::checksums::BlobChecksum;
use crate::content::PartReader;
use crate::manifest::{Blobs, MANIFEST_MAX, Manifest};
use crate::part::BLOCK;
use hfcache_base::meta::FileKind;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_layout::etag::{ContentHash, git_oid, is_etag};
use hfcache_layout::mirror::{MirrorNote, MirrorRights, MirrorShape, STAGING, decode, encode, split, way_to};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

/// A page ends with a path whose hash ends like this, which is one in 256, or else with so many entries.
const LAST_IN_PAGE: &str = "00";
const ENTRIES_MAX: usize = 4_096;

/// An inode, and the time of its last change.
pub(super) type Stamp = (InodeId, i64);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedEntry {
    pub(super) shape: MirrorShape,
    pub(super) rights: MirrorRights,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) note: Option<MirrorNote>,
    /// The name of the blob of a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) content: Option<String>,
    /// While a file has this stamp, it has that content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) stamp: Option<Stamp>,
    /// The number of the page from which it was read.
    #[serde(skip)]
    pub(super) page: usize,
}

pub(super) type SavedEntries = BTreeMap<String, SavedEntry>;

#[derive(Default, Serialize, Deserialize)]
struct Page {
    above: BTreeMap<String, MirrorRights>,
    entries: SavedEntries,
}

impl SavedEntry {
    pub(super) const fn new(shape: MirrorShape, rights: MirrorRights, note: Option<MirrorNote>) -> Self {
        Self { shape, rights, note, content: None, stamp: None, page: 0 }
    }

    pub(super) fn is_dir(&self) -> bool {
        self.shape.kind == FileKind::Directory
    }

    pub(super) fn has_bytes(&self) -> bool {
        self.shape.kind == FileKind::File && self.shape.size > 0
    }

    /// Whether the cluster has counted on a tree of the site for the bytes of this file.
    pub(super) fn is_in_source(&self) -> bool {
        self.note
            .as_ref()
            .is_some_and(|note| note.shape == self.shape && (note.is_in_place || note.is_unread))
    }
}

/// Whether a path is in the directory where files wait for their names.
pub(super) fn is_staged(path: &str) -> bool {
    path.split('/').nth(1) == Some(STAGING)
}

/// The pages as JSON.
pub(super) fn paginate(entries: &SavedEntries) -> Result<Vec<Vec<u8>>> {
    let mut pages = Vec::new();
    let mut page = Page::default();
    for (number, (path, entry)) in entries.iter().enumerate() {
        for dir in way_to(path).skip(1) {
            if page.entries.contains_key(dir) || page.above.contains_key(dir) {
                break;
            }
            page.above.extend(entries.get(dir).map(|above| (dir.to_owned(), above.rights.clone())));
        }
        page.entries.insert(path.clone(), entry.clone());
        if page.entries.len() == ENTRIES_MAX
            || number + 1 == entries.len()
            || git_oid(path.as_bytes()).ends_with(LAST_IN_PAGE)
        {
            pages.push(serde_json::to_vec(&std::mem::take(&mut page)).map_err(io::Error::from)?);
        }
    }
    Ok(pages)
}

fn add_page(all: &mut SavedEntries, Page { above, entries }: Page, page: usize) {
    for (path, rights) in above {
        let shape = MirrorShape { kind: FileKind::Directory, size: 0, mtime: 0, target: String::new() };
        all.entry(path).or_insert(SavedEntry { page, ..SavedEntry::new(shape, rights, None) });
    }
    all.extend(entries.into_iter().map(|(path, entry)| (path, SavedEntry { page, ..entry })));
}

/// Fails unless each entry has a plain name in a directory. Otherwise a path could lead out of the mirror.
fn check(entries: &SavedEntries) -> Result<()> {
    for (path, entry) in entries {
        let is_placed = split(path).map_or(path.is_empty() && entry.is_dir(), |(dir, name)| {
            entries.get(dir).is_some_and(SavedEntry::is_dir)
                && !matches!(name, "" | "." | "..")
                && encode(decode(name)) == name
        });
        if !is_placed || is_staged(path) || !entry.content.as_deref().is_none_or(is_etag) {
            return Err(Error::new(
                Kind::Corrupt,
                format!("the listing of the mirror is invalid at {path:?}"),
            ));
        }
    }
    Ok(())
}

/// The mirror of a backup.
pub struct SavedMirror<'a> {
    pub(super) manifest: &'a Manifest,
    pub(super) pages: &'a [String],
    pub(super) entries: SavedEntries,
    /// The names of the pages that cannot be read.
    pub(crate) damaged: Vec<&'a str>,
    pub(super) blobs: Blobs<'a>,
    parts: PartReader<'a>,
}

impl<'a> SavedMirror<'a> {
    /// Reads its listing; `None` if the bundle in this directory has no mirror.
    pub fn read(dir: &'a Path, manifest: &'a Manifest) -> Result<Option<Self>> {
        let Some(mirror) = &manifest.mirror else { return Ok(None) };
        let mut parts = PartReader::new(dir, manifest);
        for number in 0..manifest.parts.len() {
            let _shows_when_it_is_read = parts.open_part(number);
        }
        let (entries, damaged) = Default::default();
        let mut saved =
            Self { manifest, pages: &mirror.pages, entries, damaged, blobs: manifest.blobs()?, parts };
        for (number, name) in mirror.pages.iter().enumerate() {
            match saved.read_page(name) {
                Some(page) => add_page(&mut saved.entries, page, number),
                None => saved.damaged.push(name),
            }
        }
        check(&saved.entries).map(|()| Some(saved))
    }

    fn read_page(&self, name: &str) -> Option<Page> {
        let mut json = Vec::new();
        let size = self.blobs.get(name).map(|blob| blob.size).filter(|size| *size <= MANIFEST_MAX)?;
        self.copy_blob(name, size, &mut json, &|_| ()).ok()?;
        serde_json::from_slice(&json).ok()
    }

    /// Says how much of the listing is damaged, if anything is.
    pub(crate) fn damage(&self) -> Option<String> {
        let (damaged, all) = (self.damaged.len(), self.pages.len());
        (damaged > 0)
            .then(|| format!("{damaged} of the {all} pages that list the mirror are damaged or missing"))
    }

    /// Writes the content of a blob, and fails if that was wrong.
    pub(super) fn copy_blob(
        &self,
        etag: &str,
        size: u64,
        to: &mut impl Write,
        progress: &dyn Fn(u64),
    ) -> io::Result<()> {
        let unsound = || io::Error::other("the backup has no sound copy of it");
        let blob = self.blobs.get(etag).filter(|blob| blob.size == size).ok_or_else(unsound)?;
        let mut checksum = BlobChecksum::new(ContentHash::new(blob.kind, etag), size);
        let mut written = Ok(());
        for piece in &blob.pieces {
            let mut header = BLOCK as usize;
            let read = self.parts.read_piece(&self.manifest.parts[piece.part], piece, &mut |data| {
                let data = &data[std::mem::take(&mut header)..];
                checksum.update(data);
                progress(data.len() as u64);
                written = to.write_all(data);
                if written.is_ok() { Ok(()) } else { Err(Kind::Io.into()) }
            });
            if read.is_err() {
                return written.and(Err(unsound()));
            }
        }
        checksum.finish(|| None).map(drop).map_err(|_| unsound())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(kind: FileKind) -> SavedEntry {
        let shape = MirrorShape { kind, size: 0, mtime: 1, target: String::new() };
        SavedEntry::new(shape, MirrorRights { mode: 0o750, ..MirrorRights::default() }, None)
    }

    fn tree(files: u32) -> SavedEntries {
        let dirs = ["", "/a", "/a/b"].map(|path| (path.to_owned(), entry(FileKind::Directory)));
        dirs.into_iter().chain((0..files).map(|n| (format!("/a/b/{n}"), entry(FileKind::File)))).collect()
    }

    #[test]
    fn a_new_file_replaces_one_page_and_each_page_stands_alone() {
        let old = paginate(&tree(3_000)).unwrap();
        let new = paginate(&tree(3_001)).unwrap();
        assert!(old.len() > 5);
        assert_eq!(old.iter().filter(|page| !new.contains(page)).count(), 1);
        let mut last = SavedEntries::new();
        add_page(&mut last, serde_json::from_slice(&old[old.len() - 1]).unwrap(), 0);
        check(&last).unwrap();
        assert_eq!(last["/a"].rights.mode, 0o750);
    }

    #[test]
    fn no_path_leads_out_of_the_mirror() {
        for path in ["/..", "/a/.", "/a/", "/a/%2E%2E", "/a/x%2Fy", "/link/x", "/none/x", "a", "/.incoming"] {
            let mut entries = tree(1);
            entries.insert("/link".into(), entry(FileKind::Symlink));
            check(&entries).unwrap();
            entries.insert(path.into(), entry(FileKind::Directory));
            assert!(check(&entries).is_err(), "{path}");
        }
    }
}
