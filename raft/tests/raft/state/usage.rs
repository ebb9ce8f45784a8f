//! Usage counters, one rule at a time. `state_model.rs` compares all of them with a walk.

#![expect(clippy::unwrap_used, reason = "a failure ends the test")]

use super::support::*;
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView as _;
use hfcache_base::{InodeId, Kind, SessionId};

fn used(world: &World, of: Subject) -> (u64, u64) {
    let used = world.view().usage(of).unwrap();
    (used.bytes, used.inodes)
}

fn tree(world: &World, dir: InodeId) -> (u64, u64) {
    used(world, Subject::Tree(dir))
}

/// A file with one chunk of this length.
fn filled(world: &mut World, session: SessionId, dir: InodeId, name: &str, len: u32) -> InodeId {
    let ino = world.file(session, dir, name);
    let chunk = world.chunk(session, len);
    world.run(session, commit(ino, vec![piece(chunk, 0, 0, len)], 0)).unwrap();
    ino
}

#[test]
fn a_new_tree_is_its_root() {
    let (world, _) = World::new();
    assert_eq!(tree(&world, ROOT), (0, 1));
    assert_eq!((used(&world, Subject::User(0)), used(&world, Subject::Group(0))), ((0, 1), (0, 1)));
    assert_eq!(used(&world, Subject::User(10)), (0, 0));
    assert_eq!(World::empty().view().usage(Subject::Tree(ROOT)).unwrap(), Usage { bytes: 0, inodes: 1 });
}

#[test]
fn a_directory_counts_itself_and_all_below() {
    let (mut world, session) = World::new();
    let a = world.dir(session, ROOT, "a");
    let b = world.dir(session, a, "b");
    let file = filled(&mut world, session, b, "f", 100);
    world.make(session, b, "link", NewNode::Symlink(b"f".to_vec()));
    assert_eq!((tree(&world, b), tree(&world, a), tree(&world, ROOT)), ((100, 3), (100, 4), (100, 5)));
    assert_eq!(used(&world, Subject::User(10)), (100, 4));
    // Inline bytes count, holes do not. A file has its own usage.
    world.run(session, commit(file, vec![Piece::Inline(vec![1; 7])], 1_000)).unwrap();
    assert_eq!((tree(&world, file), tree(&world, a)), ((7, 1), (7, 4)));
    world.run(session, truncate(file, 3)).unwrap();
    assert_eq!(tree(&world, ROOT), (3, 5));
    // Anonymous inodes are in no tree, but count for their owner until they are deleted.
    world.run(session, unlink(b, "f")).unwrap();
    assert_eq!((tree(&world, ROOT), used(&world, Subject::User(10))), ((0, 4), (3, 4)));
    world.now += 11 * SECOND;
    world.run(SessionId(0), Op::Reap).unwrap();
    assert_eq!(used(&world, Subject::User(10)), (0, 3));
    world.run(session, unlink(b, "link")).unwrap();
    world.run(session, rmdir(a, "b")).unwrap();
    assert_eq!((tree(&world, b), tree(&world, a), tree(&world, ROOT)), ((0, 0), (0, 1), (0, 2)));
    assert_eq!(world.view().usage(Subject::Tree(InodeId(999))).unwrap_err().kind(), Kind::NotFound);
}

#[test]
fn a_shared_chunk_counts_for_each_file_that_shows_it() {
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    let g = world.file(session, ROOT, "g");
    let chunk = world.chunk(session, 100);
    world.run(session, commit(file, vec![piece(chunk, 0, 0, 100)], 0)).unwrap();
    world.run(session, commit(g, vec![piece(chunk, 0, 10, 60)], 0)).unwrap();
    assert_eq!(tree(&world, ROOT), (160, 3));
    assert_eq!(world.view().totals().unwrap().bytes, 100);
}

#[test]
fn a_rename_moves_what_is_below() {
    let (mut world, session) = World::new();
    let a = world.dir(session, ROOT, "a");
    let b = world.dir(session, ROOT, "b");
    let d = world.dir(session, a, "d");
    let e = world.dir(session, d, "e");
    filled(&mut world, session, e, "f", 50);
    world.run(session, rename(a, "d", b, "d", RenameMode::Replace)).unwrap();
    assert_eq!((tree(&world, a), tree(&world, b), tree(&world, ROOT)), ((0, 1), (50, 4), (50, 6)));
    // Exchange two directories of different size.
    let x = world.dir(session, a, "x");
    filled(&mut world, session, x, "f", 9);
    world.run(session, rename(a, "x", b, "d", RenameMode::Exchange)).unwrap();
    assert_eq!((tree(&world, a), tree(&world, b)), ((50, 4), (9, 3)));
    // Replace an empty directory and a file, which are then in no tree any more.
    let empty = world.dir(session, b, "empty");
    world.run(session, rename(a, "x", b, "empty", RenameMode::Replace)).unwrap();
    assert_eq!((tree(&world, a), tree(&world, b), tree(&world, empty)), ((0, 1), (59, 6), (0, 0)));
    filled(&mut world, session, a, "one", 1);
    filled(&mut world, session, b, "two", 2);
    world.run(session, rename(a, "one", b, "two", RenameMode::Replace)).unwrap();
    assert_eq!((tree(&world, a), tree(&world, b), tree(&world, ROOT)), ((0, 1), (60, 7), (60, 9)));
}

#[test]
fn an_inode_with_many_names_has_one_home() {
    let (mut world, session) = World::new();
    let dirs: Vec<InodeId> = ["a", "b", "c"].iter().map(|name| world.dir(session, ROOT, name)).collect();
    let file = filled(&mut world, session, dirs[2], "f", 10);
    world.run(session, link(file, dirs[2], "f2")).unwrap();
    world.run(session, link(file, dirs[0], "f")).unwrap();
    world.run(session, link(file, dirs[1], "f")).unwrap();
    let homes = |world: &World| dirs.iter().map(|d| tree(world, *d).0).collect::<Vec<_>>();
    assert_eq!((homes(&world), tree(&world, ROOT)), (vec![0, 0, 10], (10, 5)));
    // The home stays while it has a name …
    world.run(session, unlink(dirs[2], "f")).unwrap();
    assert_eq!(homes(&world), [0, 0, 10]);
    // … moves along with the last one …
    world.run(session, rename(dirs[2], "f2", dirs[1], "f2", RenameMode::Replace)).unwrap();
    assert_eq!(homes(&world), [0, 10, 0]);
    // … and otherwise goes to the directory with the lowest number.
    world.run(session, unlink(dirs[1], "f")).unwrap();
    assert_eq!(homes(&world), [0, 10, 0]);
    world.run(session, unlink(dirs[1], "f2")).unwrap();
    assert_eq!(homes(&world), [10, 0, 0]);
    world.run(session, rename(dirs[0], "f", dirs[2], "f", RenameMode::NoReplace)).unwrap();
    assert_eq!((homes(&world), tree(&world, ROOT)), (vec![0, 0, 10], (10, 5)));
    world.run(session, unlink(dirs[2], "f")).unwrap();
    assert_eq!((homes(&world), tree(&world, ROOT)), (vec![0, 0, 0], (0, 4)));
}

#[test]
fn an_owner_change_moves_usage() {
    let (mut world, session) = World::new();
    let file = filled(&mut world, session, ROOT, "f", 10);
    world.run(session, chown(file, 11, 21)).unwrap();
    assert_eq!((used(&world, Subject::User(10)), used(&world, Subject::User(11))), ((0, 0), (10, 1)));
    assert_eq!((used(&world, Subject::Group(20)), used(&world, Subject::Group(21))), ((0, 0), (10, 1)));
    assert_eq!(tree(&world, ROOT), (10, 2));
}

#[test]
fn a_directory_knows_its_path() {
    let (mut world, session) = World::new();
    let a = world.dir(session, ROOT, "a");
    let b = world.dir(session, a, "b c");
    let file = world.file(session, b, "f");
    assert_eq!(world.view().path(ROOT).unwrap(), b"");
    assert_eq!(world.view().path(b).unwrap(), b"a/b c");
    assert_eq!(world.view().path(file).unwrap_err().kind(), Kind::NotDirectory);
    world.run(session, unlink(b, "f")).unwrap();
    world.run(session, rmdir(a, "b c")).unwrap();
    assert_eq!(world.view().path(b).unwrap_err().kind(), Kind::NotFound);
}
