//! Lets the cache take away the bytes of files, and give them back.

use crate::env::CHUNK_TIMEOUT;
use crate::{Files, Handle};
use bytes::Bytes;
use hfcache_base::buffer::join;
use hfcache_base::limits::{FILL_FILES_MAX, INLINE_MAX, PRESENCE_MAX};
use hfcache_base::meta::{ChunkRef, Extent, FillTarget, NewLink, Op, Payer, Piece, Presence, Timestamp};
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

    /// See [`Op::Fill`]. The files share one chunk, in this order.
    pub async fn fill_batch(&self, files: Vec<(FillTarget, Bytes)>, payer: Option<Payer>) -> Result<()> {
        self.env.writable()?;
        let parts = files.iter().map(|(_, bytes)| bytes.clone()).filter(|bytes| bytes.len() > INLINE_MAX);
        let chunk = self.put_shared(parts.collect()).await?;
        let mut end = 0;
        let mut piece = |bytes: Bytes| match chunk {
            Some(chunk) if bytes.len() > INLINE_MAX => {
                let len = bytes.len() as u32;
                end += len;
                Piece::Chunk(Extent { offset: 0, len, chunk_offset: end - len, chunk })
            }
            _ => Piece::Inline(bytes.into()),
        };
        let files = files.into_iter().map(|(target, bytes)| (target, piece(bytes))).collect();
        let filled = self.change_names(0, Op::Fill { files, payer }).await;
        if filled.as_ref().is_err_and(|e| !e.kind().leaves_outcome_unknown()) {
            self.env.forget(chunk.iter().map(|chunk| chunk.id).collect());
        }
        filled.map(drop)
    }

    /// See [`Op::MakeLinks`].
    pub async fn make_links(&self, links: &[NewLink]) -> Result<()> {
        for some in links.chunks(FILL_FILES_MAX) {
            self.change_names(0, Op::MakeLinks(some.to_vec())).await?;
        }
        Ok(())
    }

    async fn put_shared(&self, parts: Vec<Bytes>) -> Result<Option<ChunkRef>> {
        if parts.is_empty() {
            return Ok(None);
        }
        let env = &self.env;
        let _place = env.puts.acquire().await;
        let id = env.meta.chunk_id().await?;
        // Otherwise, the parts would be copied once to be compressed, and again to be written.
        let chunk = env.within(CHUNK_TIMEOUT, env.chunks.put(id, vec![join(&parts)])).await;
        chunk.map(Some).inspect_err(|_| env.chunks.forget(id))
    }
}
