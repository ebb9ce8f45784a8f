//! The records in the tables, encoded with [`base::wire`](hfcache_base::wire). How to change one is described
//! in `docs/formats/README.md`.

use super::key;
use super::old_logs::UnversionedMap;
use crate::kv::{Read, Table};
use hfcache_base::error::Context as _;
use hfcache_base::meta::{
    Attr, ChunkLengths, ChunkRef, FileKind, Limit, Payer, Reply, Share, Subject, Timestamp, Totals, Usage,
};
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{
    ChunkId, ClusterMap, Error, Feature, GossipKey, InodeId, Kind, NodeId, Result, Rights, Scheme, SessionId,
    versioned,
};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::{BTreeMap, BTreeSet};

versioned!(3: Counters, Inode, ExtentRecord, ChunkRecord, Orphan, TrashRecord, SessionRecord, ChunkBatch);
versioned!(3: InodeHead, ReplyRecord, Shares);
versioned!(5: Maintenance);
versioned!(7: NextKeys);

/// Id counters, the state's time, and totals.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counters {
    pub time: Timestamp,
    pub next_inode: u64,
    pub next_chunk: u64,
    pub next_session: u64,
    pub next_node: u64,
    /// The last `data_version` used.
    pub version: u64,
    pub totals: Totals,
}

impl Default for Counters {
    fn default() -> Self {
        Self {
            time: Timestamp(0),
            next_inode: InodeId::ROOT.0 + 1,
            next_chunk: 1,
            next_session: 1,
            next_node: 1,
            version: 1,
            totals: Totals { inodes: 1, bytes: 0, chunks: 0, saved: 0 },
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Inode<Inline = ByteBuf> {
    pub attr: Attr,
    pub body: Body<Inline>,
    /// The directory in whose usage it is included: one that contains one of its names.
    pub home: InodeId,
    pub xattrs: Xattrs,
}

/// An inode without the bytes of a small file, which most readers need not copy.
pub(crate) type InodeHead = Inode<Skipped>;

/// Decodes from any bytes, and cannot be encoded.
#[derive(Clone, Debug)]
pub(crate) struct Skipped;

impl<'de> Deserialize<'de> for Skipped {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_bytes(serde::de::IgnoredAny).map(|_| Self)
    }
}

impl Serialize for Skipped {
    fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(serde::ser::Error::custom("an inode without its bytes"))
    }
}

impl<Inline> Inode<Inline> {
    pub fn is_directory(&self) -> bool {
        self.attr.kind == FileKind::Directory
    }

    /// The directory that it belongs to; for a directory, itself.
    pub fn directory(&self) -> InodeId {
        if self.is_directory() { self.attr.ino } else { self.home }
    }
}

/// Size of the inode's xattrs. Mostly zero, which saves a look-up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Xattrs {
    /// Bytes of all names, each with a NUL.
    pub names: u32,
    pub values: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Body<Inline = ByteBuf> {
    File {
        inline: Inline,
    },
    /// `tree` is the usage of the directory and everything below it.
    Directory {
        tree: Usage,
    },
    Symlink {
        #[serde(with = "serde_bytes")]
        target: Vec<u8>,
    },
    Special,
}

/// File bytes `[offset, offset + len)`. Length and scheme of the chunk are in its own record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExtentRecord {
    pub offset: u64,
    pub len: u32,
    pub chunk_offset: u32,
    pub chunk: ChunkId,
}

impl ExtentRecord {
    pub fn end(&self) -> u64 {
        self.offset + u64::from(self.len)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "ChunkLayout", into = "ChunkLayout")]
pub(crate) struct ChunkRecord {
    pub len: u32,
    pub compressed: Option<u32>,
    pub scheme: Scheme,
    /// Number of extents that reference it; never 0.
    pub refs: u64,
}

impl ChunkRecord {
    pub fn with_id(self, id: ChunkId) -> ChunkRef {
        ChunkRef { id, len: self.len, scheme: self.scheme, compressed: self.compressed }
    }
}

type ChunkLayout = (ChunkLengths, Scheme, u64);

impl From<ChunkLayout> for ChunkRecord {
    fn from((lengths, scheme, refs): ChunkLayout) -> Self {
        Self { len: lengths.plain(), compressed: lengths.compressed(), scheme, refs }
    }
}

impl From<ChunkRecord> for ChunkLayout {
    fn from(record: ChunkRecord) -> Self {
        (ChunkLengths::new(record.len, record.compressed), record.scheme, record.refs)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Orphan {
    pub since: Timestamp,
    pub holders: Vec<SessionId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TrashRecord {
    pub at: Timestamp,
    /// The path from the root, without leading or trailing slash.
    pub path: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionRecord {
    pub node: NodeId,
    pub nonce: u64,
    pub opened: Timestamp,
    /// Replies below this are gone, and commands with lower numbers are rejected.
    pub floor: u64,
}

/// Chunk ids `last - count + 1 ..= last`, allocated to a session. Deleted once all are used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChunkBatch {
    pub session: SessionId,
    pub count: u32,
    /// One bit per id that has been part of a file: it can never be used again.
    pub used: Vec<u64>,
}

impl ChunkBatch {
    pub fn new(session: SessionId, count: u32) -> Self {
        Self { session, count, used: vec![0; count.div_ceil(64) as usize] }
    }

    /// The position of an id's bit, if it belongs to the batch that ends with `last`.
    fn bit(&self, last: u64, id: ChunkId) -> Option<(usize, u64)> {
        let back = last.checked_sub(id.0)?;
        (back < u64::from(self.count)).then_some(((back / 64) as usize, 1 << (back % 64)))
    }

    pub fn is_used(&self, last: u64, id: ChunkId) -> Option<bool> {
        let (word, bit) = self.bit(last, id)?;
        Some(self.used.get(word)? & bit != 0)
    }

    pub fn mark(&mut self, last: u64, id: ChunkId) {
        if let Some((word, bit)) = self.bit(last, id)
            && let Some(word) = self.used.get_mut(word)
        {
            *word |= bit;
        }
    }

    pub fn is_spent(&self) -> bool {
        self.used.iter().map(|w| w.count_ones()).sum::<u32>() == self.count
    }
}

/// The decisions of a session.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct JournalRecord {
    pub node: NodeId,
    /// How many are applied.
    pub done: u64,
}

versioned!(5: JournalRecord);

/// A part of a quota that a session may use for its decisions, until it returns this directory.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ReservationRecord {
    pub dir: InodeId,
    pub slices: u64,
}

versioned!(11: ReservationRecord);

/// The reply to a command, or why it failed.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReplyRecord(pub Result<Reply, Kind>);

/// All policies in one record, because there are few: checking whether there are any is one read.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Shares(pub BTreeMap<InodeId, Share>);

/// Until when members are expected to be away.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Maintenance(pub BTreeMap<NodeId, Timestamp>);

/// Keys that members are about to use.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct NextKeys(pub BTreeMap<NodeId, [u8; 32]>);

/// The cluster map, without what has records of its own.
#[derive(Serialize, Deserialize)]
pub(crate) struct MapRecord {
    pub map: UnversionedMap,
    versions: BTreeMap<NodeId, u8>,
}

impl Versioned for MapRecord {
    const VERSION: u8 = Feature::MemberVersions.version();

    fn upgrade(old: &[u8]) -> Result<Self> {
        Ok(Self { map: wire::decode(old)?, versions: BTreeMap::new() })
    }
}

impl From<ClusterMap> for MapRecord {
    fn from(ClusterMap { epoch, nodes, table, versions, .. }: ClusterMap) -> Self {
        Self { map: UnversionedMap { epoch, nodes, table }, versions }
    }
}

impl From<MapRecord> for ClusterMap {
    fn from(MapRecord { map: UnversionedMap { epoch, nodes, table }, versions }: MapRecord) -> Self {
        Self { epoch, nodes, table, versions, ..Self::default() }
    }
}

/// The cluster map; empty with epoch 0 before the first node.
pub(crate) fn map<R: Read + ?Sized>(store: &R) -> Result<ClusterMap> {
    let record: Option<MapRecord> = get(store, Table::Single, key::MAP)?;
    let next_keys: Option<NextKeys> = get(store, Table::Single, key::NEXT_KEYS)?;
    let gossip_key: Option<GossipKey> = get(store, Table::Single, key::GOSSIP_KEY)?;
    Ok(ClusterMap {
        rights: all_rights(store)?,
        next_keys: next_keys.unwrap_or_default().0,
        gossip_key: gossip_key.unwrap_or_default(),
        ..record.map(Into::into).unwrap_or_default()
    })
}

fn all_rights<R: Read + ?Sized>(store: &R) -> Result<BTreeMap<NodeId, Rights>> {
    let mut found = Vec::new();
    scan_prefix(store, Table::Single, key::RIGHTS, &mut |at, value| {
        found.push((key::rights_of(at), decode::<Rights>(Table::Single, value)));
        true
    })?;
    let read = |(node, rights): (Option<NodeId>, Result<Rights>)| {
        Ok((node.ok_or_else(|| damaged("key of the rights of a node"))?, rights?))
    };
    found.into_iter().map(read).collect()
}

/// Encodes the cluster map so that all members can read it.
pub(crate) fn encode_map(map: ClusterMap) -> Vec<u8> {
    let is_readable = map.has(Feature::MemberVersions);
    let record = MapRecord::from(map);
    if is_readable { wire::encode(&record) } else { wire::encode(&record.map) }
}

/// Reads and decodes a record.
pub(crate) fn get<R: Read + ?Sized, T: Versioned>(store: &R, table: Table, at: &[u8]) -> Result<Option<T>> {
    store.get(table, at)?.map(|bytes| decode(table, &bytes)).transpose()
}

pub(crate) fn decode<T: Versioned>(table: Table, bytes: &[u8]) -> Result<T> {
    wire::decode(bytes).map_err(|e| {
        let is_newer = e.kind() == Kind::Version;
        let error = if is_newer { e } else { Error::new(Kind::Corrupt, "damaged record").with_source(e) };
        error.context(format!("read {table:?} table of the state"))
    })
}

pub(crate) fn payer<R: Read + ?Sized, I>(store: &R, inode: &Inode<I>) -> Result<Payer> {
    let owner = Payer { uid: inode.attr.uid, gid: inode.attr.gid };
    if owner.uid != 0 || inode.xattrs.is_empty() {
        return Ok(owner);
    }
    let stored: Option<Vec<u8>> = get(store, Table::Xattr, &key::xattr(inode.attr.ino, Payer::XATTR))?;
    stored.map_or(Ok(owner), |bytes| Payer::parse(&bytes).ok_or_else(|| damaged("invalid payer")))
}

/// The limits of a subject, with the default for users.
pub(crate) fn limit<R: Read + ?Sized>(store: &R, subject: Subject) -> Result<Limit> {
    let stored = |of| get::<R, Limit>(store, Table::Limit, &key::subject(of)).map(Option::unwrap_or_default);
    let own = stored(subject)?;
    Ok(if subject.has_default_limit() { own.or(stored(Subject::DEFAULT_USER)?) } else { own })
}

/// The batch that contains a chunk id, and its last id.
pub(crate) fn batch_of<R: Read + ?Sized>(store: &R, id: ChunkId) -> Result<Option<(u64, ChunkBatch)>> {
    use std::ops::Bound::{Included, Unbounded};
    let mut found = None;
    store.scan(Table::ChunkBatch, Included(&key::chunk(id)), Unbounded, &mut |at, value| {
        found = Some((key::first_number(at), decode::<ChunkBatch>(Table::ChunkBatch, value)));
        false
    })?;
    let Some((last, batch)) = found else { return Ok(None) };
    let batch = batch?;
    let last = last.ok_or_else(|| damaged("key of a chunk batch"))?;
    Ok(batch.is_used(last, id).is_some().then_some((last, batch)))
}

/// The path of a directory from the root, without leading or trailing slash.
pub(crate) fn path<R: Read + ?Sized>(store: &R, dir: InodeId) -> Result<Vec<u8>> {
    let mut names: Vec<Vec<u8>> = Vec::new();
    let mut at = dir;
    let mut seen = BTreeSet::new();
    while at != InodeId::ROOT {
        if !seen.insert(at) {
            return Err(damaged("directory above itself"));
        }
        let inode: Inode =
            get(store, Table::Inode, &key::inode(at))?.ok_or_else(|| damaged("missing directory"))?;
        names.push(name_of(store, at, inode.home)?);
        at = inode.home;
    }
    names.reverse();
    Ok(names.join(&b'/'))
}

/// The name of a directory. Directories from before this table existed require a scan of their siblings.
fn name_of<R: Read + ?Sized>(store: &R, dir: InodeId, parent: InodeId) -> Result<Vec<u8>> {
    if let Some(name) = get(store, Table::DirName, &key::inode(dir))? {
        return Ok(name);
    }
    let wanted = wire::encode(&dir);
    let mut name = None;
    scan_prefix(store, Table::Dentry, &key::inode(parent), &mut |key, value| {
        if value == wanted {
            name = key::dentry_parts(key).map(|(_, name)| name.to_vec());
        }
        name.is_none()
    })?;
    name.ok_or_else(|| damaged("directory without name"))
}

pub(crate) fn damaged(what: &'static str) -> Error {
    Error::new(Kind::Corrupt, what).context("read state")
}

/// Visits the pairs whose keys start with `prefix` until `visit` returns false.
pub(crate) fn scan_prefix<R: Read + ?Sized>(
    store: &R,
    table: Table,
    prefix: &[u8],
    visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
) -> Result<()> {
    use std::ops::Bound::{Included, Unbounded};
    store
        .scan(table, Included(prefix), Unbounded, &mut |at, value| at.starts_with(prefix) && visit(at, value))
        .doing(|| format!("scan {table:?} table of the state"))
}

/// Whether any key of a table starts with `prefix`.
pub(crate) fn has_prefix<R: Read + ?Sized>(store: &R, table: Table, prefix: &[u8]) -> Result<bool> {
    let mut any = false;
    scan_prefix(store, table, prefix, &mut |_, _| {
        any = true;
        false
    })?;
    Ok(any)
}
