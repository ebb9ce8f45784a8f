//! Files that keep their inode, names and size while their bytes are away.

use super::{Delta, check_pieces};
use crate::state::executor::{Executor, Fail, Step};
use crate::state::namespace::Create;
use crate::state::record::{Body, Inode};
use crate::state::xattr::SetXattr;
use hfcache_base::limits::{FILL_FILES_MAX, INLINE_MAX, PRESENCE_MAX};
use hfcache_base::meta::{
    Change, FileKind, FillTarget, NewLink, NewNode, Payer, Piece, Presence, Reply, Timestamp, XattrMode,
};
use hfcache_base::{InodeId, Kind, Result};

/// The size of the file that consists of this piece.
fn size_of_whole(piece: &Piece) -> Result<u64, Kind> {
    let size = match piece {
        Piece::Inline(bytes) if !bytes.is_empty() => bytes.len() as u64,
        Piece::Chunk(extent) if extent.offset == 0 => extent.len.into(),
        _ => return Err(Kind::Invalid),
    };
    check_pieces(std::slice::from_ref(piece), size, INLINE_MAX)
}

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

    pub fn fill(&mut self, files: &[(FillTarget, Piece)], payer: Option<Payer>) -> Step {
        if files.len() > FILL_FILES_MAX
            || payer.is_some_and(|payer| Payer::parse(&payer.to_bytes()).is_none())
        {
            return Err(Kind::Invalid.into());
        }
        let pieces: Vec<Piece> = files.iter().map(|(_, piece)| piece.clone()).collect();
        let sizes = pieces.iter().map(size_of_whole).collect::<Result<Vec<_>, _>>()?;
        let fresh = self.chunks().check_chunks(&pieces)?;
        let mut delta = Delta { refs: fresh.keys().map(|id| (*id, 0)).collect(), fresh };
        let mut count = 0;
        for ((target, piece), size) in files.iter().zip(sizes) {
            let mut inode = match self.file_to_fill(target, size, payer) {
                Err(Fail::Kind(_)) => continue,
                inode => inode?,
            };
            self.extents().write_pieces(&mut inode, std::slice::from_ref(piece), 0, &mut delta)?;
            inode.attr.size = size;
            self.put_moved(inode, Presence::Present)?;
            count += 1;
        }
        self.chunks().count_refs(delta)?;
        Ok(Reply::Count(count))
    }

    pub fn make_links(&mut self, links: &[NewLink]) -> Step {
        if links.len() > FILL_FILES_MAX {
            return Err(Kind::Invalid.into());
        }
        let mut count = 0;
        for NewLink { parent, name, target } in links {
            match self.create(&Create::of_root(*parent, name, &NewNode::Symlink(target.clone()), 0o777)) {
                Err(Fail::Kind(_)) => {}
                created => count += created.map(|_| 1)?,
            }
        }
        Ok(Reply::Count(count))
    }

    /// Finds or creates a file without bytes, and sets its payer. Changes nothing if it is refused.
    fn file_to_fill(&mut self, target: &FillTarget, size: u64, payer: Option<Payer>) -> Step<Inode> {
        let inode = match *target {
            FillTarget::Dropped(ino) => Some(self.file(ino)?)
                .filter(|file| file.attr.presence() == Presence::Dropped && file.attr.size == size)
                .ok_or(Kind::Exists)?,
            FillTarget::New { parent, ref name, mode } => {
                self.create(&Create::of_root(parent, name, &NewNode::File, mode))?;
                self.file(self.txn.named(parent, name)?.ok_or(Kind::Stale)?)?
            }
        };
        if inode.attr.uid != 0 || payer.is_none() && self.txn.xattr(&inode, Payer::XATTR)?.is_none() {
            return Ok(inode);
        }
        let value = &payer.unwrap_or(Payer { uid: 0, gid: 0 }).to_bytes();
        let ask = SetXattr { name: Payer::XATTR, value, mode: XattrMode::Any, kill_sgid: false };
        self.set_xattr(inode.attr.ino, &ask)?;
        self.file(inode.attr.ino)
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
