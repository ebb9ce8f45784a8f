//! Files that keep their inode while their bytes are away.

#![expect(clippy::unwrap_used, reason = "a failure ends the test")]

use super::support::*;
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView as _;
use hfcache_base::{InodeId, Kind, SessionId};

fn filled(world: &mut World, session: SessionId, name: &str, len: u32) -> InodeId {
    let ino = world.file(session, InodeId::ROOT, name);
    let chunk = world.chunk(session, len);
    world.run(session, commit(ino, vec![piece(chunk, 0, 0, len)], 0)).unwrap();
    ino
}

fn set(ino: InodeId, presence: Presence) -> Op {
    Op::SetPresence { inodes: vec![ino], presence }
}

fn used(world: &World) -> u64 {
    world.view().usage(Subject::Tree(InodeId::ROOT)).unwrap().bytes
}

#[test]
fn bytes_go_and_return_into_the_same_inode() {
    let (mut world, session) = World::new();
    let file = filled(&mut world, session, "blob", 5_000);
    let (before, all) = (world.view().attr(file).unwrap(), used(&world));

    assert_eq!(world.run(session, set(file, Presence::Dropped)), Ok(Reply::Count(1)));
    let absent = world.view().attr(file).unwrap();
    assert!(absent.is_absent() && absent.data_version != before.data_version);
    assert_eq!((absent.size, absent.mtime, used(&world)), (5_000, before.mtime, 0));
    // It would read as zeros.
    assert_eq!(world.run(session, set(file, Presence::Present)), Ok(Reply::Count(0)));

    let other = filled(&mut world, session, "other", 4_000);
    assert_eq!(world.run(session, Op::MoveContent { from: other, to: file }), Err(Kind::Invalid));
    world.run(session, set(other, Presence::Dropped)).unwrap();

    let draft = filled(&mut world, session, "draft", 5_000);
    let extents = world.view().content(draft).unwrap().1.extents;
    world.run(session, Op::MoveContent { from: draft, to: file }).unwrap();
    let (back, content) = world.view().content(file).unwrap();
    assert_eq!((back.presence(), back.mtime, content.extents), (Presence::Present, before.mtime, extents));
    assert_eq!(used(&world), all);

    let late = filled(&mut world, session, "late", 5_000);
    assert_eq!(world.run(session, Op::MoveContent { from: late, to: file }), Err(Kind::Exists));
}

#[test]
fn a_file_that_was_written_meanwhile_keeps_its_bytes() {
    let (mut world, session) = World::new();
    let files = ["same", "written"].map(|name| filled(&mut world, session, name, 5_000));
    let seen = files.map(|ino| (ino, world.view().attr(ino).unwrap().ctime));
    let chunk = world.chunk(session, 10);
    world.run(session, commit(files[1], vec![piece(chunk, 0, 0, 10)], 0)).unwrap();
    assert_eq!(world.run(session, Op::DropUnchanged(seen.into())), Ok(Reply::Count(1)));
    assert_eq!(files.map(|ino| world.view().attr(ino).unwrap().is_absent()), [true, false]);
}

#[test]
fn a_lost_file_keeps_its_chunks_for_a_disk_that_returns() {
    let (mut world, session) = World::new();
    let file = filled(&mut world, session, "blob", 5_000);
    let before = world.view().content(file).unwrap();
    world.run(session, set(file, Presence::Lost)).unwrap();
    assert!(world.view().attr(file).unwrap().is_absent());
    world.run(session, set(file, Presence::Present)).unwrap();
    let after = world.view().content(file).unwrap();
    assert_eq!((after.0, after.1.extents), (before.0, before.1.extents));
}

fn new_file(name: &str) -> FillTarget {
    FillTarget::New { parent: InodeId::ROOT, name: name.into(), mode: 0o644 }
}

#[test]
fn one_command_fills_the_files_that_lack_their_bytes() {
    let (mut world, session) = World::new();
    let [dropped, longer, stored] =
        ["dropped", "longer", "stored"].map(|name| filled(&mut world, session, name, 5_000));
    world
        .run(session, Op::SetPresence { inodes: vec![dropped, longer], presence: Presence::Dropped })
        .unwrap();
    let (before, kept) = (world.view().attr(dropped).unwrap(), world.view().content(stored).unwrap());
    let chunk = world.chunk(session, 20_000);
    let files = vec![
        (FillTarget::Dropped(dropped), piece(chunk, 0, 0, 5_000)),
        (FillTarget::Dropped(longer), piece(chunk, 0, 5_000, 4_999)),
        (FillTarget::Dropped(stored), piece(chunk, 0, 10_000, 5_000)),
        (new_file("stored"), piece(chunk, 0, 10_000, 5_000)),
        (new_file("new"), piece(chunk, 0, 15_000, 5_000)),
        (new_file("tiny"), Piece::Inline(vec![1; 7])),
    ];
    assert_eq!(world.run(session, Op::Fill { files, payer: None }), Ok(Reply::Count(3)));
    let view = world.view();
    let back = view.attr(dropped).unwrap();
    assert_eq!((back.presence(), back.mtime), (Presence::Present, before.mtime));
    assert!(view.attr(longer).unwrap().is_absent() && view.content(stored).unwrap() == kept);
    let new = view.content(view.lookup(InodeId::ROOT, b"new").unwrap().ino).unwrap();
    assert_eq!((new.0.size, new.1.extents[0].chunk_offset, used(&world)), (5_000, 15_000, 15_007));

    let unused = world.chunk(session, 5_000);
    let late = Op::Fill { files: vec![(new_file("new"), piece(unused, 0, 0, 5_000))], payer: None };
    assert!(world.changes(session, late).contains(&Change::ChunkFreed(unused.id)));
}

#[test]
fn one_command_makes_the_links_whose_names_are_free() {
    let (mut world, session) = World::new();
    let taken = filled(&mut world, session, "taken", 5_000);
    let link = |parent, name: &str| NewLink { parent, name: name.into(), target: b"there".into() };
    let links = vec![link(InodeId::ROOT, "taken"), link(InodeId(9_999), "lost"), link(InodeId::ROOT, "new")];
    assert_eq!(world.run(session, Op::MakeLinks(links)), Ok(Reply::Count(1)));
    let view = world.view();
    assert_eq!(view.lookup(InodeId::ROOT, b"taken").unwrap().ino, taken);
    assert_eq!(view.readlink(view.lookup(InodeId::ROOT, b"new").unwrap().ino).unwrap(), b"there");
}

#[test]
fn a_batch_beyond_the_quota_of_its_payer_leaves_nothing() {
    let (mut world, session) = World::new();
    world.begin_index();
    world.run(session, quota(Subject::User(7), limit(9_000, None))).unwrap();
    let chunk = world.chunk(session, 10_000);
    let fill = |names: &[&str]| Op::Fill {
        files: names.iter().map(|name| (new_file(name), piece(chunk, 0, 0, 5_000))).collect(),
        payer: Some(Payer { uid: 7, gid: 7 }),
    };
    assert_eq!(world.run(session, fill(&["a", "b"])), Err(Kind::Quota));
    assert_eq!(used(&world), 0);
    assert_eq!(world.run(session, fill(&["a"])), Ok(Reply::Count(1)));
    assert_eq!(world.view().usage(Subject::User(7)).unwrap(), Usage { bytes: 5_000, inodes: 1 });
}
