//! What the places of a Hub cache are for, by their path. Pure.

use crate::request::Call;
use hfcache_base::acl::ACCESS;
use hfcache_base::meta::{Attr, FileKind};
use hfcache_layout::RepoId;
use hfcache_layout::paths::{BLOBS, FOLDERS, LOCKS, NO_EXIST, REFS, SNAPSHOTS, TREES};

/// The size of the largest ref. Larger files among the refs are shown like any other published file.
const REF_MAX: u64 = 4_096;
/// How the downloads of `huggingface_hub`, llama.cpp and the crate `hf-hub` end until they are complete.
const DOWNLOAD_SUFFIXES: [&[u8]; 4] = [b".incomplete", b".tmp", b".downloadInProgress", b".part"];
/// What clients create at the top of their cache, apart from repositories, locks and temporary files.
const TOP_NAMES: [&str; 6] =
    [LOCKS, BLOBS, "tmp", "CACHEDIR.TAG", "version.txt", "version_diffusers_cache.txt"];
/// The same for the directory of a repository.
const REPO_NAMES: [&str; 6] = [BLOBS, FOLDERS, NO_EXIST, REFS, SNAPSHOTS, TREES];
/// The shortest way to write a UUID.
const UUID_DIGITS: usize = 32;

/// What a new name outside of the published snapshots is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Addition<'a> {
    /// A ref, a lock or the like.
    Small,
    /// A temporary file of Python, into which old clients download.
    Temporary,
    /// The download or the lock of the blob with this name. It is only of use if that is published.
    ForBlob(&'a [u8]),
    /// A name that would look like content, and then vanish.
    Refused,
}

/// The directory of a repository that a path leads into.
pub(super) fn part_of(path: &[Vec<u8>]) -> &str {
    path.get(1).and_then(|name| str::from_utf8(name).ok()).unwrap_or_default()
}

/// Whether users may save files of their own in this directory, although it is outside of the snapshots.
pub(super) fn has_saved_files(dir: &[Vec<u8>]) -> bool {
    match dir {
        [] => true,
        [repo] => RepoId::from_directory(repo).is_some(),
        _ => false,
    }
}

/// Whether a name outside of the snapshots belongs to the bookkeeping of a client, which nobody misses once it is gone.
pub(super) fn is_bookkeeping(dir: &[Vec<u8>], name: &[u8]) -> bool {
    let usual = if dir.is_empty() { TOP_NAMES } else { REPO_NAMES };
    !has_saved_files(dir)
        || usual.iter().any(|usual| usual.as_bytes() == name)
        || dir.is_empty() && RepoId::from_directory(name).is_some()
        || name.ends_with(b".lock")
        || is_temporary(name)
        // `huggingface_hub` finds out the umask with such a file.
        || name.strip_prefix(b"tmp_").is_some_and(is_uuid)
}

fn is_uuid(text: &[u8]) -> bool {
    text.len() >= UUID_DIGITS && text.iter().all(|byte| byte.is_ascii_hexdigit() || *byte == b'-')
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
    fn a_name_that_no_client_uses_is_not_bookkeeping() {
        let is_dispensable = |path: &str| {
            let mut dir: Vec<_> = path.split('/').map(Vec::from).collect();
            let name = dir.pop().unwrap();
            is_bookkeeping(&dir, &name)
        };
        for path in [
            "version.txt",
            "models--a--b",
            ".locks/models--a--b",
            "tmpa1_b2c3d/dummy_file_src",
            "models--a--b/refs/v1",
            "models--a--b/download.lock",
            "models--a--b/tmp_0f8fad5b-d9cb-469f-a165-70867728950e",
        ] {
            assert!(is_dispensable(path), "{path}");
        }
        for path in ["scores.json", "tmp_results.pt", ".notes", "refs", "models--a--b/version.txt"] {
            assert!(!is_dispensable(path), "{path}");
        }
    }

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
