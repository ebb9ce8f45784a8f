//! The state machine: pure functions of a transaction and a command.
//!
//! ```text
//! namespace  create, link, unlink, rmdir, rename     anonymous  files without a name
//! file       attributes, content, chunks             xattr     extended attributes, ACLs
//! share      policies of shared trees                trash     deleted files that are kept
//! session    sessions, holds, reaping                cluster   members, tokens, the map
//! lock_rules lock rules, independent of the store    locks     their records
//! delegation directories about which one node decides
//! light      members without log and state
//! rights     what the node of a session may do
//! index      names, hashes and the trash, for the reverse questions
//! usage      usage counters, quotas                  view      the state as seen by readers
//! record, key                                        tables (docs/formats/state.md)
//! old_logs                                           a layout that only the replay of old logs writes
//! executor, transaction                              the context of one command, and how it is rolled back
//! ```
//!
//! [`apply`] uses no clock, no randomness and no information about the node, so the same commands produce the
//! same bytes everywhere. A command that fails changes nothing but its remembered reply, unless it recalls
//! the reservations of a quota.

mod anonymous;
mod cluster;
mod delegation;
mod executor;
mod file;
#[cfg(test)]
mod golden;
pub(crate) mod index;
pub(crate) mod key;
pub(crate) mod light;
pub(crate) mod lock_rules;
mod locks;
mod namespace;
mod old_logs;
pub(crate) mod record;
mod rights;
mod session;
mod share;
mod transaction;
mod trash;
mod usage;
mod view;
mod xattr;

pub use delegation::{Decided, decide};
pub(crate) use delegation::{delegated_to, delegations, directories_of, journaled};
pub use lock_rules::{LockRecord, Queue, Verdict, conflict};
pub(crate) use session::{locks_of, next_nonce, next_reap, reply_to};
pub(crate) use usage::quota_slices;
pub use view::StateView;

use crate::kv::{Table, Write};
use cluster::{AddNode, UpdateNode};
use executor::{Executor, Fail, Step};
use file::Commit;
use hfcache_base::error::Context as _;
use hfcache_base::meta::{Applied, Attr, Command, FileKind, NewNode, Op, Reply, Subject, Timestamp, Usage};
use hfcache_base::{InodeId, Kind, NodeId, Result, SessionId, wire};
use namespace::{Create, Rename};
use record::{Body, Counters, Inode, Xattrs};
use session::Admission;
use transaction::{Ledger, Transaction};
use xattr::SetXattr;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The reply for the proposer.
    pub reply: Result<Reply, Kind>,
    /// The changes for all nodes. Empty if the command was applied before; at most recalls if it failed.
    pub applied: Applied,
}

/// Applies one command. `now` is the cluster time set by the leader; the state's time never goes backwards.
/// If this fails, the store is broken or damaged, and the transaction must not be committed.
pub fn apply(txn: &mut dyn Write, now: Timestamp, command: &Command) -> Result<Outcome> {
    let counters: Option<Counters> = record::get(&*txn, Table::Single, key::COUNTERS)?;
    let mut counters = match counters {
        Some(counters) => counters,
        None => found(txn)?,
    };
    counters.time = counters.time.max(now);
    let mut transaction = Transaction::new(txn);
    let mut executor = Executor {
        txn: &mut transaction,
        counters,
        given: None,
        is_deciding: false,
        session: command.session,
        changes: Vec::new(),
        ledger: Ledger::default(),
    };
    let remembered = command.session != SessionId(0);
    let admission = if remembered {
        executor.replies().admit(command.sequence)?
    } else if without_session(&command.op) {
        Admission::Apply
    } else {
        Admission::Refuse(Kind::Fenced)
    };
    let reply = match admission {
        Admission::Apply => {
            let op = &command.op;
            let checked = executor
                .rights()
                .check_rights(op)
                .and_then(|()| executor.delegations().check_delegations(op));
            checked.and_then(|()| executor.run_counted(op))
        }
        Admission::Replay(reply) => return Ok(outcome(command, reply, Vec::new())),
        Admission::Refuse(kind) => return Ok(outcome(command, Err(kind), Vec::new())),
    };
    let reply = match reply {
        Ok(reply) => {
            let counters = executor.counters.clone();
            executor.txn.save(Table::Single, key::COUNTERS, &counters)?;
            Ok(reply)
        }
        // Its only changes are recalls.
        Err(Fail::Kind(Kind::Delegated)) => Err(Kind::Delegated),
        Err(Fail::Kind(kind)) => {
            debug_assert!(executor.changes.is_empty(), "{:?} failed half way", command.op);
            executor.changes.clear();
            Err(kind)
        }
        Err(Fail::Store(error)) => return Err(error.context(format!("apply {}", command.op.describe().name))),
    };
    if remembered {
        executor
            .replies()
            .remember(command.sequence, command.acknowledged, reply.clone())
            .doing(|| "remember reply".into())?;
    }
    let changes = std::mem::take(&mut executor.changes);
    Ok(outcome(command, reply, changes))
}

fn outcome(
    command: &Command,
    reply: Result<Reply, Kind>,
    changes: Vec<hfcache_base::meta::Change>,
) -> Outcome {
    let session = if let Op::Journal(journal) = &command.op { journal.session } else { command.session };
    Outcome { reply, applied: Applied { session, changes } }
}

const ROOT_ALONE: Usage = Usage { bytes: 0, inodes: 1 };

/// The initial root directory. Like `/tmp`, anyone can create files in it, because the mount may belong to an
/// unprivileged user. An admin can restrict it with `chmod`.
fn root<Inline>() -> Inode<Inline> {
    let start = Timestamp(0);
    let attr = Attr {
        ino: InodeId::ROOT,
        kind: FileKind::Directory,
        mode: 0o1777,
        nlink: 2,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        allocated: 0,
        atime: start,
        mtime: start,
        ctime: start,
        data_version: 1,
    };
    let body = Body::Directory { tree: ROOT_ALONE };
    Inode { attr, body, home: InodeId::ROOT, xattrs: Xattrs::default() }
}

/// Initializes an empty store.
fn found(txn: &mut dyn Write) -> Result<Counters> {
    let counters = Counters::default();
    txn.put(Table::Inode, &key::inode(InodeId::ROOT), &wire::encode::<Inode>(&root()))?;
    for owner in [Subject::User(0), Subject::Group(0)] {
        txn.put(Table::Account, &key::subject(owner), &wire::encode(&ROOT_ALONE))?;
    }
    txn.put(Table::Single, key::COUNTERS, &wire::encode(&counters))?;
    Ok(counters)
}

const SKIPPED_IDS: u64 = 1 << 32;

/// Skips ids that a lost majority may have allocated after this state. Otherwise a leftover shard on some
/// disk could be mistaken for one of a new chunk with the same id.
pub fn skip_ids(txn: &mut dyn Write) -> Result<()> {
    let counters: Option<Counters> = record::get(&*txn, Table::Single, key::COUNTERS)?;
    let Some(mut counters) = counters else { return Ok(()) };
    counters.next_chunk += SKIPPED_IDS;
    counters.version += SKIPPED_IDS;
    // A session is a part of inode numbers, and has fewer bits there.
    counters.next_session += SessionId::SKIPPED;
    // Smaller steps, because people read these.
    counters.next_inode += 1 << 24;
    counters.next_node += 16;
    let mut map = record::map(&*txn)?;
    map.epoch.0 += 1 << 10;
    txn.put(Table::Single, key::MAP, &record::encode_map(map))?;
    txn.put(Table::Single, key::COUNTERS, &wire::encode(&counters))
}

/// Lets a node do everything, because all that could have allowed it are lost.
pub fn trust(txn: &mut dyn Write, node: NodeId) -> Result<()> {
    txn.delete(Table::Single, &key::rights(node))
}

/// Whether this is an idempotent operation of the cluster itself, which needs no session.
fn without_session(op: &Op) -> bool {
    matches!(
        op,
        Op::OpenSession { .. }
            | Op::CloseSessions(_)
            | Op::AddNode { .. }
            | Op::AddLight { .. }
            | Op::UpdateNode { .. }
            | Op::RemoveNode(_)
            | Op::CreateToken(_)
            | Op::CreateLimitedToken { .. }
            | Op::RevokeToken(_)
            | Op::SetGossipKey(_)
            | Op::RaiseParity { .. }
            | Op::Reap
            | Op::ExpireTrash
            | Op::SetTimeBack(_)
            | Op::BuildIndex
            | Op::EmptyTrash(_)
            | Op::UpdateVersions(_)
            | Op::Journal(_)
            | Op::RecallDirectories(_)
    )
}

impl Executor<'_> {
    fn run(&mut self, op: &Op) -> Step {
        match op {
            Op::UpdateNode { id, .. }
            | Op::RemoveNode(id)
            | Op::SetRights { node: id, .. }
            | Op::SetDomain { node: id, .. }
                if id.is_light() =>
            {
                self.change_light(*id, op)
            }
            Op::Create { parent, name, node, mode, umask, uid, gid, exclusive } => self.create(&Create {
                parent: *parent,
                name,
                node,
                mode: *mode,
                umask: *umask,
                uid: *uid,
                gid: *gid,
                exclusive: *exclusive,
                delegated: self.given.is_some(),
            }),
            Op::CreateDelegated { parent, name, mode, umask, uid, gid } => self.create(&Create {
                parent: *parent,
                name,
                node: &NewNode::Directory,
                mode: *mode,
                umask: *umask,
                uid: *uid,
                gid: *gid,
                exclusive: true,
                delegated: true,
            }),
            Op::Journal(journal) => self.journal(journal),
            Op::RecallDirectories(dirs) => self.delegations().recall_directories(dirs),
            Op::DelegateDirectories(dirs) => self.delegations().delegate_directories(dirs),
            Op::Link { ino, parent, name } => self.link(*ino, *parent, name),
            Op::Unlink { parent, name, hold } => self.unlink(*parent, name, *hold),
            Op::Rmdir { parent, name } => self.rmdir(*parent, name),
            Op::Rename { parent, name, new_parent, new_name, mode, hold, uid } => self.rename(&Rename {
                from: (*parent, name),
                to: (*new_parent, new_name),
                mode: *mode,
                hold: *hold,
                uid: *uid,
            }),
            Op::SetAttr { ino, set } => self.set_attr(*ino, set),
            Op::Commit { ino, pieces, size, mtime, base } => {
                self.commit(*ino, &Commit { pieces, size: *size, mtime: *mtime, base: *base })
            }
            Op::AllocateChunks { count } => self.chunks().allocate_chunks(*count),
            Op::Hold { ino, hold } => self.hold(*ino, *hold),
            Op::Reap => self.reap(),
            Op::OpenSession { node, nonce } => self.open_session(*node, *nonce),
            Op::CloseSessions(ids) => self.close_sessions(ids),
            Op::Refuse(sequences) => self.replies().refuse(sequences),
            Op::Lock { ino, lock, wait } => self.locks().lock(*ino, *lock, *wait),
            Op::Unlock { ino, lock } => self.locks().unlock(*ino, *lock),
            Op::ReturnDelegation { ino, held } => self.locks().return_delegation(*ino, held),
            Op::AddNode { name, addr, domain, storage, key, token } => self.map_editor().add_node(&AddNode {
                name,
                addr: *addr,
                domain,
                storage: *storage,
                key,
                token: token.as_ref(),
            }),
            Op::UpdateNode { id, addr, capacity, state } => self
                .map_editor()
                .update_node(*id, &UpdateNode { addr: *addr, capacity: *capacity, state: *state }),
            Op::RemoveNode(id) => self.remove_node(*id),
            Op::CreateToken(token) => self.tokens().create_token(token),
            Op::RevokeToken(id) => self.tokens().revoke_token(id),
            Op::RaiseParity { chunks, parity } => self.chunks().raise_parity(chunks, *parity),
            Op::SetQuota { subject, limit } => self.set_quota(*subject, *limit),
            Op::ReserveQuota { subject, dir } => self.accounts().reserve_quota(*subject, *dir),
            Op::SetRate { subject, rate } => self.set_rate(*subject, *rate),
            Op::SetXattr { ino, name, value, mode, kill_sgid } => {
                self.set_xattr(*ino, &SetXattr { name, value, mode: *mode, kill_sgid: *kill_sgid })
            }
            Op::RemoveXattr { ino, name } => self.remove_xattr(*ino, name),
            Op::Append { ino, token, pieces, len, mtime } => {
                self.append(*ino, *token, &Commit { pieces, size: *len, mtime: *mtime, base: None })
            }
            Op::Clone { from, from_offset, to, to_offset, len } => {
                self.clone_range((*from, *from_offset), (*to, *to_offset), *len)
            }
            Op::CreateNameless { parent, mode, umask, uid, gid, nameless: anonymous } => {
                self.create_anonymous(*parent, (*mode, *umask), (*uid, *gid), *anonymous)
            }
            Op::Touch(reads) => self.touch(reads),
            Op::SetShare { dir, share } => self.set_share(*dir, *share),
            Op::SetTrash { retention } => self.trash().set_trash(*retention),
            Op::ExpireTrash => self.expire_trash(),
            Op::SetTimeBack(time) => self.set_time_back(*time),
            Op::EmptyTrash(ids) => self.empty_trash(ids),
            Op::Restore { id, parent, name } => self.restore(*id, *parent, name),
            Op::UpdateVersions(supported) => self.map_editor().update_versions(supported),
            Op::CommitWithAttr { ino, pieces, size, mtime, base, set } => {
                let commit = Commit { pieces, size: *size, mtime: *mtime, base: *base };
                self.commit_with_attr(*ino, &commit, set)
            }
            Op::SetMaintenance { node, until } => self.map_editor().set_maintenance(*node, *until),
            Op::SetDomain { node, domain } => self.map_editor().set_domain(*node, domain),
            Op::CreateLimitedToken { token, rights } => self.tokens().create_limited_token(token, rights),
            Op::SetRights { node, rights } => self.map_editor().set_rights(*node, rights),
            Op::SetKey { node, key, only } => self.map_editor().set_key(*node, key, *only),
            Op::SetGossipKey(key) => self.map_editor().set_gossip_key(*key),
            Op::Recode { from, to, extents } => self.recode(*from, to, extents),
            Op::AddLight { name, addr, domain, key, token } => {
                self.add_light(name, *addr, domain, key, token)
            }
            Op::MakeLight(id) => self.make_light(*id),
            Op::BuildIndex => self.index_builder().build_index(),
            Op::CheckIndex => self.index_builder().check_index(),
            Op::SetPresence { inodes, presence } => self.set_presence(inodes, *presence),
            Op::DropUnchanged(files) => self.drop_unchanged(files),
            Op::MoveContent { from, to } => self.move_content(*from, *to),
            Op::Fill { files, payer } => self.fill(files, *payer),
            Op::MakeLinks(links) => self.make_links(links),
        }
    }
}
