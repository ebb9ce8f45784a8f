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
use crate::state::{self, StateView};
use hfcache_base::seam::Disk;
use hfcache_base::{ClusterMap, Error, NodeId, Result};
use openraft::storage::{RaftLogReader, RaftLogStorage};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, LogIdOptionExt, Membership};
use redb::Durability;
use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

pub struct Survivor {
    log: LogStore,
    store: Arc<Store>,
}

impl Survivor {
    /// Opens the files of a stopped node: DATA/raft. [`hfcache_base::Kind::NotFound`] if there are none.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self> {
        let log = dir.join(LOG_FILE);
        disk.open(&log, false)?;
        let log = LogStore::open(&disk, &log, LogRetention::default())?;
        let store = Arc::new(Store::open(disk, dir)?);
        // The whole cluster is about to depend on these files.
        log.file().check(u64::MAX)?;
        store.file().check(u64::MAX)?;
        Ok(Self { log, store })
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
        Ok(Self { log, store })
    }

    /// The state, without log entries that were not applied yet.
    pub fn view(&self) -> StateView<Reader> {
        StateView::new(self.store.reader())
    }

    pub fn map(&self) -> Arc<ClusterMap> {
        self.store.map()
    }

    /// The voters, as far as this node knows. In Raft, the newest membership in the log counts, even if
    /// nobody has committed it.
    pub fn voters(&self) -> Result<BTreeSet<NodeId>> {
        let (applied, membership) = store::position(&self.store.reader())?;
        let mut voters = membership.membership().voter_ids().map(NodeId).collect();
        let mut next = applied.next_index();
        loop {
            let entries = self.log.read_remaining(next, u64::MAX, READ_BYTES)?;
            let Some(last) = entries.last() else { return Ok(voters) };
            next = last.log_id.index + 1;
            for entry in &entries {
                if let EntryPayload::Membership(newer) = &entry.payload {
                    voters = newer.voter_ids().map(NodeId).collect();
                }
            }
        }
    }

    /// Whether these files are known to be an old copy. Then this node is no voter that the cluster could
    /// count on.
    pub fn has_forgotten(&self) -> bool {
        self.log.has_forgotten()
    }

    /// Index of the newest log entry.
    pub async fn last(&self) -> Result<u64> {
        let log = self.log.clone().get_log_state().await.map_err(Error::io)?;
        Ok(log.last_log_id.index().unwrap_or(0).max(self.store.applied_index()))
    }

    /// Makes `me`, the owner of these files, the only voter. If it fails, the state is unchanged.
    pub async fn recover(mut self, me: NodeId) -> Result<()> {
        let log = self.log.get_log_state().await.map_err(Error::io)?;
        let vote = self.log.read_vote().await.map_err(Error::io)?;
        let vote = Vote::new(vote.map_or(0, |vote| vote.leader_id.term) + 1, me.0);
        self.log.save_vote(&vote).await.map_err(Error::io)?;
        let (applied, _) = store::position(&self.store.reader())?;
        let end = log.last_log_id.next_index().max(applied.next_index());
        let at = LogId::new(vote.leader_id.to_committed(), end);
        let from = applied.next_index();
        let rows = &self.log;
        let write = |writer: &mut dyn Write| {
            let mut next = from;
            let mut seen = Vec::new();
            while next < end {
                let entries = rows.read(next, end, READ_BYTES)?;
                if entries.is_empty() {
                    return Err(missing(next));
                }
                for entry in &entries {
                    apply_entry(writer, entry, &mut seen)?;
                }
                seen.clear();
                next += entries.len() as u64;
            }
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
