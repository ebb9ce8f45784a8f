//! Every record of the state, as it is on disk.

use super::index::{Pass, Stage};
use super::lock_rules::{HeldLocks, LockRecord, Queue};
use super::record::{
    Body, ChunkBatch, ChunkRecord, Counters, ExtentRecord, Inode, JournalRecord, Maintenance, MapRecord,
    NextKeys, Orphan, ReplyRecord, ReservationRecord, SessionRecord, Shares, TrashRecord, Xattrs,
};
use hfcache_base::golden::Golden;
use hfcache_base::meta::{
    Attr, FileKind, Limit, Lock, LockHolder, LockKind, LockReply, Rate, Reply, Share, Timestamp, Token,
    Totals, Usage,
};
use hfcache_base::{
    Allowed, ChunkId, ClusterMap, Epoch, GossipKey, InodeId, LightMember, Member, Node, NodeId, NodeState,
    Rights, Scheme, Secret, SessionId, UserRange, wire,
};

fn attr(kind: FileKind) -> Attr {
    Attr {
        ino: InodeId(300),
        kind,
        mode: 0o640,
        nlink: 2,
        uid: 1_000,
        gid: 100,
        rdev: 5,
        size: 1 << 33,
        allocated: 70_000,
        atime: Timestamp(-1),
        mtime: Timestamp(1_700_000_000_000_000_000),
        ctime: Timestamp(8),
        data_version: 9,
    }
}

fn node(id: u64, addr: &str, state: NodeState) -> Node {
    Node {
        id: NodeId(id),
        key: [id as u8; 32],
        name: format!("node{id}"),
        addr: addr.parse().unwrap(),
        domain: "rack".into(),
        storage: id != 3,
        capacity: 1 << 40,
        state,
    }
}

fn holder(session: u64, kind: LockKind) -> LockHolder {
    let lock = Lock { kind, owner: 7, exclusive: true, start: 10, end: u64::MAX, pid: 4_000 };
    LockHolder { session: SessionId(session), lock }
}

#[test]
fn records_are_written_as_ever() {
    let mut golden = Golden::new(include_str!("../../tests/golden/state.txt"));
    let totals = Totals { inodes: 7, bytes: 8, chunks: 9, saved: 0 };
    golden.writes(
        "counters",
        &Counters {
            time: Timestamp(1),
            next_inode: 2,
            next_chunk: 3,
            next_session: 4,
            next_node: 5,
            version: 6,
            totals,
        },
    );
    golden.writes("journal", &JournalRecord { node: NodeId(2), done: 300 });
    let nodes = [
        node(1, "10.0.0.1:7000", NodeState::Joined),
        node(2, "[fd00::2]:7000", NodeState::Active),
        node(3, "10.0.0.3:7000", NodeState::Leaving),
        node(4, "10.0.0.4:7000", NodeState::Out),
    ];
    let map = ClusterMap {
        epoch: Epoch(12),
        nodes: nodes.map(|n| (n.id, n)).into(),
        table: vec![vec![NodeId(1), NodeId(2)], vec![NodeId(2), NodeId(1)]],
        ..ClusterMap::default()
    };
    golden.writes("map", &MapRecord::from(map.clone()).map);
    golden.reads("map", &MapRecord::from(map.clone()));
    let versions = (1..=4).map(|id| (NodeId(id), 4)).collect();
    golden.writes("map-4", &MapRecord::from(ClusterMap { versions, ..map }));
    golden.writes("nonces", &vec![1u64, u64::MAX]);
    golden.writes("trash-retention", &86_400u64);
    let shares = [(InodeId(5), Share { group: None }), (InodeId(6), Share { group: Some(100) })];
    golden.writes("shares", &Shares(shares.into()));
    let users = Some(UserRange { first: 1_000, last: 59_999 });
    golden.variants("rights", [Allowed::Read, Allowed::Mount, Allowed::Store, Allowed::All], |allowed| {
        Rights { allowed, users }
    });
    golden.writes("next-keys", &NextKeys([(NodeId(2), [7; 32])].into()));
    golden.writes("gossip-key", &GossipKey { key: Some(Secret([7; 32])), is_outdated: true });
    golden.writes("maintenance", &Maintenance([(NodeId(2), Timestamp(1 << 60))].into()));

    let bodies = [
        (FileKind::File, Body::File { inline: serde_bytes::ByteBuf::from(*b"inline") }),
        (FileKind::Directory, Body::Directory { tree: Usage { bytes: 3, inodes: 4 } }),
        (FileKind::Symlink, Body::Symlink { target: b"target".to_vec() }),
        (FileKind::Fifo, Body::Special),
        (FileKind::Socket, Body::Special),
        (FileKind::CharDevice, Body::Special),
        (FileKind::BlockDevice, Body::Special),
    ];
    golden.variants("inode", bodies.clone().map(|(kind, _)| kind), |kind| {
        let body = bodies.iter().find(|(of, _)| *of == kind).unwrap().1.clone();
        Inode { attr: attr(kind), body, home: InodeId(3), xattrs: Xattrs { names: 20, values: 300 } }
    });
    golden.writes("dentry", &InodeId(300));
    golden.writes("extent", &ExtentRecord { offset: 1 << 33, len: 2, chunk_offset: 3, chunk: ChunkId(4) });
    let chunk = ChunkRecord { len: 1, compressed: None, scheme: Scheme { data: 4, parity: 2 }, refs: 3 };
    golden.writes("chunk", &chunk);
    golden.writes("chunk/compressed", &ChunkRecord { len: 9, compressed: Some(5), ..chunk });
    let totals = Totals { saved: 4, ..totals };
    golden.writes("counters/compressed", &Counters { totals, ..Counters::default() });
    golden.writes("orphan", &Orphan { since: Timestamp(5), holders: vec![SessionId(6), SessionId(7)] });
    let node = NodeId(1);
    let nonce = u64::MAX;
    let opened = Timestamp(3);
    golden.writes("session", &SessionRecord { node, nonce, opened, floor: 4 });
    let locks = LockRecord { delegated: Some(SessionId(5)), recalled: true, queue: Queue::default() };
    golden.writes("lock-delegated", &locks);
    let mut held = HeldLocks::default();
    held.set(holder(1, LockKind::Flock));
    let queue = Queue { held, waiting: vec![holder(2, LockKind::Posix)] };
    golden.writes("lock-recorded", &LockRecord { delegated: None, recalled: false, queue });
    let token = Token {
        id: "ab12".into(),
        secret_hash: [7; 32],
        expires: Timestamp(1 << 60),
        uses: 3,
        revoked: true,
    };
    golden.writes("token", &token);
    golden.writes("chunk-batch", &ChunkBatch { session: SessionId(1), count: 65, used: vec![u64::MAX, 1] });
    golden.writes("xattr", &b"value".to_vec());
    golden.writes("account", &Usage { bytes: 1 << 40, inodes: 2 });
    golden.writes("limit", &Limit { bytes: Some(1 << 40), inodes: None });
    golden.writes("rate", &Rate { read: Some(1), write: None, ops: Some(3) });
    golden.writes("reservation", &ReservationRecord { dir: InodeId(3), slices: 7 });
    golden.writes("names", &2u32);
    golden.writes("trash", &TrashRecord { at: Timestamp(9), path: b"a/b".to_vec() });
    let member = Member { id: NodeId::FIRST_LIGHT, addr: "10.0.1.7:7000".parse().unwrap(), key: [2; 32] };
    let rights = Rights { allowed: Allowed::Mount, users };
    golden.writes("light", &LightMember { member, name: "gpu7".into(), domain: "rack".into(), rights });
    golden.writes("directory-name", &b"name".to_vec());
    golden.writes("index", &300u64);
    golden.variants("index-pass", [Stage::Rows, Stage::Names, Stage::Trash], |stage| Pass {
        since: Timestamp(9),
        stage,
        after: Some(b"key".to_vec()),
        sums: [(7, Usage { bytes: 3, inodes: 4 })].into(),
    });
    golden.finish();
}

#[test]
fn replies_are_written_as_ever() {
    let mut golden = Golden::new(include_str!("../../tests/golden/replies.txt"));
    let other = holder(4, LockKind::Posix);
    golden.variants(
        "reply",
        [
            Reply::Done,
            Reply::Entry { attr: attr(FileKind::File), created: true },
            Reply::Attr(attr(FileKind::Directory)),
            Reply::Chunks { first: ChunkId(1_000), count: 512 },
            Reply::Session(SessionId(5)),
            Reply::Node(Box::new(node(2, "10.0.0.2:7000", NodeState::Active))),
            Reply::Lock(LockReply::Granted),
            Reply::Count(6),
        ],
        |reply| ReplyRecord(Ok(reply)),
    );
    let locks = [
        LockReply::Granted,
        LockReply::Delegated,
        LockReply::Conflict(other),
        LockReply::Queued(other),
        LockReply::Recalling,
    ];
    golden.variants("lock", locks, |lock| ReplyRecord(Ok(Reply::Lock(lock))));
    let kinds = (0..=u8::MAX).map_while(|n| wire::decode::<ReplyRecord>(&[3, 1, n]).ok()?.0.err());
    golden.variants("error", kinds, |kind| ReplyRecord(Err(kind)));
    golden.finish();
}
