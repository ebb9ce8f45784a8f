//! Set-id bits, which a file loses when someone without the right to keep them changes it.

use super::OpenFile;
use hfcache_base::Result;
use hfcache_base::meta::{Attr, SET_GID, SetAttr};
use std::sync::atomic::Ordering;

const SET_UID: u32 = 0o4000;
const GROUP_EXEC: u32 = 0o010;

/// Whether a file has set-id bits to lose. Set-gid without group-execute means mandatory locking.
const fn is_set_id(attr: &Attr) -> bool {
    attr.mode & SET_UID != 0 || attr.mode & (SET_GID | GROUP_EXEC) == SET_GID | GROUP_EXEC
}

impl OpenFile {
    /// Forgets that the file has no set-id bits, because its attributes may have changed.
    pub(crate) fn attr_changed(&self) {
        self.no_set_id.store(false, Ordering::SeqCst);
    }

    /// Whether it may have set-id bits, as far as this node knows. Most files have none, which is remembered
    /// until the inode changes.
    fn may_be_set_id(&self) -> bool {
        if self.no_set_id.load(Ordering::SeqCst) {
            return false;
        }
        let seen = self.env.seen();
        let Some((view, _)) = self.env.meta.read_local() else { return true };
        match view.attr(self.ino) {
            Ok(attr) if is_set_id(&attr) => true,
            Ok(_) => {
                self.no_set_id.store(true, Ordering::SeqCst);
                // Changed meanwhile: a change increments the counter first, then resets this flag.
                if self.env.seen() != seen {
                    self.no_set_id.store(false, Ordering::SeqCst);
                }
                false
            }
            // The change itself will report the error.
            Err(_) => view.is_incomplete(),
        }
    }

    /// Clears its set-id bits. Returns whether there were any.
    pub(crate) async fn kill_set_id(&self) -> Result<bool> {
        let ino = self.ino;
        if !self.may_be_set_id() || !self.env.view(|view, _| Ok(is_set_id(&view.attr(ino)?))).await? {
            return Ok(false);
        }
        self.env.commit_set_attr(ino, SetAttr { kill_suid: true, ..SetAttr::default() }).await?;
        Ok(true)
    }
}
