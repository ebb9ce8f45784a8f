//! Files that keep their inode, names and size while their bytes are away.

use super::Delta;
use crate::state::executor::{Executor, Step};
use crate::state::record::{Body, Inode};
use hfcache_base::limits::PRESENCE_MAX;
use hfcache_base::meta::{Change, FileKind, Presence, Reply, Timestamp};
use hfcache_base::{InodeId, Kind, Result};

impl Executor<'_> {
    pub fn set_presence(&mut self, inodes: &[InodeId], presence: Presence) -> Step {
        if inodes.len() > PRESENCE_MAX {
            return Err(Kind::Invalid.into());
        }
        let mut count = 0;
        for ino in inodes {
            let Some(mut inode) = self.txn.inode(*ino)? else { continue };
            let old = inode.attr.presence();
            let may_change = match inode.attr.kind {
                FileKind::Directory => true,
                FileKind::File => inode.attr.size > 0 && old != Presence::Dropped,
                _ => false,
            };
            if !may_change || old == presence {
                continue;
            }
            if inode.attr.kind == FileKind::File && presence == Presence::Dropped {
                let mut delta = Delta::default();
                self.extents().clear(&mut inode, 0..u64::MAX, &mut delta)?;
                self.chunks().count_refs(delta)?;
                self.put_moved(inode, presence)?;
            } else {
                inode.attr.set_presence(presence);
                if inode.is_directory() {
                    inode.attr.ctime = self.now();
                }
                self.put_inode(&inode)?;
                self.changed(Change::Inode { ino: *ino, data: false });
            }
            count += 1;
        }
        Ok(Reply::Count(count))
    }

    pub fn drop_unchanged(&mut self, files: &[(InodeId, Timestamp)]) -> Step {
        if files.len() > PRESENCE_MAX {
            return Err(Kind::Invalid.into());
        }
        let mut unchanged = Vec::new();
        for (ino, ctime) in files {
            if self.txn.inode(*ino)?.is_some_and(|inode| inode.attr.ctime == *ctime) {
                unchanged.push(*ino);
            }
        }
        self.set_presence(&unchanged, Presence::Dropped)
    }

    pub fn move_content(&mut self, from: InodeId, to: InodeId) -> Step {
        let mut source = self.present_file(from)?;
        let mut target = self.file(to)?;
        if target.attr.size != 0 && !target.attr.is_absent() {
            return Err(Kind::Exists.into());
        }
        if source.attr.size == 0 || target.attr.size != 0 && target.attr.size != source.attr.size {
            return Err(Kind::Invalid.into());
        }
        let mut delta = Delta::default();
        self.extents().clear(&mut target, 0..u64::MAX, &mut delta)?;
        if let Body::File { inline } = &source.body {
            self.extents().put_inline(&mut target, 0, inline);
        }
        for extent in self.extents().extents_over(from, &(0..u64::MAX), usize::MAX)? {
            self.extents().add_extent(&mut target, extent, &mut delta)?;
        }
        target.attr.size = source.attr.size;
        self.extents().clear(&mut source, 0..u64::MAX, &mut delta)?;
        self.chunks().count_refs(delta)?;
        self.put_moved(source, Presence::Dropped)?;
        self.put_moved(target, Presence::Present)?;
        Ok(Reply::Done)
    }

    /// Stores a file whose bytes have come or gone. Its times stay, because it is the same file to programs.
    fn put_moved(&mut self, mut inode: Inode, presence: Presence) -> Result<()> {
        inode.attr.set_presence(presence);
        inode.attr.data_version = self.next_version(inode.attr.data_version);
        self.put_inode(&inode)?;
        self.changed(Change::Inode { ino: inode.attr.ino, data: true });
        Ok(())
    }
}
