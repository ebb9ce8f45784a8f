//! Divides the state, and what a transaction changes, into the parts that light members cache. Pure.

use super::calls::{LAST_HASH, StatePart, StateRow, Want};
use crate::kv::overlay::Rows;
use crate::kv::{Read, Table};
use crate::state::key;
use crate::state::record::{self, Body, ExtentRecord, InodeHead};
use hfcache_base::meta::{Applied, Change};
use hfcache_base::planted::{Bug, planted};
use hfcache_base::{ChunkId, InodeId, Result, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included};

/// Most entries in one part, unless their hashes are nearly the same.
const ENTRIES_MAX: usize = 256;
/// Bytes of inodes to send along with the entries that name them.
const AHEAD_BYTES: usize = 256 << 10;
/// Most entries for a lookup, and bytes of the other inodes that come with them.
const SMALL_PART: (usize, usize) = (8, 2 << 10);
/// A directory within these limits comes whole, like the files of most models.
const SMALL_DIRECTORY: (usize, usize) = (16, 32 << 10);
/// The narrowest range of hashes.
const MASK_MIN: u64 = u8::MAX as u64;
/// The size of a reply after which further requests have to wait for the next call.
const REPLY_BYTES: usize = 4 << 20;

/// The tables whose keys start with the inode that their rows belong to.
pub(crate) const OF_INODE: [Table; 7] =
    [Table::Inode, Table::Extent, Table::Lock, Table::Xattr, Table::Names, Table::DirName, Table::Delegation];

pub(crate) fn inode_of(table: Table, key: &[u8]) -> Option<InodeId> {
    let is_of_inode = table == Table::Dentry || OF_INODE.contains(&table);
    key::first_number(key).filter(|_| is_of_inode).map(InodeId)
}

/// Reads what a member wants. Adds the inodes above and below it that the member does not have.
pub(super) fn read(
    state: &dyn Read,
    wants: &[Want],
    has: &dyn Fn(InodeId) -> bool,
) -> Result<Vec<StatePart>> {
    let mut reading = Reading { state, has, parts: Vec::new(), inodes: BTreeSet::new(), bytes: 0 };
    for want in wants {
        if reading.bytes >= REPLY_BYTES {
            break;
        }
        match *want {
            Want::Inode(ino) => reading.with_ancestors(ino)?,
            Want::Entries(dir, hash) | Want::Entry(dir, hash) if reading.covers(dir, hash.min(LAST_HASH)) => {
            }
            Want::Entries(dir, hash) => reading.entries(dir, hash.min(LAST_HASH))?,
            Want::Entry(dir, hash) => reading.entry(dir, hash.min(LAST_HASH))?,
        }
    }
    Ok(reading.parts)
}

struct Reading<'a> {
    state: &'a dyn Read,
    has: &'a dyn Fn(InodeId) -> bool,
    parts: Vec<StatePart>,
    inodes: BTreeSet<InodeId>,
    bytes: usize,
}

impl Reading<'_> {
    fn add(&mut self, ino: InodeId, entries: Option<(u64, u64)>, rows: Vec<StateRow>) {
        self.bytes += size_of::<StatePart>() + rows.iter().map(StateRow::bytes).sum::<usize>();
        self.parts.push(StatePart { ino, entries, rows, settles_at: 0 });
    }

    /// Returns the directory that it is in, unless it is in the reply already.
    fn inode(&mut self, ino: InodeId) -> Result<Option<InodeId>> {
        if !self.inodes.insert(ino) {
            return Ok(None);
        }
        let mut rows = Vec::new();
        for table in OF_INODE {
            record::scan_prefix(self.state, table, &key::inode(ino), &mut |key, value| {
                rows.push(StateRow::new(table, key, Some(value)));
                true
            })?;
        }
        let extents =
            rows.iter().filter(|row| row.table == Table::Extent).filter_map(|row| row.value.as_deref());
        let chunks: BTreeSet<ChunkId> = extents.map(|extent| chunk_of(extent)).collect::<Result<_>>()?;
        for chunk in chunks {
            rows.push(chunk_row(self.state, chunk)?);
        }
        let head = rows.first().filter(|row| row.table == Table::Inode).and_then(|row| row.value.as_deref());
        let head: Option<InodeHead> = head.map(|head| record::decode(Table::Inode, head)).transpose()?;
        self.add(ino, None, rows);
        Ok(head.map(|head| head.home))
    }

    fn with_ancestors(&mut self, mut ino: InodeId) -> Result<()> {
        while let Some(above) = self.inode(ino)?.filter(|above| !(self.has)(*above)) {
            ino = above;
        }
        Ok(())
    }

    /// Whether the reply has the entries around this hash.
    fn covers(&self, dir: InodeId, hash: u64) -> bool {
        let covers = |(first, last): (u64, u64)| (first..=last).contains(&hash);
        self.parts.iter().any(|part| part.ino == dir && part.entries.is_some_and(covers))
    }

    /// The entries whose hashes differ from this one only in `mask`, unless there are more than `most`.
    fn around(&self, dir: InodeId, hash: u64, mask: u64, most: usize) -> Result<Option<Vec<StateRow>>> {
        let most = if mask > MASK_MIN { most } else { usize::MAX };
        let from = key::dentries(dir, hash & !mask);
        let to = key::dentries(dir, (hash | mask) + 1);
        let mut rows = Vec::new();
        self.state.scan(Table::Dentry, Included(&from), Excluded(&to), &mut |key, value| {
            rows.push(StateRow::new(Table::Dentry, key, Some(value)));
            rows.len() <= most
        })?;
        Ok((rows.len() <= most).then_some(rows))
    }

    /// Adds the inodes of entries until they have so many bytes. Returns whether all have fewer.
    fn inodes_of<'r>(&mut self, rows: impl Iterator<Item = &'r StateRow>, bytes: usize) -> Result<bool> {
        let end = self.bytes.saturating_add(bytes);
        for value in rows.filter_map(|row| row.value.as_deref()) {
            let ino = record::decode(Table::Dentry, value)?;
            if self.bytes < end && !(self.has)(ino) {
                self.inode(ino)?;
            }
        }
        Ok(self.bytes < end)
    }

    fn entries(&mut self, dir: InodeId, hash: u64) -> Result<()> {
        self.with_ancestors(dir)?;
        // Halves the range around the hash until its entries fit.
        let mut mask = LAST_HASH;
        let rows = loop {
            match self.around(dir, hash, mask, ENTRIES_MAX)? {
                Some(rows) => break rows,
                None => mask >>= 1,
            }
        };
        // The wanted one first.
        let start = rows.partition_point(|row| key::dentry_parts(&row.key).is_some_and(|(at, _)| at < hash));
        self.inodes_of(rows[start..].iter().chain(&rows[..start]), AHEAD_BYTES)?;
        self.add(dir, Some((hash & !mask, hash | mask)), rows);
        Ok(())
    }

    /// Halves the range until the inodes fit, too. If some were left out, each would cost a round trip, and the
    /// member would not notice that it needs larger parts.
    fn entry(&mut self, dir: InodeId, hash: u64) -> Result<()> {
        self.with_ancestors(dir)?;
        let is_wanted = |row: &&StateRow| key::dentry_parts(&row.key).is_some_and(|(at, _)| at == hash);
        let mut mask = LAST_HASH;
        loop {
            let (most, bytes) = if mask == LAST_HASH { SMALL_DIRECTORY } else { SMALL_PART };
            if let Some(rows) = self.around(dir, hash, mask, most)? {
                self.inodes_of(rows.iter().filter(is_wanted), usize::MAX)?;
                let before = (self.parts.len(), self.bytes);
                if self.inodes_of(rows.iter(), bytes)? || mask <= MASK_MIN {
                    self.add(dir, Some((hash & !mask, hash | mask)), rows);
                    return Ok(());
                }
                for part in self.parts.drain(before.0..) {
                    self.inodes.remove(&part.ino);
                }
                self.bytes = before.1;
            }
            mask >>= 1;
        }
    }
}

fn chunk_of(extent: &[u8]) -> Result<ChunkId> {
    Ok(record::decode::<ExtentRecord>(Table::Extent, extent)?.chunk)
}

fn chunk_row(state: &dyn Read, chunk: ChunkId) -> Result<StateRow> {
    let at = key::chunk(chunk);
    Ok(StateRow::new(Table::Chunk, &at, state.get(Table::Chunk, &at)?.as_deref()))
}

/// The inodes that a transaction changes. The usage of a directory does not count: it changes with each file
/// below it, and members ask for it each time.
pub(super) fn changed_inodes(
    before: &dyn Read,
    rows: &Rows,
    applied: &[Applied],
) -> Result<BTreeSet<InodeId>> {
    let mut inodes: BTreeSet<InodeId> =
        applied.iter().flat_map(|one| &one.changes).filter_map(Change::inode).collect();
    for (table, key, value) in rows.iter() {
        let Some(ino) = inode_of(table, key).filter(|ino| !inodes.contains(ino)) else { continue };
        if table == Table::Inode
            && let Some(value) = value
            && let Some(old) = record::get::<_, InodeHead>(before, table, key)?
            && let new @ InodeHead { body: Body::Directory { .. }, .. } = record::decode(table, value)?
            && (new.attr, new.home, new.xattrs) == (old.attr, old.home, old.xattrs)
        {
            continue;
        }
        inodes.insert(ino);
    }
    if planted(Bug::SkippedDirectory) {
        let listed = rows.iter().filter(|(table, ..)| *table == Table::Dentry);
        let dirs: BTreeSet<InodeId> = listed.filter_map(|(table, key, _)| inode_of(table, key)).collect();
        dirs.iter().skip(1).for_each(|dir| _ = inodes.remove(dir));
    }
    Ok(inodes)
}

/// What a transaction has changed.
pub(super) struct Written {
    pub index: u64,
    pub rows: BTreeMap<InodeId, Vec<StateRow>>,
    pub applied: Vec<Applied>,
    /// Inodes that have lost an entry or a permission. Members read published content without a lease.
    pub revoked: BTreeSet<InodeId>,
    pub created: BTreeSet<InodeId>,
    pub bytes: usize,
}

impl Written {
    /// The inodes that decisions of this session have created.
    pub fn created_by(&self, session: SessionId) -> impl Iterator<Item = InodeId> {
        self.created.range(InodeId::of_session(session, 0)..=InodeId::of_session(session, u32::MAX)).copied()
    }

    pub fn new(
        (before, after): (&dyn Read, &dyn Read),
        index: u64,
        (written, applied): (&Rows, &[Applied]),
        inodes: &BTreeSet<InodeId>,
    ) -> Result<Self> {
        let mut rows: BTreeMap<InodeId, Vec<StateRow>> = BTreeMap::new();
        let mut created = BTreeSet::new();
        let mut revoked = BTreeSet::new();
        for (table, key, value) in written.iter() {
            let Some(ino) = inode_of(table, key).filter(|ino| inodes.contains(ino)) else { continue };
            let of_inode = rows.entry(ino).or_default();
            of_inode.push(StateRow::new(table, key, value.map(AsRef::as_ref)));
            let mode = |state: &dyn Read| {
                record::get::<_, InodeHead>(state, table, key)
                    .map(|head| head.map_or(0, |head| head.attr.mode))
            };
            let is_revoked = match table {
                Table::Dentry => value.is_none(),
                Table::Inode => mode(before)? & !mode(after)? != 0,
                _ => false,
            };
            revoked.extend(is_revoked.then_some(ino));
            if table == Table::Inode && before.get(table, key)?.is_none() {
                created.insert(ino);
            }
            if table == Table::Extent {
                for extent in before.get(table, key)?.iter().chain(value) {
                    of_inode.push(chunk_row(after, chunk_of(extent)?)?);
                }
            }
        }
        let changes = applied.iter().map(|one| one.changes.len()).sum::<usize>() * size_of::<Change>();
        let bytes =
            changes + rows.values().flatten().map(|row| size_of::<StateRow>() + row.bytes()).sum::<usize>();
        Ok(Self { index, rows, applied: applied.to_vec(), revoked, created, bytes })
    }
}
