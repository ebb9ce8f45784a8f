//! Usage, quotas and rate limits.

use crate::InodeId;
use serde::{Deserialize, Serialize};

/// What usage is counted for and quotas apply to. Rate limits apply to users and groups only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Subject {
    /// A directory and everything below it.
    Tree(InodeId),
    User(u32),
    Group(u32),
}

impl Subject {
    /// No user has this ID. Its limits apply to each user except root, where they have none of their own.
    pub const DEFAULT_USER: Self = Self::User(u32::MAX);

    pub const fn has_default_limit(self) -> bool {
        matches!(self, Self::User(1..))
    }
}

/// Who an inode counts for: its owner and group, unless root keeps it for somebody else.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payer {
    pub uid: u32,
    pub gid: u32,
}

impl Payer {
    /// Names the payer of a file of root. It is in none of the namespaces that programs can read or set.
    pub const XATTR: &[u8] = b"hfcache.payer";

    pub const fn subjects(self) -> [Subject; 2] {
        [Subject::User(self.uid), Subject::Group(self.gid)]
    }

    pub fn to_bytes(self) -> Vec<u8> {
        [self.uid.to_be_bytes(), self.gid.to_be_bytes()].concat()
    }

    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let ([uid, gid], []) = bytes.as_chunks() else { return None };
        let payer = Self { uid: u32::from_be_bytes(*uid), gid: u32::from_be_bytes(*gid) };
        (payer.uid != u32::MAX && payer.gid != u32::MAX).then_some(payer)
    }
}

/// An inode counts once, however many names it has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Sum of [`Attr::allocated`](super::Attr::allocated): bytes in chunks and inline, without holes.
    pub bytes: u64,
    pub inodes: u64,
}

impl Usage {
    pub const ALL: Self = Self { bytes: u64::MAX, inodes: u64::MAX };

    pub const fn of_bytes(bytes: u64) -> Self {
        Self { bytes, inodes: 0 }
    }

    pub const fn covers(self, other: Self) -> bool {
        self.bytes >= other.bytes && self.inodes >= other.inodes
    }
}

/// A quota; `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    pub bytes: Option<u64>,
    pub inodes: Option<u64>,
}

impl Limit {
    /// Takes the limits that are not set from a default.
    pub fn or(self, default: Self) -> Self {
        Self { bytes: self.bytes.or(default.bytes), inodes: self.inodes.or(default.inodes) }
    }

    pub const fn is_none(&self) -> bool {
        self.bytes.is_none() && self.inodes.is_none()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    pub subject: Subject,
    pub limit: Limit,
    pub used: Usage,
}

impl Quota {
    /// What has to be freed before usage can grow by so much; `None` if that fits.
    pub fn shortage(&self, growth: Usage) -> Option<Usage> {
        let over = |used: u64, more: u64, limit: Option<u64>| {
            limit.filter(|_| more > 0).map_or(0, |limit| used.saturating_add(more).saturating_sub(limit))
        };
        let bytes = over(self.used.bytes, growth.bytes, self.limit.bytes);
        let inodes = over(self.used.inodes, growth.inodes, self.limit.inodes);
        (bytes > 0 || inodes > 0).then_some(Usage { bytes, inodes })
    }

    /// Bytes that can still be allocated; `None` if unlimited.
    pub fn bytes_left(&self) -> Option<u64> {
        self.limit.bytes.map(|limit| limit.saturating_sub(self.used.bytes))
    }

    /// Finds the directory quota with the fewest bytes left. An owner's quota does not limit what others can
    /// write.
    pub fn tightest_of_trees(quotas: &[Self]) -> Option<&Self> {
        let limits_tree =
            |quota: &&Self| matches!(quota.subject, Subject::Tree(_)) && quota.limit.bytes.is_some();
        quotas.iter().filter(limits_tree).min_by_key(|quota| quota.bytes_left())
    }

    /// Inodes that can still be created; `None` if unlimited.
    pub fn inodes_left(&self) -> Option<u64> {
        self.limit.inodes.map(|limit| limit.saturating_sub(self.used.inodes))
    }
}

/// Throughput limits of a user or group on each node; `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rate {
    /// Bytes per second.
    pub read: Option<u64>,
    /// Bytes per second.
    pub write: Option<u64>,
    /// Requests per second.
    pub ops: Option<u64>,
}

impl Rate {
    pub const fn is_none(&self) -> bool {
        self.read.is_none() && self.write.is_none() && self.ops.is_none()
    }
}
