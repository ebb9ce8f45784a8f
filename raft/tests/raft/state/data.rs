//! Appends, clones, anonymous files, atime updates and guarded commits: effects and errors.

use super::support::*;
use hfcache_base::limits::*;
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView as _;
use hfcache_base::{ChunkId, InodeId, Kind, SessionId};

const GONE: InodeId = InodeId(999);

fn append(world: &mut World, session: SessionId, ino: InodeId, pieces: Vec<Piece>, len: u64) -> Op {
    let token = world.chunk(session, 1).id;
    Op::Append { ino, token, pieces, len, mtime: Some(Timestamp(5)) }
}

fn inline(bytes: &[u8]) -> Vec<Piece> {
    vec![Piece::Inline(bytes.to_vec())]
}

/// Offset, length, offset in the chunk, chunk.
type Shown = (u64, u32, u32, u64);

fn content(world: &World, ino: InodeId) -> (u64, Vec<u8>, Vec<Shown>) {
    let (attr, content) = world.view().content(ino).expect("read a file");
    let extents = content.extents.iter().map(|e| (e.offset, e.len, e.chunk_offset, e.chunk.id.0)).collect();
    (attr.size, content.inline, extents)
}

#[test]
fn an_append_goes_to_the_end_whoever_was_there_before() {
    let (mut world, session) = World::new();
    let other = world.join(2);
    let f = world.file(session, ROOT, "log");
    for (who, text) in [(session, "one "), (other, "two "), (session, "three")] {
        let op = append(&mut world, who, f, inline(text.as_bytes()), text.len() as u64);
        assert!(matches!(world.run(who, op), Ok(Reply::Attr(_))));
    }
    assert_eq!(content(&world, f), (13, b"one two three".to_vec(), vec![]));
    assert_eq!(world.view().attr(f).unwrap().mtime, Timestamp(5));
    // After a hole.
    world.run(session, truncate(f, 20)).unwrap();
    let op = append(&mut world, session, f, inline(b"four"), 4);
    world.run(session, op).unwrap();
    assert_eq!(content(&world, f).1, b"one two three\0\0\0\0\0\0\0four");
    // What no longer fits into the inode must be sent as chunks, and so must everything after it.
    let big = vec![7; INLINE_MAX];
    let op = append(&mut world, session, f, inline(&big), big.len() as u64);
    assert_eq!(world.run(session, op), Err(Kind::Changed));
    let one = world.chunk(session, 5_000);
    let two = world.chunk(other, 100);
    let op = append(&mut world, session, f, vec![piece(one, 0, 0, 5_000)], 5_000);
    world.run(session, op).unwrap();
    let op = append(&mut world, other, f, vec![piece(two, 0, 0, 50), piece(two, 60, 50, 50)], 110);
    world.run(other, op).unwrap();
    let (size, _, extents) = content(&world, f);
    let want = [(24, 5_000, 0, one.id.0), (5_024, 50, 0, two.id.0), (5_084, 50, 50, two.id.0)];
    assert_eq!((size, extents), (5_134, want.to_vec()));
    let op = append(&mut world, session, f, inline(b"x"), 1);
    assert_eq!(world.run(session, op), Err(Kind::Changed));
}

#[test]
fn an_append_takes_effect_once_under_its_token() {
    let (mut world, session) = World::new();
    let other = world.join(2);
    let f = world.file(session, ROOT, "log");
    let op = append(&mut world, session, f, inline(b"once"), 4);
    world.run(session, op.clone()).unwrap();
    // A retry, as after a lost reply.
    assert_eq!(world.run(session, op.clone()), Err(Kind::Exists));
    assert_eq!(world.run(other, op), Err(Kind::Stale));
    let Op::Append { ino, pieces, len, mtime, .. } = append(&mut world, session, f, inline(b"x"), 1) else {
        unreachable!()
    };
    let unknown = Op::Append { ino, token: ChunkId(1 << 40), pieces, len, mtime };
    assert_eq!(world.run(session, unknown), Err(Kind::Stale));
    assert_eq!(content(&world, f), (4, b"once".to_vec(), vec![]));
}

#[test]
fn an_append_says_what_is_wrong() {
    let (mut world, session) = World::new();
    let f = world.file(session, ROOT, "f");
    let dir = world.dir(session, ROOT, "d");
    let l = world.make(session, ROOT, "l", NewNode::Symlink(b"t".to_vec()));
    let chunk = world.chunk(session, 100);
    for (ino, pieces, len, kind) in [
        (GONE, inline(b"x"), 1, Kind::Stale),
        (dir, inline(b"x"), 1, Kind::IsDirectory),
        (l, inline(b"x"), 1, Kind::Invalid),
        (f, vec![], 0, Kind::Invalid),
        (f, inline(b"xy"), 3, Kind::Invalid),
        (f, vec![piece(chunk, 0, 0, 100)], 99, Kind::Invalid),
        (f, vec![piece(chunk, 0, 1, 100)], 100, Kind::Invalid),
        (f, vec![piece(ChunkRef { id: ChunkId(1 << 50), ..chunk }, 0, 0, 100)], 100, Kind::Invalid),
        (f, vec![Piece::Hole { offset: 0, len: u64::MAX }], u64::MAX, Kind::TooLarge),
    ] {
        let op = append(&mut world, session, ino, pieces, len);
        assert_eq!(world.run(session, op.clone()), Err(kind), "{op:?}");
    }
    world.run(session, truncate(f, FILE_SIZE_MAX)).unwrap();
    let op = append(&mut world, session, f, vec![piece(chunk, 0, 0, 100)], 100);
    assert_eq!(world.run(session, op), Err(Kind::TooLarge));
}

#[test]
fn a_commit_made_from_other_content_is_refused() {
    let (mut world, session) = World::new();
    let f = world.file(session, ROOT, "f");
    let version = world.view().attr(f).unwrap().data_version;
    let guarded = |base: u64, bytes: &[u8]| Op::Commit {
        ino: f,
        pieces: inline(bytes),
        size: bytes.len() as u64,
        mtime: None,
        base: Some(base),
    };
    let Reply::Attr(attr) = world.run(session, guarded(version, b"first")).unwrap() else { panic!() };
    assert_eq!(world.run(session, guarded(version, b"late")), Err(Kind::Changed));
    assert_eq!(content(&world, f).1, b"first");
    world.run(session, guarded(attr.data_version, b"next")).unwrap();
    assert_eq!(content(&world, f).1, b"next");
}

#[test]
fn a_clone_shows_the_same_chunks() {
    let (mut world, session) = World::new();
    let a = world.file(session, ROOT, "a");
    let b = world.file(session, ROOT, "b");
    let x = world.chunk(session, 1_000);
    let y = world.chunk(session, 1_000);
    world.run(session, commit(a, vec![piece(x, 0, 0, 1_000), piece(y, 2_000, 0, 1_000)], 4_000)).unwrap();
    let clone = |from, from_offset, to, to_offset, len| Op::Clone { from, from_offset, to, to_offset, len };
    // Unaligned, across a hole, beyond the end of the target.
    assert_eq!(world.run(session, clone(a, 990, b, 10, 1_020)), Ok(Reply::Count(1_020)));
    assert_eq!(content(&world, b).2, [(10, 10, 990, x.id.0), (1_020, 10, 0, y.id.0)]);
    assert_eq!(world.view().attr(b).unwrap().size, 1_030);
    assert_eq!(world.view().totals().unwrap().chunks, 2);
    // It stops at the end of the source. Later changes of the source do not affect it.
    assert_eq!(world.run(session, clone(a, 3_900, b, 0, 1_000)), Ok(Reply::Count(100)));
    assert_eq!(world.run(session, clone(a, 4_000, b, 0, 1_000)), Ok(Reply::Count(0)));
    world.run(session, truncate(a, 0)).unwrap();
    assert_eq!(content(&world, b).2, [(1_020, 10, 0, y.id.0)]);
    assert_eq!(world.view().chunks(ChunkId(0), 9).unwrap(), [y]);
    // Within one file.
    assert_eq!(world.run(session, clone(b, 1_000, b, 2_000, 30)), Ok(Reply::Count(30)));
    assert_eq!(content(&world, b).2, [(1_020, 10, 0, y.id.0), (2_020, 10, 0, y.id.0)]);
    for (op, kind) in [
        (clone(b, 1_000, b, 1_029, 30), Kind::Invalid),
        (clone(b, 1_029, b, 1_000, 30), Kind::Invalid),
        (clone(GONE, 0, b, 0, 1), Kind::Stale),
        (clone(b, 0, GONE, 0, 1), Kind::Stale),
        (clone(ROOT, 0, b, 0, 1), Kind::IsDirectory),
        (clone(b, 0, a, FILE_SIZE_MAX, 1), Kind::TooLarge),
        (clone(b, 0, a, u64::MAX, u64::MAX), Kind::TooLarge),
    ] {
        assert_eq!(world.run(session, op.clone()), Err(kind), "{op:?}");
    }
    world.run(session, unlink(ROOT, "b")).unwrap();
    world.now += 11 * SECOND;
    assert!(world.changes(session, Op::Reap).contains(&Change::ChunkFreed(y.id)));
    assert_eq!(world.view().totals().unwrap(), Totals { inodes: 2, bytes: 0, chunks: 0, saved: 0 });
}

#[test]
fn a_chunk_is_replaced_everywhere_or_nowhere() {
    let (mut world, session) = World::new();
    let files = ["a", "b"].map(|name| world.file(session, ROOT, name));
    let old = world.chunk(session, 1_000);
    let new = world.chunk(session, 1_000);
    world
        .run(session, commit(files[0], vec![piece(old, 0, 0, 400), piece(old, 500, 500, 500)], 1_000))
        .unwrap();
    world.run(session, commit(files[1], vec![piece(old, 0, 100, 50)], 50)).unwrap();
    let recode = |to, at: &[(usize, u64)]| {
        let extents = at.iter().map(|(file, end)| (files[*file], *end)).collect();
        Op::Recode { from: old.id, to, extents }
    };
    for (to, extents, expected) in [
        (new, &[(0, 400), (0, 1_000)][..], Kind::Changed),
        (new, &[(0, 400), (0, 999), (1, 50)], Kind::Changed),
        (new, &[(0, 400), (1, 50), (0, 1_000)], Kind::Invalid),
        (old, &[(0, 400), (0, 1_000), (1, 50)], Kind::Invalid),
        (ChunkRef { len: 999, ..new }, &[(0, 400), (0, 1_000), (1, 50)], Kind::Changed),
    ] {
        assert_eq!(world.run(session, recode(to, extents)), Err(expected), "{to:?} {extents:?}");
    }
    let before = files.map(|file| (content(&world, file), world.view().attr(file).unwrap()));
    let changes = world.changes(session, recode(new, &[(0, 400), (0, 1_000), (1, 50)]));
    assert!(changes.contains(&Change::ChunkFreed(old.id)) && changes.contains(&Change::ChunkAdded(new)));
    for (file, ((size, _, mut extents), attr)) in files.into_iter().zip(before) {
        extents.iter_mut().for_each(|extent| extent.3 = new.id.0);
        assert_eq!(content(&world, file), (size, vec![], extents));
        let after = world.view().attr(file).unwrap();
        assert_ne!(after.data_version, attr.data_version, "open files must notice");
        assert_eq!(after, Attr { data_version: after.data_version, ..attr });
    }
}

#[test]
fn a_clone_copies_inline_bytes_only_into_an_inode() {
    let (mut world, session) = World::new();
    let a = world.file(session, ROOT, "a");
    let b = world.file(session, ROOT, "b");
    world.run(session, commit(a, inline(b"0123456789"), 10)).unwrap();
    let clone = |to_offset| Op::Clone { from: a, from_offset: 2, to: b, to_offset, len: 5 };
    assert_eq!(world.run(session, clone(3)), Ok(Reply::Count(5)));
    assert_eq!(content(&world, b).1, b"\0\0\x0023456");
    assert_eq!(world.run(session, clone(INLINE_MAX as u64 - 4)), Err(Kind::NotSupported));
    assert_eq!(world.run(session, clone(INLINE_MAX as u64 - 5)), Ok(Reply::Count(5)));
    assert_eq!(content(&world, b).1.len(), INLINE_MAX);
}

#[test]
fn a_clone_of_many_extents_is_cut() {
    let (mut world, session) = World::new();
    let a = world.file(session, ROOT, "a");
    let b = world.file(session, ROOT, "b");
    let x = world.chunk(session, 1);
    for part in 0..(CLONE_EXTENTS_MAX as u64 + 10).div_ceil(200) {
        let pieces = (0..200).map(|i| piece(x, (part * 200 + i) * 2, 0, 1)).collect();
        world.run(session, commit(a, pieces, 0)).unwrap();
    }
    let all = Op::Clone { from: a, from_offset: 0, to: b, to_offset: 0, len: 1 << 20 };
    assert_eq!(world.run(session, all), Ok(Reply::Count(CLONE_EXTENTS_MAX as u64 * 2)));
}

#[test]
fn an_anonymous_file_lives_with_its_session_or_gets_a_name() {
    let (mut world, session) = World::new();
    let other = world.join(2);
    let dir = world.dir(session, ROOT, "d");
    world
        .run(
            session,
            Op::SetAttr {
                ino: dir,
                set: SetAttr { mode: Some(0o2777), gid: Some(77), ..SetAttr::default() },
            },
        )
        .unwrap();
    let make = |anonymous| Op::CreateNameless {
        parent: dir,
        mode: 0o640,
        umask: 0,
        uid: 1,
        gid: 2,
        nameless: anonymous,
    };
    let made = |reply| match reply {
        Ok(Reply::Entry { attr, created: true }) => attr,
        other => panic!("{other:?}"),
    };
    let before = world.view().totals().unwrap();
    let attr = made(world.run(session, make(false)));
    assert_eq!((attr.nlink, attr.mode, attr.uid, attr.gid), (0, 0o640, 1, 77));
    assert_eq!(world.view().totals().unwrap(), before);
    let f = attr.ino;
    // Held, so it outlives the grace period. Only its own session may link it.
    world.now += 20 * SECOND;
    assert_eq!(world.run(session, Op::Reap), Ok(Reply::Count(0)));
    assert_eq!(world.run(other, link(f, dir, "n")), Err(Kind::NotFound));
    assert!(
        matches!(world.run(session, link(f, dir, "n")), Ok(Reply::Entry { attr, .. }) if attr.nlink == 1)
    );
    assert_eq!(world.view().totals().unwrap().inodes, before.inodes + 1);
    // Now it is a normal file.
    world.now += 20 * SECOND;
    assert_eq!(world.run(session, Op::Reap), Ok(Reply::Count(0)));
    world.run(other, unlink(dir, "n")).unwrap();
    assert_eq!(world.run(session, link(f, dir, "again")), Err(Kind::NotFound));
    world.now += 20 * SECOND;
    assert_eq!(world.run(session, Op::Reap), Ok(Reply::Count(1)));
    // One that can never get a name, one that was released, and one whose session ends.
    let never = made(world.run(session, make(true))).ino;
    assert_eq!(world.run(session, link(never, dir, "n")), Err(Kind::NotFound));
    let gone = made(world.run(session, make(false))).ino;
    world.run(session, Op::Hold { ino: gone, hold: false }).unwrap();
    assert_eq!(world.run(session, link(gone, dir, "n")), Err(Kind::NotFound));
    made(world.run(other, make(false)));
    world.run(SessionId(0), Op::CloseSessions(vec![session, other])).unwrap();
    world.now += 20 * SECOND;
    assert_eq!(world.run(SessionId(0), Op::Reap), Ok(Reply::Count(3)));
    assert!(!world.view().has_orphans().unwrap());
    let session = world.open(hfcache_base::NodeId(1), 9);
    let file = world.file(session, ROOT, "f");
    let make = |parent| Op::CreateNameless { parent, mode: 0, umask: 0, uid: 1, gid: 2, nameless: false };
    assert_eq!(world.run(session, make(file)), Err(Kind::NotDirectory));
    assert_eq!(world.run(session, make(GONE)), Err(Kind::NotFound));
}

#[test]
fn reads_are_recorded_by_the_rules_of_relatime() {
    let (mut world, session) = World::new();
    let f = world.file(session, ROOT, "f");
    let times = |world: &World| {
        let attr = world.view().attr(f).unwrap();
        (attr.atime.0, attr.ctime.0, attr.data_version)
    };
    let (made, ctime, version) = times(&world);
    let touch = |at: i64| Op::Touch(vec![(GONE, Timestamp(at)), (f, Timestamp(at))]);
    // Not newer than the last change, so the read may have been before it.
    assert_eq!(world.run(session, touch(made)), Ok(Reply::Count(0)));
    assert_eq!(world.run(session, touch(made + SECOND)), Ok(Reply::Count(1)));
    assert_eq!(times(&world), (made + SECOND, ctime, version));
    let day = 24 * 3_600 * SECOND;
    assert_eq!(world.run(session, touch(made + day)), Ok(Reply::Count(0)));
    assert_eq!(world.run(session, touch(made + SECOND + day)), Ok(Reply::Count(1)));
    // After a change the next read counts. An explicitly set atime is exact.
    world.now += 2 * day;
    world.run(session, truncate(f, 5)).unwrap();
    let now = world.now + SECOND;
    assert_eq!(world.run(session, touch(now)), Ok(Reply::Count(1)));
    let exact = SetAttr { atime: Some(SetTime::To(Timestamp(3))), ..SetAttr::default() };
    world.run(session, Op::SetAttr { ino: f, set: exact }).unwrap();
    assert_eq!(world.run(session, touch(world.now - 1)), Ok(Reply::Count(0)));
    assert_eq!(times(&world).0, 3);
    assert_eq!(world.run(session, Op::Touch(vec![(f, Timestamp(0)); TOUCH_MAX + 1])), Err(Kind::Invalid));
}

/// Number of directory entries: `HFCACHE_LARGE_DIR`.
fn large() -> u64 {
    std::env::var("HFCACHE_LARGE_DIR").ok().and_then(|n| n.parse().ok()).unwrap_or(10_000)
}

#[test]
fn a_large_directory_is_listed_whole_while_it_changes() {
    let (mut world, session) = World::new();
    let count = large();
    for n in 0..count {
        world.run_unchecked(session, create(ROOT, &format!("entry-{n}"), NewNode::File)).unwrap();
    }
    assert_eq!(world.view().attr(ROOT).unwrap().size, count);
    let mut seen = 0;
    let mut after = 0;
    let mut pages = 0;
    loop {
        let page = world.view().readdir(ROOT, after, READDIR_PAGE).unwrap();
        assert!(page.len() <= READDIR_PAGE + 8, "a page is bounded: {}", page.len());
        assert!(page.windows(2).all(|p| p[0].cookie <= p[1].cookie), "not sorted");
        let Some(last) = page.last() else { break };
        assert!(page.iter().all(|row| row.cookie > after), "duplicate row");
        seen += page.iter().filter(|row| row.name.starts_with(b"entry-")).count() as u64;
        after = last.cookie;
        pages += 1;
        // Entries created and removed in the meantime do not change other cookies.
        let op = create(ROOT, &format!("new-{pages}"), NewNode::File);
        world.run_unchecked(session, op).unwrap();
        if pages > 1 {
            world.run_unchecked(session, unlink(ROOT, &format!("new-{}", pages - 1))).unwrap();
        }
    }
    assert_eq!(seen, count);
}

#[test]
fn attributes_are_set_in_the_same_step_as_bytes() {
    let (mut world, session) = World::new();
    let f = world.file(session, ROOT, "f");
    let with = |base, set| Op::CommitWithAttr {
        ino: f,
        pieces: inline(b"bytes"),
        size: 5,
        mtime: Some(Timestamp(7)),
        base,
        set,
    };
    let none = SetAttr::default();
    for set in [
        SetAttr { size: Some(1), ..none.clone() },
        SetAttr { uid: Some(u32::MAX), ..none.clone() },
        SetAttr { gid: Some(u32::MAX), ..none.clone() },
    ] {
        assert_eq!(world.run(session, with(None, set)), Err(Kind::Invalid));
    }
    assert_eq!(world.run(session, with(Some(999), none.clone())), Err(Kind::Changed));
    let set = SetAttr {
        mode: Some(0o4755),
        uid: Some(5),
        atime: Some(SetTime::To(Timestamp(8))),
        mtime: Some(SetTime::To(Timestamp(9))),
        ..none.clone()
    };
    world.run(session, with(None, set)).unwrap();
    let attr = world.view().attr(f).unwrap();
    assert_eq!(content(&world, f), (5, b"bytes".to_vec(), vec![]));
    assert_eq!((attr.mode, attr.uid, attr.atime, attr.mtime), (0o4755, 5, Timestamp(8), Timestamp(9)));
    // The time of the last write remains if no other is set.
    world.run(session, with(None, SetAttr { mode: Some(0o600), ..none })).unwrap();
    assert_eq!(world.view().attr(f).unwrap().mtime, Timestamp(7));
    // A quota refuses all of it.
    world.run(session, quota(Subject::User(6), limit(1, None))).unwrap();
    let before = world.view().attr(f).unwrap();
    let to_other = SetAttr { uid: Some(6), mode: Some(0o644), ..SetAttr::default() };
    assert_eq!(world.run(session, with(None, to_other)), Err(Kind::Quota));
    assert_eq!(world.view().attr(f).unwrap(), before);
}

#[test]
fn what_an_inode_already_has_need_not_be_set() {
    let (mut world, session) = World::new();
    let f = world.file(session, ROOT, "f");
    let shared = world.dir(session, ROOT, "shared");
    world.run(session, Op::SetShare { dir: shared, share: Some(Share::default()) }).unwrap();
    let open = world.file(session, shared, "f");
    let set = |mode, uid, gid| SetAttr { mode, uid, gid, ..SetAttr::default() };
    let has = |world: &World, ino, set: SetAttr| world.view().has_attr(ino, &set).unwrap();
    for (ino, wanted, already) in [
        (f, set(Some(0o100_644), None, None), true),
        (f, set(None, Some(10), Some(20)), true),
        (f, set(Some(0o644), Some(10), None), true),
        (f, set(Some(0o600), None, None), false),
        (f, set(None, Some(11), None), false),
        (f, set(None, Some(u32::MAX), None), false),
        (f, SetAttr { kill_suid: true, ..SetAttr::default() }, true),
        (f, SetAttr { size: Some(0), ..SetAttr::default() }, false),
        (f, SetAttr { mtime: Some(SetTime::Now), ..SetAttr::default() }, false),
        // The policy makes all of these 0666.
        (open, set(Some(0o600), None, None), true),
        (open, set(Some(0o700), None, None), false),
    ] {
        assert_eq!(has(&world, ino, wanted.clone()), already, "{wanted:?}");
    }
    // A chown clears these.
    world.run(session, Op::SetAttr { ino: f, set: set(Some(0o4755), None, None) }).unwrap();
    assert!(has(&world, f, set(Some(0o4755), None, None)));
    assert!(!has(&world, f, set(None, Some(10), None)));
    assert!(!has(&world, f, SetAttr { kill_suid: true, ..SetAttr::default() }));
    let name = b"security.capability".to_vec();
    let capability = Op::SetXattr { ino: f, name, value: vec![1], mode: XattrMode::Any, kill_sgid: false };
    world.run(session, Op::SetAttr { ino: f, set: set(Some(0o755), None, None) }).unwrap();
    world.run(session, capability).unwrap();
    assert!(!has(&world, f, set(None, Some(10), None)));
}
