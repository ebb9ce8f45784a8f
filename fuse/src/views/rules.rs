//! What the places of a Hub cache are for, by their path. Pure.

use hfcache_base::meta::{Attr, FileKind};

/// Larger files among the refs are shown like any other published file.
const REF_MAX: u64 = 4_096;

/// What a new name outside of the published snapshots is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Addition<'a> {
    /// A ref, a lock or the like.
    Small,
    /// A temporary file, into which some clients download.
    Temporary,
    /// The download or the lock of the blob with this name. It is only of use if that is published.
    ForBlob(&'a [u8]),
    /// It would look like content, and vanish.
    Refused,
}

fn names(path: &[Vec<u8>]) -> Vec<&[u8]> {
    path.iter().map(Vec::as_slice).collect()
}

pub(super) fn addition(path: &[Vec<u8>], kind: FileKind) -> Addition<'_> {
    match (names(path).as_slice(), kind) {
        ([_, b"folders", ..], _) | ([_, b"snapshots", _, ..], FileKind::File) => Addition::Refused,
        ([name] | [_, b"blobs", name], FileKind::File) if name.starts_with(b"tmp") => Addition::Temporary,
        ([_, b"blobs", name], FileKind::File) => {
            Addition::ForBlob(name.split(|byte| *byte == b'.').next().unwrap_or_default())
        }
        (_, FileKind::File | FileKind::Directory | FileKind::Symlink) => Addition::Small,
        _ => Addition::Refused,
    }
}

/// Whether the directories in this one are snapshots.
pub(super) fn has_snapshots(dir: &[Vec<u8>]) -> bool {
    matches!(dir, [_, name] if name == b"snapshots")
}

/// Whether something published in this directory has a number of its own in each view, so that it can be
/// writable there.
pub(super) fn has_own_number(dir: &[Vec<u8>], attr: &Attr) -> bool {
    let is_ref = attr.kind == FileKind::File && attr.size <= REF_MAX && has_refs(dir);
    is_ref || attr.kind == FileKind::Directory
}

pub(super) fn has_refs(dir: &[Vec<u8>]) -> bool {
    dir.get(1).is_some_and(|name| name == b"refs")
}

/// The cluster's own locks are not in a view: they may have the names that clients want.
pub(super) fn is_hidden(dir: &[Vec<u8>], kind: FileKind) -> bool {
    kind != FileKind::Directory && dir.first().is_some_and(|name| name == b".locks")
}
