//! Turns each request into a call of `hfcache_files`.

use crate::request::{Answer, Call, FileSystem, OPEN_TWIN, Opened, Place, Reply, Request};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Allocate, Files, FrontCache, Handle, OpenMode, Position};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::runtime::Handle as Runtime;

/// Handle of directories opened with O_NOATIME.
const NO_ATIME: u64 = 1;
/// Approximate size of a READDIR row without its name.
const ROW: usize = 24 + 8;
/// Approximate size of a READDIRPLUS row without its name.
const ROW_PLUS: usize = 152 + 8;

pub struct Server {
    files: Arc<Files>,
    handles: Arc<Handles>,
    runtime: Runtime,
}

/// Open files by the number that the kernel uses.
struct Handles(RwLock<HashMap<u64, Arc<Handle>>>);

impl Handles {
    /// The handle with this number, if it belongs to the inode.
    fn get(&self, ino: InodeId, number: u64) -> Result<Arc<Handle>> {
        let handle = self.0.read().get(&number).map(Arc::clone);
        handle.filter(|handle| handle.ino() == ino).ok_or_else(|| Kind::BadHandle.into())
    }

    fn add(&self, opened: hfcache_files::Opened) -> Opened {
        let hfcache_files::Opened { handle, keep_cache } = opened;
        let number = handle.id();
        let copy = handle.copy();
        let direct_io = handle.bypasses_cache();
        let no_flush = !handle.needs_flush();
        self.0.write().insert(number, handle);
        Opened { handle: number, keep_cache, direct_io, no_flush, copy }
    }
}

impl Server {
    /// `open`: files that the kernel has open already.
    pub fn new(files: Arc<Files>, runtime: Runtime, open: Vec<Arc<Handle>>) -> Arc<Self> {
        let open = open.into_iter().map(|handle| (handle.id(), handle)).collect();
        Arc::new(Self { files, handles: Arc::new(Handles(RwLock::new(open))), runtime })
    }
}

impl FileSystem for Server {
    fn mounted(&self, cache: Arc<dyn FrontCache>) {
        self.files.attach_cache(cache);
    }

    fn serve(&self, request: Request) -> Answer {
        let files = Arc::clone(&self.files);
        let handles = Arc::clone(&self.handles);
        Box::pin(async move { serve(&files, &handles, request).await })
    }

    fn answered(&self, request: u64) {
        self.files.answered(request);
    }

    fn delayed(&self, dir: InodeId) {
        self.files.directory_is_busy(dir);
    }

    fn is_served_in_outage(&self, request: &Request) -> bool {
        let name = match &request.call {
            Call::Lookup { name } => Some(name.as_slice()),
            Call::Flush { .. } | Call::Release { .. } | Call::Releasedir => None,
            call if call.only_reads() => None,
            _ => return false,
        };
        self.files.is_served_in_outage(request.ino, name)
    }

    fn unmounted(&self) {
        let files = Arc::clone(&self.files);
        self.runtime.spawn(async move { files.save_all().await });
    }
}

async fn serve(files: &Arc<Files>, handles: &Handles, request: Request) -> Result<Reply> {
    let Request { caller, ino, call, .. } = request;
    let done = |()| Reply::Done;
    match call {
        Call::Lookup { name } => files.lookup(ino, &name).await.map(Reply::Entry),
        Call::Getattr => files.attr(ino).await.map(Reply::Attr),
        Call::Setattr { set, handle } => {
            if set.size.is_some()
                && let Some(handle) = handle
            {
                handles.get(ino, handle)?.check()?;
            }
            files.set_attr(ino, set).await.map(Reply::Attr)
        }
        Call::Readlink => files.readlink(ino).await.map(Reply::Value),
        // The kernel has checked the permissions, or `export` has.
        Call::Access { .. } | Call::Releasedir => Ok(Reply::Done),
        Call::Make { name, node, mode } => files.make(caller, ino, &name, node, mode).await.map(Reply::Entry),
        Call::Link { target, name } => files.link(caller, target, ino, &name).await.map(Reply::Entry),
        Call::Unlink { name } => files.unlink(caller, ino, &name).await.map(done),
        Call::Rmdir { name } => files.rmdir(caller, ino, &name).await.map(done),
        Call::Rename { name, new_parent, new_name, mode } => {
            files.rename(caller, (ino, &name), (new_parent, &new_name), mode).await.map(done)
        }
        Call::Open { flags } => {
            files.open(caller, ino, open_mode(flags)).await.map(|opened| Reply::Opened(handles.add(opened)))
        }
        Call::Create { name, mode, flags } => {
            let created = files.create(caller, ino, &name, mode, open_mode(flags), exclusive(flags)).await;
            created.map(|(entry, opened)| Reply::Created(entry, handles.add(opened)))
        }
        Call::Tmpfile { mode, flags } => {
            let created = files.create_anonymous(caller, ino, mode, open_mode(flags), exclusive(flags)).await;
            created.map(|(entry, opened)| Reply::Created(entry, handles.add(opened)))
        }
        Call::Read { handle, offset, size } => {
            files.read(&*handles.get(ino, handle)?, offset, size).await.map(Reply::Data)
        }
        Call::Write { handle, offset, data, flags, .. } => {
            let handle = handles.get(ino, handle)?;
            let written = files.while_room_comes(|| files.write(&handle, offset, &data, flags)).await;
            written.map(|()| Reply::Written(data.len() as u32))
        }
        Call::Flush { handle, lock_owner } => {
            let handle = handles.get(ino, handle)?;
            files.while_room_comes(|| files.flush(&handle, lock_owner)).await.map(done)
        }
        Call::Fsync { handle } => {
            let handle = handles.get(ino, handle)?;
            files.while_room_comes(|| files.fsync(&handle)).await.map(done)
        }
        Call::Fsyncdir => files.fsync_names(ino).await.map(done),
        Call::Release { handle, flocked } => {
            let handle = handles.0.write().remove(&handle).ok_or(Kind::BadHandle)?;
            files.close(&handle, flocked).await.map(done)
        }
        Call::Fallocate { handle, offset, len, mode } => {
            let how = allocate(mode)?;
            files.allocate(caller, &*handles.get(ino, handle)?, offset, len, how).await.map(done)
        }
        Call::Seek { handle, offset, data } => {
            files.seek(&*handles.get(ino, handle)?, offset, data).await.map(Reply::Offset)
        }
        Call::Copy {
            handle,
            offset,
            to: Place { ino: to_ino, handle: to_handle, offset: to_offset },
            len,
            ..
        } => {
            let from = handles.get(ino, handle)?;
            let to = handles.get(to_ino, to_handle)?;
            let from = Position { handle: &from, offset };
            let to = Position { handle: &to, offset: to_offset };
            files.copy(caller, from, to, len).await.map(Reply::Copied)
        }
        Call::Opendir { flags } => {
            let handle = if open_mode(flags).no_atime { NO_ATIME } else { 0 };
            Ok(Reply::Opened(Opened { handle, ..Opened::default() }))
        }
        Call::Readdir { handle, cookie, size, plus } => {
            let limit = size as usize / if plus { ROW_PLUS } else { ROW } + 1;
            files.readdir(ino, cookie, limit, plus, handle == NO_ATIME).await.map(Reply::Rows)
        }
        Call::Statfs => files.statfs(ino).await.map(Reply::Statfs),
        Call::Getxattr { name, .. } => match files.xattr(ino, &name).await {
            // SELinux labels a FUSE mount as a whole. With this error, `ls -l` stops asking for the label of
            // each file.
            Err(e) if e.kind() == Kind::NoData && name == b"security.selinux" => {
                Err(Kind::NotSupported.into())
            }
            value => value.map(Reply::Value),
        },
        Call::Listxattr { .. } => files.xattrs(caller, ino).await.map(Reply::Names),
        Call::Setxattr { name, value, mode: Some(mode), kill_sgid } => {
            files.set_xattr(ino, &name, &value, mode, kill_sgid).await.map(done)
        }
        Call::Setxattr { name, mode: None, .. } => {
            files.xattr(ino, &name).await.and(Err(Kind::Exists.into()))
        }
        Call::Removexattr { name } => files.remove_xattr(ino, &name).await.map(done),
        Call::TestLock { lock } => files.locks().conflicting_lock(ino, lock).await.map(Reply::Lock),
        Call::Lock { handle, lock, wait } => {
            let handle = handles.get(ino, handle).ok();
            files.locks().lock(ino, handle.as_deref(), lock, wait).await.map(done)
        }
        Call::Unlock { lock } => files.locks().unlock(ino, lock).await.map(done),
    }
}

fn exclusive(flags: u32) -> bool {
    flags as i32 & libc::O_EXCL != 0
}

fn open_mode(flags: u32) -> OpenMode {
    let flags = flags as i32;
    OpenMode {
        write: matches!(flags & libc::O_ACCMODE, libc::O_WRONLY | libc::O_RDWR),
        write_only: flags & libc::O_ACCMODE == libc::O_WRONLY,
        append: flags & libc::O_APPEND != 0,
        truncate: flags & libc::O_TRUNC != 0,
        no_atime: flags & libc::O_NOATIME != 0,
        direct: flags & libc::O_DIRECT != 0,
        twin: flags & OPEN_TWIN as i32 != 0,
        draft: false,
    }
}

fn allocate(mode: u32) -> Result<Allocate> {
    let keep_size = mode as i32 & libc::FALLOC_FL_KEEP_SIZE != 0;
    let zero = match mode as i32 & !libc::FALLOC_FL_KEEP_SIZE {
        0 => false,
        libc::FALLOC_FL_PUNCH_HOLE if keep_size => true,
        libc::FALLOC_FL_ZERO_RANGE => true,
        _ => return Err(Kind::NotSupported.into()),
    };
    Ok(Allocate { keep_size, zero })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_of_fallocate() {
        let how = |mode: i32| allocate(mode as u32).map_err(|e| e.kind());
        let keep = libc::FALLOC_FL_KEEP_SIZE;
        let punch = libc::FALLOC_FL_PUNCH_HOLE;
        assert_eq!(how(0), Ok(Allocate { keep_size: false, zero: false }));
        assert_eq!(how(keep), Ok(Allocate { keep_size: true, zero: false }));
        assert_eq!(how(keep | punch), Ok(Allocate { keep_size: true, zero: true }));
        assert_eq!(how(libc::FALLOC_FL_ZERO_RANGE), Ok(Allocate { keep_size: false, zero: true }));
        for mode in [punch, libc::FALLOC_FL_COLLAPSE_RANGE, libc::FALLOC_FL_INSERT_RANGE] {
            assert_eq!(how(mode), Err(Kind::NotSupported));
        }
    }
}
