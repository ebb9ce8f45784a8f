//! The bookkeeping of clients: small files in the memory of this node, which need neither space nor a
//! majority. They are found by owner and path, so they stay in place when their directory is published.

use super::nodes::{Backing, Node, Path, first_number, path_with_lock, split_lock};
use super::rules;
use crate::request::{Call, Opened, Reply};
use bytes::Bytes;
use hfcache_base::handover::Topic;
use hfcache_base::meta::{Attr, FileKind, Lock, LockKind, SetAttr, SetTime, Timestamp};
use hfcache_base::seam::Clock;
use hfcache_base::{HandoverLog, InodeId, Kind, Result, versioned};
use hfcache_files::{Caller, Data, Entry, Row};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Most bytes of a file. Downloads may be larger, but then only their size is kept.
const FILE_MAX: u64 = 64 << 10;
/// Most memory for one user, and for all.
const USER_MAX: usize = 2 << 20;
const TOTAL_MAX: usize = 128 << 20;
/// About what an item takes without its path and content.
const ITEM_COST: usize = 512;
/// How long what is not open stays after its last use: an hour, in nanoseconds.
const UNUSED_MAX: i64 = 3_600_000_000_000;
const SWEEP_INTERVAL: i64 = UNUSED_MAX / 60;
const FIRST: u64 = InodeId::FIRST_UNSTORED.0 + (1 << 56);

pub(super) const fn has_number(id: InodeId) -> bool {
    id.0 >= FIRST
}

/// Owner, directory and name. The directory includes the lock file of the view.
type Key = (u32, Path, Vec<u8>);

fn key(dir: &Node, name: &[u8]) -> Key {
    (dir.owner, path_with_lock(dir.lock, &dir.path), name.to_vec())
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Naming {
    Listed,
    /// Lookups find the name, but listings leave it out.
    Unlisted,
    Removed,
}

#[derive(Clone, Serialize, Deserialize)]
struct Item {
    id: InodeId,
    key: Key,
    naming: Naming,
    kind: FileKind,
    mode: u32,
    gid: u32,
    /// Empty if the bytes were dropped.
    data: Vec<u8>,
    size: u64,
    mtime: Timestamp,
    used: Timestamp,
    handles: BTreeSet<u64>,
    /// The locks, with their handles. Each is for the whole file.
    locks: Vec<(u64, Lock)>,
}

versioned!(10: Item);

impl Item {
    fn path(&self) -> Path {
        self.key.1.iter().chain([&self.key.2]).cloned().collect()
    }

    fn cost(&self) -> usize {
        // The path is also in the index.
        let names = self.key.1.iter().chain([&self.key.2]).map(|name| 2 * (name.len() + size_of_val(name)));
        ITEM_COST + self.data.len() + names.sum::<usize>()
    }

    fn is_dropped(&self) -> bool {
        self.size > self.data.len() as u64
    }

    fn entry(&self) -> Entry {
        let attr = Attr {
            ino: self.id,
            kind: self.kind,
            mode: self.mode,
            nlink: u32::from(self.naming != Naming::Removed),
            uid: self.key.0,
            gid: self.gid,
            rdev: 0,
            size: self.size,
            // Else programs would copy a dropped file as one hole, without reading it.
            allocated: self.size,
            atime: self.used,
            mtime: self.mtime,
            ctime: self.mtime,
            data_version: 0,
        };
        Entry { attr, attr_ttl: Duration::ZERO, name_ttl: Duration::ZERO }
    }

    fn resize(&mut self, size: u64) -> Result<(), Kind> {
        if size == 0 || size <= FILE_MAX && !self.is_dropped() {
            self.data.resize(size as usize, 0);
            self.data.shrink_to_fit();
        } else if !rules::is_download(&split_lock(&self.path()).1) {
            return Err(Kind::Quota);
        } else {
            self.data = Vec::new();
        }
        self.size = size;
        self.mtime = self.used;
        Ok(())
    }

    fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), Kind> {
        let end = offset.checked_add(data.len() as u64).ok_or(Kind::TooLarge)?;
        self.resize(self.size.max(end))?;
        if !self.is_dropped() {
            self.data[offset as usize..end as usize].copy_from_slice(data);
        }
        Ok(())
    }

    fn set(&mut self, set: &SetAttr) -> Result<(), Kind> {
        if let Some(size) = set.size {
            self.resize(size)?;
        }
        self.mode = set.mode.map_or(self.mode, |mode| mode & 0o777);
        self.gid = set.gid.unwrap_or(self.gid);
        self.mtime = match set.mtime {
            Some(SetTime::To(time)) => time,
            Some(SetTime::Now) => self.used,
            None => self.mtime,
        };
        Ok(())
    }

    fn open(&mut self, caller: Caller) -> Opened {
        // The kernel uses no number twice, unless it repeats the request.
        self.handles.insert(caller.request);
        Opened { handle: caller.request, direct_io: true, ..Opened::default() }
    }

    fn conflict(&self, wanted: &Lock) -> Option<Lock> {
        self.locks.iter().map(|(_, held)| *held).find(|held| {
            held.kind == wanted.kind && held.owner != wanted.owner && (held.exclusive || wanted.exclusive)
        })
    }

    fn unlock(&mut self, kind: LockKind, owner: u64) {
        self.locks.retain(|(_, held)| held.kind != kind || held.owner != owner);
    }

    /// Answers a call that only reads the item; `None` for calls that change it.
    fn read(&self, call: &Call) -> Result<Option<Reply>, Kind> {
        Ok(Some(match call {
            Call::Getattr => Reply::Attr(self.entry()),
            Call::Readlink => Reply::Value(self.data.clone()),
            // The crate `hf-hub` then starts an interrupted download again. After a failed read, it gives up.
            Call::Open { flags }
                if self.is_dropped() && *flags as i32 & libc::O_ACCMODE == libc::O_RDONLY =>
            {
                return Err(Kind::NoData);
            }
            Call::Read { .. } if self.is_dropped() => return Err(Kind::NoData),
            Call::Read { offset, size, .. } => {
                let rest = &self.data[self.size.min(*offset) as usize..];
                Reply::Data(Data(vec![Bytes::copy_from_slice(&rest[..rest.len().min(*size as usize)])]))
            }
            Call::Seek { offset, .. } if *offset >= self.size => return Err(Kind::NoDevice),
            Call::Seek { offset, data, .. } => Reply::Offset(if *data { *offset } else { self.size }),
            Call::Opendir { .. } => Reply::Opened(Opened::default()),
            Call::Getxattr { .. } => return Err(Kind::NoData),
            Call::Listxattr { .. } => Reply::Names(Vec::new()),
            Call::TestLock { lock } => Reply::Lock(self.conflict(lock)),
            Call::Lock { lock, .. } if self.conflict(lock).is_some() => return Err(Kind::WouldBlock),
            Call::Access { .. } | Call::Fsync { .. } | Call::Fsyncdir | Call::Releasedir => Reply::Done,
            _ => return Ok(None),
        }))
    }

    fn change(&mut self, caller: Caller, call: &Call) -> Result<Reply, Kind> {
        match call {
            Call::Open { .. } if caller.uid != self.key.0 => return Err(Kind::AccessDenied),
            Call::Open { flags } => {
                if *flags as i32 & libc::O_TRUNC != 0 {
                    self.resize(0)?;
                }
                return Ok(Reply::Opened(self.open(caller)));
            }
            Call::Setattr { set, .. } => return self.set(set).map(|()| Reply::Attr(self.entry())),
            Call::Write { offset, data, flags, .. } => {
                self.write(if flags.append { self.size } else { *offset }, data)?;
                return Ok(Reply::Written(data.len() as u32));
            }
            Call::Lock { handle, lock, .. } => {
                self.unlock(lock.kind, lock.owner);
                self.locks.push((*handle, *lock));
            }
            Call::Unlock { lock } => self.unlock(lock.kind, lock.owner),
            Call::Flush { lock_owner, .. } => self.unlock(LockKind::Posix, *lock_owner),
            Call::Release { handle, .. } => {
                self.handles.remove(handle);
                self.locks.retain(|(through, _)| through != handle);
            }
            _ => return Err(Kind::NotSupported),
        }
        Ok(Reply::Done)
    }
}

pub(super) struct Scratch {
    items: BTreeMap<InodeId, Item>,
    names: BTreeMap<Key, InodeId>,
    /// Memory by user.
    costs: BTreeMap<u32, usize>,
    next: u64,
    swept: Timestamp,
    handover: Arc<HandoverLog>,
    clock: Arc<dyn Clock>,
}

impl Scratch {
    pub(super) fn new(handover: Arc<HandoverLog>, clock: Arc<dyn Clock>) -> Result<Self> {
        let noted = handover.all::<Item>(Topic::Scratch)?;
        let mut scratch = Self {
            items: BTreeMap::new(),
            names: BTreeMap::new(),
            costs: BTreeMap::new(),
            next: FIRST + first_number(clock.wall()),
            swept: clock.wall(),
            handover,
            clock,
        };
        for (_, item) in noted {
            scratch.insert(item);
        }
        Ok(scratch)
    }

    pub(super) fn directory(&self, id: InodeId) -> Option<Node> {
        let node = self.node(id)?;
        if self.items[&id].naming == Naming::Removed { None } else { Some(node) }
    }

    pub(super) fn lookup(&mut self, dir: &Node, name: &[u8]) -> Result<Entry, Kind> {
        self.expire();
        self.named(dir, name).map(|item| item.entry())
    }

    /// The number of an item is also its cookie.
    pub(super) fn rows(&self, dir: &Node, cookie: u64, limit: usize) -> Vec<Row> {
        let path = path_with_lock(dir.lock, &dir.path);
        let mut items: Vec<&Item> = self.children(dir.owner, &path).collect();
        items.retain(|item| item.id.0 > cookie && item.naming == Naming::Listed);
        items.sort_by_key(|item| item.id);
        let row = |item: &Item| Row {
            name: item.key.2.clone(),
            ino: item.id,
            kind: item.kind,
            cookie: item.id.0,
            entry: None,
        };
        items.into_iter().take(limit).map(row).collect()
    }

    /// `data` is the target of a link.
    pub(super) fn make(
        &mut self,
        caller: Caller,
        dir: &Node,
        name: &[u8],
        kind: FileKind,
        mode: u32,
        data: Vec<u8>,
    ) -> Result<Entry, Kind> {
        if self.named(dir, name).is_ok() {
            return Err(Kind::Exists);
        }
        let now = self.clock.wall();
        let item = Item {
            id: InodeId(self.next),
            key: key(dir, name),
            naming: Naming::Listed,
            kind,
            mode: mode & 0o777 & !caller.umask,
            gid: caller.gid,
            size: data.len() as u64,
            data,
            mtime: now,
            used: now,
            handles: BTreeSet::new(),
            locks: Vec::new(),
        };
        let entry = item.entry();
        self.store(item).map(|()| entry)
    }

    /// Creates and opens a file. [`Kind::Stale`] makes the kernel find one that exists.
    pub(super) fn create(
        &mut self,
        caller: Caller,
        dir: &Node,
        name: &[u8],
        mode: u32,
    ) -> Result<Reply, Kind> {
        let made = self.make(caller, dir, name, FileKind::File, mode, Vec::new());
        let entry = made.map_err(|error| if error == Kind::Exists { Kind::Stale } else { error })?;
        let mut item = self.named(dir, name)?.clone();
        let opened = item.open(caller);
        self.store(item).map(|()| Reply::Created(entry, opened))
    }

    /// The item stays until the next sweep, because another process may just have looked it up.
    pub(super) fn unlink(&mut self, dir: &Node, name: &[u8]) -> Result<(), Kind> {
        let item = self.named(dir, name)?.clone();
        if self.has_children(&item) {
            return Err(Kind::NotEmpty);
        }
        self.store(Item { naming: Naming::Removed, ..item })
    }

    pub(super) fn unlist(&mut self, dir: &Node, name: &[u8]) -> Result<(), Kind> {
        let item = self.named(dir, name)?.clone();
        self.store(Item { naming: Naming::Unlisted, ..item })
    }

    /// Renames an item, which must not be a directory.
    pub(super) fn rename(&mut self, from: (&Node, &[u8]), to: (&Node, &[u8])) -> Result<(), Kind> {
        let item = self.named(from.0, from.1)?.clone();
        if item.is_dropped() {
            return Err(Kind::Quota);
        }
        let item = Item { key: key(to.0, to.1), naming: Naming::Listed, ..item };
        self.make_space(&item)?;
        if self.names.contains_key(&item.key) {
            self.unlink(to.0, to.1)?;
        }
        self.store(item)
    }

    pub(super) fn node(&self, id: InodeId) -> Option<Node> {
        let item = self.items.get(&id)?;
        let (lock, path) = split_lock(&item.path());
        Some(Node { owner: item.key.0, lock, path, backing: Backing::Scratch, snapshot: None })
    }

    pub(super) fn owner(&self, id: InodeId) -> Option<u32> {
        self.items.get(&id).map(|item| item.key.0)
    }

    /// Calls about an item itself.
    pub(super) fn serve(&mut self, caller: Caller, id: InodeId, call: &Call) -> Result<Reply, Kind> {
        let item = self.items.get_mut(&id).ok_or(Kind::Stale)?;
        if item.kind == FileKind::Directory && caller.uid != item.key.0 && rules::is_for_owner(call) {
            return Err(Kind::AccessDenied);
        }
        item.used = self.clock.wall();
        if let Some(reply) = item.read(call)? {
            return Ok(reply);
        }
        let mut changed = item.clone();
        let reply = changed.change(caller, call)?;
        self.store(changed).map(|()| reply)
    }

    fn named(&mut self, dir: &Node, name: &[u8]) -> Result<&Item, Kind> {
        let item =
            self.names.get(&key(dir, name)).and_then(|id| self.items.get_mut(id)).ok_or(Kind::NotFound)?;
        item.used = self.clock.wall();
        Ok(item)
    }

    fn children(&self, owner: u32, dir: &Path) -> impl Iterator<Item = &Item> {
        let from = self.names.range((owner, dir.clone(), Vec::new())..);
        from.take_while(move |(key, _)| key.0 == owner && key.1 == *dir)
            .filter_map(|(_, id)| self.items.get(id))
    }

    fn has_children(&self, item: &Item) -> bool {
        item.kind == FileKind::Directory && self.children(item.key.0, &item.path()).next().is_some()
    }

    /// Adds or replaces an item.
    fn store(&mut self, item: Item) -> Result<(), Kind> {
        self.make_space(&item)?;
        self.take(item.id);
        self.handover.put(Topic::Scratch, &item.id.0.to_be_bytes(), &item);
        self.insert(item);
        Ok(())
    }

    fn insert(&mut self, item: Item) {
        self.next = self.next.max(item.id.0 + 1);
        *self.costs.entry(item.key.0).or_default() += item.cost();
        if item.naming != Naming::Removed {
            self.names.insert(item.key.clone(), item.id);
        }
        self.items.insert(item.id, item);
    }

    fn take(&mut self, id: InodeId) {
        let Some(item) = self.items.remove(&id) else { return };
        *self.costs.entry(item.key.0).or_default() -= item.cost();
        if item.naming != Naming::Removed {
            self.names.remove(&item.key);
        }
    }

    fn has_space(&self, item: &Item) -> bool {
        let more = item.cost().saturating_sub(self.items.get(&item.id).map_or(0, Item::cost));
        let own = self.costs.get(&item.key.0).unwrap_or(&0);
        more == 0 || own + more <= USER_MAX && self.costs.values().sum::<usize>() + more <= TOTAL_MAX
    }

    fn make_space(&mut self, item: &Item) -> Result<(), Kind> {
        if !self.has_space(item) {
            // Clients leave a lock file behind for each download.
            let is_spent = |old: &Item| old.naming == Naming::Removed || old.key.2.ends_with(b".lock");
            self.sweep(|old| old.key.0 == item.key.0 && old.id != item.id && is_spent(old));
        }
        if self.has_space(item) { Ok(()) } else { Err(Kind::Quota) }
    }

    fn expire(&mut self) {
        let now = self.clock.wall();
        if (now.0 - self.swept.0).abs() >= SWEEP_INTERVAL {
            self.swept = now;
            self.sweep(|item| item.naming == Naming::Removed || now.0 - item.used.0 > UNUSED_MAX);
        }
    }

    /// Spares what is open, and directories that are not empty.
    fn sweep(&mut self, is_due: impl Fn(&Item) -> bool) {
        let may_go = |item: &&Item| is_due(item) && item.handles.is_empty() && !self.has_children(item);
        let ids: Vec<InodeId> = self.items.values().filter(may_go).map(|item| item.id).collect();
        for id in ids {
            self.take(id);
            self.handover.remove(Topic::Scratch, &id.0.to_be_bytes());
        }
        self.costs.retain(|_, cost| *cost > 0);
    }
}
