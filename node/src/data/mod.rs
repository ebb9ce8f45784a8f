//! The data directory of a node: its layout, its format, and the lock that reserves it for one process.
//!
//! ```text
//! DATA/hfcache.toml   configuration                 DATA/raft/     metadata: log and state
//! DATA/format         "hfcache data 4"              DATA/shards/   shards, unless --disk is used
//! DATA/lock           flock, with the holder's pid  DATA/hot/      cached files; can be deleted while stopped
//! DATA/identity/      keys of the node (0700)       DATA/admin.sock
//! DATA/backups/       backups of the metadata       DATA/raft-count   to notice an old copy of DATA/raft
//! DATA/last-majority     when the node last had one      DATA/hold      see `hfcache node hold`
//! DATA/hub.sock, read.sock   the Hub endpoint      DATA/usage.json   loads that are not in the cache's record yet
//! DATA/last-known.json       withdrawals and accounts, for when the node cannot ask
//! DATA/raft.damaged/     what `hfcache node rejoin` has replaced; DATA/last-failure  for `hfcache doctor`
//! DATA/superseded.json   the cluster was recovered without this node
//! ```
//!
//! A new name also belongs in [`contents`].
//!
//! `init` and `join` write `format` last, so a directory without it has no complete node. The number is the
//! cluster version that a program must support to read the directory. It rises with the cluster version, so
//! an upgraded node can go back to the previous program until all members were upgraded.

pub mod config;
pub mod contents;
pub mod disks;
pub mod json_file;
pub mod members;
pub mod private;
pub mod registry;
pub mod service;
pub mod shard_dirs;
pub mod superseded;

use anyhow::{Context, Result, anyhow, bail};
use hfcache_base::seam::Disk;
use hfcache_base::seam::Rng;
use hfcache_base::wire::{OLDEST, VERSION as NEWEST};
use hfcache_raft::consensus::STATE_FILES;
use hfcache_raft::consensus::disk_space;
use hfcache_storage::RealDisk;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The data directory of the systemd unit.
pub const DEFAULT_DIR: &str = "/var/lib/hfcache";

const HOLD: &str = "hold";
const FORMAT_WORDS: &str = "hfcache data ";
/// How often to try the lock before the directory counts as in use.
const LOCK_TRIES: u32 = 10;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// Free bytes that a node wants before it has opened its chunk store.
const START_NEEDS: u64 = 64 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDir(PathBuf);

impl DataDir {
    /// The directory need not exist yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn config(&self) -> PathBuf {
        self.0.join("hfcache.toml")
    }

    pub fn identity(&self) -> PathBuf {
        self.0.join("identity")
    }

    /// The metadata: log and state.
    pub fn raft(&self) -> PathBuf {
        self.0.join("raft")
    }

    /// How far the log in [`DataDir::raft`] has come.
    pub fn raft_count(&self) -> PathBuf {
        self.0.join("raft-count")
    }

    /// Backups of the metadata.
    pub fn backups(&self) -> PathBuf {
        self.0.join("backups")
    }

    /// When this node last had a majority.
    pub fn last_majority(&self) -> PathBuf {
        self.0.join("last-majority")
    }

    /// The withdrawals and accounts that this node has last heard of.
    pub fn last_known(&self) -> PathBuf {
        self.0.join("last-known.json")
    }

    /// The rows of the record of use that are not in the cache yet.
    pub fn unsaved_usage(&self) -> PathBuf {
        self.0.join("usage.json")
    }

    /// Cached files, and files that are being written.
    pub fn copies(&self) -> PathBuf {
        self.0.join("hot")
    }

    /// What the next process needs to continue with the open files of this one.
    pub fn handover(&self) -> PathBuf {
        self.0.join("notes")
    }

    pub fn format(&self) -> PathBuf {
        self.0.join("format")
    }

    /// The join token from `init`, until the cluster knows it.
    pub fn first_token(&self) -> PathBuf {
        self.0.join("first-token.json")
    }

    /// The trash retention from `init`, until the cluster knows it.
    pub fn first_trash(&self) -> PathBuf {
        self.0.join("first-trash")
    }

    /// The members when this node joined.
    pub fn members(&self) -> PathBuf {
        self.0.join("members.json")
    }

    /// How far this node has checked its stored data.
    pub fn scrubbed(&self) -> PathBuf {
        self.0.join("scrub.json")
    }

    /// The lasting tokens with which this node has admitted others.
    pub fn used_tokens(&self) -> PathBuf {
        self.0.join("used-tokens.json")
    }

    /// The state from which the last recovery has continued.
    pub fn recovery(&self) -> PathBuf {
        self.0.join("recovery.json")
    }

    /// Exists if this node has met a newer generation of its cluster.
    pub fn superseded(&self) -> PathBuf {
        self.0.join("superseded.json")
    }

    /// Deletes the metadata, so that the node starts like one that has just joined.
    pub fn forget_state(&self) -> Result<()> {
        // The marker first: while it exists, the state must exist, too.
        for path in [self.ran_file(), self.raft()] {
            let gone =
                if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
            match gone {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    return Err(e).with_context(|| format!("remove {}", path.display()));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Like [`DataDir::forget_state`], but keeps the files, in case no other node has better ones.
    pub fn set_state_aside(&self) -> Result<()> {
        self.move_state(&self.0.join("raft.damaged"))
    }

    /// Like [`DataDir::set_state_aside`], for the sound state of an earlier generation. Returns where it is.
    pub fn keep_old_state(&self, generation: u64) -> Result<PathBuf> {
        let kept = self.0.join(format!("raft.before-generation-{generation}"));
        self.move_state(&kept).map(|()| kept)
    }

    fn move_state(&self, aside: &Path) -> Result<()> {
        if self.ran_file().exists() {
            self.remove(&self.ran_file())?;
        }
        let rename = || {
            if aside.exists() {
                std::fs::remove_dir_all(aside)?;
            }
            std::fs::rename(self.raft(), aside)
        };
        if self.raft().exists() {
            rename().with_context(|| format!("create {}", aside.display()))
        } else {
            Ok(())
        }
    }

    /// Records why the node has stopped; `None` when it starts.
    pub fn record_failure(&self, reason: Option<&str>) {
        let path = self.0.join("last-failure");
        // Its disk may be the reason.
        let _failed =
            reason.map_or_else(|| std::fs::remove_file(&path), |reason| std::fs::write(&path, reason));
    }

    pub fn last_failure(&self) -> Option<String> {
        std::fs::read_to_string(self.0.join("last-failure")).ok()
    }

    /// Where the disks were mounted at the last start.
    pub fn disk_mounts(&self) -> PathBuf {
        self.0.join("disk-mounts.json")
    }

    /// The directories that may have shards.
    pub fn used_disks(&self) -> PathBuf {
        self.0.join("disks.json")
    }

    /// Disks whose data is moved to others.
    pub fn drained_disks(&self) -> PathBuf {
        self.0.join("drained-disks.json")
    }

    /// Exists until a new cluster has its default directories.
    pub fn first_directories(&self) -> PathBuf {
        self.0.join("first-directories")
    }

    /// Exists until the cache of a new cluster is managed.
    pub fn first_managed(&self) -> PathBuf {
        self.0.join("first-managed")
    }

    /// The file with the secret by which root proves to the Hub endpoint that it is no proxy for others.
    pub fn root_secret(&self) -> PathBuf {
        self.0.join("root-secret")
    }

    /// Does nothing if it exists.
    pub fn create_root_secret(&self, random: &dyn Rng) -> Result<()> {
        if self.root_secret().exists() {
            return Ok(());
        }
        let secret = format!("{:016x}{:016x}", random.next_u64(), random.next_u64());
        self.write_atomic(&self.root_secret(), secret.as_bytes(), 0o600)
    }

    fn ran_file(&self) -> PathBuf {
        self.0.join("ran")
    }

    /// Records that this node has state on disk. From now on, missing state is an error.
    pub fn record_ran(&self) -> Result<()> {
        if self.ran_file().exists() {
            return Ok(());
        }
        self.write_atomic(&self.ran_file(), b"this node has run; its state is in raft\n", 0o644)
    }

    /// Checks that a node that has run before still has its state. Without it, the node would forget its
    /// votes and the entries it acknowledged, and the cluster could lose data.
    pub fn check_state(&self) -> Result<()> {
        if !self.ran_file().exists() {
            return Ok(());
        }
        for name in STATE_FILES {
            let path = self.raft().join(name);
            match std::fs::metadata(&path) {
                Ok(file) if file.len() > 0 => {}
                Ok(_) => bail!("{} is damaged: it is empty;\n{}", path.display(), self.way_back()),
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
                    bail!("{} is missing;\n{}", path.display(), self.way_back())
                }
                Err(e) => return Err(e).with_context(|| format!("access {}", path.display())),
            }
        }
        Ok(())
    }

    /// Explains what to do if the state is lost or damaged.
    pub fn way_back(&self) -> String {
        format!(
            "this node cannot start without its metadata. Do not delete its stored data. To get the metadata from \
             the other nodes, run this and start the node:\n  hfcache node rejoin --data {dir}\n\
             If no node has sound metadata, go back to the newest backup on this one:\n  hfcache recover --data {dir}",
            dir = crate::units::quote(&self.0)
        )
    }

    /// Records that this node has left its cluster, for the error message of later starts.
    pub fn record_left(&self) -> Result<()> {
        self.write_atomic(&self.0.join("left"), b"this node has left its cluster\n", 0o644)
    }

    pub fn has_left(&self) -> bool {
        self.0.join("left").exists()
    }

    fn refuse_left(&self) -> Result<()> {
        if self.has_left() {
            bail!(
                "the node in {dir} has left its cluster.\n\
                 Delete the directory (`rm -r {dir}`). To use this machine again, join with a new token (`hfcache \
                 token create` on a node of the cluster).",
                dir = self.0.display()
            );
        }
        Ok(())
    }

    /// Deletes a file so that it cannot reappear after a power failure.
    pub fn remove(&self, path: &Path) -> Result<()> {
        let remove = || {
            std::fs::remove_file(path)?;
            File::open(&self.0)?.sync_all()
        };
        remove().with_context(|| format!("remove {}", path.display()))
    }

    fn lock_file(&self) -> PathBuf {
        self.0.join("lock")
    }

    /// Creates the directory, accessible only to its owner.
    pub fn create(&self) -> Result<()> {
        contents::check_new_data_dir(self)?;
        private::make(&self.0).context("create data directory")
    }

    /// Whether there is a node here, complete or damaged. Keys alone do not count: a failed join leaves them,
    /// so that repeating it gives the same node.
    pub fn holds_node(&self) -> bool {
        self.format().exists() || self.raft().exists()
    }

    /// Fails if there is a node in the directory.
    pub fn refuse_node(&self) -> Result<()> {
        self.refuse_left()?;
        if !self.holds_node() {
            return Ok(());
        }
        let dir = self.0.display();
        let who = match config::Config::load(self) {
            Ok(c) => format!("node {:?} ({}, mount {})", c.name, c.listen, c.mount.point.display()),
            Err(_) => "a node".into(),
        };
        bail!(
            "{dir} already holds {who}.\n\
             Start it with `{}`, or use another --data directory for a new node.",
            service::start_line(self)
        )
    }

    /// Marks the node in the directory as complete. Its data does not need a newer program yet.
    pub fn finish(&self) -> Result<()> {
        self.write_format(OLDEST)
    }

    /// Records that the data needs a program that supports this cluster version.
    pub fn record_version(&self, version: u8) -> Result<()> {
        if self.read_format()? < version { self.write_format(version) } else { Ok(()) }
    }

    fn write_format(&self, version: u8) -> Result<()> {
        self.write_atomic(&self.format(), format!("{FORMAT_WORDS}{version}\n").as_bytes(), 0o644)
    }

    /// Checks that there is a node, in a format that this program supports.
    pub fn check(&self) -> Result<()> {
        self.read_format().map(drop)
    }

    /// Whether this node keeps the cluster version from rising.
    pub fn holds_version(&self) -> bool {
        self.0.join(HOLD).exists()
    }

    pub fn hold_version(&self, holds: bool) -> Result<()> {
        let path = self.0.join(HOLD);
        match (holds, self.holds_version()) {
            (true, _) => self.write_atomic(&path, b"", 0o644),
            (false, true) => {
                std::fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))
            }
            (false, false) => Ok(()),
        }
    }

    fn read_format(&self) -> Result<u8> {
        self.refuse_left()?;
        let path = self.format();
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound && !self.holds_node() => bail!(
                "there is no node in {}.\nCreate one with `hfcache node init` (new cluster) or `hfcache node join` \
                 (existing cluster).",
                self.0.display()
            ),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => bail!(
                "{0} is missing, but the directory has the state of a node.\n\
                 Recreate it: echo '{FORMAT_WORDS}{NEWEST}' > {0}",
                path.display()
            ),
            Err(e) => return Err(e).with_context(|| format!("read {}", path.display())),
        };
        let version = text.strip_suffix('\n').and_then(|t| t.strip_prefix(FORMAT_WORDS)?.parse::<u8>().ok());
        match version {
            Some(v @ OLDEST..=NEWEST) => Ok(v),
            Some(v) if v > NEWEST => bail!(
                "{} has data format {v}, but this version supports only formats up to {NEWEST}.\n\
                 It was written by a newer hfcache: use that version. Nothing was changed.",
                self.0.display()
            ),
            Some(v) if v > 0 => bail!(
                "{} has data format {v}, but this version supports only formats from {OLDEST} on.\n\
                 It was written by an older hfcache: keep that program, and follow \"Migrating from data format 2\" in \
                 the developers' book (docs/dev/migration.md). It moves files, owners, shares and quotas to a new cluster. Nothing was \
                 changed.",
                self.0.display()
            ),
            _ => bail!("{0} is damaged.\nRecreate it: echo '{FORMAT_WORDS}{NEWEST}' > {0}", path.display()),
        }
    }

    /// Locks the directory for this process.
    pub fn lock(&self) -> Result<Lock> {
        let path = self.lock_file();
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .with_context(|| format!("open {}", path.display()))?;
        let mut tries = 0;
        let locked = loop {
            match file.try_lock() {
                // Commands that check whether a node is running hold the lock for a moment.
                Err(TryLockError::WouldBlock) if tries < LOCK_TRIES => {
                    tries += 1;
                    std::thread::sleep(LOCK_PAUSE);
                }
                done => break done,
            }
        };
        match locked {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut pid = String::new();
                let _ = (&file).take(20).read_to_string(&mut pid);
                bail!(
                    "{} is in use by process {}.\n\
                    Stop it first (`kill {}`), or check it with `hfcache status --data {}`.",
                    self.0.display(),
                    pid.trim(),
                    pid.trim(),
                    self.0.display()
                );
            }
            Err(TryLockError::Error(e)) => return Err(e).with_context(|| format!("lock {}", path.display())),
        }
        // Overwrite in place, because the disk may be full.
        let pid = format!("{}\n", std::process::id());
        match file.write_all_at(pid.as_bytes(), 0).and_then(|()| file.set_len(pid.len() as u64)) {
            Err(e) if e.kind() != std::io::ErrorKind::StorageFull => {
                return Err(e).with_context(|| format!("write {}", path.display()));
            }
            // The PID is only informational.
            _ => {}
        }
        Ok(Lock { _file: file })
    }

    /// Writes what the lock file says already, which tests the disk without taking any space. Requires the lock.
    pub fn rewrite_pid(&self) -> std::io::Result<()> {
        let file = OpenOptions::new().write(true).open(self.lock_file())?;
        file.write_all_at(format!("{}\n", std::process::id()).as_bytes(), 0)
    }

    /// Deletes leftovers of the last run: with `with_shards`, unfinished shards, and on a full disk all local
    /// files, unless this process continues with its open files. The chunk store makes space, too, but the
    /// node needs it earlier. Requires the lock.
    pub fn clear_leftovers(&self, with_shards: bool, continues: bool) {
        let is_full = RealDisk.space(&self.0).is_ok_and(|space| space.free < START_NEEDS);
        let copies = (is_full && !continues).then(|| self.copies());
        let unfinished = with_shards.then(|| self.0.join("tmp"));
        for dir in copies.into_iter().chain(unfinished) {
            for left in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
                if let Err(e) = std::fs::remove_file(left.path()) {
                    tracing::warn!(error = %e, file = %left.path().display(), "delete leftovers of the last run");
                }
            }
        }
        disk_space::make_start(&RealDisk, &self.raft());
    }

    /// Whether a process has locked the directory; `None` if this user has no access.
    pub fn in_use(&self) -> Option<bool> {
        match File::open(self.lock_file()) {
            Ok(file) => Some(matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))),
            Err(e) if e.kind() == std::io::ErrorKind::PermissionDenied => None,
            Err(_) => Some(false),
        }
    }

    /// The process that has locked the directory.
    pub fn holder(&self) -> Option<u32> {
        if self.in_use() != Some(true) {
            return None;
        }
        let mut pid = String::new();
        File::open(self.lock_file()).ok()?.take(20).read_to_string(&mut pid).ok()?;
        pid.trim().parse().ok()
    }

    /// Writes a file atomically and durably.
    pub fn write_atomic(&self, path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
        let parent = path.parent().ok_or_else(|| anyhow!("{} has no parent directory", path.display()))?;
        let temporary = path.with_added_extension("tmp");
        let write = || -> std::io::Result<()> {
            let mut file =
                OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&temporary)?;
            file.write_all(bytes)?;
            file.sync_all()?;
            std::fs::rename(&temporary, path)?;
            File::open(parent)?.sync_all()
        };
        write().with_context(|| format!("write {}", path.display()))
    }
}

/// Keeps the directory locked until it is dropped.
#[derive(Debug)]
pub struct Lock {
    _file: File,
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use tempfile::TempDir;

    #[test]
    fn only_one_may_have_it_and_the_other_learns_who() {
        let dir = TempDir::new().unwrap();
        let data = DataDir::new(dir.path());
        let lock = data.lock().unwrap();
        assert_eq!(data.holder(), Some(std::process::id()));
        let error = data.lock().unwrap_err().to_string();
        assert!(error.contains(&format!("process {}", std::process::id())), "{error}");
        drop(lock);
        assert_eq!(data.holder(), None);
        data.lock().unwrap();
    }

    #[test]
    fn other_formats_and_a_torn_one_are_refused() {
        let dir = TempDir::new().unwrap();
        let data = DataDir::new(dir.path());
        assert!(data.check().unwrap_err().to_string().contains("there is no node in"));
        data.finish().unwrap();
        data.check().unwrap();
        std::fs::write(data.format(), format!("{FORMAT_WORDS}{}\n", NEWEST + 1)).unwrap();
        assert!(data.check().unwrap_err().to_string().contains("newer hfcache"));
        std::fs::write(data.format(), "hfcache data 1\n").unwrap();
        let refusal = data.check().unwrap_err().to_string();
        assert!(refusal.contains("older hfcache") && refusal.contains("docs/dev/migration.md"), "{refusal}");
        for torn in ["", "hfcache da", "hfcache data 2", "hfcache data 0\n", "\0\0\0"] {
            std::fs::write(data.format(), torn).unwrap();
            let error = data.check().unwrap_err().to_string();
            assert!(error.contains("damaged") && error.contains("format"), "{torn:?}: {error}");
        }
    }

    #[test]
    fn the_format_follows_the_cluster_version_and_never_falls() {
        let dir = TempDir::new().unwrap();
        let data = DataDir::new(dir.path());
        let format = || std::fs::read_to_string(data.format()).unwrap();
        data.finish().unwrap();
        for (version, expected) in [(3, 3), (4, 4), (3, 4)] {
            data.record_version(version).unwrap();
            assert_eq!(format(), format!("{FORMAT_WORDS}{expected}\n"));
            data.check().unwrap();
        }
    }

    #[test]
    fn a_state_that_is_gone_is_missed() {
        let dir = TempDir::new().unwrap();
        let data = DataDir::new(dir.path());
        data.check_state().unwrap();
        std::fs::create_dir(data.raft()).unwrap();
        for name in STATE_FILES {
            std::fs::write(data.raft().join(name), "state").unwrap();
        }
        data.record_ran().unwrap();
        data.check_state().unwrap();
        std::fs::write(data.raft().join(STATE_FILES[1]), "").unwrap();
        let error = data.check_state().unwrap_err().to_string();
        assert!(
            error.contains(STATE_FILES[1]) && error.contains("empty") && error.contains("join"),
            "{error}"
        );
        std::fs::remove_dir_all(data.raft()).unwrap();
        let error = data.check_state().unwrap_err().to_string();
        assert!(error.contains(STATE_FILES[0]) && error.contains("missing"), "{error}");
    }

    #[test]
    fn a_directory_with_a_node_is_refused_and_a_lost_format_file_explained() {
        let dir = TempDir::new().unwrap();
        let data = DataDir::new(dir.path().join("d"));
        data.refuse_node().unwrap();
        data.create().unwrap();
        std::fs::create_dir(data.identity()).unwrap();
        data.refuse_node().unwrap();
        std::fs::create_dir(data.raft()).unwrap();
        assert!(data.refuse_node().is_err());
        assert!(data.check().unwrap_err().to_string().contains("format is missing"));
        data.finish().unwrap();
        assert!(data.refuse_node().unwrap_err().to_string().contains("hfcache node run --data"));
    }
}
