//! Implements [`Meta`] for the mount and the chunk store.

use super::lease::settle::ChangeKey;
use super::machine::store::Store;
use super::node::Consensus;
use crate::delegations::applied::Delegated;
use crate::kv;
use crate::member::route::Route;
use crate::state::{StateView, record};
use async_trait::async_trait;
use hfcache_base::meta::{
    Attr, ChunkRef, Content, DirEntry, DirName, Op, Quota, RaftStatus, Rate, Reply, Session, SetAttr, Share,
    SharedMap, Subject, Timestamp, Token, Totals, TrashId, Trashed, Usage,
};
use hfcache_base::seam::index::IndexStatus;
use hfcache_base::seam::{ChangeSink, FileLocks, Meta, MetaView, MonotonicTime};
use hfcache_base::{ChunkId, Error, InodeId, Kind, LightMember, NodeId, Result, Rights, SessionId};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

impl Consensus {
    fn view(&self) -> Box<dyn MetaView + '_> {
        let (state, delegated) = self.store.decided();
        let session = self.follower.session.state().id;
        Box::new(Watched {
            view: StateView::new(state),
            store: &self.store,
            settles_at: Cell::new(None),
            delegated,
            session,
            recalls: RefCell::default(),
        })
    }
}

/// A view that records whether it returned anything unsettled, or anything that another node may just be
/// changing. Changes are recorded before they become visible, so a change visible in this view is either
/// known to be unsettled when it is read, or settled by then.
struct Watched<'a, R> {
    view: StateView<R>,
    store: &'a Store,
    settles_at: Cell<Option<u64>>,
    delegated: Arc<Delegated>,
    /// This node's session.
    session: Option<SessionId>,
    recalls: RefCell<BTreeSet<InodeId>>,
}

impl<R: kv::Read + Send> Watched<'_, R> {
    fn access(&self, key: ChangeKey) {
        self.access_settled(key);
        let (ChangeKey::Inode(ino) | ChangeKey::Name(ino, _)) = key;
        self.recalls.borrow_mut().extend(self.delegated_home(ino));
    }

    /// Records a read of something that no other node may just be changing.
    fn access_settled(&self, key: ChangeKey) {
        if let Some(at) = self.store.settling().change_of(key) {
            self.settles_at.set(self.settles_at.get().max(Some(at)));
        }
    }

    /// The directory that an inode belongs to, if another node decides about it.
    fn delegated_home(&self, ino: InodeId) -> Option<InodeId> {
        if !self.delegated.any_but(self.session) {
            return None;
        }
        let dir = self.view.home(ino).ok()??;
        self.delegated.session_of(dir).filter(|session| Some(*session) != self.session).map(|_| dir)
    }

    /// Records a read whose result depends on many inodes and names.
    fn access_all(&self) {
        self.settles_at.set(self.settles_at.get().max(self.store.settling().newest()));
    }
}

/// Passes calls on to the state. Their results depend on the inode in the first argument, on everything, or
/// on nothing that programs see.
macro_rules! forward {
    ($on:ident: $(fn $name:ident(&self $(, $arg:ident: $type:ty)*) -> $result:ty;)*) => {
        $(fn $name(&self $(, $arg: $type)*) -> $result {
            forward!(@$on self $($arg)*);
            self.view.$name($($arg),*)
        })*
    };
    (@inode $this:ident $ino:ident $($rest:ident)*) => { $this.access(ChangeKey::Inode($ino)) };
    (@everything $this:ident $($rest:ident)*) => { $this.access_all() };
    (@nothing $($rest:ident)*) => {};
}

impl<R: kv::Read + Send> MetaView for Watched<'_, R> {
    fn settles_at(&self) -> Option<u64> {
        // A broken state must not be shown to anybody.
        if self.store.is_broken() { Some(u64::MAX) } else { self.settles_at.get() }
    }

    fn recalls(&self) -> BTreeSet<InodeId> {
        self.recalls.take()
    }

    fn is_elsewhere(&self, ino: InodeId) -> bool {
        self.delegated_home(ino).is_some()
    }

    fn is_delegated_here(&self, dir: InodeId) -> bool {
        // Not `delegated`, which does not know new directories yet.
        self.session.is_some() && self.view.session_of(dir).is_ok_and(|session| session == self.session)
    }

    fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr> {
        self.access(ChangeKey::name(parent, name));
        let found = self.view.lookup(parent, name);
        // If the name does not exist, the result depends on the parent.
        self.access(ChangeKey::Inode(found.as_ref().map_or(parent, |attr| attr.ino)));
        found
    }

    fn readdir(&self, dir: InodeId, after: u64, limit: usize) -> Result<Vec<DirEntry>> {
        // Any change of its names also changes its times.
        self.access(ChangeKey::Inode(dir));
        let rows = self.view.readdir(dir, after, limit);
        // Nobody needs the attributes of those that belong elsewhere, see `is_elsewhere`.
        for row in rows.iter().flatten().filter(|row| !self.is_elsewhere(row.attr.ino)) {
            self.access_settled(ChangeKey::Inode(row.attr.ino));
        }
        rows
    }

    forward! {
        inode:
        fn attr(&self, ino: InodeId) -> Result<Attr>;
        fn has_attr(&self, ino: InodeId, set: &SetAttr) -> Result<bool>;
        fn parent(&self, dir: InodeId) -> Result<InodeId>;
        fn directory_of(&self, ino: InodeId) -> Result<InodeId>;
        fn dir_names(&self, dir: InodeId, after: u64, limit: usize) -> Result<Vec<DirName>>;
        fn readlink(&self, ino: InodeId) -> Result<Vec<u8>>;
        fn content(&self, ino: InodeId) -> Result<(Attr, Content)>;
        fn xattr(&self, ino: InodeId, name: &[u8]) -> Result<Option<Vec<u8>>>;
        fn xattrs(&self, ino: InodeId) -> Result<Vec<Vec<u8>>>;
        fn indexed_names(&self, dir: InodeId, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<Option<Vec<Vec<u8>>>>;
    }

    forward! {
        everything:
        fn totals(&self) -> Result<Totals>;
        fn sessions(&self) -> Result<Vec<Session>>;
        fn maintenance(&self) -> Result<BTreeMap<NodeId, Timestamp>>;
        fn light_members(&self) -> Result<Vec<LightMember>>;
        fn token_rights(&self, id: &str) -> Result<Rights>;
        fn tokens(&self) -> Result<Vec<Token>>;
        fn usage(&self, of: Subject) -> Result<Usage>;
        fn quotas(&self) -> Result<Vec<Quota>>;
        fn quotas_on(&self, ino: InodeId) -> Result<Vec<Quota>>;
        fn rates(&self) -> Result<Vec<(Subject, Rate)>>;
        fn path(&self, dir: InodeId) -> Result<Vec<u8>>;
        fn shares(&self) -> Result<Vec<(InodeId, Share)>>;
        fn trash(&self, after: Option<TrashId>, limit: usize) -> Result<Vec<Trashed>>;
        fn trash_entries(&self) -> Result<u64>;
        fn trash_retention(&self) -> Result<u64>;
        fn dirs_with_file(&self, hash: &str, after: InodeId, limit: usize) -> Result<Option<Vec<InodeId>>>;
        fn dirs_with_link(&self, hash: &str, limit: usize) -> Result<Option<Vec<InodeId>>>;
        fn links_named(&self, dir: InodeId, target: &[u8]) -> Result<Option<Vec<Vec<u8>>>>;
        fn hash_names(&self, file: InodeId) -> Result<Option<Vec<String>>>;
        fn trash_usage(&self) -> Result<Option<BTreeMap<u32, Usage>>>;
        fn indexed_trash(&self, path: &[u8], after: Option<(&[u8], InodeId)>, limit: usize) -> Result<Option<Vec<Trashed>>>;
        fn index_status(&self) -> Result<Option<IndexStatus>>;
    }

    forward! {
        nothing:
        fn chunks(&self, after: ChunkId, limit: usize) -> Result<Vec<ChunkRef>>;
        fn light_member(&self, id: NodeId) -> Result<Option<LightMember>>;
        fn light_member_with_key(&self, key: &[u8; 32]) -> Result<Option<LightMember>>;
        fn chunk(&self, id: ChunkId) -> Result<Option<ChunkRef>>;
        fn extents(&self, after: (InodeId, u64), limit: usize) -> Result<Vec<(InodeId, u64, ChunkId)>>;
        fn chunk_session(&self, id: ChunkId) -> Result<Option<SessionId>>;
        fn has_allocated(&self, id: ChunkId) -> Result<bool>;
        fn is_writer(&self, node: NodeId, id: ChunkId) -> Result<Option<bool>>;
        fn is_spent(&self, id: ChunkId) -> Result<bool>;
        fn kept_for(&self, session: SessionId) -> Result<BTreeSet<InodeId>>;
    }
}

#[async_trait]
impl Meta for Consensus {
    fn read_local(&self) -> Option<(Box<dyn MetaView + '_>, MonotonicTime)> {
        // The index that the lease requires was applied before the view is taken …
        let until = self.follower.leased_until()?;
        let view = self.view();
        // … and the lease was still valid afterwards.
        (self.clock.now() < until).then_some((view, until))
    }

    async fn read_point(&self, deadline: Duration) -> Result<()> {
        self.follower.read_point(deadline).await
    }

    fn read_stale(&self) -> Box<dyn MetaView + '_> {
        self.view()
    }

    async fn settled(&self, index: u64, deadline: Duration) -> Result<()> {
        self.follower.settled(index, deadline).await
    }

    async fn confirm_session(&self, deadline: Duration) -> Result<()> {
        self.follower.session.confirm(deadline).await
    }

    async fn commit(&self, op: Op) -> Result<Reply> {
        self.delegations.commit(0, op).await
    }

    async fn commit_for(&self, request: u64, op: Op) -> Result<Reply> {
        self.delegations.commit(request, op).await
    }

    fn is_done(&self, request: u64) -> bool {
        self.member.requests.is_done(request)
    }

    fn answered(&self, request: u64) {
        self.member.requests.answered(request);
    }

    fn inline_max(&self, ino: InodeId) -> usize {
        self.delegations.inline_max(ino)
    }

    async fn commit_in_log(&self, op: Op) -> Result<Reply> {
        self.delegations.commit_in_log(0, op).await
    }

    async fn recorded(&self) -> Result<()> {
        self.delegations.recorded().await
    }

    async fn catch_up(&self, deadline: Duration) -> Result<()> {
        self.delegations.catch_up(deadline).await
    }

    async fn recall(&self, dirs: BTreeSet<InodeId>, deadline: Duration) -> Result<()> {
        tokio::select! {
            done = self.follower.session.unless_lost(self.delegations.recall(&dirs)) => done,
            () = self.clock.sleep(deadline) => {
                self.follower.session.live()?;
                Err(Error::new(Kind::Unavailable, "another node does not return a directory"))
            }
        }
    }

    async fn chunk_id(&self) -> Result<ChunkId> {
        self.member.chunk_ids.take().await
    }

    fn locks(&self) -> &dyn FileLocks {
        &self.member
    }

    fn map(&self) -> SharedMap {
        self.store.map()
    }

    fn is_alone(&self) -> bool {
        let has_light = || record::has_prefix(&self.store.reader(), kv::Table::Light, &[]).unwrap_or(true);
        self.store.map().nodes.len() == 1 && !has_light()
    }

    fn older_light_members(&self) -> Vec<NodeId> {
        self.serving_replica.subscribers.older_than(self.version)
    }

    fn subscribe(&self, sink: Arc<dyn ChangeSink>) {
        self.store.subscribe(sink);
    }

    fn status(&self) -> RaftStatus {
        self.raft_status()
    }
}
