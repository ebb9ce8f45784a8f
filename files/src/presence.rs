//! Lets the cache take away the bytes of files, and give them back.

use crate::{Files, Handle};
use hfcache_base::limits::PRESENCE_MAX;
use hfcache_base::meta::{Op, Presence, Timestamp};
use hfcache_base::{InodeId, Result};

impl Files {
    /// See [`Op::SetPresence`].
    pub async fn set_presence(&self, inodes: &[InodeId], presence: Presence) -> Result<()> {
        for some in inodes.chunks(PRESENCE_MAX) {
            self.change_names(0, Op::SetPresence { inodes: some.to_vec(), presence }).await?;
        }
        Ok(())
    }

    /// See [`Op::DropUnchanged`].
    pub async fn drop_unchanged(&self, files: &[(InodeId, Timestamp)]) -> Result<()> {
        for some in files.chunks(PRESENCE_MAX) {
            self.change_names(0, Op::DropUnchanged(some.to_vec())).await?;
        }
        Ok(())
    }

    /// See [`Op::MoveContent`]. What this node has just written also becomes the local copy of `to`.
    pub async fn move_content(&self, from: &Handle, to: InodeId) -> Result<()> {
        self.fsync(from).await?;
        let written = from.file.take_copy();
        self.change_names(0, Op::MoveContent { from: from.ino(), to }).await?;
        if let Some(written) = written
            && let Ok((attr, content)) = self.env.meta.read_known(|view| view.content(to)).await
        {
            written.publish(&self.env, &attr, &content);
        }
        Ok(())
    }
}
