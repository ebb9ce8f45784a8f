//! The messages between light members and their serving replicas, as they are on the wire.

use super::calls::{
    Attach, CachedInodes, Moved, QueryReply, ReplicaCall, SessionUpdate, StatePart, StateRow, SyncRequest,
    Synced, Want,
};
use crate::kv::Table;
use crate::member::query::Query;
use hfcache_base::golden::Golden;
use hfcache_base::meta::{Applied, Change, ChunkRef, Lock, LockKind, Subject, Timestamp, Totals, TrashId};
use hfcache_base::{ChunkId, InodeId, NodeId, Scheme, SessionId, wire};
use std::time::Duration;

const INO: InodeId = InodeId(300);
const NODE: NodeId = NodeId::FIRST_LIGHT;
const SESSION: SessionId = SessionId(5);
const TIME: Duration = Duration::from_millis(1_200);

fn queries() -> Vec<Query> {
    vec![
        Query::Common(NODE),
        Query::NextNonce(NODE),
        Query::OfSession(SESSION),
        Query::KeptFor(SESSION),
        Query::IsSpent(ChunkId(300)),
        Query::Sessions,
        Query::Maintenance,
        Query::Usage(Subject::Tree(INO)),
        Query::Quotas,
        Query::QuotasOn(INO),
        Query::Shares,
        Query::Trash(Some(TrashId { at: Timestamp(1 << 60), ino: INO }), 300),
        Query::TrashEntries,
        Query::TrashRetention,
        Query::LightMember(NODE),
        Query::LightMemberWithKey([7; 32]),
        Query::LightMembers,
        Query::Delegated(SESSION),
        Query::IndexedNames { dir: INO, prefix: b"a".to_vec(), after: Some(b"b".to_vec()), limit: 7 },
        Query::DirsWithFile("ab".into(), INO, 7),
        Query::DirsWithLink("ab".into(), 7),
        Query::HashNames(INO),
        Query::TrashUsage,
        Query::IndexedTrash { path: b"a".to_vec(), after: Some((b"b".to_vec(), INO)), limit: 7 },
        Query::IndexStatus,
        Query::LinksNamed(INO, b"a".to_vec()),
    ]
}

fn changes() -> Vec<Change> {
    let ino = INO;
    let parent = InodeId(1);
    let dir = InodeId(3);
    let session = SESSION;
    let lock =
        Lock { kind: LockKind::Posix, owner: 7, exclusive: true, start: 10, end: u64::MAX, pid: 4_000 };
    vec![
        Change::Entry { parent, name: b"name".to_vec() },
        Change::Inode { ino, data: true },
        Change::Orphaned(ino),
        Change::Reaped(ino),
        Change::ChunkAdded(ChunkRef {
            id: ChunkId(300),
            len: 5,
            scheme: Scheme { data: 4, parity: 2 },
            compressed: None,
        }),
        Change::ChunkFreed(ChunkId(300)),
        Change::LockGranted { session, ino, lock, delegated: true },
        Change::Recall { session, ino },
        Change::LocksReturned(ino),
        Change::Map,
        Change::SessionClosed(session),
        Change::Rates,
        Change::Acl(ino),
        Change::Owner(ino),
        Change::Restored { ino, parent },
        Change::DirectoryDelegated { session, dir, is_new: true, time: Timestamp(1 << 60) },
        Change::DirectoryRecalled { session, dir },
        Change::DirectoryReturned(dir),
        Change::Journaled { session, next: 300, refused: 1 },
        Change::Light(NODE),
    ]
}

#[test]
fn messages_are_written_as_ever() {
    let mut golden = Golden::new(include_str!("../../tests/golden/home.txt"));
    let request = SyncRequest {
        ticket: u64::MAX,
        number: 2,
        attach: Some(Attach { version: 9, needs_quorum: true }),
        applied: 300,
        session: Some(SESSION),
        wants_lease: true,
        forgotten: vec![InodeId(4)],
        wants: vec![Want::Inode(INO), Want::Entries(INO, 1 << 60)],
        stays: false,
        timeout: TIME,
        awaits: Some(301),
    };
    let calls = [
        ReplicaCall::Sync(request.clone()),
        ReplicaCall::Move(request, CachedInodes { index: 5, inodes: vec![INO] }),
        ReplicaCall::Leave(u64::MAX),
        ReplicaCall::Query { query: Query::Sessions, is_exact: true },
        ReplicaCall::Recall([INO].into()),
        ReplicaCall::Unused4,
        ReplicaCall::CatchUp,
        ReplicaCall::Probe { inodes: [INO].into(), except: NODE },
    ];
    golden.variants("call", calls, |call| call);
    let lookup = SyncRequest { wants: vec![Want::Entry(INO, 7)], ..SyncRequest::default() };
    golden.writes("lookup", &ReplicaCall::Sync(lookup));
    golden.variants("query", queries(), |query| ReplicaCall::Query { query, is_exact: false });

    let rows =
        vec![StateRow::new(Table::Dentry, b"key", Some(b"value")), StateRow::new(Table::Inode, b"key", None)];
    let part = StatePart { ino: INO, entries: Some((0, 255)), rows: rows.clone(), settles_at: 298 };
    let synced = Synced {
        index: 300,
        settled: 297,
        settles_at: 299,
        changed: vec![StatePart { entries: None, ..part.clone() }],
        applied: Vec::new(),
        fetched: vec![part],
        common: Some(rows.clone()),
        has_quorum: true,
        lease: Some(TIME),
        session: SessionUpdate::Unknown,
        leader: Some(NodeId(2)),
        is_full: false,
        totals: Totals { inodes: 7, bytes: 8, chunks: 9, saved: 0 },
    };
    golden.writes("synced", &synced);
    golden.writes("moved", &Moved { outdated: vec![INO], synced: Synced::default() });
    let updates = [
        SessionUpdate::Unknown,
        SessionUpdate::RenewedBefore(TIME),
        SessionUpdate::RenewedAfter(TIME),
        SessionUpdate::Ended,
    ];
    golden.variants("session", updates, |session| Synced { session, ..Synced::default() });
    golden.variants("change", changes(), |change| Synced {
        applied: vec![Applied { session: SESSION, changes: vec![change] }],
        ..Synced::default()
    });
    golden.writes("answered", &QueryReply { rows, settles_at: 299 });
    let tables =
        (0..=u8::MAX).map_while(|n| wire::decode::<QueryReply>(&[9, 1, n, 0, 0, 0]).ok()?.rows.pop());
    golden.variants("table", tables.map(|row| row.table), |table| QueryReply {
        rows: vec![StateRow::new(table, b"", None)],
        settles_at: 0,
    });
    golden.finish();
}
