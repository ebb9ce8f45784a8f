//! What a file or directory consists of.

use super::follow;
use crate::mount::paths::MountPaths;
use hfcache_base::access::User;
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::meta::{Attr, ChunkRef, FileKind};
use hfcache_base::seam::MetaView;
use hfcache_base::{ChunkId, InodeId, Kind, Result};
use hfcache_layout::RepoId;
use hfcache_layout::paths::{BLOBS, FOLDERS, SNAPSHOTS};
use std::collections::{BTreeMap, BTreeSet};

/// Most files of a directory to look at.
const FILES_MAX: usize = 10_000;

/// A file with several names counts once.
#[derive(Default)]
pub(super) struct Parts {
    /// The number of files. Like `bytes`, it leaves out the bookkeeping of repositories, as `hfcache ls`
    /// does.
    pub files: u64,
    pub bytes: u64,
    /// Files that were evicted, or are only in a directory that was imported in place.
    pub absent: u64,
    pub chunks: BTreeMap<ChunkId, ChunkRef>,
    /// The files that have chunks. Only they can have local copies.
    pub chunked: Vec<InodeId>,
    seen: BTreeSet<InodeId>,
    counted: BTreeSet<InodeId>,
}

impl Parts {
    /// `names` lead to `top`. Follows the links to files, which is all that a snapshot has.
    pub fn of(
        view: &dyn MetaView,
        paths: &MountPaths,
        names: &[Vec<u8>],
        top: &Attr,
        user: Option<&User>,
    ) -> Result<Self> {
        let mut parts = Self::default();
        if top.kind != FileKind::Directory {
            parts.add(view, top, true)?;
            return Ok(parts);
        }
        let mut todo = vec![(names.to_vec(), top.ino, 0)];
        while let Some((names, directory, after)) = todo.pop() {
            let rows = match view.readdir(directory, after, READDIR_PAGE) {
                // Just deleted.
                Err(e) if e.kind() == Kind::NotFound => continue,
                rows => rows?,
            };
            if let Some(last) = rows.last() {
                todo.push((names.clone(), directory, last.cookie));
            }
            for row in rows {
                let mut path = names.clone();
                path.push(row.name);
                let counts = !is_bookkeeping(&path);
                match row.attr.kind {
                    FileKind::Directory => todo.push((path, row.attr.ino, 0)),
                    FileKind::Symlink => match follow(view, paths, path, user) {
                        Ok((_, target)) => parts.add(view, &target, counts)?,
                        Err(e) if leads_nowhere(e.kind()) => {}
                        Err(e) => return Err(e),
                    },
                    _ => parts.add(view, &row.attr, counts)?,
                }
                if parts.seen.len() >= FILES_MAX {
                    return Ok(parts);
                }
            }
        }
        Ok(parts)
    }

    fn add(&mut self, view: &dyn MetaView, file: &Attr, counts: bool) -> Result<()> {
        if file.kind != FileKind::File {
            return Ok(());
        }
        if counts && self.counted.insert(file.ino) {
            if file.is_absent() {
                self.absent += 1;
            } else {
                self.files += 1;
                self.bytes += file.size;
            }
        }
        if self.seen.insert(file.ino) {
            let (_, content) = view.content(file.ino)?;
            if !content.extents.is_empty() {
                self.chunked.push(file.ino);
            }
            self.chunks.extend(content.extents.into_iter().map(|extent| (extent.chunk.id, extent.chunk)));
        }
        Ok(())
    }
}

/// Whether a path is in a repository, but not among its files.
fn is_bookkeeping(path: &[Vec<u8>]) -> bool {
    let has_files = |name: &[u8]| [BLOBS, SNAPSHOTS, FOLDERS].iter().any(|known| known.as_bytes() == name);
    path.windows(2).any(|pair| RepoId::from_directory(&pair[0]).is_some() && !has_files(&pair[1]))
}

fn leads_nowhere(kind: Kind) -> bool {
    matches!(kind, Kind::NotFound | Kind::NotDirectory | Kind::AccessDenied | Kind::Loop | Kind::Invalid)
}
