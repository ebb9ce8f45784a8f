//! Looks at the site's file systems with time limits, and tells a file that has gone from one that this node does not
//! see.

use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::fetch::supplier::Supply;
use bytes::Bytes;
use futures::{StreamExt, stream};
use hfcache_base::Kind;
use hfcache_base::seam::site_files::{FileStamp, SiteEntry, SiteFiles, SitePath};
use hfcache_cache::budget::slots::{Slots, Uid};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_layout::mirror::{decode, encode};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long a file system may take to describe a file. Then the caller is told to wait.
const DESCRIBE_WAIT: Duration = Duration::from_secs(3);
/// How long it may take for a piece. Then the file gives up its slot, and the job's own time limit runs.
const READ_WAIT: Duration = Duration::from_secs(20);
pub(super) const PIECE: u64 = 4 << 20;
const PIECES_AHEAD: usize = 2;
/// Most files that are read from one tree at a time.
const FETCHES_MAX: usize = 8;
/// How long a file that had another hash is not read again, unless it changes.
pub(super) const DAMAGE_PAUSE: Duration = Duration::from_secs(600);

/// This node cannot tell, because the place is not mounted here, or is closed to it. Another node may know.
pub(super) const UNSEEN: Cause = Cause::NoRoute;

/// The certain answer that a file has changed or gone. The message is its path, for the status.
pub(super) fn lacks(path: &str) -> DownloadError {
    DownloadError::new(Cause::NoFile, path)
}

#[derive(Clone)]
pub(super) struct SiteReader {
    files: Arc<dyn SiteFiles>,
    store: Store,
    slots: Arc<Mutex<HashMap<PathBuf, Slots>>>,
}

impl SiteReader {
    pub(super) fn new(files: Arc<dyn SiteFiles>, store: Store) -> Self {
        Self { files, store, slots: Arc::default() }
    }

    /// The slots for the files below a directory such as `/lustre/models`, so that a slow tree holds up no other.
    pub(super) fn slots(&self, path: &Path) -> Slots {
        let tree = path.iter().take(3).collect();
        self.slots.lock().entry(tree).or_insert_with(|| Slots::new(FETCHES_MAX)).clone()
    }

    async fn in_time<T>(
        &self,
        limit: Duration,
        path: &SitePath,
        call: impl Future<Output = hfcache_base::Result<T>>,
    ) -> Result<T, DownloadError> {
        let answer = self.store.files.clock().within(limit, call).await;
        let path = path.absolute.display();
        match answer {
            Some(Ok(answer)) => Ok(answer),
            Some(Err(error)) => {
                let cause = if error.kind() == Kind::AccessDenied { UNSEEN } else { Cause::Busy };
                Err(DownloadError::new(cause, format!("{path} cannot be read: {error}")))
            }
            None => Err(DownloadError::busy(format!("{path} does not respond"))),
        }
    }

    pub(super) async fn describe(&self, path: &SitePath) -> Result<SiteEntry, DownloadError> {
        self.in_time(DESCRIBE_WAIT, path, self.files.describe(path)).await
    }

    /// `None` if this node finds no such file. Only [`Self::require_gone`] tells what that means.
    pub(super) async fn stamp(&self, path: &SitePath) -> Result<Option<FileStamp>, DownloadError> {
        Ok(if let SiteEntry::File(stamp) = self.describe(path).await? { Some(stamp) } else { None })
    }

    /// Fails unless it is certain that a file which this node has not found has changed or gone. That takes the file
    /// system on which the import has found it. The mirror tells which that is; without one, only the `tree` that
    /// was imported is known.
    pub(super) async fn require_gone(&self, file: &Path, tree: Option<&Path>) -> Result<(), DownloadError> {
        let way = self.store.mirror().way(&encode(file)).await?;
        let notes = way.into_iter().filter_map(|entry| entry.note);
        let noted: Vec<_> = notes.map(|note| (decode(&note.source), note.is_mount)).collect();
        let mount = noted.iter().rev().find(|(dir, is_mount)| *is_mount && file.starts_with(dir));
        let unmirrored = tree.filter(|tree| noted.iter().all(|(dir, _)| dir != tree));
        let Some(base) = unmirrored.or(mount.map(|(dir, _)| dir.as_path())) else { return Ok(()) };
        for dir in file.ancestors().skip(1).take_while(|dir| dir.starts_with(base)) {
            // With the dot, a link that has taken the place of a directory is followed.
            match self.describe(&SitePath::of_node(dir.join("."))).await? {
                SiteEntry::Other => return Ok(()),
                SiteEntry::Directory { is_mount: true, .. } if dir == base => return Ok(()),
                // This node may mount it elsewhere. A mount point can have a notice, or empty directories.
                SiteEntry::Directory { is_empty: false, .. } if Some(dir) == file.parent() && dir != base => {
                    return Ok(());
                }
                SiteEntry::Directory { is_empty, .. } if unmirrored.is_some() => {
                    if is_empty {
                        break;
                    }
                    return Ok(());
                }
                _ => {}
            }
        }
        Err(DownloadError::new(UNSEEN, format!("{} seems not to be mounted", base.display())))
    }

    /// Fails unless the bytes come from the file with this stamp. The next attempt finds out what has happened.
    pub(super) async fn read(
        &self,
        path: &SitePath,
        stamp: FileStamp,
        offset: u64,
        len: u64,
    ) -> Result<Bytes, DownloadError> {
        match self.in_time(READ_WAIT, path, self.files.read(path, offset, len as usize)).await {
            Ok((bytes, now)) if bytes.len() as u64 == len && now.is_file_of(&stamp) => Ok(bytes),
            Ok(_) => {
                Err(DownloadError::busy(format!("{} has changed while it was read", path.absolute.display())))
            }
            Err(error) => Err(DownloadError::busy(error.message)),
        }
    }

    /// See [`SiteFiles::read_small`].
    pub(super) async fn read_small(
        &self,
        uid: Uid,
        files: Vec<(SitePath, u64)>,
    ) -> Result<Vec<Option<(Bytes, FileStamp)>>, DownloadError> {
        let Some((first, _)) = files.first().cloned() else { return Ok(Vec::new()) };
        let _slot = self.slots(&first.absolute).acquire(uid).await;
        self.in_time(READ_WAIT, &first, self.files.read_small(files)).await
    }

    /// The bytes of a file from an offset to its end.
    pub(super) fn pieces(&self, path: &SitePath, stamp: FileStamp, start: u64) -> Supply {
        let (me, path) = (self.clone(), path.clone());
        let piece = move |offset: u64| {
            let (me, path) = (me.clone(), path.clone());
            async move { me.read(&path, stamp, offset, PIECE.min(stamp.size - offset)).await }
        };
        Box::pin(stream::iter((start..stamp.size).step_by(PIECE as usize)).map(piece).buffered(PIECES_AHEAD))
    }
}
