//! Shared trees: how a policy changes modes and groups, where it applies, and what it rejects.

use super::support::*;
use hfcache_base::limits::SHARES_MAX;
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView as _;
use hfcache_base::{InodeId, Kind, SessionId};

/// The owner of everything created here (see `create`).
const OWNER: u32 = 10;

fn share(dir: InodeId, group: Option<u32>) -> Op {
    Op::SetShare { dir, share: Some(Share { group }) }
}

fn clear(dir: InodeId) -> Op {
    Op::SetShare { dir, share: None }
}

fn made(parent: InodeId, name: &str, node: NewNode, mode: u32) -> Op {
    let Op::Create { parent, name, node, umask, uid, gid, exclusive, .. } = create(parent, name, node) else {
        unreachable!()
    };
    Op::Create { parent, name, node, mode, umask, uid, gid, exclusive }
}

fn moved(from: InodeId, name: &str, to: InodeId, mode: RenameMode, by: u32) -> Op {
    let Op::Rename { parent, name, new_parent, new_name, mode, hold, .. } =
        rename(from, name, to, name, mode)
    else {
        unreachable!()
    };
    Op::Rename { parent, name, new_parent, new_name, mode, hold, uid: by }
}

fn chmod(ino: InodeId, mode: u32) -> Op {
    Op::SetAttr { ino, set: SetAttr { mode: Some(mode), ..SetAttr::default() } }
}

fn chgrp(ino: InodeId, gid: u32) -> Op {
    Op::SetAttr { ino, set: SetAttr { gid: Some(gid), ..SetAttr::default() } }
}

/// Creates an entry and returns its inode.
fn put(
    world: &mut World,
    session: SessionId,
    parent: InodeId,
    name: &str,
    node: NewNode,
    mode: u32,
) -> InodeId {
    match world.run(session, made(parent, name, node, mode)).expect("create an entry") {
        Reply::Entry { attr, .. } => attr.ino,
        other => panic!("{other:?}"),
    }
}

fn rights(world: &World, ino: InodeId) -> (u32, u32) {
    let attr = world.view().attr(ino).expect("read attributes");
    (attr.mode, attr.gid)
}

#[test]
fn no_umask_and_no_chmod_shuts_anybody_out() {
    let (mut world, session) = World::new();
    let hub = put(&mut world, session, ROOT, "hub", NewNode::Directory, 0o1700);
    let reply = world.run(session, share(hub, None)).unwrap();
    assert!(matches!(reply, Reply::Attr(attr) if (attr.ino, attr.mode, attr.gid) == (hub, 0o2777, 20)));
    assert_eq!(world.view().shares().unwrap(), [(hub, Share { group: None })]);
    // umask 077: the reply already has the final mode.
    let reply = world.run(session, made(hub, "models--x", NewNode::Directory, 0o700)).unwrap();
    let Reply::Entry { attr: repo, created: true } = reply else { panic!("{reply:?}") };
    assert_eq!((repo.mode, repo.gid), (0o2777, 20));
    let blob = put(&mut world, session, repo.ino, "blob", NewNode::File, 0o600);
    assert_eq!(rights(&world, blob), (0o666, 20));
    let lock = put(&mut world, session, repo.ino, "lock", NewNode::File, 0o644);
    assert_eq!(rights(&world, lock), (0o666, 20));
    let link = put(&mut world, session, repo.ino, "link", NewNode::Symlink(b"blob".to_vec()), 0);
    assert_eq!(rights(&world, link), (0o777, 20));
    // chmod can remove permissions from everyone, but not from others alone, and cannot make the tree sticky.
    for (ino, mode, is) in [
        (blob, 0o600, 0o666),
        (blob, 0o6755, 0o777),
        (blob, 0o400, 0o444),
        (repo.ino, 0o700, 0o2777),
        (repo.ino, 0o1755, 0o2777),
        (hub, 0o700, 0o2777),
    ] {
        let reply = world.run(session, chmod(ino, mode)).unwrap();
        assert!(matches!(reply, Reply::Attr(attr) if attr.mode == is), "{mode:o}");
        assert_eq!(rights(&world, ino).0, is, "{mode:o}");
    }
    // Without a group, the policy does not change groups.
    world.run(session, chgrp(blob, 5)).unwrap();
    assert_eq!(rights(&world, blob), (0o444, 5));
    // Other attributes do not affect the mode.
    world.run(session, truncate(blob, 9)).unwrap();
    assert_eq!(rights(&world, blob), (0o444, 5));
    // Outside the tree, modes are as requested.
    let private = put(&mut world, session, ROOT, "private", NewNode::File, 0o600);
    world.run(session, chmod(private, 0o640)).unwrap();
    assert_eq!(rights(&world, private), (0o640, 20));
}

#[test]
fn a_group_keeps_a_repository_to_itself() {
    let (mut world, session) = World::new();
    let hub = world.dir(session, ROOT, "hub");
    world.run(session, share(hub, None)).unwrap();
    let gated = put(&mut world, session, hub, "models--gated", NewNode::Directory, 0o755);
    world.run(session, share(gated, Some(77))).unwrap();
    assert_eq!(rights(&world, gated), (0o2770, 77));
    let dir = put(&mut world, session, gated, "blobs", NewNode::Directory, 0o755);
    let blob = put(&mut world, session, dir, "blob", NewNode::File, 0o644);
    assert_eq!((rights(&world, dir), rights(&world, blob)), ((0o2770, 77), (0o660, 77)));
    // The group cannot be changed, and others get no access.
    world.run(session, chgrp(blob, 20)).unwrap();
    world.run(session, chmod(blob, 0o666)).unwrap();
    assert_eq!(rights(&world, blob), (0o660, 77));
    // The nearest policy applies.
    let open = put(&mut world, session, hub, "open", NewNode::File, 0o600);
    assert_eq!(rights(&world, open), (0o666, 20));
    // chown of a directory does not bypass the policy either.
    world.run(session, chgrp(gated, 20)).unwrap();
    assert_eq!(rights(&world, gated), (0o2770, 77));
}

#[test]
fn what_its_owner_moves_in_is_opened() {
    let (mut world, session) = World::new();
    let hub = world.dir(session, ROOT, "hub");
    world.run(session, share(hub, Some(77))).unwrap();
    // A temporary file next to it, a directory with contents, and a file of root.
    put(&mut world, session, ROOT, "tmp", NewNode::File, 0o600);
    let mine = put(&mut world, session, ROOT, "mine", NewNode::File, 0o600);
    let dir = put(&mut world, session, ROOT, "dir", NewNode::Directory, 0o700);
    let below = put(&mut world, session, dir, "below", NewNode::File, 0o600);
    let by_root = put(&mut world, session, ROOT, "root", NewNode::File, 0o600);
    for (name, by) in [("mine", OWNER), ("dir", OWNER), ("root", 0)] {
        world.run(session, moved(ROOT, name, hub, RenameMode::Replace, by)).unwrap();
    }
    assert_eq!((rights(&world, mine), rights(&world, by_root)), ((0o660, 77), (0o660, 77)));
    assert_eq!(rights(&world, dir), (0o2770, 77));
    // Existing entries of the directory change with their next chmod, new ones immediately.
    assert_eq!(rights(&world, below), (0o600, 20));
    world.run(session, chmod(below, 0o600)).unwrap();
    assert_eq!(rights(&world, below), (0o660, 77));
    let fresh = put(&mut world, session, dir, "fresh", NewNode::File, 0o600);
    assert_eq!(rights(&world, fresh), (0o660, 77));
    // Someone else may be able to rename the file, but that must not make it readable.
    let secret = put(&mut world, session, ROOT, "secret", NewNode::File, 0o600);
    world.run(session, moved(ROOT, "secret", hub, RenameMode::Replace, 99)).unwrap();
    assert_eq!(rights(&world, secret), (0o600, 20));
    // Nor must a hard link.
    let held = put(&mut world, session, ROOT, "held", NewNode::File, 0o600);
    world.run(session, link(held, hub, "linked")).unwrap();
    world.run(session, chmod(held, 0o600)).unwrap();
    assert_eq!(rights(&world, held), (0o600, 20));
    // Both sides of an exchange.
    put(&mut world, session, ROOT, "secret", NewNode::File, 0o600);
    world.run(session, moved(ROOT, "secret", hub, RenameMode::Exchange, OWNER)).unwrap();
    assert_eq!(rights(&world, world.view().lookup(hub, b"secret").unwrap().ino), (0o660, 77));
    // Entries that move out keep their mode, which can then be changed freely.
    world.run(session, moved(hub, "mine", ROOT, RenameMode::Replace, OWNER)).unwrap();
    assert_eq!(rights(&world, mine), (0o660, 77));
    world.run(session, chmod(mine, 0o600)).unwrap();
    assert_eq!(rights(&world, mine), (0o600, 77));
}

#[test]
fn a_policy_goes_with_its_directory() {
    let (mut world, session) = World::new();
    let a = world.dir(session, ROOT, "a");
    let b = world.dir(session, ROOT, "b");
    let hub = world.dir(session, a, "hub");
    world.run(session, share(hub, None)).unwrap();
    world.run(session, moved(a, "hub", b, RenameMode::Replace, OWNER)).unwrap();
    let file = put(&mut world, session, hub, "f", NewNode::File, 0o600);
    assert_eq!(rights(&world, file), (0o666, 20));
    // The policy no longer applies to a directory that was moved out, nor to its contents.
    let inner = put(&mut world, session, hub, "inner", NewNode::Directory, 0o700);
    let deep = put(&mut world, session, inner, "deep", NewNode::File, 0o600);
    world.run(session, moved(hub, "inner", a, RenameMode::Replace, OWNER)).unwrap();
    world.run(session, chmod(deep, 0o600)).unwrap();
    assert_eq!(rights(&world, deep), (0o600, 20));
    // Without the policy, existing entries keep their modes, and new ones get what was requested.
    world.run(session, clear(hub)).unwrap();
    assert_eq!(world.view().shares().unwrap(), []);
    assert_eq!(rights(&world, file), (0o666, 20));
    world.run(session, chmod(file, 0o600)).unwrap();
    assert_eq!(rights(&world, file), (0o600, 20));
    // Deleting the directory deletes the policy.
    let gone = world.dir(session, ROOT, "gone");
    world.run(session, share(gone, None)).unwrap();
    world.run(session, rmdir(ROOT, "gone")).unwrap();
    world.now += 3_600 * SECOND;
    world.run(SessionId(0), Op::Reap).unwrap();
    assert_eq!(world.view().shares().unwrap(), []);
}

#[test]
fn the_whole_tree_can_be_shared() {
    let (mut world, session) = World::new();
    world.run(session, share(ROOT, None)).unwrap();
    assert_eq!(rights(&world, ROOT), (0o2777, 0));
    let file = put(&mut world, session, ROOT, "f", NewNode::File, 0o600);
    assert_eq!(rights(&world, file), (0o666, 0));
}

#[test]
fn a_hard_link_whose_directory_is_gone_is_in_no_shared_tree() {
    let (mut world, session) = World::new();
    let hub = world.dir(session, ROOT, "hub");
    let dir = world.dir(session, hub, "dir");
    world.run(session, share(hub, None)).unwrap();
    let file = put(&mut world, session, dir, "f", NewNode::File, 0o600);
    world.run(session, link(file, ROOT, "other")).unwrap();
    world.run(session, unlink(dir, "f")).unwrap();
    world.run(session, rmdir(hub, "dir")).unwrap();
    world.now += 3_600 * SECOND;
    world.run(SessionId(0), Op::Reap).unwrap();
    world.run(session, chmod(file, 0o600)).unwrap();
    assert_eq!(rights(&world, file), (0o600, 20));
}

#[test]
fn what_cannot_be_is_refused() {
    let (mut world, session) = World::new();
    let dir = world.dir(session, ROOT, "dir");
    let file = world.file(session, ROOT, "file");
    for (op, kind) in [
        (share(InodeId(999), None), Kind::NotFound),
        (share(file, None), Kind::NotDirectory),
        (share(dir, Some(u32::MAX)), Kind::Invalid),
        (clear(InodeId(999)), Kind::NotFound),
        (clear(dir), Kind::NoData),
    ] {
        assert_eq!(world.run(session, op.clone()), Err(kind), "{op:?}");
    }
    // Setting a policy twice replaces it. Their number is limited, and removing one makes room for another.
    world.run(session, share(dir, None)).unwrap();
    world.run(session, share(dir, Some(1))).unwrap();
    assert_eq!(world.view().shares().unwrap(), [(dir, Share { group: Some(1) })]);
    for i in 1..SHARES_MAX {
        let made = world.run_unchecked(session, create(ROOT, &format!("d{i}"), NewNode::Directory));
        let Ok(Reply::Entry { attr, .. }) = made else { panic!("{made:?}") };
        world.run_unchecked(session, share(attr.ino, None)).unwrap();
    }
    let more = world.dir(session, ROOT, "more");
    assert_eq!(world.run(session, share(more, None)), Err(Kind::NoSpace));
    world.run(session, clear(dir)).unwrap();
    world.run(session, share(more, None)).unwrap();
}

#[test]
fn a_directory_of_a_group_stays_closed_to_others_when_it_is_renamed() {
    let (mut world, session) = World::new();
    let nodes = world.view().map().unwrap().nodes.keys().map(|id| (*id, 5)).collect();
    world.run(SessionId(0), Op::UpdateVersions(nodes)).unwrap();
    let tree = world.dir(session, ROOT, "tree");
    world.run(session, share(tree, None)).unwrap();
    let dir = world.dir(session, tree, "dir");
    world.run(session, share(dir, Some(7))).unwrap();
    world.run(session, chgrp(dir, 7)).unwrap();
    world.run(session, chmod(dir, 0o2770)).unwrap();
    let Op::Rename { parent, name, new_parent, mode, hold, .. } =
        moved(tree, "dir", tree, RenameMode::Replace, OWNER)
    else {
        unreachable!()
    };
    let rename = Op::Rename { parent, name, new_parent, new_name: b"new".to_vec(), mode, hold, uid: OWNER };
    world.run(session, rename).unwrap();
    let attr = world.view().attr(dir).unwrap();
    assert_eq!((attr.mode & 0o777, attr.gid), (0o770, 7));
}
