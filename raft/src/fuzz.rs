//! For the crate `hfcache-fuzz` only: gives made-up bytes to what this crate reads from disks and other
//! nodes.

use crate::consensus::locks::UntilReleased;
use crate::consensus::log::records::{
    AppendReply, CountReply, EntryRecord, LogIdRecord, Position, RaftCall, RollbackRecord, SnapshotRecord,
    SnapshotReply, StoredMembershipRecord, TransferReply, VoteRecord, VoteReply,
};
use crate::consensus::machine::checksums::Comparison;
use crate::consensus::machine::database::pages::{HEADER_LEN, UncheckedPages};
use crate::consensus::machine::store;
use crate::consensus::rpc::calls::{MetaCall, Proposed, Renewed};
use crate::consensus::rpc::order::{check_entries, check_snapshot};
use crate::consensus::types::{Entry, LogId, SnapshotMeta, StoredMembership, Types, Vote};
use crate::delegations::journal_file::JournalFile;
use crate::delegations::recall::Recall;
use crate::kv::{Memory, PairVisitor, Read, Table, Value, Write};
use crate::locks::LocalLockRecord;
use crate::member::OwnSessionRecord;
use crate::serving::calls::{QueryReply, ReplicaCall, Synced};
use crate::state::record::{
    ChunkBatch, ChunkRecord, Counters, ExtentRecord, Inode, JournalRecord, Maintenance, MapRecord, NextKeys,
    Orphan, ReplyRecord, SessionRecord, Shares, TrashRecord,
};
use crate::state::{LockRecord, StateView, apply};
use hfcache_base::fuzz::{check, one_of, value};
use hfcache_base::meta::{
    Command, FileKind, JournalEntry, Limit, NewNode, Op, Rate, Subject, Timestamp, Token, TokenUse, Usage,
};
use hfcache_base::seam::{Disk, MetaView};
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{ChunkId, Error, GossipKey, InodeId, NodeId, Result, Rights, SessionId};
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, TransferLeaderResponse, VoteRequest, VoteResponse};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use twox_hash::XxHash3_128;

/// A record, and the type of openraft that stands for it. Converted there and back, it must stay the same.
fn through<T: Versioned, R>(bytes: &[u8], there: impl Fn(T) -> R, back: impl Fn(R) -> T) {
    let Some(read) = value::<T>(bytes) else { return };
    // The first conversion may add what was implied.
    let once = back(there(read));
    let written = wire::encode(&once);
    assert_eq!(wire::encode(&back(there(once))), written);
}

fn entry(bytes: &[u8]) {
    through::<EntryRecord, Entry>(bytes, Into::into, |entry| (&entry).into());
}

/// What the log and the handover log for the next process consist of.
pub fn log(bytes: &[u8]) {
    let types: [fn(&[u8]); 10] = [
        entry,
        |bytes| through::<VoteRecord, Vote>(bytes, Into::into, Into::into),
        |bytes| through::<LogIdRecord, LogId>(bytes, Into::into, Into::into),
        check::<Position>,
        |bytes| through::<StoredMembershipRecord, StoredMembership>(bytes, Into::into, |of| (&of).into()),
        |bytes| through::<SnapshotRecord, SnapshotMeta>(bytes, Into::into, |of| (&of).into()),
        check::<JournalEntry>,
        check::<OwnSessionRecord>,
        check::<LocalLockRecord>,
        check::<RollbackRecord>,
    ];
    one_of(&types, bytes);
}

fn raft_call(bytes: &[u8]) {
    match value::<RaftCall>(bytes) {
        Some(RaftCall::Append(call)) => drop(check_entries(&AppendEntriesRequest::from(call))),
        Some(RaftCall::Vote(call) | RaftCall::PreVote(call)) => drop(VoteRequest::<Types>::from(call)),
        Some(RaftCall::SnapshotStart { vote, meta, .. }) => drop(check_snapshot(vote.into(), &meta.into())),
        _ => {}
    }
}

/// What nodes send each other for consensus and locks.
pub fn messages(bytes: &[u8]) {
    let types: [fn(&[u8]); 15] = [
        raft_call,
        |bytes| drop(value::<AppendReply>(bytes).map(|reply| reply.about(None, None))),
        |bytes| through::<VoteReply, VoteResponse<Types>>(bytes, Into::into, Into::into),
        |bytes| through::<TransferReply, TransferLeaderResponse<Types>>(bytes, Into::into, Into::into),
        check::<SnapshotReply>,
        check::<MetaCall>,
        check::<Proposed>,
        check::<Renewed>,
        check::<Comparison>,
        check::<UntilReleased>,
        check::<Recall>,
        check::<CountReply>,
        check::<ReplicaCall>,
        check::<Synced>,
        check::<QueryReply>,
    ];
    one_of(&types, bytes);
}

/// The records of the state.
pub fn records(bytes: &[u8]) {
    let types: [fn(&[u8]); 22] = [
        check::<Counters>,
        check::<Inode>,
        check::<ExtentRecord>,
        check::<ChunkRecord>,
        check::<Orphan>,
        check::<TrashRecord>,
        check::<SessionRecord>,
        check::<ChunkBatch>,
        check::<ReplyRecord>,
        check::<Shares>,
        check::<Maintenance>,
        check::<JournalRecord>,
        check::<MapRecord>,
        check::<LockRecord>,
        check::<Token>,
        check::<Usage>,
        check::<Limit>,
        check::<Rate>,
        check::<Rights>,
        check::<NextKeys>,
        check::<hfcache_base::LightMember>,
        check::<GossipKey>,
    ];
    one_of(&types, bytes);
}

/// The header of a database, and its first page. This adds the checksums of both.
pub fn database(bytes: &[u8]) {
    let Some((header, page)) = bytes.split_first_chunk::<HEADER_LEN>() else { return };
    let mut header = *header;
    for slot in header[64..].chunks_mut(128) {
        slot[16..32].copy_from_slice(&XxHash3_128::oneshot(page).to_le_bytes());
        let checksum = XxHash3_128::oneshot(&slot[..112]);
        slot[112..].copy_from_slice(&checksum.to_le_bytes());
    }
    let Some((mut pages, _)) = UncheckedPages::of(&header) else { return };
    // The same bytes also stand for its first children, whose checksums are wrong.
    for _ in 0..8 {
        let Some((offset, len)) = pages.next() else { return };
        if !pages.accept(offset, page) {
            pages.forget(offset, offset.saturating_add(len));
        }
    }
}

/// The file with decisions that were not in the log yet.
pub fn journal(disk: &Arc<dyn Disk>, dir: &Path) {
    if let Ok(Some(left)) = JournalFile::left(disk, dir) {
        left.decisions.iter().for_each(|decision| check::<JournalEntry>(decision));
    }
}

/// Pairs with the full keys that a snapshot has.
#[derive(Default)]
struct Pairs(BTreeMap<Vec<u8>, Vec<u8>>);

impl Read for Pairs {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Value>> {
        Ok(self.0.get(&[&[table as u8], key].concat()).map(|value| value.as_slice().into()))
    }

    fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: PairVisitor<'_>) -> Result<()> {
        let all = self.0.iter().filter_map(|(key, value)| Some((key.strip_prefix(&[table as u8])?, value)));
        let mut within = all.filter(|(key, _)| RangeBounds::<[u8]>::contains(&(from, to), *key));
        within.any(|(key, value)| !visit(key, value));
        Ok(())
    }
}

/// Reads all that can be reached from the root. Returns the errors that damage causes.
fn read_all(view: &dyn MetaView) -> Vec<Error> {
    let mut errors = Vec::new();
    let mut seen = BTreeSet::new();
    let mut todo = vec![InodeId::ROOT];
    while let Some(ino) = todo.pop().filter(|_| seen.len() < 100) {
        if !seen.insert(ino) {
            continue;
        }
        let attr = match view.attr(ino) {
            Ok(attr) => attr,
            Err(e) => {
                errors.push(e);
                continue;
            }
        };
        let subject = Subject::Tree(ino);
        let mut checks = vec![view.usage(subject).err(), view.quotas_on(ino).err()];
        match attr.kind {
            FileKind::Directory => {
                checks.extend([view.path(ino).err(), view.parent(ino).err()]);
                match view.readdir(ino, 0, 100) {
                    Ok(entries) => todo.extend(entries.iter().map(|entry| entry.attr.ino)),
                    Err(e) => errors.push(e),
                }
            }
            FileKind::Symlink => checks.push(view.readlink(ino).err()),
            FileKind::File => checks.push(view.content(ino).err()),
            _ => {}
        }
        match view.xattrs(ino) {
            Ok(names) => checks.extend(names.iter().map(|name| view.xattr(ino, name).err())),
            Err(e) => errors.push(e),
        }
        errors.extend(checks.into_iter().flatten());
    }
    let rest = [
        view.chunks(ChunkId(0), 100).err(),
        view.extents((InodeId(0), 0), 100).err(),
        view.totals().err(),
        view.sessions().err(),
        view.maintenance().err(),
        view.tokens().err(),
        view.quotas().err(),
        view.rates().err(),
        view.shares().err(),
        view.trash(None, 100).err(),
        view.trash_entries().err(),
        view.trash_retention().err(),
    ];
    errors.extend(rest.into_iter().flatten());
    errors
}

/// A snapshot or an unpacked backup, and then the state in it.
pub fn snapshot(bytes: &[u8]) {
    let mut pairs = Pairs::default();
    let read = crate::consensus::machine::snapshot::read(bytes, &mut |key, value| {
        pairs.0.insert(key.to_vec(), value.to_vec());
        Ok(())
    });
    if read.is_ok() {
        // Whatever is in there, it must only be an error.
        let _ = store::position(&pairs);
        let view = StateView::new(&pairs);
        let _ = view.map();
        read_all(&view);
    }
}

/// A packed backup.
pub fn backup(bytes: &[u8]) {
    let _ = crate::consensus::backup::check(bytes, &|_| ());
}

/// A small cluster with some files: session 1 on node 1, and session 2 on node 2.
fn start() -> Memory {
    let mut state = Memory::new();
    let id = "ab12".to_owned();
    let secret_hash = [7; 32];
    let token = Token { id: id.clone(), secret_hash, expires: Timestamp(i64::MAX), uses: 9, revoked: false };
    let add = |n: u8, token| Op::AddNode {
        name: format!("node{n}"),
        addr: ([10, 0, 0, n], 7_000).into(),
        domain: String::new(),
        storage: true,
        key: [n; 32],
        token,
    };
    let create = |name: &str, node| Op::Create {
        parent: InodeId::ROOT,
        name: name.into(),
        node,
        mode: 0o755,
        umask: 0,
        uid: 1_000,
        gid: 100,
        exclusive: true,
    };
    let open = |node| Op::OpenSession { node: NodeId(node), nonce: node };
    let versions = [(NodeId(1), wire::VERSION), (NodeId(2), wire::VERSION)];
    let commands = [
        (0, add(1, None)),
        (0, Op::CreateToken(token)),
        (0, add(2, Some(TokenUse { id, secret_hash }))),
        (0, Op::UpdateVersions(versions.into())),
        (0, open(1)),
        (0, open(2)),
        (1, create("name", NewNode::File)),
        (1, create("dir", NewNode::Directory)),
        (1, create("link", NewNode::Symlink(b"name".to_vec()))),
        (1, Op::AllocateChunks { count: 200 }),
        (
            2,
            Op::CreateDelegated {
                parent: InodeId::ROOT,
                name: b"own".into(),
                mode: 0o755,
                umask: 0,
                uid: 0,
                gid: 0,
            },
        ),
        (1, Op::SetTrash { retention: 60 }),
    ];
    for (sequence, (session, op)) in (1..).zip(commands) {
        let command = Command { session: SessionId(session), sequence, acknowledged: 0, op };
        let done = apply(&mut state, Timestamp(sequence as i64), &command).map(|outcome| outcome.reply);
        assert!(matches!(done, Ok(Ok(_))), "{command:?}: {done:?}");
    }
    state
}

/// A state that remembers what was overwritten.
struct Watched<'a> {
    state: &'a mut Memory,
    old: BTreeMap<(Table, Vec<u8>), Option<Value>>,
}

impl Watched<'_> {
    fn note(&mut self, table: Table, key: &[u8]) -> Result<()> {
        let old = self.state.get(table, key)?;
        self.old.entry((table, key.to_vec())).or_insert(old);
        Ok(())
    }

    /// Whether anything is different now, except for what is remembered of the command itself.
    fn has_changed(&self) -> bool {
        let rest = self.old.iter().filter(|((table, _), _)| ![Table::Reply, Table::Session].contains(table));
        rest.into_iter().any(|((table, key), old)| self.state.get(*table, key).ok().as_ref() != Some(old))
    }
}

impl Read for Watched<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Value>> {
        self.state.get(table, key)
    }

    fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: PairVisitor<'_>) -> Result<()> {
        self.state.scan(table, from, to, visit)
    }
}

impl Write for Watched<'_> {
    fn put(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<()> {
        self.note(table, key)?;
        self.state.put(table, key, value)
    }

    fn delete(&mut self, table: Table, key: &[u8]) -> Result<()> {
        self.note(table, key)?;
        self.state.delete(table, key)
    }
}

/// Applies log entries, each after its length in one byte. All nodes stop if that fails, so it must not,
/// whatever they contain.
pub fn commands(mut bytes: &[u8]) {
    static START: OnceLock<Memory> = OnceLock::new();
    let mut state = START.get_or_init(start).clone();
    let mut sequence = 100;
    while let Some((len, rest)) = bytes.split_first() {
        let (encoded, rest) = rest.split_at(rest.len().min(usize::from(*len)));
        bytes = rest;
        let Ok(EntryPayload::Normal(batch)) =
            wire::decode::<EntryRecord>(encoded).map(|entry| Entry::from(entry).payload)
        else {
            continue;
        };
        for command in batch.commands.iter() {
            sequence += 1;
            let command = Command { sequence, acknowledged: 0, ..command.clone() };
            let mut watched = Watched { state: &mut state, old: BTreeMap::new() };
            match apply(&mut watched, batch.now, &command) {
                Ok(outcome) => {
                    assert!(outcome.reply.is_ok() || !watched.has_changed(), "{command:?} failed half way");
                }
                Err(e) => panic!("{command:?}: {e}"),
            }
        }
    }
    let errors = read_all(&StateView::new(&state));
    assert!(errors.is_empty(), "{errors:?}");
}
