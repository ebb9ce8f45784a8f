//! Log entries, votes, the membership and Raft's messages, as they are stored and sent.
//!
//! openraft's own types never leave this process: it is built without serde, so they cannot. When openraft is
//! upgraded or replaced, only the conversions in this file have to follow.

use crate::consensus::types::{Batch, Entry, LogId, SnapshotMeta, StoredMembership, Types, Vote};
use hfcache_base::{Error, Kind, versioned};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::leader_id_adv::LeaderId;
use openraft::{EntryPayload, Membership};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

versioned!(3: VoteRecord, LogIdRecord, EntryRecord, Position, StoredMembershipRecord, SnapshotRecord);
versioned!(3: RaftCall, AppendReply, VoteReply, TransferReply, SnapshotReply);
versioned!(8: RollbackRecord, CountReply);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct VoteRecord {
    term: u64,
    node: u64,
    committed: bool,
}

impl From<Vote> for VoteRecord {
    fn from(Vote { leader_id: LeaderId { term, node_id: node }, committed }: Vote) -> Self {
        Self { term, node, committed }
    }
}

impl From<VoteRecord> for Vote {
    fn from(VoteRecord { term, node, committed }: VoteRecord) -> Self {
        Self { leader_id: LeaderId { term, node_id: node }, committed }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct LogIdRecord {
    term: u64,
    /// The leader of that term.
    node: u64,
    index: u64,
}

impl From<LogId> for LogIdRecord {
    fn from(LogId { leader_id: LeaderId { term, node_id: node }, index }: LogId) -> Self {
        Self { term, node, index }
    }
}

impl From<LogIdRecord> for LogId {
    fn from(LogIdRecord { term, node, index }: LogIdRecord) -> Self {
        Self { leader_id: LeaderId { term, node_id: node }, index }
    }
}

/// The last log entry applied to a state.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Position(pub Option<LogIdRecord>);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MembershipRecord {
    /// Two sets while voters are being changed: a majority of both is needed.
    voters: Vec<BTreeSet<u64>>,
    /// Voters and learners.
    members: BTreeSet<u64>,
}

type RaftMembership = Membership<u64, openraft::EmptyNode>;

impl From<&RaftMembership> for MembershipRecord {
    fn from(of: &RaftMembership) -> Self {
        Self { voters: of.get_joint_config().clone(), members: of.nodes().map(|(id, _)| *id).collect() }
    }
}

impl From<MembershipRecord> for RaftMembership {
    fn from(MembershipRecord { voters, members }: MembershipRecord) -> Self {
        Self::new_with_defaults(voters, members)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredMembershipRecord {
    /// The entry with this membership.
    log_id: Option<LogIdRecord>,
    membership: MembershipRecord,
}

impl From<&StoredMembership> for StoredMembershipRecord {
    fn from(of: &StoredMembership) -> Self {
        Self { log_id: of.log_id().map(Into::into), membership: of.membership().into() }
    }
}

impl From<StoredMembershipRecord> for StoredMembership {
    fn from(StoredMembershipRecord { log_id, membership }: StoredMembershipRecord) -> Self {
        Self::new(log_id.map(Into::into), membership.into())
    }
}

/// What a snapshot contains.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotRecord {
    last: Option<LogIdRecord>,
    membership: StoredMembershipRecord,
    /// Always empty.
    id: String,
}

impl From<&SnapshotMeta> for SnapshotRecord {
    fn from(SnapshotMeta { last_log_id, last_membership }: &SnapshotMeta) -> Self {
        Self { last: last_log_id.map(Into::into), membership: last_membership.into(), id: String::new() }
    }
}

impl From<SnapshotRecord> for SnapshotMeta {
    fn from(SnapshotRecord { last, membership, id: _ }: SnapshotRecord) -> Self {
        Self { last_log_id: last.map(Into::into), last_membership: membership.into() }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EntryRecord {
    id: LogIdRecord,
    payload: Payload,
}

/// The content of a log entry. Only append variants.
#[derive(Debug, Serialize, Deserialize)]
enum Payload {
    /// Written by each new leader.
    Blank,
    Commands(Batch),
    Membership(MembershipRecord),
}

impl From<&Entry> for EntryRecord {
    fn from(Entry { log_id, payload }: &Entry) -> Self {
        let payload = match payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(batch) => Payload::Commands(batch.clone()),
            EntryPayload::Membership(membership) => Payload::Membership(membership.into()),
        };
        Self { id: (*log_id).into(), payload }
    }
}

impl From<EntryRecord> for Entry {
    fn from(EntryRecord { id, payload }: EntryRecord) -> Self {
        let payload = match payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Commands(batch) => EntryPayload::Normal(batch),
            Payload::Membership(membership) => EntryPayload::Membership(membership.into()),
        };
        Self { log_id: id.into(), payload }
    }
}

/// A Raft message between replicas. Only append variants, and only rely on new ones if
/// [`hfcache_base::ClusterMap::version`] allows it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RaftCall {
    /// New entries, or a heartbeat.
    Append(AppendCall),
    Vote(VoteCall),
    PreVote(VoteCall),
    /// Asks the receiver to become leader.
    Transfer {
        from: VoteRecord,
        to: u64,
        last: Option<LogIdRecord>,
    },
    /// Announces a snapshot of `len` bytes.
    SnapshotStart {
        id: u64,
        vote: VoteRecord,
        meta: SnapshotRecord,
        len: u64,
    },
    /// The body is the data at this offset.
    SnapshotPiece {
        id: u64,
        offset: u64,
    },
    /// The snapshot is complete. Returns [`SnapshotReply`].
    SnapshotEnd {
        id: u64,
    },
    /// How many commits the caller's log has had, or 0. Returns [`CountReply`].
    Witness {
        count: u64,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CountReply {
    /// The greatest count that the caller has told before.
    pub known: u64,
    pub vote: Option<VoteRecord>,
    pub last: Option<LogIdRecord>,
    pub voters: Vec<BTreeSet<u64>>,
    /// The peer has not forgotten anything itself, as far as it knows.
    pub is_sound: bool,
}

/// What a log knows about old copies, of itself and of others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RollbackRecord {
    /// Added to the commits of this log to get its count.
    pub skipped: u64,
    /// A count that this node once had and has lost, until it has caught up.
    pub forgotten: Option<u64>,
    /// The greatest count of each node that has told one.
    pub others: BTreeMap<u64, u64>,
}

impl RollbackRecord {
    /// Makes the count exceed what any peer knows.
    pub fn start_again(&mut self) {
        self.skipped = self.skipped.max(self.forgotten.take().unwrap_or(0)).saturating_add(1 << 36);
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AppendCall {
    vote: VoteRecord,
    /// The entry before the new ones.
    previous: Option<LogIdRecord>,
    entries: Vec<EntryRecord>,
    committed: Option<LogIdRecord>,
}

impl From<&AppendEntriesRequest<Types>> for AppendCall {
    fn from(of: &AppendEntriesRequest<Types>) -> Self {
        Self {
            vote: of.vote.into(),
            previous: of.prev_log_id.map(Into::into),
            entries: of.entries.iter().map(Into::into).collect(),
            committed: of.leader_commit.map(Into::into),
        }
    }
}

impl From<AppendCall> for AppendEntriesRequest<Types> {
    fn from(AppendCall { vote, previous, entries, committed }: AppendCall) -> Self {
        Self {
            vote: vote.into(),
            prev_log_id: previous.map(Into::into),
            entries: entries.into_iter().map(Into::into).collect(),
            leader_commit: committed.map(Into::into),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    Success,
    /// Entries up to this one are on disk. Never sent.
    PartialSuccess(Option<LogIdRecord>),
    /// The entry before the new ones is missing or another one.
    Conflict,
    HigherVote(VoteRecord),
}

impl From<AppendResult<Types>> for AppendReply {
    fn from(of: AppendResult<Types>) -> Self {
        match of {
            Ok(_) => Self::Success,
            // Without the hint, the leader searches for the last common entry.
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl AppendReply {
    /// What this says about the entries after `previous`, up to `last`. Fails if it cannot be about them.
    pub fn about(self, previous: Option<LogId>, last: Option<LogId>) -> Result<AppendResult<Types>, Error> {
        let unfit = || Error::new(Kind::Protocol, "the reply does not fit the entries that were sent");
        Ok(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(upto) => {
                let upto = upto.map(LogId::from);
                if !(previous..=last).contains(&upto) {
                    return Err(unfit());
                }
                Ok(upto)
            }
            Self::Conflict => Err(AppendError::Conflict { log_id: previous.ok_or_else(unfit)?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        })
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteCall {
    vote: VoteRecord,
    last: Option<LogIdRecord>,
    /// The leader that wrote `last` asked for this election.
    transfer: bool,
}

impl From<VoteRequest<Types>> for VoteCall {
    fn from(of: VoteRequest<Types>) -> Self {
        let last = of.last_log_id.map(Into::into);
        Self { vote: of.vote.into(), last, transfer: of.leadership_transfer_from.is_some() }
    }
}

impl From<VoteCall> for VoteRequest<Types> {
    fn from(VoteCall { vote, last, transfer }: VoteCall) -> Self {
        // Each leader writes an entry, and its successor only stands once it has the leader's whole log. So
        // the last entry tells whose vote lease may be ignored.
        let leadership_transfer_from =
            last.filter(|_| transfer).map(|last| Vote::new_committed(last.term, last.node));
        Self { vote: vote.into(), last_log_id: last.map(Into::into), leadership_transfer_from }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteReply {
    vote: VoteRecord,
    granted: bool,
    last: Option<LogIdRecord>,
}

impl From<VoteResponse<Types>> for VoteReply {
    fn from(of: VoteResponse<Types>) -> Self {
        Self { vote: of.vote.into(), granted: of.vote_granted, last: of.last_log_id.map(Into::into) }
    }
}

impl From<VoteReply> for VoteResponse<Types> {
    fn from(VoteReply { vote, granted, last }: VoteReply) -> Self {
        Self { vote: vote.into(), vote_granted: granted, last_log_id: last.map(Into::into) }
    }
}

impl From<TransferLeaderRequest<Types>> for RaftCall {
    fn from(of: TransferLeaderRequest<Types>) -> Self {
        let last = of.last_log_id().copied().map(Into::into);
        Self::Transfer { from: (*of.from_leader()).into(), to: *of.to_node_id(), last }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TransferReply(pub Result<(), TransferRefusal>);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum TransferRefusal {
    VoteChanged { expected: VoteRecord, actual: VoteRecord },
    LogNotFlushed { expected: Option<LogIdRecord>, actual: Option<LogIdRecord> },
}

impl From<TransferLeaderResponse<Types>> for TransferReply {
    fn from(of: TransferLeaderResponse<Types>) -> Self {
        Self(of.map_err(|refusal| match refusal {
            TransferLeaderError::VoteChanged { expected, actual } => {
                TransferRefusal::VoteChanged { expected: expected.into(), actual: actual.into() }
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => TransferRefusal::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            },
        }))
    }
}

impl From<TransferReply> for TransferLeaderResponse<Types> {
    fn from(of: TransferReply) -> Self {
        of.0.map_err(|refusal| match refusal {
            TransferRefusal::VoteChanged { expected, actual } => {
                TransferLeaderError::VoteChanged { expected: expected.into(), actual: actual.into() }
            }
            TransferRefusal::LogNotFlushed { expected, actual } => TransferLeaderError::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            },
        })
    }
}

/// `None` while the snapshot is being installed: ask again.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotReply(pub Option<VoteRecord>);
