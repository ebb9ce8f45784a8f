//! Files that another node extends while they are mapped here. A mapping may reach past the end of its file,
//! as LMDB's always does; touching it there raises SIGBUS unless the kernel knows the new size. It only
//! learns that when it asks for attributes, which never happens for a process that just reads memory. So it
//! is notified before the change counts as applied on this node, and before anyone here reads new bytes,
//! which may point there.

use super::Cache;
use super::notifier::{Notification, Sent, all_sent};
use crate::file::OpenFile;
use hfcache_base::seam::Wait;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The kernel takes microseconds, unless it is reading that very page: then nobody else should wait.
const TIMEOUT: Duration = Duration::from_millis(100);

/// Files whose new size is being reported.
#[derive(Default)]
pub(super) struct Growth(Mutex<Vec<(Arc<OpenFile>, Sent)>>);

impl Cache {
    /// Tells the front end that another node has changed the bytes of an open file.
    pub(crate) fn bytes_changed(&self, file: Arc<OpenFile>) {
        let size = self.env.meta.read_stale().attr(file.ino).map_or(0, |attr| attr.size);
        if let Some(growing) = file.grew_to(size) {
            let sent = self.notifier.send(Notification::Grown(growing));
            self.growth.0.lock().push((file, sent));
        } else {
            self.show_new_bytes(&file);
        }
    }

    /// Resolves once the front end knows the size of every file that has grown so far, and their new bytes
    /// are visible.
    pub(crate) fn grown(self: &Arc<Self>) -> Option<Wait> {
        let (files, sent): (Vec<_>, Vec<_>) = std::mem::take(&mut *self.growth.0.lock()).into_iter().unzip();
        let sent = all_sent(&self.env.clock, sent, TIMEOUT)?;
        let cache = Arc::clone(self);
        Some(Box::pin(async move {
            sent.await;
            files.iter().for_each(|file| cache.show_new_bytes(file));
        }))
    }
}
