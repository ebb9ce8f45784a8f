//! Bundles carry repositories to a cluster without internet access: tar files with blobs, each stored once,
//! and a manifest with everything else. The format is described in docs/formats/bundle.md. All calls block.
//!
//! ```text
//! scan        what to pack, from a cache        create   writes a bundle
//! manifest    what a bundle contains            verify   checks one without importing it
//! part        tar files: layout and headers     import   adds one to a cache
//! checksums   hashes of blobs                   signature
//! stream      input and output of parts         download gets what to pack from a Hub
//! cells       compressed parts                  archive  a bundle from a pipe
//! seal        the checksum of a manifest        backup   a bundle that is kept up to date
//! sessions    repositories during an import     listing  what a backup lists
//! content     reads blobs for an import         old_parts which of its parts stay
//! have        what the other side has           restored what a cluster has taken from one
//!                                               mirror   the mirror in a backup
//! ```

mod archive;
mod backup;
mod cells;
mod checksums;
mod content;
mod create;
mod download;
#[doc(hidden)]
pub mod fuzz;
mod have;
mod import;
mod listing;
mod manifest;
mod mirror;
mod old_parts;
mod part;
mod restored;
mod scan;
mod seal;
mod sessions;
mod signature;
mod stream;
mod verify;

pub use archive::{ArchivedParts, BundleArchive};
pub use backup::{BackedUp, BackupNode, CacheBackup};
pub use create::BundlePlan;
pub use download::{Downloader, Remote};
pub use have::{Have, blobs_of};
pub use import::{BundleImport, ImportScope, ImportedReaders, RefChange};
pub use manifest::bans::Bans;
pub use manifest::mirror::BundledMirror;
pub use manifest::{BundlePart, BundledFile, BundledRecords, BundledRepo, CLUSTER_PREFIX, Manifest};
pub use mirror::pages::SavedMirror;
pub use mirror::restore::RestoredMirror;
pub use mirror::save::{MirrorFileState, MirrorOfBackup};
pub use restored::RestoredSoFar;
pub use scan::Chosen;
pub use signature::{BundleKey, BundleSigner, generate_key};
pub use verify::{lacking, verify};

use aws_lc_rs::digest::{SHA256, digest};
use hfcache_base::error::Context;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::directory::place::DiskPlace;
use hfcache_layout::etag::hex;
use hfcache_layout::origin::CommitSource;
use hfcache_layout::rules::imported::Author;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const MANIFEST: &str = "manifest.json";
const SIGNATURE: &str = "manifest.json.minisig";
/// Only a backup has it, with a signature of its own.
const COPY: &str = "manifest.json.copy";
const COPY_SIGNATURE: &str = "manifest.json.copy.minisig";
/// Largest signature to read.
const SIGNATURE_MAX: u64 = 4 << 10;

/// Receives the number of bytes that are done, from several threads.
pub type BundleProgress<'a> = &'a (dyn Fn(u64) + Sync);

/// A bundle whose manifest has been read, but not checked.
#[derive(Clone, Debug)]
pub struct Bundle {
    pub dir: PathBuf,
    pub(crate) manifest: Vec<u8>,
    /// The signatures of the manifest and of its copy.
    pub(crate) signatures: Vec<String>,
    /// Whether the copy stands in for a manifest that is damaged or missing.
    pub uses_copy: bool,
    /// Who could have written its manifest.
    pub author: Author,
}

/// The content of a file, and who could have written it.
fn read_file(path: &Path, max: u64) -> Result<(Vec<u8>, Author)> {
    let file = DiskPlace::new(path.parent().unwrap_or(path))?.join(path.file_name().unwrap_or_default());
    let before = file.author()?;
    let content = file.read(max).map_err(|e| match e.kind() {
        ErrorKind::FileTooLarge => {
            Error::new(Kind::TooLarge, format!("it is larger than the limit of {} KiB", max >> 10))
        }
        _ => e.into(),
    })?;
    Ok((content, if file.author()? == before { before } else { Author::Anybody }))
}

/// The name of a file until it is complete.
fn draft_of(path: &Path) -> PathBuf {
    path.with_added_extension("incomplete")
}

/// Where the signature of a manifest is. A backup replaces the manifest first, and can end before the signature
/// has its name.
fn signature_of(manifest: &Path) -> PathBuf {
    let signature = manifest.with_added_extension("minisig");
    let draft = draft_of(&signature);
    if draft.exists() && !draft_of(manifest).exists() { draft } else { signature }
}

impl Bundle {
    /// Finds a bundle by its directory or its manifest.
    pub fn open(path: &Path) -> Result<Self> {
        let dir = if path.is_dir() { path } else { path.parent().unwrap_or(path) };
        let is_part = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"part-"));
        if is_part && path.is_file() {
            let what =
                format!("{} is only a part of a bundle; name the directory that it is in", path.display());
            return Err(Error::new(Kind::Invalid, what));
        }
        let path = if path.is_dir() { path.join(MANIFEST) } else { path.to_owned() };
        let copy = path.with_added_extension("copy");
        let mut read = read_file(&path, manifest::MANIFEST_MAX);
        let mut uses_copy = false;
        if copy.exists()
            && !read.as_ref().is_ok_and(|(json, _)| seal::is_sound(json))
            && let Ok(spare) = read_file(&copy, manifest::MANIFEST_MAX)
        {
            (read, uses_copy) = (Ok(spare), true);
        }
        let (manifest, author) = match read {
            Err(e) if e.kind() == Kind::NotFound => {
                let what =
                    format!("{} does not exist; use the directory of a complete bundle", path.display());
                return Err(Error::new(Kind::NotFound, what));
            }
            read => read.doing(|| format!("read {}", path.display()))?,
        };
        let spare = read_file(&signature_of(&copy), SIGNATURE_MAX).ok();
        let signature = signature_of(&path);
        let signature = match read_file(&signature, SIGNATURE_MAX) {
            Err(e) if e.kind() == Kind::NotFound || spare.is_some() => None,
            read => Some(read.doing(|| format!("read {}", signature.display()))?),
        };
        let signatures =
            signature.into_iter().chain(spare).map(|(text, _)| String::from_utf8_lossy(&text).into_owned());
        Ok(Self { dir: dir.to_owned(), manifest, signatures: signatures.collect(), uses_copy, author })
    }

    /// As the origin of its commits. `key` has signed it.
    pub fn source(&self, key: Option<&BundleKey>) -> CommitSource {
        let manifest = hex(digest(&SHA256, &self.manifest));
        CommitSource::Bundle { manifest, key: key.map(BundleKey::to_string) }
    }

    pub fn manifest(&self) -> Result<Manifest> {
        Manifest::parse(&self.manifest)
    }
}

fn free_space(dir: &Path) -> Result<u64> {
    let found = rustix::fs::statvfs(dir).map_err(std::io::Error::from)?;
    Ok(found.f_bavail.saturating_mul(found.f_frsize))
}

/// Fails if a file system has less space than needed.
fn require_space(dir: &Path, needed: u64) -> Result<()> {
    let free = free_space(dir)?;
    if free >= needed {
        return Ok(());
    }
    let what = format!(
        "{} MiB more are needed in {}; free some space and repeat the command",
        (needed - free).div_ceil(1 << 20),
        dir.display()
    );
    Err(Error::new(Kind::NoSpace, what))
}

/// Says how much is missing if a disk has become full.
fn explain_full(error: Error, dir: &Path, left: u64) -> Error {
    if error.kind().is_full() { require_space(dir, left.max(1)).err().unwrap_or(error) } else { error }
}
