//! Makes nodes read files, so that they have local copies before a job starts there.

use super::RunningNode;
use super::call::{FilePart, Question, ask_for};
use futures::{StreamExt, stream};
use hfcache_base::limits::{MIB, READDIR_PAGE, SMALL_COPY_MAX};
use hfcache_base::meta::{Attr, FileKind};
use hfcache_base::seam::{Meta, Net};
use hfcache_base::{Error, InodeId, Kind, NodeId, Result};
use hfcache_files::{Caller, Files, OpenMode, turn_of};
use hfcache_layout::is_etag;
use serde::de::IgnoredAny;
use std::sync::Arc;
use std::time::Duration;

/// Largest part. A node that dies or is stopped loses no more than a few of them.
pub const PART_MAX: u64 = 64 * MIB;
/// Most small files in one part.
const FILES_MAX: usize = 256;
/// Time to read a part over a slow and busy link.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Parts that a node reads at a time.
const CONCURRENT_PARTS: usize = 4;
/// Most parts that may overtake another. Each node reads the parts in its own order, so that each node is among the
/// first for some, and passes them on.
const PARTS_SPREAD: u64 = 7;

/// What one request makes a node read.
pub enum Part {
    Large(FilePart),
    /// Small files, with the sum of their sizes.
    Small(Vec<InodeId>, u64),
}

impl Part {
    pub const fn bytes(&self) -> u64 {
        match self {
            Self::Large(FilePart { len, .. }) | Self::Small(_, len) => *len,
        }
    }
}

/// Splits a file of this size into parts.
pub fn parts(ino: InodeId, size: u64) -> impl Iterator<Item = FilePart> {
    let part = move |index| {
        let offset = index * PART_MAX;
        FilePart { ino, offset, len: PART_MAX.min(size - offset) }
    };
    (0..size.div_ceil(PART_MAX)).map(part)
}

/// Adds a file to a list of parts.
pub fn add(all: &mut Vec<Part>, ino: InodeId, size: u64) {
    match all.last_mut() {
        _ if size > SMALL_COPY_MAX => all.extend(parts(ino, size).map(Part::Large)),
        Some(Part::Small(files, bytes)) if files.len() < FILES_MAX && *bytes + size <= PART_MAX => {
            files.push(ino);
            *bytes += size;
        }
        _ => all.push(Part::Small(vec![ino], size)),
    }
}

/// Calls `visit` with each file at or below an inode. Does not follow links, and passes over the absent directories
/// and blobs that listings leave out.
pub async fn walk(meta: &dyn Meta, top: InodeId, mut visit: impl FnMut(&Attr)) -> Result<()> {
    let attr = meta.read_known(|view| view.attr(top)).await?;
    if attr.kind != FileKind::Directory {
        if attr.kind == FileKind::File {
            visit(&attr);
        }
        return Ok(());
    }
    let mut todo = vec![(top, 0)];
    while let Some((dir, cookie)) = todo.pop() {
        // It may have been removed meanwhile.
        let rows =
            meta.read_known(|view| Ok(view.readdir(dir, cookie, READDIR_PAGE).unwrap_or_default())).await?;
        for row in &rows {
            match row.attr.kind {
                FileKind::Directory if !row.attr.is_absent() => todo.push((row.attr.ino, 0)),
                FileKind::File if !row.attr.is_absent() || !str::from_utf8(&row.name).is_ok_and(is_etag) => {
                    visit(&row.attr)
                }
                _ => {}
            }
        }
        todo.extend(rows.last().map(|last| (dir, last.cookie)));
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// Waits until a node has copies of all parts. `done` gets the bytes of each.
pub async fn warm(net: &dyn Net, node: NodeId, parts: &[Part], done: &(dyn Fn(u64) + Sync)) -> Result<()> {
    let mut order: Vec<_> = (0..parts.len()).collect();
    order.sort_by_key(|at| turn_of(*at as u64, PARTS_SPREAD, node.0));
    let mut reads =
        stream::iter(order).map(|at| ask(net, node, &parts[at])).buffer_unordered(CONCURRENT_PARTS);
    while let Some(bytes) = reads.next().await {
        done(bytes?);
    }
    Ok(())
}

async fn ask(net: &dyn Net, node: NodeId, part: &Part) -> Result<u64> {
    let question = match part {
        Part::Large(part) => Question::Read(*part),
        Part::Small(files, _) => Question::ReadSmall(files.clone()),
    };
    ask_for::<IgnoredAny>(net, node, &question, TIMEOUT).await?;
    Ok(part.bytes())
}

impl RunningNode {
    fn mounted(&self) -> Result<Arc<Files>> {
        self.mount.files().ok_or_else(|| Error::new(Kind::Unavailable, "it has not mounted"))
    }

    pub(crate) async fn read_part(&self, part: FilePart) -> Result<()> {
        let files = self.mounted()?;
        let read = part.len.min(PART_MAX);
        let opened = match files.open(Caller::default(), part.ino, OpenMode::default()).await {
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => return Ok(()),
            opened => opened?,
        };
        let kept = files.keep(&opened.handle, part.offset..part.offset.saturating_add(read)).await;
        files.close(&opened.handle, false).await?;
        kept
    }

    pub(crate) async fn read_small(&self, files: &[InodeId]) -> Result<()> {
        self.meta.read_point(TIMEOUT).await?;
        self.mounted()?.keep_small(&files[..files.len().min(FILES_MAX)]).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_a_file() {
        for size in [0, 1, PART_MAX, PART_MAX + 1, 5 * PART_MAX - 1] {
            let mut end = 0;
            for part in parts(InodeId(7), size) {
                assert!(part.offset == end && part.len > 0 && part.len <= PART_MAX);
                end += part.len;
            }
            assert_eq!(end, size);
        }
    }
}
