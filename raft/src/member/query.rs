//! Questions about parts of the state that light members do not cache. The answer is the rows that a replica
//! reads for it, so whoever asked computes the result with the same code.

use crate::kv::{Memory, PairVisitor, Read, Table, Value, Write};
use crate::state::index::rows;
use crate::state::{self, StateView, key};
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::meta::{Subject, TrashId};
use hfcache_base::seam::MetaView;
use hfcache_base::{ChunkId, InodeId, NodeId, Result, SessionId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::ops::Bound;

/// Named after the functions of [`MetaView`]. Only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// What a light member always has: the cluster map, rate limits, and its own record.
    Common(NodeId),
    NextNonce(NodeId),
    /// The replies and locks of a session.
    OfSession(SessionId),
    KeptFor(SessionId),
    IsSpent(ChunkId),
    Sessions,
    Maintenance,
    Usage(Subject),
    Quotas,
    QuotasOn(InodeId),
    Shares,
    Trash(Option<TrashId>, usize),
    TrashEntries,
    TrashRetention,
    LightMember(NodeId),
    LightMemberWithKey([u8; 32]),
    LightMembers,
    /// The directories of a session, and how many of its decisions are recorded.
    Delegated(SessionId),
    /// With the delegation of the directory.
    IndexedNames {
        dir: InodeId,
        prefix: Vec<u8>,
        after: Option<Vec<u8>>,
        limit: usize,
    },
    DirsWithFile(String, InodeId, usize),
    DirsWithLink(String, usize),
    HashNames(InodeId),
    TrashUsage,
    IndexedTrash {
        path: Vec<u8>,
        after: Option<(Vec<u8>, InodeId)>,
        limit: usize,
    },
    IndexStatus,
    LinksNamed(InodeId, Vec<u8>),
}

/// Most entries of the trash in one answer.
pub(crate) const TRASH_PAGE_MAX: usize = 16 * READDIR_PAGE;

impl Query {
    /// What the keys of the index start with that it reads, if the decisions of a node can change them.
    pub(crate) fn decided_prefix(&self) -> Option<Vec<u8>> {
        match self {
            Self::IndexedNames { dir, prefix, .. } => Some(rows::names_in(*dir, prefix)),
            Self::DirsWithFile(hash, ..) => rows::files_named(hash.as_bytes()),
            Self::DirsWithLink(hash, _) => rows::links_to(hash.as_bytes()),
            Self::HashNames(file) => Some(rows::hashes_of(*file)),
            Self::LinksNamed(dir, target) => Some(rows::aliases_of(*dir, target)),
            _ => None,
        }
    }

    /// The rows that answer it. If it fails because something does not exist, it does so with these rows,
    /// too.
    pub(crate) fn rows(&self, state: impl Read + Sync) -> Result<Memory> {
        let recording = RecordingReader { state, read: Mutex::default() };
        let view = StateView::new(&recording);
        let read = match *self {
            Self::Common(node) => view.map().and(view.rates()).and(view.light_member(node)).map(drop),
            Self::NextNonce(node) => state::next_nonce(&recording, node).map(drop),
            Self::OfSession(session) => {
                let replies = state::record::scan_prefix(
                    &recording,
                    Table::Reply,
                    &key::session(session),
                    &mut |_, _| true,
                );
                replies.and(state::locks_of(&recording, session)).map(drop)
            }
            Self::KeptFor(session) => view.kept_for(session).map(drop),
            Self::IsSpent(id) => view.is_spent(id).map(drop),
            Self::Sessions => view.sessions().map(drop),
            Self::Maintenance => view.maintenance().map(drop),
            Self::Usage(of) => view.usage(of).map(drop),
            Self::Quotas => view.quotas().map(drop),
            Self::QuotasOn(ino) => view.quotas_on(ino).map(drop),
            Self::Shares => view.shares().map(drop),
            Self::Trash(after, limit) => view.trash(after, limit.min(TRASH_PAGE_MAX)).map(drop),
            Self::TrashEntries => view.trash_entries().map(drop),
            Self::TrashRetention => view.trash_retention().map(drop),
            Self::LightMember(id) => view.light_member(id).map(drop),
            Self::LightMemberWithKey(key) => view.light_member_with_key(&key).map(drop),
            Self::Delegated(session) => {
                state::journaled(&recording, session).and(state::delegated_to(&recording, session)).map(drop)
            }
            Self::LightMembers => view.light_members().map(drop),
            Self::IndexedNames { dir, ref prefix, ref after, limit } => {
                let names = view.ask_index(|index| index.names(dir, prefix, after.as_deref(), limit));
                names.and(view.session_of(dir)).map(drop)
            }
            Self::DirsWithFile(ref hash, after, limit) => view.dirs_with_file(hash, after, limit).map(drop),
            Self::DirsWithLink(ref hash, limit) => view.dirs_with_link(hash, limit).map(drop),
            Self::HashNames(file) => view.hash_names(file).map(drop),
            Self::LinksNamed(dir, ref target) => view.links_named(dir, target).map(drop),
            Self::TrashUsage => view.trash_usage().map(drop),
            Self::IndexedTrash { ref path, ref after, limit } => {
                let after = after.as_ref().map(|(path, ino)| (path.as_slice(), *ino));
                view.indexed_trash(path, after, limit).map(drop)
            }
            Self::IndexStatus => view.index_status().map(drop),
        };
        match read {
            Err(e) if e.kind() != hfcache_base::Kind::NotFound => Err(e),
            _ => {
                let mut rows = recording.read.into_inner();
                // Light members do not gossip.
                rows.delete(Table::Single, key::GOSSIP_KEY)?;
                Ok(rows)
            }
        }
    }
}

/// Keeps a copy of all rows that are read.
struct RecordingReader<R> {
    state: R,
    read: Mutex<Memory>,
}

impl<R: Read> Read for RecordingReader<R> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Value>> {
        let value = self.state.get(table, key)?;
        value.iter().try_for_each(|value| self.read.lock().put(table, key, value))?;
        Ok(value)
    }

    fn scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>, visit: PairVisitor<'_>) -> Result<()> {
        let mut noted = Ok(());
        self.state.scan(table, from, to, &mut |key, value| {
            noted = self.read.lock().put(table, key, value);
            noted.is_ok() && visit(key, value)
        })?;
        noted
    }
}
