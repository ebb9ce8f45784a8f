//! The state file of this node: provides snapshots for readers, serializes writes, and notifies subscribers
//! of applied batches.

use super::checksums::{Checksums, Comparison, StateChecksum};
use super::database::{DatabaseFile, commit_for_restart, open_database};
use super::disk_space::DiskSpace;
use crate::consensus::lease::settle::Settling;
use crate::consensus::log::records::{Position, StoredMembershipRecord};
use crate::consensus::types::{LogId, StoredMembership};
use crate::delegations::applied::Delegated;
use crate::delegations::pending::{JournalEnd, PendingRows, WithDecisions};
use crate::kv::on_disk::{Reader, Writer, failed};
use crate::kv::overlay::{Overlay, Rows};
use crate::kv::{Read, Table, Write};
use crate::state::{self, StateView};
use futures::future::OptionFuture;
use hfcache_base::meta::{Applied, Change, SharedMap};
use hfcache_base::seam::{ChangeSink, Disk, Wait};
use hfcache_base::{Error, Kind, Result, blocking, wire};
use parking_lot::RwLock;
use redb::{Database, Durability};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use tokio::sync::{Mutex, watch};

/// The size of the page cache: enough for the inner pages of a large state. The kernel caches the others, and
/// gives that memory back when jobs need it.
const CACHE_BYTES: usize = 16 << 20;
pub(crate) const STATE_FILE: &str = "state.redb";
/// A new state being built from a snapshot.
const NEXT: &str = "state.next.redb";
/// Keys in [`Table::Single`]. The state machine uses no keys with this prefix.
const APPLIED: &[u8] = b"raft.applied";
const MEMBERSHIP: &[u8] = b"raft.membership";
const FORMAT_KEY: &[u8] = b"raft.format";
/// Layout version of the state file.
const FORMAT: u8 = 3;

/// Sees the rows that each transaction writes. The transaction counts as applied here once the returned
/// future has finished.
pub(crate) trait RowSink: Send + Sync + 'static {
    fn written(&self, state: Reader, index: u64, rows: &Rows, applied: &[Applied]) -> Result<Option<Wait>>;
    fn replaced(&self, state: Reader, index: u64) -> Option<Wait>;
}

/// What readers see. Replaced as a whole, so that each decision is always in one of the parts.
#[derive(Clone)]
struct Latest {
    /// The newest committed state. Cached, because most readers only look up very little.
    reader: Reader,
    pending: PendingRows,
    delegated: Arc<Delegated>,
}

impl Latest {
    fn new(reader: Reader) -> Result<Self> {
        let delegated = Arc::new(Delegated::read(&reader)?);
        Ok(Self { reader, pending: PendingRows::default(), delegated })
    }

    fn advance(&mut self, reader: Reader, applied: &[Applied]) {
        self.reader = reader;
        if Delegated::is_changed_by(applied) {
            Arc::make_mut(&mut self.delegated).apply(applied);
        }
        self.pending.apply(applied);
    }
}

/// The state, shared by the state machine, which writes it, and all readers.
pub struct Store {
    files: Arc<dyn Disk>,
    dir: PathBuf,
    db: RwLock<(Arc<Database>, Arc<DatabaseFile>)>,
    latest: RwLock<Latest>,
    /// A lock that is held while a transaction is written or the file is replaced.
    gate: Mutex<()>,
    /// Something was committed without a sync.
    dirty: watch::Sender<bool>,
    applied: watch::Sender<u64>,
    settling: Settling,
    checksums: parking_lot::Mutex<Checksums>,
    disk: Arc<DiskSpace>,
    sinks: RwLock<Vec<Arc<dyn ChangeSink>>>,
    row_sink: OnceLock<Arc<dyn RowSink>>,
    map: RwLock<SharedMap>,
}

impl Store {
    pub fn open(files: Arc<dyn Disk>, dir: &Path) -> Result<Self> {
        files.remove(&dir.join(NEXT))?;
        let disk = DiskSpace::open(files.clone(), dir)?;
        let (db, file) = open_database(&files, &dir.join(STATE_FILE), CACHE_BYTES)?;
        check_format(&db).map_err(|e| e.context(format!("open {}", dir.join(STATE_FILE).display())))?;
        let (applied, _) = watch::channel(0);
        let latest = RwLock::new(Latest::new(Reader::new(&db)?)?);
        let store = Self {
            files,
            dir: dir.to_owned(),
            latest,
            db: RwLock::new((Arc::new(db), file)),
            gate: Mutex::new(()),
            dirty: watch::Sender::new(false),
            applied,
            settling: Settling::default(),
            checksums: Default::default(),
            disk,
            sinks: RwLock::new(Vec::new()),
            row_sink: OnceLock::new(),
            map: RwLock::default(),
        };
        if let Some(at) = store.refresh()? {
            // It is unknown how much of it other nodes have applied.
            store.settling.all_changed(at.index);
        }
        Ok(store)
    }

    /// A consistent snapshot of the newest committed state, the same on all nodes at the same index.
    pub fn reader(&self) -> Reader {
        self.latest.read().reader.clone()
    }

    /// The newest state as users of this node see it, and which directories are delegated.
    pub fn decided(&self) -> (WithDecisions<Reader>, Arc<Delegated>) {
        let latest = self.latest.read();
        (latest.pending.over(latest.reader.clone()), latest.delegated.clone())
    }

    /// Whether what was read may be wrong, because the state is damaged or could not be written. This node
    /// has to start again.
    pub fn is_broken(&self) -> bool {
        self.db.read().1.is_broken()
    }

    pub(crate) fn file(&self) -> Arc<DatabaseFile> {
        self.db.read().1.clone()
    }

    pub fn delegated(&self) -> Arc<Delegated> {
        self.latest.read().delegated.clone()
    }

    pub(crate) fn change_pending(&self, change: impl FnOnce(&mut PendingRows)) {
        change(&mut self.latest.write().pending);
    }

    /// Notifies the sinks of changes that this node has decided.
    pub fn notify_decided(&self, applied: &Applied) {
        self.sinks.read().iter().for_each(|sink| sink.applied(std::slice::from_ref(applied)));
    }

    /// The newest applied log index, to read or wait for changes.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    pub fn applied_index(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Which changes may not be applied on all nodes yet.
    pub fn settling(&self) -> &Settling {
        &self.settling
    }

    pub fn disk_space(&self) -> &Arc<DiskSpace> {
        &self.disk
    }

    pub async fn wait_applied(&self, index: u64) {
        let mut applied = self.applied.subscribe();
        // The sender lives as long as `self`.
        let _never = applied.wait_for(|at| *at >= index).await;
    }

    pub fn map(&self) -> SharedMap {
        self.map.read().clone()
    }

    /// Notifies a sink of all changes from now on.
    pub fn subscribe(&self, sink: Arc<dyn ChangeSink>) {
        self.sinks.write().push(sink);
    }

    /// Registers the sink for changed rows. Call this before the first transaction.
    pub(crate) fn watch_rows(&self, sink: Arc<dyn RowSink>) {
        self.row_sink.get_or_init(|| sink);
    }

    /// Drops all sinks, which may hold references to this state.
    pub fn unsubscribe_all(&self) {
        self.sinks.write().clear();
    }

    /// Runs `change` in one transaction. Readers see it at once; it is durable after the next
    /// [`Store::flush`]. Then notifies the sinks and advances the applied index. If it fails, nothing has
    /// changed.
    pub async fn write<T>(
        &self,
        change: impl FnOnce(&mut dyn Write) -> Result<(T, Vec<Applied>, Option<LogId>)>,
    ) -> Result<T> {
        let _gate = self.gate.lock().await;
        let db = self.db.read().0.clone();
        // The commands of a batch change the same rows again and again, such as the directory that files are
        // created in.
        let mut state = Overlay::new(self.reader());
        let (value, all, at) = change(&mut state)?;
        let mut txn = db.begin_write().map_err(failed)?;
        txn.set_durability(Durability::None).map_err(failed)?;
        let checksum = {
            let mut writer = Writer::new(&txn)?;
            state.rows.write_to(&mut writer)?;
            writer.change_of_checksum()
        };
        let applied = self.latest.read().pending.unnotified(&all);
        if !applied.is_empty() {
            let sinks = self.sinks.read().clone();
            for wait in sinks.iter().filter_map(|sink| sink.announced(&applied)) {
                wait.await;
            }
        }
        if let Some(at) = at {
            // Before the change is visible, but after the wait: until then, reads return the old values
            // immediately, and the wait may depend on one of them.
            self.settling.changed(at.index, &applied);
        }
        txn.commit().map_err(failed)?;
        let reader = self.reader().newer(&db)?;
        self.latest.write().advance(reader, &applied);
        self.checksums.lock().changed(checksum, at.map(|at| at.index));
        self.dirty.send_replace(true);
        if applied.iter().any(|one| one.changes.contains(&Change::Map)) {
            self.refresh_map(self.reader())?;
        }
        let rows_told = match self.row_sink.get().zip(at) {
            Some((sink, at)) => sink.written(self.reader(), at.index, &state.rows, &all)?,
            None => None,
        };
        drop(state);
        if !applied.is_empty() {
            self.notify(|sink| sink.applied(&applied)).await;
        }
        OptionFuture::from(rows_told).await;
        if let Some(at) = at {
            self.applied.send_replace(at.index);
        }
        Ok(value)
    }

    /// Makes the sinks drop everything they remember.
    pub async fn forget_caches(&self) {
        self.notify(|sink| sink.replaced()).await;
    }

    /// Notifies all sinks and waits for what they must finish first.
    async fn notify(&self, what: impl Fn(&dyn ChangeSink)) {
        let waits: Vec<Wait> = {
            let sinks = self.sinks.read();
            sinks.iter().for_each(|sink| what(sink.as_ref()));
            sinks.iter().filter_map(|sink| sink.unfinished()).collect()
        };
        for wait in waits {
            wait.await;
        }
    }

    /// Waits until there is something to flush.
    pub async fn is_dirty(&self) {
        let mut dirty = self.dirty.subscribe();
        // The sender lives as long as `self`.
        let _never = dirty.wait_for(|dirty| *dirty).await;
    }

    /// Makes everything written so far durable.
    pub async fn flush(self: &Arc<Self>) -> Result<()> {
        if !*self.dirty.borrow() {
            return Ok(());
        }
        let _gate = self.gate.lock().await;
        self.dirty.send_replace(false);
        let db = self.db.read().0.clone();
        let synced = blocking::run(move || commit_for_restart(db.begin_write().map_err(failed)?)).await;
        if synced.is_err() {
            self.dirty.send_replace(true);
        }
        synced
    }

    /// Checksums of the state at its newest positions, newest first. The first call reads the whole state.
    pub async fn newest_checksums(&self) -> Result<Vec<StateChecksum>> {
        let unknown = {
            let _gate = self.gate.lock().await;
            self.checksums.lock().unknown().map(|unknown| (unknown, self.reader()))
        };
        if let Some(((change, first), reader)) = unknown {
            let checksum = blocking::run(move || reader.checksum()).await?;
            first.get_or_init(|| checksum.wrapping_sub(change));
        }
        Ok(self.checksums.lock().newest())
    }

    /// Compares the state with that of another node.
    pub fn compare(&self, theirs: &[StateChecksum]) -> Comparison {
        self.checksums.lock().compare(theirs)
    }

    /// Atomically replaces the whole state with what `fill` writes. Existing readers keep the old state. If
    /// it fails, the old state remains.
    pub async fn replace(
        self: &Arc<Self>,
        fill: impl FnOnce(&Database) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let _gate = self.gate.lock().await;
        if self.is_broken() {
            // Otherwise what was read from the old state would count as good.
            return Err(Error::new(Kind::Io, "the state could not be written"));
        }
        let next = self.dir.join(NEXT);
        let path = self.dir.join(STATE_FILE);
        let dir = self.dir.clone();
        let files = self.files.clone();
        let (db, file) = blocking::run(move || {
            files.remove(&next)?;
            let (db, file) = open_database(&files, &next, CACHE_BYTES)?;
            fill(&db)?;
            check_format(&db)?;
            files.rename(&next, &path)?;
            files.sync_dir(&dir)?;
            Ok((db, file))
        })
        .await
        .map_err(|e| e.context("replace state"))?;
        let reader = Reader::new(&db)?;
        if let (Some(at), _) = position(&reader)? {
            // Before the new state is visible.
            self.settling.all_changed(at.index);
        }
        // Held to the end, so that the old file is not closed under a lock.
        let old = self.reader();
        old.keep_open(std::mem::replace(&mut *self.db.write(), (Arc::new(db), file)).0);
        *self.checksums.lock() = Checksums::default();
        let delegated = Arc::new(Delegated::read(&reader)?);
        {
            let mut latest = self.latest.write();
            if let Some(JournalEnd { session, .. }) = latest.pending.recorded()
                && let Some(next) = state::journaled(&reader, session)?
            {
                latest.pending.advance(session, next);
            }
            latest.reader = reader;
            latest.delegated = delegated;
        }
        self.dirty.send_replace(false);
        let at = self.refresh()?;
        let rows_told =
            self.row_sink.get().and_then(|sink| sink.replaced(self.reader(), self.applied_index()));
        self.notify(|sink| sink.replaced()).await;
        OptionFuture::from(rows_told).await;
        if let Some(at) = at {
            self.applied.send_replace(at.index);
        }
        Ok(())
    }

    /// Reloads map and position after the state was opened or replaced.
    fn refresh(&self) -> Result<Option<LogId>> {
        let reader = self.reader();
        let (at, _) = position(&reader)?;
        self.refresh_map(reader)?;
        self.applied.send_if_modified(|index| {
            // The caller wakes waiters, after notifying the sinks.
            *index = at.map_or(0, |at| at.index).max(*index);
            false
        });
        Ok(at)
    }

    fn refresh_map(&self, reader: Reader) -> Result<()> {
        let map = StateView::new(reader).map()?;
        *self.map.write() = Arc::new(map);
        Ok(())
    }
}

/// Rejects a state file with another layout and marks a new one.
fn check_format(db: &Database) -> Result<()> {
    let txn = db.begin_write().map_err(failed)?;
    {
        let mut writer = Writer::new(&txn)?;
        match writer.get(Table::Single, FORMAT_KEY)?.as_deref() {
            None => writer.put(Table::Single, FORMAT_KEY, &[FORMAT])?,
            Some([FORMAT]) => {}
            Some(other) => {
                return Err(Error::new(
                    Kind::Version,
                    format!("state layout {other:?}; this program supports {FORMAT}"),
                ));
            }
        }
    }
    commit_for_restart(txn)
}

/// The last log entry applied to a state, and the membership at that point.
pub fn position(state: &dyn Read) -> Result<(Option<LogId>, StoredMembership)> {
    let at = state.get(Table::Single, APPLIED)?.map(|v| wire::decode::<Position>(&v)).transpose()?;
    let membership = state.get(Table::Single, MEMBERSHIP)?;
    let membership = membership.map(|v| wire::decode::<StoredMembershipRecord>(&v)).transpose()?;
    Ok((at.and_then(|at| at.0).map(Into::into), membership.map(Into::into).unwrap_or_default()))
}

pub fn set_position(state: &mut dyn Write, at: Option<LogId>) -> Result<()> {
    state.put(Table::Single, APPLIED, &wire::encode(&Position(at.map(Into::into))))
}

pub fn set_membership(state: &mut dyn Write, membership: &StoredMembership) -> Result<()> {
    state.put(Table::Single, MEMBERSHIP, &wire::encode(&StoredMembershipRecord::from(membership)))
}
