//! Typed identifiers, so that they cannot be mixed up.

use serde::{Deserialize, Serialize};
use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($int:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $int);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

id!(
    /// Never reused, even after the file is gone.
    InodeId(u64), "i"
);
id!(
    /// An immutable run of bytes of one file: the unit of placement. Allocated in batches through Raft.
    ChunkId(u64), "c"
);
id!(
    /// A member of the cluster; also its Raft id. Starts at 1; 0 means none.
    NodeId(u64), "n"
);
id!(
    /// One run of one node. Owns locks and open unlinked inodes.
    SessionId(u64), "s"
);
id!(
    /// Version of the [`crate::ClusterMap`].
    Epoch(u64), "e"
);
id!(
    /// Index of one of the `k + m` shards of a chunk.
    ShardIndex(u8), "sh"
);
id!(
    /// One of the [`crate::limits::PARTITIONS`] rows of the placement table.
    Partition(u16), "p"
);

impl NodeId {
    /// Light members have ids from here on.
    pub const FIRST_LIGHT: Self = Self(1_000_000_000);

    pub const fn is_light(self) -> bool {
        self.0 >= Self::FIRST_LIGHT.0
    }
}

impl InodeId {
    /// Fixed to 1 by FUSE.
    pub const ROOT: Self = Self(1);

    /// The number of the `n`th inode that a session creates by itself. Above all that the log counts up to.
    pub const fn of_session(session: SessionId, n: u32) -> Self {
        Self(((256 + session.0) << 32) | n as u64)
    }

    /// Whether this can only be a result of [`InodeId::of_session`] for this session.
    pub const fn is_of_session(self, session: SessionId) -> bool {
        self.0 >> 32 == 256 + session.0
    }
}
