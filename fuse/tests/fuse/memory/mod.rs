//! A small in-memory file system, to test the kernel protocol on real mounts.

#![expect(clippy::unwrap_used, reason = "a test that can not go on panics")]

mod tree;
mod world;

use bytes::Bytes;
use hfcache_base::meta::{
    FileKind, Lock, LockKind, NewNode, RenameMode, SetTime, Timestamp, XattrMode, XattrSpace,
};
use hfcache_base::{InodeId, Kind, Result};
use hfcache_files::{Caller, Data, Entry, FrontCache, Row, StatFs};
use hfcache_fuse::request::{Answer, Call, FileSystem, Opened, Reply, Request};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::future::ready;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::oneshot;
use tree::Tree;
pub use world::*;

/// A waiting `SETLKW`.
struct Waiter {
    ino: InodeId,
    lock: Lock,
    granted: oneshot::Sender<()>,
}

/// What waits, by number. Gone when its request is dropped.
type Waiting<T> = Arc<Mutex<HashMap<u64, T>>>;

/// Waits for a message; removes the waiter if the request is given up.
async fn wait<T>(number: u64, waiting: Waiting<T>, done: oneshot::Receiver<()>) -> Result<Reply> {
    struct Leave<T>(u64, Waiting<T>);
    impl<T> Drop for Leave<T> {
        fn drop(&mut self) {
            self.1.lock().remove(&self.0);
        }
    }
    let _leave = Leave(number, waiting);
    done.await.map(|()| Reply::Done).map_err(|_| Kind::Canceled.into())
}

pub struct Memory {
    tree: Mutex<Tree>,
    waiters: Waiting<Waiter>,
    /// Numbers of waiters.
    numbers: AtomicU64,
    /// Lifetime of names, in milliseconds.
    pub entry_ttl: AtomicU64,
    /// Lifetime of attributes, in milliseconds.
    pub attr_ttl: AtomicU64,
    /// Number of LOOKUPs.
    pub lookups: AtomicU64,
    /// Delays each LOOKUP by this many milliseconds.
    pub slow_lookups: AtomicU64,
    /// LOOKUPs of `held` block their thread while this is locked.
    pub hold: Mutex<()>,
    /// Number of LOOKUPs of `held` that have started.
    pub held: AtomicU64,
    pub reads: AtomicU64,
    pub opens: AtomicU64,
    handles: AtomicU64,
    pub flushes: AtomicU64,
    /// Every lock request, and whether it may wait.
    pub asked: Mutex<Vec<(Lock, bool)>>,
    /// Unlock requests.
    pub unlocked: Mutex<Vec<Lock>>,
    /// For each RELEASE, the owner of the `flock` to release.
    pub released: Mutex<Vec<Option<u64>>>,
    /// Offset, length and mode of each FALLOCATE.
    pub fallocated: Mutex<Vec<(u64, u64, u32)>>,
    /// Name of each GETXATTR.
    pub got: Mutex<Vec<Vec<u8>>>,
    /// For each SETXATTR of an ACL: whether to clear set-gid.
    pub killed: Mutex<Vec<bool>>,
    /// For each WRITE: whether to clear set-id bits.
    pub written: Mutex<Vec<bool>>,
    /// If set, READs return data from this local file, like the chunk store does.
    pub local: OnceLock<Arc<dyn hfcache_base::seam::LocalFile>>,
    /// READs wait until interrupted.
    pub stuck_reads: AtomicBool,
    stuck: Waiting<oneshot::Sender<()>>,
    pub notify: OnceLock<Arc<dyn FrontCache>>,
    /// How often `unmounted` was called.
    pub unmounts: AtomicU64,
}

fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    Timestamp(i64::try_from(since.as_nanos()).unwrap())
}

fn overlap(a: &Lock, b: &Lock) -> bool {
    a.kind == b.kind && a.start <= b.end && b.start <= a.end
}

fn conflict(held: &[Lock], wanted: &Lock) -> Option<Lock> {
    let clash =
        |l: &&Lock| overlap(l, wanted) && l.owner != wanted.owner && (l.exclusive || wanted.exclusive);
    held.iter().find(clash).copied()
}

impl Default for Memory {
    fn default() -> Self {
        let memory = Self {
            tree: Mutex::new(Tree { next: 2, cookie: 10, ..Tree::default() }),
            waiters: Waiting::default(),
            numbers: AtomicU64::new(0),
            entry_ttl: AtomicU64::new(0),
            attr_ttl: AtomicU64::new(0),
            lookups: AtomicU64::new(0),
            handles: AtomicU64::new(0),
            slow_lookups: AtomicU64::new(0),
            hold: Mutex::default(),
            held: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            opens: AtomicU64::new(0),
            flushes: AtomicU64::new(0),
            asked: Mutex::default(),
            unlocked: Mutex::default(),
            released: Mutex::default(),
            fallocated: Mutex::default(),
            got: Mutex::default(),
            killed: Mutex::default(),
            written: Mutex::default(),
            local: OnceLock::new(),
            stuck_reads: AtomicBool::new(false),
            stuck: Waiting::default(),
            notify: OnceLock::new(),
            unmounts: AtomicU64::new(0),
        };
        memory.tree.lock().insert(InodeId::ROOT, FileKind::Directory, 0o755, 0, 0);
        memory
    }
}

impl Memory {
    fn handle(&self) -> u64 {
        self.handles.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn entry(&self, tree: &mut Tree, ino: InodeId) -> Result<Entry> {
        let attr = tree.node(ino)?.attr.clone();
        let ttl = |of: &AtomicU64| Duration::from_millis(of.load(Ordering::Relaxed));
        Ok(Entry { attr, attr_ttl: ttl(&self.attr_ttl), name_ttl: ttl(&self.entry_ttl) })
    }

    fn unlock_all(&self, ino: InodeId, lock: &Lock) {
        let mut tree = self.tree.lock();
        let node = tree.node(ino).unwrap();
        node.locks.retain(|l| !(l.kind == lock.kind && l.owner == lock.owner && overlap(l, lock)));
        // Wake all waiters that can continue.
        let mut waiters = self.waiters.lock();
        let waiting: Vec<u64> = waiters.keys().copied().collect();
        for number in waiting {
            let waiter = &waiters[&number];
            if take_lock(&mut tree.node(waiter.ino).unwrap().locks, waiter.lock) {
                let _ = waiters.remove(&number).unwrap().granted.send(());
            }
        }
    }

    fn lock_or_wait(&self, ino: InodeId, lock: Lock, wait: bool) -> Answer {
        let mut tree = self.tree.lock();
        if take_lock(&mut tree.node(ino).unwrap().locks, lock) {
            return Box::pin(ready(Ok(Reply::Done)));
        }
        if !wait {
            return Box::pin(ready(Err(Kind::WouldBlock.into())));
        }
        let (granted, done) = oneshot::channel();
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        self.waiters.lock().insert(number, Waiter { ino, lock, granted });
        Box::pin(self::wait(number, Arc::clone(&self.waiters), done))
    }

    fn lock_held(&self, ino: InodeId, kind: LockKind, owner: u64) -> bool {
        let mut tree = self.tree.lock();
        tree.node(ino).unwrap().locks.iter().any(|l| l.kind == kind && l.owner == owner)
    }

    /// Number of waiting lock requests.
    pub fn waiting(&self) -> usize {
        self.waiters.lock().len()
    }

    /// Number of blocked READs.
    pub fn stuck(&self) -> usize {
        self.stuck.lock().len()
    }

    /// Releases blocked READs.
    pub fn let_go(&self) {
        self.stuck.lock().clear();
    }

    /// Replaces a file without notifying the kernel.
    pub fn replace(&self, name: &str, content: &[u8]) {
        let mut tree = self.tree.lock();
        let _ = tree.remove(InodeId::ROOT, name.as_bytes());
        let caller = Caller::default();
        let ino = tree.make(caller, InodeId::ROOT, name.as_bytes(), NewNode::File, 0o644).unwrap();
        let node = tree.node(ino).unwrap();
        node.data = content.to_vec();
        node.attr.size = content.len() as u64;
    }

    /// Changes a file's data without notifying the kernel.
    pub fn overwrite(&self, name: &str, content: &[u8]) -> InodeId {
        let mut tree = self.tree.lock();
        let ino = tree.child(InodeId::ROOT, name.as_bytes()).unwrap();
        let node = tree.node(ino).unwrap();
        node.data = content.to_vec();
        node.attr.size = content.len() as u64;
        ino
    }
}

/// Takes a lock if nothing conflicts.
fn take_lock(held: &mut Vec<Lock>, lock: Lock) -> bool {
    if conflict(held, &lock).is_some() {
        return false;
    }
    held.retain(|l| !(l.kind == lock.kind && l.owner == lock.owner && overlap(l, &lock)));
    held.push(lock);
    true
}

const fn whole(kind: LockKind, owner: u64) -> Lock {
    Lock { kind, owner, exclusive: false, start: 0, end: u64::MAX, pid: 0 }
}

impl FileSystem for Memory {
    fn mounted(&self, cache: Arc<dyn FrontCache>) {
        let _ = self.notify.set(cache);
    }

    fn serve(&self, request: Request) -> Answer {
        match &request.call {
            Call::Lock { lock, wait, .. } => {
                self.asked.lock().push((*lock, *wait));
                self.lock_or_wait(request.ino, *lock, *wait)
            }
            Call::Read { .. } if self.stuck_reads.load(Ordering::Relaxed) => {
                self.reads.fetch_add(1, Ordering::Relaxed);
                let (release, done) = oneshot::channel();
                let number = self.numbers.fetch_add(1, Ordering::Relaxed);
                self.stuck.lock().insert(number, release);
                Box::pin(wait(number, Arc::clone(&self.stuck), done))
            }
            _ => Box::pin(ready(self.answer(request))),
        }
    }

    fn answered(&self, _: u64) {}

    fn delayed(&self, _: InodeId) {}

    fn unmounted(&self) {
        self.waiters.lock().clear();
        self.stuck.lock().clear();
        self.unmounts.fetch_add(1, Ordering::SeqCst);
    }
}

impl Memory {
    fn answer(&self, request: Request) -> Result<Reply> {
        let Request { caller, ino, call, .. } = request;
        let done = |()| Reply::Done;
        if let Call::Lookup { name } = &call {
            self.lookups.fetch_add(1, Ordering::Relaxed);
            assert_ne!(name, b"panic", "a test asks for a panic");
            std::thread::sleep(Duration::from_millis(self.slow_lookups.load(Ordering::Relaxed)));
            if name == b"held" {
                self.held.fetch_add(1, Ordering::SeqCst);
                drop(self.hold.lock());
            }
        }
        match &call {
            Call::Flush { lock_owner, .. } => {
                self.flushes.fetch_add(1, Ordering::SeqCst);
                if self.lock_held(ino, LockKind::Posix, *lock_owner) {
                    self.unlock_all(ino, &whole(LockKind::Posix, *lock_owner));
                }
                return Ok(Reply::Done);
            }
            Call::Release { handle, flocked } => {
                let owner = flocked.then_some(*handle);
                self.released.lock().push(owner);
                if let Some(owner) = owner {
                    self.unlock_all(ino, &whole(LockKind::Flock, owner));
                }
                return Ok(Reply::Done);
            }
            Call::Unlock { lock } => {
                self.unlocked.lock().push(*lock);
                self.unlock_all(ino, lock);
                return Ok(Reply::Done);
            }
            _ => {}
        }
        let mut tree = self.tree.lock();
        let tree = &mut *tree;
        match call {
            Call::Lookup { name } => {
                let ino = tree.child(ino, &name)?;
                self.entry(tree, ino).map(Reply::Entry)
            }
            Call::Getxattr { name, .. } => {
                self.got.lock().push(name.clone());
                XattrSpace::of(&name)?;
                let value = tree.node(ino)?.xattrs.get(&name).cloned();
                value.map(Reply::Value).ok_or(Kind::NoData.into())
            }
            Call::Listxattr { .. } => Ok(Reply::Names(tree.node(ino)?.xattrs.keys().cloned().collect())),
            Call::Setxattr { name, value, mode, kill_sgid } => {
                if XattrSpace::of(&name)?.is_acl() {
                    self.killed.lock().push(kill_sgid);
                }
                let xattrs = &mut tree.node(ino)?.xattrs;
                match (mode, xattrs.contains_key(&name)) {
                    (Some(XattrMode::Create) | None, true) => return Err(Kind::Exists.into()),
                    (Some(XattrMode::Replace) | None, false) => return Err(Kind::NoData.into()),
                    _ => {}
                }
                xattrs.insert(name, value);
                Ok(Reply::Done)
            }
            Call::Removexattr { name } => {
                tree.node(ino)?.xattrs.remove(&name).map(|_| Reply::Done).ok_or(Kind::NoData.into())
            }
            Call::Access { .. } | Call::Fsync { .. } | Call::Fsyncdir | Call::Releasedir => Ok(Reply::Done),
            Call::Getattr => self.entry(tree, ino).map(Reply::Attr),
            Call::Setattr { set, .. } => {
                if let Some(size) = set.size {
                    tree.resize(ino, size)?;
                }
                let time = |set: SetTime| match set {
                    SetTime::Now => now(),
                    SetTime::To(time) => time,
                };
                let attr = &mut tree.node(ino)?.attr;
                attr.mode = set.mode.unwrap_or(attr.mode);
                attr.uid = set.uid.unwrap_or(attr.uid);
                attr.gid = set.gid.unwrap_or(attr.gid);
                attr.atime = set.atime.map_or(attr.atime, time);
                attr.mtime = set.mtime.map_or(attr.mtime, time);
                attr.ctime = now();
                self.entry(tree, ino).map(Reply::Attr)
            }
            Call::Readlink => Ok(Reply::Value(tree.node(ino)?.data.clone())),
            Call::Make { name, node, mode } => {
                let ino = tree.make(caller, ino, &name, node, mode)?;
                self.entry(tree, ino).map(Reply::Entry)
            }
            Call::Link { target, name } => {
                tree.add(ino, &name, target)?;
                tree.node(target)?.attr.nlink += 1;
                self.entry(tree, target).map(Reply::Entry)
            }
            Call::Unlink { name } => tree.remove(ino, &name).map(done),
            Call::Rmdir { name } => {
                let dir = tree.child(ino, &name)?;
                if !tree.node(dir)?.names.is_empty() {
                    return Err(Kind::NotEmpty.into());
                }
                tree.remove(ino, &name).map(done)
            }
            Call::Rename { name, new_parent, new_name, mode } => {
                rename(tree, (ino, &name), (new_parent, &new_name), mode).map(done)
            }
            Call::Create { name, mode, .. } => {
                let ino = tree.make(caller, ino, &name, NewNode::File, mode)?;
                let opened = Opened { handle: self.handle(), ..Opened::default() };
                Ok(Reply::Created(self.entry(tree, ino)?, opened))
            }
            Call::Open { flags } => {
                self.opens.fetch_add(1, Ordering::SeqCst);
                if flags & libc::O_TRUNC as u32 != 0 {
                    tree.resize(ino, 0)?;
                }
                let no_flush = flags as i32 & libc::O_ACCMODE == libc::O_RDONLY;
                let handle = self.handle();
                Ok(Reply::Opened(Opened { handle, keep_cache: true, no_flush, ..Opened::default() }))
            }
            Call::Read { offset, size, .. } => {
                self.reads.fetch_add(1, Ordering::Relaxed);
                let node = tree.node(ino)?;
                let len = usize::try_from(node.attr.size).unwrap();
                let start = usize::try_from(offset).unwrap().min(len);
                let end = (start + size as usize).min(len);
                if let Some(file) = self.local.get() {
                    return Ok(Reply::Data(Data(vec![file.read_bytes(&(start as u64..end as u64))?])));
                }
                // In two parts, to test both kinds of replies.
                let middle = start + (end - start) / 2;
                let part = |range: std::ops::Range<usize>| Bytes::copy_from_slice(&node.data[range]);
                Ok(Reply::Data(Data(vec![part(start..middle), part(middle..end)])))
            }
            Call::Write { offset, data, flags, .. } => {
                self.written.lock().push(flags.kill_set_id);
                let end = offset as usize + data.len();
                let node = tree.node(ino)?;
                if let Some(file) = self.local.get() {
                    file.write_at(&data, offset)?;
                } else {
                    if node.data.len() < end {
                        node.data.resize(end, 0);
                    }
                    node.data[offset as usize..end].copy_from_slice(&data);
                }
                if flags.kill_set_id {
                    node.attr.mode &= !0o6000;
                }
                node.attr.size = node.attr.size.max(end as u64);
                node.attr.allocated = node.attr.size;
                node.attr.mtime = now();
                Ok(Reply::Written(u32::try_from(data.len()).unwrap()))
            }
            Call::Fallocate { offset, len, mode, .. } => {
                self.fallocated.lock().push((offset, len, mode));
                if mode == 0 && offset + len > tree.node(ino)?.attr.size {
                    tree.resize(ino, offset + len)?;
                }
                Ok(Reply::Done)
            }
            Call::Seek { offset, data, .. } => {
                // There are no holes, except past the end of a file.
                let size = tree.node(ino)?.attr.size;
                if offset < size {
                    Ok(Reply::Offset(if data { offset } else { size }))
                } else {
                    Err(Kind::NoDevice.into())
                }
            }
            Call::Opendir { .. } => Ok(Reply::Opened(Opened { handle: ino.0, ..Opened::default() })),
            Call::Readdir { cookie, plus, .. } => self.rows(tree, ino, cookie, plus).map(Reply::Rows),
            Call::Statfs => {
                Ok(Reply::Statfs(StatFs { total: 1 << 40, available: 1 << 39, inodes: 5, inodes_free: None }))
            }
            Call::TestLock { lock } => Ok(Reply::Lock(conflict(&tree.node(ino)?.locks, &lock))),
            Call::Copy { .. } | Call::Tmpfile { .. } => Err(Kind::NotSupported.into()),
            // Served before.
            Call::Flush { .. } | Call::Release { .. } | Call::Lock { .. } | Call::Unlock { .. } => {
                Err(Kind::Internal.into())
            }
        }
    }

    fn rows(&self, tree: &mut Tree, ino: InodeId, cookie: u64, plus: bool) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for (at, name) in [(1, "."), (2, "..")] {
            if cookie < at {
                let name = name.as_bytes().to_vec();
                rows.push(Row { name, ino, kind: FileKind::Directory, cookie: at, entry: None });
            }
        }
        let names = tree.node(ino)?.names.iter();
        let mut found: Vec<_> = names.map(|(name, (ino, at))| (*at, name.clone(), *ino)).collect();
        found.retain(|(at, ..)| *at > cookie);
        found.sort();
        for (cookie, name, ino) in found.into_iter().take(1_000) {
            let entry = self.entry(tree, ino)?;
            rows.push(Row { name, ino, kind: entry.attr.kind, cookie, entry: plus.then_some(entry) });
        }
        Ok(rows)
    }
}

fn rename(
    tree: &mut Tree,
    (parent, name): (InodeId, &[u8]),
    (new_parent, new_name): (InodeId, &[u8]),
    mode: RenameMode,
) -> Result<()> {
    let ino = tree.child(parent, name)?;
    let target = tree.child(new_parent, new_name).ok();
    match (mode, target) {
        (RenameMode::NoReplace, Some(_)) => return Err(Kind::Exists.into()),
        (RenameMode::Exchange, None) => return Err(Kind::NotFound.into()),
        (RenameMode::Exchange, Some(other)) => {
            tree.add(parent, name, other)?;
            return tree.add(new_parent, new_name, ino);
        }
        (RenameMode::Replace, Some(_)) => tree.remove(new_parent, new_name)?,
        (_, None) => {}
    }
    tree.node(parent)?.names.remove(name);
    tree.add(new_parent, new_name, ino)
}
