//! Extended attributes and ACLs: rules, limits, and consistency of mode and ACL.

#![expect(clippy::unwrap_used, reason = "a failure ends the test")]

use super::support::*;
use hfcache_base::acl;
use hfcache_base::limits::*;
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView as _;
use hfcache_base::testing::raw_acl;
use hfcache_base::{InodeId, Kind, SessionId};
use hfcache_raft::kv::Table;

const GONE: InodeId = InodeId(999);
const ANY: XattrMode = XattrMode::Any;

fn set(ino: InodeId, name: &[u8], value: &[u8], mode: XattrMode) -> Op {
    Op::SetXattr { ino, name: name.to_vec(), value: value.to_vec(), mode, kill_sgid: false }
}

fn remove(ino: InodeId, name: &[u8]) -> Op {
    Op::RemoveXattr { ino, name: name.to_vec() }
}

fn get(world: &World, ino: InodeId, name: &[u8]) -> Option<Vec<u8>> {
    world.view().xattr(ino, name).unwrap()
}

fn mode(world: &World, ino: InodeId) -> u32 {
    world.view().attr(ino).unwrap().mode
}

fn rows(world: &World) -> usize {
    world.store.iter().filter(|(table, ..)| *table == Table::Xattr).count()
}

const NONE: u32 = u32::MAX;

/// Owner, one user, group, mask, others.
fn for_user(owner: u16, user: u16, group: u16, mask: u16, other: u16) -> Vec<u8> {
    let named = (2, user, 1_000);
    raw_acl(&[(1, owner, NONE), named, (4, group, NONE), (0x10, mask, NONE), (0x20, other, NONE)])
}

fn plain(owner: u16, group: u16, other: u16) -> Vec<u8> {
    raw_acl(&[(1, owner, NONE), (4, group, NONE), (0x20, other, NONE)])
}

fn make(parent: InodeId, name: &str, node: NewNode, mode: u32, umask: u32) -> Op {
    let name = name.as_bytes().to_vec();
    Op::Create { parent, name, node, mode, umask, uid: 10, gid: 20, exclusive: true }
}

fn made(world: &mut World, session: SessionId, op: Op) -> InodeId {
    match world.run(session, op).unwrap() {
        Reply::Entry { attr, created: true } => attr.ino,
        other => panic!("{other:?}"),
    }
}

#[test]
fn attributes_are_set_listed_replaced_and_removed() {
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    let other = world.file(session, ROOT, "g");
    let before = world.view().attr(file).unwrap();
    let changes = world.changes(session, set(file, b"user.b", b"1", ANY));
    assert_eq!(changes, [Change::Inode { ino: file, data: false }]);
    let after = world.view().attr(file).unwrap();
    assert!(after.ctime > before.ctime);
    assert_eq!((after.mtime, after.data_version, after.size), (before.mtime, before.data_version, 0));
    world.run(session, set(file, b"user.a", b"", ANY)).unwrap();
    world.run(session, set(file, b"trusted.t", b"\0\xff", ANY)).unwrap();
    world.run(session, set(file, b"security.s\xff", b"x", ANY)).unwrap();
    world.run(session, set(other, b"user.a", b"not this one", ANY)).unwrap();
    let names = [b"security.s\xff".as_slice(), b"trusted.t", b"user.a", b"user.b"];
    assert_eq!(world.view().xattrs(file).unwrap(), names);
    assert_eq!(get(&world, file, b"user.a"), Some(Vec::new()));
    assert_eq!(get(&world, file, b"user.c"), None);
    world.run(session, set(file, b"user.b", b"longer", XattrMode::Replace)).unwrap();
    assert_eq!(get(&world, file, b"user.b"), Some(b"longer".to_vec()));
    for (op, kind) in [
        (set(file, b"user.b", b"", XattrMode::Create), Kind::Exists),
        (set(file, b"user.c", b"", XattrMode::Replace), Kind::NoData),
        (remove(file, b"user.c"), Kind::NoData),
    ] {
        assert_eq!(world.run(session, op.clone()), Err(kind), "{op:?}");
    }
    let changes = world.changes(session, remove(file, b"user.b"));
    assert_eq!(changes, [Change::Inode { ino: file, data: false }]);
    assert_eq!(get(&world, file, b"user.b"), None);
    // They are deleted with the inode, not with one of its names.
    world.run(session, link(file, ROOT, "h")).unwrap();
    world.run(session, unlink(ROOT, "f")).unwrap();
    assert_eq!(get(&world, file, b"trusted.t"), Some(b"\0\xff".to_vec()));
    world.run(session, unlink(ROOT, "h")).unwrap();
    // An anonymous file can still get attributes while it is open.
    world.run(session, set(file, b"user.late", b"1", ANY)).unwrap();
    world.now += 11 * SECOND;
    world.run(SessionId(0), Op::Reap).unwrap();
    assert_eq!(world.view().xattr(file, b"user.a").unwrap_err().kind(), Kind::NotFound);
    assert_eq!(world.view().xattrs(file).unwrap_err().kind(), Kind::NotFound);
    assert_eq!(rows(&world), 1);
}

#[test]
fn what_cannot_be_is_refused() {
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    let dir = world.dir(session, ROOT, "d");
    let l = world.make(session, ROOT, "l", NewNode::Symlink(b"t".to_vec()));
    let p = world.make(session, ROOT, "p", NewNode::Special(FileKind::Fifo, 0));
    let user = |len: usize| [b"user.".as_slice(), &vec![b'n'; len - 5]].concat();
    let lists = [acl::ACCESS, acl::DEFAULT];
    for (op, kind) in [
        (set(GONE, b"user.a", b"", ANY), Kind::Stale),
        (remove(GONE, b"user.a"), Kind::Stale),
        (set(file, b"", b"", ANY), Kind::Range),
        (set(file, &user(256), b"", ANY), Kind::Range),
        (remove(file, &user(256)), Kind::Range),
        (set(file, b"user.a\0b", b"", ANY), Kind::Invalid),
        (set(file, b"user.", b"", ANY), Kind::Invalid),
        (set(file, b"trusted.", b"", ANY), Kind::Invalid),
        (set(file, b"user", b"", ANY), Kind::NotSupported),
        (set(file, b"nobody.knows", b"", ANY), Kind::NotSupported),
        (set(file, b"system.posix_acl", b"", ANY), Kind::NotSupported),
        (set(file, b"system.posix_acl_accessx", b"", ANY), Kind::NotSupported),
        (set(file, b"\xff\xfe", b"", ANY), Kind::NotSupported),
        (remove(file, b"os2.x"), Kind::NotSupported),
        (set(file, b"user.a", &vec![0; XATTR_VALUE_MAX + 1], ANY), Kind::ValueTooLong),
        (set(file, acl::ACCESS, &vec![0; XATTR_VALUE_MAX + 1], ANY), Kind::ValueTooLong),
        (set(l, b"user.a", b"", ANY), Kind::NotPermitted),
        (set(p, b"user.a", b"", ANY), Kind::NotPermitted),
        (set(l, acl::ACCESS, &plain(7, 7, 7), ANY), Kind::NotSupported),
        (set(l, acl::DEFAULT, &plain(7, 7, 7), ANY), Kind::NotSupported),
        (set(file, acl::DEFAULT, &plain(7, 7, 7), ANY), Kind::AccessDenied),
        (set(p, acl::DEFAULT, &plain(7, 7, 7), ANY), Kind::AccessDenied),
        (set(file, acl::ACCESS, b"", ANY), Kind::Invalid),
        (set(file, acl::ACCESS, &[2, 0, 0, 0, 1], ANY), Kind::Invalid),
        (set(file, acl::ACCESS, &[1, 0, 0, 0], ANY), Kind::NotSupported),
        (set(dir, acl::DEFAULT, &raw_acl(&[(1, 7, NONE)]), ANY), Kind::Invalid),
        (
            set(dir, acl::DEFAULT, &raw_acl(&[(1, 7, NONE), (4, 9, NONE), (0x20, 7, NONE)]), ANY),
            Kind::Invalid,
        ),
    ] {
        assert_eq!(world.run(session, op.clone()), Err(kind), "{op:?}");
    }
    assert_eq!(rows(&world), 0);
    for op in [set(l, b"trusted.a", b"", ANY), set(p, b"security.a", b"", ANY), set(dir, b"user.a", b"", ANY)]
    {
        world.run(session, op).unwrap();
    }
    world.run(session, set(file, &user(255), &vec![7; XATTR_VALUE_MAX], ANY)).unwrap();
    // The mode counts as an ACL, so removing a missing one succeeds.
    for name in lists {
        assert_eq!(world.changes(session, remove(dir, name)), []);
    }
}

#[test]
fn an_inode_has_room_for_so_much_and_gets_it_back() {
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    world.run(session, set(file, b"user.a", &vec![1; XATTR_VALUE_MAX], ANY)).unwrap();
    world.run(session, set(file, b"user.b", &vec![2; XATTR_VALUE_MAX - 14], ANY)).unwrap();
    assert_eq!(world.run(session, set(file, b"user.c", b"", ANY)), Err(Kind::NoSpace));
    assert_eq!(
        world.run(session, set(file, b"user.b", &vec![2; XATTR_VALUE_MAX - 13], ANY)),
        Err(Kind::NoSpace)
    );
    // Shorter values free space.
    world.run(session, set(file, b"user.a", b"1", XattrMode::Replace)).unwrap();
    world.run(session, set(file, b"user.c", &vec![3; 1_000], ANY)).unwrap();
    for name in world.view().xattrs(file).unwrap() {
        world.run(session, remove(file, &name)).unwrap();
    }
    assert_eq!((rows(&world), world.view().xattrs(file).unwrap().len()), (0, 0));
    // Names alone: 256 bytes each in the list.
    let name = |n: usize| format!("user.{n:0>250}").into_bytes();
    for n in 0..XATTR_LIST_MAX / 256 {
        let command = world.command(session, set(file, &name(n), b"", ANY));
        hfcache_raft::state::apply(&mut world.store, Timestamp(world.now), &command).unwrap().reply.unwrap();
    }
    assert_eq!(world.run(session, set(file, b"user.one more", b"", ANY)), Err(Kind::NoSpace));
    let list: usize = world.view().xattrs(file).unwrap().iter().map(|n| n.len() + 1).sum();
    assert_eq!(list, XATTR_LIST_MAX);
}

#[test]
fn mode_and_list_are_one() {
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    let chmod = |mode| Op::SetAttr { ino: file, set: SetAttr { mode: Some(mode), ..SetAttr::default() } };
    world.run(session, chmod(0o6640)).unwrap();
    let changes = world.changes(session, set(file, acl::ACCESS, &for_user(7, 6, 4, 6, 0), ANY));
    assert_eq!(changes, [Change::Acl(file), Change::Inode { ino: file, data: false }]);
    assert_eq!(mode(&world, file), 0o6760, "the mask shows as the group");
    let changes = world.changes(session, chmod(0o751));
    assert_eq!(changes, [Change::Acl(file), Change::Inode { ino: file, data: false }]);
    assert_eq!(get(&world, file, acl::ACCESS), Some(for_user(7, 6, 4, 5, 1)));
    assert_eq!(world.view().xattrs(file).unwrap(), [acl::ACCESS]);
    // A list that is equivalent to the mode is not stored.
    world.run(session, set(file, acl::ACCESS, &plain(6, 4, 0), ANY)).unwrap();
    assert_eq!((mode(&world, file), get(&world, file, acl::ACCESS), rows(&world)), (0o640, None, 0));
    // Removed, or replaced by an empty list: the mode stays.
    for gone in [remove(file, acl::ACCESS), set(file, acl::ACCESS, &raw_acl(&[]), ANY)] {
        world.run(session, set(file, acl::ACCESS, &for_user(6, 6, 6, 4, 4), ANY)).unwrap();
        world.run(session, gone).unwrap();
        assert_eq!((mode(&world, file), get(&world, file, acl::ACCESS)), (0o644, None));
    }
    world.run(session, chmod(0o2755)).unwrap();
    let name = acl::ACCESS.to_vec();
    let value = for_user(7, 7, 7, 7, 7);
    world.run(session, Op::SetXattr { ino: file, name, value, mode: ANY, kill_sgid: true }).unwrap();
    assert_eq!(mode(&world, file), 0o777);
    // A chmod without an ACL does not report an ACL change.
    world.run(session, remove(file, acl::ACCESS)).unwrap();
    assert_eq!(world.changes(session, chmod(0o1600)), [Change::Inode { ino: file, data: false }]);
}

#[test]
fn a_default_list_takes_the_place_of_the_umask() {
    let (mut world, session) = World::new();
    let dir = made(&mut world, session, make(ROOT, "d", NewNode::Directory, 0o777, 0o027));
    assert_eq!(mode(&world, dir), 0o750);
    let changes = world.changes(session, set(dir, acl::DEFAULT, &for_user(7, 7, 5, 7, 0), ANY));
    assert_eq!(changes, [Change::Acl(dir), Change::Inode { ino: dir, data: false }]);
    assert_eq!(mode(&world, dir), 0o750, "the directory's own access stays");

    let file = made(&mut world, session, make(dir, "f", NewNode::File, 0o666, 0o077));
    assert_eq!(mode(&world, file), 0o660);
    assert_eq!(get(&world, file, acl::ACCESS), Some(for_user(6, 7, 5, 6, 0)));
    assert_eq!(get(&world, file, acl::DEFAULT), None);
    let sub = made(&mut world, session, make(dir, "sub", NewNode::Directory, 0o777, 0o077));
    assert_eq!(mode(&world, sub), 0o770);
    assert_eq!(get(&world, sub, acl::ACCESS), Some(for_user(7, 7, 5, 7, 0)));
    assert_eq!(get(&world, sub, acl::DEFAULT), Some(for_user(7, 7, 5, 7, 0)));
    let pipe = made(&mut world, session, make(sub, "p", NewNode::Special(FileKind::Fifo, 0), 0o600, 0));
    assert_eq!(get(&world, pipe, acl::ACCESS), Some(for_user(6, 7, 5, 0, 0)));
    let l = world.make(session, sub, "l", NewNode::Symlink(b"t".to_vec()));
    assert_eq!((mode(&world, l), world.view().xattrs(l).unwrap().len()), (0o777, 0));

    // A minimal default list produces no access list.
    world.run(session, set(dir, acl::DEFAULT, &plain(7, 5, 1), ANY)).unwrap();
    let g = made(&mut world, session, make(dir, "g", NewNode::File, 0o666, 0o077));
    assert_eq!((mode(&world, g), world.view().xattrs(g).unwrap().len()), (0o640, 0));
    world.run(session, remove(dir, acl::DEFAULT)).unwrap();
    let h = made(&mut world, session, make(dir, "h", NewNode::File, 0o2666, 0o7022));
    assert_eq!(mode(&world, h), 0o2644, "the umask only affects permission bits");
}

#[test]
fn capabilities_go_with_content_and_owner() {
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    let cap = b"security.capability";
    let none = SetAttr::default();
    for (how, stays) in [
        (SetAttr { mode: Some(0o755), ..none.clone() }, true),
        (SetAttr { mtime: Some(SetTime::Now), ..none.clone() }, true),
        (SetAttr { uid: Some(5), ..none.clone() }, false),
        (SetAttr { gid: Some(5), ..none.clone() }, false),
        (SetAttr { size: Some(0), ..none.clone() }, false),
        (SetAttr { kill_suid: true, ..none.clone() }, false),
    ] {
        world.run(session, set(file, cap, b"powers", ANY)).unwrap();
        world.run(session, set(file, b"user.a", b"", ANY)).unwrap();
        world.run(session, Op::SetAttr { ino: file, set: how.clone() }).unwrap();
        assert_eq!(get(&world, file, cap).is_some(), stays, "{how:?}");
        assert!(get(&world, file, b"user.a").is_some());
    }
    // No matter who wrote the data, and how.
    let source = world.file(session, ROOT, "source");
    let write = |ino| Op::Commit {
        ino,
        pieces: vec![Piece::Inline(b"new".to_vec())],
        size: 3,
        mtime: None,
        base: None,
    };
    world.run(session, write(source)).unwrap();
    let clone = Op::Clone { from: source, from_offset: 0, to: file, to_offset: 0, len: 3 };
    for op in [write(file), clone] {
        world.run(session, set(file, cap, b"powers", ANY)).unwrap();
        world.run(session, op.clone()).unwrap();
        assert_eq!(get(&world, file, cap), None, "{op:?}");
        assert!(get(&world, file, b"user.a").is_some());
    }
}
