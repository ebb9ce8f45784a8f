//! How types that the whole program works with are stored and sent.
//!
//! A field that is added to one of them does not compile here until it is in its layout, too.
//! `#[serde(skip)]` leaves it out: then it gets its default when it is read, and nothing changes for others.
//! See `docs/formats/README.md`.

use crate::meta::{Attr, FileKind, Limit, Rate, Timestamp, Token, Totals, Usage};
use crate::{InodeId, Node, NodeId, NodeState, versioned};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::net::SocketAddr;

versioned!(3: Usage, Limit, Rate, Token);

macro_rules! layouts {
    ($($layout:ident: $of:ty),*) => {
        $(impl Serialize for $of {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                $layout::serialize(self, to)
            }
        }

        impl<'de> Deserialize<'de> for $of {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                $layout::deserialize(from)
            }
        })*
    };
}
layouts!(AttrLayout: Attr, NodeLayout: Node, UsageLayout: Usage);

#[derive(Serialize, Deserialize)]
#[serde(remote = "Attr")]
struct AttrLayout {
    ino: InodeId,
    kind: FileKind,
    mode: u32,
    nlink: u32,
    uid: u32,
    gid: u32,
    rdev: u32,
    size: u64,
    allocated: u64,
    atime: Timestamp,
    mtime: Timestamp,
    ctime: Timestamp,
    data_version: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Node")]
struct NodeLayout {
    id: NodeId,
    key: [u8; 32],
    name: String,
    addr: SocketAddr,
    domain: String,
    storage: bool,
    capacity: u64,
    state: NodeState,
}

/// `saved` is the upper half of `bytes`, for the same reason as in [`crate::meta::ChunkLengths`].
impl Serialize for Totals {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self { inodes, bytes, chunks, saved } = *self;
        (inodes, u128::from(saved) << 64 | u128::from(bytes), chunks).serialize(to)
    }
}

impl<'de> Deserialize<'de> for Totals {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let (inodes, both, chunks) = <(u64, u128, u64)>::deserialize(from)?;
        Ok(Self { inodes, bytes: both as u64, chunks, saved: (both >> 64) as u64 })
    }
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Usage")]
struct UsageLayout {
    bytes: u64,
    inodes: u64,
}
