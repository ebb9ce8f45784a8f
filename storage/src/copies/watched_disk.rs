//! A disk for which nobody waits long. Copies only save time, so a reader is better off without them than
//! with a disk that hangs.
//!
//! Each call runs on a helper thread, and fails with [`Kind::TimedOut`] if it takes too long. Until such a call
//! has returned, further ones fail at once. A disk that only takes no writes is still read.

use bytes::Bytes;
use hfcache_base::buffer::Buffer;
use hfcache_base::seam::{Disk, DiskFile, Space};
use hfcache_base::{Error, Kind, Result, blocking};
use parking_lot::Mutex;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(2);

type Job = Box<dyn FnOnce() + Send>;

#[derive(Clone, Copy)]
enum Access {
    Read,
    Write,
}

#[derive(Default)]
struct Helpers {
    idle: Mutex<Vec<Sender<Job>>>,
    /// Calls that were given up and have not returned, by their [`Access`].
    overdue: [AtomicUsize; 2],
}

fn timed_out() -> Error {
    Error::new(Kind::TimedOut, "the disk does not respond")
}

impl Helpers {
    fn check(&self, access: Access) -> Result<()> {
        let is_overdue = self.overdue[..=access as usize].iter().any(|calls| calls.load(SeqCst) > 0);
        if is_overdue { Err(timed_out()) } else { Ok(()) }
    }

    fn run<T: Send + 'static>(
        self: &Arc<Self>,
        access: Access,
        call: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        if blocking::is_single_threaded() {
            return call();
        }
        self.check(access)?;
        let idle = self.idle.lock().pop();
        let helper = idle.map_or_else(start_helper, Ok)?;
        let (send, result) = channel();
        helper.send(Box::new(move || drop(send.send(call())))).map_err(|_| timed_out())?;
        if let Ok(result) = result.recv_timeout(TIMEOUT) {
            self.idle.lock().push(helper);
            return result;
        }
        self.overdue[access as usize].fetch_add(1, SeqCst);
        let helpers = Arc::clone(self);
        let returned = move || _ = helpers.overdue[access as usize].fetch_sub(1, SeqCst);
        // The thread ends after this job. It is only gone already if the call has panicked.
        helper.send(Box::new(returned)).unwrap_or_else(|unsent| unsent.0());
        Err(timed_out())
    }
}

fn start_helper() -> Result<Sender<Job>> {
    let (helper, jobs) = channel::<Job>();
    let thread = std::thread::Builder::new().name("copies".into());
    thread.spawn(move || jobs.iter().for_each(|job| job())).map_err(Error::io)?;
    Ok(helper)
}

pub(super) struct WatchedDisk {
    disk: Arc<dyn Disk>,
    helpers: Arc<Helpers>,
}

impl WatchedDisk {
    pub fn new(disk: Arc<dyn Disk>) -> Arc<Self> {
        Arc::new(Self { disk, helpers: Arc::default() })
    }

    /// Fails while any call is overdue.
    pub fn check(&self) -> Result<()> {
        self.helpers.check(Access::Write)
    }

    fn run<T: Send + 'static>(
        &self,
        access: Access,
        path: &Path,
        call: impl FnOnce(&dyn Disk, &Path) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let disk = self.disk.clone();
        let path = path.to_owned();
        self.helpers.run(access, move || call(disk.as_ref(), &path))
    }

    fn watch(&self, file: Result<Box<dyn DiskFile>>) -> Result<Box<dyn DiskFile>> {
        Ok(Box::new(WatchedFile { file: file?.into(), helpers: self.helpers.clone() }))
    }
}

impl Disk for WatchedDisk {
    fn open(&self, path: &Path, create: bool) -> Result<Box<dyn DiskFile>> {
        let access = if create { Access::Write } else { Access::Read };
        self.watch(self.run(access, path, move |disk, path| disk.open(path, create)))
    }

    fn open_to_read(&self, path: &Path) -> Result<Box<dyn DiskFile>> {
        self.watch(self.run(Access::Read, path, |disk, path| disk.open_to_read(path)))
    }

    fn open_alone(&self, path: &Path) -> Result<Box<dyn DiskFile>> {
        self.watch(self.run(Access::Write, path, |disk, path| disk.open_alone(path)))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let to = to.to_owned();
        self.run(Access::Write, from, move |disk, from| disk.rename(from, &to))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.run(Access::Write, path, |disk, path| disk.remove(path))
    }

    fn create_dir(&self, path: &Path) -> Result<()> {
        self.run(Access::Write, path, |disk, path| disk.create_dir(path))
    }

    fn list(&self, path: &Path) -> Result<Vec<PathBuf>> {
        self.run(Access::Read, path, |disk, path| disk.list(path))
    }

    fn sync_dir(&self, path: &Path) -> Result<()> {
        self.run(Access::Write, path, |disk, path| disk.sync_dir(path))
    }

    fn space(&self, path: &Path) -> Result<Space> {
        self.run(Access::Read, path, |disk, path| disk.space(path))
    }
}

struct WatchedFile {
    file: Arc<dyn DiskFile>,
    helpers: Arc<Helpers>,
}

impl WatchedFile {
    fn run<T: Send + 'static>(
        &self,
        access: Access,
        call: impl FnOnce(&dyn DiskFile) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let file = self.file.clone();
        self.helpers.run(access, move || call(file.as_ref()))
    }
}

/// A call that was given up outlives the bytes of its caller.
fn owned(data: &[u8]) -> Buffer {
    let mut buffer = Buffer::take(data.len());
    buffer.copy_from_slice(data);
    buffer
}

impl DiskFile for WatchedFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let bytes = self.read_pooled(offset, buf.len())?;
        buf[..bytes.len()].copy_from_slice(&bytes);
        Ok(bytes.len())
    }

    fn read_bytes(&self, offset: u64, len: usize) -> Result<Bytes> {
        self.run(Access::Read, move |file| file.read_bytes(offset, len))
    }

    fn read_pooled(&self, offset: u64, len: usize) -> Result<Bytes> {
        self.run(Access::Read, move |file| file.read_pooled(offset, len))
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        let data = owned(data);
        self.run(Access::Write, move |file| file.write_at(&data, offset))
    }

    fn write_once(&self, data: &[u8], offset: u64) -> Result<()> {
        let data = owned(data);
        self.run(Access::Write, move |file| file.write_once(&data, offset))
    }

    fn write_new(&self, parts: &[&[u8]]) -> Result<()> {
        self.write_at(&parts.concat(), 0)
    }

    fn sync(&self) -> Result<()> {
        self.run(Access::Write, |file| file.sync())
    }

    fn len(&self) -> Result<u64> {
        self.run(Access::Read, |file| file.len())
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.run(Access::Write, move |file| file.set_len(len))
    }

    fn extend(&self, by: u64) -> Result<()> {
        self.run(Access::Write, move |file| file.extend(by))
    }

    fn allocate(&self, offset: u64, len: u64) -> Result<()> {
        self.run(Access::Write, move |file| file.allocate(offset, len))
    }

    fn punch(&self, offset: u64, len: u64) -> Result<()> {
        self.run(Access::Write, move |file| file.punch(offset, len))
    }

    /// This does not access the disk, so it needs no helper.
    fn uncached(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.file.uncached(range)
    }

    /// The kernel would wait for a disk that is not read any more.
    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        self.helpers.check(Access::Read).ok().and_then(|()| self.file.as_fd())
    }
}
