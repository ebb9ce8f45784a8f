//! Adds the mirror of a cluster to a run of a backup. It only reads the files whose hashes nobody knows.

use super::pages::{SavedEntries, SavedEntry, SavedMirror, Stamp, is_staged, paginate};
use crate::content::read_range;
use crate::manifest::{BundledMirror, MANIFEST_MAX};
use crate::scan::Scan;
use crate::scan::source::{Holder, Lost, MirrorFile, Place, Source};
use hfcache_base::error::Context;
use hfcache_base::meta::FileKind;
use hfcache_base::{InodeId, Result};
use hfcache_cache::cache::directory::hashing::guess;
use hfcache_cache::cache::directory::parallel::each_on;
use hfcache_cache::{MirrorNode, list_mirror};
use hfcache_layout::etag::{ContentHash, HashKind};
use hfcache_layout::mirror::plan::MirrorListing;
use hfcache_layout::mirror::{MirrorEntry, decode};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// How often to list the mirror while files vanish before they are read.
const ATTEMPTS: usize = 3;
/// Most files in one question to the node.
const QUESTION_MAX: usize = 256;
const THREADS: usize = 4;
/// About what the manifest needs for a blob that only the mirror has.
const BLOB_SIZE: u64 = 110;

/// What a node knows about the bytes of a file of the mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorFileState {
    /// It is certain that a tree of the site still has them.
    InSource,
    /// They are those that were imported.
    Untouched,
    Unknown,
}

/// The node through which a backup reaches the mirror.
pub trait MirrorOfBackup: MirrorNode {
    /// The directory of the mirror in this machine's mount.
    fn mirror_path(&self) -> PathBuf;
    fn file_states(&self, files: Vec<InodeId>) -> Result<Vec<MirrorFileState>>;
}

/// Describes the mirror, for each attempt of a run.
pub(crate) struct MirrorSurveyor<'a> {
    node: &'a dyn MirrorOfBackup,
    top: Arc<Path>,
    /// The files whose content the last run has saved.
    saved: SavedEntries,
    hashes: HashMap<Stamp, String>,
}

/// The mirror as it is now.
#[derive(Default)]
pub(crate) struct SurveyedMirror {
    entries: SavedEntries,
    /// The files whose content can be read, by their paths.
    readable: BTreeMap<String, MirrorFile>,
    /// Of these, those that the last run has saved in any version.
    saved_before: HashSet<String>,
    failed: Vec<String>,
}

const fn stamp_of(file: &MirrorEntry) -> Stamp {
    (file.ino, file.changed)
}

fn shown(top: &Path, path: &str) -> String {
    format!("{}{}", top.display(), decode(path).display().to_string().escape_debug())
}

/// The hash of what a file had when it was listed. It may have grown since.
fn read_hash(file: &MirrorFile, size: u64) -> Result<String> {
    let file = file.open()?;
    let mut hash = guess(&file)?.hash(size);
    read_range(&file, "it", 0, size, |data| {
        hash.update(data);
        Ok(())
    })?;
    Ok(hash.finish().name)
}

impl<'a> MirrorSurveyor<'a> {
    pub(crate) fn new(node: &'a dyn MirrorOfBackup, last: Option<SavedMirror<'_>>) -> Self {
        let (mut saved, blobs) = last.map(|last| (last.entries, last.blobs)).unwrap_or_default();
        let hashes = saved.values().filter_map(|file| file.stamp.zip(file.content.clone())).collect();
        saved.retain(|_, file| file.content.as_deref().is_some_and(|etag| blobs.contains_key(etag)));
        Self { node, top: node.mirror_path().into(), saved, hashes }
    }

    pub(crate) fn has_saved(&self, path: &str) -> bool {
        self.saved.contains_key(path)
    }

    fn file(&self, path: &str, entry: &MirrorEntry) -> MirrorFile {
        MirrorFile { top: Arc::clone(&self.top), path: path.to_owned(), ino: entry.ino }
    }

    /// `lost` is what earlier attempts could not read.
    pub(crate) fn survey(&mut self, lost: &Lost) -> Result<SurveyedMirror> {
        let mut attempts = 1;
        loop {
            let mut listing = list_mirror(self.node, "").doing(|| "list the mirror".to_owned())?;
            listing.retain(|path, _| !is_staged(path));
            let (in_source, mut faults) = self.learn_hashes(&listing)?;
            if faults.is_empty() || attempts == ATTEMPTS {
                for ((holder, _), reason) in lost {
                    if let Holder::Mirror(path) = holder {
                        faults.insert(path.clone(), reason.clone());
                    }
                }
                return Ok(self.describe(listing, &in_source, &faults));
            }
            attempts += 1;
        }
    }

    /// Finds the hashes of the files to save. Returns the files that their sources have, and by their paths those
    /// that cannot be read.
    fn learn_hashes(
        &mut self,
        listing: &MirrorListing,
    ) -> Result<(HashSet<InodeId>, HashMap<String, String>)> {
        let mut files: Vec<_> = listing.iter().collect();
        files.retain(|(path, file)| {
            file.shape.kind == FileKind::File
                && file.shape.size > 0
                && (!file.is_absent || self.has_saved(path))
        });
        let is_in_doubt = |file: &&MirrorEntry| {
            let is_new = !file.is_absent && !self.hashes.contains_key(&stamp_of(file));
            file.untouched().is_some_and(|note| note.is_in_place || is_new && note.hash.is_some())
        };
        let doubted: Vec<_> = files.iter().map(|(_, file)| *file).filter(is_in_doubt).collect();
        let mut in_source = HashSet::new();
        for some in doubted.chunks(QUESTION_MAX) {
            for (file, state) in
                some.iter().zip(self.node.file_states(some.iter().map(|file| file.ino).collect())?)
            {
                match (state, file.note.as_ref().and_then(|note| note.hash.as_ref())) {
                    (MirrorFileState::InSource, _) => drop(in_source.insert(file.ino)),
                    (MirrorFileState::Untouched, Some(hash)) => {
                        self.hashes.entry(stamp_of(file)).or_insert_with(|| hash.clone());
                    }
                    _ => {}
                }
            }
        }
        files.retain(|(_, file)| {
            !file.is_absent && !in_source.contains(&file.ino) && !self.hashes.contains_key(&stamp_of(file))
        });
        let hashes =
            each_on(THREADS, &files, |(path, file)| read_hash(&self.file(path, file), file.shape.size));
        let mut faults = HashMap::new();
        for ((path, file), hash) in files.into_iter().zip(hashes) {
            match hash {
                Ok(hash) => drop(self.hashes.insert(stamp_of(file), hash)),
                Err(error) => {
                    drop(faults.insert(path.clone(), format!("{}: {error}", shown(&self.top, path))))
                }
            }
        }
        Ok((in_source, faults))
    }

    fn describe(
        &self,
        listing: MirrorListing,
        in_source: &HashSet<InodeId>,
        faults: &HashMap<String, String>,
    ) -> SurveyedMirror {
        let mut mirror = SurveyedMirror::default();
        for (path, now) in listing {
            let (file, stamp, old) = (self.file(&path, &now), stamp_of(&now), self.saved.get(&path));
            let mut entry = SavedEntry::new(now.shape, now.rights, now.note);
            if !entry.has_bytes() || in_source.contains(&now.ino) {
                // There is no content to save.
            } else if now.is_absent {
                entry.content =
                    old.filter(|old| old.shape == entry.shape).and_then(|old| old.content.clone());
                if entry.content.is_none() && !entry.is_in_source() {
                    mirror
                        .failed
                        .push(format!("{}: the cluster has lost its content", shown(&self.top, &path)));
                }
            } else if let Some(fault) = faults.get(&path) {
                mirror.failed.push(fault.clone());
                if let Some(old) = old {
                    // The older version must reach nobody who may not read both.
                    let rights =
                        if old.rights == entry.rights { entry.rights } else { old.rights.for_owner() };
                    entry = SavedEntry { rights, ..old.clone() };
                }
            } else {
                (entry.content, entry.stamp) = (self.hashes.get(&stamp).cloned(), Some(stamp));
                mirror.saved_before.extend(old.map(|_| path.clone()));
                mirror.readable.insert(path.clone(), file);
            }
            mirror.entries.insert(path, entry);
        }
        mirror
    }
}

impl SurveyedMirror {
    pub(crate) fn blob_names(&self) -> impl Iterator<Item = &String> {
        self.entries.values().filter_map(|entry| entry.content.as_ref())
    }

    /// Leaves out the content for which the manifest has no room beside the repositories.
    fn fit_manifest(&mut self, scan: &Scan) {
        let pages = self.entries.len() as u64 / 100;
        let room = (MANIFEST_MAX.saturating_sub(scan.listed_size()) / BLOB_SIZE).saturating_sub(2 * pages);
        let mut own = HashSet::new();
        let mut left_out = 0_u64;
        for entry in self.entries.values_mut() {
            let Some(etag) = entry.content.as_ref().filter(|etag| !scan.sources.contains_key(*etag)) else {
                continue;
            };
            if (own.len() as u64) < room {
                own.insert(etag.clone());
            } else if !own.contains(etag) {
                entry.content = None;
                left_out += 1;
            }
        }
        if left_out > 0 {
            self.failed.push(format!("{left_out} of the files of the mirror: a backup cannot hold so many"));
        }
    }

    /// Adds its content and its listing to what a run saves. Returns what it cannot save.
    pub(crate) fn add_to(mut self, scan: &mut Scan) -> Result<Vec<String>> {
        // The top alone holds nothing to restore.
        if self.entries.len() <= 1 {
            return Ok(self.failed);
        }
        self.fit_manifest(scan);
        let mut summary = BundledMirror::default();
        let mut sources = Vec::new();
        for (path, entry) in &self.entries {
            let size = entry.shape.size;
            summary.files += u64::from(!entry.is_dir());
            summary.left_out += u64::from(entry.has_bytes() && entry.content.is_none());
            let Some(etag) = &entry.content else { continue };
            summary.bytes += size;
            scan.of_mirror.insert(etag.clone(), size);
            if self.saved_before.contains(path) {
                scan.indispensable.insert(etag.clone());
            }
            sources.extend(self.readable.remove(path).map(|file| Source {
                hash: ContentHash::of_name(etag),
                size,
                holder: Holder::Mirror(path.clone()),
                file: shown(&file.top, path),
                place: Place::Mirror(file),
            }));
        }
        for page in paginate(&self.entries)? {
            let size = page.len() as u64;
            let mut hash = HashKind::Sha256.hash(size);
            hash.update(&page);
            let name = hash.finish().name;
            scan.of_mirror.insert(name.clone(), size);
            scan.indispensable.insert(name.clone());
            sources.push(Source {
                hash: ContentHash::of_name(&name),
                size,
                holder: Holder::Mirror(String::new()),
                file: "the listing of the mirror".to_owned(),
                place: Place::Memory(page),
            });
            summary.pages.push(name);
        }
        scan.add_mirror(summary, sources);
        Ok(self.failed)
    }
}
