//! Where the content of a new bundle comes from.

use hfcache_base::InodeId;
use hfcache_base::meta::Presence;
use hfcache_base::seam::views::PRESENCE;
use hfcache_cache::cache::directory::hashing;
use hfcache_cache::cache::directory::place::DiskPlace;
use hfcache_layout::etag::ContentHash;
use hfcache_layout::mirror::decode;
use hfcache_layout::repo_id::RepoId;
use rustix::fs::{MemfdFlags, Mode, OFlags, fgetxattr, memfd_create, openat};
use std::collections::HashMap;
use std::fs::File;
use std::io::{Error, ErrorKind, Result, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The blobs that a backup could not read, with their holders and the reasons.
pub(crate) type Lost = HashMap<(Holder, String), String>;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Holder {
    Repo(RepoId),
    /// The file of the mirror with this path.
    Mirror(String),
}

/// Where a blob is.
pub(crate) struct Source {
    pub(crate) hash: ContentHash,
    pub(crate) size: u64,
    pub(crate) place: Place,
    pub(crate) holder: Holder,
    /// For errors: a file with this content.
    pub(crate) file: String,
}

pub(crate) enum Place {
    Cache(DiskPlace),
    Mirror(MirrorFile),
    Memory(Vec<u8>),
}

#[derive(Clone)]
pub(crate) struct MirrorFile {
    /// The directory of the mirror in the mount.
    pub(crate) top: Arc<Path>,
    pub(crate) path: String,
    pub(crate) ino: InodeId,
}

/// A path that leads to this very inode.
pub(crate) fn handle(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

impl Source {
    /// What to say if it does not have the content that its name stands for.
    pub(crate) fn wrong_content(&self) -> String {
        match &self.holder {
            Holder::Repo(repo) => format!("{} is damaged; run `hfcache verify {repo}`", self.file),
            Holder::Mirror(_) => format!("{} has changed while it was read", self.file),
        }
    }
}

impl Place {
    pub(crate) fn open(&self) -> Result<File> {
        match self {
            Self::Cache(place) => place.open(),
            Self::Mirror(file) => file.open(),
            Self::Memory(content) => {
                let mut file = File::from(memfd_create("blob", MemfdFlags::CLOEXEC)?);
                file.write_all(content)?;
                file.rewind().map(|()| file)
            }
        }
    }
}

impl MirrorFile {
    /// Its owner may have put anything in its place, so this follows no link, and only opens the same inode.
    pub(crate) fn open(&self) -> Result<File> {
        let path = decode(self.path.trim_start_matches('/'));
        let open = |dir: &File, name: &Path, flags: OFlags| {
            openat(dir, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()).map(File::from)
        };
        let mut names = path.iter();
        let name = names.next_back().unwrap_or_default();
        let dir = names
            .try_fold(File::open(&self.top)?, |dir, name| open(&dir, name.as_ref(), OFlags::DIRECTORY))?;
        let found = open(&dir, name.as_ref(), OFlags::PATH)?;
        let about = found.metadata()?;
        // The mount shows absent files with one block. Opening one would bring it.
        let mut presence = [0];
        let is_absent = about.blocks() == 1
            && fgetxattr(&dir, [PRESENCE.as_bytes(), name.as_encoded_bytes()].concat(), &mut presence)
                .is_ok()
            && presence != [Presence::Present as u8];
        if about.ino() != self.ino.0 || is_absent {
            return Err(Error::new(ErrorKind::NotFound, "it was replaced or evicted meanwhile"));
        }
        hashing::open(&handle(&found))
    }
}
