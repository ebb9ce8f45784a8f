//! Runs random namespace operations and compares the result with a simple in-memory tree.

#![expect(clippy::unwrap_used, reason = "a failure ends the test")]

mod tree;

use super::support::*;
use hfcache_base::limits::*;
use hfcache_base::meta::*;
use hfcache_base::seam::MetaView as _;
use hfcache_base::seeded_rng::SeededRng;
use hfcache_base::{ChunkId, InodeId, Kind, SessionId};
use hfcache_raft::kv::Memory;
use hfcache_raft::state::apply;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;
use tree::*;

struct Run {
    world: World,
    session: SessionId,
    model: Model,
    rng: SeededRng,
    /// Chunks in the namespace according to reported changes.
    announced: BTreeMap<ChunkId, ChunkRef>,
    freed: BTreeSet<ChunkId>,
    /// Whether the trash is enabled.
    trash: bool,
    versions: HashMap<u64, (u64, Vec<u8>)>,
}

impl Run {
    fn any_inode(&mut self) -> u64 {
        let mut all: Vec<u64> = self.model.inodes.keys().copied().collect();
        all.sort_unstable();
        all[self.rng.under(all.len() as u64) as usize]
    }

    /// An inode number, usually of a directory.
    fn place(&mut self) -> u64 {
        let mut dirs: Vec<u64> =
            self.model.inodes.keys().copied().filter(|i| self.model.is_dir(*i)).collect();
        dirs.sort_unstable();
        let dir = dirs[self.rng.under(dirs.len() as u64) as usize];
        if self.rng.one_in(20) { self.any_inode() } else { dir }
    }

    fn name(&mut self) -> String {
        NAMES[self.rng.under(5) as usize].to_owned()
    }

    fn pieces(&mut self) -> (Vec<Piece>, u64) {
        if self.rng.one_in(4) {
            let bytes: Vec<u8> = (0..self.rng.under(40)).map(|i| i as u8 + 1).collect();
            let size = bytes.len() as u64 + self.rng.under(2) * 10;
            return (vec![Piece::Inline(bytes)], size);
        }
        let mut pieces = Vec::new();
        let mut at = self.rng.under(30);
        for _ in 0..1 + self.rng.under(4) {
            let old: Vec<ChunkRef> = self.announced.values().copied().collect();
            let len = 1 + self.rng.under(40) as u32;
            if self.rng.one_in(4) {
                pieces.push(Piece::Hole { offset: at, len: u64::from(len) });
            } else {
                let shared = !old.is_empty() && self.rng.one_in(4);
                let chunk = if shared {
                    old[self.rng.under(old.len() as u64) as usize]
                } else {
                    self.world.chunk(self.session, len + self.rng.under(10) as u32)
                };
                let len = len.min(chunk.len);
                let skip = self.rng.under(u64::from(chunk.len - len) + 1) as u32;
                pieces.push(piece(chunk, at, skip, len));
            }
            at += u64::from(len) + self.rng.under(2) * self.rng.under(20);
        }
        (pieces, self.rng.under(100))
    }

    fn step(&mut self) {
        let parent = self.place();
        let name = self.name();
        let other = self.place();
        let new_name = self.name();
        let ino = self.any_inode();
        let dir = InodeId(parent);
        let id = InodeId(ino);
        let kind = self.rng.under(if self.trash { 32 } else { 26 });
        let kept = self.world.view().trash(None, 1_000).unwrap();
        let op = match kind {
            26.. if kept.is_empty() => Op::ExpireTrash,
            26 => {
                self.world.now += if self.rng.one_in(2) { 300 * SECOND } else { 0 };
                Op::ExpireTrash
            }
            27 => {
                self.world.now += if self.rng.one_in(2) { 11 * SECOND } else { 0 };
                let from = self.rng.under(kept.len() as u64) as usize;
                Op::EmptyTrash(kept[from..].iter().take(2).map(|t| t.id).collect())
            }
            28.. => {
                let id = kept[self.rng.under(kept.len() as u64) as usize].id;
                Op::Restore { id, parent: dir, name: name.clone().into_bytes() }
            }
            0..=3 => create(dir, &name, NewNode::File),
            4..=6 => create(dir, &name, NewNode::Directory),
            7 => create(dir, &name, link_to(&new_name)),
            8 => link(id, dir, &name),
            9..=10 => unlink(dir, &name),
            11 => rmdir(dir, &name),
            12..=14 => {
                let modes = [RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange];
                let mode = modes[self.rng.under(5).saturating_sub(2) as usize];
                rename(dir, &name, InodeId(other), &new_name, mode)
            }
            15..=17 => {
                let (pieces, size) = self.pieces();
                commit(id, pieces, size)
            }
            18 => truncate(id, self.rng.under(120)),
            19..=20 => chown(id, 10 + self.rng.under(3) as u32, 20 + self.rng.under(2) as u32),
            21..=22 => {
                let (pieces, size) = self.pieces();
                let end = pieces.iter().map(end_of).max().unwrap_or(0);
                let inline = matches!(pieces[..], [Piece::Inline(_)]);
                let len = if inline { end } else { size.max(end) };
                let token = self.world.chunk(self.session, 1).id;
                Op::Append { ino: id, token, pieces, len, mtime: None }
            }
            23..=24 => {
                let from_offset = self.rng.under(100);
                let to_offset = self.rng.under(100);
                let to = InodeId(self.any_inode());
                let len = 1 + self.rng.under(60);
                Op::Clone { from: id, from_offset, to, to_offset, len }
            }
            _ => {
                self.world.now += if self.rng.one_in(2) { 11 * SECOND } else { 0 };
                Op::Reap
            }
        };
        let deleted = match &op {
            Op::Unlink { .. } | Op::Rmdir { .. } => self.model.path(parent, &name),
            Op::Rename { .. } => self.model.path(other, &new_name),
            _ => None,
        };
        let outcome = self.world.outcome(self.session, op.clone());
        for new in self.world.view().trash(None, 1_000).unwrap().iter().filter(|t| !kept.contains(t)) {
            if kept.iter().all(|old| old.id != new.id) {
                assert_eq!(Some(String::from_utf8(new.path.clone()).unwrap()), deleted, "{op:?}");
            }
        }
        let made = match &outcome.reply {
            Ok(Reply::Entry { attr, .. }) => attr.ino.0,
            _ => 0,
        };
        let expect: Answer = match &op {
            Op::Create { node, .. } => {
                let body = match node {
                    NewNode::File => Body::File(Vec::new()),
                    NewNode::Directory => Body::Dir(BTreeMap::new()),
                    _ => Body::Other,
                };
                self.model.create(parent, &name, body, made)
            }
            Op::Link { .. } => self.model.link(ino, parent, &name),
            Op::Restore { id, .. } => self.model.restore(id.ino.0, made, parent, &name),
            Op::Unlink { .. } => self.model.remove(parent, &name, false),
            Op::Rmdir { .. } => self.model.remove(parent, &name, true),
            Op::Rename { mode, .. } => self.model.rename((parent, &name), (other, &new_name), *mode),
            Op::Commit { pieces, size, .. } => self.model.commit(ino, pieces, *size),
            Op::SetAttr { set: SetAttr { uid: Some(uid), .. }, .. } => self
                .model
                .inodes
                .get_mut(&ino)
                .ok_or(Kind::Stale)
                .map(|inode| inode.uid = *uid)
                .map(|()| None),
            // Only the state knows whether the file has extents, which rule out appending inline bytes.
            Op::Append { .. } if outcome.reply == Err(Kind::Changed) => Err(Kind::Changed),
            Op::Append { len: 0, .. } => self.model.bytes(ino).and(Err(Kind::Invalid)),
            Op::Append { pieces, len, .. } => self.model.append(ino, pieces, *len),
            Op::Clone { from_offset, to, to_offset, len, .. } => {
                self.model.clone_range((ino, *from_offset), (to.0, *to_offset), *len)
            }
            Op::SetAttr { set, .. } => {
                self.model.bytes(ino).map(|b| b.resize(set.size.unwrap() as usize, 0)).map(|()| None)
            }
            _ => Ok(None),
        };
        match (&outcome.reply, &expect) {
            (Ok(_), Ok(_)) => {}
            (Err(a), Err(b)) if a == b => {}
            other => panic!("{op:?}: {other:?}"),
        }
        for change in outcome.applied.changes {
            match change {
                Change::ChunkAdded(chunk) => {
                    assert!(self.announced.insert(chunk.id, chunk).is_none(), "{chunk:?} twice");
                    assert!(!self.freed.contains(&chunk.id), "{chunk:?} after it was freed");
                }
                Change::ChunkFreed(id) => {
                    assert!(self.announced.remove(&id).is_some(), "{id} freed twice");
                    self.freed.insert(id);
                }
                Change::Reaped(ino) => {
                    assert!(self.model.orphans.remove(&ino.0));
                    self.model.inodes.remove(&ino.0);
                    self.versions.remove(&ino.0);
                }
                _ => {}
            }
        }
    }

    /// Compares all usage counters with a walk.
    fn compare_usage(&self) {
        let view = self.world.view();
        let mut allocated = HashMap::new();
        let mut owners: BTreeMap<Subject, Usage> = BTreeMap::new();
        for (ino, inode) in &self.model.inodes {
            let attr = view.attr(InodeId(*ino)).unwrap();
            assert_eq!(attr.uid, inode.uid);
            allocated.insert(*ino, attr.allocated);
            for owner in [Subject::User(attr.uid), Subject::Group(attr.gid)] {
                let used = owners.entry(owner).or_default();
                used.bytes += attr.allocated;
                used.inodes += 1;
            }
        }
        for (ino, inode) in self.model.inodes.iter().filter(|(_, t)| matches!(t.body, Body::Dir(_))) {
            let none = Usage::default();
            let walked = if inode.links == 0 { none } else { self.model.walk(*ino, &allocated) };
            assert_eq!(view.usage(Subject::Tree(InodeId(*ino))).unwrap(), walked, "{ino}");
        }
        for id in 0..30 {
            for owner in [Subject::User(id), Subject::Group(id)] {
                let walked = owners.get(&owner).copied().unwrap_or_default();
                assert_eq!(view.usage(owner).unwrap(), walked, "{owner:?}");
            }
        }
    }

    /// Compares the whole state with the model.
    fn compare(&mut self) {
        let view = self.world.view();
        let mut inline = 0;
        let mut refs = BTreeSet::new();
        for (ino, inode) in &self.model.inodes {
            let id = InodeId(*ino);
            let attr = view.attr(id).unwrap();
            match &inode.body {
                Body::Dir(names) => {
                    let rows = view.readdir(id, 0, 100).unwrap();
                    let there: BTreeMap<String, u64> = rows
                        .iter()
                        .map(|r| (String::from_utf8(r.name.clone()).unwrap(), r.attr.ino.0))
                        .collect();
                    assert_eq!(&there, names);
                    let subs = names.values().filter(|i| self.model.is_dir(**i)).count() as u32;
                    let links = if inode.links == 0 { 0 } else { 2 + subs };
                    assert_eq!((attr.nlink, attr.size), (links, names.len() as u64), "{id}");
                    for sub in names.values().filter(|i| self.model.is_dir(**i)) {
                        assert_eq!(view.parent(InodeId(*sub)).unwrap(), id);
                    }
                }
                Body::File(bytes) => {
                    let (same, content) = view.content(id).unwrap();
                    assert_eq!(same, attr);
                    assert_eq!((attr.nlink, attr.size), (inode.links, bytes.len() as u64));
                    let mut read = content.inline.clone();
                    assert!(read.len() <= INLINE_MAX && read.len() <= bytes.len());
                    read.resize(bytes.len(), 0);
                    let mut last = 0;
                    let mut held = content.inline.len() as u64;
                    for e in &content.extents {
                        assert!(e.len > 0 && e.offset >= last && e.end() <= attr.size, "{content:?}");
                        last = e.end();
                        held += u64::from(e.len);
                        refs.insert(e.chunk.id);
                        for i in 0..e.len {
                            read[e.offset as usize + i as usize] = byte(e.chunk.id, e.chunk_offset + i);
                        }
                    }
                    assert_eq!(&read, bytes, "{id}");
                    assert_eq!(attr.allocated, held);
                    inline += content.inline.len() as u64;
                    let before = self.versions.insert(*ino, (attr.data_version, bytes.clone()));
                    if let Some((version, old)) = before {
                        assert!(version != attr.data_version || old == *bytes);
                    }
                }
                Body::Other => assert_eq!(attr.nlink, inode.links),
            }
        }
        let announced: BTreeSet<ChunkId> = self.announced.keys().copied().collect();
        assert_eq!(refs, announced);
        let listed = view.chunks(ChunkId(0), 10_000).unwrap();
        assert_eq!(listed, self.announced.values().copied().collect::<Vec<_>>());
        let bytes = inline + listed.iter().map(|c| u64::from(c.len)).sum::<u64>();
        let kept = view.trash(None, 1_000).unwrap().len() as u64;
        assert_eq!(view.trash_entries().unwrap(), kept);
        let inodes = (self.model.inodes.len() - self.model.orphans.len()) as u64;
        let totals = Totals { inodes, bytes, chunks: listed.len() as u64, saved: 0 };
        assert_eq!(view.totals().unwrap(), totals);
    }
}

#[test]
fn the_namespace_is_a_tree_of_files_made_of_bytes() {
    compare_with_the_model(1..=9);
}

#[test]
#[ignore = "daily simulation: tries more seeds"]
fn the_namespace_is_a_tree_of_files_made_of_bytes_with_more_seeds() {
    compare_with_the_model(10..=60);
}

fn compare_with_the_model(seeds: RangeInclusive<u64>) {
    for seed in seeds {
        println!("seed {seed}");
        let trash = seed % 3 == 0;
        let (mut world, session) = World::new();
        if trash {
            world.run(session, Op::SetTrash { retention: 600 }).unwrap();
        }
        let mut run = Run {
            world,
            session,
            model: Model::new(),
            rng: SeededRng::seeded(seed << 32),
            announced: BTreeMap::new(),
            freed: BTreeSet::new(),
            trash,
            versions: HashMap::new(),
        };
        for step in 0..250 {
            if step == seed % 7 * 20 {
                run.world.begin_index();
            }
            run.step();
            if step % 10 == 0 && step > seed % 7 * 20 {
                super::index::compare_answers(&run.world.view(), true);
            }
            run.compare();
            run.compare_usage();
        }
        // The same commands produce the same bytes in another store.
        let mut twin = Memory::new();
        for (now, command) in &run.world.log {
            apply(&mut twin, *now, command).unwrap();
        }
        assert_eq!(twin, run.world.store);
    }
}

#[test]
fn a_directory_is_listed_page_by_page_without_gaps() {
    let (mut w, s) = World::new();
    let names: BTreeSet<Vec<u8>> = (0..300).map(|n| format!("name-{n}").into_bytes()).collect();
    for name in &names {
        w.file(s, ROOT, std::str::from_utf8(name).unwrap());
    }
    for limit in [1, 2, 7, 100, 1_000] {
        let mut seen = BTreeSet::new();
        let mut after = 0;
        loop {
            let page = w.view().readdir(ROOT, after, limit).unwrap();
            let Some(last) = page.last() else { break };
            assert!(page.iter().all(|row| row.cookie > after && row.cookie > 2));
            after = last.cookie;
            assert!(page.into_iter().all(|row| seen.insert(row.name)));
        }
        assert_eq!(seen, names);
    }
    assert!(w.view().readdir(ROOT, u64::MAX, 10).unwrap().is_empty());
}
