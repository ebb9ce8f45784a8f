//! Quotas and rate limits: what they reject, and what they never reject.

#![expect(clippy::unwrap_used, reason = "a failure ends the test")]

use super::support::*;
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView as _;
use hfcache_base::seeded_rng::SeededRng;
use hfcache_base::{InodeId, Kind, SessionId};
use hfcache_raft::kv::{Memory, Table, Write as _};
use hfcache_raft::state::{StateView, apply};
use std::ops::RangeInclusive;

fn write(world: &mut World, session: SessionId, ino: InodeId, offset: u64, len: u32) -> Result<Reply, Kind> {
    let chunk = world.chunk(session, len);
    world.run(session, commit(ino, vec![piece(chunk, offset, 0, len)], 0))
}

#[test]
fn bytes_of_a_tree() {
    let (mut world, session) = World::new();
    let a = world.dir(session, ROOT, "a");
    let b = world.dir(session, a, "b");
    let file = world.file(session, b, "f");
    world.run(session, quota(Subject::Tree(a), limit(100, None))).unwrap();
    write(&mut world, session, file, 0, 100).unwrap();
    // Exact to the byte. Overwriting does not count as growth, and other trees are not limited.
    assert_eq!(write(&mut world, session, file, 100, 1), Err(Kind::Quota));
    write(&mut world, session, file, 50, 50).unwrap();
    assert_eq!(world.run(session, commit(file, vec![Piece::Inline(vec![0; 101])], 101)), Err(Kind::Quota));
    world.run(session, commit(file, vec![Piece::Inline(vec![0; 100])], 100)).unwrap();
    let g = world.file(session, ROOT, "g");
    write(&mut world, session, g, 0, 1_000).unwrap();
    // Holes use no bytes. Shrinking is always allowed, even if usage stays above the limit.
    world.run(session, truncate(file, 1 << 40)).unwrap();
    world.run(session, quota(Subject::Tree(a), limit(10, None))).unwrap();
    world.run(session, truncate(file, 90)).unwrap();
    world.run(session, commit(file, vec![Piece::Hole { offset: 80, len: 10 }], 0)).unwrap();
    world.file(session, b, "empty");
    assert_eq!(write(&mut world, session, file, 1_000, 1), Err(Kind::Quota));
    // Freed space can be used again.
    world.run(session, unlink(b, "f")).unwrap();
    let h = world.file(session, b, "h");
    write(&mut world, session, h, 0, 10).unwrap();
    // An anonymous file is in no tree.
    world.run(session, Op::Unlink { parent: b, name: b"h".to_vec(), hold: true }).unwrap();
    write(&mut world, session, h, 10, 500).unwrap();
}

#[test]
fn inodes_of_a_tree() {
    let (mut world, session) = World::new();
    let a = world.dir(session, ROOT, "a");
    world.run(session, quota(Subject::Tree(a), limit(None, 3))).unwrap();
    let file = world.file(session, a, "f");
    let d = world.dir(session, a, "d");
    for node in [NewNode::File, NewNode::Directory, NewNode::Symlink(b"x".to_vec())] {
        assert_eq!(world.run(session, create(d, "x", node)), Err(Kind::Quota));
    }
    // A hard link is not a new inode, and existing files can be opened.
    world.run(session, link(file, d, "f2")).unwrap();
    let Op::Create { parent, name, node, mode, umask, uid, gid, .. } = create(a, "f", NewNode::File) else {
        unreachable!()
    };
    world.run(session, Op::Create { parent, name, node, mode, umask, uid, gid, exclusive: false }).unwrap();
    assert_eq!(world.run(session, create(a, "f", NewNode::File)), Err(Kind::Exists));
    world.run(session, unlink(a, "f")).unwrap();
    world.run(session, unlink(d, "f2")).unwrap();
    world.file(session, d, "x");
    // Both the nearest and the farthest directory count.
    world.run(session, quota(Subject::Tree(ROOT), limit(None, 4))).unwrap();
    assert_eq!(world.run(session, create(ROOT, "y", NewNode::File)), Err(Kind::Quota));
    world.run(session, quota(Subject::Tree(ROOT), Limit::default())).unwrap();
    world.file(session, ROOT, "y");
}

#[test]
fn renames_into_a_limited_tree() {
    let (mut world, session) = World::new();
    let a = world.dir(session, ROOT, "a");
    let b = world.dir(session, ROOT, "b");
    let d = world.dir(session, b, "d");
    let file = world.file(session, d, "f");
    write(&mut world, session, file, 0, 60).unwrap();
    world.run(session, quota(Subject::Tree(a), limit(50, 2))).unwrap();
    let into = |from: InodeId, name: &str, mode| rename(from, name, a, "t", mode);
    for mode in [RenameMode::Replace, RenameMode::NoReplace] {
        assert_eq!(world.run(session, into(b, "d", mode)), Err(Kind::Quota));
        assert_eq!(world.run(session, into(d, "f", mode)), Err(Kind::Quota));
    }
    world.run(session, truncate(file, 0)).unwrap();
    assert_eq!(world.run(session, into(b, "d", RenameMode::Replace)), Err(Kind::Quota), "inodes");
    world.run(session, into(d, "f", RenameMode::Replace)).unwrap();
    // Replacing an existing entry, moving within the tree, and moving out of it.
    let g = world.file(session, b, "g");
    write(&mut world, session, g, 0, 50).unwrap();
    world.run(session, into(b, "g", RenameMode::Replace)).unwrap();
    world.run(session, rename(a, "t", a, "u", RenameMode::Replace)).unwrap();
    let big = world.file(session, b, "big");
    write(&mut world, session, big, 0, 51).unwrap();
    assert_eq!(world.run(session, rename(b, "big", a, "u", RenameMode::Exchange)), Err(Kind::Quota));
    world.run(session, truncate(big, 50)).unwrap();
    world.run(session, rename(b, "big", a, "u", RenameMode::Exchange)).unwrap();
    world.run(session, rename(a, "u", b, "out", RenameMode::Replace)).unwrap();
    // A quota moves with its directory and is deleted with it.
    world.run(session, rename(ROOT, "a", b, "a", RenameMode::Replace)).unwrap();
    assert_eq!(world.view().quotas().unwrap()[0].subject, Subject::Tree(a));
    world.run(session, rmdir(b, "a")).unwrap();
    assert_eq!(world.view().quotas().unwrap(), []);
}

#[test]
fn users_and_groups() {
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    for subject in [Subject::User(10), Subject::Group(20)] {
        world.run(session, quota(subject, limit(100, 2))).unwrap();
        write(&mut world, session, file, 0, 100).unwrap();
        assert_eq!(write(&mut world, session, file, 100, 1), Err(Kind::Quota), "{subject:?}");
        world.file(session, ROOT, "g");
        assert_eq!(world.run(session, create(ROOT, "h", NewNode::File)), Err(Kind::Quota), "{subject:?}");
        // An anonymous file counts for its owner until it is deleted.
        world.run(session, unlink(ROOT, "g")).unwrap();
        assert_eq!(world.run(session, create(ROOT, "h", NewNode::File)), Err(Kind::Quota), "{subject:?}");
        world.now += 11 * SECOND;
        world.run(SessionId(0), Op::Reap).unwrap();
        world.file(session, ROOT, "h");
        world.run(session, unlink(ROOT, "h")).unwrap();
        world.now += 11 * SECOND;
        world.run(SessionId(0), Op::Reap).unwrap();
        world.run(session, quota(subject, Limit::default())).unwrap();
    }
    // Changing the owner is checked too, also from root to a user, and for user and group separately.
    world.run(session, quota(Subject::User(11), limit(99, None))).unwrap();
    world.run(session, quota(Subject::Group(21), limit(None, 0))).unwrap();
    assert_eq!(world.run(session, chown(file, 11, 20)), Err(Kind::Quota));
    assert_eq!(world.run(session, chown(file, 12, 21)), Err(Kind::Quota));
    world.run(session, truncate(file, 99)).unwrap();
    world.run(session, chown(file, 11, 20)).unwrap();
    world.run(session, chown(file, 0, 0)).unwrap();
    write(&mut world, session, file, 0, 500).unwrap();
}

#[test]
fn what_can_be_limited() {
    let (mut world, session) = World::new();
    let file = world.file(session, ROOT, "f");
    let some = limit(1, None);
    for (subject, kind) in [
        (Subject::Tree(InodeId(999)), Kind::NotFound),
        (Subject::Tree(file), Kind::NotDirectory),
        (Subject::User(0), Kind::NotPermitted),
        (Subject::Group(0), Kind::NotPermitted),
        (Subject::User(u32::MAX), Kind::Invalid),
        (Subject::Group(u32::MAX), Kind::Invalid),
    ] {
        assert_eq!(world.run(session, quota(subject, some)), Err(kind), "{subject:?}");
        assert_eq!(world.run(session, quota(subject, Limit::default())), Ok(Reply::Done), "{subject:?}");
    }
    let d = world.dir(session, ROOT, "d");
    world.run(session, rmdir(ROOT, "d")).unwrap();
    assert_eq!(world.run(session, quota(Subject::Tree(d), some)), Err(Kind::NotFound));
    assert_eq!(world.run(SessionId(0), quota(Subject::User(1), some)), Err(Kind::Fenced));
}

#[test]
fn quotas_are_shown() {
    let (mut world, session) = World::new();
    let a = world.dir(session, ROOT, "a");
    let b = world.dir(session, a, "b");
    let file = world.file(session, b, "f");
    write(&mut world, session, file, 0, 60).unwrap();
    assert_eq!(world.view().quotas_on(file).unwrap(), []);
    world.run(session, quota(Subject::Group(20), limit(None, 9))).unwrap();
    world.run(session, quota(Subject::User(10), limit(70, 2))).unwrap();
    world.run(session, quota(Subject::Tree(ROOT), limit(90, None))).unwrap();
    world.run(session, quota(Subject::Tree(b), limit(80, 5))).unwrap();
    let on = world.view().quotas_on(file).unwrap();
    let subjects: Vec<Subject> = on.iter().map(|q| q.subject).collect();
    assert_eq!(subjects, [Subject::Tree(b), Subject::Tree(ROOT), Subject::User(10), Subject::Group(20)]);
    assert_eq!(on[0].used, Usage { bytes: 60, inodes: 2 });
    assert_eq!((on[0].bytes_left(), on[0].inodes_left()), (Some(20), Some(3)));
    assert_eq!((on[1].bytes_left(), on[1].inodes_left()), (Some(30), None));
    // Three inodes exceed the limit of two.
    assert_eq!((on[2].bytes_left(), on[2].inodes_left()), (Some(10), Some(0)));
    assert_eq!(world.view().quotas_on(a).unwrap()[0].subject, Subject::Tree(ROOT));
    assert_eq!(world.view().quotas().unwrap().len(), 4);
    // Anonymous: only the owner's quotas apply.
    world.run(session, unlink(b, "f")).unwrap();
    let on = world.view().quotas_on(file).unwrap();
    assert_eq!(on.iter().map(|q| q.subject).collect::<Vec<_>>(), [Subject::User(10), Subject::Group(20)]);
    assert_eq!(world.view().quotas_on(InodeId(999)).unwrap_err().kind(), Kind::NotFound);
}

#[test]
fn rates_are_kept_and_announced() {
    let (mut world, session) = World::new();
    let rate = Rate { read: Some(100), write: None, ops: Some(5) };
    let set = |subject, rate| Op::SetRate { subject, rate };
    let slow = Subject::User(7);
    assert_eq!(world.outcome(session, set(slow, rate)).applied.changes, [Change::Rates]);
    world.run(session, set(Subject::Group(8), Rate { write: Some(1), ..Rate::default() })).unwrap();
    assert_eq!(world.view().rates().unwrap()[0], (slow, rate));
    assert_eq!(world.view().rates().unwrap().len(), 2);
    world.run(session, set(slow, Rate::default())).unwrap();
    assert_eq!(world.view().rates().unwrap().len(), 1);
    for (subject, kind) in [
        (Subject::Tree(ROOT), Kind::Invalid),
        (Subject::User(0), Kind::NotPermitted),
        (Subject::Group(0), Kind::NotPermitted),
        (Subject::User(u32::MAX), Kind::Invalid),
        (Subject::Group(u32::MAX), Kind::Invalid),
    ] {
        assert_eq!(world.run(session, set(subject, rate)), Err(kind), "{subject:?}");
    }
    assert_eq!(world.run(session, set(slow, Rate { ops: Some(0), ..rate })), Err(Kind::Invalid));
}

/// What an operation would do without quotas, and whether one forbids it: if some subject grows beyond its
/// limit.
fn without_quotas(
    before: &Memory,
    now: Timestamp,
    command: &Command,
    quotas: &[Quota],
) -> (Result<Reply, Kind>, bool) {
    let mut store = before.clone();
    let limits: Vec<Vec<u8>> = before.iter().filter(|p| p.0 == Table::Limit).map(|p| p.1.to_vec()).collect();
    for at in limits {
        store.delete(Table::Limit, &at).unwrap();
    }
    let reply = apply(&mut store, now, command).unwrap().reply;
    let view = StateView::new(&store);
    let over = quotas.iter().any(|quota| {
        let now = view.usage(quota.subject).unwrap_or_default();
        let over = |was: u64, now: u64, most: Option<u64>| now > was && most.is_some_and(|most| now > most);
        over(quota.used.bytes, now.bytes, quota.limit.bytes)
            || over(quota.used.inodes, now.inodes, quota.limit.inodes)
    });
    (reply, over)
}

#[test]
fn a_quota_refuses_exactly_what_goes_past_it() {
    fill_quotas(1..=15);
}

#[test]
#[ignore = "daily simulation: tries more seeds"]
fn a_quota_refuses_exactly_what_goes_past_it_with_more_seeds() {
    fill_quotas(16..=60);
}

fn fill_quotas(seeds: RangeInclusive<u64>) {
    let least = 8 * seeds.clone().count() as u32;
    let mut refused = 0;
    for seed in seeds {
        println!("seed {seed}");
        let (mut world, session) = World::new();
        let rng = SeededRng::seeded(seed << 32);
        let mut dirs = vec![ROOT];
        let mut inodes = vec![ROOT];
        for _ in 0..200 {
            let dir = dirs[rng.under(dirs.len() as u64) as usize];
            let other = dirs[rng.under(dirs.len() as u64) as usize];
            let ino = inodes[rng.under(inodes.len() as u64) as usize];
            let name = format!("n{}", rng.under(4));
            let new_name = format!("n{}", rng.under(4));
            let kind = rng.under(20);
            let op = match kind {
                0..=2 => create(dir, &name, NewNode::File),
                3..=4 => create(dir, &name, NewNode::Directory),
                5 => link(ino, dir, &name),
                6 => unlink(dir, &name),
                7 => rmdir(dir, &name),
                8..=11 => {
                    let modes = [RenameMode::Replace, RenameMode::Exchange];
                    rename(dir, &name, other, &new_name, modes[rng.under(2) as usize])
                }
                12..=14 => {
                    let chunk = world.chunk(session, 1 + rng.under(30) as u32);
                    commit(ino, vec![piece(chunk, rng.under(30), 0, chunk.len)], 0)
                }
                15 => truncate(ino, rng.under(60)),
                16..=17 => chown(ino, 10 + rng.under(2) as u32, 20 + rng.under(2) as u32),
                _ => {
                    let subjects = [Subject::Tree(dir), Subject::User(10), Subject::Group(21)];
                    let bound = |rng: &SeededRng, most: u64| (!rng.one_in(3)).then(|| rng.under(most));
                    let limit = Limit { bytes: bound(&rng, 150), inodes: bound(&rng, 12) };
                    quota(subjects[rng.under(3) as usize], limit)
                }
            };
            let quotas = world.view().quotas().unwrap();
            let before = world.store.clone();
            let reply = world.run(session, op.clone());
            let (now, command) = world.log.last().unwrap().clone();
            let (free, over) = without_quotas(&before, now, &command, &quotas);
            let takes_away = matches!(op, Op::Unlink { .. } | Op::Rmdir { .. } | Op::SetQuota { .. });
            let expect = if free.is_ok() && over && !takes_away { Err(Kind::Quota) } else { free };
            assert_eq!(reply, expect, "{op:?} with {quotas:?}");
            refused += u32::from(reply == Err(Kind::Quota));
            if let Ok(Reply::Entry { attr, .. }) = reply {
                inodes.push(attr.ino);
                if attr.kind == FileKind::Directory {
                    dirs.push(attr.ino);
                }
            }
        }
        let mut twin = Memory::new();
        for (now, command) in &world.log {
            apply(&mut twin, *now, command).unwrap();
        }
        assert_eq!(twin, world.store);
    }
    assert!(refused > least, "{refused} refused");
}
