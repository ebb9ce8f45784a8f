//! The rules of the trash, one by one. `state_model.rs` checks all counters under random operations.

#![expect(clippy::unwrap_used, reason = "a failure ends the test")]

use super::support::*;
use hfcache_base::limits::{TRASH_BATCH_MAX, TRASH_ENTRIES_MAX, TRASH_PATH_MAX};
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView as _;
use hfcache_base::{ChunkId, InodeId, Kind, SessionId};
use hfcache_raft::kv::Table;

const CLUSTER: SessionId = SessionId(0);
const HOUR: u64 = 3_600;

/// With a trash that keeps deleted files for an hour.
fn keeping() -> (World, SessionId) {
    let (mut world, session) = World::new();
    world.run(session, Op::SetTrash { retention: HOUR }).unwrap();
    (world, session)
}

fn trash(world: &World) -> Vec<Trashed> {
    world.view().trash(None, 10_000).unwrap()
}

fn paths(world: &World) -> Vec<String> {
    trash(world).into_iter().map(|t| String::from_utf8(t.path).unwrap()).collect()
}

#[track_caller]
fn of(world: &World, path: &str) -> TrashId {
    trash(world).into_iter().rfind(|t| t.path == path.as_bytes()).unwrap().id
}

fn restore(id: TrashId, parent: InodeId, name: &str) -> Op {
    Op::Restore { id, parent, name: name.as_bytes().to_vec() }
}

/// A file with one chunk of this length.
fn filled(world: &mut World, session: SessionId, dir: InodeId, name: &str, len: u32) -> InodeId {
    let ino = world.file(session, dir, name);
    let chunk = world.chunk(session, len);
    world.run(session, commit(ino, vec![piece(chunk, 0, 0, len)], 0)).unwrap();
    ino
}

fn later(world: &mut World, seconds: i64) {
    world.now += seconds * SECOND;
}

fn reap(world: &mut World) {
    later(world, 11);
    world.run(CLUSTER, Op::Reap).unwrap();
}

fn expire(world: &mut World) -> u64 {
    match world.run(CLUSTER, Op::ExpireTrash).unwrap() {
        Reply::Count(n) => n,
        other => panic!("{other:?}"),
    }
}

fn rows(world: &World, table: Table) -> usize {
    world.store.iter().filter(|(t, ..)| *t == table).count()
}

#[test]
fn nothing_is_kept_unless_the_cluster_is_told_to() {
    let (mut world, session) = World::new();
    assert_eq!(world.view().trash_retention().unwrap(), 0);
    filled(&mut world, session, ROOT, "f", 10);
    world.run(session, unlink(ROOT, "f")).unwrap();
    assert!(trash(&world).is_empty());
    reap(&mut world);
    assert_eq!(world.view().totals().unwrap(), Totals { inodes: 1, bytes: 0, chunks: 0, saved: 0 });
    let most = hfcache_base::limits::TRASH_RETENTION_MAX.as_secs();
    assert_eq!(world.run(session, Op::SetTrash { retention: most + 1 }), Err(Kind::Invalid));
    world.run(session, Op::SetTrash { retention: most }).unwrap();
    assert_eq!(world.view().trash_retention().unwrap(), most);
    // Requires a session.
    assert_eq!(world.run(CLUSTER, Op::SetTrash { retention: 0 }), Err(Kind::Fenced));
    world.run(session, Op::SetTrash { retention: 0 }).unwrap();
    assert_eq!(world.view().trash_retention().unwrap(), 0);
}

#[test]
fn what_loses_its_last_name_is_kept_with_its_path() {
    let (mut world, session) = keeping();
    let a = world.dir(session, ROOT, "a");
    let b = world.dir(session, a, "b c");
    let file = filled(&mut world, session, b, "f", 10);
    world.make(session, b, "l", NewNode::Symlink(b"f".to_vec()));
    world.file(session, ROOT, "top");
    world.file(session, ROOT, "new");
    world.run(session, link(file, ROOT, "other")).unwrap();
    world.run(session, unlink(b, "f")).unwrap();
    assert!(trash(&world).is_empty(), "it has another name");
    world.run(session, unlink(ROOT, "other")).unwrap();
    world.run(session, unlink(b, "l")).unwrap();
    world.run(session, rename(ROOT, "new", ROOT, "top", RenameMode::Replace)).unwrap();
    world.run(session, rmdir(a, "b c")).unwrap();
    // A directory that replaced an empty one is recorded under its new name.
    world.dir(session, ROOT, "empty");
    world.run(session, rename(ROOT, "a", ROOT, "empty", RenameMode::Replace)).unwrap();
    world.file(session, a, "x");
    world.run(session, unlink(a, "x")).unwrap();
    assert_eq!(paths(&world), ["other", "a/b c/l", "top", "a/b c", "empty", "empty/x"]);
    let page = world.view().trash(Some(trash(&world)[3].id), 1).unwrap();
    assert_eq!(page[0].path, b"empty");
    // It still counts for its owner, but not for any directory.
    assert_eq!(world.view().usage(Subject::User(10)).unwrap(), Usage { bytes: 10, inodes: 8 });
    assert_eq!(world.view().usage(Subject::Tree(ROOT)).unwrap(), Usage { bytes: 0, inodes: 3 });
    reap(&mut world);
    assert_eq!((rows(&world, Table::Orphan), trash(&world).len()), (0, 6));
    assert_eq!(world.view().totals().unwrap(), Totals { inodes: 3, bytes: 10, chunks: 1, saved: 0 });
}

#[test]
fn what_never_had_a_name_and_what_is_too_deep_is_not_kept() {
    let (mut world, session) = keeping();
    let made = world.run(
        session,
        Op::CreateNameless { parent: ROOT, mode: 0o600, umask: 0, uid: 1, gid: 1, nameless: false },
    );
    let Reply::Entry { attr, .. } = made.unwrap() else { panic!() };
    world.run(session, Op::Hold { ino: attr.ino, hold: false }).unwrap();
    let name = "d".repeat(255);
    let mut dir = ROOT;
    let mut depth = 0;
    while depth + 256 <= TRASH_PATH_MAX {
        dir = world.dir(session, dir, &name);
        depth += 256;
    }
    dir = world.dir(session, dir, &"d".repeat(99));
    let fits = "f".repeat(TRASH_PATH_MAX - depth - 100);
    for name in [&fits, &format!("x{fits}")] {
        world.file(session, dir, name);
        world.run(session, unlink(dir, name)).unwrap();
    }
    assert_eq!(trash(&world).iter().map(|t| t.path.len()).collect::<Vec<_>>(), [TRASH_PATH_MAX]);
    reap(&mut world);
    assert_eq!(rows(&world, Table::Orphan), 0);
}

#[test]
fn a_file_comes_back_as_it_was() {
    let (mut world, session) = keeping();
    let d = world.dir(session, ROOT, "d");
    let file = filled(&mut world, session, d, "f", 10);
    let xattr = |name: &[u8]| Op::SetXattr {
        ino: file,
        name: name.to_vec(),
        value: b"v".to_vec(),
        mode: XattrMode::Any,
        kill_sgid: false,
    };
    world.run(session, xattr(b"user.a")).unwrap();
    let (before, content) = world.view().content(file).unwrap();
    world.run(session, unlink(d, "f")).unwrap();
    let id = of(&world, "d/f");
    for (op, error) in [
        (restore(id, InodeId(999), "f"), Kind::NotFound),
        (restore(id, file, "f"), Kind::NotDirectory),
        (restore(id, d, ""), Kind::Invalid),
        (restore(id, ROOT, "d"), Kind::Exists),
        (restore(TrashId { at: Timestamp(id.at.0 - 1), ..id }, d, "f"), Kind::NotFound),
        (restore(TrashId { ino: d, ..id }, d, "f"), Kind::NotFound),
    ] {
        assert_eq!(world.run(session, op.clone()), Err(error), "{op:?}");
    }
    reap(&mut world);
    let changes = world.changes(session, restore(id, d, "f"));
    assert!(changes.contains(&Change::Entry { parent: d, name: b"f".to_vec() }));
    assert!(changes.contains(&Change::Restored { ino: file, parent: d }));
    let (after, same) = world.view().content(file).unwrap();
    assert_eq!(Attr { ctime: before.ctime, ..after.clone() }, before);
    assert!(same == content && after.ctime > before.ctime);
    assert_eq!(world.view().xattr(file, b"user.a").unwrap(), Some(b"v".to_vec()));
    assert_eq!(world.view().lookup(d, b"f").unwrap().ino, file);
    assert_eq!(world.view().attr(d).unwrap().size, 1);
    assert!(trash(&world).is_empty());
    assert_eq!(world.view().usage(Subject::Tree(d)).unwrap(), Usage { bytes: 10, inodes: 2 });
    assert_eq!(world.view().totals().unwrap(), Totals { inodes: 3, bytes: 10, chunks: 1, saved: 0 });
    // Deleted again, it is a new entry.
    world.run(session, unlink(d, "f")).unwrap();
    assert_eq!(world.run(session, restore(id, ROOT, "g")), Err(Kind::NotFound));
    world.run(session, restore(of(&world, "d/f"), ROOT, "g")).unwrap();
    assert_eq!(
        (world.view().lookup(ROOT, b"g").unwrap().ino, world.view().usage(Subject::Tree(d)).unwrap().bytes),
        (file, 0)
    );
    reap(&mut world);
    assert_eq!(expire(&mut world), 0);
    assert_eq!(world.view().attr(file).unwrap().nlink, 1);
}

#[test]
fn a_tree_comes_back_directories_first() {
    let (mut world, session) = keeping();
    let a = world.dir(session, ROOT, "a");
    let b = world.dir(session, a, "b");
    let file = filled(&mut world, session, b, "f", 10);
    let l = world.make(session, b, "l", NewNode::Symlink(b"f".to_vec()));
    let mode = SetAttr { mode: Some(0o2750), uid: Some(7), gid: Some(8), ..SetAttr::default() };
    world.run(session, Op::SetAttr { ino: b, set: mode }).unwrap();
    let label = Op::SetXattr {
        ino: b,
        name: b"user.a".to_vec(),
        value: b"v".to_vec(),
        mode: XattrMode::Any,
        kill_sgid: false,
    };
    world.run(session, label).unwrap();
    world.run(session, Op::SetShare { dir: b, share: Some(Share { group: Some(8) }) }).unwrap();
    let before = world.view().attr(b).unwrap();
    for name in ["f", "l"] {
        world.run(session, unlink(b, name)).unwrap();
    }
    world.run(session, rmdir(a, "b")).unwrap();
    world.run(session, rmdir(ROOT, "a")).unwrap();
    // Nothing can be restored into a removed directory.
    assert_eq!(world.run(session, restore(of(&world, "a/b/f"), b, "f")), Err(Kind::NotFound));
    let back = |world: &mut World, path: &str, parent, name| match world
        .run(session, restore(of(world, path), parent, name))
    {
        Ok(Reply::Entry { attr, .. }) => attr,
        other => panic!("{other:?}"),
    };
    let a2 = back(&mut world, "a", ROOT, "a").ino;
    let b2 = back(&mut world, "a/b", a2, "b");
    assert!(a2 != a && b2.ino != b, "kernels remember the old ones as removed");
    assert_eq!((b2.mode, b2.uid, b2.gid, b2.size, b2.nlink), (before.mode, 7, 8, 0, 2));
    assert_eq!(world.view().xattr(b2.ino, b"user.a").unwrap(), Some(b"v".to_vec()));
    let shares: Vec<InodeId> = world.view().shares().unwrap().into_iter().map(|(dir, _)| dir).collect();
    assert!(shares.contains(&b2.ino));
    assert_eq!(back(&mut world, "a/b/f", b2.ino, "f").ino, file);
    assert_eq!(back(&mut world, "a/b/l", b2.ino, "l").ino, l);
    assert_eq!(world.view().readlink(l).unwrap(), b"f");
    assert_eq!(world.view().path(b2.ino).unwrap(), b"a/b");
    assert_eq!(world.view().attr(a2).unwrap().nlink, 3);
    reap(&mut world);
    assert!(trash(&world).is_empty() && world.view().attr(b).is_err());
    assert_eq!(world.view().shares().unwrap().len(), 1);
    assert_eq!(world.view().usage(Subject::Tree(ROOT)).unwrap(), Usage { bytes: 10, inodes: 5 });
    assert_eq!(world.view().totals().unwrap(), Totals { inodes: 5, bytes: 10, chunks: 1, saved: 0 });
}

#[test]
fn a_quota_of_a_directory_holds_for_what_comes_back() {
    let (mut world, session) = keeping();
    let d = world.dir(session, ROOT, "d");
    filled(&mut world, session, d, "f", 10);
    world.run(session, unlink(d, "f")).unwrap();
    world.run(session, quota(Subject::Tree(d), limit(9, None))).unwrap();
    assert_eq!(world.run(session, restore(of(&world, "d/f"), d, "f")), Err(Kind::Quota));
    world.run(session, restore(of(&world, "d/f"), ROOT, "f")).unwrap();
}

#[test]
fn what_was_kept_long_enough_goes_and_is_counted_no_more() {
    let (mut world, session) = keeping();
    let file = filled(&mut world, session, ROOT, "f", 10);
    world.dir(session, ROOT, "d");
    world.run(session, unlink(ROOT, "f")).unwrap();
    world.run(session, rmdir(ROOT, "d")).unwrap();
    later(&mut world, 1_800);
    filled(&mut world, session, ROOT, "young", 5);
    world.run(session, unlink(ROOT, "young")).unwrap();
    reap(&mut world);
    let due = |world: &World| world.view().trash_is_due(Timestamp(world.now)).unwrap();
    assert!(!due(&world));
    assert_eq!(expire(&mut world), 0);
    later(&mut world, 1_790);
    assert!(due(&world));
    let outcome = world.outcome(CLUSTER, Op::ExpireTrash);
    assert_eq!(outcome.reply, Ok(Reply::Count(2)));
    // Deleted immediately: it had been anonymous and closed for long enough.
    assert!(outcome.applied.changes.contains(&Change::Reaped(file)));
    assert!(outcome.applied.changes.iter().any(|c| matches!(c, Change::ChunkFreed(_))));
    assert_eq!(paths(&world), ["young"]);
    assert_eq!(world.view().usage(Subject::User(10)).unwrap(), Usage { bytes: 5, inodes: 1 });
    // Disabled: everything expires.
    world.run(session, Op::SetTrash { retention: 0 }).unwrap();
    assert!(due(&world));
    assert_eq!(expire(&mut world), 1);
    assert_eq!(world.view().usage(Subject::User(10)).unwrap(), Usage::default());
    assert_eq!(world.view().totals().unwrap(), Totals { inodes: 1, bytes: 0, chunks: 0, saved: 0 });
    for table in [Table::Trash, Table::TrashOrder, Table::Orphan, Table::Xattr, Table::Extent, Table::DirName]
    {
        assert_eq!(rows(&world, table), 0, "{table:?}");
    }
    assert_eq!(world.view().chunks(ChunkId(0), 10).unwrap(), []);
    assert_eq!(world.view().trash_entries().unwrap(), 0);
}

#[test]
fn entries_are_emptied_by_name_and_a_batch_is_bounded() {
    let (mut world, session) = keeping();
    for n in 0..5 {
        filled(&mut world, session, ROOT, &n.to_string(), 3);
        world.run(session, unlink(ROOT, &n.to_string())).unwrap();
    }
    reap(&mut world);
    let wrong = TrashId { at: Timestamp(1), ..of(&world, "4") };
    let ids = vec![of(&world, "1"), of(&world, "3"), wrong, of(&world, "1")];
    assert_eq!(world.run(CLUSTER, Op::EmptyTrash(ids.clone())), Ok(Reply::Count(4)));
    assert_eq!(paths(&world), ["0", "2", "4"]);
    assert_eq!(world.run(session, Op::EmptyTrash(ids)), Ok(Reply::Count(4)));
    assert_eq!(world.run(session, Op::EmptyTrash(vec![wrong; TRASH_BATCH_MAX + 1])), Err(Kind::Invalid));
    assert_eq!(world.view().totals().unwrap().bytes, 9);
    for n in 0..TRASH_BATCH_MAX {
        world.run_unchecked(session, create(ROOT, &format!("x{n}"), NewNode::File)).unwrap();
        world.run_unchecked(session, unlink(ROOT, &format!("x{n}"))).unwrap();
    }
    world.run(session, Op::SetTrash { retention: 0 }).unwrap();
    assert_eq!(expire(&mut world), TRASH_BATCH_MAX as u64);
    assert_eq!(expire(&mut world), 3);
    reap(&mut world);
    assert_eq!(world.view().usage(Subject::User(10)).unwrap(), Usage::default());
}

#[test]
fn beyond_a_million_entries_the_oldest_go() {
    let (mut world, session) = keeping();
    for name in ["a", "b", "c"] {
        world.file(session, ROOT, name);
        world.run(session, unlink(ROOT, name)).unwrap();
    }
    assert_eq!(world.view().trash_entries().unwrap(), 3);
    assert_eq!(expire(&mut world), 0);
    // Pretend that there are many more entries.
    let many = hfcache_base::wire::encode(&(TRASH_ENTRIES_MAX + 2));
    hfcache_raft::kv::Write::put(&mut world.store, Table::Single, b"trash-entries", &many).unwrap();
    assert!(world.view().trash_is_due(Timestamp(world.now)).unwrap());
    assert_eq!(expire(&mut world), 2);
    assert_eq!(
        (paths(&world), world.view().trash_entries().unwrap()),
        (vec!["c".to_owned()], TRASH_ENTRIES_MAX)
    );
    assert!(!world.view().trash_is_due(Timestamp(world.now)).unwrap());
}

#[test]
fn an_open_file_outlives_the_trash_and_the_trash_outlives_a_session() {
    let (mut world, session) = keeping();
    let two = world.join(2);
    let file = filled(&mut world, session, ROOT, "f", 10);
    let g = filled(&mut world, session, ROOT, "g", 10);
    world.run(session, Op::Unlink { parent: ROOT, name: b"f".to_vec(), hold: true }).unwrap();
    world.run(two, Op::Unlink { parent: ROOT, name: b"g".to_vec(), hold: true }).unwrap();
    // Removed from the trash while it is open: deleted once it is closed.
    let id = of(&world, "f");
    world.run(session, Op::EmptyTrash(vec![id])).unwrap();
    reap(&mut world);
    assert!(world.view().attr(file).is_ok());
    world.run(session, Op::Hold { ino: file, hold: false }).unwrap();
    reap(&mut world);
    assert!(world.view().attr(file).is_err());
    // Closing the holder's session does not delete an entry of the trash.
    world.run(CLUSTER, Op::CloseSessions(vec![two])).unwrap();
    reap(&mut world);
    assert_eq!((rows(&world, Table::Orphan), world.view().attr(g).unwrap().nlink), (0, 0));
    // Opened again through an existing descriptor; it then expires from the trash.
    world.run(session, Op::Hold { ino: g, hold: true }).unwrap();
    later(&mut world, 3_600);
    assert_eq!(expire(&mut world), 1);
    reap(&mut world);
    assert!(world.view().attr(g).is_ok());
    world.run(session, Op::Hold { ino: g, hold: false }).unwrap();
    reap(&mut world);
    assert_eq!(world.view().totals().unwrap(), Totals { inodes: 1, bytes: 0, chunks: 0, saved: 0 });
    assert_eq!(rows(&world, Table::SessionItem), 0);
}

#[test]
fn what_is_restored_while_it_is_open_has_no_holder_any_more() {
    let (mut world, session) = keeping();
    let file = filled(&mut world, session, ROOT, "f", 10);
    world.run(session, Op::Unlink { parent: ROOT, name: b"f".to_vec(), hold: true }).unwrap();
    world.run(session, restore(of(&world, "f"), ROOT, "f")).unwrap();
    assert_eq!((rows(&world, Table::Orphan), rows(&world, Table::SessionItem)), (0, 0));
    world.run(session, Op::Hold { ino: file, hold: false }).unwrap();
    reap(&mut world);
    assert_eq!(world.view().attr(file).unwrap().nlink, 1);
}

#[test]
fn a_locked_inode_is_the_reapers() {
    let (mut world, session) = keeping();
    let file = filled(&mut world, session, ROOT, "f", 10);
    let lock = Lock { kind: LockKind::Flock, owner: 1, exclusive: true, start: 0, end: u64::MAX, pid: 1 };
    world.run(session, Op::Lock { ino: file, lock, wait: false }).unwrap();
    world.run(session, unlink(ROOT, "f")).unwrap();
    world.run(session, Op::SetTrash { retention: 0 }).unwrap();
    assert_eq!(expire(&mut world), 1);
    reap(&mut world);
    world.run(CLUSTER, Op::CloseSessions(vec![session])).unwrap();
    reap(&mut world);
    assert!(world.view().attr(file).is_err());
    assert_eq!(rows(&world, Table::Lock), 0);
}

#[test]
fn locks_stay_with_who_has_them() {
    let (mut world, session) = keeping();
    let two = world.join(2);
    let file = world.file(session, ROOT, "f");
    let lock = Lock { kind: LockKind::Flock, owner: 1, exclusive: true, start: 0, end: u64::MAX, pid: 1 };
    let ask = |wait| Op::Lock { ino: file, lock, wait };
    assert_eq!(world.run(session, ask(false)), Ok(Reply::Lock(LockReply::Delegated)));
    world.run(session, unlink(ROOT, "f")).unwrap();
    reap(&mut world);
    assert_eq!(rows(&world, Table::Orphan), 0);
    world.run(session, restore(of(&world, "f"), ROOT, "f")).unwrap();
    // The first session still has the delegation.
    assert_eq!(world.run(two, ask(false)), Ok(Reply::Lock(LockReply::Recalling)));
}

#[test]
fn directories_from_before_their_names_were_kept_are_found() {
    let (mut world, session) = keeping();
    let a = world.dir(session, ROOT, "a");
    world.dir(session, ROOT, "z");
    let b = world.dir(session, a, "b");
    world.file(session, b, "f");
    let names: Vec<Vec<u8>> =
        world.store.iter().filter(|(t, ..)| *t == Table::DirName).map(|(_, k, _)| k.to_vec()).collect();
    assert_eq!(names.len(), 3);
    for at in names {
        hfcache_raft::kv::Write::delete(&mut world.store, Table::DirName, &at).unwrap();
    }
    world.run(session, unlink(b, "f")).unwrap();
    assert_eq!(paths(&world), ["a/b/f"]);
    assert_eq!(world.view().path(b).unwrap(), b"a/b");
}

#[test]
fn damaged_rows_are_errors() {
    for (table, key, value) in [
        (Table::TrashOrder, vec![1, 2, 3], Vec::new()),
        (Table::TrashOrder, vec![255; 16], Vec::new()),
        (Table::TrashOrder, vec![0; 16], Vec::new()),
        (Table::Single, b"trash".to_vec(), vec![9, 9]),
    ] {
        let (mut world, session) = keeping();
        world.file(session, ROOT, "f");
        hfcache_raft::kv::Write::put(&mut world.store, table, &key, &value).unwrap();
        let command = world.command(session, Op::ExpireTrash);
        let applied = hfcache_raft::state::apply(&mut world.store.clone(), Timestamp(world.now), &command);
        let listed = world.view().trash(None, 10);
        let told = world.view().trash_retention();
        assert!(applied.is_err() || listed.is_err() || told.is_err(), "{table:?} {key:?}");
    }
}
