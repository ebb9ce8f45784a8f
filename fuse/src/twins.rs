//! Gives the kernel a second inode for a file, its *twin* (docs/adr/0017-passthrough.md).
//!
//! The kernel cannot read an inode from a local copy while any handle uses its page cache. So when the copy
//! is complete and such a handle is still open, names lead to the twin. Programs see the same inode number.
//! Names and attributes of twins are never cached, so they need no notifications.

use crate::request::{Answer, Call, FileSystem, OPEN_TWIN, Reply, Request};
use hfcache_base::InodeId;
use hfcache_files::{Files, FrontCache, is_twin, without_twin};
use std::sync::Arc;
use std::time::Duration;

pub struct Twins {
    inner: Arc<dyn FileSystem>,
    files: Arc<Files>,
}

impl Twins {
    pub fn new(files: Arc<Files>, inner: Arc<dyn FileSystem>) -> Arc<Self> {
        Arc::new(Self { inner, files })
    }
}

impl FileSystem for Twins {
    fn mounted(&self, cache: Arc<dyn FrontCache>) {
        self.inner.mounted(cache);
    }

    fn serve(&self, mut request: Request) -> Answer {
        let through_twin = is_twin(request.ino);
        request.ino = without_twin(request.ino);
        match &mut request.call {
            Call::Open { flags } if through_twin => *flags |= OPEN_TWIN,
            Call::Link { target, .. } => *target = without_twin(*target),
            _ => {}
        }
        if !through_twin && !matches!(request.call, Call::Lookup { .. } | Call::Readdir { .. }) {
            return self.inner.serve(request);
        }
        let ino = request.ino;
        let changes =
            matches!(request.call, Call::Setattr { .. } | Call::Setxattr { .. } | Call::Removexattr { .. });
        let resizes = matches!(&request.call, Call::Setattr { set, .. } if set.size.is_some());
        let files = Arc::clone(&self.files);
        let answer = self.inner.serve(request);
        Box::pin(async move {
            let mut reply = answer.await;
            if changes {
                files.changed_through_twin(ino, resizes).await;
            }
            match &mut reply {
                Ok(Reply::Attr(entry)) => entry.attr_ttl = Duration::ZERO,
                Ok(Reply::Entry(entry)) => files.choose_inode(entry),
                Ok(Reply::Rows(rows)) => {
                    let entries = rows.iter_mut().filter_map(|row| row.entry.as_mut());
                    entries.for_each(|entry| files.choose_inode(entry));
                }
                _ => {}
            }
            reply
        })
    }

    fn answered(&self, request: u64) {
        self.inner.answered(request);
    }

    fn delayed(&self, dir: InodeId) {
        self.inner.delayed(without_twin(dir));
    }

    fn unmounted(&self) {
        self.inner.unmounted();
    }
}
