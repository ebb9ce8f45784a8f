//! A node of the Raft group: opens its files, starts its tasks and shuts it down.

use super::decisions::ReplicaHost;
use super::leader::Leader;
use super::leader::reaper::Reaper;
use super::leader::tasks::LeaderTasks;
use super::lease::lengthened;
use super::locks::{LockCalls, LockService};
use super::log::sizes::LogRetention;
use super::log::{LogStore, trim};
use super::machine::checksums::StateChecksum;
use super::machine::store::{self, STATE_FILE, Store};
use super::machine::{Raft, StateMachine};
use super::replica::failure::{check_pages, flush_often, watch_raft};
use super::replica::follower::Follower;
use super::replica::rollback::{CountFile, RollbackDetector};
use super::rpc::network::Network;
use super::rpc::receiver::{Receiver, Snapshots};
use crate::delegations::{DelegationChanges, Delegations};
use crate::member::chunk_ids::ChunkIds;
use crate::member::propose::{ProposalQueue, Proposer};
use crate::member::request_log::RequestLog;
use crate::member::{Failure, Participant};
use crate::serving::{ServingReplica, Subscribers};
use futures::future::BoxFuture;
use hfcache_base::limits::{DOWN_OUT, RAFT_ELECTION_MAX, RAFT_ELECTION_MIN, RAFT_HEARTBEAT};
use hfcache_base::meta::{Op, RaftStatus, Reply, Timestamp};
use hfcache_base::seam::{Chunks, Clock, Disk, MonotonicTime, Net, Rng, ServiceId};
use hfcache_base::{Error, HandoverLog, Kind, NodeId, Result, blocking, wire};
use openraft::async_runtime::WatchReceiver;
use openraft::{Config, EmptyNode, SnapshotPolicy, StepDownPolicy};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The log and state files in [`OpenOptions::dir`]. Both exist once a node has run.
pub const STATE_FILES: [&str; 2] = [LOG_FILE, STATE_FILE];
pub(crate) const LOG_FILE: &str = "log.redb";

/// openraft starts an election when a follower has heard nothing for the vote lease *plus* an election
/// timeout, and uses the maximum election timeout as the lease. These values add up to [`RAFT_ELECTION_MIN`]
/// to [`RAFT_ELECTION_MAX`].
const VOTE_LEASE: Duration = Duration::from_millis(RAFT_ELECTION_MAX.as_millis() as u64 / 2);
const ELECTION_MIN: Duration = {
    let rest = RAFT_ELECTION_MIN.as_millis() as u64 - VOTE_LEASE.as_millis() as u64;
    let least = RAFT_HEARTBEAT.as_millis() as u64 + 50;
    Duration::from_millis(if rest > least { rest } else { least })
};

pub struct OpenOptions {
    /// Holds log, state and snapshots: DATA/raft.
    pub dir: PathBuf,
    pub me: NodeId,
    pub disk: Arc<dyn Disk>,
    pub net: Arc<dyn Net>,
    pub clock: Arc<dyn Clock>,
    /// The source of jitter and nonces.
    pub rng: Arc<dyn Rng>,
    /// How much of the log to keep.
    pub log_keep: LogRetention,
    /// Storage nodes that are silent for this long are removed from the placement, so that others rebuild
    /// their shards; `None` disables this.
    pub down_out: Option<Duration>,
    /// The newest cluster version that this node supports. Tests lower it to imitate an older program.
    pub version: u8,
    /// Whether the cluster version must not rise for now.
    pub holds_version: Arc<dyn Fn() -> bool + Send + Sync>,
    /// The log for the next process. With that of the last process, this one continues its session.
    pub handover: Arc<HandoverLog>,
    /// A file outside of `dir` that shows how far the log has come, so that an old copy of `dir` is noticed.
    pub count_file: Option<PathBuf>,
}

impl OpenOptions {
    /// Options with default limits.
    pub fn new(
        dir: PathBuf,
        me: NodeId,
        disk: Arc<dyn Disk>,
        net: Arc<dyn Net>,
        clock: Arc<dyn Clock>,
        rng: Arc<dyn Rng>,
    ) -> Self {
        let log_keep = LogRetention::default();
        let down_out = Some(DOWN_OUT);
        let version = wire::VERSION;
        let holds_version = Arc::new(|| false);
        let handover = HandoverLog::unread();
        Self {
            dir,
            me,
            disk,
            net,
            clock,
            rng,
            log_keep,
            down_out,
            version,
            holds_version,
            handover,
            count_file: None,
        }
    }
}

pub struct Consensus {
    pub(crate) me: NodeId,
    pub(crate) clock: Arc<dyn Clock>,
    rng: Arc<dyn Rng>,
    pub(crate) raft: Raft,
    log: LogStore,
    rollback_detector: Arc<RollbackDetector>,
    count_file: Option<CountFile>,
    pub(crate) store: Arc<Store>,
    pub(crate) leader: Arc<Leader>,
    pub(crate) follower: Arc<Follower>,
    pub member: Participant,
    pub(crate) delegations: Arc<Delegations>,
    pub(crate) serving_replica: Arc<ServingReplica>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    /// The task that takes any end of Raft for a failure.
    raft_watcher: Mutex<Option<JoinHandle<()>>>,
    /// The node has a log, so it was a member before.
    had_state: bool,
    down_out: Option<Duration>,
    /// The newest cluster version that this program supports.
    pub(crate) version: u8,
}

fn config(had_state: bool) -> Result<Arc<Config>> {
    let config = Config {
        cluster_name: "hfcache".to_owned(),
        heartbeat_interval: RAFT_HEARTBEAT.as_millis() as u64,
        election_timeout_min: ELECTION_MIN.as_millis() as u64,
        election_timeout_max: VOTE_LEASE.as_millis() as u64,
        // `trim` handles both, because it also limits by bytes.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        max_payload_entries: 512,
        enable_pre_vote: Some(true),
        // A restarted leader must be elected again, because it no longer knows which leases it granted.
        enable_leader_restore: Some(false),
        // A leader that leaves hands over by itself, after its read leases have expired.
        removed_leader_step_down: StepDownPolicy::Never,
        enable_elect: !had_state,
        // A node that runs from an old copy gets its entries again. See `rollback` for why that is safe.
        allow_log_reversion: Some(true),
        backoff: Some("20ms 50ms 100ms ...400ms".to_owned()),
        ..Config::default()
    };
    let config = config.validate().map_err(|e| Error::new(Kind::Internal, e.to_string()))?;
    Ok(Arc::new(config))
}

impl Consensus {
    /// Opens a node's files and starts it. A new node then waits to be added by a leader, or for
    /// [`Consensus::initialize`]. [`Kind::Busy`] if another process has the files open.
    pub fn open(options: OpenOptions) -> BoxFuture<'static, Result<Arc<Self>>> {
        // Boxed, so that its tasks are compiled and optimised in this crate.
        Box::pin(Self::start_parts(options))
    }

    async fn start_parts(options: OpenOptions) -> Result<Arc<Self>> {
        let dir = options.dir.clone();
        let disk = options.disk.clone();
        let keep = options.log_keep;
        let count_file = options.count_file.clone().map(|path| CountFile(disk.clone(), path));
        let noted = count_file.clone();
        let (log, store, snapshots, noted) = blocking::run(move || {
            disk.create_dir(&dir)?;
            let snapshots = Snapshots::open(disk.clone(), dir.join("snapshots"))?;
            let log = LogStore::open(&disk, &dir.join(LOG_FILE), keep)?;
            Ok((log, Arc::new(Store::open(disk, &dir)?), snapshots, noted.and_then(|file| file.read())))
        })
        .await
        .map_err(|e| e.context("open Raft files"))?;
        store.map().admit(options.version)?;
        let had_state = !log.is_pristine();
        let OpenOptions { me, ref net, ref clock, ref rng, .. } = options;
        let subscribers = Subscribers::new(clock.clone(), store.reader(), store.applied_index(), had_state)?;
        store.watch_rows(subscribers.clone());
        let (voters, known_voters) = watch::channel(BTreeSet::new());
        let rollback_detector =
            Arc::new(RollbackDetector::new(net.clone(), clock.clone(), log.clone(), store.clone(), noted));
        let factory = Network::new(
            net.clone(),
            clock.clone(),
            store.disk_space().clone(),
            rollback_detector.clone(),
            known_voters,
        );
        let machine = StateMachine::new(store.clone());
        let raft = Raft::new(me.0, config(had_state)?, factory, log.clone(), machine)
            .await
            .map_err(|e| Error::new(Kind::Io, e.to_string()).context("start Raft"))?;

        let leader = Leader::new(
            net.clone(),
            raft.clone(),
            store.clone(),
            clock.clone(),
            VOTE_LEASE,
            options.version,
            voters,
        );
        let leader = Arc::new(leader);
        let (follower, reads) = Follower::new(
            me,
            net.clone(),
            clock.clone(),
            rng.clone(),
            store.clone(),
            raft.clone(),
            leader.clone(),
        );
        let follower = Arc::new(follower);
        let handover = options.handover.clone();
        let requests = Arc::new(RequestLog::new(handover.clone()));
        let (proposer, proposals) = Proposer::new(follower.clone(), clock.clone(), requests);
        let chunk_ids = ChunkIds::new(proposer.clone());
        let host = Arc::new(ReplicaHost { follower: follower.clone(), proposer: proposer.clone() });
        let delegations = Delegations::new(
            host,
            proposer.clone(),
            handover.clone(),
            chunk_ids.clone(),
            options.disk.clone(),
            options.dir.clone(),
        );
        store.subscribe(Arc::new(DelegationChanges(delegations.clone())));
        let neighbours = Arc::new(LockCalls::new(net.clone(), store.clone()));
        let member = Participant::new(me, (proposer, chunk_ids), handover, (delegations.clone(), neighbours));
        store.subscribe(member.sink());
        let serving_replica = Arc::new(ServingReplica::new(
            subscribers.clone(),
            follower.clone(),
            leader.clone(),
            delegations.clone(),
        ));
        let this = Arc::new(Self {
            me,
            clock: clock.clone(),
            rng: rng.clone(),
            raft,
            log: log.clone(),
            rollback_detector: rollback_detector.clone(),
            count_file,
            store,
            leader,
            follower,
            member,
            delegations,
            serving_replica,
            tasks: Mutex::default(),
            raft_watcher: Mutex::default(),
            had_state,
            down_out: options.down_out,
            version: options.version,
        });
        let silent_until =
            if had_state { clock.now().after(lengthened(VOTE_LEASE)) } else { MonotonicTime::default() };
        let raft = this.raft.clone();
        let store = this.store.clone();
        let leader = this.leader.clone();
        let receiver =
            Receiver::new(raft, snapshots, clock.clone(), silent_until, store, leader, rollback_detector);
        net.serve(ServiceId::Raft, Arc::new(receiver));
        net.serve(ServiceId::Meta, this.leader.clone());
        let locks = this.member.locks.clone();
        let store = this.store.clone();
        net.serve(ServiceId::Locks, Arc::new(LockService { locks, store }));
        net.serve(ServiceId::Recall, this.delegations.clone());
        net.serve(ServiceId::Home, this.serving_replica.clone());
        this.start_tasks(proposals, reads);
        let short_log = log.clone();
        let keep_log_below = move |bytes| short_log.keep_at_most(bytes);
        let watch = this.store.disk_space().clone().watch(keep_log_below, clock.clone());
        let trim = trim::run(this.raft.clone(), log, clock.clone());
        let holds = options.holds_version.clone();
        let version = options.version;
        let failure = this.member.failure.clone();
        // A replica answers for the light members that it serves.
        let supports = this.follower.clone().run_supports(
            version,
            move || holds(),
            move || !subscribers.older_than(version).is_empty(),
        );
        let supports = async move {
            let reason = supports.await;
            tracing::error!(error = %reason, "this node cannot be a member");
            failure.send_replace(Some(Failure::Raft(reason.to_string())));
        };
        this.tasks.lock().extend([tokio::spawn(watch), tokio::spawn(trim), tokio::spawn(supports)]);
        Ok(this)
    }

    fn start_tasks(
        self: &Arc<Self>,
        proposals: ProposalQueue,
        reads: tokio::sync::mpsc::Receiver<tokio::sync::oneshot::Sender<Result<()>>>,
    ) {
        let leader_tasks = LeaderTasks::new(
            self.raft.clone(),
            self.store.clone(),
            self.clock.clone(),
            self.me,
            self.leader.clone(),
            self.down_out,
            self.rng.clone(),
        );
        let mut tasks = self.tasks.lock();
        tasks.push(tokio::spawn(self.leader.clone().follow()));
        tasks.push(tokio::spawn(self.follower.clone().follow()));
        tasks.push(tokio::spawn(self.follower.clone().run_renewals()));
        tasks.push(tokio::spawn(self.follower.clone().run_reports()));
        tasks.push(tokio::spawn(self.follower.clone().run_reads(reads)));
        tasks.push(tokio::spawn(self.follower.clone().run_comparisons()));
        tasks.push(tokio::spawn(self.member.proposer.clone().run(proposals)));
        tasks.push(tokio::spawn(self.delegations.clone().run()));
        tasks.push(tokio::spawn(leader_tasks.run()));
        let raft = self.raft.clone();
        let clock = self.clock.clone();
        let store = self.store.clone();
        let reaper = Reaper::new(raft.clone(), store.clone(), clock.clone(), self.leader.clone());
        tasks.push(tokio::spawn(reaper.run()));
        tasks.push(tokio::spawn(flush_often(store, clock.clone(), self.member.failure.clone())));
        tasks.push(tokio::spawn(self.log.clone().checkpoint_when_quiet(clock.clone())));
        for file in [self.log.file(), self.store.file()] {
            tasks.push(tokio::spawn(check_pages(file, clock.clone(), self.member.failure.clone())));
        }
        *self.raft_watcher.lock() = Some(tokio::spawn(watch_raft(raft.clone(), self.member.failure.clone())));
        tasks.push(tokio::spawn(self.member.clone().watch_session()));
        tasks.push(tokio::spawn(self.serving_replica.clone().renew_sessions()));
        let rollback_detector = self.rollback_detector.clone();
        let file = self.count_file.clone();
        let failure = self.member.failure.clone();
        let had_state = self.had_state;
        tasks.push(tokio::spawn(async move {
            if had_state {
                let silent = lengthened(VOTE_LEASE);
                tokio::join!(clock.sleep(silent), rollback_detector.ask_at_start(&raft, silent));
            }
            // Allows elections.
            let reason = rollback_detector.run(&raft, file.as_ref()).await;
            failure.send_replace(Some(Failure::Raft(reason)));
        }));
    }

    /// Founds a cluster with this node as its only member. [`Kind::Exists`] if it is or was a member of a
    /// cluster.
    pub async fn initialize(&self, add: Op) -> Result<hfcache_base::Node> {
        if !self.store.map().nodes.is_empty() {
            return Err(Error::new(Kind::Exists, "this node already belongs to a cluster"));
        }
        // With a log but no members, the node crashed while it founded its cluster: continue from there.
        if !self.had_state {
            self.leader.found();
            let members = BTreeMap::from([(self.me.0, EmptyNode::default())]);
            let founded = self.raft.initialize(members).await;
            founded.map_err(|e| Error::new(Kind::Exists, e.to_string()).context("found cluster"))?;
        }
        let node = match self.member.proposer.commit_for_cluster(add).await? {
            Reply::Node(node) if node.id == self.me => *node,
            other => {
                let message = format!("unexpected reply to adding the first node: {other:?}");
                return Err(Error::new(Kind::Internal, message));
            }
        };
        // A cluster without recorded versions counts as outdated.
        self.member.proposer.commit_for_cluster(Op::UpdateVersions([(self.me, self.version)].into())).await?;
        Ok(node)
    }

    /// Records what the last run of this node decided by itself. From then on, this node decides about
    /// directories that it creates, until another one looks into them; with `enabled: false` it does not.
    pub fn decide_with(&self, chunks: Arc<dyn Chunks>, enabled: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.delegations.start(self.follower.session.live()?, chunks, enabled).await })
    }

    /// Proposes an idempotent operation of the cluster itself, such as changes of members and tokens. Needs
    /// no session.
    pub async fn commit_for_cluster(&self, op: Op) -> Result<Reply> {
        self.member.proposer.commit_for_cluster(op).await
    }

    /// What this node is waiting for if it runs from an old copy of its files. It does not count as a voter
    /// meanwhile.
    pub fn old_copy(&self) -> Option<String> {
        self.rollback_detector.waiting_for()
    }

    /// Which file of this node is damaged, if that was found.
    pub fn damage(&self) -> Option<String> {
        self.log.file().damage().or_else(|| self.store.file().damage())
    }

    /// The cluster time, if this node leads.
    pub fn time(&self) -> Option<Timestamp> {
        (self.raft.metrics().borrow_watched().current_leader == Some(self.me.0)).then(|| self.leader.time())
    }

    /// Takes the cluster time from the leader. With it, this node can tell a jump of the clocks if it leads
    /// next.
    pub fn hear_time(&self, time: Timestamp) {
        self.leader.hear_time(time);
    }

    /// The size of the entries in the log.
    pub fn log_bytes(&self) -> u64 {
        self.log.bytes()
    }

    pub fn applied_index(&self) -> u64 {
        self.store.applied_index()
    }

    /// Whether this node has never voted, and has no entry.
    pub fn is_empty(&self) -> bool {
        self.log.is_pristine() && self.store.applied_index() == 0
    }

    /// Whether this node belonged to a cluster when it was started.
    pub fn had_state(&self) -> bool {
        self.had_state
    }

    /// A checksum of the whole state, and its log index. Nodes at the same index must have the same one.
    /// Reads everything.
    pub fn digest(&self) -> Result<StateChecksum> {
        let reader = self.store.reader();
        let (at, _) = store::position(&reader)?;
        Ok(StateChecksum { index: at.map_or(0, |at| at.index), sum: reader.checksum()? })
    }

    /// See [`crate::state::StateView::index_difference`].
    pub fn index_difference(&self) -> Result<Option<String>> {
        crate::state::StateView::new(self.store.reader()).index_difference()
    }

    /// The checksum of the state, as this node has kept it up to date; `None` before the first change.
    pub async fn newest_checksum(&self) -> Result<Option<StateChecksum>> {
        Ok(self.store.newest_checksums().await?.into_iter().next())
    }

    pub(crate) fn raft_status(&self) -> RaftStatus {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        RaftStatus {
            leader: metrics.current_leader.map(NodeId),
            term: metrics.current_term,
            applied: self.store.applied_index(),
            voters: membership.voter_ids().map(NodeId).collect(),
            changing_voters: membership.get_joint_config().len() > 1,
            learners: membership.non_write_voter_ids().map(NodeId).collect(),
            session: self.follower.session.live().ok(),
            leased: self.follower.may_read(),
            epoch: self.store.map().epoch,
            disk_full: self.store.disk_space().is_short(),
            differs: self.follower.state_differs(),
            serving_replica: None,
            replica_has_quorum: false,
        }
    }

    /// Shuts down cleanly: closes the session, unless the next process is to continue it, returns the lease,
    /// hands over leadership and syncs the state. If it fails, everything is still in the log.
    pub async fn shutdown(&self, keeps_session: bool) -> Result<()> {
        // Their leases are part of this node's.
        tokio::join!(
            self.serving_replica.close(),
            self.member.close_session(keeps_session, self.delegations.end())
        );
        self.follower.give_back().await;
        self.hand_over().await;
        self.stop().await;
        self.store.flush().await?;
        self.log.checkpoint().await?;
        if let Some(file) = self.count_file.as_ref().filter(|_| !self.rollback_detector.has_forgotten()) {
            file.write(self.log.count()).await;
        }
        Ok(())
    }

    /// Stops immediately, as in a crash, but closes the files.
    pub async fn stop(&self) {
        self.follower.session.closed();
        let watcher = self.raft_watcher.lock().take();
        if let Some(watcher) = watcher {
            watcher.abort();
            let _aborted = watcher.await;
        }
        if let Err(e) = self.raft.shutdown().await {
            tracing::warn!(error = %e, "cannot stop Raft");
        }
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in &tasks {
            task.abort();
        }
        for task in tasks {
            let _aborted = task.await;
        }
        self.store.unsubscribe_all();
    }

    /// Hands over leadership, so that the cluster does not have to wait for an election timeout.
    async fn hand_over(&self) {
        if *self.follower.current_leader().borrow() != Some(self.me) {
            return;
        }
        match self.leader.hand_over().await {
            Ok(true) => {}
            Ok(false) => tracing::info!("no other node took over leadership in time"),
            Err(e) => tracing::info!(error = %e, "cannot transfer leadership"),
        }
    }
}
