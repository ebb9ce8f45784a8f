//! Writes bundles.

use super::cells::index_size;
use super::checksums::BlobChecksums;
use super::import::public_blobs;
use super::manifest::{BundlePart, Manifest};
use super::part::{
    BLOCK, END, PartEntry, header, parse_entry_name, part_name, part_size, plan as plan_parts,
};
use super::scan::Chosen;
use super::scan::Scan;
use super::signature::BundleSigner;
use super::stream::write_part;
use super::verify::check_part;
use super::{BundleProgress, MANIFEST, SIGNATURE, explain_full, require_space};
use crate::cache::directory::PlainCache;
use crate::cache::directory::sync::{create_dirs, sync_dir};
use crate::layout::repo_id::is_hex;
use crate::units::date;
use hfcache_base::error::Context;
use hfcache_base::meta::Timestamp;
use hfcache_base::{Error, Kind, Result};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Seek, SeekFrom};
use std::path::Path;
use std::time::SystemTime;

/// Smallest size of a part.
const PART_MIN: u64 = 1 << 20;

/// The names of the blobs that a bundle for this cache may leave out, for [`BundlePlan::new`].
pub fn blobs_of(cache: &PlainCache) -> Result<BTreeSet<String>> {
    Ok(public_blobs(cache)?.into_keys().collect())
}

/// Parses a list of blobs, one per line.
pub fn parse_blobs(text: &str) -> Result<BTreeSet<String>> {
    let blob = |(number, line): (usize, &str)| {
        if is_hex(line, 40) || is_hex(line, 64) {
            Ok(line.to_owned())
        } else {
            let what = format!(
                "line {} is not the name of a blob; use a list from `hfcache bundle have`",
                number + 1
            );
            Err(Error::new(Kind::Invalid, what))
        }
    };
    text.lines().map(str::trim).enumerate().filter(|(_, line)| !line.is_empty()).map(blob).collect()
}

/// A bundle that can be written.
pub struct BundlePlan {
    scan: Scan,
    parts: Vec<Vec<PartEntry>>,
    part_max: Option<u64>,
    is_compressed: bool,
}

impl BundlePlan {
    /// Packs what was chosen, without blobs that the other side has. `part_max` limits the size of files.
    /// `partial` accepts commits of which files are missing.
    pub fn new(
        chosen: &Chosen,
        have: &BTreeSet<String>,
        part_max: Option<u64>,
        partial: bool,
    ) -> Result<Self> {
        if part_max.is_some_and(|max| max < PART_MIN) {
            return Err(Error::new(Kind::Invalid, "parts must have at least 1 MiB"));
        }
        let mut scan = Scan::new(chosen, partial)?;
        scan.order.retain(|etag| !have.contains(etag));
        let parts = plan_parts(scan.blobs(), part_max);
        Ok(Self { scan, parts, part_max, is_compressed: false })
    }

    /// Compresses the parts. Version 0.1.0 cannot read such a bundle.
    pub fn compress(&mut self) {
        // A part that does not shrink grows by its index.
        self.parts = plan_parts(self.scan.blobs(), self.part_max.map(|max| max - index_size(max)));
        self.is_compressed = true;
    }

    /// The size of all blobs in the bundle.
    pub fn bytes(&self) -> u64 {
        self.parts.iter().flatten().map(|entry| entry.size).sum()
    }

    /// Writes the bundle. Keeps parts that an interrupted run has left.
    pub fn write(
        self,
        dir: &Path,
        signer: Option<&BundleSigner>,
        progress: BundleProgress<'_>,
    ) -> Result<Manifest> {
        create_dirs(dir).doing(|| format!("create {}", dir.display()))?;
        self.check_directory(dir)?;
        let mut left: u64 = self.parts.iter().map(|part| part_size(part)).sum();
        let name = |number| part_name(number, self.is_compressed);
        let old = |number| fs::metadata(dir.join(name(number))).map_or(0, |found| found.len());
        // Nobody knows yet how much the parts will shrink.
        if !self.is_compressed {
            require_space(dir, left.saturating_sub((0..self.parts.len()).map(old).sum()))?;
        }
        let mut checksums = BlobChecksums::default();
        let mut parts = Vec::new();
        for (number, entries) in self.parts.iter().enumerate() {
            let name = name(number);
            let path = dir.join(&name);
            let sha256 = match self.keep(&path, entries, &mut checksums, progress) {
                Some(sha256) => sha256,
                None => {
                    let written = self.part(&path, entries, &mut checksums, progress);
                    written.map_err(|e| explain_full(e, dir, left)).doing(|| format!("write {name}"))?
                }
            };
            left -= part_size(entries);
            let size = fs::metadata(&path)?.len();
            parts.push(BundlePart { name, size, sha256, entries: entries.clone() });
        }
        let mut repositories = self.scan.repositories;
        for file in repositories.iter_mut().flat_map(|repo| &mut repo.files).filter(|file| !file.missing) {
            if let Some(sha256) = checksums.right.get(file.etag()) {
                file.sha256 = Some(sha256.clone());
            }
        }
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let now = date(Timestamp(now as i64 * 1_000_000_000));
        let manifest = Manifest::new(now, repositories, parts, self.is_compressed);
        manifest.blobs()?;
        let json = manifest.to_json()?;
        // The bundle is complete when it has a manifest.
        match signer {
            Some(signer) => put(dir, SIGNATURE, signer.sign(&json)?.as_bytes())?,
            // An interrupted run may have left one.
            None => match fs::remove_file(dir.join(SIGNATURE)) {
                Err(e) if e.kind() != ErrorKind::NotFound => return Err(e.into()),
                _ => {}
            },
        }
        sync_dir(dir)?;
        put(dir, MANIFEST, &json)?;
        sync_dir(dir)?;
        Ok(manifest)
    }

    /// Refuses a directory with another bundle, or with parts of one that would stay.
    fn check_directory(&self, dir: &Path) -> Result<()> {
        let last = part_name(self.parts.len(), self.is_compressed);
        for name in [MANIFEST, &last, &part_name(0, !self.is_compressed)] {
            if dir.join(name).exists() {
                let what = format!("{} already has a {name}; choose an empty directory", dir.display());
                return Err(Error::new(Kind::Exists, what));
            }
        }
        Ok(())
    }

    fn size(&self, etag: &str) -> u64 {
        self.scan.sources.get(etag).map_or(0, |source| source.size)
    }

    /// The sha256 of a complete part of an interrupted run; `None` if there is none, or if it is another one.
    fn keep(
        &self,
        path: &Path,
        entries: &[PartEntry],
        checksums: &mut BlobChecksums,
        progress: BundleProgress<'_>,
    ) -> Option<String> {
        if !self.is_compressed && fs::metadata(path).ok()?.len() != part_size(entries) {
            return None;
        }
        let mut kept = checksums.clone();
        let sha256 =
            check_part(path, entries, self.is_compressed, |etag| self.size(etag), &mut kept, &|_| ()).ok()?;
        *checksums = kept;
        progress(entries.iter().map(|entry| entry.size).sum());
        Some(sha256)
    }

    fn part(
        &self,
        path: &Path,
        entries: &[PartEntry],
        checksums: &mut BlobChecksums,
        progress: BundleProgress<'_>,
    ) -> Result<String> {
        let temporary = path.with_added_extension("incomplete");
        let sha256 = write_part(&temporary, self.is_compressed, |writer| {
            for entry in entries {
                let Some((etag, _)) = parse_entry_name(&entry.name) else { continue };
                let Some(source) = self.scan.sources.get(etag) else { continue };
                writer.write(header(entry)?.as_bytes())?;
                checksums.entry(entry, source.size, |checksum| {
                    let mut file = source.place.open()?;
                    file.seek(SeekFrom::Start(source.size - checksum.left()))?;
                    writer.copy(&mut file, entry.size, |data| {
                        checksum.update(data);
                        progress(data.len() as u64);
                    })
                })
                .doing(|| {
                    format!(
                        "{}; if `hfcache verify` finds it damaged, too, download it again with `hf download --force-download`",
                        source.file
                    )
                })?;
                writer.write(
                    &[0; BLOCK as usize][..(entry.size.next_multiple_of(BLOCK) - entry.size) as usize],
                )?;
            }
            writer.write(&[0; END as usize])
        })?;
        fs::rename(temporary, path)?;
        Ok(sha256)
    }
}

fn put(dir: &Path, name: &str, content: &[u8]) -> Result<()> {
    let temporary = dir.join(format!("{name}.incomplete"));
    let write = || {
        fs::write(&temporary, content)?;
        File::open(&temporary)?.sync_all()?;
        fs::rename(&temporary, dir.join(name))
    };
    write().doing(|| format!("write {name}"))
}
