//! Directories about which one session decides: the log must come to the same results, and nobody else may
//! interfere.

#![expect(clippy::unwrap_used, reason = "a failure ends the test")]

use super::support::*;
use hfcache_base::limits::INLINE_MAX;
use hfcache_base::meta::*;
use hfcache_base::placement::mix;
use hfcache_base::seam::MetaView;
use hfcache_base::seeded_rng::SeededRng;
use hfcache_base::{ChunkId, InodeId, Kind, NodeId, SessionId, wire};
use hfcache_raft::kv::{Memory, Overlay, Read as _, Table};
use hfcache_raft::state::{StateView, decide};
use serde_bytes::ByteBuf;
use std::collections::HashMap;
use std::ops::RangeInclusive;

/// A session that decides for itself.
struct Borrower {
    session: SessionId,
    /// The state with everything it decided.
    own: Memory,
    created: u32,
    next: u64,
    journal: Vec<ByteBuf>,
    /// What was stored as chunks before it was recorded.
    stored: HashMap<ChunkId, Vec<u8>>,
}

fn delegated(w: &mut World, s: SessionId, parent: InodeId, name: &str) -> InodeId {
    let name = name.as_bytes().to_vec();
    let op = Op::CreateDelegated { parent, name, mode: 0o755, umask: 0, uid: 10, gid: 20 };
    let Reply::Entry { attr, created: true } = w.run(s, op).unwrap() else { panic!() };
    attr.ino
}

impl Borrower {
    fn new(w: &World, session: SessionId) -> Self {
        Self {
            session,
            own: w.store.clone(),
            created: 0,
            next: 0,
            journal: Vec::new(),
            stored: HashMap::new(),
        }
    }

    /// `None` if only the log can decide, because this session reserves no quotas.
    fn decide(&mut self, now: i64, op: Op) -> Option<Result<Reply, Kind>> {
        let ino = InodeId::of_session(self.session, self.created);
        let decision = JournalEntry { time: Timestamp(now), ino, op };
        let mut after = self.own.clone();
        let decided = decide(&mut after, self.session, &decision)
            .unwrap()
            .filter(|decided| decided.growth.is_empty())?;
        if decided.reply.is_ok() {
            self.own = after;
            self.next += 1;
            self.journal.push(wire::encode(&decision).into());
            self.created += u32::from(matches!(decided.reply, Ok(Reply::Entry { created: true, .. })));
        }
        Some(decided.reply)
    }

    fn make(&mut self, now: i64, parent: InodeId, name: &str, node: NewNode) -> InodeId {
        match self.decide(now, create(parent, name, node)) {
            Some(Ok(Reply::Entry { attr, created: true })) => attr.ino,
            other => panic!("{other:?}"),
        }
    }

    /// The bytes of larger files are stored before they are recorded.
    fn store_bytes(&mut self, w: &mut World) {
        for encoded in &mut self.journal {
            let mut decision: JournalEntry = wire::decode(encoded).unwrap();
            let Op::Commit { pieces, .. } = &mut decision.op else { continue };
            let [Piece::Inline(bytes)] = pieces.as_slice() else { continue };
            if bytes.len() > INLINE_MAX {
                let len = bytes.len() as u32;
                let chunk = w.chunk(self.session, len);
                self.stored.insert(chunk.id, bytes.clone());
                *pieces = vec![piece(chunk, 0, 0, len)];
                *encoded = wire::encode(&decision).into();
            }
        }
    }

    fn journal(&mut self, returned: Vec<InodeId>) -> Op {
        let decisions = std::mem::take(&mut self.journal);
        let first = self.next - decisions.len() as u64;
        Op::Journal(Journal { session: self.session, first, decisions, returned })
    }
}

const CLUSTER: SessionId = SessionId(0);

#[test]
fn others_are_refused_until_the_directory_is_returned() {
    let (mut w, a) = World::new();
    let b = w.join(2);
    let dir = delegated(&mut w, a, ROOT, "d");
    let mut own = Borrower::new(&w, a);
    let file = own.make(w.now, dir, "f", NewNode::File);
    assert_eq!(w.run(b, create(dir, "g", NewNode::File)), Err(Kind::Delegated));
    assert_eq!(w.run(b, rmdir(ROOT, "d")), Err(Kind::Delegated));
    assert_eq!(w.run(b, rename(ROOT, "d", ROOT, "e", RenameMode::Replace)), Err(Kind::Delegated));
    w.file(b, ROOT, "elsewhere");

    let asked = w.changes(CLUSTER, Op::RecallDirectories(vec![dir]));
    assert_eq!(asked, [Change::DirectoryRecalled { session: a, dir }]);
    let op = own.journal(vec![dir]);
    let changes = w.changes(CLUSTER, op.clone());
    assert!(changes.contains(&Change::DirectoryReturned(dir)), "{changes:?}");
    assert_eq!(w.view().lookup(dir, b"f").unwrap().ino, file);
    let again = w.changes(CLUSTER, op);
    assert_eq!(again, [Change::Journaled { session: a, next: 1, refused: 0 }]);
    w.file(b, dir, "g");
    // Too late.
    own.make(w.now, dir, "late", NewNode::File);
    let op = own.journal(vec![]);
    assert_eq!(w.run(CLUSTER, op), Ok(Reply::Count(1)));
    assert_eq!(w.view().lookup(dir, b"late").unwrap_err().kind(), Kind::NotFound);
}

#[test]
fn a_node_that_comes_back_records_its_last_decisions_unless_somebody_needed_the_directory() {
    for needed in [false, true] {
        let (mut w, a) = World::new();
        let b = w.join(2);
        let dir = delegated(&mut w, a, ROOT, "d");
        let chunk = w.chunk(a, 10);
        let mut own = Borrower::new(&w, a);
        let file = own.make(w.now, dir, "f", NewNode::File);
        own.decide(w.now, commit(file, vec![piece(chunk, 0, 0, 10)], 10)).unwrap().unwrap();
        w.run(CLUSTER, Op::CloseSessions(vec![a])).unwrap();
        assert_eq!(w.view().chunk_session(chunk.id).unwrap(), Some(a), "its chunk must be kept");
        assert_eq!(w.run(b, create(dir, "g", NewNode::File)), Err(Kind::Delegated));
        if needed {
            assert_eq!(
                w.changes(CLUSTER, Op::RecallDirectories(vec![dir])),
                [Change::DirectoryReturned(dir)]
            );
            assert_eq!(w.view().chunk_session(chunk.id).unwrap(), None);
        } else {
            // The node is back, so nobody may take its directories yet.
            w.open(NodeId(1), 8);
            assert_eq!(w.changes(CLUSTER, Op::RecallDirectories(vec![dir])), []);
        }
        let op = own.journal(vec![]);
        let recorded = if needed { Err(Kind::Fenced) } else { Ok(Reply::Count(0)) };
        assert_eq!(w.run(CLUSTER, op), recorded);
        assert_eq!(w.view().lookup(dir, b"f").is_ok(), !needed);
        w.open(NodeId(1), 9);
        w.now += 6 * SECOND;
        w.run(CLUSTER, Op::RecallDirectories(vec![dir])).unwrap();
        w.file(b, dir, "g");
        for table in [Table::Delegation, Table::Delegated, Table::Journal] {
            assert_eq!(w.store.iter().filter(|(t, ..)| *t == table).count(), 0, "{table:?} is empty again");
        }
    }
}

#[test]
fn a_session_may_ask_for_directories_that_nobody_else_has() {
    let (mut w, a) = World::new();
    let b = w.join(2);
    let free = w.dir(b, ROOT, "free");
    let theirs = delegated(&mut w, b, ROOT, "theirs");
    let file = w.file(b, ROOT, "file");
    let gone = w.dir(b, ROOT, "gone");
    w.run(b, rmdir(ROOT, "gone")).unwrap();
    let asked = Op::DelegateDirectories(vec![free, theirs, file, gone, InodeId(9_999)]);
    let changes = w.changes(a, asked);
    let time = Timestamp(w.now);
    assert_eq!(changes, [Change::DirectoryDelegated { session: a, dir: free, is_new: false, time }]);
    assert_eq!(w.run(b, create(free, "f", NewNode::File)), Err(Kind::Delegated));
    w.file(a, free, "by the log");
    let mut own = Borrower::new(&w, a);
    own.decide(w.now, unlink(free, "by the log")).unwrap().unwrap();
    let op = own.journal(vec![free]);
    assert_eq!(w.run(CLUSTER, op), Ok(Reply::Count(0)));
    w.file(b, free, "f");
}

#[test]
fn quotas_and_moves_of_directories_are_left_to_the_log() {
    let (mut w, a) = World::new();
    let dir = delegated(&mut w, a, ROOT, "d");
    let mut own = Borrower::new(&w, a);
    let one = own.make(w.now, dir, "1", NewNode::Directory);
    let two = own.make(w.now, dir, "2", NewNode::Directory);
    assert!(own.decide(w.now, rename(dir, "1", two, "1", RenameMode::Replace)).is_none());
    assert!(own.decide(w.now, rename(dir, "1", dir, "3", RenameMode::Replace)).is_some());
    assert!(own.decide(w.now, create(one, "f", NewNode::File)).is_some());
    for subject in [Subject::Tree(dir), Subject::Tree(ROOT), Subject::User(10), Subject::Group(20)] {
        let (mut w, a) = World::new();
        let dir = delegated(&mut w, a, ROOT, "d");
        w.run(a, quota(subject, limit(None, 1_000))).unwrap();
        let mut own = Borrower::new(&w, a);
        assert!(own.decide(w.now, create(dir, "f", NewNode::File)).is_none(), "{subject:?}");
        assert!(own.decide(w.now, unlink(dir, "f")).is_some(), "deleting is always allowed");
    }
}

fn reserve(w: &mut World, session: SessionId, subject: Subject, dir: InodeId) -> u64 {
    let Reply::Count(slices) = w.run(session, Op::ReserveQuota { subject, dir }).unwrap() else { panic!() };
    slices
}

#[test]
fn a_reservation_is_recalled_before_its_quota_refuses_anything() {
    for subject in [Subject::Tree(ROOT), Subject::User(10), Subject::Group(20)] {
        let (mut w, a) = World::new();
        let b = w.join(2);
        let dir = delegated(&mut w, a, ROOT, "d");
        assert_eq!(reserve(&mut w, a, subject, dir), 0, "there is no quota");
        let used = w.view().usage(subject).unwrap().inodes;
        w.run(a, quota(subject, limit(None, used + 32))).unwrap();
        assert_eq!(reserve(&mut w, b, subject, dir), 0, "the directory is another's");
        assert_eq!(reserve(&mut w, a, subject, dir), 1);
        assert_eq!(reserve(&mut w, a, subject, dir), 1, "it replaces the first");
        for n in 0..24 {
            w.file(b, ROOT, &n.to_string());
        }
        let refused = w.outcome(b, create(ROOT, "24", NewNode::File));
        assert_eq!(refused.reply, Err(Kind::Delegated));
        assert_eq!(refused.applied.changes, [Change::DirectoryRecalled { session: a, dir }]);
        let journal = Borrower::new(&w, a).journal(vec![dir]);
        w.run(CLUSTER, journal).unwrap();
        for n in 24..32 {
            w.file(b, ROOT, &n.to_string());
        }
        assert_eq!(w.run(b, create(ROOT, "32", NewNode::File)), Err(Kind::Quota));
        assert!(w.store.iter().all(|(table, ..)| !matches!(table, Table::Reservation | Table::ReservedWith)));
    }
}

fn any_op(rng: &SeededRng, w: &mut World, s: SessionId, dirs: &[InodeId], files: &[InodeId]) -> Op {
    let dir = || dirs[rng.under(dirs.len() as u64) as usize];
    let parent = dir();
    let other = dir();
    let name = NAMES[rng.under(6) as usize].to_owned();
    let new_name = NAMES[rng.under(6) as usize].to_owned();
    let file = files.get(rng.under(files.len().max(1) as u64) as usize).copied().unwrap_or(parent);
    match rng.under(14) {
        0..=3 => create(parent, &name, NewNode::File),
        4 => create(parent, &name, NewNode::Directory),
        5 => create(parent, &name, link_to(&new_name)),
        6 => link(file, parent, &name),
        7 => unlink(parent, &name),
        8 => rmdir(parent, &name),
        9 => rename(parent, &name, other, &new_name, RenameMode::Replace),
        10 => chown(file, 10 + rng.under(3) as u32, 20),
        11 => truncate(file, rng.under(100)),
        12 => {
            let len = if rng.one_in(2) { rng.under(50) } else { INLINE_MAX as u64 + rng.under(50) };
            commit(file, vec![Piece::Inline((0..len).map(|n| n as u8).collect())], len + 9)
        }
        _ => {
            let chunk = w.chunk(s, 30);
            commit(file, vec![piece(chunk, rng.under(40), 0, 30)], 0)
        }
    }
}

/// The bytes of a file. Those of chunks with unknown bytes depend on the chunk and the position.
fn read(content: &Content, stored: &HashMap<ChunkId, Vec<u8>>, size: u64) -> Vec<u8> {
    let mut bytes = content.inline.clone();
    bytes.resize(size as usize, 0);
    for e in &content.extents {
        for n in 0..e.len {
            let at = (e.chunk_offset + n) as usize;
            let byte = stored.get(&e.chunk.id).map_or((e.chunk.id.0 + at as u64) as u8, |bytes| bytes[at]);
            bytes[e.offset as usize + n as usize] = byte;
        }
    }
    bytes
}

/// Everything that users see, by path.
fn tree(
    view: &dyn MetaView,
    stored: &HashMap<ChunkId, Vec<u8>>,
    dir: InodeId,
    path: &str,
    out: &mut Vec<String>,
) {
    for row in view.readdir(dir, 0, 1_000).unwrap() {
        let path = format!("{path}/{}", String::from_utf8(row.name).unwrap());
        let content = view.content(row.attr.ino).map(|(attr, content)| {
            let bytes = read(&content, stored, attr.size);
            (bytes.len(), bytes.iter().fold(0, |sum, byte| mix(sum ^ u64::from(*byte))))
        });
        // Where a file was cut in the middle, its inode keeps zeros.
        let attr = Attr { allocated: 0, ..row.attr };
        out.push(format!("{path} {attr:?} {:?}", content.map_err(|e| e.kind())));
        if attr.kind == FileKind::Directory {
            tree(view, stored, attr.ino, &path, out);
        }
    }
}

#[test]
fn the_log_repeats_every_decision_with_the_same_result() {
    repeat_decisions(1..=15);
}

#[test]
#[ignore = "daily simulation: tries more seeds"]
fn the_log_repeats_every_decision_with_the_same_result_with_more_seeds() {
    repeat_decisions(16..=60);
}

fn repeat_decisions(seeds: RangeInclusive<u64>) {
    for seed in seeds {
        let (mut w, a) = World::new();
        if seed % 3 == 0 {
            w.run(a, Op::SetTrash { retention: 600 }).unwrap();
        }
        let mut dirs = vec![delegated(&mut w, a, ROOT, "d")];
        let mut files = Vec::new();
        let mut own = Borrower::new(&w, a);
        let rng = SeededRng::seeded(seed << 32);
        for round in 0..15 {
            for _ in 0..rng.under(30) {
                // Chunk ids come from the log.
                let op = any_op(&rng, &mut w, a, &dirs, &files);
                for (table, key, value) in w.store.iter().filter(|(t, ..)| *t == Table::ChunkBatch) {
                    if own.own.get(table, key).unwrap().is_none() {
                        hfcache_raft::kv::Write::put(&mut own.own, table, key, value).unwrap();
                    }
                }
                let counters = w.store.get(Table::Single, b"counters").unwrap().unwrap();
                hfcache_raft::kv::Write::put(&mut own.own, Table::Single, b"counters", &counters).unwrap();
                if let Some(Ok(Reply::Entry { attr, created: true })) = own.decide(w.now, op) {
                    let list = if attr.kind == FileKind::Directory { &mut dirs } else { &mut files };
                    list.push(attr.ino);
                }
            }
            if round == seed % 5 {
                w.begin_index();
            } else if round > seed % 5 {
                super::index::compare_answers(&StateView::new(&own.own), false);
            }
            own.store_bytes(&mut w);
            let op = own.journal(vec![]);
            assert_eq!(w.run(CLUSTER, op), Ok(Reply::Count(0)), "seed {seed}, round {round}");
            let mut told = Vec::new();
            let mut logged = Vec::new();
            tree(&StateView::new(&own.own), &own.stored, ROOT, "", &mut told);
            tree(&w.view(), &own.stored, ROOT, "", &mut logged);
            assert_eq!(told, logged, "seed {seed}, round {round}");
            // Most of what was stored as chunks since is not an inode's any more.
            own.own = w.store.clone();
        }
    }
}

#[test]
fn a_decision_changes_only_the_overlay() {
    let (mut w, a) = World::new();
    let dir = delegated(&mut w, a, ROOT, "d");
    let mut after = Overlay::new(&w.store);
    let ino = InodeId::of_session(a, 0);
    let decision = JournalEntry { time: Timestamp(w.now), ino, op: create(dir, "f", NewNode::File) };
    decide(&mut after, a, &decision).unwrap().unwrap().reply.unwrap();
    assert_eq!(StateView::new(after).lookup(dir, b"f").unwrap().ino, ino);
    assert!(w.view().lookup(dir, b"f").is_err());
}
