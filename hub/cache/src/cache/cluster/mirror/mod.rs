//! The mirror in the files of the cluster (docs/adr/0033-an-import-is-a-mirror.md). This file reads it.
//!
//! ```text
//! batch     gives many small files their bytes at once
//! changes   makes and removes entries for an import
//! contents  finds a file of the mirror by its hash
//! copies    finds and drops the files that have been brought from a tree in place
//! named     finds the repository as whose content a file counts
//! ```

pub mod batch;
mod changes;
mod contents;
pub(crate) mod copies;
pub(crate) mod named;

use super::entries::if_found;
use super::store::Store;
use hfcache_base::acl::{ACCESS, DEFAULT};
use hfcache_base::meta::{Attr, FileKind, Subject};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::mirror::{
    MirrorEntry, MirrorNote, MirrorPage, MirrorRepoState, MirrorRights, MirrorShape, NOTE, encode, in_mount,
};
use hfcache_layout::paths::{BLOBS, REFS, SNAPSHOTS};
use hfcache_layout::repo_id::RepoId;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// A page ends once its entries take about so many bytes as JSON.
const PAGE_BYTES: usize = 512 << 10;
const ENTRY_BYTES: usize = 400;
/// Most entries to read at once. Each may have a long path and two access control lists.
const STEP: usize = 64;

/// The mirror, as root sees it.
pub struct MirrorStore {
    store: Store,
}

impl Store {
    pub fn mirror(&self) -> MirrorStore {
        MirrorStore { store: self.as_root() }
    }
}

/// Describes a file, link or directory of the mirror.
pub fn mirror_entry(view: &dyn MetaView, attr: &Attr) -> Result<MirrorEntry> {
    let Attr { ino, kind, uid, gid, mode, .. } = *attr;
    let names = view.xattrs(ino)?;
    let xattr =
        |name: &[u8]| if names.iter().any(|has| has == name) { view.xattr(ino, name) } else { Ok(None) };
    let (size, target) = match kind {
        FileKind::File => (attr.size, String::new()),
        FileKind::Symlink => (0, encode(OsStr::from_bytes(&view.readlink(ino)?))),
        FileKind::CharDevice | FileKind::BlockDevice => (attr.rdev.into(), String::new()),
        FileKind::Directory | FileKind::Fifo | FileKind::Socket => (0, String::new()),
    };
    Ok(MirrorEntry {
        ino,
        changed: attr.ctime.0,
        shape: MirrorShape { kind, size, mtime: attr.mtime.0, target },
        rights: MirrorRights { uid, gid, mode, acl: xattr(ACCESS)?, default_acl: xattr(DEFAULT)? },
        is_absent: kind == FileKind::File && attr.is_absent(),
        note: xattr(NOTE)?.and_then(|json| serde_json::from_slice(&json).ok()),
    })
}

/// The note of an entry; `None` also if it is damaged.
fn mirror_note(view: &dyn MetaView, ino: InodeId) -> Result<Option<MirrorNote>> {
    Ok(view.xattr(ino, NOTE)?.and_then(|json| serde_json::from_slice(&json).ok()))
}

fn json_bytes(name: &str, entry: &MirrorEntry) -> usize {
    let lists = [&entry.rights.acl, &entry.rights.default_acl].into_iter().flatten().map(Vec::len);
    let source = entry.note.as_ref().map_or(0, |note| note.source.len());
    ENTRY_BYTES + name.len() + source + 2 * entry.shape.target.len() + 8 * lists.sum::<usize>()
}

impl MirrorStore {
    pub async fn entry(&self, ino: InodeId) -> Result<MirrorEntry> {
        self.store.files.view(move |view| mirror_entry(view, &view.attr(ino)?)).await
    }

    /// The entries on the way from the top of the mirror to a path, as far as they exist.
    pub async fn way(&self, path: &str) -> Result<Vec<MirrorEntry>> {
        let (root, path) = (self.store.root, in_mount(path));
        // Other nodes may have changed the directories that are delegated to them.
        self.store.files.catch_up().await?;
        let follow = move |view: &dyn MetaView| {
            let mut way: Vec<MirrorEntry> = Vec::new();
            for name in &path {
                let dir = way.last().map_or(root, |dir| dir.ino);
                let Some(attr) = if_found(view.lookup(dir, name.as_bytes()))? else { break };
                way.push(mirror_entry(view, &attr)?);
            }
            Ok(way)
        };
        self.store.files.view(follow).await
    }

    /// Lists directories in turn, the first one after `cookie`.
    pub async fn list(&self, dirs: &[InodeId], cookie: u64) -> Result<MirrorPage> {
        let mut page = MirrorPage { cookie, ..MirrorPage::default() };
        let mut bytes = 0;
        while bytes < PAGE_BYTES
            && let Some(&dir) = dirs.get(page.done)
        {
            let cookie = page.cookie;
            let read = move |view: &dyn MetaView| {
                let rows = if_found(view.readdir(dir, cookie, STEP))?.unwrap_or_default();
                // All at once, so that a light member needs one round trip for them.
                let entries: Vec<_> = rows.iter().map(|row| mirror_entry(view, &row.attr)).collect();
                Ok(rows.into_iter().zip(entries.into_iter().collect::<Result<Vec<_>>>()?).collect::<Vec<_>>())
            };
            let rows = self.store.files.view(read).await?;
            let is_last = rows.len() < STEP;
            for (row, entry) in rows {
                let name = encode(OsStr::from_bytes(&row.name));
                bytes += json_bytes(&name, &entry);
                page.entries.push((page.done, name, entry));
                page.cookie = row.cookie;
            }
            if is_last {
                (page.done, page.cookie) = (page.done + 1, 0);
            }
        }
        Ok(page)
    }

    /// Whether some file has bytes that are not those of a tree that was imported in place.
    pub async fn has_own_content(&self) -> Result<bool> {
        let mut dirs: Vec<InodeId> = self.way("").await?.iter().map(|top| top.ino).collect();
        let mut cookie = 0;
        while !dirs.is_empty() {
            let page = self.list(&dirs, cookie).await?;
            dirs.drain(..page.done);
            cookie = page.cookie;
            for (.., entry) in page.entries {
                let is_in_place = entry.untouched().is_some_and(|note| note.is_in_place);
                match entry.shape.kind {
                    FileKind::Directory => dirs.push(entry.ino),
                    FileKind::File if entry.shape.size > 0 && !entry.is_absent && !is_in_place => {
                        return Ok(true);
                    }
                    _ => {}
                }
            }
        }
        Ok(false)
    }

    /// Tells an import whether anything has happened to a repository; `None` if there is none. Files come and go in
    /// one that is imported in place, so its bytes only count `with_bytes`.
    pub async fn repo_state(&self, id: &RepoId, with_bytes: bool) -> Result<Option<MirrorRepoState>> {
        let store = &self.store;
        let Some(dir) = store.find(&id.directory()).await? else { return Ok(None) };
        let mut state = dir.ino.to_string();
        for part in [REFS, SNAPSHOTS] {
            state += &format!(" {:?}", store.find_in(&dir, part).await?.map(|part| part.mtime.0));
        }
        if with_bytes && let Some(blobs) = store.find_in(&dir, BLOBS).await? {
            state += &format!(" {}", store.files.quota(Subject::Tree(blobs.ino)).await?.used.bytes);
        }
        Ok(Some(MirrorRepoState { state, readers: store.permissions().readers(&dir).await?.list() }))
    }
}
