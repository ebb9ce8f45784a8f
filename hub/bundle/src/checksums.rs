//! Checks the content of blobs against their names.

use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::directory::hashing::{hash, true_kind};
use hfcache_layout::etag::{BlobHash, ContentHash, HashKind};
use std::collections::HashMap;
use std::fs::File;

/// The hashes of a blob that is being read.
#[derive(Clone)]
pub(crate) struct BlobChecksum {
    wanted: ContentHash,
    left: u64,
    sha256: BlobHash,
    /// For files that have another kind of name.
    other: Option<BlobHash>,
}

/// A blob that is what its name says.
#[derive(Clone)]
pub(crate) struct RightBlob {
    pub(crate) kind: HashKind,
    pub(crate) sha256: String,
}

impl BlobChecksum {
    pub(crate) fn new(wanted: ContentHash, size: u64) -> Self {
        let other = (wanted.kind != HashKind::Sha256).then(|| wanted.kind.hash(size));
        Self { wanted, left: size, sha256: HashKind::Sha256.hash(size), other }
    }

    pub(crate) fn update(&mut self, data: &[u8]) {
        self.left = self.left.saturating_sub(data.len() as u64);
        self.sha256.update(data);
        if let Some(other) = &mut self.other {
            other.update(data);
        }
    }

    /// How much of the blob is still to come.
    pub(crate) const fn left(&self) -> u64 {
        self.left
    }

    /// Fails unless the content is what the blob's name says. A cache without lists does not tell the kinds of its
    /// names, so others are tried if `reopen` gives the same content again.
    pub(crate) fn finish(self, reopen: impl FnOnce() -> Option<File>) -> Result<RightBlob> {
        let Self { wanted, sha256, other, .. } = self;
        let sha256 = sha256.finish();
        let is_right = other.map_or_else(|| sha256.clone(), BlobHash::finish).has(&wanted.name);
        let kind_by_content = || {
            let file = reopen()?;
            let kind = true_kind(&file, &wanted, &|_| ()).ok()??;
            (hash(&file, HashKind::Sha256, &|_| ()).ok()? == sha256).then_some(kind)
        };
        let kind = if is_right { Some(wanted.kind) } else { kind_by_content() };
        let damaged = || Error::new(Kind::Corrupt, format!("the content of blob {} is damaged", wanted.name));
        Ok(RightBlob { kind: kind.ok_or_else(damaged)?, sha256: sha256.name })
    }
}

/// Checks blobs while parts are written or read, also those that continue in the next part.
#[derive(Clone, Default)]
pub(crate) struct BlobChecksums {
    unfinished: Option<BlobChecksum>,
    /// By their names.
    pub(crate) right: HashMap<String, RightBlob>,
}

impl BlobChecksums {
    /// Starts or continues a blob of `size` bytes, passes its content to `read`, and checks it at its end.
    pub(crate) fn entry(
        &mut self,
        wanted: &ContentHash,
        size: u64,
        reopen: impl FnOnce() -> Option<File>,
        read: impl FnOnce(&mut BlobChecksum) -> Result<()>,
    ) -> Result<()> {
        let mut checksum = self.unfinished.take().unwrap_or_else(|| BlobChecksum::new(wanted.clone(), size));
        read(&mut checksum)?;
        if checksum.left() == 0 {
            self.right.insert(wanted.name.clone(), checksum.finish(reopen)?);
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
            let wanted = ContentHash::of_name(etag);
            let mut checksums = BlobChecksums::default();
            for data in ["he", "llo"] {
                checksums
                    .entry(
                        &wanted,
                        5,
                        || None,
                        |checksum| {
                            checksum.update(data.as_bytes());
                            Ok(())
                        },
                    )
                    .unwrap();
            }
            assert_eq!(checksums.right[etag].sha256, SHA256);
            let mut other = BlobChecksum::new(wanted, 5);
            other.update(b"hallo");
            assert!(other.left() == 0 && other.finish(|| None).is_err());
        }
    }
}
