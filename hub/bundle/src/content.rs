//! Reads the blobs of an import, from a bundle or from the cache, and checks them.

use super::BundleProgress;
use super::cells::CellIndex;
use super::checksums::BlobChecksum;
use super::manifest::{BlobInfo, BundlePart, Manifest, Piece};
use super::part::{BLOCK, PartEntry, check_header, entry_name, part_size};
use super::stream::{BUFFER, check_size};
use hfcache_base::error::Context;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::directory::PlainCache;
use hfcache_cache::cache::directory::import_session::ImportSession;
use hfcache_cache::cache::directory::place::DiskPlace;
use hfcache_layout::etag::ContentHash;
use hfcache_layout::repo_id::RepoId;
use std::collections::HashMap;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// What a file takes on most disks is a multiple of this.
const DISK_BLOCK: u64 = 4 << 10;

/// Where the content of a blob comes from.
pub(crate) enum Source {
    Bundle,
    /// Another repository in the cache has it, at this path.
    Cache(String),
}

/// A blob that a repository lacks.
pub(crate) struct Job<'a> {
    pub(crate) etag: &'a str,
    pub(crate) info: BlobInfo<'a>,
    pub(crate) source: Source,
    pub(crate) repo: RepoId,
}

/// Receives content, piece by piece.
pub(crate) type Sink<'s> = &'s mut dyn FnMut(&[u8]) -> Result<()>;

pub(crate) struct Contents<'a> {
    pub(crate) cache: &'a PlainCache,
    pub(crate) manifest: &'a Manifest,
    pub(crate) parts: PartReader<'a>,
}

/// Reads the parts in the directory of a bundle.
pub(crate) struct PartReader<'a> {
    dir: &'a Path,
    manifest: &'a Manifest,
    /// For compressed parts, by their numbers.
    indexes: HashMap<usize, CellIndex>,
}

impl Job<'_> {
    pub(crate) const fn on_disk(&self) -> u64 {
        self.info.size.next_multiple_of(DISK_BLOCK)
    }

    /// The numbers of the parts that it reads.
    pub(crate) fn parts(&self) -> impl Iterator<Item = usize> {
        self.info.pieces.iter().map(|piece| piece.part)
    }
}

impl Contents<'_> {
    /// Returns `false` if a backup does not have the right content. For another bundle, that is an error.
    pub(crate) fn store(
        &self,
        session: &ImportSession,
        job: &Job<'_>,
        progress: BundleProgress<'_>,
        read: impl FnOnce(Sink<'_>) -> Result<()>,
    ) -> Result<bool> {
        let mut is_source_at_fault = false;
        let stored = session.store(job.etag, |file| {
            is_source_at_fault = true;
            let mut checksum = BlobChecksum::new(ContentHash::new(job.info.kind, job.etag), job.info.size);
            read(&mut |data| {
                checksum.update(data);
                let written = file.write_all(data).inspect_err(|_| is_source_at_fault = false);
                written.doing(|| format!("write blob {} of {}", job.etag, job.repo))?;
                progress(data.len() as u64);
                Ok(())
            })?;
            let sha256 = checksum.finish(|| file.try_clone().ok())?.sha256;
            if job.info.sha256.is_some_and(|expected| expected != sha256) {
                return Err(Error::new(
                    Kind::Corrupt,
                    format!("the content of blob {} is damaged", job.etag),
                ));
            }
            is_source_at_fault = false;
            Ok(())
        });
        match stored {
            Err(_) if is_source_at_fault && self.manifest.backup_of.is_some() => Ok(false),
            Err(e) if e.kind() == Kind::Corrupt => Err(e.context(self.advice(job))),
            stored => stored.map(|()| true),
        }
    }

    /// What to do if the content of a blob is wrong.
    fn advice(&self, job: &Job<'_>) -> String {
        if let Source::Cache(path) = &job.source {
            return format!(
                "{} reads as damaged; run `hfcache verify --remove`, which repairs or removes it, and repeat the import",
                self.cache.path().join(path).display()
            );
        }
        let parts = job.parts().filter_map(|number| self.manifest.parts.get(number));
        let parts: Vec<&str> = parts.map(|part| part.name.as_str()).collect();
        format!(
            "{} is damaged; copy it again and repeat the import (`hfcache bundle verify` finds all damage)",
            parts.join(" or ")
        )
    }

    /// Reads a blob from where it is.
    pub(crate) fn read(
        &self,
        job: &Job<'_>,
        take: Sink<'_>,
        mut read_piece: impl FnMut(&BundlePart, &Piece, Sink<'_>) -> Result<()>,
    ) -> Result<()> {
        if let Source::Cache(path) = &job.source {
            let name = self.cache.path().join(path).display().to_string();
            let file =
                DiskPlace::new(self.cache.path())?.join(path).open().doing(|| format!("open {name}"))?;
            return read_range(&file, &name, 0, job.info.size, take);
        }
        let pieces = &job.info.pieces;
        for (number, piece) in pieces.iter().enumerate() {
            let Some(part) = self.manifest.parts.get(piece.part) else { continue };
            let name = entry_name(job.etag, (pieces.len() > 1).then_some(number));
            let mut expected = Some(PartEntry { name, size: piece.size, unused: false });
            let mut entry = |data: &[u8]| match expected.take() {
                Some(entry) => {
                    let (header, content) = data.split_at(BLOCK as usize);
                    // The hash decides, and a backup may have the last copy.
                    if self.manifest.backup_of.is_none() {
                        check_header(header, &entry)?;
                    }
                    take(content)
                }
                None => take(data),
            };
            read_piece(part, piece, &mut entry)?;
        }
        Ok(())
    }
}

impl<'a> PartReader<'a> {
    pub(crate) fn new(dir: &'a Path, manifest: &'a Manifest) -> Self {
        Self { dir, manifest, indexes: HashMap::new() }
    }

    /// Fails unless a part in the directory of the bundle is whole.
    pub(crate) fn open_part(&mut self, number: usize) -> Result<()> {
        let Some(part) = self.manifest.parts.get(number) else { return Ok(()) };
        check_size(self.dir, part)?;
        if self.manifest.is_compressed() {
            let file =
                DiskPlace::new(self.dir)?.join(&part.name).open().doing(|| format!("open {}", part.name))?;
            let index = CellIndex::read(&file, part_size(&part.entries));
            let advice = || format!("read {}; copy it again and repeat the import", part.name);
            self.indexes.insert(number, index.doing(advice)?);
        }
        Ok(())
    }

    /// Reads a piece with its header from the directory of the bundle.
    pub(crate) fn read_piece(&self, part: &BundlePart, piece: &Piece, take: Sink<'_>) -> Result<()> {
        let file =
            DiskPlace::new(self.dir)?.join(&part.name).open().doing(|| format!("open {}", part.name))?;
        match self.indexes.get(&piece.part) {
            Some(index) => index.read_range(&file, piece.offset, BLOCK + piece.size, take),
            None if self.manifest.is_compressed() => {
                Err(Error::new(Kind::Corrupt, format!("{} is damaged", part.name)))
            }
            None => read_range(&file, &part.name, piece.offset, BLOCK + piece.size, take),
        }
    }
}

/// Reads a range of a file in pieces. The first one has at least a block.
pub(crate) fn read_range(
    file: &File,
    name: &str,
    mut offset: u64,
    mut size: u64,
    mut take: impl FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    let mut buffer = vec![0; size.min(BUFFER as u64) as usize];
    while size > 0 {
        let now = (buffer.len() as u64).min(size);
        let data = &mut buffer[..now as usize];
        file.read_exact_at(data, offset).map_err(|e| match e.kind() {
            ErrorKind::UnexpectedEof => Error::new(Kind::Corrupt, format!("{name} is too short")),
            _ => Error::io(e).context(format!("read {name}")),
        })?;
        take(data)?;
        offset += now;
        size -= now;
    }
    Ok(())
}
