//! Notices that this node runs from an old copy of its files, as after the rollback of a virtual machine, and
//! keeps it from harming the cluster. Raft relies on voters that never forget a vote or an entry.
//!
//! Each node counts the commits of its log that promise something. A voter tells that count to its *peers*,
//! the other voters, which keep it. After a start, a node exchanges no Raft message with another one before
//! it has asked what that one knows. A greater count there, or in a file outside of the Raft directory,
//! proves that it has forgotten something.
//!
//! Then it takes no part until so many sound voters have answered that each majority includes one of them.
//! Their newest vote and entry are at least what it has promised. From then on it only follows leaders, and
//! only elects candidates, that are as new. Once it is as new itself, it is sound again.

use crate::consensus::log::LogStore;
use crate::consensus::log::records::{CountReply, RaftCall, RollbackRecord};
use crate::consensus::machine::Raft;
use crate::consensus::machine::store::Store;
use crate::consensus::types::{LogId, Types, Vote};
use futures::future::join_all;
use hfcache_base::seam::{Call, Clock, Disk, Health, Net, ServiceId};
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{Error, Kind, NodeId, Result, blocking};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// How often peers are told a new count, and how long they may take to reply.
const INTERVAL: Duration = Duration::from_secs(1);
/// The pause between questions after a start.
const START_PAUSE: Duration = Duration::from_millis(100);
/// How long the only voter tries to ask its peers before it elects itself.
const ALONE_AFTER: Duration = Duration::from_millis(1_500);
/// A node whose calls arrive, but which cannot be asked this often, is believed without that. It may have a
/// new address, which this node only learns from the log.
const ASKS_MAX: u32 = 20;
/// Other members make up for missing voters.
const PEERS_MIN: usize = 2;
/// Rounds without hope before this node gives up. Until a newer node calls, it only knows the voters of its
/// old copy.
const FAILED_ROUNDS_MAX: u32 = 10;

const OLD_COPY: &str = "this node runs from an old copy of its metadata";
const RECOVER: &str =
    "stop the node with the newest metadata and run `hfcache recover` there; changes that it lacks are lost";

/// One set, or two while the voters are being changed.
type Voters = Vec<BTreeSet<u64>>;

/// A vote and an entry that are at least as new as all that this node has forgotten.
#[derive(Clone, Copy)]
struct Floor {
    vote: Option<Vote>,
    last: Option<LogId>,
}

impl Floor {
    fn allows_vote(&self, vote: Option<Vote>) -> bool {
        vote.map(|vote| vote.leader_id) >= self.vote.map(|vote| vote.leader_id)
    }
}

#[derive(Default)]
struct Known {
    /// The count of this node when it started.
    at_start: u64,
    /// Nodes that have answered since then, and the count that each was told.
    told: BTreeMap<NodeId, u64>,
    /// How often this node has tried to ask those that call it.
    asks: BTreeMap<NodeId, u32>,
    /// The voters according to the answer with the newest entry.
    voters: (Option<LogId>, Voters),
    floor: Option<Floor>,
}

pub(crate) struct RollbackDetector {
    net: Arc<dyn Net>,
    clock: Arc<dyn Clock>,
    log: LogStore,
    store: Arc<Store>,
    known: Mutex<Known>,
    detected: Notify,
}

/// A file with the count, outside of the Raft directory. It is never synced: an older count in it does no
/// harm.
#[derive(Clone)]
pub(crate) struct CountFile(pub Arc<dyn Disk>, pub PathBuf);

impl CountFile {
    fn encode(count: u64) -> Vec<u8> {
        let count = count.to_le_bytes();
        [&count[..], &crc32c::crc32c(&count).to_le_bytes()].concat()
    }

    /// Reads the count; `None` if it is missing or torn. Blocks.
    pub fn read(&self) -> Option<u64> {
        let bytes = self.0.open(&self.1, false).ok()?.read_bytes(0, 12).ok()?;
        Some(u64::from_le_bytes(*bytes.first_chunk()?)).filter(|count| Self::encode(*count) == bytes)
    }

    pub async fn write(&self, count: u64) {
        let Self(disk, path) = self.clone();
        let write = move || {
            let file = disk.open(&path, false).or_else(|_| disk.open(&path, true))?;
            file.write_at(&Self::encode(count), 0)
        };
        if let Err(e) = blocking::run(write).await {
            tracing::debug!(error = %e, file = %self.1.display(), "cannot note how far the log has come");
        }
    }
}

impl RollbackDetector {
    /// `noted` is the count in the [`CountFile`].
    pub fn new(
        net: Arc<dyn Net>,
        clock: Arc<dyn Clock>,
        log: LogStore,
        store: Arc<Store>,
        noted: Option<u64>,
    ) -> Self {
        let at_start = log.count();
        let known = Mutex::new(Known { at_start, ..Known::default() });
        let this = Self { net, clock, log, store, known, detected: Notify::new() };
        // `hfcache node rejoin` deletes the log on purpose.
        if let Some(noted) = noted.filter(|noted| *noted > at_start && !this.log.is_pristine()) {
            this.detect(noted, "its own data directory");
        }
        this
    }

    pub fn has_forgotten(&self) -> bool {
        self.log.has_forgotten()
    }

    /// What this node is waiting for, if it has forgotten something.
    pub fn waiting_for(&self) -> Option<String> {
        self.has_forgotten().then(|| match self.known.lock().floor {
            Some(_) => format!("{OLD_COPY}, and is catching up with the leader"),
            None => format!(
                "{OLD_COPY}, and cannot vote until enough of the other voters have told it what it missed. Start \
                 them. If they are gone for good, {RECOVER}"
            ),
        })
    }

    fn detect(&self, count: u64, rollback_record: impl std::fmt::Display) {
        if !self.has_forgotten() {
            tracing::warn!("{OLD_COPY}, as {rollback_record} shows; it does not vote until it has caught up");
            self.detected.notify_one();
        }
        self.log.change_rollback_record(|record| record.forgotten = record.forgotten.max(Some(count)));
    }

    /// Answers a node that tells its count, or 0 if it only asks.
    pub fn answer_count(&self, raft: &Raft, of: NodeId, count: u64) -> CountReply {
        let map = self.store.map();
        let mut known = 0;
        self.log.change_rollback_record(|record| {
            known = record.others.get(&of.0).copied().unwrap_or(0);
            if count > known {
                record.others.retain(|node, _| map.nodes.contains_key(&NodeId(*node)));
                record.others.insert(of.0, count);
            }
        });
        let (vote, last) = self.log.newest();
        let vote = vote.map(Into::into);
        let last = last.map(Into::into);
        let is_sound = !self.has_forgotten();
        CountReply { known, vote, last, voters: voters(raft), is_sound }
    }

    async fn call<T: Versioned>(&self, to: NodeId, call: &RaftCall) -> Result<T> {
        wire::decode(&self.net.call(to, Call::new(ServiceId::Raft, wire::encode(call)), INTERVAL).await?.head)
    }

    /// Asks a node what it knows. It is only told the count after its first answer, which has to be about
    /// earlier runs.
    async fn ask(&self, node: NodeId, count: u64) -> Result<CountReply> {
        let count = if self.known.lock().told.contains_key(&node) { count } else { 0 };
        let reply: CountReply = self.call(node, &RaftCall::Witness { count }).await?;
        let mut known = self.known.lock();
        let is_first = !known.told.contains_key(&node);
        // A virtual machine may also be rolled back with its memory.
        if reply.known > if is_first { known.at_start } else { self.log.count() } {
            self.detect(reply.known, node);
        }
        let last = reply.last.map(Into::into);
        if last > known.voters.0 {
            known.voters = (last, reply.voters.clone());
        }
        let told = known.told.entry(node).or_default();
        *told = count.max(*told);
        Ok(reply)
    }

    async fn query_peer(&self, node: NodeId) -> Result<()> {
        if !self.known.lock().told.contains_key(&node) && self.store.map().trusts(node) {
            let unheard =
                |e| Error::new(Kind::Unavailable, format!("cannot ask {node} about this node: {e}"));
            self.ask(node, 0).await.map_err(unheard)?;
        }
        Ok(())
    }

    async fn query_caller(&self, node: NodeId) -> Result<()> {
        let asks = *self
            .known
            .lock()
            .asks
            .entry(node)
            .and_modify(|asks| *asks = asks.saturating_add(1))
            .or_default();
        if asks < ASKS_MAX { self.query_peer(node).await } else { Ok(()) }
    }

    /// Fails unless this node may ask another one for its vote, or lead it.
    pub async fn may_lead(&self, node: NodeId) -> Result<()> {
        self.query_peer(node).await?;
        if self.has_forgotten() { Err(Error::new(Kind::Unavailable, OLD_COPY)) } else { Ok(()) }
    }

    /// Fails unless this node may follow the leader with this vote.
    pub async fn may_follow(&self, leader: NodeId, vote: Vote) -> Result<()> {
        self.query_caller(leader).await?;
        self.check(|floor| floor.allows_vote(Some(vote)))
    }

    /// Fails unless this node may answer a candidate.
    pub async fn may_elect(&self, candidate: NodeId, request: &VoteRequest<Types>) -> Result<()> {
        self.query_caller(candidate).await?;
        self.check(|floor| floor.allows_vote(Some(request.vote)) && request.last_log_id >= floor.last)
    }

    fn check(&self, allows: impl FnOnce(Floor) -> bool) -> Result<()> {
        if self.has_forgotten() && !self.known.lock().floor.is_some_and(allows) {
            return Err(Error::new(Kind::Unavailable, OLD_COPY));
        }
        Ok(())
    }

    /// The nodes that keep the count of this one. None unless it votes.
    fn rollback_detector(&self, raft: &Raft) -> BTreeSet<NodeId> {
        let mut rollback_detector: BTreeSet<NodeId> =
            voters(raft).into_iter().flatten().map(NodeId).collect();
        if !rollback_detector.remove(&self.net.me()) {
            return BTreeSet::new();
        }
        let map = self.store.map();
        let others = map
            .nodes
            .keys()
            .filter(|id| **id != self.net.me() && !rollback_detector.contains(id) && map.trusts(**id));
        let more: Vec<NodeId> =
            others.take(PEERS_MIN.saturating_sub(rollback_detector.len())).copied().collect();
        rollback_detector.extend(more);
        rollback_detector
    }

    /// Asks all peers, until they have answered or `timeout` is over. With other voters, that is only a head
    /// start: each of them is asked before it gets a vote.
    pub async fn ask_at_start(&self, raft: &Raft, timeout: Duration) {
        let is_alone = voters(raft).iter().all(|voters| voters.len() == 1);
        let answered = |node| async move {
            while self.query_peer(node).await.is_err() {
                self.clock.sleep(START_PAUSE).await;
            }
        };
        tokio::select! {
            _ = join_all(self.rollback_detector(raft).into_iter().map(answered)) => {}
            () = self.clock.sleep(if is_alone { ALONE_AFTER } else { timeout }) => {}
        }
    }

    /// Keeps the peers informed, and catches up if this node has forgotten something. Only returns if that is
    /// impossible.
    pub async fn run(&self, raft: &Raft, file: Option<&CountFile>) -> String {
        let mut noted = None;
        let mut hopeless = 0;
        loop {
            raft.runtime_config().elect(!self.has_forgotten());
            if self.has_forgotten() {
                match self.catch_up(raft).await {
                    Ok(has_hope) => hopeless = if has_hope { 0 } else { hopeless + 1 },
                    Err(e) => return e.to_string(),
                }
                // The only voter would go on committing.
                if hopeless >= FAILED_ROUNDS_MAX || hopeless > 0 && raft.is_leader() {
                    return format!(
                        "{OLD_COPY}, and too few other voters know what it has forgotten. Put its newest data \
                         directory back. If that is lost, {RECOVER}"
                    );
                }
            } else {
                let count = self.log.count();
                if let Some(file) = file
                    && noted.replace(count) != Some(count)
                {
                    file.write(count).await;
                }
                let mut due = self.rollback_detector(raft);
                due.retain(|node| self.known.lock().told.get(node) != Some(&count));
                due.retain(|node| matches!(self.net.health(*node), Health::Up | Health::Unknown));
                join_all(due.into_iter().map(|node| self.ask(node, count))).await;
            }
            tokio::select! {
                () = self.clock.sleep(INTERVAL) => {}
                () = self.detected.notified() => {}
            }
        }
    }

    /// The vote and the last entry of a voter, and whether it is sound.
    async fn position_of(&self, node: NodeId) -> Result<(Floor, bool)> {
        let CountReply { vote, last, is_sound, .. } = self.ask(node, 0).await?;
        Ok((Floor { vote: vote.map(Into::into), last: last.map(Into::into) }, is_sound))
    }

    fn newest_voters(&self, raft: &Raft) -> Voters {
        let (last, told) = self.known.lock().voters.clone();
        if last > self.log.newest().1 { told } else { voters(raft) }
    }

    /// One round of a node that has forgotten something. Returns whether it may still become sound.
    async fn catch_up(&self, raft: &Raft) -> Result<bool> {
        // It has to know that after a restart, too, before it accepts anything.
        self.log.checkpoint().await?;
        let floor = self.known.lock().floor;
        let (vote, last) = self.log.newest();
        if floor.is_some_and(|floor| floor.allows_vote(vote) && last >= floor.last) {
            {
                let mut known = self.known.lock();
                self.log.change_rollback_record(RollbackRecord::start_again);
                *known = Known { at_start: self.log.count(), ..Known::default() };
            }
            self.log.checkpoint().await?;
            tracing::info!("this node has caught up with what it had forgotten, and may vote again");
            return Ok(true);
        }
        let me = self.net.me().0;
        let mut asked: BTreeSet<u64> = self.newest_voters(raft).into_iter().flatten().collect();
        asked.extend(self.rollback_detector(raft).iter().map(|node| node.0));
        asked.remove(&me);
        let answers =
            asked.iter().map(|node| async { Some((*node, self.position_of(NodeId(*node)).await.ok()?)) });
        let answers: BTreeMap<u64, (Floor, bool)> = join_all(answers).await.into_iter().flatten().collect();
        let voters = self.newest_voters(raft);
        let are_enough = |counts: &dyn Fn(&u64) -> bool| {
            voters.iter().all(|set| set.iter().filter(|node| counts(node)).count() >= set.len().div_ceil(2))
        };
        let is_sound = |node: &u64| answers.get(node).is_some_and(|(_, is_sound)| *is_sound);
        if voters.is_empty() || !are_enough(&is_sound) {
            let may_be_sound = |node: &u64| *node != me && (is_sound(node) || !answers.contains_key(node));
            return Ok(floor.is_some() || are_enough(&may_be_sound));
        }
        let of_voters = answers.iter().filter(|(node, _)| voters.iter().any(|set| set.contains(node)));
        let vote = of_voters.clone().filter_map(|(_, (at, _))| at.vote).max_by_key(|vote| vote.leader_id);
        let new = Floor { vote, last: of_voters.filter_map(|(_, (at, _))| at.last).max() };
        // Each floor is enough. A lower one helps if a voter that was ahead of the leader is gone.
        let old = floor.unwrap_or(new);
        let vote = if old.allows_vote(new.vote) { old.vote } else { new.vote };
        self.known.lock().floor = Some(Floor { vote, last: old.last.min(new.last) });
        Ok(true)
    }
}

fn voters(raft: &Raft) -> Voters {
    raft.server_metrics().borrow_watched().membership_config.membership().get_joint_config().clone()
}
