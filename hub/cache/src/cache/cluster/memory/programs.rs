//! What a node knows about the programs that use the cache, beyond the files that they have open in its mount.

use async_trait::async_trait;
use hfcache_base::{InodeId, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

/// How to find the process of this machine that sends a request.
#[derive(Clone, Copy, Debug)]
pub enum ClientProcess {
    Id(u32),
    /// The process that holds the client's end of a connection, which is the socket with this inode.
    Socket {
        owner: u32,
        inode: u64,
    },
}

/// The programs for which it matters when a file gets its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgramKind {
    /// `hf download`.
    Download,
    /// `hf download --dry-run`.
    DryRun,
    Python,
    /// `cp`, `install` or `tar`.
    Copy,
    Rsync,
    /// A command of hfcache.
    Own,
    Other,
}

/// A process of this machine.
#[derive(Clone, Debug)]
pub struct Process {
    pub id: u32,
    /// When it has started, which tells it from an earlier one with that ID.
    pub start: u64,
    pub kind: ProgramKind,
    /// The inodes of its sockets.
    pub sockets: Vec<u64>,
    /// Whether it may have been told not to ask the Hub.
    pub is_offline: bool,
}

/// What only the machine and the other nodes know about open files. The defaults are for a node that is alone,
/// and has no mount.
#[async_trait]
pub trait Programs: Send + Sync {
    /// The files that programs on this machine have mapped, whether they are still open or not.
    async fn mapped_files(&self) -> Result<BTreeSet<InodeId>> {
        Ok(BTreeSet::new())
    }

    /// The files that this process has open or mapped, and no other one on this machine.
    async fn files_only_of(&self, _process: ClientProcess) -> Result<BTreeSet<InodeId>> {
        Ok(BTreeSet::new())
    }

    /// The token for the Hub that the clients of this thread's program would use.
    async fn token_of(&self, _thread: u32) -> Option<String> {
        None
    }

    /// The same for a client of the endpoint, if that is git or git-lfs.
    async fn token_of_git(&self, _process: ClientProcess) -> Option<String> {
        None
    }

    /// The process of a thread; `None` if the node cannot see it.
    async fn process_of(&self, _thread: u32) -> Option<Process> {
        None
    }

    /// Whether it is certain that this process could lock a file in its cache, and that the lock would reach a view if
    /// that cache is in the mount.
    async fn can_wait_at_lock(&self, _process: ClientProcess) -> bool {
        false
    }

    /// The answers of all other nodes to [`crate::ClusterCache::open_files_in`]. Fails if a node that runs gives none.
    async fn open_elsewhere(&self, _repo: InodeId) -> Result<BTreeSet<InodeId>> {
        Ok(BTreeSet::new())
    }
}

struct Alone;

impl Programs for Alone {}

pub struct OpenFiles {
    pub programs: Box<dyn Programs>,
    /// Files that are open for an upload, as long as that lasts.
    ignored: Mutex<BTreeMap<InodeId, Weak<()>>>,
}

impl Default for OpenFiles {
    fn default() -> Self {
        Self::new(Box::new(Alone))
    }
}

impl OpenFiles {
    pub(crate) fn new(programs: Box<dyn Programs>) -> Self {
        Self { programs, ignored: Mutex::default() }
    }

    /// An upload that copies from an earlier commit must not keep that from being pruned.
    pub fn ignore(&self, file: InodeId, upload: &Arc<()>) {
        self.ignored.lock().insert(file, Arc::downgrade(upload));
    }

    pub(crate) fn without_ignored(&self, mut files: Vec<InodeId>) -> Vec<InodeId> {
        let mut ignored = self.ignored.lock();
        ignored.retain(|_, upload| upload.strong_count() > 0);
        files.retain(|file| !ignored.contains_key(file));
        files
    }
}
