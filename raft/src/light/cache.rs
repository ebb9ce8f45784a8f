//! The rows that a light member has. Pure, and a clone costs nothing, so each reader has its own snapshot.

use crate::kv::{Key, Table, Value};
use crate::serving::calls::{LAST_HASH, StatePart, StateRow, Want};
use crate::state::key;
use crate::state::record::{self, InodeHead};
use hfcache_base::InodeId;
use hfcache_base::planted::{Bug, planted};
use hfcache_base::seam::MonotonicTime;
use rpds::RedBlackTreeMapSync;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

/// About how much memory an entry of a map takes.
const OVERHEAD: usize = 192;
/// A member that has so many parts of a directory, or more than so many entries, asks for large parts.
/// That leaves room for a commit that looks up the blobs of a usual model, among those of a long history.
const SMALL_PARTS_MAX: usize = 24;
const FEW_ENTRIES: usize = 160;

/// An inode and the last hash of some of its entries, or 0 for its other rows.
pub(super) type PartId = (InodeId, u64);

type RowId = (InodeId, Table, Key);

/// A part whose rows are all here.
#[derive(Clone)]
pub(super) struct Held {
    pub first_hash: u64,
    pub settles_at: u64,
    /// The time of the last use, in milliseconds. Shared by all snapshots.
    used: Arc<AtomicU64>,
}

impl Held {
    pub fn used(&self) -> MonotonicTime {
        MonotonicTime(Duration::from_millis(self.used.load(SeqCst)))
    }

    pub fn touch(&self, now: MonotonicTime) {
        self.used.fetch_max(now.0.as_millis() as u64, SeqCst);
    }
}

#[derive(Clone, Default)]
pub(super) struct Cache {
    parts: RedBlackTreeMapSync<PartId, Held>,
    /// The chunks of a file count as its rows.
    rows: RedBlackTreeMapSync<RowId, Value>,
    bytes: usize,
}

fn hash_of(table: Table, key: &[u8]) -> Option<u64> {
    key::dentry_parts(key).filter(|_| table == Table::Dentry).map(|(hash, _)| hash)
}

/// The part that has a row of this inode.
pub(super) fn want_for(ino: InodeId, table: Table, key: &[u8]) -> Want {
    match table {
        Table::Dentry => Want::Entry(ino, hash_of(table, key).unwrap_or(0).min(LAST_HASH)),
        _ => Want::Inode(ino),
    }
}

impl Cache {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn find(&self, want: Want) -> Option<(PartId, &Held)> {
        let (id, held) = match want {
            Want::Inode(ino) => self.parts.get_key_value(&(ino, 0))?,
            Want::Entries(dir, hash) | Want::Entry(dir, hash) => {
                let next = self.parts.range((dir, hash.max(1))..=(dir, u64::MAX)).next();
                next.filter(|(_, held)| held.first_hash <= hash)?
            }
        };
        Some((*id, held))
    }

    pub fn has(&self, want: Want) -> bool {
        self.find(want).is_some()
    }

    /// Whether lookups in a directory still get small parts, if so many others have just missed, too.
    pub fn is_rarely_used(&self, dir: InodeId, missed: usize) -> bool {
        let parts = self.parts.range((dir, 1)..=(dir, u64::MAX)).take(SMALL_PARTS_MAX).count();
        // A large part replaces the small ones in it, so their number alone could fall again.
        parts + missed < SMALL_PARTS_MAX
            && self.rows(dir, Table::Dentry, Unbounded).nth(FEW_ENTRIES).is_none()
    }

    pub fn parts(&self) -> impl Iterator<Item = (&PartId, &Held)> {
        self.parts.iter()
    }

    /// All of which a part is here.
    pub fn inodes(&self) -> Vec<InodeId> {
        let mut inodes = Vec::from_iter(self.parts.keys().map(|(ino, _)| *ino));
        inodes.dedup();
        inodes
    }

    /// The parts that go with this one: an inode takes its entries along.
    pub fn parts_with(&self, (ino, last): PartId) -> impl Iterator<Item = (&PartId, &Held)> {
        self.parts.range((ino, last)..=(ino, if last == 0 { u64::MAX } else { last }))
    }

    pub fn get(&self, ino: InodeId, table: Table, key: &[u8]) -> Option<&Value> {
        self.rows.get(&(ino, table, Key::from(key)))
    }

    /// The rows of an inode in a table, from a key on.
    pub fn rows(
        &self,
        ino: InodeId,
        table: Table,
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&[u8], &Value)> + use<'_> {
        let from = match from {
            Unbounded => Included((ino, table, Key::new())),
            from => from.map(|key| (ino, table, Key::from(key))),
        };
        let rows = self.rows.range((from, Unbounded));
        rows.take_while(move |(id, _)| (id.0, id.1) == (ino, table))
            .map(|(id, value)| (id.2.as_slice(), value))
    }

    pub fn inode(&self, ino: InodeId) -> Option<InodeHead> {
        record::decode(Table::Inode, self.get(ino, Table::Inode, &key::inode(ino))?).ok()
    }

    fn set(&mut self, id: RowId, value: Option<Value>) {
        let size = |value: &Value| OVERHEAD + id.2.len() + value.len();
        self.bytes = self.bytes + value.as_ref().map_or(0, size) - self.rows.get(&id).map_or(0, size);
        match value {
            Some(value) => self.rows.insert_mut(id, value),
            None => drop(self.rows.remove_mut(&id)),
        }
    }

    fn set_row(&mut self, ino: InodeId, StateRow { table, key, value }: &StateRow) {
        self.set(
            (ino, *table, Key::from(key.as_slice())),
            value.as_ref().map(|value| value.as_slice().into()),
        );
    }

    fn set_part(&mut self, id: PartId, held: Option<Held>) {
        self.bytes -= OVERHEAD * usize::from(self.parts.remove_mut(&id));
        if let Some(held) = held {
            self.bytes += OVERHEAD;
            self.parts.insert_mut(id, held);
        }
    }

    /// Adds a part that was fetched, as if it had been used then. Returns whether it is new.
    pub fn add(&mut self, part: &StatePart, used: MonotonicTime) -> bool {
        let (first_hash, last) = part.entries.unwrap_or((0, 0));
        let want = if part.entries.is_some() { Want::Entries(part.ino, last) } else { Want::Inode(part.ino) };
        if first_hash > last || self.find(want).is_some_and(|(_, held)| held.first_hash <= first_hash) {
            return false;
        }
        let held = Held { first_hash, settles_at: part.settles_at, used: Arc::default() };
        held.touch(used);
        if last > 0 {
            let inside = self.parts.clone();
            for (id, smaller) in inside.range((part.ino, first_hash.max(1))..=(part.ino, last)) {
                held.touch(smaller.used());
                self.set_part(*id, None);
            }
        }
        part.rows.iter().for_each(|row| self.set_row(part.ino, row));
        self.set_part((part.ino, last), Some(held));
        true
    }

    /// Applies changed rows to the parts that are here.
    pub fn change(&mut self, changed: &StatePart, now: MonotonicTime) {
        if changed.entries.is_some() {
            // This member has created the inode, so there are no other rows.
            let empty = |entries| StatePart { ino: changed.ino, entries, rows: Vec::new(), settles_at: 0 };
            self.add(&empty(None), now);
            if changed.rows.iter().any(|row| row.table == Table::DirName) {
                self.add(&empty(changed.entries), now);
            }
        }
        for row in &changed.rows {
            let Some((id, _)) = self.find(want_for(changed.ino, row.table, &row.key)) else { continue };
            if planted(Bug::KeptGap)
                && row.table == Table::Dentry
                && self.get(id.0, row.table, &row.key).is_none()
            {
                continue;
            }
            self.set_row(changed.ino, row);
            if is_seen_by_programs(row.table)
                && let Some(held) = self.parts.get_mut(&id)
            {
                held.settles_at = held.settles_at.max(changed.settles_at);
            }
        }
    }

    /// Removes a part and those that go with it.
    pub fn remove(&mut self, id: PartId) {
        let before = self.clone();
        before.parts_with(id).for_each(|(id, _)| self.set_part(*id, None));
        before.rows_of(id).for_each(|(row, _)| self.set(row.clone(), None));
    }

    /// Undoes [`Cache::remove`].
    pub fn restore(&mut self, id: PartId, before: &Self) {
        before.parts_with(id).for_each(|(id, held)| self.set_part(*id, Some(held.clone())));
        before.rows_of(id).for_each(|(row, value)| self.set(row.clone(), Some(value.clone())));
    }

    fn rows_of(&self, (ino, last): PartId) -> impl Iterator<Item = (&RowId, &Value)> {
        let entries_from = |hash| (ino, Table::Dentry, Key::from(&key::dentries(ino, hash)));
        let range = match self.parts.get(&(ino, last)).filter(|_| last > 0) {
            Some(held) => {
                (Included(entries_from(held.first_hash)), Excluded(entries_from(last.saturating_add(1))))
            }
            None => (Included((ino, Table::Single, Key::new())), Unbounded),
        };
        self.rows.range(range).take_while(move |(id, _)| id.0 == ino)
    }
}

/// Whether a reader has to wait until a change of this table is settled.
pub(super) const fn is_seen_by_programs(table: Table) -> bool {
    !matches!(table, Table::Lock | Table::Delegation)
}
