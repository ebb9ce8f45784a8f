//! Directories delegated to this node (docs/adr/0012-directory-delegations.md). It decides about them without
//! asking anybody, and records its decisions in the log a moment later, many with one command.
//!
//! ```text
//! (here)         executes an operation on the state and earlier decisions, keeps it in the journal, and returns
//! own            what this node may decide about, and the open journal
//! record         records the journal: one command at a time, while the next journal fills up
//! small_files    stores the bytes of small files on other nodes before that
//! journal_file   a copy of the journal on this node's disk
//! at_risk        which inodes are concerned if it is lost
//! recover        records the journal of the last process
//! in_log         what only the log can decide
//! recall         returns directories to other nodes
//! existing       asks for existing directories
//! allowance      the parts of quotas that decisions may use
//! host           what differs between replicas and light members
//! pending        shows decisions until the state has them
//! changes        notices which directories are delegated to this node, and recalled
//! applied        which directories are delegated to any node
//! ```
//!
//! What this node cannot decide, it proposes like any other operation. Meanwhile it decides nothing about the
//! directories that this needs.

pub(crate) mod allowance;
pub(crate) mod applied;
pub(crate) mod at_risk;
pub(crate) mod changes;
pub(crate) mod existing;
pub(crate) mod host;
pub(crate) mod in_log;
pub(crate) mod journal_file;
pub(crate) mod own;
pub(crate) mod pending;
pub(crate) mod recall;
pub(crate) mod record;
pub(crate) mod recover;
pub(crate) mod small_files;

pub(crate) use changes::DelegationChanges;

use crate::kv::Table;
use crate::kv::overlay::{Overlay, Rows};
use crate::member::chunk_ids::ChunkIds;
use crate::member::propose::Proposer;
use crate::member::request_log::RequestLog;
use crate::member::route::Route;
use crate::state::{self, StateView};
use at_risk::AtRisk;
use futures::future::BoxFuture;
use hfcache_base::handover::Topic;
use hfcache_base::limits::{INLINE_MAX, LATE_BYTES_MAX, OPERATION_TIMEOUT};
use hfcache_base::meta::{Applied, Change, JournalEntry, NewNode, Op, Piece, Reply, Subject, Usage};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::{Chunks, Clock, Disk, MetaView};
use hfcache_base::{Error, HandoverLog, InodeId, Kind, Result, SessionId, wire};
use host::{DecidedState, DelegationHost};
use journal_file::JournalFile;
use own::{Held, OwnDelegations};
use parking_lot::Mutex;
use pending::PendingRows;
use serde_bytes::ByteBuf;
use small_files::SmallFiles;
use std::collections::BTreeSet;
use std::ops::ControlFlow::{self, Break, Continue};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Notify, watch};

/// The handover record about how many numbers of inodes are taken.
const NUMBERED: &[u8] = b"numbered";
/// How many numbers to take at a time.
const NUMBERS: u32 = 1 << 16;

/// What a decision changes on this node. Usage, totals and the trash are left to the log.
const fn is_shown(table: Table, is_deletion: bool) -> bool {
    // The shards of a chunk that seems to be gone would be deleted, although the decision can still be lost.
    if matches!(table, Table::Chunk) {
        return !is_deletion;
    }
    matches!(
        table,
        Table::Inode
            | Table::Dentry
            | Table::Extent
            | Table::Orphan
            | Table::Xattr
            | Table::Names
            | Table::DirName
            | Table::Delegation
            | Table::Delegated
            | Table::Index
    )
}

/// What came of an attempt to decide.
enum Attempt {
    Done(Result<Reply>),
    /// The log has to catch up first.
    Full,
    /// Only the log can decide this.
    Log,
    /// Try again once this has fetched what is not cached.
    Uncached(BoxFuture<'static, Result<()>>),
}

/// An operation that has succeeded on a snapshot, and is not a decision yet.
struct Executed {
    session: SessionId,
    entry: JournalEntry,
    reply: Reply,
    changes: Vec<Change>,
    rows: Rows,
    growth: Vec<(Subject, Usage)>,
    /// The directories that it needs, and the other inodes that it changes.
    needed: BTreeSet<InodeId>,
    changed: Vec<InodeId>,
}

pub struct Delegations {
    host: Arc<dyn DelegationHost>,
    route: Arc<dyn Route>,
    proposer: Arc<Proposer>,
    requests: Arc<RequestLog>,
    clock: Arc<dyn Clock>,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    handover: Arc<HandoverLog>,
    at_risk: AtRisk,
    small_files: SmallFiles,
    /// Whether new directories are delegated to this node.
    enabled: AtomicBool,
    own: Mutex<OwnDelegations>,
    /// The open journal may be due.
    changed: Notify,
    /// How many journals are in the log.
    recorded: watch::Sender<u64>,
}

impl Delegations {
    pub(crate) fn new(
        host: Arc<dyn DelegationHost>,
        proposer: Arc<Proposer>,
        handover: Arc<HandoverLog>,
        chunk_ids: Arc<ChunkIds>,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
    ) -> Arc<Self> {
        Arc::new(Self {
            host,
            route: proposer.route.clone(),
            requests: proposer.requests.clone(),
            clock: proposer.clock.clone(),
            proposer,
            at_risk: AtRisk(handover.clone()),
            handover,
            disk,
            dir,
            small_files: SmallFiles::new(chunk_ids),
            enabled: AtomicBool::new(false),
            own: Mutex::default(),
            changed: Notify::new(),
            recorded: watch::channel(0).0,
        })
    }

    /// Records what the last run of this node decided and could not record any more. From then on, new
    /// directories are delegated to this node if `enabled`.
    pub async fn start(&self, session: SessionId, chunks: Arc<dyn Chunks>, enabled: bool) -> Result<()> {
        self.small_files.attach(chunks);
        if !planted(Bug::ForgottenJournal) {
            self.recover().await?;
        }
        // Both are 0 unless the last process had the same session.
        let created = self.handover.get(Topic::Session, NUMBERED)?.unwrap_or_default();
        let recorded = if created > 0 { self.journaled(session).await?.unwrap_or_default() } else { 0 };
        self.requests.decisions_settled(recorded);
        let file = JournalFile::create(&self.disk, &self.dir, session)?;
        let mut own = self.own.lock();
        own.session = Some(session);
        own.next = recorded;
        own.created = created;
        own.numbered = own.created;
        own.file = Some(file);
        let end = own.end(session);
        self.host.change_pending(Box::new(move |pending| *pending = PendingRows::after(end)));
        self.enabled.store(enabled, Ordering::Relaxed);
        Ok(())
    }

    /// Returns everything: the session is about to end.
    pub async fn end(&self) -> Result<()> {
        self.enabled.store(false, Ordering::Relaxed);
        let held: Vec<InodeId> = self.own.lock().held.keys().copied().collect();
        self.give_back(&held).await?;
        let mut own = self.own.lock();
        if own.held.is_empty() && own.open.is_empty() && own.file.take().is_some() {
            own.session = None;
            // Otherwise the next run could not tell that nothing was lost.
            JournalFile::remove(&self.disk, &self.dir)?;
        }
        Ok(())
    }

    /// Executes an operation of this node: at once if everything it needs is delegated to this node, else in
    /// the log. For `request` see [`hfcache_base::seam::Meta::commit_for`].
    pub async fn commit(self: &Arc<Self>, request: u64, op: Op) -> Result<Reply> {
        if self.requests.check_done(request)? {
            let Op::Create { parent, name, .. } = op else { return Ok(Reply::Done) };
            let attr = self.host.read(|state| StateView::new(state).lookup(parent, &name)).await?;
            return Ok(Reply::Entry { attr, created: true });
        }
        let end = self.clock.now().after(OPERATION_TIMEOUT);
        loop {
            let mut recorded = self.recorded.subscribe();
            recorded.mark_unchanged();
            match self.decide(request, &op)? {
                Attempt::Done(reply) => {
                    if reply.is_ok() && is_large(&op) {
                        self.recorded().await?;
                    }
                    return reply;
                }
                Attempt::Log => return self.commit_in_log(request, self.with_delegation(op)).await,
                Attempt::Uncached(fetch) => fetch.await?,
                Attempt::Full => {
                    self.want();
                    tokio::select! {
                        _ = recorded.changed() => {}
                        () = self.clock.sleep(end.since(self.clock.now())) => {
                            return Err(Error::new(Kind::TimedOut, "no quorum"));
                        }
                    }
                }
            }
        }
    }

    /// Asks for the delegation of a new directory.
    fn with_delegation(&self, op: Op) -> Op {
        match op {
            Op::Create { parent, name, node: NewNode::Directory, mode, umask, uid, gid, .. }
                if self.enabled.load(Ordering::Relaxed) =>
            {
                Op::CreateDelegated { parent, name, mode, umask, uid, gid }
            }
            op => op,
        }
    }

    fn decide(self: &Arc<Self>, request: u64, op: &Op) -> Result<Attempt> {
        let mut own = self.own.lock();
        if own.held.is_empty() {
            return Ok(Attempt::Log);
        }
        let state = self.host.state();
        let executed = self.execute(&own, state.as_ref(), op);
        if let Some(fetch) = state.fetch_missing() {
            return Ok(Attempt::Uncached(fetch));
        }
        // Else the rows shown so far would have to be copied.
        drop(state);
        let executed = match executed {
            Ok(Continue(executed)) => executed,
            Ok(Break(attempt)) => return Ok(attempt),
            Err(e) if e.kind() == Kind::NotSupported => return Ok(Attempt::Log),
            Err(e) => return Err(e),
        };
        if !executed.growth.iter().all(|(subject, growth)| own.allowances.covers(*subject, *growth)) {
            self.reserve_for(&mut own, &executed);
            return Ok(Attempt::Log);
        }
        match self.keep(&mut own, request, executed) {
            Ok((reply, applied)) => {
                drop(own);
                self.host.notify(&applied);
                Ok(Attempt::Done(Ok(reply)))
            }
            Err(e) => {
                tracing::warn!(error = %e, "cannot write the journal; using the log");
                Ok(Attempt::Log)
            }
        }
    }

    /// Changes nothing. Breaks unless there is a decision to keep.
    fn execute(
        &self,
        own: &OwnDelegations,
        state: &dyn DecidedState,
        op: &Op,
    ) -> Result<ControlFlow<Attempt, Executed>> {
        let session = self.route.session().live()?;
        let now = self.clock.now();
        let needed = state::directories_of(state, op)?;
        let is_held = |dir| {
            !own.in_log.contains_key(dir)
                && own.held.get(dir).is_some_and(|held| held.is_ready && self.route.is_settled(held.since))
        };
        let has_numbers = own.created < u32::MAX && session.can_number_inodes();
        if own.session != Some(session) || !has_numbers || needed.is_empty() || !needed.iter().all(is_held) {
            return Ok(Break(Attempt::Log));
        }
        self.route.admit(op)?;
        if content_of(op).is_some_and(|ino| !own.may_change_content(ino, now)) {
            return Ok(Break(Attempt::Log));
        }
        if own.is_full(now) {
            return Ok(Break(Attempt::Full));
        }
        if small_files::bytes_of(op) > 0 && !self.small_files.has_space() {
            return Ok(Break(Attempt::Log));
        }
        let ino = InodeId::of_session(session, own.created);
        let entry = JournalEntry { time: own.now(now, self.clock.wall()), ino, op: op.clone() };
        let mut after = Overlay::new(state);
        let decided = state::decide(&mut after, session, &entry)?;
        // Asked afterwards, because reading may have found damage.
        let Some(decided) = decided.filter(|_| self.host.can_decide(op)) else {
            return Ok(Break(Attempt::Log));
        };
        let reply = match decided.reply {
            Ok(reply) if !after.rows.is_empty() => reply,
            reply => return Ok(Break(Attempt::Done(reply.map_err(Error::from)))),
        };
        let changed = at_risk::changed_by(&StateView::new(state), &entry);
        Ok(Continue(Executed {
            session,
            entry,
            reply,
            changes: decided.changes,
            rows: after.rows,
            growth: decided.growth,
            needed,
            changed,
        }))
    }

    /// Adds a decision to the journal, and shows it. Also returns what the sinks have to be told.
    fn keep(&self, own: &mut OwnDelegations, request: u64, executed: Executed) -> Result<(Reply, Applied)> {
        let Executed { session, entry, reply, changes, mut rows, growth, needed, changed } = executed;
        let now = self.clock.now();
        if own.created == own.numbered {
            // The next process must not use them again.
            own.numbered = own.numbered.saturating_add(NUMBERS);
            self.handover.put(Topic::Session, NUMBERED, &own.numbered);
        }
        let bytes = ByteBuf::from(wire::encode(&entry));
        self.requests.deciding(request, own.next);
        self.handover.check()?;
        if let Some(file) = &mut own.file {
            file.append(own.next, &bytes)?;
        }
        self.at_risk.add(session, own.next, changed.into_iter().chain(needed.iter().copied()));
        own.next += 1;
        for (subject, growth) in growth {
            own.allowances.spend(subject, growth);
        }
        own.created += u32::from(matches!(reply, Reply::Entry { created: true, .. }));
        let late = small_files::bytes_of(&entry.op);
        let journal = own.closed + 1;
        if late > 0
            && let Some(ino) = content_of(&entry.op)
        {
            own.late.insert(ino, journal);
        }
        let has_work = own.open.push(bytes, late, now);
        for dir in needed {
            own.held.entry(dir).and_modify(|held| held.changed = now);
        }
        for change in &changes {
            match change {
                Change::DirectoryDelegated { dir, .. } => {
                    own.held.insert(*dir, Held::new(0, now, true));
                }
                // The new row of the inode contains the bytes, too.
                Change::Inode { ino, .. } => {
                    own.late.entry(*ino).and_modify(|last| *last = journal);
                }
                Change::DirectoryReturned(dir) => {
                    own.release(*dir);
                }
                _ => {}
            }
        }
        rows.retain(is_shown);
        self.host.change_pending(Box::new(|pending| pending.add(rows)));
        if has_work {
            self.changed.notify_one();
        }
        let changes = changes.into_iter().filter(Change::is_of_namespace).collect();
        Ok((reply, Applied { session, changes }))
    }

    /// See [`hfcache_base::seam::Meta::inline_max`].
    pub fn inline_max(&self, ino: InodeId) -> usize {
        let own = self.own.lock();
        if own.held.is_empty() || !self.small_files.has_space() {
            return INLINE_MAX;
        }
        let home = StateView::new(self.host.state()).home(ino).unwrap_or_default();
        if home.is_some_and(|dir| own.held.contains_key(&dir)) { LATE_BYTES_MAX } else { INLINE_MAX }
    }
}

/// The file whose bytes an operation changes.
fn content_of(op: &Op) -> Option<InodeId> {
    match op {
        Op::Commit { ino, .. } | Op::CommitWithAttr { ino, .. } | Op::Append { ino, .. } => Some(*ino),
        Op::SetAttr { ino, set } => set.size.map(|_| *ino),
        _ => None,
    }
}

/// Whether a program may expect that these bytes are safe when `close` returns, whatever happens to this
/// machine.
fn is_large(op: &Op) -> bool {
    let (Op::Commit { pieces, .. } | Op::CommitWithAttr { pieces, .. } | Op::Append { pieces, .. }) = op
    else {
        return false;
    };
    let bytes = |piece: &Piece| if let Piece::Chunk(extent) = piece { u64::from(extent.len) } else { 0 };
    pieces.iter().map(bytes).sum::<u64>() > LATE_BYTES_MAX as u64
}
