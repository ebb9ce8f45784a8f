//! The files of the node, as the endpoint uses them. A call that has to wait continues on the node's threads,
//! see [`crate::threads`], and only so many at a time that the mount gets its share.

use super::memory::{CacheMemory, is_same_content};
use crate::budget::current_user;
use crate::budget::slots::Slots;
use crate::threads::{run_on, task_failed};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use hfcache_base::limits::OPERATION_TIMEOUT;
use hfcache_base::meta::{
    Attr, FillTarget, Lock, LockKind, NewLink, NewNode, Op, Payer, Presence, Quota, RenameMode, SetAttr,
    Share, Subject, Timestamp, TrashId, Trashed, Usage, XattrMode,
};
use hfcache_base::pending::PendingWork;
use hfcache_base::seam::{Clock, MetaView};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_files::{Caller, Data, Entry, Files, Handle, OpenMode, Position, Row, StoredBytes, WriteFlags};
use std::ops::Range;
use std::sync::Arc;
use tokio::runtime::Handle as Runtime;
use tokio::task::coop::consume_budget;

/// How many calls may run at a time.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) changes: usize,
    /// Reads that wait for shard holders.
    pub(super) fetches: usize,
}

/// The cluster's files as the cache uses them. [`Files`] describes the calls.
pub struct NodeFiles {
    files: Arc<Files>,
    changes: Slots,
    fetches: Slots,
    pub memory: Arc<CacheMemory>,
}

/// Closed when the last call has ended, which also releases its lock.
pub struct OpenHandle {
    files: Arc<Files>,
    handle: Arc<Handle>,
}

impl OpenHandle {
    pub fn ino(&self) -> InodeId {
        self.handle.ino()
    }
}

impl Drop for OpenHandle {
    fn drop(&mut self) {
        let files = Arc::clone(&self.files);
        let handle = Arc::clone(&self.handle);
        self.files.runtime().spawn(async move {
            if let Err(error) = files.close(&handle, true).await {
                tracing::debug!(ino = %handle.ino(), error = %error, "close file");
            }
        });
    }
}

impl NodeFiles {
    pub(super) fn new(files: &Files, limits: Limits, memory: Arc<CacheMemory>) -> Arc<Self> {
        let [changes, fetches] = [limits.changes, limits.fetches].map(Slots::new);
        Arc::new(Self { files: files.uncached(), changes, fetches, memory })
    }

    /// The files without limits, for work that runs on the node's own threads.
    pub const fn unlimited(&self) -> &Arc<Files> {
        &self.files
    }

    pub fn pending(&self) -> &PendingWork {
        self.files.pending()
    }

    pub fn clock(&self) -> &Arc<dyn Clock> {
        self.files.clock()
    }

    /// The node's runtime.
    pub fn runtime(&self) -> &Runtime {
        self.files.runtime()
    }

    /// Most calls need not wait, and finish on this thread. Tasks and timers that they create belong to the
    /// node.
    fn begin<T>(&self, call: &mut BoxFuture<'static, T>) -> Option<T> {
        let _node = self.runtime().enter();
        call.now_or_never()
    }

    /// Makes a call that ends if the caller gives up.
    async fn call<T: Send + 'static, F>(&self, call: impl FnOnce(Arc<Files>) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        // Otherwise a loop of calls that need not wait would never yield.
        consume_budget().await;
        let mut call = call(Arc::clone(&self.files)).boxed();
        match self.begin(&mut call) {
            Some(done) => done,
            None => run_on(self.runtime(), call).await,
        }
    }

    /// Makes a call that cannot be taken back once it has begun. It keeps its place until it ends, even if
    /// the caller gives up.
    async fn limited<T: Send + 'static, F>(
        &self,
        places: &Slots,
        call: impl FnOnce(Arc<Files>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let place = places.acquire(current_user()).await;
        let mut call = call(Arc::clone(&self.files)).inspect(|_| drop(place)).boxed();
        match self.begin(&mut call) {
            Some(done) => done,
            None => self.runtime().spawn(call).await.map_err(task_failed)?,
        }
    }

    pub async fn attr(&self, ino: InodeId) -> Result<Entry> {
        self.call(async move |files| files.attr(ino).await).await
    }

    pub async fn lookup(&self, dir: InodeId, name: &[u8]) -> Result<Entry> {
        let name = name.to_vec();
        self.call(async move |files| files.lookup(dir, &name).await).await
    }

    pub async fn readlink(&self, ino: InodeId) -> Result<Vec<u8>> {
        self.call(async move |files| files.readlink(ino).await).await
    }

    /// Lists a directory, with attributes.
    pub async fn readdir(&self, dir: InodeId, cookie: u64, limit: usize) -> Result<Vec<Row>> {
        self.call(async move |files| files.readdir(dir, cookie, limit, true, false).await).await
    }

    /// Names with `--` that begin with `prefix` in any letter case, and follow the name `after`.
    pub async fn names_like(
        &self,
        dir: InodeId,
        prefix: &str,
        after: Option<Vec<u8>>,
        limit: usize,
    ) -> Result<Vec<Vec<u8>>> {
        let prefix = prefix.to_owned();
        let read = async move |files: Arc<Files>| {
            // Waits until this node knows what others have changed in the directory.
            files.readdir(dir, 0, 1, false, true).await?;
            files
                .meta()
                .read_known(|view| view.names_like(dir, prefix.as_bytes(), after.as_deref(), limit))
                .await
        };
        self.call(read).await
    }

    pub async fn xattr(&self, ino: InodeId, name: &[u8]) -> Result<Option<Vec<u8>>> {
        let name = name.to_vec();
        match self.call(async move |files| files.xattr(ino, &name).await).await {
            Err(e) if e.kind() == Kind::NoData => Ok(None),
            value => value.map(Some),
        }
    }

    /// Whether this node has no majority, so that it can only serve what is there.
    pub fn is_in_outage(&self) -> bool {
        self.files.is_in_outage()
    }

    /// Makes a change that a reader can do without. Gives up when an outage begins, long before its timeout.
    pub async fn unless_outage<T>(&self, change: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.files.outage() => None,
            done = change => Some(done),
        }
    }

    /// Takes none of the places for changes, because it may wait for the trash of one user.
    pub async fn set_payer(&self, ino: InodeId, payer: Payer) -> Result<()> {
        self.call(async move |files| files.set_payer(ino, payer).await).await
    }

    pub async fn quota(&self, of: Subject) -> Result<Quota> {
        self.call(async move |files| files.quotas().quota(of).await).await
    }

    pub async fn left_by_quotas(&self, dir: InodeId) -> Result<u64> {
        self.call(async move |files| files.quotas().left_by_quotas(dir).await).await
    }

    pub(crate) async fn exceeded_quota(&self, payer: Payer, growth: Usage) -> Result<Option<Quota>> {
        self.call(async move |files| files.quotas().exceeded_quota(payer, growth).await).await
    }

    pub async fn purge(&self, ino: InodeId) -> Result<()> {
        self.limited(&self.changes, async move |files| files.purge(ino).await).await
    }

    /// Frees the space of a working file that has just lost its last name. It is emptied, because it would
    /// count for its owner for some more seconds, even outside the trash.
    pub async fn discard(&self, ino: InodeId) -> Result<()> {
        let _gone = self.purge(ino).await;
        self.set_attr(ino, SetAttr { size: Some(0), ..SetAttr::default() }).await.map(drop)
    }

    /// Whether programs on this node have changed a file, and other nodes cannot see that yet.
    pub fn is_dirty(&self, ino: InodeId) -> bool {
        self.files.in_use(ino).1
    }

    /// Fails if a file does not have the content any more that it had with these attributes. One that was
    /// removed stays the same. Returns the attributes to compare with next time.
    pub async fn require_unchanged(&self, file: &Attr) -> Result<Attr> {
        let is_dirty = self.is_dirty(file.ino);
        let now = match self.attr(file.ino).await {
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => file.clone(),
            now => now?.attr,
        };
        if is_dirty || !is_same_content(&now, file) {
            return Err(Error::new(Kind::Changed, "the file changed while it was read"));
        }
        Ok(now)
    }

    /// The names of all attributes.
    pub async fn xattrs(&self, ino: InodeId) -> Result<Vec<Vec<u8>>> {
        self.call(async move |files| files.xattrs(Caller::default(), ino).await).await
    }

    /// How many bytes can still be written to a directory.
    pub async fn available(&self, dir: InodeId) -> Result<u64> {
        Ok(self.call(async move |files| files.statfs(dir).await).await?.available)
    }

    pub async fn fsync_names(&self, dir: InodeId) -> Result<()> {
        self.call(async move |files| files.fsync_names(dir).await).await
    }

    pub async fn set_xattr(&self, ino: InodeId, name: &[u8], value: &[u8]) -> Result<()> {
        self.set_xattr_if(ino, name, value, XattrMode::Any).await
    }

    pub(crate) async fn set_xattr_if(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
    ) -> Result<()> {
        let name = name.to_vec();
        let value = value.to_vec();
        let set = async move |files: Arc<Files>| files.set_xattr(ino, &name, &value, mode, false).await;
        self.limited(&self.changes, set).await
    }

    /// Does nothing if there is no such attribute.
    pub async fn remove_xattr(&self, ino: InodeId, name: &[u8]) -> Result<()> {
        let name = name.to_vec();
        match self.limited(&self.changes, async move |files| files.remove_xattr(ino, &name).await).await {
            Err(e) if e.kind() == Kind::NoData => Ok(()),
            removed => removed,
        }
    }

    /// Who pays for a file; `None` if it counts for its owner.
    pub async fn payer(&self, ino: InodeId) -> Result<Option<Payer>> {
        let read = async move |files: Arc<Files>| {
            files.meta().read_known(|view| view.xattr(ino, Payer::XATTR)).await
        };
        Ok(self.call(read).await?.and_then(|bytes| Payer::parse(&bytes)))
    }

    /// Reads the metadata. Without a majority, that is the last state that this node knows.
    pub async fn view<T: Send + 'static>(
        &self,
        read: impl Fn(&dyn MetaView) -> Result<T> + Send + Sync + 'static,
    ) -> Result<T> {
        consume_budget().await;
        let now = {
            let _node = self.runtime().enter();
            self.files.meta().read_now(|view, _| read(view))
        };
        if let Some(found) = now {
            return found;
        }
        let wait = async move |files: Arc<Files>| {
            tokio::select! {
                biased;
                () = files.outage() => files.meta().read_known(&read).await,
                found = files.meta().read(OPERATION_TIMEOUT, &read) => found,
            }
        };
        self.call(wait).await
    }

    /// Reads what this node knows, however old. `None` if it is a light member that lacks some of that.
    pub(crate) fn stale_view<T>(&self, read: impl FnOnce(&dyn MetaView) -> Result<T>) -> Option<Result<T>> {
        let _node = self.runtime().enter();
        let view = self.files.meta().read_stale();
        let found = read(view.as_ref());
        (!view.is_incomplete()).then_some(found)
    }

    /// Waits until the log has what nodes have decided by themselves.
    pub async fn catch_up(&self) -> Result<()> {
        self.call(async |files| files.meta().catch_up(OPERATION_TIMEOUT).await).await
    }

    /// See `trash_below` of [`hfcache_base::seam::Meta`]. It waits until all deletions are in the log.
    pub(crate) async fn trash_below(&self, path: Vec<u8>, most: usize) -> Result<Vec<Trashed>> {
        self.catch_up().await?;
        self.call(async move |files| files.meta().trash_below(&path, most).await).await
    }

    /// The path of a directory from the root of the tree, as the trash has it.
    pub async fn path(&self, dir: InodeId) -> Result<Vec<u8>> {
        self.call(async move |files| files.meta().read_known(|view| view.path(dir)).await).await
    }

    pub async fn has_trash(&self) -> Result<bool> {
        Ok(self.call(async |files| files.meta().read_known(|view| view.trash_retention()).await).await? > 0)
    }

    pub async fn empty_trash(&self, ids: Vec<TrashId>) -> Result<()> {
        self.limited(&self.changes, async move |files| files.meta().empty_trash(ids).await).await
    }

    /// Gives an entry of the trash a name again.
    pub async fn restore(&self, id: TrashId, parent: InodeId, name: &[u8]) -> Result<()> {
        let op = Op::Restore { id, parent, name: name.to_vec() };
        self.limited(&self.changes, async move |files| files.meta().commit(op).await.map(drop)).await
    }

    pub async fn set_attr(&self, ino: InodeId, set: SetAttr) -> Result<Entry> {
        self.limited(&self.changes, async move |files| files.set_attr(ino, set).await).await
    }

    pub async fn set_share(&self, dir: InodeId, share: Option<Share>) -> Result<()> {
        self.limited(&self.changes, async move |files| files.set_share(dir, share).await).await
    }

    pub async fn make(
        &self,
        caller: Caller,
        dir: InodeId,
        name: &[u8],
        node: NewNode,
        mode: u32,
    ) -> Result<Entry> {
        let name = name.to_vec();
        self.limited(&self.changes, async move |files| files.make(caller, dir, &name, node, mode).await).await
    }

    pub async fn link(&self, caller: Caller, ino: InodeId, dir: InodeId, name: &[u8]) -> Result<()> {
        let name = name.to_vec();
        self.limited(&self.changes, async move |files| files.link(caller, ino, dir, &name).await.map(drop))
            .await
    }

    pub async fn unlink(&self, caller: Caller, dir: InodeId, name: &[u8]) -> Result<()> {
        let name = name.to_vec();
        self.limited(&self.changes, async move |files| files.unlink(caller, dir, &name).await).await
    }

    pub(crate) async fn rmdir(&self, caller: Caller, dir: InodeId, name: &[u8]) -> Result<()> {
        let name = name.to_vec();
        self.limited(&self.changes, async move |files| files.rmdir(caller, dir, &name).await).await
    }

    pub async fn rename(
        &self,
        caller: Caller,
        from: (InodeId, &[u8]),
        to: (InodeId, &[u8]),
        mode: RenameMode,
    ) -> Result<()> {
        let [from, to] = [from, to].map(|(dir, name)| (dir, name.to_vec()));
        let rename =
            async move |files: Arc<Files>| files.rename(caller, (from.0, &from.1), (to.0, &to.1), mode).await;
        self.limited(&self.changes, rename).await
    }

    /// Opens a file for reading.
    pub async fn open(&self, caller: Caller, ino: InodeId) -> Result<Arc<OpenHandle>> {
        self.open_with(caller, ino, OpenMode::default()).await
    }

    pub(super) async fn open_with(
        &self,
        caller: Caller,
        ino: InodeId,
        mode: OpenMode,
    ) -> Result<Arc<OpenHandle>> {
        let open = async move |files: Arc<Files>| {
            let handle = files.open(caller, ino, mode).await?.handle;
            Ok(Arc::new(OpenHandle { files, handle }))
        };
        self.call(open).await
    }

    /// Opens a file for writing.
    pub async fn create(
        &self,
        caller: Caller,
        dir: InodeId,
        name: &[u8],
        permissions: u32,
        exclusive: bool,
    ) -> Result<(Attr, Arc<OpenHandle>)> {
        let name = name.to_vec();
        let mode = OpenMode { write: true, ..OpenMode::default() };
        let create = async move |files: Arc<Files>| {
            let (entry, opened) = files.create(caller, dir, &name, permissions, mode, exclusive).await?;
            Ok((entry.attr, Arc::new(OpenHandle { files, handle: opened.handle })))
        };
        self.limited(&self.changes, create).await
    }

    pub fn is_local(&self, file: &OpenHandle, range: Range<u64>) -> bool {
        self.files.is_local(&file.handle, range)
    }

    pub async fn read(&self, file: &Arc<OpenHandle>, offset: u64, size: u32) -> Result<Data> {
        let is_local = self.is_local(file, offset..offset.saturating_add(size.into()));
        let file = Arc::clone(file);
        let read = async move |files: Arc<Files>| files.read(&file.handle, offset, size).await;
        if is_local { self.call(read).await } else { self.limited(&self.fetches, read).await }
    }

    pub(crate) async fn read_stored(
        &self,
        file: &Arc<OpenHandle>,
        offset: u64,
        size: u32,
    ) -> Result<StoredBytes> {
        let file = Arc::clone(file);
        self.limited(&self.fetches, async move |files| files.read_stored(&file.handle, offset, size).await)
            .await
    }

    pub(crate) async fn drop_pages(&self, file: &Arc<OpenHandle>) -> Result<()> {
        let file = Arc::clone(file);
        self.call(async move |files| files.drop_pages(&file.handle).map(Ok).await).await
    }

    /// Writes the next bytes of a draft.
    pub async fn write(&self, file: &Arc<OpenHandle>, offset: u64, data: Bytes) -> Result<()> {
        let file = Arc::clone(file);
        let flags = WriteFlags { is_draft: true, ..WriteFlags::default() };
        self.limited(&self.changes, async move |files| files.write(&file.handle, offset, &data, flags).await)
            .await
    }

    pub(crate) async fn fsync(&self, file: &Arc<OpenHandle>) -> Result<()> {
        let file = Arc::clone(file);
        self.limited(&self.changes, async move |files| files.fsync(&file.handle).await).await
    }

    pub async fn save_chunks(&self, file: &Arc<OpenHandle>) -> Result<()> {
        let file = Arc::clone(file);
        self.limited(&self.changes, async move |files| files.save_chunks(&file.handle).await).await
    }

    pub async fn follow(&self, ino: InodeId, heir: InodeId, len: u64) -> Result<()> {
        self.call(async move |files| files.follow(ino, heir, len).await).await
    }

    pub async fn set_presence(&self, inodes: Vec<InodeId>, presence: Presence) -> Result<()> {
        self.limited(&self.changes, async move |files| files.set_presence(&inodes, presence).await).await
    }

    pub(crate) async fn drop_unchanged(&self, seen: Vec<(InodeId, Timestamp)>) -> Result<()> {
        self.limited(&self.changes, async move |files| files.drop_unchanged(&seen).await).await
    }

    pub(crate) async fn move_content(&self, from: &Arc<OpenHandle>, to: InodeId) -> Result<()> {
        let from = Arc::clone(from);
        self.limited(&self.changes, async move |files| files.move_content(&from.handle, to).await).await
    }

    /// Stores the files in the order of their inodes, by which readers find those that share a cell.
    pub(crate) async fn fill_batch(
        &self,
        mut batch: Vec<(FillTarget, Bytes)>,
        payer: Option<Payer>,
    ) -> Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        batch.sort_by_key(|(target, _)| if let FillTarget::Dropped(ino) = target { ino.0 } else { u64::MAX });
        self.limited(&self.changes, async move |files| files.fill_batch(batch, payer).await).await
    }

    pub(crate) async fn make_links(&self, links: Vec<NewLink>) -> Result<()> {
        self.limited(&self.changes, async move |files| files.make_links(&links).await).await
    }

    pub async fn keep_small(&self, inodes: Vec<InodeId>) -> Result<()> {
        self.call(async move |files| files.keep_small(&inodes).await).await
    }

    pub async fn fill(&self, ino: InodeId) -> Result<()> {
        self.call(async move |files| files.fill(ino).await).await
    }

    pub async fn expect_reader(&self, ino: InodeId) -> Result<()> {
        self.call(async move |files| files.expect_reader(ino).await).await
    }

    pub async fn directory_path(&self, ino: InodeId) -> Result<Vec<u8>> {
        self.call(async move |files| files.directory_path(ino).await).await
    }

    pub async fn copy(
        &self,
        from: &Arc<OpenHandle>,
        range: Range<u64>,
        to: &Arc<OpenHandle>,
        offset: u64,
    ) -> Result<u64> {
        let from = Arc::clone(from);
        let to = Arc::clone(to);
        let copy = async move |files: Arc<Files>| {
            let source = Position { handle: &from.handle, offset: range.start };
            let target = Position { handle: &to.handle, offset };
            files.copy(Caller::default(), source, target, range.end - range.start).await
        };
        self.limited(&self.changes, copy).await
    }

    /// Takes an exclusive `flock`.
    pub async fn lock(&self, file: &Arc<OpenHandle>, wait: bool) -> Result<()> {
        let lock = flock(file.handle.id());
        let file = Arc::clone(file);
        self.call(async move |files| files.locks().lock(file.ino(), Some(&file.handle), lock, wait).await)
            .await
    }

    pub async fn is_locked(&self, ino: InodeId) -> Result<bool> {
        // No handle has this number.
        self.call(async move |files| Ok(files.locks().conflicting_lock(ino, flock(0)).await?.is_some())).await
    }
}

fn flock(owner: u64) -> Lock {
    Lock { kind: LockKind::Flock, owner, exclusive: true, start: 0, end: u64::MAX, pid: std::process::id() }
}
