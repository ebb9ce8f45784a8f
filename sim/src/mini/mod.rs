//! A small cluster for the tests of single crates: the real files on any number of nodes, above the real
//! rules of the namespace and of locks. Instead of consensus, commands take effect on all nodes at once, and
//! chunks are in memory. So a test can let each call to the layers below fail, and notices what the real ones
//! would forgive: freed chunks are gone at once, chunks must be put before they are committed, and missing
//! bytes of a local file cannot be read.

pub mod chunks;
pub mod meta;

use crate::seeded_rng::SeededRng;
use async_trait::async_trait;
use chunks::{MemChunks, Store};
use hfcache_base::meta::{Attr, Lock, LockKind, NewNode, RenameMode, SetAttr, Timestamp, XattrMode};
use hfcache_base::seam::{Clock, LocalFile, MonotonicTime, Rng};
use hfcache_base::{HandoverLog, InodeId, Result};
use hfcache_files::{
    Allocate, Caller, Entry, Files, FilesOptions, FrontCache, Handle, OpenMode, Row, WriteFlags,
};
use meta::{Cluster, NodeMeta};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant, SystemTime};

/// A clock that can run faster than real time, to test timeouts.
pub struct FastClock {
    start: Instant,
    factor: u32,
}

impl Default for FastClock {
    fn default() -> Self {
        Self { start: Instant::now(), factor: 1 }
    }
}

#[async_trait]
impl Clock for FastClock {
    fn now(&self) -> MonotonicTime {
        MonotonicTime(self.start.elapsed() * self.factor)
    }

    fn wall(&self) -> Timestamp {
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Timestamp(since.as_nanos() as i64)
    }

    async fn sleep(&self, d: Duration) {
        tokio::time::sleep(d / self.factor).await;
    }
}

/// Notifications sent to the front end.
#[derive(Default)]
pub struct Notifications {
    pub attrs: Mutex<Vec<InodeId>>,
    pub data: Mutex<Vec<InodeId>>,
    /// The offsets of single pages.
    pub pages: Mutex<Vec<u64>>,
    pub grown: Mutex<Vec<(InodeId, u64)>>,
    /// With `true` if removed, `false` if only expired.
    pub names: Mutex<Vec<(InodeId, Vec<u8>, bool)>>,
    pub keeps_names: AtomicBool,
    /// Whether it can read local copies by itself.
    pub passes: AtomicBool,
    /// How many copies it has got, and given back.
    pub shared: AtomicU32,
    pub unshared: Mutex<Vec<u32>>,
}

impl FrontCache for Notifications {
    fn attr_changed(&self, ino: InodeId) {
        self.attrs.lock().push(ino);
    }

    fn data_changed(&self, ino: InodeId) {
        self.data.lock().push(ino);
    }

    fn page_changed(&self, ino: InodeId, offset: u64) {
        self.pages.lock().push(offset);
        self.data_changed(ino);
    }

    fn grown(&self, ino: InodeId, _from: u64, size: u64) {
        self.grown.lock().push((ino, size));
    }

    fn name_gone(&self, dir: InodeId, name: &[u8]) {
        self.names.lock().push((dir, name.to_vec(), true));
    }

    fn expire_name(&self, dir: InodeId, name: &[u8]) {
        self.names.lock().push((dir, name.to_vec(), false));
    }

    fn keeps_names(&self) -> bool {
        self.keeps_names.load(Ordering::SeqCst)
    }

    fn is_coherent_with_direct_writes(&self) -> bool {
        true
    }

    fn can_share(&self) -> bool {
        self.passes.load(Ordering::SeqCst)
    }

    fn share(&self, _: &dyn LocalFile) -> Option<u32> {
        self.can_share().then(|| self.shared.fetch_add(1, Ordering::SeqCst) + 1)
    }

    fn unshare(&self, number: u32) {
        self.unshared.lock().push(number);
    }
}

pub struct Node {
    pub files: Arc<Files>,
    pub meta: Arc<NodeMeta>,
    pub chunks: Arc<MemChunks>,
    pub notifications: Arc<Notifications>,
    handles: Mutex<HashMap<u64, Arc<Handle>>>,
}

/// An open file, by number.
#[derive(Debug)]
pub struct Opened {
    pub handle: u64,
    pub keep_cache: bool,
    pub needs_flush: bool,
}

pub struct World {
    pub cluster: Arc<Cluster>,
    pub store: Arc<Store>,
}

impl World {
    /// A world without nodes.
    pub fn empty() -> Self {
        let store = Arc::new(Store::default());
        Self { cluster: Arc::new(Cluster::new(Some(Arc::clone(&store)))), store }
    }

    pub fn node(&self) -> Node {
        self.node_with(false, 1)
    }

    pub fn node_with(&self, read_only: bool, speed: u32) -> Node {
        self.node_where(speed, |options| options.read_only = read_only)
    }

    /// A node with background saves.
    pub fn node_that_writes_back(&self, speed: u32) -> Node {
        self.node_where(speed, |options| options.write_back = Some(Duration::from_secs(5)))
    }

    /// A node with other options. Its clock is `speed` times as fast.
    pub fn node_where(&self, speed: u32, set: impl FnOnce(&mut FilesOptions)) -> Node {
        self.start(speed, set).without_a_kernel()
    }

    /// A node that will be mounted, so that notifications reach a real kernel.
    pub fn node_to_mount(&self) -> Node {
        self.start(1, |_| {})
    }

    fn start(&self, speed: u32, set: impl FnOnce(&mut FilesOptions)) -> Node {
        let clock = Arc::new(FastClock { start: Instant::now(), factor: speed });
        let meta = Arc::new(NodeMeta::new(&self.cluster, clock.clone(), true));
        let chunks = Arc::new(MemChunks::new(&self.store));
        let mut options = FilesOptions {
            read_only: false,
            atime: false,
            write_back: None,
            handover: HandoverLog::unread(),
            clock,
            runtime: tokio::runtime::Handle::current(),
        };
        set(&mut options);
        let files = Files::new(options, meta.clone(), chunks.clone()).expect("start");
        Node { files, meta, chunks, notifications: Arc::default(), handles: Mutex::default() }
    }
}

/// A result with the errno that programs see.
pub type Answer<T> = Result<T, i32>;

fn errno<T>(result: Result<T>) -> Answer<T> {
    result.map_err(|e| e.errno())
}

/// An ordinary user.
pub const USER: Caller = Caller { uid: 1000, gid: 1000, umask: 0, request: 0 };
pub const SUPERUSER: Caller = Caller { uid: 0, gid: 1000, umask: 0, request: 0 };

fn open_mode(flags: i32) -> OpenMode {
    OpenMode {
        write: flags & libc::O_ACCMODE != libc::O_RDONLY,
        write_only: flags & libc::O_ACCMODE == libc::O_WRONLY,
        append: flags & libc::O_APPEND != 0,
        truncate: flags & libc::O_TRUNC != 0,
        no_atime: flags & libc::O_NOATIME != 0,
        direct: flags & libc::O_DIRECT != 0,
        twin: false,
        draft: false,
    }
}

pub const ROOT: InodeId = InodeId::ROOT;

pub fn flock(owner: u64, exclusive: bool) -> Lock {
    Lock { kind: LockKind::Flock, owner, exclusive, start: 0, end: u64::MAX, pid: 7 }
}

impl Node {
    fn without_a_kernel(self) -> Self {
        self.files.attach_cache(self.notifications.clone());
        self
    }

    /// The open file with this number.
    pub fn handle(&self, number: u64) -> Arc<Handle> {
        self.handles.lock().get(&number).expect("the handle is open").clone()
    }

    fn opened(&self, opened: hfcache_files::Opened) -> Opened {
        let handle = opened.handle.id();
        let needs_flush = opened.handle.needs_flush();
        self.handles.lock().insert(handle, opened.handle);
        Opened { handle, keep_cache: opened.keep_cache, needs_flush }
    }

    pub async fn lookup(&self, parent: InodeId, name: &str) -> Answer<Entry> {
        errno(self.files.lookup(parent, name.as_bytes()).await)
    }

    pub async fn getattr(&self, ino: InodeId) -> Answer<Attr> {
        errno(self.files.attr(ino).await).map(|e| e.attr)
    }

    pub async fn create(&self, parent: InodeId, name: &str, flags: i32) -> Answer<(Attr, u64)> {
        self.create_mode(parent, name, flags, 0o644).await.map(|(e, o)| (e.attr, o.handle))
    }

    pub async fn create_mode(
        &self,
        parent: InodeId,
        name: &str,
        flags: i32,
        mode: u32,
    ) -> Answer<(Entry, Opened)> {
        let exclusive = flags & libc::O_EXCL != 0;
        let created =
            self.files.create(USER, parent, name.as_bytes(), mode, open_mode(flags), exclusive).await;
        errno(created).map(|(entry, opened)| (entry, self.opened(opened)))
    }

    pub async fn open(&self, ino: InodeId, flags: i32) -> Answer<Opened> {
        self.open_as(USER, ino, flags).await
    }

    pub async fn open_as(&self, caller: Caller, ino: InodeId, flags: i32) -> Answer<Opened> {
        errno(self.files.open(caller, ino, open_mode(flags)).await).map(|opened| self.opened(opened))
    }

    pub async fn read(&self, ino: InodeId, handle: u64, offset: u64, size: u32) -> Answer<Vec<u8>> {
        let handle = self.handle(handle);
        assert_eq!(handle.ino(), ino);
        errno(self.files.read(&handle, offset, size).await).map(|data| data.to_vec())
    }

    pub async fn write_with(&self, handle: u64, offset: u64, data: &[u8], flags: WriteFlags) -> Answer<u32> {
        errno(self.files.write(&self.handle(handle), offset, data, flags).await).map(|()| data.len() as u32)
    }

    pub async fn write(&self, ino: InodeId, handle: u64, offset: u64, data: &[u8]) -> Answer<u32> {
        assert_eq!(self.handle(handle).ino(), ino);
        self.write_with(handle, offset, data, WriteFlags::default()).await
    }

    /// Like a write with O_APPEND.
    pub async fn append(&self, ino: InodeId, handle: u64, data: &[u8]) -> Answer<u32> {
        assert_eq!(self.handle(handle).ino(), ino);
        self.write_with(handle, 0, data, WriteFlags { append: true, ..WriteFlags::default() }).await
    }

    pub async fn write_all(&self, ino: InodeId, handle: u64, data: &[u8]) {
        for (i, part) in data.chunks(1 << 20).enumerate() {
            let done = self.write(ino, handle, (i as u64) << 20, part).await;
            assert_eq!(done, Ok(part.len() as u32));
        }
    }

    pub async fn flush(&self, ino: InodeId, handle: u64) -> Answer<()> {
        self.flush_as(ino, handle, 1).await
    }

    /// Like a close by this owner of `fcntl` locks.
    pub async fn flush_as(&self, ino: InodeId, handle: u64, lock_owner: u64) -> Answer<()> {
        assert_eq!(self.handle(handle).ino(), ino);
        errno(self.files.flush(&self.handle(handle), lock_owner).await)
    }

    pub async fn fsync(&self, ino: InodeId, handle: u64) -> Answer<()> {
        assert_eq!(self.handle(handle).ino(), ino);
        errno(self.files.fsync(&self.handle(handle)).await)
    }

    /// The last descriptor is gone, and with it a `flock`.
    pub async fn release(&self, ino: InodeId, handle: u64) -> Answer<()> {
        let handle = self.handles.lock().remove(&handle).expect("the handle is open");
        assert_eq!(handle.ino(), ino);
        errno(self.files.close(&handle, true).await)
    }

    /// Like close(2) of the last descriptor.
    pub async fn close(&self, ino: InodeId, handle: u64) -> Answer<()> {
        let flushed = self.flush(ino, handle).await;
        let _ = self.release(ino, handle).await;
        flushed
    }

    pub async fn setattr(&self, ino: InodeId, set: SetAttr) -> Answer<Attr> {
        errno(self.files.set_attr(ino, set).await).map(|e| e.attr)
    }

    pub async fn truncate(&self, ino: InodeId, size: u64) -> Answer<Attr> {
        self.setattr(ino, SetAttr { size: Some(size), ..SetAttr::default() }).await
    }

    /// `mode` as for fallocate(2).
    pub async fn fallocate(&self, ino: InodeId, handle: u64, offset: u64, len: u64, mode: i32) -> Answer<()> {
        assert_eq!(self.handle(handle).ino(), ino);
        self.fallocate_as(USER, handle, offset, len, mode).await
    }

    pub async fn fallocate_as(
        &self,
        caller: Caller,
        handle: u64,
        offset: u64,
        len: u64,
        mode: i32,
    ) -> Answer<()> {
        let keep_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
        let how = Allocate { keep_size, zero: mode & !libc::FALLOC_FL_KEEP_SIZE != 0 };
        errno(self.files.allocate(caller, &self.handle(handle), offset, len, how).await)
    }

    pub async fn make(&self, parent: InodeId, name: &str, node: NewNode, mode: u32) -> Answer<Attr> {
        errno(self.files.make(USER, parent, name.as_bytes(), node, mode).await).map(|e| e.attr)
    }

    pub async fn mkdir(&self, parent: InodeId, name: &str) -> Answer<InodeId> {
        self.make(parent, name, NewNode::Directory, 0o755).await.map(|a| a.ino)
    }

    pub async fn symlink(&self, parent: InodeId, name: &str, target: &str) -> Answer<InodeId> {
        self.make(parent, name, NewNode::Symlink(target.into()), 0o777).await.map(|a| a.ino)
    }

    pub async fn getxattr(&self, ino: InodeId, name: &str) -> Answer<Vec<u8>> {
        errno(self.files.xattr(ino, name.as_bytes()).await)
    }

    pub async fn listxattr(&self, ino: InodeId) -> Answer<Vec<Vec<u8>>> {
        errno(self.files.xattrs(USER, ino).await)
    }

    pub async fn setxattr(&self, ino: InodeId, name: &str, value: &[u8], mode: XattrMode) -> Answer<()> {
        errno(self.files.set_xattr(ino, name.as_bytes(), value, mode, false).await)
    }

    pub async fn removexattr(&self, ino: InodeId, name: &str) -> Answer<()> {
        errno(self.files.remove_xattr(ino, name.as_bytes()).await)
    }

    pub async fn readlink(&self, ino: InodeId) -> Answer<Vec<u8>> {
        errno(self.files.readlink(ino).await)
    }

    pub async fn unlink(&self, parent: InodeId, name: &str) -> Answer<()> {
        errno(self.files.unlink(Caller::default(), parent, name.as_bytes()).await)
    }

    pub async fn rmdir(&self, parent: InodeId, name: &str) -> Answer<()> {
        errno(self.files.rmdir(Caller::default(), parent, name.as_bytes()).await)
    }

    pub async fn rename(&self, from: (InodeId, &str), to: (InodeId, &str)) -> Answer<()> {
        let from = (from.0, from.1.as_bytes());
        let to = (to.0, to.1.as_bytes());
        errno(self.files.rename(USER, from, to, RenameMode::Replace).await)
    }

    /// Lists a directory in pages of `limit` entries.
    pub async fn list(&self, dir: InodeId, limit: usize, plus: bool) -> Vec<Row> {
        let mut all: Vec<Row> = Vec::new();
        loop {
            let cookie = all.last().map_or(0, |r| r.cookie);
            let page = self.files.readdir(dir, cookie, limit, plus, false).await.expect("list directory");
            if page.is_empty() {
                return all;
            }
            all.extend(page);
        }
    }

    pub async fn lock(&self, ino: InodeId, lock: Lock, wait: bool) -> Answer<()> {
        errno(self.files.locks().lock(ino, None, lock, wait).await)
    }

    pub async fn unlock(&self, ino: InodeId, lock: Lock) -> Answer<()> {
        errno(self.files.locks().unlock(ino, lock).await)
    }

    /// Writes a new file.
    pub async fn put(&self, parent: InodeId, name: &str, data: &[u8]) -> InodeId {
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC;
        let (attr, handle) = self.create(parent, name, flags).await.expect("create file");
        self.write_all(attr.ino, handle, data).await;
        self.close(attr.ino, handle).await.expect("close file");
        attr.ino
    }

    /// Reads a whole file by name.
    pub async fn get(&self, parent: InodeId, name: &str) -> Answer<Vec<u8>> {
        let attr = self.lookup(parent, name).await?.attr;
        let opened = self.open(attr.ino, libc::O_RDONLY).await?;
        let mut all = Vec::new();
        loop {
            let part = self.read(attr.ino, opened.handle, all.len() as u64, 1 << 20).await?;
            if part.is_empty() {
                break;
            }
            all.extend(part);
        }
        self.close(attr.ino, opened.handle).await?;
        Ok(all)
    }
}

/// Random bytes, the same for each seed.
pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    let rng = SeededRng::new(seed, "noise");
    let mut bytes = Vec::with_capacity(len + 8);
    while bytes.len() < len {
        bytes.extend(rng.next_u64().to_le_bytes());
    }
    bytes.truncate(len);
    bytes
}

/// Waits until a condition holds.
pub async fn until(what: &str, is_so: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < Duration::from_secs(60), "never so: {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
