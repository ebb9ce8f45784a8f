//! The mirror: the copy of the site's trees below `imported` (docs/adr/0033-an-import-is-a-mirror.md).
//!
//! A path here is the absolute path in the source, in the form of [`encode`]. That of the root is empty.

pub mod plan;

use crate::repo_id::RepoId;
use crate::rules::readers::ReaderList;
use hfcache_base::InodeId;
use hfcache_base::meta::FileKind;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use serde::{Deserialize, Serialize};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// The directory of the mirror, at the top of the mount.
pub const IMPORTED: &str = "imported";
/// The directory in it where files are made before they get their names.
pub const STAGING: &str = ".incoming";
/// The attribute with a [`MirrorNote`].
pub const NOTE: &[u8] = b"trusted.hfcache.imported";
/// The most files, links and directories in one tree, because the command keeps them in memory.
pub const ENTRIES_MAX: usize = 5_000_000;
/// Where GPFS, NetApp, ZFS, CephFS and others show their snapshots.
pub const SNAPSHOT_DIRECTORIES: [&str; 5] = [".snapshot", ".snapshots", "~snapshot", ".zfs", ".snap"];

const ENCODED: &AsciiSet = &CONTROLS.add(b'%');

/// A name or path as text. File names need not be UTF-8, but JSON does.
pub fn encode(path: impl AsRef<OsStr>) -> String {
    percent_encode(path.as_ref().as_encoded_bytes(), ENCODED).to_string()
}

/// The reverse of [`encode`].
pub fn decode(text: &str) -> PathBuf {
    OsString::from_vec(percent_decode_str(text).collect()).into()
}

/// Where the mirror has a path, from the top of the mount.
pub fn in_mount(path: &str) -> PathBuf {
    decode(&format!("{IMPORTED}{path}"))
}

/// The directory and the name of a path; `None` for the root.
pub fn split(path: &str) -> Option<(&str, &str)> {
    path.rsplit_once('/')
}

/// A path and the directories above it, the innermost first.
pub fn way_to(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(path), |path| Some(split(path)?.0))
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// What tells whether two entries have the same content, without reading them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MirrorShape {
    pub kind: FileKind,
    /// The size of a file, or the number of a device.
    #[serde(default, skip_serializing_if = "is_default")]
    pub size: u64,
    /// Nanoseconds since 1970.
    pub mtime: i64,
    /// The encoded target of a link.
    #[serde(default, skip_serializing_if = "is_default")]
    pub target: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MirrorRights {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub acl: Option<Vec<u8>>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub default_acl: Option<Vec<u8>>,
}

impl MirrorRights {
    /// The rights of a file that has a token for the Hub.
    #[must_use]
    pub fn for_owner(&self) -> Self {
        Self { mode: self.mode & !0o077, acl: None, ..self.clone() }
    }
}

/// What an import has made an entry from. An entry that differs from its note was changed by somebody.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorNote {
    pub source: String,
    pub shape: MirrorShape,
    pub rights: MirrorRights,
    /// The hash of a file that has been read, as the name of a blob.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hash: Option<String>,
    /// Whether the cluster counts on the source for the bytes of this file.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_in_place: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_token: bool,
    /// Whether the import could not read this file. It is absent, so that no job takes its folder for complete.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_unread: bool,
    /// Whether the cluster has kept this file after the source had lost it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_rescued: bool,
    /// Whether a file system was mounted on this directory.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_mount: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub name: Option<MirrorName>,
    /// Only in a change: what the entry gets in place of this note.
    #[serde(default, skip_serializing_if = "is_default")]
    pub instead: Option<Box<KeptNote>>,
}

/// The note that an entry had in a backup. It has none if no import has made it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptNote {
    pub note: Option<MirrorNote>,
}

impl MirrorNote {
    pub const fn new(source: String, shape: MirrorShape, rights: MirrorRights) -> Self {
        Self {
            source,
            shape,
            rights,
            hash: None,
            is_in_place: false,
            has_token: false,
            is_unread: false,
            is_rescued: false,
            is_mount: false,
            name: None,
            instead: None,
        }
    }
}

/// The repository that a directory has also become.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorName {
    pub repo: RepoId,
    /// Its commit, unless it has several.
    pub commit: Option<String>,
    pub files: u64,
    /// While the directory and the repository give this fingerprint, another import has nothing to do for the name.
    pub fingerprint: String,
    /// The names that it had at earlier places, each with the commit that it had then.
    #[serde(default, skip_serializing_if = "is_default")]
    pub former: Vec<(RepoId, String)>,
}

/// An entry of the mirror as it is now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorEntry {
    pub ino: InodeId,
    /// The time of its last change of any kind, which nobody can set back.
    pub changed: i64,
    pub shape: MirrorShape,
    pub rights: MirrorRights,
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_absent: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub note: Option<MirrorNote>,
}

impl MirrorEntry {
    /// Its note, unless somebody has written to it since the import.
    pub fn untouched(&self) -> Option<&MirrorNote> {
        self.note.as_ref().filter(|note| self.shape.kind == FileKind::Directory || note.shape == self.shape)
    }
}

/// The entries of some directories.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct MirrorPage {
    /// Each with the position of its directory in the question, and its name.
    pub entries: Vec<(usize, String, MirrorEntry)>,
    /// How many of the directories are complete.
    pub done: usize,
    /// Where to go on in the next one.
    pub cookie: u64,
}

/// What an import has to know about a repository to leave it alone.
#[derive(Debug, Serialize, Deserialize)]
pub struct MirrorRepoState {
    /// Changes whenever an import might have work there again.
    pub state: String,
    pub readers: Option<ReaderList>,
}

/// Where a new file gets its bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum MirrorContent {
    /// It has none, or they are absent.
    Nothing,
    /// From a file of the cluster with the hash of its note.
    Duplicate,
    /// From the file with this name in the staging directory.
    Staged(String),
}

/// A change of the mirror. It names directories by their inodes, because their owners can rename them at any time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum MirrorChange {
    /// Makes a directory that only root may enter.
    MakeDirectory { dir: InodeId, name: String },
    /// Makes anything else, in one step.
    Put { dir: InodeId, replaces: Option<InodeId>, note: MirrorNote, content: MirrorContent },
    /// Gives an entry a note, with its rights and its time.
    Describe { ino: InodeId, note: MirrorNote },
    /// Ends the dependence of a stored file on its source.
    Keep { ino: InodeId },
    /// If it `keeps_stored`, a file stays if the cluster has its bytes.
    Remove { dir: InodeId, name: String, ino: InodeId, keeps_stored: bool },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum MirrorOutcome {
    Done(InodeId),
    /// The cluster has no such content.
    NoDuplicate,
    /// It was not removed, because it has the only copy of something.
    Kept,
    Failed(String),
}
