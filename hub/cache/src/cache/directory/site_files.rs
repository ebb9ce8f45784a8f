//! Reads the site's own file systems for a node. A call to one of them can hang for ever, so each has a thread of its
//! own, and further calls for the same file wait without one.

use super::place::{DiskPlace, handle, open_name};
use super::stored::is_in_mount;
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::buffer::Buffer;
use hfcache_base::seam::site_files::{FileStamp, SiteEntry, SiteFiles, SitePath, is_whole};
use hfcache_base::{Error, Kind, Result};
use parking_lot::Mutex;
use rustix::fs::CWD;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Weak};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const THREADS_PER_FILE: usize = 2;
/// Most threads below a directory such as `/lustre/models`. So many files must hang before others there wait.
const THREADS_PER_TREE: usize = 1_024;

/// Only [`ThreadLimits`] bounds them. This is never dropped, which would wait for those that hang.
static THREADS: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    Builder::new_current_thread().thread_name("hf-site-files").max_blocking_threads(usize::MAX).build()
});

/// Limits the threads for each path.
#[derive(Default)]
struct ThreadLimits(Mutex<HashMap<PathBuf, Weak<Semaphore>>>);

impl ThreadLimits {
    async fn acquire(&self, path: PathBuf, most: usize) -> Result<OwnedSemaphorePermit> {
        let limit = {
            let mut all = self.0.lock();
            all.get(&path).and_then(Weak::upgrade).unwrap_or_else(|| {
                let limit = Arc::new(Semaphore::new(most));
                all.retain(|_, limit| limit.strong_count() > 0);
                all.insert(path, Arc::downgrade(&limit));
                limit
            })
        };
        Ok(limit.acquire_owned().await.map_err(|_| Kind::Canceled)?)
    }
}

#[derive(Default)]
pub struct DiskFiles {
    files: ThreadLimits,
    trees: ThreadLimits,
}

impl DiskFiles {
    async fn in_thread<T: Send + 'static>(
        &self,
        path: &SitePath,
        work: impl FnOnce(&SitePath) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let of_file = self.files.acquire(path.absolute.clone(), THREADS_PER_FILE).await?;
        let of_tree = self.trees.acquire(path.absolute.iter().take(3).collect(), THREADS_PER_TREE).await?;
        let (path, threads) =
            (path.clone(), THREADS.as_ref().map_err(|e| Error::new(Kind::Io, e.to_string()))?);
        let done = threads.spawn_blocking(move || {
            let _permits = (of_file, of_tree);
            work(&path)
        });
        done.await.map_err(|_| Kind::Canceled)?.map_err(failed)
    }
}

fn failed(error: io::Error) -> Error {
    let is_denied = error.kind() == ErrorKind::PermissionDenied;
    Error::new(if is_denied { Kind::AccessDenied } else { Kind::Io }, error.to_string())
}

/// Follows the paths of one call. It remembers what they have in common, which costs more than a small file.
#[derive(Default)]
struct PathFollower {
    trees: HashMap<PathBuf, DiskPlace>,
    /// Whether each device is a mount of hfcache.
    devices: HashMap<u64, bool>,
}

impl PathFollower {
    /// Gives no access to the content. `None` if the cluster has taken the place of the tree.
    fn follow(&mut self, path: &SitePath) -> io::Result<Option<(Arc<File>, Metadata)>> {
        let (found, about) = match &path.owners_of {
            Some(tree) => {
                let below = path.absolute.strip_prefix(tree).map_err(io::Error::other)?;
                let top = match self.trees.entry(tree.clone()) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => new.insert(DiskPlace::new(tree)?),
                };
                top.join(below).inode()?
            }
            None => open_name(CWD, path.absolute.as_os_str())?,
        };
        let is_own = *self.devices.entry(about.dev()).or_insert_with(|| is_in_mount(&about));
        Ok((!is_own).then_some((found, about)))
    }

    fn read(&mut self, path: &SitePath, offset: u64, len: usize) -> io::Result<(Bytes, FileStamp)> {
        let (found, _) =
            self.follow(path)?.filter(|(_, about)| about.is_file()).ok_or(ErrorKind::NotFound)?;
        let (file, mut bytes, mut got) = (File::open(handle(&found))?, Buffer::take(len), 0);
        while got < len {
            match file.read_at(&mut bytes[got..], offset + got as u64) {
                Ok(0) => break,
                Ok(more) => got += more,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        bytes.truncate(got);
        Ok((bytes.into_bytes(), FileStamp::from(&file.metadata()?)))
    }
}

/// Tells mounts apart, also two of the same file system.
fn mount_of(dir: &File) -> io::Result<(u64, Option<String>)> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", dir.as_raw_fd()))?;
    Ok((dir.metadata()?.dev(), info.lines().find(|line| line.starts_with("mnt_id:")).map(str::to_owned)))
}

fn describe(path: &SitePath) -> io::Result<SiteEntry> {
    Ok(match PathFollower::default().follow(path) {
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => SiteEntry::Nothing,
        Err(e) if e.raw_os_error() == Some(libc::ELOOP) => SiteEntry::Other,
        Err(e) => return Err(e),
        // With root_squash, only opening a file tells whether root may read it.
        Ok(Some((file, about))) if about.is_file() => {
            SiteEntry::File(FileStamp::from(&File::open(handle(&file))?.metadata()?))
        }
        Ok(Some((dir, about))) if about.is_dir() => SiteEntry::Directory {
            is_mount: mount_of(&dir)? != mount_of(&open_name(&dir, "..".as_ref())?.0)?,
            is_empty: !fs::read_dir(handle(&dir))
                .is_ok_and(|mut entries| entries.next().is_some_and(|entry| entry.is_ok())),
        },
        Ok(_) => SiteEntry::Other,
    })
}

#[async_trait]
impl SiteFiles for DiskFiles {
    async fn describe(&self, path: &SitePath) -> Result<SiteEntry> {
        self.in_thread(path, describe).await
    }

    async fn read(&self, path: &SitePath, offset: u64, len: usize) -> Result<(Bytes, FileStamp)> {
        self.in_thread(path, move |path| PathFollower::default().read(path, offset, len)).await
    }

    async fn read_small(&self, files: Vec<(SitePath, u64)>) -> Result<Vec<Option<(Bytes, FileStamp)>>> {
        let Some((first, _)) = files.first().cloned() else { return Ok(Vec::new()) };
        let read_all = move |_: &SitePath| {
            let mut follower = PathFollower::default();
            let read = |(path, size): &(SitePath, u64)| {
                follower.read(path, 0, *size as usize).ok().filter(|read| is_whole(read, *size))
            };
            Ok(files.iter().map(read).collect())
        };
        self.in_thread(&first, read_all).await
    }
}
