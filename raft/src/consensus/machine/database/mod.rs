//! Opens the databases. They never use a damaged page, although opening them reads next to nothing. They can
//! still write when the disk is full: then they free space from the ballast.

pub(crate) mod pages;

use super::disk_space;
use crate::kv::on_disk::{failed, os_error};
use hfcache_base::limits::{GIB, MIB};
use hfcache_base::seam::{Clock, Disk, DiskFile};
use hfcache_base::{Error, Kind, Result, blocking};
use pages::{HEADER_LEN, UncheckedPages};
use parking_lot::{Mutex, RwLock};
use redb::{Database, StorageBackend, WriteTransaction};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};
use tokio::sync::watch;

/// Retries if the file is still open: another part of this process may be closing it.
const BUSY_TRIES: u32 = 100;
/// redb grows a file by at most this. The length in its header has no checksum, so a larger difference is not
/// believed.
const REGION_MAX: u64 = 4 * GIB;
/// When to check the pages that nobody has read. By then, the first checksum has read most of the state.
const CHECK_AFTER: Duration = Duration::from_secs(15);
/// How much is checked at a time, and the pause after it, which leaves the disk to others.
const CHECK_BYTES: u64 = 4 * MIB;
const CHECK_PAUSE: Duration = Duration::from_millis(20);

/// Opens or creates a redb file. [`Kind::Busy`] if another process has it open. Unless its last commit was
/// made by [`commit_for_restart`], redb reads all of it twice.
pub(crate) fn open_database(
    disk: &Arc<dyn Disk>,
    path: &Path,
    cache: usize,
) -> Result<(Database, Arc<DatabaseFile>)> {
    let mut tries = 0;
    let file = loop {
        match disk.open_alone(path) {
            Err(e) if e.kind() == Kind::Busy && tries < BUSY_TRIES => {
                tries += 1;
                std::thread::sleep(Duration::from_millis(20));
            }
            opened => break opened?,
        }
    };
    let open = || {
        let (unchecked, len) = UncheckedPages::of(&file.read_bytes(0, HEADER_LEN)?).unwrap_or_default();
        let missing = len.saturating_sub(file.len()?);
        let file = Arc::new(DatabaseFile {
            file: RwLock::new(Some(file)),
            disk: disk.clone(),
            path: path.to_owned(),
            unchecked: Mutex::new(unchecked),
            damage: watch::Sender::new(None),
            broken: AtomicBool::new(false),
        });
        // Otherwise a damaged node would mount and fail again at each start.
        let was_damaged = disk.open(&file.damage_note(), false).is_ok();
        if was_damaged || missing > 0 {
            file.check(u64::MAX)?;
        }
        // No page is missing, but redb panics if it has yet to free one that was cut off.
        if (1..=REGION_MAX).contains(&missing) {
            file.persist(|file| file.set_len(len)).map_err(Error::io)?;
        }
        let db = Database::builder().set_cache_size(cache).create_with_backend(Backend(file.clone()));
        let db = db.map_err(failed)?;
        if was_damaged {
            disk.remove(&file.damage_note())?;
        }
        Ok((db, file))
    };
    open().map_err(|e: Error| e.context(format!("open {}", path.display())))
}

/// Commits durably, and saves which pages are free, so that the file opens at once even after a crash. Takes
/// two syncs.
pub(crate) fn commit_for_restart(mut txn: WriteTransaction) -> Result<()> {
    txn.set_quick_repair(true);
    txn.commit().map_err(failed)
}

/// The file below a database.
pub(crate) struct DatabaseFile {
    /// `None` once redb has closed it, which may be long before the last reader is gone.
    file: RwLock<Option<Box<dyn DiskFile>>>,
    disk: Arc<dyn Disk>,
    path: PathBuf,
    unchecked: Mutex<UncheckedPages>,
    damage: watch::Sender<Option<String>>,
    broken: AtomicBool,
}

impl DatabaseFile {
    /// Whether it is damaged or could not be written. Then redb may give up changes that its readers have
    /// seen already, so nothing that was read since may be used.
    pub fn is_broken(&self) -> bool {
        self.broken.load(Ordering::SeqCst)
    }

    /// The damage that was found, with the name of the file.
    pub fn damage(&self) -> Option<String> {
        self.damage.borrow().clone()
    }

    /// Exists after damage was found, until all pages have passed the check.
    fn damage_note(&self) -> PathBuf {
        self.path.with_extension("damaged")
    }

    /// Checks about this many bytes of the pages that nobody has read. Returns whether there may be more.
    /// Blocks.
    pub fn check(&self, mut bytes: u64) -> Result<bool> {
        while bytes > 0 {
            let Some((offset, len)) = self.unchecked.lock().next() else { return Ok(false) };
            let file = self.file.read();
            // A snapshot has replaced it.
            let Some(file) = file.as_deref() else { return Ok(false) };
            self.accept(offset, &file.read_bytes(offset, len as usize)?)?;
            bytes = bytes.saturating_sub(len);
        }
        Ok(true)
    }

    /// Checks all pages that nobody reads, a while after the start. Fails as soon as anybody finds damage.
    pub async fn check_rest(self: Arc<Self>, clock: &dyn Clock) -> Result<()> {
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
            let more = blocking::run(move || this.check(CHECK_BYTES)).await;
            if !more.map_err(|e| e.context(format!("check {}", self.path.display())))? {
                return Ok(());
            }
            pause = CHECK_PAUSE;
        }
    }

    fn accept(&self, offset: u64, read: &[u8]) -> Result<()> {
        if self.unchecked.lock().accept(offset, read) {
            return Ok(());
        }
        self.broken.store(true, Ordering::SeqCst);
        if let Err(e) = self.disk.open(&self.damage_note(), true) {
            tracing::warn!(error = %e, "cannot note the damage for the next start");
        }
        let damage = format!("{} is damaged at byte {offset}", self.path.display());
        self.damage.send_replace(Some(damage.clone()));
        Err(Error::new(Kind::Corrupt, damage))
    }

    fn with<T>(&self, act: impl FnOnce(&dyn DiskFile) -> Result<T>) -> io::Result<T> {
        match self.file.read().as_deref() {
            Some(file) => act(file).map_err(os_error),
            None => Err(io::Error::other("the file is closed")),
        }
    }

    /// Takes note of a failure before redb learns of it.
    fn note<T>(&self, done: Result<T>) -> Result<T> {
        if done.is_err() {
            self.broken.store(true, Ordering::SeqCst);
        }
        done
    }

    /// redb gives up on a file for good after the first failed write, which would take the node down.
    fn persist(&self, write: impl Fn(&dyn DiskFile) -> Result<()>) -> io::Result<()> {
        let dir = self.path.parent().unwrap_or(Path::new("."));
        self.with(|file| {
            loop {
                match write(file) {
                    Err(e) if e.kind().is_full() && disk_space::give_up(self.disk.as_ref(), dir) => {}
                    done => return self.note(done),
                }
            }
        })
    }
}

struct Backend(Arc<DatabaseFile>);

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Backend").field(&self.0.path).finish()
    }
}

impl StorageBackend for Backend {
    // redb asks when a commit has to resize the file.
    fn len(&self) -> io::Result<u64> {
        self.0.with(|file| self.0.note(file.len()))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let read = self.0.with(|file| file.read_at(out, offset))?;
        self.0.accept(offset, &out[..read]).map_err(io::Error::other)?;
        if read == out.len() { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.unchecked.lock().forget(len, u64::MAX);
        self.0.persist(|file| file.set_len(len))
    }

    // No retry: after a failed sync the state on disk is unknown.
    fn sync_data(&self) -> io::Result<()> {
        self.0.with(|file| self.0.note(file.sync()))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.unchecked.lock().forget(offset, offset + data.len() as u64);
        self.0.persist(|file| file.write_at(data, offset))
    }

    fn close(&self) -> io::Result<()> {
        *self.0.file.write() = None;
        Ok(())
    }
}
