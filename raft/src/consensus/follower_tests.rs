//! What a follower does with Raft messages that the test writes itself.

use super::log::records::{AppendReply, RaftCall, VoteReply};
use super::node::{Consensus, OpenOptions};
use super::types::{Entry, LogId, SnapshotMeta, StoredMembership, Types, Vote};
use hfcache_base::limits::CALL_TIMEOUT;
use hfcache_base::seam::{Call, Net, ServiceId};
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{Kind, NodeId, Result};
use hfcache_sim::SimDisk;
use hfcache_sim::clock::SimClock;
use hfcache_sim::net::Wires;
use hfcache_sim::power::Power;
use hfcache_sim::seeded_rng::SeededRng;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use openraft::{EntryPayload, Membership};
use std::sync::Arc;

/// An entry that n1 wrote.
fn id(term: u64, index: u64) -> LogId {
    LogId::new(leader(term).leader_id, index)
}

fn leader(term: u64) -> Vote {
    Vote::new_committed(term, 1)
}

/// Three nodes without a cluster. The test speaks for n1 and n3 to n2.
struct Nodes {
    wires: Arc<Wires>,
    all: Vec<Arc<Consensus>>,
}

impl Nodes {
    /// n2 follows n1 in term 5, and has the entries 0 and 1.
    async fn start() -> Self {
        let wires = Wires::reliable();
        let mut all = Vec::new();
        for me in (1..=3).map(NodeId) {
            let disk = Arc::new(SimDisk::default());
            let net = wires.plug(me, Power::default());
            let rng = Arc::new(SeededRng::new(me.0, "nodes"));
            let options = OpenOptions::new("/raft".into(), me, disk, net, SimClock::exact(), rng);
            all.push(Consensus::open(options).await.unwrap());
        }
        let this = Self { wires, all };
        this.append(leader(5), None, &[id(4, 0), id(5, 1)], None).await.unwrap();
        this
    }

    async fn call<T: Versioned>(&self, from: Vote, call: RaftCall) -> Result<T> {
        let net = self.wires.tap(NodeId(from.leader_id.node_id));
        let call = Call::new(ServiceId::Raft, wire::encode(&call));
        wire::decode(&net.call(NodeId(2), call, CALL_TIMEOUT).await?.head)
    }

    async fn append(
        &self,
        vote: Vote,
        prev_log_id: Option<LogId>,
        ids: &[LogId],
        leader_commit: Option<LogId>,
    ) -> Result<()> {
        let entries = ids.iter().map(|&log_id| Entry { log_id, payload: EntryPayload::Blank }).collect();
        let request = AppendEntriesRequest::<Types> { vote, prev_log_id, entries, leader_commit };
        let reply = self.call(vote, RaftCall::Append((&request).into())).await?;
        assert!(matches!(reply, AppendReply::Success), "{reply:?}");
        Ok(())
    }

    /// What n2 replies to n3 as a candidate.
    async fn elect(&self, term: u64, last: LogId, asked_by: Option<Vote>) -> VoteResponse<Types> {
        let vote = Vote::new(term, 3);
        let request = VoteRequest { vote, last_log_id: Some(last), leadership_transfer_from: asked_by };
        self.call::<VoteReply>(vote, RaftCall::Vote(request.into())).await.unwrap().into()
    }

    async fn stop(self) {
        for node in self.all {
            node.stop().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn entries_that_do_not_follow_their_predecessor_are_refused() {
    let nodes = Nodes::start().await;
    let last = Some(id(5, 1));
    let cases: [(_, _, _, &[LogId], _); 11] = [
        ("a gap at the start", leader(6), last, &[id(5, 3)], None),
        ("a gap in the middle", leader(6), last, &[id(5, 2), id(5, 4)], None),
        ("no predecessor", leader(6), None, &[id(5, 2)], None),
        ("the predecessor again", leader(6), last, &[id(6, 1)], None),
        ("an index twice", leader(6), last, &[id(5, 2), id(6, 2)], None),
        ("a term before the predecessor's", leader(6), last, &[id(4, 2)], None),
        ("a term that goes back", leader(6), last, &[id(6, 2), id(5, 3)], None),
        ("a term after the leader's", leader(6), last, &[id(7, 2)], None),
        ("a commit after the leader's term", leader(6), last, &[id(6, 2)], Some(id(7, 2))),
        ("an index that wraps around", leader(6), Some(id(5, u64::MAX)), &[id(5, 0)], None),
        ("a candidate", Vote::new(6, 1), last, &[id(5, 2)], None),
    ];
    for (what, vote, previous, ids, committed) in cases {
        let refused = nodes.append(vote, previous, ids, committed).await.expect_err(what);
        assert_eq!(refused.kind(), Kind::Protocol, "{what}: {refused}");
        let known = nodes.elect(1, id(1, 0), None).await;
        assert_eq!((known.vote, known.last_log_id), (leader(5), last), "{what}");
    }
    nodes.append(leader(6), last, &[id(5, 2), id(6, 3)], last).await.unwrap();
    assert_eq!(nodes.elect(1, id(1, 0), None).await.last_log_id, Some(id(6, 3)));
    nodes.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_no_log_leads_to_is_refused() {
    let nodes = Nodes::start().await;
    let announce = async |vote: Vote, last_log_id, members| {
        let voters = Membership::new_with_defaults(vec![[1].into()], [2]);
        let meta =
            SnapshotMeta { last_log_id, last_membership: StoredMembership::new(Some(members), voters) };
        let call = RaftCall::SnapshotStart { id: 1, vote: vote.into(), meta: (&meta).into(), len: 0 };
        nodes.call::<()>(vote, call).await.map_err(|e| e.kind())
    };
    for (vote, last, members) in [
        (leader(5), Some(id(6, 9)), id(5, 1)),
        (leader(5), Some(id(5, 9)), id(4, 10)),
        (leader(5), Some(id(4, 9)), id(5, 1)),
        (leader(5), None, id(5, 1)),
        (leader(5), Some(id(5, u64::MAX)), id(5, 1)),
        (Vote::new(6, 1), Some(id(5, 9)), id(5, 1)),
    ] {
        assert_eq!(announce(vote, last, members).await, Err(Kind::Protocol), "{vote} {last:?} {members}");
    }
    assert_eq!(announce(leader(5), Some(id(5, 9)), id(5, 9)).await, Ok(()));
    nodes.stop().await;
}

/// The message only says that some leader asked for the election.
#[tokio::test(start_paused = true)]
async fn only_the_successor_of_the_current_leader_is_elected_during_the_vote_lease() {
    let nodes = Nodes::start().await;
    nodes.append(leader(6), Some(id(5, 1)), &[], None).await.unwrap();
    assert!(!nodes.elect(7, id(6, 2), None).await.vote_granted);
    assert!(!nodes.elect(7, id(5, 1), Some(leader(5))).await.vote_granted);
    assert!(nodes.elect(7, id(6, 2), Some(leader(6))).await.vote_granted);
    nodes.stop().await;
}

/// openraft stops in the same way when the state machine has panicked.
#[tokio::test(start_paused = true)]
async fn a_node_fails_if_raft_stops_by_itself() {
    let nodes = Nodes::start().await;
    nodes.all[0].stop().await;
    nodes.all[1].raft.shutdown().await.unwrap();
    tokio::time::sleep(CALL_TIMEOUT).await;
    let have_failed = nodes.all.iter().map(|node| node.member.failure().borrow().is_some());
    assert_eq!(Vec::from_iter(have_failed), [false, true, false]);
    nodes.stop().await;
}

#[test]
fn a_reply_only_confirms_entries_that_were_sent() {
    let [before, first, last, after] = [1, 2, 4, 5].map(|index| Some(id(5, index)));
    let partly = |upto: Option<LogId>| AppendReply::PartialSuccess(upto.map(Into::into)).about(first, last);
    assert_eq!(AppendReply::Success.about(first, last).unwrap(), Ok(last));
    assert_eq!(partly(first).unwrap(), Ok(first));
    for unfit in [partly(before), partly(after), AppendReply::Conflict.about(None, last)] {
        assert_eq!(unfit.unwrap_err().kind(), Kind::Protocol);
    }
}
