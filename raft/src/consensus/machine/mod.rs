//! The state machine for openraft: applies batches of entries, each in one transaction.
//!
//! Readers see a transaction immediately, but it is only synced every [`FLUSH_INTERVAL`]: the log is already
//! durable, and a restart replays what was lost. Everything a snapshot claims to contain is synced first,
//! because the log may be purged up to that point.

pub(crate) mod checksums;
pub(crate) mod compare;
pub(crate) mod database;
pub mod disk_space;
pub(crate) mod snapshot;
pub(crate) mod store;

use super::types::{Batch, Entry, LogId, Replies, SnapshotMeta, StoredMembership, Types};
use crate::kv::Write;
use crate::state;
use futures::{Stream, TryStreamExt};
use hfcache_base::meta::{Applied, Command};
use hfcache_base::{Kind, Result};
use metrics::{counter, histogram};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend};
use snapshot::Image;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use store::Store;
use tokio::time::Instant;

pub const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// Most commands per transaction, so that readers see progress during long replays and the runtime is not
/// blocked.
const COMMANDS_PER_TXN: usize = 1_024;

pub type Raft = openraft::Raft<Types, StateMachine>;
pub type StateSnapshot = openraft::type_config::alias::SnapshotOf<Types, Image>;

pub struct StateMachine {
    store: Arc<Store>,
    /// A snapshot was created in this run, so there is one to return.
    has_snapshot: Arc<AtomicBool>,
}

impl StateMachine {
    pub fn new(store: Arc<Store>) -> Self {
        Self { store, has_snapshot: Arc::new(AtomicBool::new(false)) }
    }

    /// Applies entries in one transaction and sends the replies once it is committed.
    async fn apply_some(&self, entries: Vec<EntryResponder<Types>>) -> Result<()> {
        let (entries, responders): (Vec<Entry>, Vec<Option<ApplyResponder<Types>>>) =
            entries.into_iter().unzip();
        let started = Instant::now();
        let replies = self
            .store
            .write(|writer| {
                let mut replies = Vec::with_capacity(entries.len());
                let mut applied = Vec::new();
                let mut at = None;
                for entry in &entries {
                    replies.push(apply_entry(writer, entry, &mut applied)?);
                    at = Some(entry.log_id);
                }
                store::set_position(writer, at)?;
                Ok((replies, applied, at))
            })
            .await?;
        histogram!("hfcache_apply_seconds").record(started.elapsed());
        counter!("hfcache_applied_commands_total").increment(replies.iter().map(|r| r.0.len() as u64).sum());
        for (responder, replies) in responders.into_iter().zip(replies) {
            if let Some(responder) = responder {
                responder.send(replies);
            }
        }
        Ok(())
    }
}

/// Applies one entry and adds its changes to `applied`.
pub(crate) fn apply_entry(
    writer: &mut dyn Write,
    entry: &Entry,
    applied: &mut Vec<Applied>,
) -> Result<Replies> {
    match &entry.payload {
        EntryPayload::Blank => Ok(Replies::default()),
        EntryPayload::Membership(membership) => {
            let stored = StoredMembership::new(Some(entry.log_id), membership.clone());
            store::set_membership(writer, &stored)?;
            Ok(Replies::default())
        }
        EntryPayload::Normal(Batch { term: Some(term), commands, .. })
            if *term != entry.log_id.committed_leader_id().term =>
        {
            Ok(Replies(vec![Err(Kind::NotLeader); commands.len()]))
        }
        EntryPayload::Normal(Batch { now, commands, .. }) => {
            let mut replies = Vec::with_capacity(commands.len());
            for command in commands.iter() {
                let Command { session, sequence, op, .. } = command;
                let index = entry.log_id.index;
                let op = op.describe().name;
                let _span = tracing::debug_span!("apply", index, %session, sequence, op).entered();
                let outcome = state::apply(writer, *now, command)?;
                replies.push(outcome.reply);
                applied.push(outcome.applied);
            }
            Ok(Replies(replies))
        }
    }
}

fn weight(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(batch) => batch.commands.len().max(1),
        _ => 1,
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Image;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let reader = self.store.reader();
        store::position(&reader).map_err(io::Error::other)
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut some = Vec::new();
        let mut commands = 0;
        while let Some(next) = entries.try_next().await? {
            commands += weight(&next.0);
            some.push(next);
            if commands >= COMMANDS_PER_TXN {
                commands = 0;
                self.apply_some(std::mem::take(&mut some)).await.map_err(io::Error::other)?;
                tokio::task::yield_now().await;
            }
        }
        if some.is_empty() {
            return Ok(());
        }
        self.apply_some(some).await.map_err(io::Error::other)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { store: self.store.clone(), has_snapshot: self.has_snapshot.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, image: Image) -> Result<(), io::Error> {
        snapshot::install(&self.store, meta, image).await.map_err(io::Error::other)?;
        self.has_snapshot.store(true, Ordering::Release);
        tracing::info!(at = ?meta.last_log_id, "installed snapshot");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<StateSnapshot>, io::Error> {
        if !self.has_snapshot.load(Ordering::Acquire) {
            return Ok(None);
        }
        current(&self.store).map(Some).map_err(io::Error::other)
    }
}

/// The newest state as a snapshot. Pins its pages until it is dropped.
fn current(store: &Store) -> Result<StateSnapshot> {
    let reader = store.reader();
    let (last_log_id, last_membership) = store::position(&reader)?;
    let meta = SnapshotMeta { last_log_id, last_membership };
    Ok(Snapshot { meta, snapshot: Image::Live(reader) })
}

/// Creates snapshots. The state is already on disk, so this only syncs it; it is sent when a node needs one.
pub struct Builder {
    store: Arc<Store>,
    has_snapshot: Arc<AtomicBool>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Image;

    async fn build_snapshot(&mut self) -> Result<StateSnapshot, io::Error> {
        let position = {
            let reader = self.store.reader();
            store::position(&reader).map_err(io::Error::other)?
        };
        self.store.flush().await.map_err(io::Error::other)?;
        self.has_snapshot.store(true, Ordering::Release);
        let (last_log_id, last_membership) = position;
        Ok(Snapshot { meta: SnapshotMeta { last_log_id, last_membership }, snapshot: Image::Claim })
    }
}
