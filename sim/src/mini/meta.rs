//! The namespace, without consensus: commands take effect on all nodes at once.

use super::chunks::Store;
use crate::world::{add_node, token};
use async_trait::async_trait;
use hfcache_base::limits::ORPHAN_GRACE;
use hfcache_base::meta::{
    Attr, Change, ChunkRef, Command, Content, DirEntry, Lock, LockHolder, LockKind, Op, Piece, Quota,
    RaftStatus, Rate, Reply, Session, SetAttr, Share, SharedMap, Subject, Timestamp, Token, Totals, TrashId,
    Trashed, Usage,
};
use hfcache_base::seam::{ChangeSink, Clock, FileLocks, Meta, MetaView, MonotonicTime, Unlocked};
use hfcache_base::{ChunkId, Error, HandoverLog, InodeId, Kind, NodeId, Result, Rights, SessionId};
use hfcache_raft::kv::Memory;
use hfcache_raft::kv::Overlay;
use hfcache_raft::locks::{LocalLocks, Neighbours, Propose, Replica};
use hfcache_raft::state::{LockRecord, StateView, apply};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// The session for operations of the cluster itself.
const NOBODY: SessionId = SessionId(0);

/// The state that all nodes share.
pub struct Cluster {
    state: Mutex<Arc<Memory>>,
    in_order: Mutex<()>,
    commands: AtomicU64,
    /// `None` if a test brings the real chunk store.
    store: Option<Arc<Store>>,
    map: Mutex<SharedMap>,
    sinks: Mutex<Vec<Arc<dyn ChangeSink>>>,
    locks: Mutex<BTreeMap<SessionId, LocalLocks>>,
}

impl Cluster {
    pub fn new(store: Option<Arc<Store>>) -> Self {
        let cluster = Self {
            state: Mutex::default(),
            in_order: Mutex::default(),
            commands: AtomicU64::new(0),
            store,
            map: Mutex::default(),
            sinks: Mutex::default(),
            locks: Mutex::default(),
        };
        cluster.join(NodeId(1), true);
        cluster.run(Op::UpdateVersions([(NodeId(1), hfcache_base::wire::VERSION)].into()));
        cluster.run(Op::CreateToken(token()));
        cluster
    }

    /// Admits a node, which must be the next one.
    fn join(&self, id: NodeId, storage: bool) {
        let node = self.run(add_node(id, storage));
        assert!(matches!(&node, Reply::Node(node) if node.id == id), "{node:?}");
    }

    /// Applies an operation of the cluster itself.
    pub fn run(&self, op: Op) -> Reply {
        self.apply(NOBODY, Timestamp(0), op).expect("an operation of the cluster")
    }

    pub fn map(&self) -> SharedMap {
        self.map.lock().clone()
    }

    pub fn view(&self) -> StateView<Arc<Memory>> {
        StateView::new(self.state.lock().clone())
    }

    /// Every chunk that a file refers to.
    pub fn chunks(&self) -> Vec<ChunkRef> {
        self.view().chunks(ChunkId(0), usize::MAX).expect("list chunks")
    }

    /// How many nodes keep this inode although it has no name.
    pub fn holders(&self, ino: InodeId) -> usize {
        let view = self.view();
        let locks = self.locks.lock();
        locks.keys().filter(|id| view.kept_for(**id).expect("list what is kept").contains(&ino)).count()
    }

    /// Deletes inodes without names and holders.
    pub fn reap(&self) {
        let later = self.view().time().expect("read the time").0 + ORPHAN_GRACE.as_nanos() as i64;
        self.apply(NOBODY, Timestamp(later), Op::Reap).expect("reap");
    }

    fn apply(&self, session: SessionId, now: Timestamp, op: Op) -> Result<Reply> {
        if let Op::Commit { pieces, .. } | Op::CommitWithAttr { pieces, .. } = &op {
            for piece in pieces {
                if let (Piece::Chunk(e), Some(store)) = (piece, &self.store) {
                    let chunks = store.chunks.lock();
                    assert!(chunks.contains_key(&e.chunk.id), "only durable chunks are committed");
                }
            }
        }
        let _in_order = self.in_order.lock();
        let sequence = self.commands.fetch_add(1, Ordering::SeqCst) + 1;
        let command = Command { session, sequence, acknowledged: sequence, op };
        let mut state = Overlay::new(self.state.lock().clone());
        let done = apply(&mut state, now, &command)?;
        let rows = state.rows;
        drop(state.under);
        let batch = [done.applied];
        let sinks = self.sinks.lock().clone();
        for wait in sinks.iter().filter_map(|sink| sink.announced(&batch)) {
            futures::executor::block_on(wait);
        }
        rows.write_to(Arc::<Memory>::make_mut(&mut self.state.lock()))?;
        for change in &batch[0].changes {
            match (change, &self.store) {
                (Change::ChunkFreed(id), Some(store)) => drop(store.chunks.lock().remove(id)),
                (Change::Map, _) => *self.map.lock() = Arc::new(self.view().map()?),
                _ => {}
            }
        }
        let locks: Vec<LocalLocks> = self.locks.lock().values().cloned().collect();
        locks.iter().for_each(|locks| locks.on_applied(&batch));
        for sink in sinks {
            sink.applied(&batch);
            if let Some(wait) = sink.unfinished() {
                futures::executor::block_on(wait);
            }
        }
        done.reply.map_err(Into::into)
    }
}

#[async_trait]
impl Neighbours for Cluster {
    async fn until_given_up(&self, ino: InodeId, holder: LockHolder, _: LockHolder) -> Result<bool> {
        let there = self.locks.lock().get(&holder.session).cloned();
        let there = there.ok_or_else(|| Error::from(Kind::Unavailable))?;
        Ok(there.until_given_up(ino, holder).await)
    }
}

/// How the locks of a node reach the state.
struct Wire {
    cluster: Arc<Cluster>,
    session: SessionId,
}

#[async_trait]
impl Propose for Wire {
    async fn propose(&self, op: Op) -> Result<Reply> {
        self.cluster.apply(self.session, Timestamp(0), op)
    }
}

#[async_trait]
impl Replica for Wire {
    fn locks(&self, ino: InodeId) -> Result<LockRecord> {
        self.cluster.view().locks(ino)
    }

    fn leased(&self) -> bool {
        true
    }

    async fn catch_up(&self) -> Result<()> {
        Ok(())
    }
}

/// The namespace as seen by one node.
pub struct NodeMeta {
    cluster: Arc<Cluster>,
    session: SessionId,
    clock: Arc<dyn Clock>,
    locks: LocalLocks,
    pub leased: AtomicBool,
    /// Whether its status names its lease. Without that, an outage begins as soon as the lease is gone.
    pub reports_lease: AtomicBool,
    /// Whether the node's session has ended.
    pub fenced: AtomicBool,
    /// Whether the node reaches nobody, and does not know if its session has ended.
    pub cut_off: AtomicBool,
    /// While this is `false`, no results may be returned.
    pub settled: tokio::sync::watch::Sender<bool>,
    /// How many of the next commits fail without effect.
    pub refuse: Mutex<(usize, Option<Kind>)>,
    /// How many of the next commits take effect but time out.
    pub lose_answers: AtomicUsize,
    pub commits: AtomicUsize,
    /// How many questions the node has asked about the state. Each entry of a listing counts as one.
    pub reads: AtomicUsize,
    pub commit_takes_ms: AtomicU64,
    /// After this many commits, the next one fails without effect; 0: none fails.
    countdown: AtomicUsize,
    /// After this many commits in all, the node is fenced, as if it had crashed.
    pub crashes_after: AtomicUsize,
}

impl NodeMeta {
    /// Adds a node to the cluster.
    pub fn new(cluster: &Arc<Cluster>, clock: Arc<dyn Clock>, storage: bool) -> Self {
        let node = NodeId(cluster.locks.lock().len() as u64 + 1);
        if node > NodeId(1) {
            cluster.join(node, storage);
        }
        let Reply::Session(session) = cluster.run(Op::OpenSession { node, nonce: 1 }) else {
            unreachable!("the reply to another operation")
        };
        let wire = Arc::new(Wire { cluster: cluster.clone(), session });
        let runtime = tokio::runtime::Handle::current();
        let here = wire.clone();
        let there = cluster.clone();
        let locks = LocalLocks::new(here, wire, there, clock.clone(), runtime, HandoverLog::unread());
        locks.set_session(Some(session));
        cluster.locks.lock().insert(session, locks.clone());
        Self {
            cluster: cluster.clone(),
            session,
            clock,
            locks,
            leased: AtomicBool::new(true),
            reports_lease: AtomicBool::new(false),
            fenced: AtomicBool::new(false),
            cut_off: AtomicBool::new(false),
            settled: tokio::sync::watch::channel(true).0,
            refuse: Mutex::new((0, None)),
            lose_answers: AtomicUsize::new(0),
            commits: AtomicUsize::new(0),
            reads: AtomicUsize::new(0),
            commit_takes_ms: AtomicU64::new(0),
            countdown: AtomicUsize::new(0),
            crashes_after: AtomicUsize::new(usize::MAX),
        }
    }

    /// Accepts `good` commits and refuses the next one.
    pub fn refuse_after(&self, good: usize) {
        self.countdown.store(good + 1, Ordering::SeqCst);
    }

    fn has_session(&self) -> bool {
        !self.fenced.load(Ordering::SeqCst) && !self.cut_off.load(Ordering::SeqCst)
    }

    /// Like [`Meta::commit`], without faults.
    pub fn apply(&self, op: Op) -> Result<Reply> {
        self.cluster.apply(self.session, self.clock.wall(), op)
    }
}

/// What a node sees, which may not be settled yet.
struct Seen<'a> {
    reads: &'a AtomicUsize,
    view: StateView<Arc<Memory>>,
    settles_at: Option<u64>,
}

macro_rules! as_in_the_state {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($argument: $kind),*) -> Result<$result> {
            self.reads.fetch_add(1, Ordering::Relaxed);
            self.view.$name($($argument),*)
        })*
    };
}

impl MetaView for Seen<'_> {
    fn settles_at(&self) -> Option<u64> {
        self.settles_at
    }

    fn readdir(&self, dir: InodeId, after: u64, limit: usize) -> Result<Vec<DirEntry>> {
        let entries = self.view.readdir(dir, after, limit)?;
        self.reads.fetch_add(1 + entries.len(), Ordering::Relaxed);
        Ok(entries)
    }

    as_in_the_state! {
        lookup(parent: InodeId, name: &[u8]) -> Attr;
        attr(ino: InodeId) -> Attr;
        has_attr(ino: InodeId, set: &SetAttr) -> bool;
        parent(dir: InodeId) -> InodeId;
        directory_of(ino: InodeId) -> InodeId;
        readlink(ino: InodeId) -> Vec<u8>;
        content(ino: InodeId) -> (Attr, Content);
        chunks(after: ChunkId, limit: usize) -> Vec<ChunkRef>;
        chunk(id: ChunkId) -> Option<ChunkRef>;
        extents(after: (InodeId, u64), limit: usize) -> Vec<(InodeId, u64, ChunkId)>;
        is_writer(node: NodeId, id: ChunkId) -> Option<bool>;
        has_allocated(id: ChunkId) -> bool;
        is_spent(id: ChunkId) -> bool;
        chunk_session(id: ChunkId) -> Option<SessionId>;
        kept_for(session: SessionId) -> BTreeSet<InodeId>;
        totals() -> Totals;
        sessions() -> Vec<Session>;
        maintenance() -> BTreeMap<NodeId, Timestamp>;
        token_rights(id: &str) -> Rights;
        tokens() -> Vec<Token>;
        usage(of: Subject) -> Usage;
        quotas() -> Vec<Quota>;
        quotas_on(ino: InodeId) -> Vec<Quota>;
        rates() -> Vec<(Subject, Rate)>;
        path(dir: InodeId) -> Vec<u8>;
        xattr(ino: InodeId, name: &[u8]) -> Option<Vec<u8>>;
        xattrs(ino: InodeId) -> Vec<Vec<u8>>;
        shares() -> Vec<(InodeId, Share)>;
        trash(after: Option<TrashId>, limit: usize) -> Vec<Trashed>;
        trash_entries() -> u64;
        trash_retention() -> u64;
        dirs_with_link(hash: &str, limit: usize) -> Option<Vec<InodeId>>;
        hash_names(file: InodeId) -> Option<Vec<String>>;
    }
}

#[async_trait]
impl Meta for NodeMeta {
    fn read_local(&self) -> Option<(Box<dyn MetaView + '_>, MonotonicTime)> {
        if !self.leased.load(Ordering::SeqCst) || !self.has_session() {
            return None;
        }
        let until = self.clock.now().after(Duration::from_millis(800));
        Some((self.read_stale(), until))
    }

    async fn read_point(&self, deadline: Duration) -> Result<()> {
        tokio::task::yield_now().await;
        let end = self.clock.now().after(deadline);
        while self.cut_off.load(Ordering::SeqCst) && self.clock.now() < end {
            self.clock.sleep(Duration::from_millis(10)).await;
        }
        self.confirm_session(deadline).await
    }

    async fn confirm_session(&self, _: Duration) -> Result<()> {
        if self.has_session() { Ok(()) } else { Err(Kind::Fenced.into()) }
    }

    fn read_stale(&self) -> Box<dyn MetaView + '_> {
        let settles_at = (!*self.settled.borrow()).then_some(1);
        Box::new(Seen { reads: &self.reads, view: self.cluster.view(), settles_at })
    }

    async fn settled(&self, _: u64, _: Duration) -> Result<()> {
        let mut settled = self.settled.subscribe();
        settled.wait_for(|settled| *settled).await.map(drop).map_err(|_| Kind::Canceled.into())
    }

    async fn commit(&self, op: Op) -> Result<Reply> {
        let earlier = self.commits.fetch_add(1, Ordering::SeqCst);
        match self.commit_takes_ms.load(Ordering::SeqCst) {
            0 => tokio::task::yield_now().await,
            time => tokio::time::sleep(Duration::from_millis(time)).await,
        }
        if earlier >= self.crashes_after.load(Ordering::SeqCst) {
            self.fenced.store(true, Ordering::SeqCst);
        }
        if !self.has_session() {
            return Err(Kind::Fenced.into());
        }
        {
            let mut refuse = self.refuse.lock();
            if refuse.0 > 0 {
                refuse.0 -= 1;
                return Err(refuse.1.unwrap_or(Kind::Unavailable).into());
            }
        }
        if self.countdown.load(Ordering::SeqCst) > 0 && self.countdown.fetch_sub(1, Ordering::SeqCst) == 1 {
            return Err(Kind::Unavailable.into());
        }
        let reply = self.apply(op);
        if self.lose_answers.load(Ordering::SeqCst) > 0 {
            self.lose_answers.fetch_sub(1, Ordering::SeqCst);
            return Err(Kind::TimedOut.into());
        }
        reply
    }

    /// Allocates IDs in batches of one, which are forgotten at once when their ID is used.
    async fn chunk_id(&self) -> Result<ChunkId> {
        match self.apply(Op::AllocateChunks { count: 1 })? {
            Reply::Chunks { first, .. } => Ok(first),
            other => Err(Error::new(Kind::Internal, format!("{other:?}"))),
        }
    }

    fn locks(&self) -> &dyn FileLocks {
        self
    }

    fn map(&self) -> SharedMap {
        self.cluster.map()
    }

    fn subscribe(&self, sink: Arc<dyn ChangeSink>) {
        self.cluster.sinks.lock().push(sink);
    }

    fn status(&self) -> RaftStatus {
        let session = self.has_session().then_some(self.session);
        let leased = self.reports_lease.load(Ordering::SeqCst) && self.leased.load(Ordering::SeqCst);
        RaftStatus { session, leased, ..RaftStatus::default() }
    }
}

#[async_trait]
impl FileLocks for NodeMeta {
    fn lock_local(&self, ino: InodeId, lock: Lock) -> Option<Result<()>> {
        self.locks.lock_local(ino, lock)
    }

    async fn lock(&self, ino: InodeId, lock: Lock, wait: bool) -> Result<()> {
        self.locks.lock(ino, lock, wait).await
    }

    fn unlock_local(&self, ino: InodeId, lock: Lock) -> Unlocked {
        self.locks.unlock_local(ino, lock)
    }

    async fn unlock(&self, ino: InodeId, lock: Lock) -> Result<()> {
        self.locks.unlock(ino, lock).await
    }

    async fn lock_test(&self, ino: InodeId, lock: Lock) -> Result<Option<LockHolder>> {
        self.locks.lock_test(ino, lock).await
    }

    fn locks_held(&self, ino: InodeId) -> Vec<Lock> {
        self.locks.held(ino)
    }

    fn lock_held(&self, ino: InodeId, kind: LockKind, owner: u64) -> bool {
        self.locks.lock_held(ino, kind, owner)
    }
}
