//! Creates files and directories again as they were in a backup. Backups have no data of large files, only
//! which chunks they consist of. So these must still exist: in the trash, or in another file.

use hfcache_base::acl::{ACCESS, DEFAULT};
use hfcache_base::limits::COMMIT_PIECES_MAX;
use hfcache_base::meta::{
    Attr, Content, FileKind, NewNode, Op, Piece, Reply, SetAttr, SetTime, Share, XattrMode,
};
use hfcache_base::seam::{Meta, MetaView};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_raft::consensus::LoadedBackup;

/// The content of a file in a backup. [`Kind::NoData`] if it does not exist any more.
pub fn content(now: &dyn MetaView, then: &dyn MetaView, ino: InodeId) -> Result<Content> {
    let (_, mut content) = then.content(ino)?;
    for extent in &mut content.extents {
        // It may have got more redundancy since.
        extent.chunk = now.chunk(extent.chunk.id)?.ok_or(Kind::NoData)?;
    }
    Ok(content)
}

/// Creates an entry as it was in a backup, which must not exist. Fails like [`content`]. `share` is for a
/// shared directory.
pub async fn recreate(
    meta: &dyn Meta,
    then: &LoadedBackup,
    was: &Attr,
    share: Option<Share>,
    parent: InodeId,
    name: &[u8],
) -> Result<InodeId> {
    let node = match was.kind {
        FileKind::File => return recreate_file(meta, then, was, parent, name).await,
        FileKind::Directory => NewNode::Directory,
        FileKind::Symlink => NewNode::Symlink(then.view().readlink(was.ino)?),
        kind => NewNode::Special(kind, was.rdev),
    };
    let Attr { mode, uid, gid, .. } = *was;
    let name = name.to_vec();
    let create = Op::Create { parent, name, node, mode, umask: 0, uid, gid, exclusive: true };
    let ino = created(meta.commit(create).await?)?;
    // First, or the policy of a directory above would decide about its permissions.
    if share.is_some() {
        meta.commit(Op::SetShare { dir: ino, share }).await?;
    }
    set_attributes(meta, then, was, ino).await?;
    Ok(ino)
}

fn created(reply: Reply) -> Result<InodeId> {
    match reply {
        Reply::Entry { attr, .. } => Ok(attr.ino),
        other => Err(Error::new(Kind::Internal, format!("unexpected reply to creating a file: {other:?}"))),
    }
}

/// The file gets its name last, so that nobody sees an incomplete one. If this is dropped before, the
/// anonymous file is deleted when this node stops.
async fn recreate_file(
    meta: &dyn Meta,
    then: &LoadedBackup,
    was: &Attr,
    parent: InodeId,
    name: &[u8],
) -> Result<InodeId> {
    let content = content(meta.read_stale().as_ref(), &then.view(), was.ino)?;
    let Attr { mode, uid, gid, .. } = *was;
    let create = Op::CreateNameless { parent, mode, umask: 0, uid, gid, nameless: false };
    let ino = created(meta.commit(create).await?)?;
    let fill = async {
        for pieces in pieces(content) {
            let commit = Op::Commit { ino, pieces, size: was.size, mtime: Some(was.mtime), base: None };
            // `Stale`: the last other file with a chunk was deleted just now.
            meta.commit(commit)
                .await
                .map_err(|e| if e.kind() == Kind::Stale { Kind::NoData.into() } else { e })?;
        }
        set_attributes(meta, then, was, ino).await?;
        meta.commit(Op::Link { ino, parent, name: name.to_vec() }).await
    };
    let filled = fill.await;
    if filled.is_err() {
        // Without a holder, it is deleted. If this fails, too, that happens when the session ends.
        let _ = meta.commit(Op::Hold { ino, hold: false }).await;
    }
    filled.map(|_| ino)
}

/// The changes that give an empty file this content. The last one may only set the size.
fn pieces(content: Content) -> Vec<Vec<Piece>> {
    let mut all = Vec::new();
    if !content.inline.is_empty() || content.extents.is_empty() {
        all.push(if content.inline.is_empty() { Vec::new() } else { vec![Piece::Inline(content.inline)] });
    }
    all.extend(
        content
            .extents
            .chunks(COMMIT_PIECES_MAX)
            .map(|some| some.iter().copied().map(Piece::Chunk).collect()),
    );
    all
}

/// The names of the ACLs that an inode can have.
const fn acls(kind: FileKind) -> &'static [&'static [u8]] {
    match kind {
        FileKind::Symlink => &[],
        FileKind::Directory => &[ACCESS, DEFAULT],
        _ => &[ACCESS],
    }
}

/// Whether an inode still has the owner, mode and ACLs that it has in a backup.
pub fn has_permissions(now: &dyn MetaView, then: &dyn MetaView, ino: InodeId) -> Result<bool> {
    let permissions = |view: &dyn MetaView| -> Result<_> {
        let Attr { kind, mode, uid, gid, .. } = view.attr(ino)?;
        let acls: Result<Vec<_>> = acls(kind).iter().map(|name| view.xattr(ino, name)).collect();
        Ok((mode, uid, gid, acls?))
    };
    Ok(permissions(now)? == permissions(then)?)
}

/// Gives an inode the owner, mode and ACLs of `was`. They belong together: with an ACL, the group bits are
/// its mask.
pub async fn set_permissions(meta: &dyn Meta, then: &LoadedBackup, was: &Attr, ino: InodeId) -> Result<()> {
    for name in acls(was.kind) {
        let value = then.view().xattr(was.ino, name)?;
        let name = name.to_vec();
        let op = match value {
            Some(value) => Op::SetXattr { ino, name, value, mode: XattrMode::Any, kill_sgid: false },
            // A new inode may have inherited one.
            None => Op::RemoveXattr { ino, name },
        };
        meta.commit(op).await?;
    }
    let mode = (was.kind != FileKind::Symlink).then_some(was.mode);
    let set = SetAttr { mode, uid: Some(was.uid), gid: Some(was.gid), ..SetAttr::default() };
    meta.commit(Op::SetAttr { ino, set }).await.map(drop)
}

async fn set_attributes(meta: &dyn Meta, then: &LoadedBackup, was: &Attr, ino: InodeId) -> Result<()> {
    set_permissions(meta, then, was, ino).await?;
    let set = SetAttr {
        atime: Some(SetTime::To(was.atime)),
        mtime: Some(SetTime::To(was.mtime)),
        ..SetAttr::default()
    };
    meta.commit(Op::SetAttr { ino, set }).await?;
    let names = then.view().xattrs(was.ino)?;
    for name in names.into_iter().filter(|name| !acls(was.kind).contains(&name.as_slice())) {
        let value = then.view().xattr(was.ino, &name)?;
        let Some(value) = value else { continue };
        meta.commit(Op::SetXattr { ino, name, value, mode: XattrMode::Any, kill_sgid: false }).await?;
    }
    Ok(())
}
