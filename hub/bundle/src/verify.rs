//! Checks a bundle without importing it: its parts against its manifest, and a backup against its lists of files.

use super::checksums::BlobChecksums;
use super::manifest::{BundledFile, MANIFEST_MAX, Manifest};
use super::mirror::pages::SavedMirror;
use super::part::{BLOCK, END, PartEntry, check_header, parse_entry_name, part_size};
use super::stream::{check_size, read_part};
use super::{Bundle, BundleProgress, COPY, MANIFEST, read_file, seal};
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::etag::ContentHash;
use hfcache_layout::units::first_names;
use hfcache_layout::weights::roles::format_of;
use std::path::Path;

/// This program took stored files for another format of the weights, and saved them as if nobody had fetched them.
const HIDING_TOOL: &str = "hfcache 0.6.0";

/// Names the files that a backup should have and lacks, in one line for each commit. It needs all listed files of an
/// upload or a folder, unless it says that it leaves them out. Of a download, the cache itself may only have a part.
pub fn lacking(manifest: &Manifest) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    if manifest.backup_of.is_none() {
        return Ok(lines);
    }
    for repo in &manifest.repositories {
        let may_have_hidden = manifest.tool == HIDING_TOOL && !repo.has_only_names();
        let is_due =
            |file: &BundledFile| !repo.is_download() || may_have_hidden && format_of(&file.path).is_some();
        let missing =
            repo.files.iter().filter(|file| file.missing && !repo.left_out.contains_key(&file.path));
        let paths: Vec<&String> = missing.filter(|file| is_due(file)).map(|file| &file.path).collect();
        if !paths.is_empty() {
            lines.push(format!("{} of {}@{:.8}", first_names(paths), repo.id()?, repo.commit));
        }
    }
    Ok(lines)
}

/// Reads a part, checks its entries and the blobs that end in it, and returns its sha256. `blob` knows the
/// hash and the size of blobs.
pub(crate) fn check_part(
    path: &Path,
    entries: &[PartEntry],
    is_compressed: bool,
    blob: impl Fn(&str) -> Option<(ContentHash, u64)>,
    checksums: &mut BlobChecksums,
    progress: BundleProgress<'_>,
) -> Result<String> {
    read_part(path, is_compressed.then(|| part_size(entries)), |reader| {
        for entry in entries {
            let mut header = Vec::with_capacity(BLOCK as usize);
            reader.read(BLOCK, |data| header.extend_from_slice(data))?;
            check_header(&header, entry)?;
            if entry.unused {
                reader.read(entry.size.next_multiple_of(BLOCK), |_| ())?;
                continue;
            }
            let (hash, size) =
                parse_entry_name(&entry.name).and_then(|(etag, _)| blob(etag)).ok_or(Kind::Internal)?;
            checksums.entry(
                &hash,
                size,
                || None,
                |checksum| {
                    reader.read(entry.size, |data| {
                        checksum.update(data);
                        progress(data.len() as u64);
                    })
                },
            )?;
            reader.read(entry.size.next_multiple_of(BLOCK) - entry.size, |_| ())?;
        }
        reader.read(END, |_| ())
    })
}

/// Checks the checksum of each part and the content of each blob. Returns what is wrong.
pub fn verify(bundle: &Bundle, manifest: &Manifest, progress: BundleProgress<'_>) -> Result<Vec<Error>> {
    let blobs = manifest.blobs()?;
    let mut damage = Vec::new();
    if bundle.uses_copy {
        damage.push(Error::new(
            Kind::Corrupt,
            format!("{MANIFEST} is damaged or missing, but its copy is sound"),
        ));
    }
    let copy = bundle.dir.join(COPY);
    if copy.exists() && !read_file(&copy, MANIFEST_MAX).is_ok_and(|(json, _)| seal::is_sound(&json)) {
        damage.push(Error::new(Kind::Corrupt, format!("{COPY} is damaged")));
    }
    let mut checksums = BlobChecksums::default();
    for part in &manifest.parts {
        let checked = check_size(&bundle.dir, part).and_then(|()| {
            let blob =
                |etag: &str| blobs.get(etag).map(|blob| (ContentHash::new(blob.kind, etag), blob.size));
            let path = bundle.dir.join(&part.name);
            let sha256 =
                check_part(&path, &part.entries, manifest.is_compressed(), blob, &mut checksums, progress)?;
            if sha256 == part.sha256 {
                Ok(())
            } else {
                Err(Error::new(Kind::Corrupt, "the checksum is wrong; copy the file again"))
            }
        });
        if let Err(error) = checked {
            damage.push(error.context(part.name.clone()));
            // A blob that began in this part cannot be checked in the next one.
            checksums = BlobChecksums::default();
        }
    }
    for (etag, right) in &checksums.right {
        if blobs.get(etag.as_str()).and_then(|blob| blob.sha256).is_some_and(|sha256| sha256 != right.sha256)
        {
            damage
                .push(Error::new(Kind::Corrupt, format!("the manifest has another sha256 for blob {etag}")));
        }
    }
    match SavedMirror::read(&bundle.dir, manifest) {
        Ok(mirror) => damage
            .extend(mirror.and_then(|mirror| mirror.damage()).map(|what| Error::new(Kind::Corrupt, what))),
        Err(error) => damage.push(error),
    }
    Ok(damage)
}
