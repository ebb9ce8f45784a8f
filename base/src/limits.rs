//! All limits and timeouts, checked against each other at compile time.

mod bounded_map;
mod tuning;

pub use bounded_map::BoundedMap;
pub use tuning::Tuning;

use std::time::Duration;

pub const KIB: u64 = 1 << 10;
pub const MIB: u64 = 1 << 20;
pub const GIB: u64 = 1 << 30;

// ---- the namespace -------------------------------------------------------------------------------

/// Longest name of a directory entry.
pub const NAME_MAX: usize = 255;
/// Longest symlink target (PATH_MAX without the NUL).
pub const SYMLINK_MAX: usize = 4_095;
/// Largest file. Keeps offsets far from the sign bit.
pub const FILE_SIZE_MAX: u64 = 1 << 62;
/// Most hard links per inode.
pub const LINK_MAX: u32 = 65_000;
/// Longest xattr name, including its namespace.
pub const XATTR_NAME_MAX: usize = 255;
/// Longest xattr value. This is Linux's limit, and it fits into one command.
pub const XATTR_VALUE_MAX: usize = 64 * KIB as usize;
/// Longest list of an inode's xattr names, each with a NUL.
pub const XATTR_LIST_MAX: usize = 64 * KIB as usize;
/// Most bytes of xattr names and values per inode.
pub const XATTR_INODE_MAX: usize = 128 * KIB as usize;
/// Most entries of an ACL: what the kernel reads of one (a page, less its header).
pub const ACL_ENTRIES_MAX: usize = 511;
/// Files up to this size are stored in their inode.
pub const INLINE_MAX: usize = 4 * KIB as usize;
/// Most pieces in one `Commit`; larger flushes take several commands.
pub const COMMIT_PIECES_MAX: usize = 256;
/// Most extents copied by one `Clone`; larger copies take several commands.
pub const CLONE_EXTENTS_MAX: usize = 1_024;
/// Most inodes whose atime one command updates.
pub const TOUCH_MAX: usize = 1_024;
/// Most inodes whose presence one command sets.
pub const PRESENCE_MAX: usize = 1_024;
/// Most files that one command fills or links, and most bytes that they have together.
pub const FILL_FILES_MAX: usize = 128;
pub const FILL_BYTES_MAX: u64 = 8 * MIB;
/// Most extents of a chunk that is encoded again.
pub const RECODE_EXTENTS_MAX: usize = 8_192;
/// Chunk ids allocated in one batch.
pub const CHUNK_ID_BATCH: u32 = 256;
/// Most decisions that one command records, and their approximate bytes.
pub const JOURNAL_MAX: usize = 512;
pub const JOURNAL_BYTES_MAX: usize = MIB as usize;
/// A node records its decisions this long after the first one, or as soon as anybody waits for them: each
/// record costs every node some milliseconds. While they cannot be recorded for longer than the maximum, it
/// decides nothing more.
pub const JOURNAL_AFTER: Duration = Duration::from_millis(250);
pub const JOURNAL_AGE_MAX: Duration = Duration::from_secs(1);
/// A delegated directory that did not change for this long is returned.
pub const DIRECTORY_IDLE: Duration = Duration::from_secs(30);
/// Time for nodes that have a file open to recall its directory after it was delegated.
pub const RECALL_OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Most directories that one command delegates.
pub const DELEGATE_MAX: usize = 1_024;
/// Most directories delegated to a node.
pub const DIRECTORIES_MAX: usize = 16_384;
/// Files up to this size may be closed before the log contains them and their bytes are on the disks of other
/// nodes. Then several share a chunk.
pub const LATE_BYTES_MAX: usize = 256 * KIB as usize;
/// Most such bytes that wait to be stored.
pub const JOURNAL_LATE_MAX: usize = 16 * MIB as usize;
/// How long the directories of a node that started again are kept for its last decisions.
pub const RECOVERY_GRACE: Duration = Duration::from_secs(5);
/// How long an inode without names or holders is kept after its last unlink. Gives nodes that have it open
/// time to register as holders.
pub const ORPHAN_GRACE: Duration = Duration::from_secs(10);
/// Clocks that differ from the cluster time by more than this have jumped.
pub const CLOCK_JUMP: Duration = Duration::from_secs(3_600);
/// The cluster time follows such a jump once it has lasted this long.
pub const CLOCK_JUMP_DELAY: Duration = Duration::from_secs(15 * 60);

/// Most shared directories.
pub const SHARES_MAX: usize = 1_024;
/// Files deleted at a longer path skip the trash (PATH_MAX without the NUL).
pub const TRASH_PATH_MAX: usize = 4_095;
/// Longest trash retention.
pub const TRASH_RETENTION_MAX: Duration = Duration::from_secs(3_650 * 86_400);
/// Most trash entries; beyond that the oldest are deleted early.
pub const TRASH_ENTRIES_MAX: u64 = 1_000_000;
/// Most trash entries deleted by one command.
pub const TRASH_BATCH_MAX: usize = 1_024;
/// In a managed cache, the trash may take the size of the disks divided by this, at the cost of models.
pub const TRASH_SHARE: u64 = 20;

// ---- chunks and shards ---------------------------------------------------------------------------

/// Largest chunk that any version may write.
pub const CHUNK_MAX: u32 = 64 * MIB as u32;
/// Chunk size used by this version: large enough to keep metadata small, small enough that a writer has
/// several in flight.
pub const CHUNK_TARGET: u32 = 16 * MIB as u32;
/// Chunks up to this size count as small: they have a short header, and are checksummed without changing
/// threads.
pub const COPY_MAX: u32 = 256 * KIB as u32;
/// The unit of striping, checksums, fetching and caching.
pub const CELL: u32 = MIB as u32;
/// Rows of the placement table.
pub const PARTITIONS: u16 = 1_024;
/// Most nodes per row of the placement table, and so most shards per chunk (8 + 3 and a spare).
pub const PARTITION_WIDTH_MAX: usize = 12;

// ---- sessions, leases and Raft -------------------------------------------------------------------

/// How often each node renews its session and read lease at the leader.
pub const LEASE_RENEW: Duration = Duration::from_millis(200);
/// How often a node that only mounts renews its session while nobody uses it. It has no read lease then, so
/// that others need not wait for it when they write.
pub const IDLE_RENEW: Duration = Duration::from_secs(2);
/// When such a node counts as idle.
pub const IDLE_AFTER: Duration = Duration::from_secs(5);
/// Duration of a read lease. The holder counts from when it sent the request, the leader from when it
/// replied.
pub const READ_LEASE: Duration = Duration::from_millis(800);
/// Largest difference in rate between two clocks.
pub const CLOCK_DRIFT_PER_MILLE: u32 = 10;
/// A session expires, along with its locks, after its node has been silent for this long.
pub const SESSION_LEASE: Duration = Duration::from_secs(10);
/// Default time after which a silent storage node is removed from the placement.
pub const DOWN_OUT: Duration = Duration::from_secs(600);
pub const RAFT_HEARTBEAT: Duration = Duration::from_millis(200);
pub const RAFT_ELECTION_MIN: Duration = Duration::from_millis(900);
pub const RAFT_ELECTION_MAX: Duration = Duration::from_millis(1_500);
/// Log entries to keep, so that slow followers rarely need a snapshot.
pub const LOG_KEEP: u64 = 100_000;
/// Most bytes of log entries to keep.
pub const LOG_KEEP_BYTES: u64 = 256 * MIB;
/// Most commands per log entry.
pub const PROPOSAL_BATCH_MAX: usize = 256;
/// Most commands this node has in flight to the leader.
pub const PROPOSALS_IN_FLIGHT_MAX: usize = 4_096;
/// Namespace operations fail with EIO after this long.
pub const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);

// ---- the network ---------------------------------------------------------------------------------

/// Largest encoded request or reply, without its body.
pub const CALL_HEAD_MAX: usize = 16 * MIB as usize;
pub const CALL_BODY_MAX: usize = CHUNK_MAX as usize;
/// Bodies of at least this size use the bulk transport.
pub const BULK_FROM: usize = 64 * KIB as usize;
/// Plaintext bytes per encrypted record on the bulk transport.
pub const BULK_RECORD: usize = 256 * KIB as usize;
/// Default deadline of a call.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How often each peer is pinged.
pub const PING_INTERVAL: Duration = Duration::from_millis(300);
/// A peer that has been silent for this long is suspect and asked last.
pub const SUSPECT_AFTER: Duration = Duration::from_millis(1_000);
/// How long to wait for a shard before also asking another holder or fetching parity.
pub const HEDGE_AFTER: Duration = Duration::from_millis(400);
/// Most concurrent calls served for one peer.
pub const CALLS_PER_PEER_MAX: usize = 1_024;

// ---- the mount -----------------------------------------------------------------------------------

pub const FUSE_IO_MAX: u32 = MIB as u32;
/// Most chunks one writer has in flight to shard holders.
pub const WRITER_CHUNKS_IN_FLIGHT: usize = 3;
/// Largest file whose local copy is packed with others. The kernel can read larger copies by itself.
pub const SMALL_COPY_MAX: u64 = MIB - 1;
/// Entries per page of a directory listing.
pub const READDIR_PAGE: usize = 1_024;

const _: () = {
    assert!(CHUNK_TARGET <= CHUNK_MAX);
    assert!(CHUNK_TARGET.is_multiple_of(CELL));
    assert!(INLINE_MAX < LATE_BYTES_MAX);
    assert!(LATE_BYTES_MAX <= COPY_MAX as usize);
    assert!(XATTR_VALUE_MAX < XATTR_INODE_MAX);
    // A partitioned leader stops granting leases before another one can be elected.
    assert!(READ_LEASE.as_millis() < RAFT_ELECTION_MIN.as_millis());
    assert!(LEASE_RENEW.as_millis() * 3 < READ_LEASE.as_millis());

    assert!(RAFT_HEARTBEAT.as_millis() * 3 < RAFT_ELECTION_MIN.as_millis());
    assert!(READ_LEASE.as_millis() < SESSION_LEASE.as_millis());
    assert!(ORPHAN_GRACE.as_millis() >= SESSION_LEASE.as_millis());
    assert!(BULK_RECORD <= CALL_BODY_MAX);
};
