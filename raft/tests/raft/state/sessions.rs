use super::support::*;
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView as _;
use hfcache_base::{Kind, NodeId, NodeState, SessionId};
use hfcache_raft::kv::Table;
use hfcache_raft::state::apply;

const CLUSTER: SessionId = SessionId(0);

#[test]
fn a_reply_is_remembered_until_it_has_arrived() {
    let (mut world, session) = World::new();
    let command = world.command(session, create(ROOT, "d", NewNode::Directory));
    let first = apply(&mut world.store, Timestamp(world.now), &command).unwrap().reply;
    let again = apply(&mut world.store, Timestamp(world.now), &command).unwrap();
    assert_eq!(again.reply, first);
    assert!(first.is_ok() && again.applied.changes.is_empty());
    // Another command with the same number also gets the first reply.
    let other = Command { op: unlink(ROOT, "nothing"), ..command.clone() };
    assert_eq!(apply(&mut world.store, Timestamp(world.now), &other).unwrap().reply, first);
    for n in 0..500 {
        assert_eq!(world.run(session, unlink(ROOT, &n.to_string())), Err(Kind::NotFound));
    }
    let kept = world.store.iter().filter(|(t, ..)| *t == Table::Reply).count();
    assert!(kept < 100, "{kept} replies left");
    // Its reply was pruned, so a late copy is rejected and not applied again.
    let before = world.store.clone();
    assert_eq!(apply(&mut world.store, Timestamp(world.now), &command).unwrap().reply, Err(Kind::Stale));
    assert_eq!(before, world.store);
}

#[test]
fn a_number_acknowledged_too_early_is_still_applied_once() {
    let (mut world, session) = World::new();
    let mut command = world.command(session, create(ROOT, "d", NewNode::Directory));
    command.acknowledged = u64::MAX;
    let first = apply(&mut world.store, Timestamp(world.now), &command).unwrap().reply;
    assert!(first.is_ok());
    assert_eq!(apply(&mut world.store, Timestamp(world.now), &command).unwrap().reply, first);
}

#[test]
fn time_never_runs_backwards() {
    let (mut world, session) = World::new();
    world.now = 5_000 * SECOND;
    let late = world.file(session, ROOT, "late");
    world.now = 3_000 * SECOND;
    let early = world.file(session, ROOT, "early");
    assert_eq!(world.view().attr(late).unwrap().mtime, world.view().attr(early).unwrap().mtime);
}

#[test]
fn a_node_has_one_session() {
    let (mut world, session) = World::new();
    let n = NodeId(1);
    assert_eq!(world.open(n, 1), session);
    let next = world.open(n, 2);
    assert_ne!(next, session);
    assert_eq!(world.run(session, unlink(ROOT, "x")), Err(Kind::Fenced));
    // A late copy of the first proposal does not close the newer session.
    assert_eq!(world.run(CLUSTER, Op::OpenSession { node: n, nonce: 1 }), Err(Kind::Fenced));
    assert_eq!(world.open(n, 2), next);
    assert_eq!(world.run(CLUSTER, Op::OpenSession { node: NodeId(9), nonce: 1 }), Err(Kind::NotFound));
    let live = world.view().sessions().unwrap();
    assert_eq!(live.len(), 1);
    assert_eq!((live[0].id, live[0].node, live[0].nonce), (next, n, 2));
    assert_eq!(world.run(CLUSTER, Op::CloseSessions(vec![next, session])), Ok(Reply::Count(1)));
    assert_eq!(world.run(CLUSTER, Op::CloseSessions(vec![next])), Ok(Reply::Count(0)));
    let of_sessions = |t| matches!(t, Table::Session | Table::Reply | Table::SessionItem | Table::Lock);
    assert_eq!(world.store.iter().filter(|(t, ..)| of_sessions(*t)).count(), 0);
}

#[test]
fn what_is_open_is_kept_and_what_is_not_goes() {
    let (mut world, session) = World::new();
    let t = world.join(2);
    let file = world.file(session, ROOT, "f");
    let chunk = world.chunk(session, 10);
    world.run(session, commit(file, vec![piece(chunk, 0, 0, 10)], 0)).unwrap();
    world.run(session, Op::Unlink { parent: ROOT, name: b"f".to_vec(), hold: true }).unwrap();
    world.run(t, Op::Hold { ino: file, hold: true }).unwrap();
    assert!(world.view().has_orphans().unwrap());
    world.now += 60 * SECOND;
    assert_eq!(world.run(CLUSTER, Op::Reap), Ok(Reply::Count(0)));
    world.run(session, Op::Hold { ino: file, hold: false }).unwrap();
    assert_eq!(world.run(CLUSTER, Op::Reap), Ok(Reply::Count(0)));
    // Still readable and writable. Then the other holder's node fails.
    world.run(t, commit(file, vec![Piece::Hole { offset: 3, len: 2 }], 20)).unwrap();
    world.run(CLUSTER, Op::CloseSessions(vec![t])).unwrap();
    let changes = world.changes(CLUSTER, Op::Reap);
    assert!(changes.contains(&Change::Reaped(file)) && changes.contains(&Change::ChunkFreed(chunk.id)));
    assert_eq!(world.view().attr(file).unwrap_err().kind(), Kind::NotFound);
    assert_eq!(world.run(session, commit(file, vec![], 30)), Err(Kind::Stale));
    assert_eq!(world.run(session, Op::Hold { ino: file, hold: true }), Err(Kind::Stale));
    assert_eq!(world.run(session, Op::Hold { ino: file, hold: false }), Ok(Reply::Done));
    assert!(!world.view().has_orphans().unwrap());
    // Nobody has it open, but the grace period still applies.
    world.file(session, ROOT, "g");
    world.run(session, unlink(ROOT, "g")).unwrap();
    assert_eq!(world.run(CLUSTER, Op::Reap), Ok(Reply::Count(0)));
    world.now += 10 * SECOND;
    assert_eq!(world.run(CLUSTER, Op::Reap), Ok(Reply::Count(1)));
}

#[test]
fn members_come_by_token_and_move_the_table() {
    let mut world = World::empty();
    let used = |id: &str, n: u8| Some(TokenUse { id: id.into(), secret_hash: [n; 32] });
    assert_eq!(world.run(CLUSTER, add_node(1, used("t", 7))), Err(Kind::Unauthorized));
    let session = world.join(1);
    assert_eq!(world.view().map().unwrap().epoch.0, 1);
    assert_eq!(world.run(CLUSTER, add_node(2, None)), Err(Kind::Unauthorized));
    let expires = Timestamp(world.now + SECOND);
    let token = Token { id: "t".into(), secret_hash: [7; 32], expires, uses: 2, revoked: false };
    world.run(session, Op::CreateToken(token.clone())).unwrap();
    world.run(session, Op::CreateToken(token.clone())).unwrap();
    let other = Token { secret_hash: [8; 32], ..token.clone() };
    assert_eq!(world.run(session, Op::CreateToken(other)), Err(Kind::Exists));
    assert_eq!(world.run(CLUSTER, add_node(2, used("t", 8))), Err(Kind::Unauthorized));
    assert_eq!(world.run(CLUSTER, add_node(2, used("u", 7))), Err(Kind::Unauthorized));
    let changes = world.changes(CLUSTER, add_node(2, used("t", 7)));
    assert_eq!(changes, [Change::Map]);
    let two = world.view().map().unwrap();
    assert!(two.table.iter().all(|row| row.len() == 2) && two.epoch.0 == 2);
    assert_eq!(two.nodes[&NodeId(2)].key, [2; 32]);
    // The same key is the same node, even if the token is no longer valid.
    world.now += 5 * SECOND;
    let again = world.run(CLUSTER, add_node(2, used("t", 7))).unwrap();
    assert!(matches!(again, Reply::Node(node) if node.id == NodeId(2)));
    assert_eq!(world.run(CLUSTER, add_node(3, used("t", 7))), Err(Kind::Unauthorized));
    let fresh = Token { id: "v".into(), expires: Timestamp(i64::MAX), ..token };
    world.run(session, Op::CreateToken(fresh)).unwrap();
    world.run(session, Op::RevokeToken("v".into())).unwrap();
    assert_eq!(world.run(session, Op::RevokeToken("w".into())), Err(Kind::NotFound));
    assert_eq!(world.run(CLUSTER, add_node(3, used("v", 7))), Err(Kind::Unauthorized));
    assert_eq!(world.view().tokens().unwrap().len(), 2);

    let update = |id, capacity, state| Op::UpdateNode { id: NodeId(id), addr: None, capacity, state };
    assert_eq!(world.run(CLUSTER, update(9, None, None)), Err(Kind::NotFound));
    assert_eq!(world.changes(CLUSTER, update(2, None, None)), []);
    assert_eq!(world.changes(CLUSTER, update(2, Some(5), Some(NodeState::Active))), [Change::Map]);
    assert_eq!(world.view().map().unwrap().table, two.table);
    world.run(CLUSTER, update(2, None, Some(NodeState::Leaving))).unwrap();
    assert!(world.view().map().unwrap().table.iter().all(|row| *row == [NodeId(1)]));
    let t = world.open(NodeId(2), 5);
    assert_eq!(world.changes(CLUSTER, Op::RemoveNode(NodeId(2))), [Change::SessionClosed(t), Change::Map]);
    assert_eq!(world.run(CLUSTER, Op::RemoveNode(NodeId(2))), Err(Kind::NotFound));
    assert_eq!(world.run(CLUSTER, add_node(2, used("v", 7))), Err(Kind::Unauthorized));
    let map = world.view().map().unwrap();
    assert_eq!((map.nodes.len(), map.epoch.0), (1, 5));
}

#[test]
fn a_token_admits_as_many_nodes_as_it_was_made_for() {
    let mut world = World::empty();
    let session = world.join(1);
    let used = || Some(TokenUse { id: "t".into(), secret_hash: [7; 32] });
    let token =
        Token { id: "t".into(), secret_hash: [7; 32], expires: Timestamp(i64::MAX), uses: 2, revoked: false };
    world.run(session, Op::CreateToken(token.clone())).unwrap();
    let left = |world: &World| world.view().tokens().unwrap()[0].uses;
    let anonymous = |op| match op {
        Op::AddNode { addr, domain, storage, key, token, .. } => {
            Op::AddNode { name: String::new(), addr, domain, storage, key, token }
        }
        other => other,
    };
    assert_eq!(world.run(CLUSTER, anonymous(add_node(2, used()))), Err(Kind::Invalid));
    assert_eq!(left(&world), 2);
    world.run(CLUSTER, add_node(2, used())).unwrap();
    // A node that retries because it never got the reply does not use up the token again.
    world.run(CLUSTER, add_node(2, used())).unwrap();
    assert_eq!(left(&world), 1);
    world.run(CLUSTER, add_node(3, used())).unwrap();
    // Retrying the creation of the token does not reset its uses.
    world.run(session, Op::CreateToken(token)).unwrap();
    assert_eq!(left(&world), 0);
    assert_eq!(world.run(CLUSTER, add_node(4, used())), Err(Kind::Unauthorized));
    assert!(matches!(world.run(CLUSTER, add_node(3, used())), Ok(Reply::Node(node)) if node.id == NodeId(3)));
    // A removed node is unknown, even with the same key.
    world.run(CLUSTER, Op::RemoveNode(NodeId(3))).unwrap();
    assert_eq!(world.run(CLUSTER, add_node(3, used())), Err(Kind::Unauthorized));
}

#[test]
fn a_planned_absence_ends_with_the_membership() {
    let mut world = World::empty();
    let s = world.join(1);
    world.join(2);
    let absence = |node, until| Op::SetMaintenance { node: NodeId(node), until };
    world.run(s, absence(2, Some(Timestamp(5)))).unwrap();
    world.run(s, absence(1, Some(Timestamp(7)))).unwrap();
    world.run(s, absence(1, None)).unwrap();
    assert_eq!(world.run(s, absence(9, None)), Err(Kind::NotFound));
    assert_eq!(world.view().maintenance().unwrap(), [(NodeId(2), Timestamp(5))].into());
    world.run(CLUSTER, Op::RemoveNode(NodeId(2))).unwrap();
    assert!(world.view().maintenance().unwrap().is_empty());
}
