//! The namespace as seen by the mount and the chunk store.

use crate::limits::{CALL_TIMEOUT, INLINE_MAX};
use crate::meta::{
    Applied, Attr, ChunkRef, Content, DirEntry, DirName, Lock, LockHolder, LockKind, Op, Quota, RaftStatus,
    Rate, Reply, Session, SetAttr, Share, SharedMap, Subject, Timestamp, Token, Totals, TrashId, Trashed,
    Usage,
};
use crate::seam::MonotonicTime;
use crate::{ChunkId, InodeId, Kind, LightMember, NodeId, Result, Rights, SessionId};
use async_trait::async_trait;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

/// A consistent snapshot of the namespace. It pins pages of the store, so hold it for a few look-ups only and
/// never across an `await`.
pub trait MetaView: Send {
    /// Results from this view, including errors, may be returned once this index is settled, see
    /// [`Meta::settled`]. `None` means at once.
    fn settles_at(&self) -> Option<u64>;
    /// Directories that another node may just be changing. If there are any, the results so far may be
    /// outdated: recall them and read again.
    fn recalls(&self) -> BTreeSet<InodeId> {
        BTreeSet::new()
    }
    /// Whether this is a light member that lacks something that was asked for. Then the results so far mean
    /// nothing. It is fetched in the background.
    fn is_incomplete(&self) -> bool {
        false
    }
    /// Waits for what an incomplete view lacks, and returns a view to read again. `None` if the view is
    /// complete.
    fn fetch(&self, _deadline: Duration) -> Option<Fetch> {
        None
    }
    /// Whether another node may just be changing this inode. Its attributes in a listing may be outdated.
    fn is_elsewhere(&self, _ino: InodeId) -> bool {
        false
    }
    /// Whether a directory is delegated to this node, so that others can only rename or remove it after
    /// asking for it.
    fn is_delegated_here(&self, _dir: InodeId) -> bool {
        false
    }
    /// Looks up a name. `.` and `..` are not stored.
    fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr>;
    fn attr(&self, ino: InodeId) -> Result<Attr>;
    /// Whether an inode already has these attributes, so that setting them would only change its ctime. May
    /// be `false` if that is hard to tell.
    fn has_attr(&self, _ino: InodeId, _set: &SetAttr) -> Result<bool> {
        Ok(false)
    }
    /// The parent of a directory; the root is its own.
    fn parent(&self, dir: InodeId) -> Result<InodeId>;
    /// The directory that an inode is in; one of them if it has several names.
    fn directory_of(&self, _ino: InodeId) -> Result<InodeId> {
        Err(Kind::NotSupported.into())
    }
    /// Up to `limit` entries after this cookie (0: from the start).
    fn readdir(&self, dir: InodeId, after: u64, limit: usize) -> Result<Vec<DirEntry>>;
    /// Like [`Self::readdir`], but may save reading the inodes.
    fn dir_names(&self, dir: InodeId, after: u64, limit: usize) -> Result<Vec<DirName>> {
        let name = |DirEntry { name, attr, cookie }| DirName { name, ino: attr.ino, cookie };
        Ok(self.readdir(dir, after, limit)?.into_iter().map(name).collect())
    }
    /// [`Kind::Invalid`] if it is not a symbolic link.
    fn readlink(&self, ino: InodeId) -> Result<Vec<u8>>;
    /// Attributes and content from the same state.
    fn content(&self, ino: InodeId) -> Result<(Attr, Content)>;
    /// Up to `limit` chunks with ids greater than `after`, in order of id.
    fn chunks(&self, after: ChunkId, limit: usize) -> Result<Vec<ChunkRef>>;
    /// The chunk, if a file references it.
    fn chunk(&self, id: ChunkId) -> Result<Option<ChunkRef>>;
    /// Up to `limit` extents after this position, in order: inode, end offset, chunk.
    fn extents(&self, _after: (InodeId, u64), _limit: usize) -> Result<Vec<(InodeId, u64, ChunkId)>> {
        Ok(Vec::new())
    }
    /// The session that allocated this chunk id, if it is still alive: the chunk may be about to become part
    /// of a file.
    fn chunk_session(&self, id: ChunkId) -> Result<Option<SessionId>>;
    /// Whether this state has seen the allocation of this chunk id. Not so if the id is newer, or if it is
    /// from before a recovery, which may have lost the chunk's file.
    fn has_allocated(&self, _id: ChunkId) -> Result<bool> {
        Ok(false)
    }
    /// Whether this node has allocated this chunk id, so that it alone stores the chunk. `None` if that is
    /// unknown: the id is newer than this state, or was forgotten because the whole batch is used.
    fn is_writer(&self, _node: NodeId, _id: ChunkId) -> Result<Option<bool>> {
        Ok(Some(true))
    }
    /// Whether this id is in use, or was: for a chunk, or to append bytes.
    fn is_spent(&self, _id: ChunkId) -> Result<bool> {
        Ok(false)
    }
    /// Inodes without a name that are kept because this session has them open.
    fn kept_for(&self, _session: SessionId) -> Result<BTreeSet<InodeId>> {
        Ok(BTreeSet::new())
    }
    fn totals(&self) -> Result<Totals>;
    fn sessions(&self) -> Result<Vec<Session>>;
    fn light_member(&self, _id: NodeId) -> Result<Option<LightMember>> {
        Ok(None)
    }
    fn light_member_with_key(&self, _key: &[u8; 32]) -> Result<Option<LightMember>> {
        Ok(None)
    }
    /// All light members, including those that are switched off.
    fn light_members(&self) -> Result<Vec<LightMember>> {
        Ok(Vec::new())
    }
    /// Members that are expected to be away, and until when. Includes times that have passed.
    fn maintenance(&self) -> Result<BTreeMap<NodeId, Timestamp>> {
        Ok(BTreeMap::new())
    }
    /// What the nodes that join with this token may do.
    fn token_rights(&self, _id: &str) -> Result<Rights> {
        Ok(Rights::default())
    }
    /// Includes expired and revoked tokens.
    fn tokens(&self) -> Result<Vec<Token>>;
    /// Usage from counters: one look-up, however large the subject is. For an inode that is not a directory,
    /// its own usage.
    fn usage(&self, _of: Subject) -> Result<Usage> {
        Err(Kind::NotSupported.into())
    }
    fn quotas(&self) -> Result<Vec<Quota>> {
        Ok(Vec::new())
    }
    /// The usage of a subject and the limits that apply to it, which may be the default for users, or none.
    fn quota(&self, subject: Subject) -> Result<Quota> {
        let quotas = self.quotas()?;
        let limit_of = |of| quotas.iter().find(|q| q.subject == of).map(|q| q.limit).unwrap_or_default();
        let mut limit = limit_of(subject);
        if subject.has_default_limit() {
            limit = limit.or(limit_of(Subject::DEFAULT_USER));
        }
        Ok(Quota { subject, limit, used: self.usage(subject)? })
    }
    /// The quotas that apply to this inode: those of its directories, nearest first, then of its payer.
    fn quotas_on(&self, _ino: InodeId) -> Result<Vec<Quota>> {
        Ok(Vec::new())
    }
    fn rates(&self) -> Result<Vec<(Subject, Rate)>> {
        Ok(Vec::new())
    }
    /// The path of a directory from the root, without leading or trailing slash. Slow, because it scans all
    /// directories above: for display only.
    fn path(&self, _dir: InodeId) -> Result<Vec<u8>> {
        Err(Kind::NotSupported.into())
    }
    fn xattr(&self, _ino: InodeId, _name: &[u8]) -> Result<Option<Vec<u8>>> {
        Err(crate::Kind::NotSupported.into())
    }
    fn xattrs(&self, _ino: InodeId) -> Result<Vec<Vec<u8>>> {
        Err(crate::Kind::NotSupported.into())
    }
    /// Shared directories, in order of inode.
    fn shares(&self) -> Result<Vec<(InodeId, Share)>>;
    /// Up to `limit` trash entries after this one, oldest first.
    fn trash(&self, _after: Option<TrashId>, _limit: usize) -> Result<Vec<Trashed>> {
        Ok(Vec::new())
    }
    fn trash_entries(&self) -> Result<u64> {
        Ok(0)
    }
    /// Seconds that deleted files are kept; 0 if the trash is off.
    fn trash_retention(&self) -> Result<u64> {
        Ok(0)
    }

    // The remaining functions ask the index. They return `None` if it cannot answer, as while it is being made.

    /// Up to `limit` names with `--` in a directory that begin with `prefix` in any letter case. They are in
    /// the order of [`super::index::name_order`], and follow the name `after`.
    fn indexed_names(
        &self,
        _dir: InodeId,
        _prefix: &[u8],
        _after: Option<&[u8]>,
        _limit: usize,
    ) -> Result<Option<Vec<Vec<u8>>>> {
        Ok(None)
    }

    /// Up to `limit` directories after this one that have a regular file with this hash as its name. A hash
    /// has 40 or 64 hexadecimal digits in lower case.
    fn dirs_with_file(&self, _hash: &str, _after: InodeId, _limit: usize) -> Result<Option<Vec<InodeId>>> {
        Ok(None)
    }

    /// The directory of each symbolic link whose target has this hash as its last component, for up to `limit`
    /// links.
    fn dirs_with_link(&self, _hash: &str, _limit: usize) -> Result<Option<Vec<InodeId>>> {
        Ok(None)
    }

    /// The symbolic links in a directory whose whole target is this name, if that has `--`.
    fn links_named(&self, _dir: InodeId, _target: &[u8]) -> Result<Option<Vec<Vec<u8>>>> {
        Ok(None)
    }

    /// The names of a regular file that are hashes.
    fn hash_names(&self, _file: InodeId) -> Result<Option<Vec<String>>> {
        Ok(None)
    }

    /// The bytes and entries of the trash, by the user who pays for them.
    fn trash_usage(&self) -> Result<Option<BTreeMap<u32, Usage>>> {
        Ok(None)
    }

    /// Up to `limit` entries of the trash at this path or below it, by path and inode, after this pair.
    fn indexed_trash(
        &self,
        _path: &[u8],
        _after: Option<(&[u8], InodeId)>,
        _limit: usize,
    ) -> Result<Option<Vec<Trashed>>> {
        Ok(None)
    }

    fn index_status(&self) -> Result<Option<super::index::IndexStatus>> {
        Ok(None)
    }
}

/// See [`MetaView::fetch`].
pub type Fetch = Pin<Box<dyn Future<Output = Result<Box<dyn MetaView>>> + Send>>;

/// Something to wait for. Guaranteed to finish soon.
pub type Wait = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Receives every applied command, in order, on every node, before the command counts as applied here. Runs
/// inside the apply loop and must not block: it may send attribute notifications to the kernel, but must move
/// everything that can block to its own task.
pub trait ChangeSink: Send + Sync + 'static {
    /// Announces committed commands. They become readable here once the returned future has finished.
    fn announced(&self, _batch: &[Applied]) -> Option<Wait> {
        None
    }
    /// Reports commands that were applied and are readable.
    fn applied(&self, batch: &[Applied]);
    /// What must finish before the last [`ChangeSink::applied`] or [`ChangeSink::replaced`] counts as applied
    /// here.
    fn unfinished(&self) -> Option<Wait> {
        None
    }
    /// The state was replaced by a snapshot: drop all caches.
    fn replaced(&self);
    /// A light member is only told about inodes that it has read lately, and about these.
    fn in_use(&self) -> Vec<InodeId> {
        Vec::new()
    }
}

/// Result of [`FileLocks::unlock_local`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unlocked {
    Here,
    /// [`FileLocks::unlock`] must follow. Waiting nodes may already have been told that the lock is free.
    Ask,
}

/// The file locks of this node.
#[async_trait]
pub trait FileLocks: Send + Sync {
    /// Takes a lock if this node can decide that immediately. `None`: use [`FileLocks::lock`].
    fn lock_local(&self, ino: InodeId, lock: Lock) -> Option<Result<()>>;
    /// Takes or changes a lock, waiting for it if `wait`; else a conflict is [`Kind::WouldBlock`]. Dropping
    /// the future cancels the wait and releases a lock that was granted in the meantime.
    async fn lock(&self, ino: InodeId, lock: Lock, wait: bool) -> Result<()>;
    /// Releases a range as far as this node can do so immediately.
    fn unlock_local(&self, ino: InodeId, lock: Lock) -> Unlocked;
    async fn unlock(&self, ino: InodeId, lock: Lock) -> Result<()>;
    /// The lock that conflicts with this one, if any (F_GETLK).
    async fn lock_test(&self, ino: InodeId, lock: Lock) -> Result<Option<LockHolder>>;
    /// All locks of this node on an inode.
    fn locks_held(&self, ino: InodeId) -> Vec<Lock>;
    /// Whether this owner holds any lock of this kind on this node. If not, closing needs no
    /// [`FileLocks::unlock`].
    fn lock_held(&self, ino: InodeId, kind: LockKind, owner: u64) -> bool;
}

/// Futures may be dropped at any `await`; a dropped `commit` may still take effect.
#[async_trait]
pub trait Meta: Send + Sync + 'static {
    /// The newest state, if this node holds a read lease. Until the returned moment, reads from it are
    /// linearizable, which matters for caches with an expiry. For when results may be returned see
    /// [`MetaView::settles_at`].
    fn read_local(&self) -> Option<(Box<dyn MetaView + '_>, MonotonicTime)>;
    /// Waits until this node may read. [`Meta::read_stale`] then shows every operation that had finished
    /// anywhere before this call, except in directories that are delegated to other nodes. Fails with
    /// [`Kind::Unavailable`] if there is no quorum within the deadline, or [`Kind::Fenced`].
    async fn read_point(&self, deadline: Duration) -> Result<()>;
    /// The newest state on this node, however old. On a light member, calls may fail with [`Kind::Uncached`].
    fn read_stale(&self) -> Box<dyn MetaView + '_>;
    /// Waits until a log index is settled: no node can show an older state any more. Results of a view must
    /// not be returned before its [`MetaView::settles_at`] is settled: they may stem from an operation that is
    /// still in progress and not visible on other nodes yet. Fails with [`Kind::Unavailable`] if there is no
    /// quorum within the deadline, or [`Kind::Fenced`].
    async fn settled(&self, index: u64, deadline: Duration) -> Result<()>;
    /// Waits until this node knows that its session, if it has opened one, still exists. It only has to wait
    /// after an outage. Fails with [`Kind::Fenced`].
    async fn confirm_session(&self, deadline: Duration) -> Result<()>;
    /// Proposes an operation, waits until it is applied here, and returns its reply. Retries until
    /// [`crate::limits::OPERATION_TIMEOUT`]; the operation takes effect at most once. Fails with the state
    /// machine's error, [`Kind::TimedOut`], [`Kind::Unavailable`], or [`Kind::Fenced`] if this node's session
    /// has ended.
    async fn commit(&self, op: Op) -> Result<Reply>;
    /// Like [`Meta::commit`], for a request of a program with this number. If this process ends before it has
    /// called [`Meta::answered`], and the next one gets the request again, it takes effect only once. 0: it
    /// is never repeated.
    async fn commit_for(&self, _request: u64, op: Op) -> Result<Reply> {
        self.commit(op).await
    }
    /// Whether the last process has executed this request, which is repeated to this one.
    fn is_done(&self, _request: u64) -> bool {
        false
    }
    /// Records that a request was answered, so it will not be repeated.
    fn answered(&self, _request: u64) {}
    /// Most bytes of this file that a [`crate::meta::Piece::Inline`] may have now. If that changes before the
    /// commit, more are accepted, too.
    fn inline_max(&self, _ino: InodeId) -> usize {
        INLINE_MAX
    }
    /// Like [`Meta::commit`], but all nodes are notified before it becomes visible, this one included.
    /// Changes of directories in which only this node works usually take effect here first.
    async fn commit_in_log(&self, op: Op) -> Result<Reply> {
        self.commit(op).await
    }
    /// Waits until everything that this node has changed is durable, whatever happens to this machine.
    async fn recorded(&self) -> Result<()> {
        Ok(())
    }
    /// Like [`Meta::read_point`], but [`Meta::read_stale`] then also shows what nodes had decided in their
    /// delegated directories, unless they are down. They keep the directories. For commands that read whole
    /// trees, usage or the trash.
    async fn catch_up(&self, deadline: Duration) -> Result<()> {
        self.read_point(deadline).await
    }
    /// Waits until no other node changes these directories by itself.
    async fn recall(&self, _dirs: BTreeSet<InodeId>, _deadline: Duration) -> Result<()> {
        Ok(())
    }
    /// A fresh chunk id from this session's reserve.
    async fn chunk_id(&self) -> Result<ChunkId>;
    fn locks(&self) -> &dyn FileLocks;
    /// The cluster map of the newest applied state.
    fn map(&self) -> SharedMap;
    /// Whether this is the only member.
    fn is_alone(&self) -> bool {
        self.map().nodes.len() == 1
    }
    /// The light members that this node serves, and whose programs lack its newest cluster version.
    fn older_light_members(&self) -> Vec<NodeId> {
        Vec::new()
    }
    /// Subscribes to all changes from now on.
    fn subscribe(&self, sink: Arc<dyn ChangeSink>);
    fn status(&self) -> RaftStatus;
}

/// The ways to read what users are shown. All return only what every node shows by then.
impl<'a> dyn Meta + 'a {
    /// Reads without sending a message. `None` if this node has no read lease, or if what was read is just
    /// being changed: then use `read`. The closure is told until when the result may be cached.
    pub fn read_now<T>(&self, read: impl FnOnce(&dyn MetaView, MonotonicTime) -> T) -> Option<T> {
        let (view, until) = self.read_local()?;
        let value = read(view.as_ref(), until);
        (view.settles_at().is_none() && view.recalls().is_empty() && !view.is_incomplete()).then_some(value)
    }

    /// Reads the newest state, and waits until every node shows what was read.
    ///
    /// # Errors
    /// The errors of `read`; [`Kind::Unavailable`] without a quorum; [`Kind::Fenced`] if the session has ended.
    pub async fn read<T>(&self, deadline: Duration, read: impl Fn(&dyn MetaView) -> Result<T>) -> Result<T> {
        self.read_point(deadline).await?;
        loop {
            let read = |view: &dyn MetaView| (read(view), view.settles_at(), view.recalls());
            let (value, settles_at, recalls) = self.read_whole(deadline, read).await?;
            if !recalls.is_empty() {
                self.recall(recalls, deadline).await?;
                continue;
            }
            if let Some(index) = settles_at {
                self.settled(index, deadline).await?;
            }
            // Deleted files and locks are only kept for a session, so nothing counts that was read after its
            // end.
            self.confirm_session(deadline).await?;
            return value;
        }
    }

    /// Reads the newest state that this node or its serving replica has, however old. Unlike
    /// [`Meta::read_stale`], it misses nothing.
    pub async fn read_known<T>(&self, read: impl Fn(&dyn MetaView) -> Result<T>) -> Result<T> {
        self.read_whole(CALL_TIMEOUT, read).await?
    }

    async fn read_whole<T>(&self, deadline: Duration, read: impl Fn(&dyn MetaView) -> T) -> Result<T> {
        let mut fetched: Option<Box<dyn MetaView + '_>> = None;
        loop {
            let fetch = {
                let view = fetched.take().unwrap_or_else(|| self.read_stale());
                let value = read(view.as_ref());
                match view.fetch(deadline) {
                    Some(fetch) => fetch,
                    None => return Ok(value),
                }
            };
            fetched = Some(fetch.await?);
        }
    }

    /// Like `read`, for usage and the trash. Only the log keeps them, so what nodes have decided by
    /// themselves is recorded first: users see what they have just deleted.
    pub async fn read_recorded<T>(
        &self,
        deadline: Duration,
        read: impl Fn(&dyn MetaView) -> Result<T>,
    ) -> Result<T> {
        self.catch_up(deadline).await?;
        self.read(deadline, read).await
    }
}
