//! The state as seen by readers.

use super::index::{self, IndexReader};
use super::key::{self, Item};
use super::lock_rules::LockRecord;
use super::record::{
    self, Body, ChunkRecord, Counters, ExtentRecord, Inode, InodeHead, Maintenance, SessionRecord, Shares,
    TrashRecord, damaged, decode, get,
};
use crate::kv::{Read, Table};
use hfcache_base::limits::TRASH_ENTRIES_MAX;
use hfcache_base::meta::{
    Attr, ChunkRef, Content, DirEntry, DirName, Extent, FileKind, Limit, Payer, Quota, Rate, Session,
    SetAttr, Share, Subject, Timestamp, Token, Totals, TrashId, Trashed, Usage,
};
use hfcache_base::seam::MetaView;
use hfcache_base::seam::index::IndexStatus;
use hfcache_base::{ChunkId, ClusterMap, InodeId, Kind, LightMember, NodeId, Result, Rights, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

/// A [`MetaView`] of a store. `R` must not change while it is used, so it is usually a snapshot.
pub struct StateView<R> {
    store: R,
}

impl<R: Read> StateView<R> {
    pub fn new(store: R) -> Self {
        Self { store }
    }

    /// The cluster map, which is empty with epoch 0 before the first node.
    pub fn map(&self) -> Result<ClusterMap> {
        record::map(&self.store)
    }

    pub fn locks(&self, ino: InodeId) -> Result<LockRecord> {
        Ok(get(&self.store, Table::Lock, &key::inode(ino))?.unwrap_or_default())
    }

    /// The node of a session; [`Kind::NotFound`] if it has ended.
    pub fn node_of(&self, session: SessionId) -> Result<NodeId> {
        let record: Option<SessionRecord> = get(&self.store, Table::Session, &key::session(session))?;
        record.map(|s| s.node).ok_or_else(|| Kind::NotFound.into())
    }

    /// The node of a session; `None` if it is unknown, or has ended and needs nothing any more.
    pub fn owner_of(&self, session: SessionId) -> Result<Option<NodeId>> {
        super::session::owner_of(&self.store, session)
    }

    /// Whether this is a light member whose machine has joined again since.
    pub fn is_replaced(&self, node: NodeId) -> Result<bool> {
        super::light::is_replaced(&self.store, node)
    }

    /// The directory whose session decides about an inode, if it is delegated; `None` for an inode without a
    /// name.
    pub fn home(&self, ino: InodeId) -> Result<Option<InodeId>> {
        Ok(super::delegation::home(&self.inode(ino)?))
    }

    /// The session that a directory is delegated to.
    pub fn session_of(&self, dir: InodeId) -> Result<Option<SessionId>> {
        super::delegation::session_of(&self.store, dir)
    }

    /// Whether there are anonymous inodes, so that `Reap` is worth proposing.
    pub fn has_orphans(&self) -> Result<bool> {
        record::has_prefix(&self.store, Table::Orphan, &[])
    }

    /// Whether the trash has expired entries, or too many.
    pub fn trash_is_due(&self, now: Timestamp) -> Result<bool> {
        let retention: Option<u64> = get(&self.store, Table::Single, key::TRASH)?;
        let due = super::trash::due(retention.unwrap_or_default(), now);
        let entries: Option<u64> = get(&self.store, Table::Single, key::TRASH_ENTRIES)?;
        if entries.unwrap_or_default() > TRASH_ENTRIES_MAX {
            return Ok(true);
        }
        let mut any = false;
        self.store.scan(Table::TrashOrder, Unbounded, Unbounded, &mut |at, _| {
            any = key::trash_id(at).is_none_or(|id| id.at <= due);
            false
        })?;
        Ok(any)
    }

    /// When the build or check of the index began, if one is running.
    pub fn index_pass_since(&self) -> Result<Option<Timestamp>> {
        Ok(index::pass(&self.store)?.map(|pass| pass.since))
    }

    /// Names a row in which a complete index differs from the tree and the trash. Reads all three.
    pub fn index_difference(&self) -> Result<Option<String>> {
        index::difference(&self.store)
    }

    /// Asks the index, if it is complete.
    pub(crate) fn ask_index<T>(&self, ask: impl FnOnce(IndexReader<'_>) -> Result<T>) -> Result<Option<T>> {
        IndexReader::of(&self.store)?.map(ask).transpose()
    }

    /// The time of the newest command.
    pub fn time(&self) -> Result<Timestamp> {
        Ok(self.counters()?.time)
    }

    fn counters(&self) -> Result<Counters> {
        Ok(get(&self.store, Table::Single, key::COUNTERS)?.unwrap_or_default())
    }

    fn quota_if_limited(&self, subject: Subject, used: Usage) -> Result<Option<Quota>> {
        let limit = record::limit(&self.store, subject)?;
        Ok((!limit.is_none()).then_some(Quota { subject, limit, used }))
    }

    fn inode(&self, ino: InodeId) -> Result<InodeHead> {
        match get(&self.store, Table::Inode, &key::inode(ino))? {
            Some(inode) => Ok(inode),
            // Before the first command.
            None if ino == InodeId::ROOT => Ok(super::root()),
            None => Err(Kind::NotFound.into()),
        }
    }

    fn directory(&self, ino: InodeId) -> Result<InodeHead> {
        let inode = self.inode(ino)?;
        if inode.attr.kind == FileKind::Directory { Ok(inode) } else { Err(Kind::NotDirectory.into()) }
    }

    fn all<T>(
        &self,
        table: Table,
        mut read: impl FnMut(&[u8], &[u8]) -> Result<Option<T>>,
    ) -> Result<Vec<T>> {
        let mut found = Vec::new();
        let mut failed = None;
        self.store.scan(table, Unbounded, Unbounded, &mut |at, value| {
            match read(at, value) {
                Ok(item) => found.extend(item),
                Err(e) => failed = Some(e),
            }
            failed.is_none()
        })?;
        failed.map_or(Ok(found), Err)
    }
}

impl<R: Read + Send> MetaView for StateView<R> {
    /// Always `None`, because this is only the state. What other nodes show is known to the view that
    /// [`hfcache_base::seam::Meta`] returns.
    fn settles_at(&self) -> Option<u64> {
        None
    }

    fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr> {
        match get::<_, InodeId>(&self.store, Table::Dentry, &key::dentry(parent, name))? {
            Some(ino) => Ok(self.inode(ino).map_err(|_| damaged("name without inode"))?.attr),
            // Check the parent only if the name does not exist.
            None => self.directory(parent).and_then(|_| Err(Kind::NotFound.into())),
        }
    }

    fn attr(&self, ino: InodeId) -> Result<Attr> {
        Ok(self.inode(ino)?.attr)
    }

    fn has_attr(&self, ino: InodeId, set: &SetAttr) -> Result<bool> {
        super::file::has_attr(&self.store, self.inode(ino)?, set)
    }

    fn parent(&self, dir: InodeId) -> Result<InodeId> {
        Ok(self.directory(dir)?.home)
    }

    fn directory_of(&self, ino: InodeId) -> Result<InodeId> {
        Ok(self.inode(ino)?.home)
    }

    fn readdir(&self, dir: InodeId, after: u64, limit: usize) -> Result<Vec<DirEntry>> {
        let entry = |DirName { name, ino, cookie }| {
            let attr = self.inode(ino).map_err(|_| damaged("name without inode"))?.attr;
            Ok(DirEntry { name, attr, cookie })
        };
        self.dir_names(dir, after, limit)?.into_iter().map(entry).collect()
    }

    fn dir_names(&self, dir: InodeId, after: u64, limit: usize) -> Result<Vec<DirName>> {
        self.directory(dir)?;
        let mut rows: Vec<(u64, Vec<u8>, Result<InodeId>)> = Vec::new();
        let from = key::dentries(dir, after.saturating_add(1));
        let to = key::inode(InodeId(dir.0.saturating_add(1)));
        self.store.scan(Table::Dentry, Included(&from), Excluded(&to), &mut |at, value| {
            let Some((hash, name)) = key::dentry_parts(at) else {
                rows.push((0, Vec::new(), Err(damaged("key of a dentry"))));
                return false;
            };
            // Names with the same hash share a cookie, so they must be on the same page.
            if rows.len() >= limit && rows.last().is_none_or(|(last, ..)| *last != hash) {
                return false;
            }
            rows.push((hash, name.to_vec(), decode(Table::Dentry, value)));
            true
        })?;
        rows.into_iter().map(|(cookie, name, ino)| Ok(DirName { name, ino: ino?, cookie })).collect()
    }

    fn readlink(&self, ino: InodeId) -> Result<Vec<u8>> {
        match self.inode(ino)?.body {
            Body::Symlink { target } => Ok(target),
            _ => Err(Kind::Invalid.into()),
        }
    }

    fn content(&self, ino: InodeId) -> Result<(Attr, Content)> {
        let inode: Option<Inode> = get(&self.store, Table::Inode, &key::inode(ino))?;
        let Inode { attr, body, .. } = inode.ok_or(Kind::NotFound)?;
        let inline = match body {
            Body::File { inline } => inline.into_vec(),
            Body::Directory { .. } => return Err(Kind::IsDirectory.into()),
            Body::Symlink { .. } | Body::Special => return Err(Kind::Invalid.into()),
        };
        let mut found = Vec::new();
        let from = key::extent(ino, 0);
        let to = key::extent(ino, u64::MAX);
        self.store.scan(Table::Extent, Included(&from), Included(&to), &mut |_, value| {
            found.push(decode::<ExtentRecord>(Table::Extent, value));
            true
        })?;
        let mut chunks: BTreeMap<ChunkId, ChunkRef> = BTreeMap::new();
        let mut extents = Vec::with_capacity(found.len());
        for extent in found {
            let ExtentRecord { offset, len, chunk_offset, chunk: id } = extent?;
            let chunk = match chunks.get(&id) {
                Some(chunk) => *chunk,
                None => self.chunk(id)?.ok_or_else(|| damaged("extent without chunk"))?,
            };
            chunks.insert(id, chunk);
            extents.push(Extent { offset, len, chunk_offset, chunk });
        }
        Ok((attr, Content { inline, extents }))
    }

    fn chunks(&self, after: ChunkId, limit: usize) -> Result<Vec<ChunkRef>> {
        let mut found = Vec::new();
        self.store.scan(Table::Chunk, Excluded(&key::chunk(after)), Unbounded, &mut |at, value| {
            if found.len() >= limit {
                return false;
            }
            found.push((key::first_number(at), decode::<ChunkRecord>(Table::Chunk, value)));
            true
        })?;
        found
            .into_iter()
            .map(|(id, chunk)| {
                let id = id.ok_or_else(|| damaged("key of a chunk"))?;
                let chunk = chunk?;
                Ok(chunk.with_id(ChunkId(id)))
            })
            .collect()
    }

    fn chunk(&self, id: ChunkId) -> Result<Option<ChunkRef>> {
        let chunk: Option<ChunkRecord> = get(&self.store, Table::Chunk, &key::chunk(id))?;
        Ok(chunk.map(|chunk| chunk.with_id(id)))
    }

    fn extents(&self, after: (InodeId, u64), limit: usize) -> Result<Vec<(InodeId, u64, ChunkId)>> {
        let mut found = Vec::new();
        let from = key::extent(after.0, after.1);
        self.store.scan(Table::Extent, Excluded(&from), Unbounded, &mut |at, value| {
            if found.len() >= limit {
                return false;
            }
            found.push((key::first_number(at), decode::<ExtentRecord>(Table::Extent, value)));
            true
        })?;
        found
            .into_iter()
            .map(|(ino, extent)| {
                let ino = ino.ok_or_else(|| damaged("key of an extent"))?;
                let extent = extent?;
                Ok((InodeId(ino), extent.end(), extent.chunk))
            })
            .collect()
    }

    fn chunk_session(&self, id: ChunkId) -> Result<Option<SessionId>> {
        let Some((last, batch)) = record::batch_of(&self.store, id)? else { return Ok(None) };
        let session: Option<SessionRecord> = get(&self.store, Table::Session, &key::session(batch.session))?;
        // A chunk that has been part of a file cannot become part of one again.
        let is_alive = session.is_some() || super::journaled(&self.store, batch.session)?.is_some();
        let pending = batch.is_used(last, id) == Some(false) && is_alive;
        Ok(pending.then_some(batch.session))
    }

    fn has_allocated(&self, id: ChunkId) -> Result<bool> {
        let next = self.counters()?.next_chunk;
        Ok((next.saturating_sub(super::SKIPPED_IDS / 2)..next).contains(&id.0))
    }

    fn is_writer(&self, node: NodeId, id: ChunkId) -> Result<Option<bool>> {
        let Some((_, batch)) = record::batch_of(&self.store, id)? else { return Ok(None) };
        Ok(self.owner_of(batch.session)?.map(|owner| owner == node))
    }

    fn is_spent(&self, id: ChunkId) -> Result<bool> {
        // A batch is forgotten once all of its ids are used.
        Ok(record::batch_of(&self.store, id)?
            .is_none_or(|(last, batch)| batch.is_used(last, id) != Some(false)))
    }

    fn kept_for(&self, session: SessionId) -> Result<BTreeSet<InodeId>> {
        let mut kept = BTreeSet::new();
        record::scan_prefix(&self.store, Table::SessionItem, &key::session(session), &mut |at, _| {
            kept.extend(
                key::item_parts(at).filter(|(_, what)| matches!(what, Item::Hold)).map(|(ino, _)| ino),
            );
            true
        })?;
        Ok(kept)
    }

    fn totals(&self) -> Result<Totals> {
        Ok(self.counters()?.totals)
    }

    fn sessions(&self) -> Result<Vec<Session>> {
        self.all(Table::Session, |at, value| {
            let id = key::first_number(at).ok_or_else(|| damaged("key of a session"))?;
            let s: SessionRecord = decode(Table::Session, value)?;
            Ok(Some(Session { id: SessionId(id), node: s.node, nonce: s.nonce, opened: s.opened }))
        })
    }

    fn light_member(&self, id: NodeId) -> Result<Option<LightMember>> {
        super::light::member(&self.store, id)
    }

    fn light_member_with_key(&self, key: &[u8; 32]) -> Result<Option<LightMember>> {
        super::light::with_key(&self.store, key)
    }

    fn light_members(&self) -> Result<Vec<LightMember>> {
        self.all(Table::Light, |_, value| decode(Table::Light, value).map(Some))
    }

    fn maintenance(&self) -> Result<BTreeMap<NodeId, Timestamp>> {
        let planned: Option<Maintenance> = get(&self.store, Table::Single, key::MAINTENANCE)?;
        Ok(planned.unwrap_or_default().0)
    }

    fn token_rights(&self, id: &str) -> Result<Rights> {
        Ok(get(&self.store, Table::Single, &key::token_rights(id))?.unwrap_or_default())
    }

    fn tokens(&self) -> Result<Vec<Token>> {
        self.all(Table::Token, |_, value| decode(Table::Token, value).map(Some))
    }

    fn usage(&self, of: Subject) -> Result<Usage> {
        let Subject::Tree(ino) = of else {
            return Ok(get(&self.store, Table::Account, &key::subject(of))?.unwrap_or_default());
        };
        let inode = self.inode(ino)?;
        Ok(match inode.body {
            Body::Directory { tree } => tree,
            _ => Usage { bytes: inode.attr.allocated, inodes: 1 },
        })
    }

    fn quotas(&self) -> Result<Vec<Quota>> {
        let limits = self.all(Table::Limit, |at, value| {
            let subject = key::subject_of(at).ok_or_else(|| damaged("key of a limit"))?;
            Ok(Some((subject, decode::<Limit>(Table::Limit, value)?)))
        })?;
        limits
            .into_iter()
            .map(|(subject, limit)| Ok(Quota { subject, limit, used: self.usage(subject)? }))
            .collect()
    }

    fn quotas_on(&self, ino: InodeId) -> Result<Vec<Quota>> {
        let mut any = false;
        self.store.scan(Table::Limit, Unbounded, Unbounded, &mut |_, _| {
            any = true;
            false
        })?;
        if !any {
            return Ok(Vec::new());
        }
        let inode = self.inode(ino)?;
        let owners = record::payer(&self.store, &inode)?.subjects();
        let mut quotas = Vec::new();
        // Anonymous inodes are in no directory.
        let mut up = (inode.attr.nlink > 0).then_some(inode);
        let mut seen = BTreeSet::new();
        while let Some(inode) = up {
            if !seen.insert(inode.attr.ino) {
                return Err(damaged("directory above itself"));
            }
            if let Body::Directory { tree } = inode.body {
                quotas.extend(self.quota_if_limited(Subject::Tree(inode.attr.ino), tree)?);
            }
            up = if inode.attr.ino == InodeId::ROOT { None } else { Some(self.inode(inode.home)?) };
        }
        for owner in owners {
            quotas.extend(self.quota_if_limited(owner, self.usage(owner)?)?);
        }
        Ok(quotas)
    }

    fn rates(&self) -> Result<Vec<(Subject, Rate)>> {
        self.all(Table::Rate, |at, value| {
            let subject = key::subject_of(at).ok_or_else(|| damaged("key of a rate"))?;
            Ok(Some((subject, decode(Table::Rate, value)?)))
        })
    }

    fn path(&self, dir: InodeId) -> Result<Vec<u8>> {
        if self.directory(dir)?.attr.nlink == 0 {
            return Err(Kind::NotFound.into());
        }
        record::path(&self.store, dir)
    }

    fn xattr(&self, ino: InodeId, name: &[u8]) -> Result<Option<Vec<u8>>> {
        if self.inode(ino)?.xattrs.is_empty() {
            return Ok(None);
        }
        get(&self.store, Table::Xattr, &key::xattr(ino, name))
    }

    fn xattrs(&self, ino: InodeId) -> Result<Vec<Vec<u8>>> {
        let mut names = Vec::new();
        if !self.inode(ino)?.xattrs.is_empty() {
            record::scan_prefix(&self.store, Table::Xattr, &key::inode(ino), &mut |at, _| {
                names.extend(at.get(8..).filter(|name| *name != Payer::XATTR).map(<[u8]>::to_vec));
                true
            })?;
        }
        Ok(names)
    }

    fn shares(&self) -> Result<Vec<(InodeId, Share)>> {
        let shares: Shares = get(&self.store, Table::Single, key::SHARES)?.unwrap_or_default();
        Ok(shares.0.into_iter().collect())
    }

    fn trash(&self, after: Option<TrashId>, limit: usize) -> Result<Vec<Trashed>> {
        let from = after.map(key::trash_order);
        let from = from.as_ref().map_or(Unbounded, |at| Excluded(at.as_slice()));
        let mut found = Vec::new();
        self.store.scan(Table::TrashOrder, from, Unbounded, &mut |at, _| {
            if found.len() >= limit {
                return false;
            }
            found.push(key::trash_id(at));
            true
        })?;
        found
            .into_iter()
            .map(|id| {
                let id = id.ok_or_else(|| damaged("key of the trash"))?;
                let row: Option<TrashRecord> = get(&self.store, Table::Trash, &key::inode(id.ino))?;
                let path = row.ok_or_else(|| damaged("inconsistent trash"))?.path;
                let inode = self.inode(id.ino).map_err(|_| damaged("trash entry without inode"))?;
                Ok(Trashed { id, path, payer: record::payer(&self.store, &inode)?, attr: inode.attr })
            })
            .collect()
    }

    fn trash_entries(&self) -> Result<u64> {
        Ok(get(&self.store, Table::Single, key::TRASH_ENTRIES)?.unwrap_or_default())
    }

    fn trash_retention(&self) -> Result<u64> {
        Ok(get(&self.store, Table::Single, key::TRASH)?.unwrap_or_default())
    }

    fn indexed_names(
        &self,
        dir: InodeId,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Option<Vec<Vec<u8>>>> {
        self.ask_index(|index| self.directory(dir).and_then(|_| index.names(dir, prefix, after, limit)))
    }

    fn dirs_with_file(&self, hash: &str, after: InodeId, limit: usize) -> Result<Option<Vec<InodeId>>> {
        self.ask_index(|index| index.dirs_with_file(hash, after, limit))
    }

    fn dirs_with_link(&self, hash: &str, limit: usize) -> Result<Option<Vec<InodeId>>> {
        self.ask_index(|index| index.dirs_with_link(hash, limit))
    }

    fn links_named(&self, dir: InodeId, target: &[u8]) -> Result<Option<Vec<Vec<u8>>>> {
        self.ask_index(|index| index.links_named(dir, target))
    }

    fn hash_names(&self, file: InodeId) -> Result<Option<Vec<String>>> {
        self.ask_index(|index| index.hash_names(file))
    }

    fn trash_usage(&self) -> Result<Option<BTreeMap<u32, Usage>>> {
        self.ask_index(|index| index.trash_usage())
    }

    fn indexed_trash(
        &self,
        path: &[u8],
        after: Option<(&[u8], InodeId)>,
        limit: usize,
    ) -> Result<Option<Vec<Trashed>>> {
        self.ask_index(|index| index.trash(path, after, limit))
    }

    fn index_status(&self) -> Result<Option<IndexStatus>> {
        self.ask_index(|index| index.status())
    }
}
