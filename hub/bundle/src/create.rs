//! Writes bundles.

use super::cells::index_size;
use super::checksums::{BlobChecksums, RightBlob};
use super::have::Have;
use super::manifest::{BundlePart, BundledFile, Manifest, is_guarded};
use super::part::{
    BLOCK, END, PartEntry, header, parse_entry_name, part_name, part_size, plan as plan_parts,
};
use super::scan::source::Lost;
use super::scan::{Chosen, Scan};
use super::signature::BundleSigner;
use super::stream::write_part;
use super::verify::check_part;
use super::{BundleProgress, MANIFEST, SIGNATURE, draft_of, explain_full, require_space};
use hfcache_base::error::Context;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::directory::sync::{create_dirs, sync_dir};
use hfcache_layout::etag::ContentHash;
use hfcache_layout::origin::from_unix_seconds;
use hfcache_layout::tree::RepoFile;
use hfcache_layout::units::date;
use std::collections::HashSet;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::SystemTime;

/// Smallest size of a part.
const PART_MIN: u64 = 1 << 20;

/// A bundle that can be written.
pub struct BundlePlan {
    scan: Scan,
    parts: Vec<Vec<PartEntry>>,
    part_max: Option<u64>,
    is_compressed: bool,
    /// See [`Manifest::backup_of`].
    backup_of: Option<String>,
    /// The parts of earlier runs of that backup, which come before the new ones.
    kept: Vec<BundlePart>,
    /// The number of the first new part.
    first: usize,
    /// The sha256 of the blobs in the kept parts.
    checksums: BlobChecksums,
}

/// Reads zeros after an error, so that the entry of a backup keeps its size.
struct Padded(io::Result<File>);

impl Read for Padded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.as_mut().map(|file| file.read(buffer)) {
            Ok(Ok(0)) if !buffer.is_empty() => self.0 = Err(ErrorKind::UnexpectedEof.into()),
            Ok(Err(e)) if e.kind() != ErrorKind::Interrupted => self.0 = Err(e),
            Ok(read) => return read,
            Err(_) => {}
        }
        buffer.fill(0);
        Ok(buffer.len())
    }
}

fn etag_of(entry: &PartEntry) -> &str {
    parse_entry_name(&entry.name).map_or("", |(etag, _)| etag)
}

impl BundlePlan {
    /// Packs what was chosen, without blobs that the other side has. `part_max` limits the size of files.
    /// `partial` accepts commits of which files are missing.
    pub fn new(chosen: &Chosen, have: &Have, part_max: Option<u64>, partial: bool) -> Result<Self> {
        let mut scan = Scan::new(chosen, have, partial)?;
        let mut needed = HashSet::new();
        for repo in &scan.repositories {
            let id = repo.id()?;
            needed.extend(repo.present().map(BundledFile::etag).filter(|etag| !have.has(&id, etag)));
        }
        scan.order.retain(|etag| needed.contains(etag.as_str()));
        Self::of(scan, part_max)
    }

    fn of(scan: Scan, part_max: Option<u64>) -> Result<Self> {
        if part_max.is_some_and(|max| max < PART_MIN) {
            return Err(Error::new(Kind::Invalid, "parts must have at least 1 MiB"));
        }
        let parts = plan_parts(scan.blobs(), part_max);
        let (backup_of, kept, first, checksums) = Default::default();
        Ok(Self { scan, parts, part_max, is_compressed: false, backup_of, kept, first, checksums })
    }

    /// Packs what a backup does not have in its `kept` parts. The new ones begin with the number `first`.
    pub(crate) fn continuing(
        mut scan: Scan,
        source: String,
        kept: Vec<BundlePart>,
        first: usize,
        part_max: Option<u64>,
    ) -> Result<Self> {
        let have: HashSet<&str> =
            kept.iter().flat_map(|part| &part.entries).filter(|entry| !entry.unused).map(etag_of).collect();
        let mut order = std::mem::take(&mut scan.order);
        let wanted = scan.wanted();
        order.retain(|etag| wanted.contains_key(etag.as_str()) && !have.contains(etag.as_str()));
        scan.order = order;
        Ok(Self { backup_of: Some(source), kept, first, ..Self::of(scan, part_max)? })
    }

    /// Takes the hashes of the blobs in the kept parts from the manifest that had them.
    pub(crate) fn take_checksums(&mut self, last: &Manifest) -> Result<()> {
        let files = last.repositories.iter().flat_map(|repo| repo.present());
        self.checksums.right.extend(files.filter_map(|file| {
            Some((
                file.etag().to_owned(),
                RightBlob { kind: file.content_hash().kind, sha256: file.sha256.clone()? },
            ))
        }));
        if let Some(mirror) = &mut self.scan.mirror {
            for (etag, blob) in
                last.blobs()?.iter().filter(|(etag, _)| self.scan.of_mirror.contains_key(**etag))
            {
                mirror.note_kind(etag, blob.kind);
            }
        }
        Ok(())
    }

    /// Leaves out new content from the Hub or the mirror that does not fit into so many bytes. Returns how many blobs that is.
    pub(crate) fn fit_into(&mut self, mut free: u64) -> usize {
        let Scan { order, sources, indispensable, .. } = &mut self.scan;
        let before = order.len();
        order.sort_by_key(|etag| !indispensable.contains(etag));
        order.retain(|etag| {
            let size = sources.get(etag).map_or(0, |source| source.size) + 2 * BLOCK + END;
            let is_taken = size <= free || indispensable.contains(etag);
            free = free.saturating_sub(if is_taken { size } else { 0 });
            is_taken
        });
        let left_out = before - order.len();
        self.parts = plan_parts(self.scan.blobs(), self.part_max);
        left_out
    }

    /// Distributes the blobs in another way.
    pub(crate) fn group(&mut self, group: impl FnOnce(Vec<(&str, u64)>) -> Vec<Vec<PartEntry>>) {
        self.parts = group(self.scan.blobs().collect());
    }

    fn is_private(&self) -> bool {
        is_guarded(self.backup_of.as_deref(), &self.scan.repositories, &self.scan.records)
    }

    /// Compresses the parts.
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
        let is_private = self.is_private();
        let (manifest, _) = self.write_parts(dir, progress)?;
        let json = manifest.to_json()?;
        // The bundle is complete when it has a manifest.
        let signature = dir.join(SIGNATURE);
        match signer {
            Some(signer) => {
                put_draft(dir, SIGNATURE, signer.sign(&json)?.as_bytes(), is_private)?;
                fs::rename(draft_of(&signature), &signature)?;
            }
            // An interrupted run may have left one.
            None => [draft_of(&signature), signature].iter().try_for_each(|path| remove(path))?,
        }
        sync_dir(dir)?;
        put_draft(dir, MANIFEST, &json, is_private)?;
        fs::rename(draft_of(&dir.join(MANIFEST)), dir.join(MANIFEST))?;
        sync_dir(dir)?;
        Ok(manifest)
    }

    /// Writes the new parts, and returns the manifest for them.
    pub(crate) fn write_parts(
        mut self,
        dir: &Path,
        progress: BundleProgress<'_>,
    ) -> Result<(Manifest, Lost)> {
        let mut checksums = std::mem::take(&mut self.checksums);
        let mut parts = std::mem::take(&mut self.kept);
        let mut left: u64 = self.parts.iter().map(|part| part_size(part)).sum();
        let name = |number| part_name(self.first + number, self.is_compressed);
        let old = |number| fs::metadata(dir.join(name(number))).map_or(0, |found| found.len());
        // Nobody knows yet how much the parts will shrink.
        if !self.is_compressed {
            require_space(dir, left.saturating_sub((0..self.parts.len()).map(old).sum()))?;
        }
        let mut lost = Lost::new();
        for (number, entries) in self.parts.iter().enumerate() {
            let name = name(number);
            let path = dir.join(&name);
            let sha256 = match self.keep(&path, entries, &mut checksums, progress) {
                Some(sha256) => sha256,
                None => {
                    let written = self.part(&path, entries, &mut checksums, &mut lost, progress);
                    written.map_err(|e| explain_full(e, dir, left)).doing(|| format!("write {name}"))?
                }
            };
            left -= part_size(entries);
            let size = fs::metadata(&path)?.len();
            parts.push(BundlePart { name, size, sha256, entries: entries.clone(), checked: None });
        }
        sync_dir(dir)?;
        let is_lost: HashSet<&str> = lost.keys().map(|(_, etag)| etag.as_str()).collect();
        for entry in parts.iter_mut().flat_map(|part| &mut part.entries) {
            entry.unused |= is_lost.contains(etag_of(entry));
        }
        let packed: HashSet<&str> =
            parts.iter().flat_map(|part| &part.entries).filter(|entry| !entry.unused).map(etag_of).collect();
        let Scan { mut repositories, records, mirror, of_mirror, .. } = self.scan;
        if self.backup_of.is_some() {
            for repo in &mut repositories {
                let has_no_room = |file: &&BundledFile| {
                    !file.missing && !packed.contains(file.etag()) && !is_lost.contains(file.etag())
                };
                repo.left_out
                    .extend(repo.files.iter().filter(has_no_room).map(|file| (file.path.clone(), file.size)));
            }
        }
        for file in repositories.iter_mut().flat_map(|repo| &mut repo.files).filter(|file| !file.missing) {
            // A backup continues no other bundle.
            file.missing = self.backup_of.is_some() && !packed.contains(file.etag());
            if let Some(RightBlob { kind, sha256 }) = checksums.right.get(file.etag()) {
                if *kind != file.content_hash().kind {
                    let hash = ContentHash::new(*kind, file.etag());
                    *file =
                        BundledFile::new(RepoFile::of_hash(file.path.clone(), hash, file.size), file.missing);
                }
                file.sha256 = Some(sha256.clone());
            }
        }
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let now = date(from_unix_seconds(now));
        let mut manifest =
            Manifest::new(now, self.backup_of, repositories, records, parts, self.is_compressed);
        if let Some(mut mirror) = mirror {
            for (etag, right) in checksums.right.iter().filter(|(etag, _)| of_mirror.contains_key(*etag)) {
                mirror.note_kind(etag, right.kind);
            }
            manifest.add_mirror(mirror);
        }
        manifest.blobs()?;
        Ok((manifest, lost))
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

    fn blob(&self, etag: &str) -> Option<(ContentHash, u64)> {
        self.scan.sources.get(etag).map(|source| (source.hash.clone(), source.size))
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
        if !path.is_file() {
            return None;
        }
        let mut kept = checksums.clone();
        let sha256 =
            check_part(path, entries, self.is_compressed, |etag| self.blob(etag), &mut kept, &|_| ()).ok()?;
        if self.is_private() && fs::metadata(path).ok()?.permissions().mode() & 0o077 != 0 {
            fs::set_permissions(path, Permissions::from_mode(0o600)).ok()?;
        }
        *checksums = kept;
        progress(entries.iter().map(|entry| entry.size).sum());
        Some(sha256)
    }

    fn part(
        &self,
        path: &Path,
        entries: &[PartEntry],
        checksums: &mut BlobChecksums,
        lost: &mut Lost,
        progress: BundleProgress<'_>,
    ) -> Result<String> {
        let temporary = draft_of(path);
        let sha256 = write_part(create_file(&temporary, self.is_private())?, self.is_compressed, |writer| {
            for entry in entries {
                let Some(source) = self.scan.sources.get(etag_of(entry)) else { continue };
                writer.write(header(entry)?.as_bytes())?;
                let mut reason = None;
                let copied = checksums.entry(
                    &source.hash,
                    source.size,
                    || source.place.open().ok(),
                    |checksum| {
                        let at = SeekFrom::Start(source.size - checksum.left());
                        let file = source.place.open().and_then(|mut file| file.seek(at).map(|_| file));
                        let seen = |data: &[u8]| {
                            checksum.update(data);
                            progress(data.len() as u64);
                        };
                        if self.backup_of.is_none() {
                            return writer.copy(&mut file?, entry.size, seen);
                        }
                        let mut padded = Padded(file);
                        writer.copy(&mut padded, entry.size, seen)?;
                        reason = padded.0.err().map(|e| format!("{} cannot be read: {e}", source.file));
                        Ok(())
                    },
                );
                match copied {
                    Err(e) if e.kind() == Kind::Corrupt && self.backup_of.is_some() => {
                        let reason = reason.unwrap_or_else(|| source.wrong_content());
                        lost.insert((source.holder.clone(), etag_of(entry).to_owned()), reason);
                    }
                    Err(e) if e.kind() == Kind::AccessDenied => {
                        return Err(e).doing(|| format!("{}; `hfcache why` with its path tells the reason", source.file));
                    }
                    copied => copied.doing(|| {
                        format!(
                            "{}; if `hfcache verify` finds it damaged, too, download it again with `hf download --force-download`",
                            source.file
                        )
                    })?,
                }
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

/// Does nothing if there is no such file.
pub(crate) fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(e.into()),
        _ => Ok(()),
    }
}

/// Never writes to an older file, which others may have open.
pub(crate) fn create_file(path: &Path, is_private: bool) -> Result<File> {
    remove(path)?;
    Ok(File::options()
        .write(true)
        .create_new(true)
        .mode(if is_private { 0o600 } else { 0o644 })
        .open(path)?)
}

/// Writes a file durably, under the name of its draft.
pub(crate) fn put_draft(dir: &Path, name: &str, content: &[u8], is_private: bool) -> Result<()> {
    let write = || {
        let mut file = create_file(&draft_of(&dir.join(name)), is_private)?;
        file.write_all(content)?;
        Result::<()>::Ok(file.sync_all()?)
    };
    write().doing(|| format!("write {name}"))
}
