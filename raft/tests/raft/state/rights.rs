//! What nodes may do that are not trusted with everything.

#![expect(clippy::unwrap_used, reason = "a failure ends the test")]

use super::support::*;
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView as _;
use hfcache_base::{Allowed, InodeId, Kind, NodeId, Rights, Secret, SessionId};

const CLUSTER: SessionId = SessionId(0);

fn rights(allowed: Allowed, users: Option<&str>) -> Rights {
    Rights { allowed, users: users.map(|users| users.parse().unwrap()) }
}

/// Adds node `n` with a token for these rights, and opens its session.
fn join(world: &mut World, n: u8, rights: Rights) -> SessionId {
    let id = format!("only {rights}");
    let secret_hash = [7; 32];
    let token = Token { id: id.clone(), secret_hash, expires: Timestamp(i64::MAX), uses: 9, revoked: false };
    world.run(CLUSTER, Op::CreateLimitedToken { token, rights }).unwrap();
    let mut add = add_node(n, Some(TokenUse { id, secret_hash }));
    if let Op::AddNode { storage, .. } = &mut add {
        *storage = rights.allowed >= Allowed::Store;
    }
    let Reply::Node(node) = world.run(CLUSTER, add).unwrap() else { panic!() };
    assert_eq!(world.view().map().unwrap().rights_of(node.id), rights);
    world.open(node.id, u64::from(n))
}

fn set(ino: InodeId, set: SetAttr) -> Op {
    Op::SetAttr { ino, set }
}

#[test]
fn a_node_gets_the_rights_of_its_token() {
    let (mut world, _) = World::new();
    let read = join(&mut world, 2, rights(Allowed::Read, None));
    assert_eq!(world.run(read, create(ROOT, "f", NewNode::File)), Err(Kind::ReadOnly));
    assert_eq!(world.run(read, Op::SetTrash { retention: 9 }), Err(Kind::NotPermitted));
    assert_eq!(world.run(read, Op::RemoveNode(NodeId(1))), Err(Kind::NotPermitted));
    let token = world.view().tokens().unwrap()[0].clone();
    assert_eq!(world.view().token_rights(&token.id).unwrap(), rights(Allowed::Read, None));
    // It may store nothing, whatever it says about itself.
    let add = add_node(3, Some(TokenUse { id: token.id, secret_hash: [7; 32] }));
    assert_eq!(world.run(CLUSTER, add), Err(Kind::NotPermitted));
    let store = join(&mut world, 4, rights(Allowed::Store, None));
    world.file(store, ROOT, "f");
    assert_eq!(world.run(store, Op::SetTrash { retention: 9 }), Err(Kind::NotPermitted));
    // Leaving is always allowed.
    world.run(read, Op::RemoveNode(NodeId(2))).unwrap();
    assert!(!world.view().map().unwrap().rights.contains_key(&NodeId(2)));
}

#[test]
fn rights_are_only_taken_away() {
    let (mut world, session) = World::new();
    world.join(2);
    let mut ask = |node, allowed, users| {
        world.run(session, Op::SetRights { node: NodeId(node), rights: rights(allowed, users) })
    };
    assert_eq!(ask(2, Allowed::Mount, None), Err(Kind::Invalid), "it stores data");
    assert_eq!(ask(2, Allowed::Store, Some("5")), Err(Kind::Invalid), "it sees all data");
    assert_eq!(ask(9, Allowed::Store, None), Err(Kind::NotFound));
    assert_eq!(ask(2, Allowed::Store, None), Ok(Reply::Done));
    assert_eq!(ask(2, Allowed::All, None), Err(Kind::NotPermitted));
    assert_eq!(ask(1, Allowed::Store, None), Err(Kind::Invalid), "nobody else could change it back");
}

/// Node 2 may only act as users 1000 to 1999. Everything else was created by node 1.
#[test]
fn a_node_that_is_limited_to_some_users_can_do_what_one_of_them_could() {
    let (mut world, root) = World::new();
    let limited = join(&mut world, 2, rights(Allowed::Mount, Some("1000-1999")));
    let mut make = |parent, name: &str, node: NewNode, (mode, uid, gid)| {
        let name = name.as_bytes().to_vec();
        let umask = 0;
        let exclusive = true;
        let op = Op::Create { parent, name, node, mode, umask, uid, gid, exclusive };
        let Reply::Entry { attr, .. } = world.run(root, op).unwrap() else { panic!() };
        attr.ino
    };
    let home = make(ROOT, "home", NewNode::Directory, (0o700, 1000, 100));
    let open = make(ROOT, "open", NewNode::Directory, (0o1777, 0, 0));
    let group = make(ROOT, "group", NewNode::Directory, (0o770, 0, 100));
    let closed = make(ROOT, "closed", NewNode::Directory, (0o770, 0, 0));
    let theirs = make(open, "theirs", NewNode::File, (0o644, 5, 5));
    let shared = make(open, "shared", NewNode::File, (0o666, 5, 5));
    let own = make(closed, "own", NewNode::File, (0o400, 1500, 100));
    let as_user = |parent, uid| match create(parent, "new", NewNode::File) {
        Op::Create { parent, name, node, mode, umask, gid, exclusive, .. } => {
            Op::Create { parent, name, node, mode, umask, uid, gid, exclusive }
        }
        _ => panic!(),
    };
    for (parent, uid, expected) in [
        (home, 1000, None),
        (home, 0, Some(Kind::NotPermitted)),
        (open, 1999, None),
        (group, 1000, None),
        (closed, 1000, Some(Kind::AccessDenied)),
    ] {
        assert_eq!(world.run(limited, as_user(parent, uid)).err(), expected, "{parent} {uid}");
    }
    let inline = |ino| commit(ino, vec![Piece::Inline(b"x".to_vec())], 1);
    for (op, expected) in [
        (inline(own), None),
        (inline(shared), None),
        (inline(theirs), Some(Kind::AccessDenied)),
        (set(own, SetAttr { mode: Some(0o600), ..SetAttr::default() }), None),
        (set(shared, SetAttr { mode: Some(0o600), ..SetAttr::default() }), Some(Kind::NotPermitted)),
        (chown(own, 0, 0), Some(Kind::NotPermitted)),
        (chown(shared, 1000, 100), Some(Kind::NotPermitted)),
        // The sticky bit.
        (unlink(open, "shared"), Some(Kind::NotPermitted)),
        (unlink(closed, "own"), Some(Kind::AccessDenied)),
        (unlink(home, "new"), None),
        (Op::SetShare { dir: home, share: None }, Some(Kind::NotPermitted)),
    ] {
        assert_eq!(world.run(limited, op.clone()).err(), expected, "{op:?}");
    }
    let device = NewNode::Special(FileKind::BlockDevice, 1);
    assert_eq!(world.run(limited, create(home, "disk", device)), Err(Kind::NotPermitted));
}

#[test]
fn a_machine_without_a_disk_replaces_its_former_self_and_nobody_else() {
    let (mut world, _) = World::new();
    let mount = rights(Allowed::Mount, None);
    let old = join(&mut world, 2, mount);
    let new = join(&mut world, 3, mount);
    assert_eq!(world.run(new, Op::RemoveNode(NodeId(2))), Err(Kind::NotPermitted));
    // A third one has the name and address of the second.
    let mut again = add_node(2, Some(TokenUse { id: format!("only {mount}"), secret_hash: [7; 32] }));
    if let Op::AddNode { storage, key, .. } = &mut again {
        *storage = false;
        *key = [4; 32];
    }
    world.run(CLUSTER, again).unwrap();
    let again = world.open(NodeId(4), 4);
    assert_eq!(world.run(again, Op::RemoveNode(NodeId(2))), Err(Kind::NotPermitted), "it is running");
    world.run(CLUSTER, Op::CloseSessions(vec![old])).unwrap();
    world.run(again, Op::RemoveNode(NodeId(2))).unwrap();
}

#[test]
fn a_key_is_replaced_in_two_steps() {
    let (mut world, one) = World::new();
    let two = world.join(2);
    let key = |node, key, only| Op::SetKey { node: NodeId(node), key: [key; 32], only };
    let keys = |world: &World| {
        let map = world.view().map().unwrap();
        let of_two = map.members().into_iter().filter(|member| member.id == NodeId(2));
        of_two.map(|member| member.key[0]).collect::<Vec<_>>()
    };
    assert_eq!(world.run(two, key(2, 1, false)), Err(Kind::Exists));
    assert_eq!(world.run(two, key(2, 9, true)), Err(Kind::NotPermitted));
    world.run(two, key(2, 9, false)).unwrap();
    assert_eq!(keys(&world), [2, 9]);
    assert_eq!(world.run(one, key(1, 9, false)), Err(Kind::Exists));
    world.run(two, key(2, 9, true)).unwrap();
    assert_eq!(keys(&world), [9]);
    // It gave up and keeps the old one.
    world.run(two, key(2, 8, false)).unwrap();
    world.run(two, key(2, 9, true)).unwrap();
    assert_eq!(keys(&world), [9]);
}

#[test]
fn the_gossip_key_is_outdated_once_a_member_is_gone() {
    let (mut world, one) = World::new();
    world.join(2);
    let versions = [1, 2].map(|node| (NodeId(node), 7)).into();
    world.run(CLUSTER, Op::UpdateVersions(versions)).unwrap();
    let now = |world: &World| world.view().map().unwrap().gossip_key;
    assert!(!now(&world).is_outdated);
    world.run(one, Op::RemoveNode(NodeId(2))).unwrap();
    assert!(now(&world).is_outdated);
    world.run(CLUSTER, Op::SetGossipKey(Secret([7; 32]))).unwrap();
    assert_eq!((now(&world).key, now(&world).is_outdated), (Some(Secret([7; 32])), false));
}
