//! The errors of each operation, in the same order as in Linux, and edge cases.

use super::support::*;
use hfcache_base::limits::*;
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView as _;
use hfcache_base::{InodeId, Kind, SessionId};

const GONE: InodeId = InodeId(999);

fn special(kind: FileKind) -> NewNode {
    NewNode::Special(kind, 5)
}

#[test]
fn names_are_made_and_found() {
    let (mut world, session) = World::new();
    let dir = world.dir(session, ROOT, "d");
    let file = world.file(session, dir, "f");
    assert_eq!(world.view().lookup(dir, b"f").unwrap().ino, file);
    assert_eq!(world.view().lookup(dir, b"g").unwrap_err().kind(), Kind::NotFound);
    assert_eq!(world.view().lookup(file, b"g").unwrap_err().kind(), Kind::NotDirectory);
    assert_eq!(world.view().lookup(GONE, b"g").unwrap_err().kind(), Kind::NotFound);
    let root = world.view().attr(ROOT).unwrap();
    assert_eq!((root.nlink, root.size), (3, 1));
    let attr = world.view().attr(dir).unwrap();
    assert_eq!((attr.nlink, attr.size, attr.mode, attr.uid, attr.gid), (2, 1, 0o644, 10, 20));
    assert_eq!(world.view().parent(dir).unwrap(), ROOT);
    assert_eq!(world.view().parent(file).unwrap_err().kind(), Kind::NotDirectory);
    assert_eq!(world.view().totals().unwrap(), Totals { inodes: 3, bytes: 0, chunks: 0, saved: 0 });
}

#[test]
fn create_says_what_is_wrong() {
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    world.dir(session, ROOT, "d");
    world.make(session, ROOT, "l", NewNode::Symlink(b"../x".to_vec()));
    let long = "n".repeat(256);
    let target = |len: usize| NewNode::Symlink(vec![b'x'; len]);
    for (op, kind) in [
        (create(GONE, &long, NewNode::File), Kind::NotFound),
        (create(file, &long, NewNode::File), Kind::NotDirectory),
        (create(ROOT, &long, NewNode::File), Kind::NameTooLong),
        (create(ROOT, "", NewNode::File), Kind::Invalid),
        (create(ROOT, ".", NewNode::Directory), Kind::Invalid),
        (create(ROOT, "..", NewNode::Directory), Kind::Invalid),
        (create(ROOT, "a/b", NewNode::File), Kind::Invalid),
        (create(ROOT, "a\0b", NewNode::File), Kind::Invalid),
        (create(ROOT, "f", NewNode::File), Kind::Exists),
        (create(ROOT, "d", NewNode::Directory), Kind::Exists),
        (create(ROOT, "n", target(0)), Kind::NotFound),
        (create(ROOT, "n", target(4_096)), Kind::NameTooLong),
        (create(ROOT, "n", NewNode::Symlink(vec![0])), Kind::Invalid),
        (create(ROOT, "n", special(FileKind::File)), Kind::Invalid),
        (create(ROOT, "n", special(FileKind::Directory)), Kind::Invalid),
        (create(ROOT, "n", special(FileKind::Symlink)), Kind::Invalid),
    ] {
        assert_eq!(world.run(session, op.clone()), Err(kind), "{op:?}");
    }
    let open = |name: &str| {
        let Op::Create { parent, name, node, mode, umask, uid, gid, .. } = create(ROOT, name, NewNode::File)
        else {
            unreachable!()
        };
        Op::Create { parent, name, node, mode, umask, uid, gid, exclusive: false }
    };
    let reply = world.run(session, open("f")).unwrap();
    assert!(matches!(reply, Reply::Entry { attr, created: false } if attr.ino == file));
    assert_eq!(world.run(session, open("d")), Err(Kind::IsDirectory));
    assert_eq!(world.run(session, open("l")), Err(Kind::Stale));
    world.file(session, ROOT, &"n".repeat(255));
    world.make(session, ROOT, "long", target(SYMLINK_MAX));
    let l = world.view().lookup(ROOT, b"l").unwrap();
    assert_eq!((l.size, l.mode, l.kind), (4, 0o777, FileKind::Symlink));
    assert_eq!(world.view().readlink(l.ino).unwrap(), b"../x");
    assert_eq!(world.view().readlink(file).unwrap_err().kind(), Kind::Invalid);
    let pipe = world.make(session, ROOT, "p", special(FileKind::Fifo));
    assert_eq!(world.view().attr(pipe).unwrap().rdev, 0);
    let device = world.make(session, ROOT, "c", special(FileKind::CharDevice));
    assert_eq!(world.view().attr(device).unwrap().rdev, 5);
    assert_eq!(world.run(SessionId(0), create(ROOT, "x", NewNode::File)), Err(Kind::Fenced));
    assert_eq!(world.run(SessionId(77), create(ROOT, "x", NewNode::File)), Err(Kind::Fenced));
}

#[test]
fn links_and_removals_say_what_is_wrong() {
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    let dir = world.dir(session, ROOT, "d");
    world.file(session, dir, "inside");
    for (op, kind) in [
        (link(file, GONE, "x"), Kind::NotFound),
        (link(file, file, "x"), Kind::NotDirectory),
        (link(GONE, ROOT, "f"), Kind::Exists),
        (link(GONE, ROOT, "x"), Kind::NotFound),
        (link(dir, ROOT, "x"), Kind::NotPermitted),
        (link(file, ROOT, &"x".repeat(256)), Kind::NameTooLong),
        (unlink(ROOT, "x"), Kind::NotFound),
        (unlink(ROOT, "d"), Kind::IsDirectory),
        (unlink(file, "x"), Kind::NotDirectory),
        (unlink(ROOT, "."), Kind::Invalid),
        (rmdir(ROOT, "f"), Kind::NotDirectory),
        (rmdir(ROOT, "d"), Kind::NotEmpty),
        (rmdir(ROOT, "x"), Kind::NotFound),
        (rmdir(GONE, "x"), Kind::NotFound),
    ] {
        assert_eq!(world.run(session, op.clone()), Err(kind), "{op:?}");
    }
    let changes = world.changes(session, unlink(ROOT, "f"));
    assert!(changes.contains(&Change::Orphaned(file)));
    assert!(changes.contains(&Change::Entry { parent: ROOT, name: b"f".to_vec() }));
    assert_eq!(world.run(session, link(file, ROOT, "again")), Err(Kind::NotFound));
    world.run(session, unlink(dir, "inside")).unwrap();
    world.run(session, rmdir(ROOT, "d")).unwrap();
    // Nothing can be created in a removed directory that is still open.
    assert_eq!(world.run(session, create(dir, "x", NewNode::File)), Err(Kind::NotFound));
    assert_eq!(world.view().readdir(dir, 0, 10).unwrap(), []);
    assert_eq!(world.view().attr(dir).unwrap().nlink, 0);
}

#[test]
fn an_inode_counts_its_links_only_so_far() {
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    let many = world.dir(session, ROOT, "many");
    for n in 1..LINK_MAX {
        world.run_unchecked(session, link(file, many, &n.to_string())).unwrap();
    }
    let reply = world.run_unchecked(session, link(file, ROOT, "one more"));
    assert_eq!(reply, Err(Kind::TooManyLinks));
}

#[test]
fn rename_says_what_is_wrong() {
    use RenameMode::{Exchange, NoReplace, Replace};
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    world.run(session, link(file, ROOT, "same")).unwrap();
    let dir = world.dir(session, ROOT, "d");
    let sub = world.dir(session, dir, "sub");
    world.dir(session, ROOT, "empty");
    let long = "x".repeat(256);
    for (op, kind) in [
        (rename(ROOT, "x", ROOT, "y", Replace), Kind::NotFound),
        (rename(GONE, "x", ROOT, "y", Replace), Kind::NotFound),
        (rename(ROOT, "f", GONE, "y", Replace), Kind::NotFound),
        (rename(ROOT, "f", file, "y", Replace), Kind::NotDirectory),
        (rename(ROOT, "f", ROOT, &long, Replace), Kind::NameTooLong),
        (rename(ROOT, "f", ROOT, "", Replace), Kind::Invalid),
        (rename(ROOT, ".", ROOT, "y", Replace), Kind::Invalid),
        (rename(ROOT, "f", ROOT, "d", NoReplace), Kind::Exists),
        (rename(ROOT, "f", ROOT, "y", Exchange), Kind::NotFound),
        (rename(ROOT, "d", sub, "y", Replace), Kind::Invalid),
        (rename(ROOT, "d", dir, "y", Replace), Kind::Invalid),
        (rename(dir, "sub", ROOT, "d", Exchange), Kind::Invalid),
        (rename(ROOT, "d", dir, "sub", Exchange), Kind::Invalid),
        (rename(ROOT, "d", ROOT, "f", Replace), Kind::NotDirectory),
        (rename(ROOT, "f", ROOT, "empty", Replace), Kind::IsDirectory),
        (rename(ROOT, "empty", ROOT, "d", Replace), Kind::NotEmpty),
    ] {
        assert_eq!(world.run(session, op.clone()), Err(kind), "{op:?}");
    }
    // Two names of the same inode: a no-op.
    assert_eq!(world.changes(session, rename(ROOT, "f", ROOT, "same", Replace)), []);
    assert_eq!(world.view().lookup(ROOT, b"f").unwrap().nlink, 2);
    // A directory replaces an empty one in another directory.
    let root = world.view().attr(ROOT).unwrap();
    let changes = world.changes(session, rename(dir, "sub", ROOT, "empty", Replace));
    assert!(changes.iter().any(|c| matches!(c, Change::Orphaned(_))));
    assert_eq!(world.view().lookup(ROOT, b"empty").unwrap().ino, sub);
    assert_eq!(world.view().parent(sub).unwrap(), ROOT);
    let after = world.view().attr(ROOT).unwrap();
    assert_eq!((after.nlink, after.size), (root.nlink, root.size));
    assert!(after.mtime > root.mtime && after.ctime > root.ctime);
    assert_eq!(world.view().attr(dir).unwrap().nlink, 2);
    // Exchange a file and a directory.
    world.run(session, rename(ROOT, "f", ROOT, "d", Exchange)).unwrap();
    assert_eq!(world.view().lookup(ROOT, b"f").unwrap().ino, dir);
    // The replaced inode is held by whoever has it open.
    let op = Op::Rename {
        parent: ROOT,
        name: b"same".to_vec(),
        new_parent: ROOT,
        new_name: b"d".to_vec(),
        mode: Replace,
        hold: true,
        uid: 10,
    };
    assert_eq!(world.run(session, op), Ok(Reply::Done));
}

#[test]
fn set_attr_follows_linux() {
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    let dir = world.dir(session, ROOT, "d");
    let l = world.make(session, ROOT, "l", NewNode::Symlink(b"t".to_vec()));
    let none = SetAttr::default();
    let set = |ino, set| Op::SetAttr { ino, set };
    for (op, kind) in [
        (truncate(GONE, 1), Kind::Stale),
        (truncate(dir, 1), Kind::IsDirectory),
        (truncate(l, 1), Kind::Invalid),
        (truncate(file, FILE_SIZE_MAX + 1), Kind::TooLarge),
        (truncate(file, u64::MAX), Kind::TooLarge),
        (set(file, SetAttr { uid: Some(u32::MAX), ..none.clone() }), Kind::Invalid),
    ] {
        assert_eq!(world.run(session, op.clone()), Err(kind), "{op:?}");
    }
    let mode = |world: &mut World, ino, how: SetAttr| {
        world.run(session, set(ino, how)).unwrap();
        world.view().attr(ino).unwrap().mode
    };
    let all = SetAttr { mode: Some(0o106_755), ..none.clone() };
    let chown = SetAttr { gid: Some(5), ..none.clone() };
    assert_eq!(mode(&mut world, file, all.clone()), 0o6755);
    assert_eq!(mode(&mut world, file, chown.clone()), 0o755);
    assert_eq!(mode(&mut world, file, SetAttr { mode: Some(0o6745), ..none.clone() }), 0o6745);
    assert_eq!(mode(&mut world, file, SetAttr { kill_suid: true, ..none.clone() }), 0o2745);
    assert_eq!(mode(&mut world, dir, all), 0o6755);
    assert_eq!(mode(&mut world, dir, chown.clone()), 0o6755);
    // Changes of ownership are reported once.
    let again = Op::SetAttr { ino: file, set: chown };
    assert_eq!(world.changes(session, again), [Change::Inode { ino: file, data: false }]);
    let other = Op::SetAttr { ino: file, set: SetAttr { uid: Some(9), ..none.clone() } };
    assert_eq!(
        world.changes(session, other),
        [Change::Owner(file), Change::Inode { ino: file, data: false }]
    );
    // New entries of a set-gid directory inherit its group, and directories the bit as well.
    let sub = world.dir(session, dir, "sub");
    let inside = world.file(session, dir, "inside");
    assert_eq!(world.view().attr(sub).unwrap().mode, 0o2644);
    assert_eq!(world.view().attr(inside).unwrap().mode, 0o644);
    assert_eq!((world.view().attr(sub).unwrap().gid, world.view().attr(inside).unwrap().gid), (5, 5));

    let before = world.view().attr(file).unwrap();
    let times =
        SetAttr { atime: Some(SetTime::To(Timestamp(-5))), mtime: Some(SetTime::Now), ..none.clone() };
    world.run(session, set(file, times)).unwrap();
    let after = world.view().attr(file).unwrap();
    assert_eq!((after.atime, after.mtime), (Timestamp(-5), after.ctime));
    assert!(after.ctime > before.ctime && after.data_version == before.data_version);
    assert_eq!(world.changes(session, set(file, none)), []);
    // Setting the same size does not change the content.
    world.run(session, truncate(file, 0)).unwrap();
    assert_eq!(world.view().attr(file).unwrap().data_version, before.data_version);
    assert_eq!(world.changes(session, truncate(file, 9)), [Change::Inode { ino: file, data: true }]);
    let after = world.view().attr(file).unwrap();
    assert!(after.size == 9 && after.allocated == 0 && after.data_version > before.data_version);
}

#[test]
fn malformed_commits_are_refused() {
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    let dir = world.dir(session, ROOT, "d");
    let l = world.make(session, ROOT, "l", NewNode::Symlink(b"t".to_vec()));
    let chunk = world.chunk(session, 100);
    let big = ChunkRef { len: CHUNK_MAX + 1, ..chunk };
    let no_scheme = ChunkRef { scheme: hfcache_base::Scheme { data: 0, parity: 1 }, ..chunk };
    let wide = ChunkRef { scheme: hfcache_base::Scheme { data: 200, parity: 200 }, ..chunk };
    let unknown = ChunkRef { id: hfcache_base::ChunkId(9_999), ..chunk };
    let zero = ChunkRef { id: hfcache_base::ChunkId(0), ..chunk };
    let hole = |offset, len| Piece::Hole { offset, len };
    let whole = |c: ChunkRef| piece(c, 0, 0, 100);
    let two = vec![whole(chunk), piece(ChunkRef { len: 99, ..chunk }, 100, 0, 10)];
    let many = (0..257).map(|n| hole(n, 1)).collect();
    for (pieces, size, kind) in [
        (vec![piece(chunk, 0, 0, 0)], 0, Kind::Invalid),
        (vec![piece(chunk, 0, 1, 100)], 0, Kind::Invalid),
        (vec![piece(chunk, 0, u32::MAX, u32::MAX)], 0, Kind::Invalid),
        (vec![whole(big)], 0, Kind::Invalid),
        (vec![whole(ChunkRef { len: 0, ..chunk })], 0, Kind::Invalid),
        (vec![whole(no_scheme)], 0, Kind::Invalid),
        (vec![whole(wide)], 0, Kind::Invalid),
        (vec![whole(unknown)], 0, Kind::Invalid),
        (vec![whole(zero)], 0, Kind::Invalid),
        (vec![piece(chunk, u64::MAX, 0, 100)], 0, Kind::TooLarge),
        (vec![piece(chunk, i64::MAX as u64 - 50, 0, 100)], 0, Kind::TooLarge),
        (vec![piece(chunk, FILE_SIZE_MAX - 99, 0, 100)], 0, Kind::TooLarge),
        (vec![hole(u64::MAX, u64::MAX)], 0, Kind::TooLarge),
        (vec![hole(5, 0)], 0, Kind::Invalid),
        (vec![], FILE_SIZE_MAX + 1, Kind::TooLarge),
        (vec![whole(chunk), piece(chunk, 99, 0, 1)], 0, Kind::Invalid),
        (vec![piece(chunk, 50, 0, 1), piece(chunk, 0, 0, 1)], 0, Kind::Invalid),
        (two, 0, Kind::Invalid),
        (many, 0, Kind::Invalid),
        (vec![Piece::Inline(vec![1; INLINE_MAX + 1])], 5_000, Kind::Invalid),
        (vec![Piece::Inline(vec![1; 10])], 9, Kind::Invalid),
        (vec![Piece::Inline(vec![1; 10]), hole(20, 1)], 30, Kind::Invalid),
    ] {
        let op = commit(file, pieces, size);
        assert_eq!(world.run(session, op.clone()), Err(kind), "{op:?}");
    }
    assert_eq!(world.run(session, commit(dir, vec![], 0)), Err(Kind::IsDirectory));
    assert_eq!(world.run(session, commit(l, vec![], 0)), Err(Kind::Invalid));
    assert_eq!(world.run(session, commit(GONE, vec![], 0)), Err(Kind::Stale));
    // The last possible byte.
    world.run(session, commit(file, vec![piece(chunk, FILE_SIZE_MAX - 100, 0, 100)], 0)).unwrap();
    assert_eq!(world.view().attr(file).unwrap().size, FILE_SIZE_MAX);
    let other = ChunkRef { len: 99, ..chunk };
    assert_eq!(world.run(session, commit(file, vec![piece(other, 0, 0, 9)], 0)), Err(Kind::Invalid));
}

#[test]
fn a_chunk_is_of_its_session_and_lives_once() {
    let (mut world, session) = World::new();
    let t = world.join(2);
    let file = world.file(session, ROOT, "f");
    let chunk = world.chunk(session, 10);
    assert_eq!(world.view().chunk_session(chunk.id).unwrap(), Some(session));
    assert_eq!(world.run(t, commit(file, vec![piece(chunk, 0, 0, 10)], 0)), Err(Kind::Stale));
    let changes = world.changes(session, commit(file, vec![piece(chunk, 0, 0, 10)], 0));
    assert_eq!(changes, [Change::ChunkAdded(chunk), Change::Inode { ino: file, data: true }]);
    assert_eq!(world.view().chunk_session(chunk.id).unwrap(), None);
    assert_eq!(world.view().chunk(chunk.id).unwrap(), Some(chunk));
    let changes = world.changes(session, truncate(file, 0));
    assert_eq!(changes, [Change::ChunkFreed(chunk.id), Change::Inode { ino: file, data: true }]);
    assert_eq!(world.run(session, commit(file, vec![piece(chunk, 0, 0, 10)], 0)), Err(Kind::Stale));
    // The parity of copies can only be raised.
    let copy = world.chunk(session, 10);
    world.run(session, commit(file, vec![piece(copy, 0, 0, 10)], 0)).unwrap();
    let raise = |parity| Op::RaiseParity { chunks: vec![copy.id, chunk.id], parity };
    assert_eq!(world.run(SessionId(0), raise(12)), Err(Kind::Invalid));
    assert_eq!(world.run(SessionId(0), raise(1)), Ok(Reply::Count(0)));
    assert_eq!(world.run(SessionId(0), raise(2)), Ok(Reply::Count(1)));
    let (_, content) = world.view().content(file).unwrap();
    assert_eq!(content.extents[0].chunk.scheme.parity, 2);
    // All reservations of a closed session are released.
    let late = world.chunk(session, 10);
    world.run(SessionId(0), Op::CloseSessions(vec![session])).unwrap();
    assert_eq!(world.view().chunk_session(late.id).unwrap(), None);
    assert_eq!(world.run(session, commit(file, vec![piece(late, 0, 0, 10)], 0)), Err(Kind::Fenced));
    for count in [0, CHUNK_ID_BATCH + 1] {
        assert_eq!(world.run(t, Op::AllocateChunks { count }), Err(Kind::Invalid));
    }
}
