//! What the places of a Hub cache are for, by their path. Pure.

use crate::request::Call;
use hfcache_base::acl::ACCESS;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_layout::paths::{BLOBS, FOLDERS, LOCKS, REFS, SNAPSHOTS};

/// Larger files among the refs are shown like any other published file.
const REF_MAX: u64 = 4_096;
/// How the downloads of `huggingface_hub`, llama.cpp and the crate `hf-hub` end until they are complete.
const DOWNLOAD_SUFFIXES: [&[u8]; 4] = [b".incomplete", b".tmp", b".downloadInProgress", b".part"];

/// What a new name outside of the published snapshots is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Addition<'a> {
    /// A ref, a lock or the like.
    Small,
    /// A temporary file of Python, into which old clients download.
    Temporary,
    /// The download or the lock of the blob with this name. It is only of use if that is published.
    ForBlob(&'a [u8]),
    /// It would look like content, and vanish.
    Refused,
}

/// The directory of a repository that a path leads into.
pub(super) fn part_of(path: &[Vec<u8>]) -> &str {
    path.get(1).and_then(|name| str::from_utf8(name).ok()).unwrap_or_default()
}

pub(super) fn addition(path: &[Vec<u8>], kind: FileKind) -> Addition<'_> {
    match (part_of(path), path, kind) {
        (FOLDERS, ..) | (SNAPSHOTS, [_, _, _, ..], FileKind::File) => Addition::Refused,
        (_, [name], FileKind::File) | (BLOBS, [_, _, name], FileKind::File) if is_temporary(name) => {
            Addition::Temporary
        }
        // `huggingface_hub` finds out the umask with such a file.
        (BLOBS, [_, _, name], FileKind::File) if name.starts_with(b"tmp_") => Addition::Small,
        (BLOBS, [_, _, name], FileKind::File) => {
            Addition::ForBlob(name.split(|byte| *byte == b'.').next().unwrap_or_default())
        }
        (.., FileKind::File | FileKind::Directory | FileKind::Symlink) => Addition::Small,
        _ => Addition::Refused,
    }
}

/// The repository and the blob for which `huggingface_hub` locks this file.
pub(super) fn locked_blob(path: &[Vec<u8>]) -> Option<(&str, &str)> {
    let [top, repo, name] = path else { return None };
    if top != LOCKS.as_bytes() {
        return None;
    }
    Some((str::from_utf8(repo).ok()?, str::from_utf8(name).ok()?.strip_suffix(".lock")?))
}

/// Whether Python's `tempfile` could have chosen this name.
fn is_temporary(name: &[u8]) -> bool {
    let is_random = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
    name.strip_prefix(b"tmp").is_some_and(|rest| rest.len() == 8 && rest.iter().all(is_random))
}

/// Whether a file is created as by Python's `tempfile`. `mv`, `cp` and shells only open it for writing.
pub(super) const fn creates_temporary(flags: u32) -> bool {
    flags as i32 & (libc::O_ACCMODE | libc::O_EXCL) == libc::O_RDWR | libc::O_EXCL
}

/// Whether a file is a client's download of something published, so that its content may be dropped.
pub(super) fn is_download(path: &[Vec<u8>]) -> bool {
    match (addition(path, FileKind::File), path.last()) {
        (Addition::Temporary, _) => true,
        (Addition::ForBlob(_), Some(name)) => DOWNLOAD_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)),
        _ => false,
    }
}

/// Whether only the owner may do this with a directory that they have added, whatever its permissions.
pub(super) fn is_for_owner(call: &Call) -> bool {
    match call {
        // The kernel needs it to pass through the directory.
        Call::Getxattr { name, .. } => name != ACCESS,
        Call::Opendir { .. }
        | Call::Listxattr { .. }
        | Call::Setxattr { .. }
        | Call::Removexattr { .. }
        | Call::Setattr { .. } => true,
        _ => false,
    }
}

/// Whether the directories in this one are snapshots.
pub(super) fn has_snapshots(dir: &[Vec<u8>]) -> bool {
    dir.len() == 2 && part_of(dir) == SNAPSHOTS
}

/// Whether something published in this directory has a number of its own in each view, so that it can be
/// writable there.
pub(super) fn has_own_number(dir: &[Vec<u8>], attr: &Attr) -> bool {
    let is_ref = attr.kind == FileKind::File && attr.size <= REF_MAX && has_refs(dir);
    is_ref || attr.kind == FileKind::Directory
}

pub(super) fn has_refs(dir: &[Vec<u8>]) -> bool {
    part_of(dir) == REFS
}

/// The cluster's own locks are not in a view: they may have the names that clients want.
pub(super) fn is_hidden(dir: &[Vec<u8>], kind: FileKind) -> bool {
    kind != FileKind::Directory && dir.first().is_some_and(|name| name == LOCKS.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_downloads_of_clients_lose_their_content() {
        let is_dropped = |path: &str| is_download(&path.split('/').map(Vec::from).collect::<Vec<_>>());
        for path in
            ["tmpa1_b2c3d", "m/blobs/ab.incomplete", "m/blobs/ab.12345678.incomplete", "m/blobs/ab.sync.part"]
        {
            assert!(is_dropped(path), "{path}");
        }
        for path in [
            "tmp_results.pt",
            "tmp",
            "tmpresults",
            "m/tmpa1_b2c3d",
            "m/blobs/tmp_1.pt",
            "m/blobs/ab.old",
            "a.part",
        ] {
            assert!(!is_dropped(path), "{path}");
        }
    }
}
