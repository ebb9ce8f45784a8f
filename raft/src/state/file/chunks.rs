//! The chunks that files reference: their ids, reference counts and schemes.

use super::Delta;
use crate::kv::{Table, Write as _};
use crate::state::executor::{Executor, Step};
use crate::state::key;
use crate::state::record::{ChunkBatch, ChunkRecord, Counters, ExtentRecord, batch_of, damaged, map};
use crate::state::transaction::Transaction;
use hfcache_base::limits::{CHUNK_ID_BATCH, PARTITION_WIDTH_MAX, RECODE_EXTENTS_MAX};
use hfcache_base::meta::{Change, ChunkRef, Extent, Piece, Reply};
use hfcache_base::{ChunkId, Feature, InodeId, Kind, Result, Scheme, SessionId};
use std::collections::BTreeMap;

/// Allocates the ids of chunks, and counts the references to them.
pub(crate) struct ChunkRecords<'t, 'a> {
    /// Whether the command is a decision of a session.
    is_decision: bool,
    txn: &'t mut Transaction<'a>,
    counters: &'t mut Counters,
    changes: &'t mut Vec<Change>,
    session: SessionId,
}

impl ChunkRecords<'_, '_> {
    /// Returns the chunks that these pieces add to the namespace. Each id must have been allocated to this
    /// session and never have been part of a file, because freed chunks are being deleted.
    pub(super) fn check_chunks(&self, pieces: &[Piece]) -> Step<BTreeMap<ChunkId, ChunkRef>> {
        let mut lens = BTreeMap::new();
        let mut fresh = BTreeMap::new();
        for piece in pieces {
            let Piece::Chunk(Extent { chunk, .. }) = piece else { continue };
            if let Some(len) = lens.insert(chunk.id, chunk.len) {
                if len != chunk.len {
                    return Err(Kind::Invalid.into());
                }
                continue;
            }
            if let Some(known) = self.txn.load::<ChunkRecord>(Table::Chunk, &key::chunk(chunk.id))? {
                if known.len != chunk.len {
                    return Err(Kind::Invalid.into());
                }
                continue;
            }
            if chunk.compressed.is_some_and(|stored| stored >= chunk.len) {
                return Err(Kind::Invalid.into());
            }
            if chunk.id.0 == 0 || chunk.id.0 >= self.counters.next_chunk {
                return Err(Kind::Invalid.into());
            }
            match batch_of(&*self.txn, chunk.id)? {
                // The last decisions of an earlier session of a node are stored by its next one.
                Some((last, batch))
                    if (batch.session == self.session || self.is_decision)
                        && batch.is_used(last, chunk.id) == Some(false) => {}
                _ => return Err(Kind::Stale.into()),
            }
            fresh.insert(chunk.id, *chunk);
        }
        Ok(fresh)
    }

    /// Updates the reference counts, once per chunk and command.
    pub(super) fn count_refs(&mut self, delta: Delta) -> Result<()> {
        for (id, by) in delta.refs {
            let at = key::chunk(id);
            let old = self.txn.load::<ChunkRecord>(Table::Chunk, &at)?;
            let mut record = match (old, delta.fresh.get(&id)) {
                (Some(record), _) => record,
                (None, Some(new)) => {
                    self.adopt(new)?;
                    ChunkRecord { len: new.len, compressed: new.compressed, scheme: new.scheme, refs: 0 }
                }
                (None, None) => return Err(damaged("extent without chunk")),
            };
            record.refs = record.refs.saturating_add_signed(by);
            if record.refs == 0 {
                self.txn.delete(Table::Chunk, &at)?;
                self.counters.totals.chunks -= 1;
                self.counters.totals.bytes -= u64::from(record.len);
                self.counters.totals.saved -= u64::from(record.with_id(id).saved());
                self.changes.push(Change::ChunkFreed(id));
            } else if by != 0 {
                self.txn.save(Table::Chunk, &at, &record)?;
            }
        }
        Ok(())
    }

    /// A chunk becomes part of a file, which can only happen once.
    fn adopt(&mut self, chunk: &ChunkRef) -> Result<()> {
        self.spend(chunk.id)?;
        self.counters.totals.chunks += 1;
        self.counters.totals.bytes += u64::from(chunk.len);
        self.counters.totals.saved += u64::from(chunk.saved());
        self.changes.push(Change::ChunkAdded(*chunk));
        Ok(())
    }

    /// Marks an allocated id as used.
    pub(super) fn spend(&mut self, id: ChunkId) -> Result<()> {
        if let Some((last, mut batch)) = batch_of(&*self.txn, id)? {
            batch.mark(last, id);
            let at = key::chunk(ChunkId(last));
            if batch.is_spent() {
                self.txn.delete(Table::ChunkBatch, &at)?;
            } else {
                self.txn.save(Table::ChunkBatch, &at, &batch)?;
            }
        }
        Ok(())
    }

    pub fn allocate_chunks(&mut self, count: u32) -> Step {
        if count == 0 || count > CHUNK_ID_BATCH {
            return Err(Kind::Invalid.into());
        }
        let first = ChunkId(self.counters.next_chunk);
        self.counters.next_chunk += u64::from(count);
        let last = ChunkId(self.counters.next_chunk - 1);
        let batch = ChunkBatch::new(self.session, count);
        self.txn.save(Table::ChunkBatch, &key::chunk(last), &batch)?;
        Ok(Reply::Chunks { first, count })
    }

    pub fn raise_parity(&mut self, chunks: &[ChunkId], parity: u8) -> Step {
        if usize::from(parity) >= PARTITION_WIDTH_MAX {
            return Err(Kind::Invalid.into());
        }
        // Earlier versions only add copies.
        let is_coded = map(&*self.txn)?.has(Feature::CodedParity);
        let mut raised = 0;
        for id in chunks {
            let at = key::chunk(*id);
            let Some(mut record) = self.txn.load::<ChunkRecord>(Table::Chunk, &at)? else { continue };
            let Scheme { data, parity: old } = record.scheme;
            let fits = usize::from(data) + usize::from(parity) <= PARTITION_WIDTH_MAX;
            if old >= parity || !fits || (data > 1 && !is_coded) {
                continue;
            }
            record.scheme.parity = parity;
            self.txn.save(Table::Chunk, &at, &record)?;
            self.changes.push(Change::ChunkAdded(record.with_id(*id)));
            raised += 1;
        }
        Ok(Reply::Count(raised))
    }
}

impl<'a> Executor<'a> {
    pub fn chunks(&mut self) -> ChunkRecords<'_, 'a> {
        ChunkRecords {
            is_decision: self.given.is_some(),
            txn: self.txn,
            counters: &mut self.counters,
            changes: &mut self.changes,
            session: self.session,
        }
    }

    pub fn recode(&mut self, from: ChunkId, to: &ChunkRef, extents: &[(InodeId, u64)]) -> Step {
        let are_in_order = extents.windows(2).all(|pair| pair[0] < pair[1]);
        let whole = Extent { offset: 0, len: to.len, chunk_offset: 0, chunk: *to };
        let fresh = self.chunks().check_chunks(&[Piece::Chunk(whole)])?;
        if !are_in_order || extents.len() > RECODE_EXTENTS_MAX || fresh.is_empty() {
            return Err(Kind::Invalid.into());
        }
        let old: Option<ChunkRecord> = self.txn.load(Table::Chunk, &key::chunk(from))?;
        if !old.is_some_and(|old| old.len == to.len && old.refs == extents.len() as u64) {
            return Err(Kind::Changed.into());
        }
        let mut moved = Vec::with_capacity(extents.len());
        for (ino, end) in extents {
            let extent: Option<ExtentRecord> = self.txn.load(Table::Extent, &key::extent(*ino, *end))?;
            let extent = extent.filter(|extent| extent.chunk == from).ok_or(Kind::Changed)?;
            moved.push((*ino, ExtentRecord { chunk: to.id, ..extent }));
        }
        let mut delta = Delta { fresh, ..Delta::default() };
        for (ino, extent) in &moved {
            self.txn.save(Table::Extent, &key::extent(*ino, extent.end()), extent)?;
            delta.count(from, -1);
            delta.count(to.id, 1);
        }
        self.chunks().count_refs(delta)?;
        moved.dedup_by_key(|(ino, _)| *ino);
        for (ino, _) in moved {
            // Whoever has the file open must learn where its bytes are now. Nothing else about it has
            // changed.
            let mut inode = self.txn.known_inode(ino)?;
            inode.attr.data_version = self.next_version(inode.attr.data_version);
            self.put_inode(&inode)?;
            self.changed(Change::Inode { ino, data: true });
        }
        Ok(Reply::Done)
    }
}
