//! Checks the content of blobs against their names.

use super::part::{PartEntry, parse_entry_name};
use crate::layout::etag::{BlobHash, Naming};
use hfcache_base::{Error, Kind, Result};
use std::collections::HashMap;

/// The hashes of a blob that is being read.
#[derive(Clone)]
pub(super) struct BlobChecksum {
    left: u64,
    sha256: BlobHash,
    /// For files that git names.
    git: Option<BlobHash>,
}

impl BlobChecksum {
    pub(super) fn new(etag: &str, size: u64) -> Self {
        let git = Some(Naming::of(etag)).filter(|naming| *naming == Naming::Git);
        Self { left: size, sha256: Naming::Sha256.hash(size), git: git.map(|git| git.hash(size)) }
    }

    pub(super) fn update(&mut self, data: &[u8]) {
        self.left = self.left.saturating_sub(data.len() as u64);
        self.sha256.update(data);
        if let Some(git) = &mut self.git {
            git.update(data);
        }
    }

    /// How much of the blob is still to come.
    pub(super) const fn left(&self) -> u64 {
        self.left
    }

    /// The sha256, if the content is what the blob's name says.
    pub(super) fn finish(self, etag: &str) -> Result<String> {
        let sha256 = self.sha256.finish();
        let name = self.git.map_or_else(|| sha256.clone(), BlobHash::finish);
        if name == etag {
            Ok(sha256)
        } else {
            Err(Error::new(Kind::Corrupt, format!("the content of blob {etag} is damaged")))
        }
    }
}

/// Checks blobs while parts are written or read, also those that continue in the next part.
#[derive(Clone, Default)]
pub(super) struct BlobChecksums {
    unfinished: Option<BlobChecksum>,
    /// The sha256 of each blob that was right.
    pub(super) right: HashMap<String, String>,
}

impl BlobChecksums {
    /// Starts or continues a blob of `size` bytes, passes its content to `read`, and checks it at its end.
    pub(super) fn entry(
        &mut self,
        entry: &PartEntry,
        size: u64,
        read: impl FnOnce(&mut BlobChecksum) -> Result<()>,
    ) -> Result<()> {
        let Some((etag, _)) = parse_entry_name(&entry.name) else { return Err(Kind::Internal.into()) };
        let mut checksum = self.unfinished.take().unwrap_or_else(|| BlobChecksum::new(etag, size));
        read(&mut checksum)?;
        if checksum.left() == 0 {
            self.right.insert(etag.to_owned(), checksum.finish(etag)?);
        } else {
            self.unfinished = Some(checksum);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIT: &str = "b6fc4c620b67d95f953a5c1c1230aaab5db5a1b0";
    const SHA256: &str = "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824";

    #[test]
    fn both_kinds_of_names_are_checked_over_several_pieces() {
        for etag in [GIT, SHA256] {
            let mut checksums = BlobChecksums::default();
            for (piece, data) in [(1, "he"), (2, "llo")] {
                let entry = PartEntry {
                    name: format!("blobs/{etag}.000{piece}"),
                    size: data.len() as u64,
                    unused: false,
                };
                checksums
                    .entry(&entry, 5, |checksum| {
                        checksum.update(data.as_bytes());
                        Ok(())
                    })
                    .unwrap();
            }
            assert_eq!(checksums.right[etag], SHA256);
            let mut other = BlobChecksum::new(etag, 5);
            other.update(b"hallo");
            assert!(other.left() == 0 && other.finish(etag).is_err());
        }
    }
}
