//! Opens the redb databases that hold the Raft log and the state. redb reads and writes them through a
//! [`DatabaseFile`], which adds two things:
//!
//! - **No damaged page is used.** redb can only check a whole file at once, which would make each start slow.
//!   So each page is checked when it is first read ([`pages`]), and the others later, in the background. Damage
//!   leaves a marker file, which makes the next start check everything.
//! - **Writes survive a full disk.** A write that finds no space frees some of the *ballast*, a file that
//!   [`disk_space`] keeps for this purpose, and tries again.

pub(crate) mod pages;

use super::disk_space;
use crate::kv::on_disk::{failed, os_error};
use hfcache_base::limits::{GIB, MIB};
use hfcache_base::seam::{Clock, Disk, DiskFile};
use hfcache_base::{Error, Kind, Result, blocking};
use pages::{HEADER_LEN, UncheckedPages};
use parking_lot::{Mutex, RwLock};
use redb::{BackendError, Database, StorageBackend, WriteTransaction};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};
use tokio::sync::watch;

/// How often to try again if the file is still open, because another part of this process may be closing it.
const BUSY_TRIES: u32 = 100;
const BUSY_PAUSE: Duration = Duration::from_millis(20);
/// The most by which redb grows a file at a time. The length in its header has no checksum, so it is not
/// believed if it exceeds the real length by more.
const GROWTH_MAX: u64 = 4 * GIB;
/// How long after the start the background check begins. By then, computing the first checksum of the state
/// has read, and so checked, most pages.
const CHECK_AFTER: Duration = Duration::from_secs(15);
/// How much the background check reads at a time.
const CHECK_BYTES: u64 = 4 * MIB;
/// The pause between two of these reads, which leaves the disk to others.
const CHECK_PAUSE: Duration = Duration::from_millis(20);

/// Opens or creates a redb file, with a cache of `cache_bytes`. Fails with [`Kind::Busy`] if another process
/// has it open. Unless its last commit was made by [`commit_for_restart`], redb reads all of it twice.
pub(crate) fn open_database(
    disk: &Arc<dyn Disk>,
    path: &Path,
    cache_bytes: usize,
) -> Result<(Database, Arc<DatabaseFile>)> {
    let file = open_exclusively(disk.as_ref(), path)?;
    load(disk, path, file, cache_bytes).map_err(|e| e.context(format!("open {}", path.display())))
}

/// Opens and locks a file. Waits a moment if it is locked already.
fn open_exclusively(disk: &dyn Disk, path: &Path) -> Result<Box<dyn DiskFile>> {
    for _ in 0..BUSY_TRIES {
        match disk.open_alone(path) {
            Err(e) if e.kind() == Kind::Busy => std::thread::sleep(BUSY_PAUSE),
            opened => return opened,
        }
    }
    disk.open_alone(path)
}

/// Hands an open file to redb. Checks all its pages first if there is a reason to doubt them.
fn load(
    disk: &Arc<dyn Disk>,
    path: &Path,
    file: Box<dyn DiskFile>,
    cache_bytes: usize,
) -> Result<(Database, Arc<DatabaseFile>)> {
    let (unchecked, expected_len) = UncheckedPages::of(&file.read_bytes(0, HEADER_LEN)?).unwrap_or_default();
    let cut_off = expected_len.saturating_sub(file.len()?);
    let file = Arc::new(DatabaseFile {
        file: RwLock::new(Some(file)),
        disk: disk.clone(),
        path: path.to_owned(),
        unchecked: Mutex::new(unchecked),
        damage: watch::Sender::new(None),
        broken: AtomicBool::new(false),
    });
    // Known damage must stop the start. Otherwise, the node would mount and then fail again, each time.
    let was_damaged = disk.open(&file.damage_marker(), false).is_ok();
    if was_damaged || cut_off > 0 {
        file.check_pages(u64::MAX)?;
    }
    // The check has passed, so only unused pages were cut off. But redb panics if it has yet to free one.
    if (1..=GROWTH_MAX).contains(&cut_off) {
        file.write_using_ballast(|file| file.set_len(expected_len)).map_err(Error::io)?;
    }
    let db = Database::builder().set_cache_size(cache_bytes).create_with_backend(Backend(file.clone()));
    let db = db.map_err(failed)?;
    if was_damaged {
        disk.remove(&file.damage_marker())?;
    }
    Ok((db, file))
}

/// Commits durably, and saves which pages are free, so that the file opens at once even after a crash. Takes
/// two syncs.
pub(crate) fn commit_for_restart(mut txn: WriteTransaction) -> Result<()> {
    txn.set_quick_repair(true);
    txn.commit().map_err(failed)
}

/// The file in which a database is stored, and what is known about its health.
pub(crate) struct DatabaseFile {
    /// `None` once redb has closed the file, which may be long before the last reader is gone.
    file: RwLock<Option<Box<dyn DiskFile>>>,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    unchecked: Mutex<UncheckedPages>,
    /// The message about a damaged page, once one was found.
    damage: watch::Sender<Option<String>>,
    broken: AtomicBool,
}

impl DatabaseFile {
    /// Whether the file is damaged or could not be written. Then redb may give up changes that its readers
    /// have seen already, so nothing that was read since may be used.
    pub fn is_broken(&self) -> bool {
        self.broken.load(Ordering::SeqCst)
    }

    /// The damage that was found, with the name of the file.
    pub fn damage(&self) -> Option<String> {
        self.damage.borrow().clone()
    }

    /// The path of an empty file that exists from when damage is found until all pages pass the check.
    fn damage_marker(&self) -> PathBuf {
        self.path.with_extension("damaged")
    }

    /// Checks about this many bytes of the pages that nobody has read. Returns whether there may be more.
    /// Blocks.
    pub fn check_pages(&self, mut bytes: u64) -> Result<bool> {
        while bytes > 0 {
            let Some((offset, len)) = self.unchecked.lock().next() else { return Ok(false) };
            let file = self.file.read();
            // The file is closed if a snapshot has replaced it.
            let Some(file) = file.as_deref() else { return Ok(false) };
            self.check_read(offset, &file.read_bytes(offset, len as usize)?)?;
            bytes = bytes.saturating_sub(len);
        }
        Ok(true)
    }

    /// Checks the pages that nobody has read, slowly and beginning a while after the start. Fails as soon as
    /// this check or any read finds damage.
    pub async fn check_in_background(self: Arc<Self>, clock: &dyn Clock) -> Result<()> {
        let mut damage = self.damage.subscribe();
        let mut pause = CHECK_AFTER;
        loop {
            tokio::select! {
                _ = damage.wait_for(Option::is_some) => {}
                () = clock.sleep(pause) => {}
            }
            if let Some(damage) = self.damage() {
                return Err(Error::new(Kind::Corrupt, damage));
            }
            let this = self.clone();
            let has_more = blocking::run(move || this.check_pages(CHECK_BYTES)).await;
            if !has_more.map_err(|e| e.context(format!("check {}", self.path.display())))? {
                return Ok(());
            }
            pause = CHECK_PAUSE;
        }
    }

    /// Checks bytes that were read at an offset. If they are damaged, records that and fails.
    fn check_read(&self, offset: u64, read: &[u8]) -> Result<()> {
        if self.unchecked.lock().accept(offset, read) {
            return Ok(());
        }
        self.broken.store(true, Ordering::SeqCst);
        if let Err(e) = self.disk.open(&self.damage_marker(), true) {
            tracing::warn!(error = %e, "cannot note the damage for the next start");
        }
        let damage = format!("{} is damaged at byte {offset}", self.path.display());
        self.damage.send_replace(Some(damage.clone()));
        Err(Error::new(Kind::Corrupt, damage))
    }

    /// Runs `act` on the file unless that is closed, and converts the error for redb.
    fn with_file<T>(&self, act: impl FnOnce(&dyn DiskFile) -> Result<T>) -> io::Result<T> {
        match self.file.read().as_deref() {
            Some(file) => act(file).map_err(os_error),
            None => Err(io::Error::other("the file is closed")),
        }
    }

    /// Passes a result on. After an error, [`Self::is_broken`] is true before redb learns of it.
    fn mark_broken_on_error<T>(&self, done: Result<T>) -> Result<T> {
        if done.is_err() {
            self.broken.store(true, Ordering::SeqCst);
        }
        done
    }

    /// Runs `write`, and repeats it with space from the ballast while the disk is full. redb gives up on a file
    /// for good after the first failed write, which would take the node down.
    fn write_using_ballast(&self, write: impl Fn(&dyn DiskFile) -> Result<()>) -> io::Result<()> {
        let dir = self.path.parent().unwrap_or(Path::new("."));
        self.with_file(|file| {
            loop {
                match write(file) {
                    Err(e) if e.kind().is_full() && disk_space::give_up(self.disk.as_ref(), dir) => {}
                    done => return self.mark_broken_on_error(done),
                }
            }
        })
    }
}

/// Lets redb use a [`DatabaseFile`] as its storage.
struct Backend(Arc<DatabaseFile>);

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Backend").field(&self.0.path).finish()
    }
}

impl StorageBackend for Backend {
    // redb asks for this when a commit has to resize the file, so an error counts as a failed write.
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.with_file(|file| self.0.mark_broken_on_error(file.len()))?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let read = self.0.with_file(|file| file.read_at(out, offset))?;
        self.0.check_read(offset, &out[..read]).map_err(io::Error::other)?;
        if read == out.len() { Ok(()) } else { Err(BackendError::Io(io::ErrorKind::UnexpectedEof.into())) }
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.0.unchecked.lock().forget(len, u64::MAX);
        Ok(self.0.write_using_ballast(|file| file.set_len(len))?)
    }

    // No retry: after a failed sync the state on disk is unknown.
    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.with_file(|file| self.0.mark_broken_on_error(file.sync()))?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.unchecked.lock().forget(offset, offset + data.len() as u64);
        Ok(self.0.write_using_ballast(|file| file.write_at(data, offset))?)
    }

    fn close(&self) -> Result<(), BackendError> {
        *self.0.file.write() = None;
        Ok(())
    }
}
