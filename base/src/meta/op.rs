//! Operations and their replies.

use super::{
    Attr, ChunkRef, FileKind, FillTarget, Limit, Lock, LockReply, NewLink, Payer, Piece, Presence, Rate,
    SetAttr, Share, Subject, Timestamp, TrashId, XattrMode,
};
use crate::{Allowed, ChunkId, InodeId, Node, NodeId, NodeState, Rights, Secret, SessionId, versioned};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewNode {
    File,
    Directory,
    /// A link with this target, kept byte for byte.
    Symlink(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A pipe, socket or device, with its device number.
    Special(FileKind, u32),
}

/// What `rename` does if the new name exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replace it, by POSIX rules.
    Replace,
    /// Fail with [`crate::Kind::Exists`].
    NoReplace,
    /// Swap the two.
    Exchange,
}

/// An operation on the namespace or the cluster. The proposer adds its identity ([`Command`]), the leader the
/// time.
///
/// Only append variants. The leader's `cluster_version::check` must keep a new one out of the log until all members
/// know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Creates a name and an inode. Unless `exclusive`, an existing file is returned instead.
    Create {
        parent: InodeId,
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        node: NewNode,
        /// The mode before the umask is applied.
        mode: u32,
        /// Ignored if the directory has a default ACL.
        umask: u32,
        uid: u32,
        /// Overridden by a set-gid directory.
        gid: u32,
        /// O_EXCL.
        exclusive: bool,
    },
    /// Adds a name to an inode other than a directory.
    Link {
        ino: InodeId,
        parent: InodeId,
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
    },
    /// Removes a name of anything but a directory.
    Unlink {
        parent: InodeId,
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        /// The proposing session has the inode open: keep it if this was its last name.
        hold: bool,
    },
    Rmdir {
        parent: InodeId,
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
    },
    Rename {
        parent: InodeId,
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        new_parent: InodeId,
        #[serde(with = "serde_bytes")]
        new_name: Vec<u8>,
        /// What to do if the new name exists.
        mode: RenameMode,
        /// The proposing session has the replaced inode open: keep it if this was its last name.
        hold: bool,
        /// The caller. A shared tree opens an entry to its users only if the owner or root moves it there.
        uid: u32,
    },
    SetAttr {
        ino: InodeId,
        set: SetAttr,
    },
    /// Makes new bytes part of a file. The chunks are already durable.
    Commit {
        ino: InodeId,
        /// At most [`crate::limits::COMMIT_PIECES_MAX`], sorted by offset.
        pieces: Vec<Piece>,
        /// The minimum size afterwards (the exact size for [`Piece::Inline`]).
        size: u64,
        /// Time of the last write; `None` leaves mtime unchanged.
        mtime: Option<Timestamp>,
        /// The `data_version` these pieces are based on: fails with [`crate::Kind::Changed`] if the content
        /// has changed since. `None` if the pieces contain only newly written bytes.
        base: Option<u64>,
    },
    /// Allocates `count` chunk ids for the proposing session.
    AllocateChunks {
        /// At most [`crate::limits::CHUNK_ID_BATCH`].
        count: u32,
    },
    /// The session opened (hold) or closed (release) this anonymous inode.
    Hold {
        ino: InodeId,
        hold: bool,
    },
    /// Deletes anonymous inodes without holders once their grace period is over.
    Reap,
    /// Opens a session for a node and closes the node's previous one. Proposed with session 0.
    OpenSession {
        node: NodeId,
        /// Differs from those of earlier sessions, so that a retry finds the session it already opened.
        nonce: u64,
    },
    /// Closes sessions and drops their locks, delegations and holds. Proposed by the leader or the node
    /// itself.
    CloseSessions(Vec<SessionId>),
    /// The callers of these commands were told that they failed, so late copies must not be applied. Returns
    /// [`Reply::Count`]: how many had not been applied yet.
    Refuse(Vec<u64>),
    /// See [`LockReply`].
    Lock {
        ino: InodeId,
        lock: Lock,
        /// Queue behind conflicting locks; [`Change::LockGranted`](super::Change::LockGranted) follows.
        wait: bool,
    },
    /// Releases a range of a lock held in the replicated state, and cancels this owner's queued requests for
    /// it.
    Unlock {
        ino: InodeId,
        /// Kind, owner and range; `exclusive` is ignored.
        lock: Lock,
    },
    /// Returns the delegation of an inode's locks.
    ReturnDelegation {
        ino: InodeId,
        /// Locks that local processes still hold.
        held: Vec<Lock>,
    },
    /// Admits a node. Idempotent: the same public key gets the same id.
    AddNode {
        name: String,
        addr: std::net::SocketAddr,
        domain: String,
        storage: bool,
        /// SHA-256 of its public key.
        key: [u8; 32],
        /// The join token; must be valid. `None` only for the first node.
        token: Option<TokenUse>,
    },
    /// Changes a node's properties; `None` leaves one unchanged.
    UpdateNode {
        id: NodeId,
        addr: Option<std::net::SocketAddr>,
        capacity: Option<u64>,
        state: Option<NodeState>,
    },
    RemoveNode(NodeId),
    CreateToken(Token),
    RevokeToken(String),
    /// Raises the parity of these chunks to what the cluster now supports. Without `Feature::CodedParity`,
    /// it only raises that of copies (`k = 1`).
    RaiseParity {
        chunks: Vec<ChunkId>,
        /// New `m`; lower values than the current one are ignored.
        parity: u8,
    },
    /// Limits the usage of a directory tree, user or group. If usage is already above the limit, it cannot
    /// grow.
    SetQuota {
        subject: Subject,
        /// [`Limit::default`] removes the quota.
        limit: Limit,
    },
    /// Limits the throughput of a user or group.
    SetRate {
        /// Must not be a tree.
        subject: Subject,
        /// [`Rate::default`] removes the limit.
        rate: Rate,
    },
    /// Sets an extended attribute. An ACL also sets the permission bits.
    SetXattr {
        ino: InodeId,
        /// The name, including its namespace.
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        /// At most [`crate::limits::XATTR_VALUE_MAX`].
        #[serde(with = "serde_bytes")]
        value: Vec<u8>,
        mode: XattrMode,
        /// Whether to clear the set-group-id bit when an ACL is set.
        kill_sgid: bool,
    },
    RemoveXattr {
        ino: InodeId,
        /// The name, including its namespace.
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
    },
    /// Appends to a file, wherever its end is when this is applied. Returns the attributes: the new bytes are
    /// the last `len` of the file.
    Append {
        /// The file.
        ino: InodeId,
        /// An unused chunk id of the proposing session, consumed by this. Makes retries safe: if the first
        /// attempt took effect, the next one fails with [`crate::Kind::Exists`].
        token: ChunkId,
        /// As for `Commit`, with offsets relative to the end of the file. [`Piece::Inline`] holds all `len`
        /// bytes and fails with [`crate::Kind::Changed`] if they no longer fit into the inode.
        pieces: Vec<Piece>,
        /// Bytes to append.
        len: u64,
        /// Time of the last write; `None` leaves mtime unchanged.
        mtime: Option<Timestamp>,
    },
    /// Clones a range of a file without copying chunks. Returns [`Reply::Count`] with the number of bytes
    /// cloned, which is smaller at the end of the source or if there are too many extents. Fails with
    /// [`crate::Kind::NotSupported`] if bytes would have to be copied.
    Clone {
        from: InodeId,
        from_offset: u64,
        to: InodeId,
        to_offset: u64,
        len: u64,
    },
    /// Creates a file without a name, held open by the proposing session, which alone can name it (`Link`).
    CreateNameless {
        /// Provides the set-gid bit and default ACL.
        parent: InodeId,
        mode: u32,
        /// Ignored if the directory has a default ACL.
        umask: u32,
        uid: u32,
        /// Overridden by a set-gid directory.
        gid: u32,
        /// Whether the file can never get a name (O_EXCL).
        nameless: bool,
    },
    /// Updates the atime of up to [`crate::limits::TOUCH_MAX`] inodes. Skips those that are gone, changed
    /// since, or not due ([`Attr::atime_due`]). Returns [`Reply::Count`].
    Touch(Vec<(InodeId, Timestamp)>),
    /// Makes a directory a shared tree, or a normal one again (`None`). Existing entries keep their
    /// permissions.
    SetShare {
        dir: InodeId,
        share: Option<Share>,
    },
    /// Sets how many seconds deleted files are kept. With 0, nothing is kept and the current trash expires.
    SetTrash {
        /// At most [`crate::limits::TRASH_RETENTION_MAX`].
        retention: u64,
    },
    /// Deletes up to [`crate::limits::TRASH_BATCH_MAX`] trash entries that have expired or exceed
    /// [`crate::limits::TRASH_ENTRIES_MAX`], oldest first. Returns [`Reply::Count`]; more may be left.
    ExpireTrash,
    /// Deletes up to [`crate::limits::TRASH_BATCH_MAX`] trash entries; skips missing ones.
    /// Returns [`Reply::Count`]: how many entries of the list were processed. Can be fewer than given if they
    /// are expensive to delete.
    EmptyTrash(Vec<TrashId>),
    /// Restores a trash entry. Files keep their inode. A directory comes back empty and with a new inode,
    /// because kernels remember the old one as removed.
    Restore {
        id: TrashId,
        parent: InodeId,
        /// Must not exist yet.
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
    },
    /// Records the newest cluster version that each of these members supports, see
    /// [`crate::ClusterMap::version`].
    UpdateVersions(BTreeMap<NodeId, u8>),
    /// `Commit` and then `SetAttr`, as one change: attributes that are set while a file has dirty bytes.
    CommitWithAttr {
        ino: InodeId,
        pieces: Vec<Piece>,
        size: u64,
        mtime: Option<Timestamp>,
        base: Option<u64>,
        /// Must not change the size.
        set: SetAttr,
    },
    /// Creates a directory and delegates it to the proposing session. Until another one asks for it
    /// ([`Op::RecallDirectories`]), only that session changes it and what is in it.
    CreateDelegated {
        parent: InodeId,
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        mode: u32,
        umask: u32,
        uid: u32,
        gid: u32,
    },
    /// Records what a session has decided by itself in directories delegated to it. Proposed with session 0:
    /// a repeated journal has no effect, because decisions are numbered.
    Journal(Journal),
    /// Asks for the return of directories that are delegated to other sessions. Those of a session that has
    /// ended are returned at once.
    RecallDirectories(Vec<InodeId>),
    /// Delegates existing directories to the proposing session. Skips those that are delegated or gone. Other
    /// nodes may show their entries from a cache for a while.
    DelegateDirectories(Vec<InodeId>),
    /// Announces that a member is away until a time, so that its data is not moved to others. `None` ends the
    /// maintenance.
    SetMaintenance {
        node: NodeId,
        until: Option<Timestamp>,
    },
    /// Moves a member to another failure domain.
    SetDomain {
        node: NodeId,
        domain: String,
    },
    /// Creates a join token whose nodes get only these rights.
    CreateLimitedToken {
        token: Token,
        rights: Rights,
    },
    /// Changes what a member may do. Members that may not do everything never get that right again, because
    /// members with an old map would refuse them as leader.
    SetRights {
        node: NodeId,
        rights: Rights,
    },
    /// Replaces the key of a member in two steps. First, the new key is accepted along with the old one; once
    /// the node uses it, no other is.
    SetKey {
        node: NodeId,
        /// SHA-256 of the public key.
        key: [u8; 32],
        /// Accept no other key of this node.
        only: bool,
    },
    /// Replaces the key with which members encrypt gossip.
    SetGossipKey(Secret),
    /// Replaces a chunk by one with the same bytes and another scheme. Fails with [`crate::Kind::Changed`]
    /// unless these are all its extents.
    Recode {
        from: ChunkId,
        /// An unused id of the proposing session.
        to: ChunkRef,
        /// Inodes and the ends of their extents, in order; at most [`crate::limits::RECODE_EXTENTS_MAX`].
        extents: Vec<(InodeId, u64)>,
    },
    /// Admits a light member, and removes earlier ones with its name and address that do not run. Returns its
    /// id as [`Reply::Count`].
    AddLight {
        name: String,
        addr: std::net::SocketAddr,
        domain: String,
        key: [u8; 32],
        token: TokenUse,
    },
    /// Replaces a member that stores nothing by a light member with the same key. Returns its id as
    /// [`Reply::Count`].
    MakeLight(NodeId),
    /// Reserves a part of a quota for the decisions of the proposing session, until it returns this
    /// directory. Replaces its earlier reservation. Returns [`Reply::Count`]: the number of slices, which may
    /// be 0.
    ReserveQuota {
        subject: Subject,
        dir: InodeId,
    },
    /// Sets the cluster time back, after wrong clocks have moved it far ahead. Nothing else ever does.
    SetTimeBack(Timestamp),
    /// Begins to build the index, or does the next batch of its build or check. Has no effect if the index is
    /// complete and nobody has asked for a check.
    BuildIndex,
    /// Has the leader compare a complete index with the tree and the trash, and mend it. A running check
    /// begins again. Returns [`crate::seam::index::IndexStatus::mended`] as [`Reply::Count`].
    CheckIndex,
    /// Sets the presence of files and directories, and leaves the times of files alone. Skips inodes that are
    /// gone, empty files, and files whose bytes were dropped. Returns [`Reply::Count`]: how many have changed.
    SetPresence {
        /// At most [`crate::limits::PRESENCE_MAX`].
        inodes: Vec<InodeId>,
        presence: Presence,
    },
    /// Moves the bytes of a file to one that is empty, or absent and of the same size. Afterwards, they count as
    /// dropped from the first one. Fails with [`crate::Kind::Exists`] if `to` has bytes.
    MoveContent {
        from: InodeId,
        to: InodeId,
    },
    /// Drops the bytes of those files that still have these ctimes, so that no write is lost. Takes at most
    /// [`crate::limits::PRESENCE_MAX`] files, and returns [`Reply::Count`].
    DropUnchanged(Vec<(InodeId, Timestamp)>),
    /// Gives each of these files all of its bytes. Skips those that have bytes, have another size or are gone, and
    /// names that exist. Returns [`Reply::Count`]: how many it has filled. A new chunk that none uses is freed.
    Fill {
        /// At most [`crate::limits::FILL_FILES_MAX`].
        files: Vec<(FillTarget, Piece)>,
        /// Who pays for those that belong to root, in place of a former payer.
        payer: Option<Payer>,
    },
    /// Creates at most [`crate::limits::FILL_FILES_MAX`] symbolic links of root. Skips each that is refused, for
    /// example because its name exists. Returns [`Reply::Count`]: how many it has created.
    MakeLinks(Vec<NewLink>),
}

/// Decisions of a session, in order, and directories that it returns after them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    pub session: SessionId,
    /// Number of the first decision. Earlier ones are in the log already.
    pub first: u64,
    /// Encoded [`JournalEntry`]s.
    pub decisions: Vec<ByteBuf>,
    pub returned: Vec<InodeId>,
}

/// An operation that a session has decided by itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalEntry {
    /// The time used for it.
    pub time: Timestamp,
    /// The number of the inode that it creates, if any.
    pub ino: InodeId,
    pub op: Op,
}

versioned!(5: JournalEntry);

/// What an operation does to files and directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpEffect {
    /// Makes the state grow permanently. A quota or a full disk can refuse it.
    Adds,
    /// May move usage, so a quota can refuse it.
    Changes,
    /// Always works, even if it moves usage: an inode that loses one of its names can get another serving
    /// replica.
    Removes,
    /// Nothing that delegations, quotas or full disks can refuse. The decisions in a journal were checked
    /// when they were made.
    Other,
}

/// What all operations of one kind have in common.
#[derive(Clone, Copy, Debug)]
pub struct OpInfo {
    /// The name of the operation, for messages that must not contain file names or tokens.
    pub name: &'static str,
    /// The right to propose it in a session. A member needs none to change its own record.
    pub needs: Allowed,
    pub effect: OpEffect,
}

impl Op {
    pub const fn describe(&self) -> OpInfo {
        use Allowed::{All, Mount, Read};
        use OpEffect::{Adds, Changes, Other, Removes};
        let (name, needs, effect) = match self {
            Self::Create { .. } => ("create", Mount, Adds),
            Self::Link { .. } => ("link", Mount, Adds),
            Self::Unlink { .. } => ("unlink", Mount, Removes),
            Self::Rmdir { .. } => ("rmdir", Mount, Removes),
            Self::Rename { .. } => ("rename", Mount, Changes),
            Self::SetAttr { .. } => ("setattr", Mount, Changes),
            Self::Commit { .. } => ("commit", Mount, Adds),
            Self::AllocateChunks { .. } => ("allocate chunks", Read, Other),
            Self::Hold { .. } => ("hold", Read, Other),
            Self::Reap => ("reap", All, Other),
            Self::OpenSession { .. } => ("open session", All, Other),
            Self::CloseSessions(_) => ("close sessions", All, Other),
            Self::Refuse(_) => ("refuse", Read, Other),
            Self::Lock { .. } => ("lock", Read, Other),
            Self::Unlock { .. } => ("unlock", Read, Other),
            Self::ReturnDelegation { .. } => ("return delegation", Read, Other),
            Self::AddNode { .. } => ("add node", Read, Other),
            Self::UpdateNode { .. } => ("update node", All, Other),
            Self::RemoveNode(_) => ("remove node", All, Other),
            Self::CreateToken(_) => ("create token", All, Other),
            Self::RevokeToken(_) => ("revoke token", All, Other),
            Self::RaiseParity { .. } => ("raise parity", All, Other),
            Self::SetQuota { .. } => ("set quota", All, Other),
            Self::SetRate { .. } => ("set rate", All, Other),
            Self::SetXattr { .. } => ("set xattr", Mount, Adds),
            Self::RemoveXattr { .. } => ("remove xattr", Mount, Changes),
            Self::Append { .. } => ("append", Mount, Adds),
            Self::Clone { .. } => ("clone", Mount, Adds),
            Self::CreateNameless { .. } => ("create nameless", Mount, Adds),
            Self::Touch(_) => ("touch", Mount, Other),
            Self::SetShare { .. } => ("set share", All, Changes),
            Self::SetTrash { .. } => ("set trash", All, Other),
            Self::ExpireTrash => ("expire trash", All, Other),
            Self::EmptyTrash(_) => ("empty trash", Mount, Other),
            Self::Restore { .. } => ("restore", Mount, Changes),
            Self::UpdateVersions(_) => ("update versions", All, Other),
            Self::CommitWithAttr { .. } => ("commit with attributes", Mount, Adds),
            Self::CreateDelegated { .. } => ("create delegated", Mount, Adds),
            Self::Journal(_) => ("journal", All, Other),
            Self::RecallDirectories(_) => ("recall directories", All, Other),
            Self::DelegateDirectories(_) => ("delegate directories", Mount, Other),
            Self::SetMaintenance { .. } => ("set maintenance", All, Other),
            Self::SetDomain { .. } => ("set failure domain", All, Other),
            Self::CreateLimitedToken { .. } => ("create limited token", All, Other),
            Self::SetRights { .. } => ("set rights", All, Other),
            Self::SetKey { .. } => ("set key", All, Other),
            Self::SetGossipKey(_) => ("set gossip key", All, Other),
            Self::Recode { .. } => ("recode", All, Changes),
            Self::AddLight { .. } => ("add light member", Read, Other),
            Self::MakeLight(_) => ("make light member", All, Other),
            Self::ReserveQuota { .. } => ("reserve quota", Mount, Other),
            Self::SetTimeBack(_) => ("set time back", All, Other),
            Self::BuildIndex => ("build index", All, Other),
            Self::CheckIndex => ("check index", Mount, Other),
            Self::SetPresence { .. } => ("set presence", Mount, Removes),
            Self::MoveContent { .. } => ("move content", Mount, Changes),
            Self::DropUnchanged(_) => ("drop unchanged", Mount, Removes),
            Self::Fill { .. } => ("fill", Mount, Adds),
            Self::MakeLinks(_) => ("make links", Mount, Adds),
        };
        OpInfo { name, needs, effect }
    }
}

/// The credential of a joining node, as the state machine checks it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenUse {
    pub id: String,
    /// SHA-256 of the secret that was presented.
    pub secret_hash: [u8; 32],
}

/// A join token as stored by the cluster, without the secret itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub id: String,
    pub secret_hash: [u8; 32],
    pub expires: Timestamp,
    /// How many more nodes it can admit.
    pub uses: u32,
    pub revoked: bool,
}

/// An operation and its proposer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// 0 for the cluster itself. Its replies are not remembered, so only idempotent operations may use it.
    pub session: SessionId,
    /// Increases within the session. A repeated number gets the remembered reply.
    pub sequence: u64,
    /// All replies below this number have arrived and can be dropped.
    pub acknowledged: u64,
    pub op: Op,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    Done,
    /// The current attributes of the inode.
    Entry {
        attr: Attr,
        /// False if `Create` found an existing file.
        created: bool,
    },
    /// The current attributes of the inode.
    Attr(Attr),
    /// Allocated chunk ids `[first, first + count)`.
    Chunks {
        first: ChunkId,
        count: u32,
    },
    Session(SessionId),
    Node(Box<Node>),
    Lock(LockReply),
    Count(u64),
}
