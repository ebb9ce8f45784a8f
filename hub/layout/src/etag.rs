//! How content is named. A [`ContentHash`] says what kind it is. Pure.

use super::repo_id::{is_commit, is_hex};
use super::xet_hash::XetHash;
use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

/// Largest file that git stores itself.
pub const GIT_MAX: u64 = 10 << 20;
/// How far git looks for a zero byte to recognize binary files.
pub const TEXT_PROBE: u64 = 8_000;

pub fn hex(digest: impl AsRef<[u8]>) -> String {
    HEXLOWER.encode(digest.as_ref())
}

/// Whether this can be the name of a blob.
pub fn is_etag(text: &str) -> bool {
    HashKind::ALL.iter().any(|kind| is_hex(text, kind.digits()))
}

/// Whether this can be the id of a file in git, which looks like that of a commit.
pub fn is_git_id(text: &str) -> bool {
    is_commit(text)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HashKind {
    /// The hash of a file in LFS.
    Sha256,
    /// The id of a file that git stores itself.
    GitSha1,
    /// The same in a repository with git's format SHA-256.
    GitSha256,
    /// The hash of a large file in a repository that only uses Xet, where it has no sha256.
    Xet,
}

impl HashKind {
    pub const ALL: [Self; 4] = [Self::Sha256, Self::GitSha1, Self::GitSha256, Self::Xet];

    const fn digits(self) -> usize {
        match self {
            Self::GitSha1 => 40,
            Self::Sha256 | Self::GitSha256 | Self::Xet => 64,
        }
    }

    /// Whether the Hub keeps such files outside of git, as it does with weights.
    pub const fn is_large(self) -> bool {
        matches!(self, Self::Sha256 | Self::Xet)
    }

    /// What the Hub most likely uses for a file with this size and beginning. It takes large and binary files
    /// only as LFS files.
    pub fn guess(size: u64, start: &[u8]) -> Self {
        if size > GIT_MAX || start.contains(&0) { Self::Sha256 } else { Self::GitSha1 }
    }

    /// The names of this kind that a whole blob deserves.
    pub fn of(self, content: &[u8]) -> Deserved {
        let mut hash = self.hash(content.len() as u64);
        hash.update(content);
        hash.finish()
    }

    /// Starts the hash of a blob of this size.
    pub fn hash(self, size: u64) -> BlobHash {
        let with_header = |algorithm| {
            let mut hash = Context::new(algorithm);
            hash.update(format!("blob {size}\0").as_bytes());
            hash
        };
        match self {
            Self::Sha256 => BlobHash::Sha256(Context::new(&SHA256)),
            Self::GitSha1 => BlobHash::GitSha1(with_header(&SHA1_FOR_LEGACY_USE_ONLY)),
            Self::GitSha256 => BlobHash::GitSha256(Box::new([with_header(&SHA256), Context::new(&SHA256)])),
            Self::Xet => BlobHash::Xet(Box::new(XetHash::both())),
        }
    }
}

/// The hash that names a blob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentHash {
    pub kind: HashKind,
    pub name: String,
}

impl ContentHash {
    pub fn new(kind: HashKind, name: impl Into<String>) -> Self {
        Self { kind, name: name.into() }
    }

    pub fn is_valid(&self) -> bool {
        is_hex(&self.name, self.kind.digits())
    }
}

/// The Hub, the caches of its clients and old records write hashes without their kind. Only these functions
/// conclude it from a length or a missing field.
impl ContentHash {
    /// Picks the hash from the fields that describe a file in a list.
    pub fn of_fields(git_id: &str, sha256: Option<&str>, xet: Option<&str>) -> Self {
        match (sha256, xet) {
            (Some(sha256), _) => Self::new(HashKind::Sha256, sha256),
            (None, Some(xet)) => Self::new(HashKind::Xet, xet),
            (None, None) => Self::of_git_id(git_id),
        }
    }

    pub fn of_git_id(id: &str) -> Self {
        let is_long = id.len() == HashKind::GitSha256.digits();
        Self::new(if is_long { HashKind::GitSha256 } else { HashKind::GitSha1 }, id)
    }

    /// The name of a blob, with its most likely kind. Only its content can tell the true one.
    pub fn of_name(name: &str) -> Self {
        let is_long = name.len() == HashKind::Sha256.digits();
        Self::new(if is_long { HashKind::Sha256 } else { HashKind::GitSha1 }, name)
    }

    /// The kinds to try before a stored blob of this size counts as damaged, its own first.
    pub fn kinds_to_try(&self, size: u64) -> Vec<HashKind> {
        let is_possible = |kind: &HashKind| {
            *kind != self.kind && kind.digits() == self.name.len() && (kind.is_large() || size <= GIT_MAX)
        };
        [self.kind].into_iter().chain(HashKind::ALL.into_iter().filter(is_possible)).collect()
    }

    /// Whether this content deserves the name, by any kind of hash.
    pub fn fits(&self, content: &[u8]) -> bool {
        self.kinds_to_try(content.len() as u64).into_iter().any(|kind| kind.of(content).has(&self.name))
    }

    /// Whether a client may have named a blob of this size by the git id of its pointer, for want of a sha256.
    /// Such a name says nothing about the content.
    pub fn may_be_of_pointer(&self, size: u64) -> bool {
        !self.kind.is_large() && size > GIT_MAX
    }
}

/// The hash of a blob that is being read.
#[derive(Clone)]
pub enum BlobHash {
    Sha256(Context),
    GitSha1(Context),
    /// Hashes with and without the header of git, because a mirror may list the plain sha256 as the id of a
    /// file.
    GitSha256(Box<[Context; 2]>),
    Xet(Box<[XetHash; 2]>),
}

impl BlobHash {
    pub fn update(&mut self, data: &[u8]) {
        match self {
            Self::Sha256(hash) | Self::GitSha1(hash) => hash.update(data),
            Self::GitSha256(hashes) => hashes.iter_mut().for_each(|hash| hash.update(data)),
            Self::Xet(hashes) => hashes.iter_mut().for_each(|hash| hash.update(data)),
        }
    }

    pub fn finish(self) -> Deserved {
        let both = |[name, other]: [String; 2]| Deserved { name, other: Some(other) };
        match self {
            Self::Sha256(hash) | Self::GitSha1(hash) => Deserved::only(hex(hash.finish())),
            Self::GitSha256(hashes) => both((*hashes).map(|hash| hex(hash.finish()))),
            Self::Xet(hashes) => both((*hashes).map(XetHash::finish)),
        }
    }
}

/// The names of one kind that some content deserves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deserved {
    /// The usual one.
    pub name: String,
    other: Option<String>,
}

impl Deserved {
    pub const fn only(name: String) -> Self {
        Self { name, other: None }
    }

    pub fn names(self) -> impl Iterator<Item = String> {
        [self.name].into_iter().chain(self.other)
    }

    pub fn has(&self, name: &str) -> bool {
        self.name == name || self.other.as_deref() == Some(name)
    }
}

/// The id of a git object with this content, in the usual format.
pub fn git_oid(content: &[u8]) -> String {
    HashKind::GitSha1.of(content).name
}
