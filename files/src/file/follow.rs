//! The local copy of a file that another node is still writing from front to back.
//!
//! Each save changes the key of the content. So the copy has a key that no reader asks for, until the file is
//! complete and still shows the same chunks.

use super::local_copy::unchanged;
use super::merge::settled_end;
use crate::committed::Committed;
use crate::env::Env;
use hfcache_base::interval::IntervalSet;
use hfcache_base::meta::{Attr, Content};
use hfcache_base::seam::{LocalFile, LocalKey, MetaView};
use hfcache_base::{Error, InodeId, Kind, Result};
use std::sync::Arc;

pub(crate) struct Follower {
    env: Arc<Env>,
    ino: InodeId,
    /// The file to which the bytes will move when they are complete.
    heir: InodeId,
    /// The size that the file will have.
    len: u64,
    copy: Arc<dyn LocalFile>,
    /// The copy has only bytes of this content, and none from `end` on.
    content: Content,
    end: u64,
    /// The offset up to which the copy has all bytes.
    filled: u64,
}

impl Follower {
    pub(crate) fn new(env: &Arc<Env>, ino: InodeId, heir: InodeId, len: u64) -> Result<Self> {
        let key = LocalKey { ino, version: 0, fingerprint: env.clock.wall().0.cast_unsigned() };
        let copy = env.chunks.local(key, len)?;
        let all = 0..len;
        if copy.is_unchecked(&all) || copy.missing(all.clone()) != [all] {
            return Err(Error::new(Kind::InUse, "an earlier copy has the same key"));
        }
        Ok(Self {
            env: Arc::clone(env),
            ino,
            heir,
            len,
            copy,
            content: Content::default(),
            end: 0,
            filled: 0,
        })
    }

    /// Copies what was saved since the last call.
    pub(crate) async fn advance(&mut self) -> Result<()> {
        let attr = self.refresh().await?;
        let end = if attr.size == self.len { self.len } else { settled_end(&self.content.extents) };
        self.end = self.end.max(end);
        let committed = Arc::new(Committed::with_local(attr, self.content.clone(), Arc::clone(&self.copy)));
        committed.fill(&self.env, self.filled..self.end).await?;
        self.filled = self.end;
        Ok(())
    }

    pub(crate) const fn is_complete(&self) -> bool {
        self.filled == self.len
    }

    /// Gives the copy to the readers of the complete file, also if it has gaps.
    pub(crate) async fn publish(mut self) -> Result<()> {
        let attr = self.refresh().await?;
        let key = LocalKey::of(&attr, &self.content);
        if attr.size == self.len && !self.env.chunks.has_copy(key) {
            self.env.chunks.publish(self.copy, key);
        }
        Ok(())
    }

    /// Reads the newest content. Fails if that has other bytes than the copy.
    async fn refresh(&mut self) -> Result<Attr> {
        let (attr, content) =
            self.env.view(|view, _| view.content(holder(view, self.ino, self.heir)?.ino)).await?;
        let mut copied = IntervalSet::default();
        // A slow writer's first bytes are in the inode, which has the same ones as long as no chunk covers
        // them.
        let inline = content.extents.first().map_or(0, |first| first.offset);
        let is_same_front = self.end == 0
            || content.inline == self.content.inline
                && self.content.extents.first().is_some_and(|first| first.offset == inline);
        copied.insert(inline.min(self.end)..self.end);
        if attr.size > self.len || !is_same_front || unchanged(&self.content, &content, &copied) != copied {
            return Err(Error::new(Kind::Changed, "the file was changed while it was copied"));
        }
        self.content = content;
        Ok(attr)
    }
}

/// The heir as soon as it has the bytes, and until then the file that is being written.
pub(crate) fn holder(view: &dyn MetaView, ino: InodeId, heir: InodeId) -> Result<Attr> {
    let heir = view.attr(heir)?;
    if heir.is_absent() { view.attr(ino) } else { Ok(heir) }
}
