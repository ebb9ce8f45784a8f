//! Opening and closing files, with close-to-open consistency: an open sees everything closed before it, on
//! any node.

pub(crate) mod resume;
pub(crate) mod table;
pub(crate) mod unlinked;

use crate::cache::Entry;
use crate::committed::Committed;
use crate::env::Lease;
use crate::file::{Load, NextOpen, OpenFile, Use};
use crate::handle::{Handle, OpenMode};
use crate::locks::owners::OF_LAST_PROCESS;
use crate::{Caller, Files, FrontCache};
use hfcache_base::meta::{Attr, FileKind, Lock, LockKind, NewNode, Op, Presence, Reply, SetAttr, SetTime};
use hfcache_base::seam::MetaView;
use hfcache_base::{Error, InodeId, Kind, Result};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The kernel reports closed files a moment later. So wait before telling a program that a file is in use …
const CLOSING: Duration = Duration::from_millis(200);
/// … and before using its page cache instead of a local copy.
const CLOSING_READER: Duration = Duration::from_millis(5);
/// How long a file stays open for a loader that is expected, so that it finds what was fetched.
const READER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct Opened {
    pub handle: Arc<Handle>,
    /// Pages that a front end has cached since an earlier open are still valid.
    pub keep_cache: bool,
}

/// The inode to open, as read from a view.
struct Found {
    committed: Arc<Committed>,
    unlinked: bool,
    /// [`crate::env::Env::seen`] from before the view was taken.
    seen: u64,
}

impl Files {
    pub async fn open(self: &Arc<Self>, caller: Caller, ino: InodeId, mode: OpenMode) -> Result<Opened> {
        if let Some(opened) = self.opened_before(caller.request) {
            return Ok(opened);
        }
        if mode.write || mode.truncate {
            self.env.writable()?;
        }
        let (file, kernel) = self.open_file(caller, ino, mode).await?;
        Ok(self.opened(caller, file, mode, kernel))
    }

    async fn open_file(
        self: &Arc<Self>,
        caller: Caller,
        ino: InodeId,
        mode: OpenMode,
    ) -> Result<(Arc<OpenFile>, Option<Use>)> {
        let mut opening = self.begin_open(ino, mode).await?;
        opening.prepare_copy(mode).await?;
        if self.for_cache {
            if mode.is_use() {
                self.table.record_opened(ino);
            }
            opening.kernel = Some(opening.used(mode).await?);
        }
        opening.prepare(caller, mode).await?;
        opening.finish()
    }

    /// Opens a file that the kernel has open already.
    pub(crate) async fn reopen_file(self: &Arc<Self>, caller: Caller, ino: InodeId) -> Result<Arc<OpenFile>> {
        let opening = self.begin_open(ino, OpenMode::default()).await?;
        opening.prepare(caller, OpenMode::default()).await?;
        opening.finish().map(|(file, _)| file)
    }

    /// Brings a whole file into the local copy, behind what readers wait for. [`Kind::NoSpace`] without
    /// space.
    pub async fn fill(self: &Arc<Self>, ino: InodeId) -> Result<()> {
        // It counts as open, so that readers find the cells that are on their way.
        let opening = self.begin_open(ino, OpenMode::default()).await?;
        let committed = opening.file.as_ref().ok_or(Kind::Internal)?.committed();
        committed.fill(&self.env, 0..committed.size()).await
    }

    /// Fetches the beginning of a file that a loader is about to read, also on a node without a disk.
    pub async fn expect_reader(self: &Arc<Self>, ino: InodeId) -> Result<()> {
        let opening = self.begin_open(ino, OpenMode::default()).await?;
        opening.file.as_ref().ok_or(Kind::Internal)?.expect_reader();
        self.env.clock.sleep(READER_TIMEOUT).await;
        Ok(())
    }

    /// Registers an open by a handle that has failed. Its inode may not exist.
    pub(crate) fn attach_unread(&self, ino: InodeId) -> Result<Arc<OpenFile>> {
        let committed = Arc::new(Committed::unread(ino));
        let unlinked = !self.unlinked.has_name(ino);
        let file = self.attach(Found { committed, unlinked, seen: self.env.seen() }, OpenMode::default())?;
        file.mark_stale();
        Ok(file)
    }

    async fn begin_open(self: &Arc<Self>, ino: InodeId, mode: OpenMode) -> Result<Opening<'_>> {
        let find = |view: &dyn MetaView, lease| self.find(view, ino, mode, lease);
        let writes = mode.write || mode.truncate;
        let found =
            if writes { self.env.view(find).await? } else { self.view_for_load(ino, None, find).await? };
        Ok(Opening { files: self, file: Some(self.attach(found, mode)?), kernel: None })
    }

    /// The content as of this view.
    fn find(&self, view: &dyn MetaView, ino: InodeId, mode: OpenMode, lease: Lease) -> Result<Found> {
        let attr = view.attr(ino)?;
        match attr.kind {
            FileKind::File => {}
            FileKind::Directory => return Err(Kind::IsDirectory.into()),
            _ => return Err(Kind::Invalid.into()),
        }
        // The node itself may still find a lost file in its local copy, or on a disk that has come back.
        if attr.presence() == Presence::Dropped || self.for_cache && attr.is_absent() {
            return Err(Kind::NoData.into());
        }
        let unlinked = attr.nlink == 0;
        let known = self.table.file(ino).map(|file| file.committed());
        let committed = match known {
            Some(committed) if committed.version() == attr.data_version => committed,
            _ => {
                let (attr, content) = view.content(ino)?;
                Arc::new(if mode.is_use() {
                    Committed::new(attr, content)
                } else {
                    Committed::for_backup(&self.env, attr, content)
                })
            }
        };
        Ok(Found { committed, unlinked, seen: lease.seen })
    }

    /// Registers an open of an inode.
    fn attach(&self, found: Found, mode: OpenMode) -> Result<Arc<OpenFile>> {
        let Found { committed, unlinked, seen } = found;
        let file = self.table.open(&self.env, committed)?;
        if mode.is_use() {
            file.mark_in_use();
        }
        if unlinked {
            file.link.unlinked();
        }
        if self.env.seen() != seen {
            // Changes from before the file was in the table may have been missed.
            file.mark_stale();
        }
        if file.is_stale() && !self.unlinked.has_name(file.ino) {
            file.link.unlinked();
        }
        Ok(file)
    }

    fn opened(&self, caller: Caller, file: Arc<OpenFile>, mode: OpenMode, kernel: Option<Use>) -> Opened {
        let has_copy = kernel.as_ref().is_some_and(|kernel| kernel.copy.is_some());
        if has_copy && mode.is_use() {
            self.report_load(Load::OpenedCopy(file.ino));
        }
        // Records which version the pages have from now on.
        let keep_cache = self.for_cache
            && !has_copy
            && !mode.twin
            && self.env.pages.opened(file.ino, file.committed().version());
        if (keep_cache || has_copy) && !mode.write && !mode.no_atime {
            self.atimes.may_be_read(file.ino);
        }
        if self.for_cache && !has_copy && self.next_open(&file) != NextOpen::Same {
            self.cache.expire_names_of(file.ino);
        }
        Opened { handle: self.handle(caller, file, mode, kernel), keep_cache }
    }

    /// Creates the handle for an attached file.
    fn handle(
        &self,
        caller: Caller,
        file: Arc<OpenFile>,
        mode: OpenMode,
        kernel: Option<Use>,
    ) -> Arc<Handle> {
        // Other kernels cannot map a file that bypasses their cache.
        let may_bypass = |front: &dyn FrontCache| mode.write_only || front.is_coherent_with_direct_writes();
        let handle = Arc::new(Handle {
            id: self.table.next_handle(),
            uid: caller.uid,
            write: mode.write,
            is_draft: mode.draft,
            bypasses_cache: mode.append && self.cache.front().is_some_and(may_bypass),
            needs_flush: mode.write || file.lock_owners.any_lock_taken(),
            failure: None,
            read_noted: AtomicBool::new(mode.no_atime),
            locked: AtomicBool::new(false),
            traffic: OnceLock::new(),
            kernel,
            file,
        });
        self.handles.record_handle(&handle, mode.no_atime, caller.request);
        handle
    }

    /// Creates and opens a file. Unless `exclusive`, an existing one is opened instead. The umask is not
    /// applied to `permissions` yet.
    pub async fn create(
        self: &Arc<Self>,
        caller: Caller,
        parent: InodeId,
        name: &[u8],
        permissions: u32,
        mode: OpenMode,
        exclusive: bool,
    ) -> Result<(Entry, Opened)> {
        if let Some(opened) = self.opened_before(caller.request) {
            return Ok((self.attr(opened.handle.ino()).await?, opened));
        }
        let Caller { uid, gid, umask, request } = caller;
        let name = name.to_vec();
        let op =
            Op::Create { parent, name, node: NewNode::File, mode: permissions, umask, uid, gid, exclusive };
        let (attr, created) = entry_of(self.change_names(request, op).await?)?;
        let opened = if created {
            if self.for_cache {
                self.table.record_created(parent, attr.ino);
            }
            self.open_new(caller, &attr, OpenMode { draft: exclusive && mode.no_atime && uid == 0, ..mode })?
        } else if attr.kind == FileKind::File {
            self.open(caller, attr.ino, mode).await?
        } else {
            // Someone else created it since the front end's look-up: make it look again.
            return Err(Kind::Stale.into());
        };
        Ok((self.entry_after(attr), opened))
    }

    /// Creates and opens a file without a name. If `anonymous`, it can never get one.
    pub async fn create_anonymous(
        self: &Arc<Self>,
        caller: Caller,
        parent: InodeId,
        permissions: u32,
        mode: OpenMode,
        anonymous: bool,
    ) -> Result<(Entry, Opened)> {
        if let Some(opened) = self.opened_before(caller.request) {
            return Ok((self.attr(opened.handle.ino()).await?, opened));
        }
        let Caller { uid, gid, umask, .. } = caller;
        let op = Op::CreateNameless { parent, mode: permissions, umask, uid, gid, nameless: anonymous };
        let (attr, _) = entry_of(self.env.commit(op).await?)?;
        let opened = self.open_new(caller, &attr, mode)?;
        // Creating the inode has already recorded this node's hold.
        opened.handle.file.link.hold();
        Ok((self.entry_after(attr), opened))
    }

    fn open_new(self: &Arc<Self>, caller: Caller, attr: &Attr, mode: OpenMode) -> Result<Opened> {
        let committed = Arc::new(Committed::new(attr.clone(), Default::default()));
        let file =
            self.attach(Found { committed, unlinked: attr.nlink == 0, seen: self.env.seen() }, mode)?;
        // Changes from before the file was in the table were missed.
        match self.env.meta.read_stale().attr(attr.ino) {
            Ok(now) if now.nlink == 0 && attr.nlink > 0 => self.unlinked.last_name_removed(attr.ino),
            Ok(now) if now.data_version != attr.data_version => file.mark_stale(),
            Ok(_) => {}
            Err(e) if e.kind() == Kind::Uncached => file.mark_stale(),
            Err(_) => self.unlinked.last_name_removed(attr.ino),
        }
        let kernel =
            if self.for_cache { Some(file.used(&self.cache.front, false, true, false)?) } else { None };
        Ok(self.opened(caller, file, mode, kernel))
    }

    /// Saves a file when a descriptor is closed; only needed if [`Handle::needs_flush`]. Returns once
    /// everything written to the file is durable. Releases the process's `fcntl` locks.
    pub async fn flush(&self, handle: &Handle, lock_owner: u64) -> Result<()> {
        let file = &handle.file;
        let locked = self.env.meta.locks().lock_held(file.ino, LockKind::Posix, lock_owner);
        file.lock_owners.flushed(lock_owner);
        // An unlinked file is only read through handles on this node, which use the staging file.
        let saved = if file.is_dirty() && !file.link.is_unlinked() {
            file.save().await
        } else {
            file.take_error().map_or(Ok(()), |kind| Err(kind.into()))
        };
        if locked {
            self.drop_locks(file.ino, whole(LockKind::Posix, lock_owner)).await;
        }
        self.handles.report_failure(handle).and(saved)?;
        let meta = &self.env.meta;
        if handle.write && meta.read_local().is_none() && meta.status().session.is_none() {
            // Without a session, what an earlier flush has left to this node may be lost already.
            meta.recorded().await?;
        }
        Ok(())
    }

    /// Makes everything written to the file durable, with its name.
    pub async fn fsync(&self, handle: &Handle) -> Result<()> {
        self.handles.report_failure(handle)?;
        if handle.file.is_dirty() {
            handle.file.save().await?;
        } else if let Some(kind) = handle.file.take_error() {
            return Err(kind.into());
        }
        self.fsync_names(handle.ino()).await
    }

    /// Commits the complete chunks behind a sequential writer, which need not pause meanwhile.
    pub async fn save_chunks(&self, handle: &Handle) -> Result<()> {
        self.handles.report_failure(handle)?;
        handle.file.save_windows().await?;
        self.fsync_names(handle.ino()).await?;
        handle.file.release_stage().await;
        Ok(())
    }

    /// Makes all changes of names and attributes by this node durable. Fails once if changes of `ino`, or in
    /// that directory, were lost.
    pub async fn fsync_names(&self, ino: InodeId) -> Result<()> {
        self.env.meta.recorded().await?;
        self.report_loss(ino)
    }

    /// Closes a handle, once, when its last descriptor is closed. Releases the handle's `flock`, if
    /// `flocked`.
    pub async fn close(self: &Arc<Self>, handle: &Handle, flocked: bool) -> Result<()> {
        let ino = handle.file.ino;
        let file = &handle.file;
        let closing = Closing { files: self, file };
        if let Some(kernel) = &handle.kernel {
            kernel.end();
        }
        let mut locks = file.lock_owners.released(handle.id);
        if self.table.opens(ino) == 1 {
            locks.extend(file.lock_owners.released(OF_LAST_PROCESS));
        }
        let flocked = flocked && self.env.meta.locks().lock_held(ino, LockKind::Flock, handle.id);
        let saved = if file.is_dirty() && !file.link.is_unlinked() { file.save().await } else { Ok(()) };
        if flocked {
            self.drop_locks(ino, whole(LockKind::Flock, handle.id)).await;
        }
        for lock in locks {
            if self.env.meta.locks().lock_held(ino, lock.kind, lock.owner) {
                self.drop_locks(ino, lock).await;
            }
        }
        file.lock_owners.given_up(handle.id);
        if let Err(e) = &saved
            && self.table.opens(ino) > 1
        {
            // Other handles are still open and will report it.
            file.report_later(e.kind());
        }
        // Meanwhile, a new open finds the cells that are on their way to the disk.
        file.committed().written().await;
        if self.table.opens(ino) == 1 {
            file.make_local_copy();
        }
        let used_pages = handle.kernel.as_ref().is_some_and(|kernel| kernel.copy.is_none()) && !handle.write;
        if used_pages && self.cache.front().is_some_and(FrontCache::can_share) && file.has_outgrown_pages() {
            self.pages_are_old(ino);
            self.page_in_soon(&file.committed());
        }
        self.handles.forget_handle(handle);
        drop(closing);
        saved
    }

    /// Cleans up after an open; with the last one the file goes, too.
    fn detach(self: &Arc<Self>, file: &OpenFile) {
        if !self.table.close(file.ino) {
            return;
        }
        let lost = file.abandon();
        if lost > 0 && !file.link.is_unlinked() {
            tracing::error!(ino = %file.ino, bytes = lost, "written bytes were not saved and are lost");
            self.env.pages.mark_stale(file.ino);
        }
        if file.link.release_hold() {
            self.unlinked.release(file.ino);
        }
    }

    async fn drop_locks(&self, ino: InodeId, range: Lock) {
        if let Err(e) = self.locks().release_lock(ino, range).await {
            tracing::warn!(ino = %ino, error = %e, "drop locks of a closed file");
        }
    }
}

fn entry_of(reply: Reply) -> Result<(Attr, bool)> {
    match reply {
        Reply::Entry { attr, created } => Ok((attr, created)),
        _ => Err(Error::new(Kind::Internal, "create returned no entry")),
    }
}

/// All locks of an owner.
const fn whole(kind: LockKind, owner: u64) -> Lock {
    Lock { kind, owner, exclusive: false, start: 0, end: u64::MAX, pid: 0 }
}

/// A file that is registered as open, but has no handle yet. Undone if dropped.
struct Opening<'a> {
    files: &'a Arc<Files>,
    file: Option<Arc<OpenFile>>,
    kernel: Option<Use>,
}

impl Opening<'_> {
    /// Makes sure that the new handle gets no bytes that the disk has changed in the local copy.
    async fn prepare_copy(&self, mode: OpenMode) -> Result<()> {
        let Some(file) = &self.file else { return Err(Kind::Internal.into()) };
        if self.files.for_cache && self.files.shares_copies() && !mode.write {
            return file.prepare_passthrough(mode.twin, mode.direct).await;
        }
        file.committed().distrust_uncached(&self.files.env).await;
        Ok(())
    }

    /// Decides how the kernel uses the new handle.
    async fn used(&self, mode: OpenMode) -> Result<Use> {
        let Some(file) = &self.file else { return Err(Kind::Internal.into()) };
        let clock = &self.files.env.clock;
        let front = &self.files.cache.front;
        let can_share = front.get().is_some_and(|front| front.can_share());
        let began = clock.now();
        loop {
            let waited = clock.now().since(began);
            let waits = can_share && waited < CLOSING_READER;
            match file.used(front, mode.twin, mode.write || mode.truncate, waits) {
                Err(e) if e.kind() == Kind::InUse && waited < CLOSING => {
                    clock.sleep(CLOSING_READER / 5).await;
                }
                used => return used,
            }
        }
    }

    async fn prepare(&self, caller: Caller, mode: OpenMode) -> Result<()> {
        let Some(file) = &self.file else { return Err(Kind::Internal.into()) };
        if file.link.hold() {
            self.files.env.meta.commit(Op::Hold { ino: file.ino, hold: true }).await?;
            if self.files.unlinked.has_name(file.ino) {
                // Restored from the trash before the file was in the table.
                self.files.unlinked.named(file);
            }
        }
        if mode.truncate {
            let kill_suid = !caller.keeps_set_id();
            let mtime = Some(SetTime::Now);
            let set = SetAttr { size: Some(0), mtime, kill_suid, ..SetAttr::default() };
            file.set_attr(set).await?;
            // Nothing that it has lost matters any more.
            self.files.handles.take_loss(file.ino)?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(Arc<OpenFile>, Option<Use>)> {
        let file = self.file.take().ok_or_else(|| Error::from(Kind::Internal))?;
        Ok((file, self.kernel.take()))
    }
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        if let Some(kernel) = self.kernel.take() {
            kernel.end();
        }
        if let Some(file) = self.file.take() {
            self.files.detach(&file);
        }
    }
}

/// Closes the file however [`Files::close`] ends.
struct Closing<'a> {
    files: &'a Arc<Files>,
    file: &'a Arc<OpenFile>,
}

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.files.detach(self.file);
    }
}
