//! Every log entry and message of this crate, as it is on disk and on the wire.

use super::locks::UntilReleased;
use super::log::records::{
    AppendReply, CountReply, EntryRecord, LogIdRecord, Position, RaftCall, RollbackRecord, SnapshotRecord,
    SnapshotReply, StoredMembershipRecord, TransferReply, VoteRecord, VoteReply,
};
use super::machine::checksums::{Comparison, StateChecksum};
use super::rpc::calls::{MetaCall, Proposed, Renewal, Renewed, SubscriberSession};
use super::types::{Batch, Entry, LogId, Replies, SnapshotMeta, StoredMembership, Types, Vote};
use crate::delegations::journal_file::{JournalOf, Numbered};
use crate::delegations::recall::Recall;
use crate::locks::LocalLockRecord;
use crate::member::OwnSessionRecord;
use hfcache_base::golden::Golden;
use hfcache_base::handover::RequestRecord;
use hfcache_base::meta::{
    ChunkRef, Command, Extent, FileKind, FillTarget, Journal, JournalEntry, Limit, Lock, LockHolder,
    LockKind, NewNode, Op, Payer, Piece, Presence, Rate, RenameMode, Reply, SetAttr, SetTime, Share, Subject,
    Timestamp, Token, TokenUse, TrashId, XattrMode,
};
use hfcache_base::{
    Allowed, ChunkId, InodeId, Kind, NodeId, NodeState, Rights, Scheme, Secret, SessionId, UserRange, wire,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, TransferLeaderError, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, Membership};
use std::collections::BTreeSet;

fn vote() -> Vote {
    Vote::new_committed(300, 2)
}

fn log_id(index: u64) -> LogId {
    LogId::new(vote().leader_id.to_committed(), index)
}

/// A membership in the middle of a change of voters, with a learner.
fn membership() -> StoredMembership {
    let voters = vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])];
    StoredMembership::new(Some(log_id(4)), Membership::new_with_defaults(voters, [1_000]))
}

fn entry(op: Op) -> Entry {
    let command = Command { session: SessionId(1), sequence: 300, acknowledged: 2, op };
    let batch = Batch { now: Timestamp(3), term: Some(4), ..Batch::new(vec![command]) };
    Entry { log_id: log_id(5), payload: EntryPayload::Normal(batch) }
}

fn lock(kind: LockKind) -> Lock {
    Lock { kind, owner: 7, exclusive: true, start: 10, end: u64::MAX, pid: 4_000 }
}

fn pieces() -> Vec<Piece> {
    let chunk =
        ChunkRef { id: ChunkId(300), len: 1 << 24, scheme: Scheme { data: 4, parity: 2 }, compressed: None };
    vec![
        Piece::Inline(b"inline".to_vec()),
        Piece::Chunk(Extent { offset: 1 << 33, len: 1 << 20, chunk_offset: 3, chunk }),
        Piece::Hole { offset: 4, len: 5 },
    ]
}

fn name() -> Vec<u8> {
    b"name".to_vec()
}

fn decision() -> JournalEntry {
    JournalEntry { time: Timestamp(6), ino: InodeId::of_session(SessionId(1), 2), op: Op::Reap }
}

fn operations() -> Vec<Op> {
    let ino = InodeId(300);
    let parent = InodeId(1);
    let dir = InodeId(3);
    let create = |node| Op::Create {
        parent,
        name: name(),
        node,
        mode: 0o644,
        umask: 0o22,
        uid: 1_000,
        gid: 100,
        exclusive: true,
    };
    let rename = |mode| Op::Rename {
        parent,
        name: name(),
        new_parent: dir,
        new_name: b"new".to_vec(),
        mode,
        hold: true,
        uid: 1_000,
    };
    let set = SetAttr {
        mode: Some(0o600),
        uid: Some(1),
        gid: None,
        size: Some(1 << 40),
        atime: Some(SetTime::Now),
        mtime: Some(SetTime::To(Timestamp(-5))),
        kill_suid: true,
    };
    let quota = |subject| Op::SetQuota { subject, limit: Limit { bytes: Some(1 << 40), inodes: None } };
    let xattr = |mode| Op::SetXattr { ino, name: name(), value: b"value".to_vec(), mode, kill_sgid: true };
    let update = |addr: Option<&str>, state| Op::UpdateNode {
        id: NodeId(2),
        addr: addr.map(|a| a.parse().unwrap()),
        capacity: Some(1 << 40),
        state,
    };
    let id = "ab12".to_owned();
    let secret_hash = [7; 32];
    let expires = Timestamp(1 << 60);
    let token = Token { id: id.clone(), secret_hash, expires, uses: 3, revoked: false };
    let rights = Rights { allowed: Allowed::Mount, users: Some(UserRange { first: 1_000, last: 59_999 }) };
    vec![
        create(NewNode::File),
        create(NewNode::Directory),
        create(NewNode::Symlink(b"target".to_vec())),
        create(NewNode::Special(FileKind::CharDevice, 259)),
        Op::Link { ino, parent, name: name() },
        Op::Unlink { parent, name: name(), hold: true },
        Op::Rmdir { parent, name: name() },
        rename(RenameMode::Replace),
        rename(RenameMode::NoReplace),
        rename(RenameMode::Exchange),
        Op::SetAttr { ino, set: set.clone() },
        Op::Commit { ino, pieces: pieces(), size: 1 << 34, mtime: Some(Timestamp(6)), base: Some(7) },
        Op::CommitWithAttr { ino, pieces: pieces(), size: 1 << 34, mtime: None, base: Some(7), set },
        Op::AllocateChunks { count: 512 },
        Op::Hold { ino, hold: true },
        Op::Reap,
        Op::OpenSession { node: NodeId(2), nonce: u64::MAX },
        Op::CloseSessions(vec![SessionId(1), SessionId(300)]),
        Op::Refuse(vec![1, 300]),
        Op::Lock { ino, lock: lock(LockKind::Flock), wait: true },
        Op::Unlock { ino, lock: lock(LockKind::Posix) },
        Op::ReturnDelegation { ino, held: vec![lock(LockKind::Posix)] },
        Op::AddNode {
            name: "node2".into(),
            addr: "10.0.0.2:7000".parse().unwrap(),
            domain: "rack".into(),
            storage: true,
            key: [2; 32],
            token: Some(TokenUse { id, secret_hash }),
        },
        update(Some("[fd00::2]:7000"), Some(NodeState::Joined)),
        update(None, Some(NodeState::Active)),
        update(None, Some(NodeState::Leaving)),
        update(None, Some(NodeState::Out)),
        Op::RemoveNode(NodeId(2)),
        Op::CreateToken(token.clone()),
        Op::RevokeToken("ab12".into()),
        Op::RaiseParity { chunks: vec![ChunkId(300)], parity: 2 },
        quota(Subject::Tree(dir)),
        quota(Subject::User(1_000)),
        quota(Subject::Group(100)),
        Op::SetRate {
            subject: Subject::User(1_000),
            rate: Rate { read: Some(1 << 30), write: None, ops: Some(3) },
        },
        xattr(XattrMode::Any),
        xattr(XattrMode::Create),
        xattr(XattrMode::Replace),
        Op::RemoveXattr { ino, name: name() },
        Op::Append { ino, token: ChunkId(300), pieces: pieces(), len: 5, mtime: None },
        Op::Clone { from: ino, from_offset: 1, to: dir, to_offset: 2, len: 1 << 33 },
        Op::CreateNameless { parent, mode: 0o600, umask: 0o22, uid: 1_000, gid: 100, nameless: true },
        Op::Touch(vec![(ino, Timestamp(1 << 60))]),
        Op::SetShare { dir, share: Some(Share { group: Some(100) }) },
        Op::SetTrash { retention: 86_400 },
        Op::ExpireTrash,
        Op::EmptyTrash(vec![TrashId { at: Timestamp(1 << 60), ino }]),
        Op::Restore { id: TrashId { at: Timestamp(1 << 60), ino }, parent, name: name() },
        Op::UpdateVersions([(NodeId(1), 4), (NodeId(300), 5)].into()),
        Op::CreateDelegated { parent, name: name(), mode: 0o755, umask: 0o22, uid: 1_000, gid: 100 },
        Op::Journal(Journal {
            session: SessionId(1),
            first: 300,
            decisions: vec![wire::encode(&decision()).into()],
            returned: vec![dir],
        }),
        Op::RecallDirectories(vec![dir]),
        Op::DelegateDirectories(vec![dir]),
        Op::SetMaintenance { node: NodeId(2), until: Some(Timestamp(1 << 60)) },
        Op::SetDomain { node: NodeId(2), domain: "rack 3".into() },
        Op::CreateLimitedToken { token, rights },
        Op::SetRights { node: NodeId(2), rights },
        Op::SetKey { node: NodeId(2), key: [7; 32], only: true },
        Op::SetGossipKey(Secret([7; 32])),
        Op::Recode {
            from: ChunkId(300),
            to: ChunkRef {
                id: ChunkId(301),
                len: 5,
                scheme: Scheme { data: 1, parity: 1 },
                compressed: None,
            },
            extents: vec![(ino, 5)],
        },
        Op::AddLight {
            name: "gpu7".into(),
            addr: "10.0.1.7:7000".parse().unwrap(),
            domain: "rack".into(),
            key: [2; 32],
            token: TokenUse { id: "ab12".into(), secret_hash },
        },
        Op::MakeLight(NodeId(2)),
        Op::ReserveQuota { subject: Subject::Group(100), dir: InodeId(3) },
        Op::SetTimeBack(Timestamp(1 << 60)),
        Op::BuildIndex,
        Op::CheckIndex,
        Op::SetPresence { inodes: vec![ino], presence: Presence::Dropped },
        Op::MoveContent { from: ino, to: InodeId(3) },
        Op::DropUnchanged(vec![(ino, Timestamp(1 << 60))]),
        Op::Fill {
            files: vec![
                (FillTarget::Dropped(ino), Piece::Inline(vec![1])),
                (FillTarget::New { parent: ino, name: b"a".into(), mode: 0o644 }, Piece::Inline(vec![2])),
            ],
            payer: Some(Payer { uid: 7, gid: 8 }),
        },
        Op::MakeLinks(vec![hfcache_base::meta::NewLink {
            parent: ino,
            name: b"a".into(),
            target: b"b".into(),
        }]),
    ]
}

#[test]
fn the_log_is_written_as_ever() {
    let mut golden = Golden::new(include_str!("../../tests/golden/log.txt"));
    golden.writes("vote", &VoteRecord::from(vote()));
    golden.writes("log-id", &LogIdRecord::from(log_id(300)));
    golden.writes("bytes", &(1u64 << 33));
    golden.writes("witness", &RollbackRecord { skipped: 5, forgotten: Some(300), others: [(2, 7)].into() });
    let blank = Entry { log_id: log_id(5), payload: EntryPayload::Blank };
    golden.writes("entry-blank", &EntryRecord::from(&blank));
    let payload = EntryPayload::Membership(membership().membership().clone());
    golden.writes("entry-membership", &EntryRecord::from(&Entry { log_id: log_id(5), payload }));
    golden.variants("entry", operations(), |op| EntryRecord::from(&entry(op)));
    // The position in the state and in snapshots.
    golden.writes("applied", &Position(Some(log_id(5).into())));
    golden.writes("applied-nothing", &Position(None));
    golden.writes("membership", &StoredMembershipRecord::from(&membership()));
    let snapshot = SnapshotMeta { last_log_id: Some(log_id(5)), last_membership: membership() };
    golden.writes("snapshot", &SnapshotRecord::from(&snapshot));
    golden.writes("journal", &JournalOf(SessionId(300)));
    let decision = wire::encode(&decision()).into();
    golden.writes("journal-decision", &Numbered { number: 300, decision });
    golden
        .writes("note-session", &OwnSessionRecord { session: SessionId(300), nonce: u64::MAX, restarts: 3 });
    let held = vec![lock(LockKind::Posix)];
    let early = Some(lock(LockKind::Flock));
    golden.writes("note-lock", &LocalLockRecord { held, early });
    let requests = [RequestRecord::Proposed(1 << 40), RequestRecord::Decided(300), RequestRecord::Done];
    golden.variants("note-request", requests, |record| record);
    golden.finish();
}

#[test]
fn messages_are_written_as_ever() {
    let mut golden = Golden::new(include_str!("../../tests/golden/messages.txt"));
    let append: AppendEntriesRequest<Types> = AppendEntriesRequest {
        vote: vote(),
        prev_log_id: Some(log_id(4)),
        entries: vec![entry(Op::Reap), entry(Op::ExpireTrash)],
        leader_commit: Some(log_id(3)),
    };
    let ask =
        VoteRequest { vote: vote(), last_log_id: Some(log_id(4)), leadership_transfer_from: Some(vote()) };
    let meta = SnapshotMeta { last_log_id: Some(log_id(5)), last_membership: membership() };
    let calls = [
        RaftCall::Append((&append).into()),
        RaftCall::Vote(ask.clone().into()),
        RaftCall::PreVote(ask.into()),
        TransferLeaderRequest::new(vote(), 3, Some(log_id(4))).into(),
        RaftCall::SnapshotStart { id: 1, vote: vote().into(), meta: (&meta).into(), len: 1 << 33 },
        RaftCall::SnapshotPiece { id: 1, offset: 1 << 20 },
        RaftCall::SnapshotEnd { id: 1 },
        RaftCall::Witness { count: 300 },
    ];
    golden.variants("raft", calls, |call| call);
    let appended = [
        AppendReply::from(Ok(Some(log_id(5)))),
        AppendReply::PartialSuccess(Some(log_id(4).into())),
        AppendReply::from(Err(AppendError::Conflict { log_id: log_id(4), hint: None })),
        AppendReply::from(Err(AppendError::HigherVote(vote()))),
    ];
    golden.variants("append-reply", appended, |reply| reply);
    golden.writes("vote-reply", &VoteReply::from(VoteResponse::new(vote(), Some(log_id(4)), true)));
    golden.writes("transfer-reply", &TransferReply(Ok(())));
    let refusals = [
        TransferLeaderError::VoteChanged { expected: vote(), actual: Vote::new(1, 3) },
        TransferLeaderError::LogNotFlushed { expected: Some(log_id(4)), actual: None },
    ];
    let refusals = refusals.map(|refusal| TransferReply::from(Err(refusal)).0.unwrap_err());
    golden.variants("transfer-refusal", refusals, |refusal| TransferReply(Err(refusal)));
    golden.writes("snapshot-reply", &SnapshotReply(Some(vote().into())));
    golden.writes("snapshot-reply-later", &SnapshotReply(None));
    let vote = Some(vote().into());
    let last = Some(log_id(4).into());
    let voters = vec![[1, 2].into()];
    golden.writes("testimony", &CountReply { known: 300, vote, last, voters, is_sound: true });

    let session = Some(SessionId(5));
    let wall = Timestamp(1 << 60);
    let command = Command { session: SessionId(1), sequence: 300, acknowledged: 2, op: Op::Reap };
    let calls = [
        MetaCall::Propose(Batch::new(vec![command])),
        MetaCall::ReadIndex,
        MetaCall::Renew(Renewal { session, applied: 300, wall, short: true }),
        MetaCall::Applied(300),
        MetaCall::GiveBack,
        MetaCall::Settled { index: 300, applied: 299 },
        MetaCall::Supports(4),
        MetaCall::Compare(vec![StateChecksum { index: 300, sum: 1 << 60 }]),
        MetaCall::RenewGuests {
            sessions: vec![SubscriberSession {
                node: NodeId::FIRST_LIGHT,
                session: SessionId(5),
                applied: 300,
            }],
            readers: vec![NodeId::FIRST_LIGHT],
        },
    ];
    golden.variants("meta", calls, |call| call);
    golden.variants(
        "compared",
        [Comparison::Unknown, Comparison::Same, Comparison::Different(300)],
        |reply| reply,
    );
    let replies = Replies(vec![Ok(Reply::Count(3)), Err(Kind::Exists)]);
    golden.writes("proposed", &Proposed { index: 300, replies });
    golden.writes("renewed", &Renewed { lease: Some(300), session: true, full: true });
    golden.writes("index", &300u64);
    golden.writes("done", &());

    let holder = |session, kind| LockHolder { session: SessionId(session), lock: lock(kind) };
    let next = holder(2, LockKind::Flock);
    let holder = holder(1, LockKind::Flock);
    golden.writes("recall", &Recall(vec![InodeId(300)]));
    golden.writes("lock-released", &UntilReleased { ino: InodeId(300), holder, next });
    golden.writes("lock-released-reply", &true);
    golden.finish();
}
