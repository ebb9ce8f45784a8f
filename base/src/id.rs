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
    /// The number of an inode. Never reused, even after the file is gone.
    InodeId(u64),
    "i"
);
id!(
    /// An immutable run of bytes of one file: the unit of placement. Allocated in batches through Raft.
    ChunkId(u64),
    "c"
);
id!(
    /// A member of the cluster; also its Raft id. Starts at 1; 0 means none.
    NodeId(u64),
    "n"
);
id!(
    /// One run of one node. Owns locks and open unlinked inodes.
    SessionId(u64),
    "s"
);
id!(
    /// Version of the [`crate::ClusterMap`].
    Epoch(u64),
    "e"
);
id!(
    /// Index of one of the `k + m` shards of a chunk.
    ShardIndex(u8),
    "sh"
);
id!(
    /// One of the [`crate::limits::PARTITIONS`] rows of the placement table.
    Partition(u16),
    "p"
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

    /// Numbers from this one on are not stored. A mount gives them to what only exists in a view.
    pub const FIRST_UNSTORED: Self = Self(0x70 << 56);

    /// The number of the `n`th inode that a session creates by itself, if [`SessionId::can_number_inodes`].
    pub const fn of_session(session: SessionId, n: u32) -> Self {
        Self(session.inode_prefix() << 32 | n as u64)
    }

    /// Whether this can only be a result of [`InodeId::of_session`] for this session.
    pub const fn is_of_session(self, session: SessionId) -> bool {
        self.0 >> 32 == session.inode_prefix()
    }
}

impl SessionId {
    /// How many sessions a recovery skips, because a lost majority may have opened them.
    pub const SKIPPED: u64 = 1 << 20;

    /// How often 2^32 was added to the counter of sessions, as recoveries in old logs do.
    const fn wide_skips(self) -> u64 {
        self.0 >> 32
    }

    /// The upper half of the numbers of the inodes that this session creates by itself. These numbers are above
    /// all that the log counts up to.
    const fn inode_prefix(self) -> u64 {
        256 + (self.0 & u32::MAX as u64) + self.wide_skips() * Self::SKIPPED
    }

    /// Whether [`InodeId::of_session`] has numbers for this session. Otherwise, the log has to number its files.
    pub const fn can_number_inodes(self) -> bool {
        self.inode_prefix() < InodeId::FIRST_UNSTORED.0 >> 32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_sessions_have_higher_inode_numbers_after_any_recoveries() {
        let steps = [1, SessionId::SKIPPED, 1 << 32];
        for history in 0..3_u32.pow(6) {
            let mut session = SessionId(1);
            for place in 0..6 {
                let next = SessionId(session.0 + steps[(history / 3_u32.pow(place) % 3) as usize]);
                let first = InodeId::of_session(next, 0);
                assert!(next.can_number_inodes(), "{next}");
                assert!(first > InodeId::of_session(session, u32::MAX), "{next}");
                assert!(first.is_of_session(next) && !first.is_of_session(session), "{next}");
                session = next;
            }
        }
    }

    #[test]
    fn a_session_numbers_no_inodes_that_others_would_refuse() {
        assert_eq!(InodeId::of_session(SessionId(5), 7), InodeId(261 << 32 | 7));
        assert!(SessionId(5 + SessionId::SKIPPED).can_number_inodes());
        assert!(SessionId(5 + (1 << 32)).can_number_inodes());
        for session in [0x70 << 24, u64::from(u32::MAX), 1 << 44, u64::MAX] {
            assert!(!SessionId(session).can_number_inodes(), "{session}");
        }
    }
}
