//! Opens published refs in a view. Their owner may write to them, and that is dropped.
//!
//! The kernel empties its cache of a file that is opened with O_TRUNC, and other ranks would read an empty
//! ref. So a ref is read through the page cache only until it is first opened for writing in this view.

use super::UserViews;
use super::nodes::Node;
use crate::request::{Call, Opened, Reply};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::Caller;
use std::time::Duration;

pub(super) const WRITING: u32 = (libc::O_ACCMODE | libc::O_TRUNC | libc::O_APPEND) as u32;
/// How long a writer waits for readers that use the page cache. It may be one of them.
const READERS_TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_millis(2);

impl UserViews {
    pub(super) async fn open_ref(
        &self,
        caller: Caller,
        id: InodeId,
        node: &Node,
        flags: u32,
    ) -> Result<Reply> {
        let clock = self.options.clock.as_ref();
        if flags & WRITING != 0 {
            if caller.uid != node.owner {
                return Err(Kind::AccessDenied.into());
            }
            let began = clock.now();
            while self.stop_caching(id) && clock.now().since(began) < READERS_TIMEOUT {
                clock.sleep(CHECK_INTERVAL).await;
            }
        }
        let ino = node.backing.ino().ok_or(Kind::Stale)?;
        let version = self.tree.entry(caller, ino, Call::Getattr).await?.attr.data_version;
        let Reply::Opened(stored) =
            self.tree.ask(caller, ino, Call::Open { flags: flags & !WRITING }).await?
        else {
            return Err(Kind::Internal.into());
        };
        let mut opened =
            Opened { handle: stored.handle, direct_io: true, no_flush: true, ..Opened::default() };
        if let Some(used) = self.nodes.lock().ref_use(id) {
            opened.direct_io = used.is_written || caller.uid != node.owner;
            // Each open without this drops the pages.
            opened.keep_cache = used.version.replace(version) == Some(version);
            used.handles.insert(opened.handle, !opened.direct_io);
        }
        if !stored.keep_cache
            && let Some(notifications) = self.notifications.get()
        {
            // Only one open learns this, and it is about the pages of the stored inode.
            notifications.drop_pages(ino, self.options.files.runtime(), clock).await;
        }
        Ok(Reply::Opened(opened))
    }

    /// Returns whether somebody still reads it through the page cache.
    fn stop_caching(&self, id: InodeId) -> bool {
        let mut nodes = self.nodes.lock();
        let Some(used) = nodes.ref_use(id) else { return false };
        used.is_written = true;
        used.handles.values().any(|is_cached| *is_cached)
    }
}
