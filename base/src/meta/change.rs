use super::{ChunkRef, Lock, Timestamp};
use crate::{ChunkId, InodeId, NodeId, SessionId};
use serde::{Deserialize, Serialize};

/// What a command changed. Every node reports it to its caches, lock waiters and chunk store once the new
/// state is readable. Light members get it from their serving replica, so only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A name was added, removed or replaced.
    Entry {
        parent: InodeId,
        name: Vec<u8>,
    },
    Inode {
        ino: InodeId,
        /// Whether the content changed too.
        data: bool,
    },
    /// An inode lost its last name. Nodes that have it open must register with [`Op::Hold`](super::Op::Hold).
    Orphaned(InodeId),
    /// An inode was deleted for good.
    Reaped(InodeId),
    /// A chunk became part of the namespace, or its redundancy changed.
    ChunkAdded(ChunkRef),
    /// No file references the chunk any more.
    ChunkFreed(ChunkId),
    /// A queued lock was granted.
    LockGranted {
        session: SessionId,
        ino: InodeId,
        lock: Lock,
        /// Granted as a delegation: the lock is held in the session's own table.
        delegated: bool,
    },
    /// The session must return its delegation.
    Recall {
        session: SessionId,
        ino: InodeId,
    },
    /// A delegation was returned, or its session ended.
    LocksReturned(InodeId),
    Map,
    SessionClosed(SessionId),
    /// Rate limits changed.
    Rates,
    Acl(InodeId),
    /// The owner or group of an inode changed, or the sticky bit of a directory.
    Owner(InodeId),
    /// An inode came back from the trash (possibly under a new number). No kernel has looked up the new name
    /// yet, and the inode needs no holder any more.
    Restored {
        ino: InodeId,
        parent: InodeId,
    },
    /// A directory is delegated to this session.
    DirectoryDelegated {
        session: SessionId,
        dir: InodeId,
        is_new: bool,
        /// The cluster time.
        time: Timestamp,
    },
    /// The session must return this directory.
    DirectoryRecalled {
        session: SessionId,
        dir: InodeId,
    },
    DirectoryReturned(InodeId),
    /// The decisions of a session before this number are applied, except for the number of `refused` ones in
    /// this journal.
    Journaled {
        session: SessionId,
        next: u64,
        refused: u64,
    },
    /// The record of a light member was changed or removed.
    Light(NodeId),
}

impl Change {
    /// The inode that it is about.
    pub fn inode(&self) -> Option<InodeId> {
        match self {
            Self::Entry { parent: ino, .. }
            | Self::Inode { ino, .. }
            | Self::Orphaned(ino)
            | Self::Reaped(ino)
            | Self::LockGranted { ino, .. }
            | Self::Recall { ino, .. }
            | Self::LocksReturned(ino)
            | Self::Acl(ino)
            | Self::Owner(ino)
            | Self::Restored { parent: ino, .. }
            | Self::DirectoryDelegated { dir: ino, .. }
            | Self::DirectoryRecalled { dir: ino, .. }
            | Self::DirectoryReturned(ino) => Some(*ino),
            Self::ChunkAdded(_)
            | Self::ChunkFreed(_)
            | Self::Map
            | Self::SessionClosed(_)
            | Self::Rates
            | Self::Journaled { .. }
            | Self::Light(_) => None,
        }
    }

    /// Whether it affects names or attributes, and nothing else.
    pub fn is_of_namespace(&self) -> bool {
        matches!(
            self,
            Self::Entry { .. } | Self::Inode { .. } | Self::Orphaned(_) | Self::Acl(_) | Self::Owner(_)
        )
    }
}

/// The changes made by one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The session that proposed it.
    pub session: SessionId,
    pub changes: Vec<Change>,
}
