//! Reads the site's own file systems for a node. A call to one of them can hang for ever, so each tree has a few
//! threads of its own.

use super::place::DiskPlace;
use super::stored::is_in_mount;
use async_trait::async_trait;
use bytes::Bytes;
use hfcache_base::seam::site_files::{FileStamp, SiteFiles};
use hfcache_base::{Error, Kind, Result};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::{Semaphore, oneshot};

const THREADS_MAX: usize = 32;

#[derive(Default)]
pub struct DiskFiles {
    threads: Mutex<HashMap<String, Arc<Semaphore>>>,
}

impl DiskFiles {
    /// The owners of the tree can change it, so it is read with their rights, as in an import.
    async fn with<T: Send + 'static>(
        &self,
        tree: &str,
        path: &str,
        work: impl FnOnce(DiskPlace) -> std::io::Result<T> + Send + 'static,
    ) -> Result<std::io::Result<T>> {
        let new = || Arc::new(Semaphore::new(THREADS_MAX));
        let threads = Arc::clone(self.threads.lock().entry(tree.to_owned()).or_insert_with(new));
        let permit = threads.acquire_owned().await.map_err(|_| Kind::Canceled)?;
        let (tree, path, (send, done)) = (tree.to_owned(), path.to_owned(), oneshot::channel());
        let thread = std::thread::Builder::new().name("hf-site-files".into()).spawn(move || {
            let _permit = permit;
            let _left = send.send(DiskPlace::new(Path::new(&tree)).and_then(|top| work(top.join(path))));
        });
        thread.map_err(failed)?;
        Ok(done.await.map_err(|_| Kind::Canceled)?)
    }
}

fn failed(error: std::io::Error) -> Error {
    Error::new(Kind::Io, error.to_string())
}

#[async_trait]
impl SiteFiles for DiskFiles {
    async fn stamp(&self, tree: &str, path: &str) -> Result<Option<FileStamp>> {
        use ErrorKind::{InvalidData, NotADirectory, NotFound, PermissionDenied};
        let stamp = |place: DiskPlace| {
            let about = place.metadata()?;
            // Links into the cluster may have taken the place of the tree.
            if is_in_mount(&about) {
                return Err(NotFound.into());
            }
            // With root_squash, only opening a file tells whether root may read it.
            if about.is_dir() { Ok(about) } else { place.open()?.metadata() }
        };
        match self.with(tree, path, stamp).await? {
            Ok(about) => Ok(Some(FileStamp::from(&about))),
            Err(e) if matches!(e.kind(), NotFound | NotADirectory | PermissionDenied | InvalidData) => {
                Ok(None)
            }
            Err(e) => Err(failed(e)),
        }
    }

    async fn read(&self, tree: &str, path: &str, offset: u64, len: usize) -> Result<Bytes> {
        let read = move |place: DiskPlace| {
            let mut file = place.open()?;
            file.seek(SeekFrom::Start(offset))?;
            let mut bytes = Vec::with_capacity(len);
            file.take(len as u64).read_to_end(&mut bytes)?;
            Ok(bytes.into())
        };
        self.with(tree, path, read).await?.map_err(failed)
    }
}
