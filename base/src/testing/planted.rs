//! Known bugs that the simulator can plant, to show that it finds them.
//!
//! Only builds with debug assertions contain them. In all others, [`planted`] is always `false` and costs
//! nothing.

use std::sync::OnceLock;

/// Bugs that hfcache once had, or that its design has to prevent.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    strum::EnumIter,
    strum::EnumMessage,
    strum::EnumString,
    strum::IntoStaticStr,
)]
#[strum(serialize_all = "kebab-case")]
pub enum Bug {
    /// A leader that was frozen or cut off blames the others for the silence and ends their sessions
    UnfairLeader,
    /// A node may leave although too few of the remaining voters are up
    LostQuorum,
    /// The cluster follows the clock of its leader, even if that is wrong
    WrongClock,
    /// A command that was reported as failed can still take effect later
    LateCommand,
    /// Votes and log entries are confirmed before they are on disk
    UnsyncedLog,
    /// Shards are confirmed before they are on disk
    UnsyncedShard,
    /// Checksums of shards are ignored
    DamagedShard,
    /// Checksums of staging files are ignored
    DamagedStagingFile,
    /// A node that is cut off answers from its old copy of the namespace
    StaleRead,
    /// Locks are granted although somebody else holds them
    SharedLock,
    /// A command that arrives twice takes effect twice
    ForgottenReply,
    /// A small file can be changed again while its bytes wait to be stored
    EarlyRewrite,
    /// Nodes keep cached attributes of a directory that is delegated to another node
    KeptCache,
    /// A new process ignores the decisions that the last one did not record
    ForgottenJournal,
    /// Open files and directories keep working although their last changes were lost
    SilentLoss,
    /// The lease of a light member outlasts that of its serving replica
    LongLease,
    /// A light member loses the changes that arrive together with what it has fetched
    OvertakenChange,
    /// A light member keeps a name as missing after it was created
    KeptGap,
    /// A light member takes a name that it has not fetched for one that does not exist
    MissAsAbsent,
    /// A change of two directories reaches light members for only one of them
    SkippedDirectory,
    /// A light member no longer shows its unrecorded decisions after it has moved to another serving replica
    DroppedDecisions,
    /// A light member is not told when others change the files that it has created by itself
    UnwatchedFiles,
    /// `fsync` on a light member does not wait until its decisions are in the log
    UnrecordedSync,
    /// The log uses the part of a quota that a node has reserved
    IgnoredReservation,
}

static PLANTED: OnceLock<Bug> = OnceLock::new();

/// Plants a bug until this process ends. Returns whether that worked: only one is possible, and only in
/// builds with debug assertions.
pub fn plant(bug: Bug) -> bool {
    cfg!(debug_assertions) && PLANTED.set(bug).is_ok()
}

/// Whether this bug is planted.
#[inline]
pub fn planted(bug: Bug) -> bool {
    cfg!(debug_assertions) && PLANTED.get() == Some(&bug)
}
