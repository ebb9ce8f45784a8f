//! A directory with local files: its limits, and whether its disk works.

use super::late_frees::LateFrees;
use super::watched_disk::WatchedDisk;
use hfcache_base::limits::MIB;
use hfcache_base::seam::{Disk, DiskFile, MonotonicTime};
use hfcache_base::{Error, Kind, Result};
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// Check free space after this many written bytes.
pub(super) const CHECK_INTERVAL: u64 = 16 * MIB;
const LOCK: &str = "lock";
const PROBE: &str = "probe";

/// Fails if the disk that belongs at a directory is not mounted.
pub type CheckMount = Box<dyn Fn(&Path) -> Result<()> + Send + Sync>;

/// Where copies are kept, and how many.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyDir {
    /// Belongs to this node alone. The directory above it must exist.
    pub path: PathBuf,
    /// Most bytes of copies.
    pub size: u64,
    /// Copies leave so many bytes of the disk free.
    pub keep_free: u64,
}

pub(super) struct CacheDir {
    pub disk: Arc<dyn Disk>,
    /// `disk` with a time limit, unless staging files are here: writers have to wait for those.
    watched: Option<Arc<WatchedDisk>>,
    pub dir: CopyDir,
    /// Grows each time that any directory is chosen for a copy.
    pub turn: AtomicU64,
    pub late_frees: Mutex<LateFrees>,
    /// Whether the log says that the disk does not respond.
    is_silent: AtomicBool,
    /// The size of all copies here.
    pub bytes: AtomicU64,
    /// The free space as last measured.
    free: AtomicU64,
    written: AtomicU64,
    /// The last check found no space, so each write checks again.
    pub was_full: AtomicBool,
    /// The next process may need the staging files.
    pub leaves_files: AtomicBool,
    has_failed: AtomicBool,
    /// Why it takes no copies.
    broken: Mutex<Option<String>>,
    lock: Mutex<Option<Box<dyn DiskFile>>>,
}

impl CacheDir {
    pub fn primary(disk: Arc<dyn Disk>, dir: CopyDir) -> Arc<Self> {
        Self::new(disk, None, dir)
    }

    pub fn only_for_copies(disk: Arc<dyn Disk>, dir: CopyDir) -> Arc<Self> {
        let watched = WatchedDisk::new(disk);
        Self::new(watched.clone(), Some(watched), dir)
    }

    fn new(disk: Arc<dyn Disk>, watched: Option<Arc<WatchedDisk>>, dir: CopyDir) -> Arc<Self> {
        Arc::new(Self {
            disk,
            watched,
            dir,
            turn: AtomicU64::new(0),
            late_frees: Mutex::default(),
            is_silent: AtomicBool::new(false),
            bytes: AtomicU64::new(0),
            free: AtomicU64::new(u64::MAX),
            written: AtomicU64::new(0),
            was_full: AtomicBool::new(false),
            leaves_files: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            broken: Mutex::default(),
            lock: Mutex::default(),
        })
    }

    /// Creates a directory outside of the data directory, and keeps other nodes out of it.
    pub fn claim(&self, check_mount: &CheckMount) -> Result<()> {
        // If its disk is missing, the copies must not fill the one below.
        check_mount(&self.dir.path)?;
        self.dir.path.parent().into_iter().try_for_each(|above| self.disk.space(above).map(drop))?;
        self.disk.create_dir(&self.dir.path)?;
        let mut lock = self.lock.lock();
        *lock = None;
        *lock = Some(self.disk.open_alone(&self.dir.path.join(LOCK))?);
        Ok(())
    }

    /// The names of the local files.
    pub fn list(&self) -> Result<Vec<String>> {
        let paths = self.disk.list(&self.dir.path)?;
        let names = paths.iter().filter_map(|path| path.file_name()?.to_str());
        Ok(names.filter(|name| *name != LOCK).map(str::to_owned).collect())
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path.join(name)
    }

    /// The next start removes what this cannot.
    pub fn remove(&self, name: &str) {
        if let Err(e) = self.disk.remove(&self.path(name)) {
            self.note(&e);
        }
    }

    /// Changes the bytes that a copy counts with.
    pub fn count(&self, before: u64, after: u64) {
        self.bytes.fetch_add(after.wrapping_sub(before), Relaxed);
    }

    /// Returns the free bytes: now, and once the disk has freed what was evicted.
    pub fn measure(&self, now: MonotonicTime) -> Result<(u64, u64)> {
        let free = self.disk.space(&self.dir.path)?.free;
        let soon = self.late_frees.lock().free(free, self.bytes.load(Relaxed), now);
        self.free.store(soon, Relaxed);
        Ok((free, soon))
    }

    /// Bytes of copies that fit without evicting any.
    pub fn available(&self) -> u64 {
        let on_disk = self.free.load(Relaxed).saturating_sub(self.dir.keep_free);
        self.dir.size.saturating_sub(self.bytes.load(Relaxed)).min(on_disk)
    }

    /// Counts bytes that are about to be written. Returns whether it is time to check the free space.
    pub fn is_check_due(&self, bytes: u64) -> bool {
        let before = self.written.fetch_add(bytes, Relaxed);
        before / CHECK_INTERVAL != (before + bytes) / CHECK_INTERVAL || self.was_full.load(Relaxed)
    }

    /// An operation has failed, so the disk is tested soon.
    pub fn note(&self, error: &Error) {
        if is_overdue(error) {
            if !self.is_silent.swap(true, Relaxed) {
                tracing::warn!(dir = %self.dir.path.display(), %error, "reading without local copies for now");
            }
        } else if !error.kind().is_full() {
            tracing::debug!(dir = %self.dir.path.display(), %error, "use a local copy");
            self.has_failed.store(true, Relaxed);
        }
    }

    /// Whether an operation has failed since the last call.
    pub fn take_failure(&self) -> bool {
        self.has_failed.swap(false, Relaxed)
    }

    /// Lets the log say again that the disk does not respond, if it has meanwhile.
    pub fn forget_silence(&self) {
        self.is_silent.fetch_and(self.broken().is_some(), Relaxed);
    }

    pub fn probe(&self) -> Result<()> {
        let file = self.disk.open(&self.path(PROBE), true)?;
        file.write_at(PROBE.as_bytes(), 0).and_then(|()| file.sync())?;
        self.disk.remove(&self.path(PROBE))
    }

    /// Takes the result of a test. Returns whether the disk works.
    pub fn tested(&self, result: Result<()>) -> bool {
        let reason = result.err().filter(|e| !e.kind().is_full()).map(|e| e.to_string());
        let before = std::mem::replace(&mut *self.broken.lock(), reason.clone());
        let dir = self.dir.path.display();
        match (before, &reason) {
            (None, Some(error)) => {
                tracing::warn!(%dir, error, "cannot keep local copies there; reads are slower")
            }
            (Some(_), None) => tracing::info!(%dir, "keeping local copies there again"),
            _ => {}
        }
        reason.is_none()
    }

    pub fn has_failed_test(&self) -> bool {
        self.broken.lock().is_some()
    }

    /// Why it takes no copies now.
    pub fn broken(&self) -> Option<String> {
        self.require_working().err().map(|e| e.to_string())
    }

    pub fn require_working(&self) -> Result<()> {
        self.broken.lock().clone().map_or(Ok(()), |reason| Err(Error::new(Kind::Io, reason)))?;
        self.watched.as_ref().map_or(Ok(()), |disk| disk.check())
    }
}

/// Whether a call was given up because the disk is slow. That says nothing about the copies on it.
pub(super) fn is_overdue(error: &Error) -> bool {
    error.kind() == Kind::TimedOut
}

/// The name of a local file begins with its number.
pub(super) fn number_of(name: &str) -> Option<u64> {
    u64::from_str_radix(name.split('.').next()?, 16).ok()
}
