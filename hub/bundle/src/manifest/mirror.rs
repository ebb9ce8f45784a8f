//! What the manifest of a backup says about the mirror. Its entries are listed in blobs of their own, the *pages*.

use super::{BlobInfo, Blobs, Manifest, SIZE_MAX, WITH_MIRROR, wrong};
use crate::part::parse_entry_name;
use hfcache_base::Result;
use hfcache_layout::etag::{ContentHash, HashKind};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundledMirror {
    /// How many entries it has that are no directories.
    pub files: u64,
    /// The size of the files whose content is saved, also if several have the same.
    pub bytes: u64,
    /// How many files have no content here, mostly because it is in a tree that was imported in place.
    pub left_out: u64,
    /// The names of the blobs that list its entries.
    pub(crate) pages: Vec<String>,
    /// The kinds of those hashes whose length suggests another one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    kinds: BTreeMap<String, HashKind>,
}

impl BundledMirror {
    pub(crate) fn note_kind(&mut self, etag: &str, kind: HashKind) {
        if kind != ContentHash::of_name(etag).kind {
            self.kinds.insert(etag.to_owned(), kind);
        }
    }
}

impl Manifest {
    pub(crate) fn add_mirror(&mut self, mirror: BundledMirror) {
        self.format_version = WITH_MIRROR + u32::from(self.is_compressed());
        self.mirror = Some(mirror);
    }

    /// Adds the blobs that no repository has. Only the parts tell their sizes.
    pub(super) fn add_mirror_blobs<'a>(&'a self, blobs: &mut Blobs<'a>) -> Result<()> {
        let Some(mirror) = &self.mirror else { return Ok(()) };
        if !self.is_of_cluster() {
            return Err(wrong("only the backup of a cluster has a mirror"));
        }
        let mut sizes: HashMap<&str, u64> = HashMap::new();
        for entry in self.parts.iter().flat_map(|part| &part.entries).filter(|entry| !entry.unused) {
            if let Some((etag, _)) = parse_entry_name(&entry.name)
                && !blobs.contains_key(etag)
            {
                let size = sizes.entry(etag).or_default();
                *size = size.saturating_add(entry.size);
            }
        }
        for (etag, size) in sizes {
            if size > SIZE_MAX {
                return Err(wrong(format!("size of blob {etag}")));
            }
            let kind = mirror.kinds.get(etag).copied().unwrap_or_else(|| ContentHash::of_name(etag).kind);
            blobs.insert(etag, BlobInfo { kind, size, sha256: None, pieces: Vec::new() });
        }
        Ok(())
    }
}
