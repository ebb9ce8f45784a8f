//! Recovery from a lost majority: rewrites the files of a stopped node so that it continues as the only
//! voter.
//!
//! All entries in the log that were not applied yet are applied, whether or not they are known to be
//! committed: some were acknowledged to users, and nobody is left to tell which. The state then gets the
//! position of an entry that no other node can have, and a membership of this node alone. All of this is one
//! transaction, so a crash leaves either the old or the new state. openraft drops the log up to that position
//! at the next start.
//!
//! Other members of the old cluster may have applied different entries at the same positions, so they must
//! never follow this node's log. Members of different generations of a cluster do not talk to each other
//! (`hfcache_net::NewerMember`). They come back with an empty log and get a snapshot.

use super::backup;
use super::log::sizes::LogRetention;
use super::log::{LogStore, READ_BYTES, missing};
use super::machine::apply_entry;
use super::machine::store::{self, Store};
use super::node::LOG_FILE;
use super::types::{LogId, StoredMembership, Vote};
use crate::kv::Write;
use crate::kv::on_disk::Reader;
use crate::kv::overlay::{Overlay, Rows};
use crate::state::{self, StateView};
use hfcache_base::seam::Disk;
use hfcache_base::{Error, NodeId, Result};
use openraft::storage::{RaftLogReader, RaftLogStorage};
use openraft::vote::RaftLeaderId;
use openraft::{LogIdOptionExt, Membership};
use redb::Durability;
use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

pub struct Survivor {
    log: LogStore,
    store: Arc<Store>,
    /// What the rest of the log changes. After a crash, the state file lacks the last acknowledged entries.
    unapplied: Arc<Rows>,
}

impl Survivor {
    fn new(log: LogStore, store: Arc<Store>) -> Result<Self> {
        let mut state = Overlay::new(store.reader());
        let (mut applied, _) = store::position(&state)?;
        let (_, last) = log.newest();
        while applied < last {
            let entries = log.read(applied.next_index(), u64::MAX, READ_BYTES)?;
            applied = Some(entries.last().ok_or_else(|| missing(applied.next_index()))?.log_id);
            for entry in &entries {
                apply_entry(&mut state, entry, &mut Vec::new())?;
            }
        }
        store::set_position(&mut state, applied)?;
        Ok(Self { log, store, unapplied: Arc::new(state.rows) })
    }

    /// Opens the files of a stopped node: DATA/raft. [`hfcache_base::Kind::NotFound`] if there are none.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self> {
        let log = dir.join(LOG_FILE);
        disk.open(&log, false)?;
        let log = LogStore::open(&disk, &log, LogRetention::default())?;
        let store = Arc::new(Store::open(disk, dir)?);
        // The whole cluster is about to depend on these files.
        log.file().check_pages(u64::MAX)?;
        store.file().check_pages(u64::MAX)?;
        Self::new(log, store)
    }

    /// Creates the files of a node in the empty directory `dir`, with the state in a backup.
    pub async fn from_backup(
        disk: Arc<dyn Disk>,
        dir: &Path,
        backup: impl Read + Send + 'static,
    ) -> Result<Self> {
        disk.create_dir(dir)?;
        let log = LogStore::open(&disk, &dir.join(LOG_FILE), LogRetention::default())?;
        let store = Arc::new(Store::open(disk, dir)?);
        store.replace(move |db| backup::load(db, backup, Durability::Immediate, &|_| ())).await?;
        // Entries that this node gets later must be newer than the state.
        let (applied, _) = store::position(&store.reader())?;
        let vote = Vote::new(applied.map_or(0, |at| at.leader_id.term), 0);
        log.clone().save_vote(&vote).await.map_err(Error::io)?;
        Self::new(log, store)
    }

    fn state(&self) -> Overlay<Reader, Arc<Rows>> {
        Overlay { under: self.store.reader(), rows: self.unapplied.clone() }
    }

    /// The files as [`Survivor::recover`] would leave them.
    pub fn view(&self) -> StateView<Overlay<Reader, Arc<Rows>>> {
        StateView::new(self.state())
    }

    /// The voters, as far as this node knows. In Raft, the newest membership in the log counts, even if
    /// nobody has committed it.
    pub fn voters(&self) -> Result<BTreeSet<NodeId>> {
        let (_, membership) = store::position(&self.state())?;
        Ok(membership.membership().voter_ids().map(NodeId).collect())
    }

    /// Whether these files are known to be an old copy. Then this node is no voter that the cluster could
    /// count on.
    pub fn has_forgotten(&self) -> bool {
        self.log.has_forgotten()
    }

    /// Index of the newest log entry.
    pub fn last(&self) -> u64 {
        let (_, last) = self.log.newest();
        last.index().unwrap_or(0).max(self.store.applied_index())
    }

    /// Makes `me`, the owner of these files, the only voter. If it fails, the state is unchanged.
    pub async fn recover(mut self, me: NodeId) -> Result<()> {
        let vote = self.log.read_vote().await.map_err(Error::io)?;
        let vote = Vote::new(vote.map_or(0, |vote| vote.leader_id.term) + 1, me.0);
        self.log.save_vote(&vote).await.map_err(Error::io)?;
        let at = LogId::new(vote.leader_id.to_committed(), self.last() + 1);
        let write = |writer: &mut dyn Write| {
            self.unapplied.write_to(writer)?;
            state::skip_ids(writer)?;
            state::trust(writer, me)?;
            state::light::remove_all(writer)?;
            let alone = Membership::new_with_defaults(vec![BTreeSet::from([me.0])], []);
            store::set_membership(writer, &StoredMembership::new(Some(at), alone))?;
            store::set_position(writer, Some(at))?;
            Ok(((), Vec::new(), Some(at)))
        };
        self.store.write(write).await.map_err(|e| e.context("rewrite state"))?;
        self.store.flush().await?;
        // Whatever this node has forgotten is given up, and the others come back with empty logs.
        self.log.change_rollback_record(|record| {
            record.start_again();
            record.others.clear();
        });
        self.log.checkpoint().await
    }
}
