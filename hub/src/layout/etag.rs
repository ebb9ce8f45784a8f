//! How content is named: the Hub identifies LFS files by their sha256, and others by the id of their git
//! object. Pure.

use super::repo_id::is_hex;
use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};
use sha1::{Digest, Sha1};

/// Largest file that git stores itself.
pub(crate) const GIT_MAX: u64 = 10 << 20;
/// How far git looks for a zero byte to recognize binary files.
pub(crate) const TEXT_PROBE: u64 = 8_000;

pub(crate) fn hex(digest: impl AsRef<[u8]>) -> String {
    HEXLOWER.encode(digest.as_ref())
}

/// Whether this can be the name of a blob.
pub fn is_etag(text: &str) -> bool {
    is_hex(text, 40) || is_hex(text, 64)
}

/// Which kind of name a blob has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Naming {
    Sha256,
    Git,
}

impl Naming {
    pub(crate) fn of(etag: &str) -> Self {
        if etag.len() == 64 { Self::Sha256 } else { Self::Git }
    }

    /// What the Hub most likely uses for a file with this size and beginning. It takes large and binary files
    /// only as LFS files.
    pub(crate) fn guess(size: u64, start: &[u8]) -> Self {
        if size > GIT_MAX || start.contains(&0) { Self::Sha256 } else { Self::Git }
    }

    /// Starts the hash of a blob of this size.
    pub(crate) fn hash(self, size: u64) -> BlobHash {
        match self {
            Self::Sha256 => BlobHash::Sha256(Context::new(&SHA256)),
            Self::Git => BlobHash::Git(Sha1::new_with_prefix(format!("blob {size}\0"))),
        }
    }
}

/// The hash of a blob that is being read.
#[derive(Clone)]
pub(crate) enum BlobHash {
    Sha256(Context),
    Git(Sha1),
}

impl BlobHash {
    pub(crate) fn update(&mut self, data: &[u8]) {
        match self {
            Self::Sha256(hash) => hash.update(data),
            Self::Git(hash) => hash.update(data),
        }
    }

    /// The name that the content deserves.
    pub(crate) fn finish(self) -> String {
        match self {
            Self::Sha256(hash) => hex(hash.finish()),
            Self::Git(hash) => hex(hash.finalize()),
        }
    }
}

/// The id of a git object with this content.
pub fn git_oid(content: &[u8]) -> String {
    let mut hash = Naming::Git.hash(content.len() as u64);
    hash.update(content);
    hash.finish()
}
