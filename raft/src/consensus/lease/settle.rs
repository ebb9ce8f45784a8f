//! Tracks changes that are applied here, but maybe not on all nodes yet.
//!
//! An index is *settled* when every node with a read lease has applied it, so that every later read sees it.
//! Newer changes can be read here, but the results must not be returned until they are settled: otherwise
//! another node could still show the old state afterwards. [`Unsettled`] is a plain value that records which
//! inodes and names changed. [`Settling`] shares it between the apply loop, which records changes and never
//! waits, the readers, and the task that asks the leader.

use hfcache_base::InodeId;
use hfcache_base::meta::{Applied, Change};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::sync::{Notify, watch};

/// Most changes to track individually. Beyond that, everything counts as changed.
const CHANGES_MAX: usize = 1 << 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ChangeKey {
    /// Attributes, content or symlink target.
    Inode(InodeId),
    /// An entry of a directory, by the hash of its name. A collision only makes a reader wait unnecessarily.
    Name(InodeId, u64),
}

impl ChangeKey {
    pub fn name(parent: InodeId, name: &[u8]) -> Self {
        let mut hash = DefaultHasher::new();
        name.hash(&mut hash);
        Self::Name(parent, hash.finish())
    }

    fn changed_by(change: &Change) -> Option<Self> {
        match change {
            Change::Entry { parent, name } => Some(Self::name(*parent, name)),
            Change::Inode { ino, .. }
            | Change::Owner(ino)
            | Change::Orphaned(ino)
            | Change::Reaped(ino)
            | Change::Restored { ino, .. }
            | Change::Acl(ino) => Some(Self::Inode(*ino)),
            // Applications never see these as state that they could compare between nodes.
            Change::ChunkAdded(_)
            | Change::ChunkFreed(_)
            | Change::LockGranted { .. }
            | Change::Recall { .. }
            | Change::LocksReturned(_)
            | Change::Map
            | Change::SessionClosed(_)
            | Change::Rates
            | Change::DirectoryDelegated { .. }
            | Change::DirectoryRecalled { .. }
            | Change::DirectoryReturned(_)
            | Change::Journaled { .. }
            | Change::Light(_) => None,
        }
    }
}

#[derive(Debug, Default)]
pub struct Unsettled {
    settled: u64,
    /// Everything counts as changed up to here.
    all: u64,
    /// The last index with any command.
    newest: u64,
    last: HashMap<ChangeKey, u64>,
    order: VecDeque<(u64, ChangeKey)>,
}

impl Unsettled {
    /// The greatest index known to be settled.
    #[cfg(test)]
    pub fn settled(&self) -> u64 {
        self.settled
    }

    /// Records commands up to this index. Called before they become visible here.
    pub fn changed(&mut self, index: u64, batch: &[Applied]) {
        if index <= self.settled {
            return;
        }
        self.newest = self.newest.max(index);
        for key in batch.iter().flat_map(|one| &one.changes).filter_map(ChangeKey::changed_by) {
            // A batch often touches the same directory many times.
            if self.last.insert(key, index) != Some(index) {
                self.order.push_back((index, key));
            }
        }
        if self.order.len() > CHANGES_MAX {
            self.all_changed(self.newest);
        }
    }

    /// The whole state is replaced by one at this index. Called before it becomes visible here.
    pub fn all_changed(&mut self, index: u64) {
        self.newest = self.newest.max(index);
        self.all = self.all.max(index);
        self.last.clear();
        self.order.clear();
    }

    /// Everything up to this index is settled.
    pub fn settle(&mut self, index: u64) {
        self.settled = self.settled.max(index);
        while let Some(&(at, key)) = self.order.front()
            && at <= self.settled
        {
            self.order.pop_front();
            if self.last.get(&key) == Some(&at) {
                self.last.remove(&key);
            }
        }
    }

    /// The index that must be settled before this may be returned to a reader; `None` if it already is.
    pub fn change_of(&self, key: ChangeKey) -> Option<u64> {
        let last = self.last.get(&key).copied().max(Some(self.all));
        last.filter(|at| *at > self.settled)
    }

    /// The index at which everything visible here is settled; `None` if it already is.
    pub fn newest(&self) -> Option<u64> {
        Some(self.newest).filter(|at| *at > self.settled)
    }
}

#[derive(Debug)]
pub struct Settling {
    keys: Mutex<Unsettled>,
    /// Something may be unsettled. If not, readers can skip the lock.
    any: AtomicBool,
    settled: watch::Sender<u64>,
    waiting: AtomicUsize,
    wanted: Notify,
}

impl Default for Settling {
    fn default() -> Self {
        let (settled, _) = watch::channel(0);
        Self {
            keys: Mutex::default(),
            any: AtomicBool::new(false),
            settled,
            waiting: AtomicUsize::new(0),
            wanted: Notify::new(),
        }
    }
}

impl Settling {
    /// Like [`Unsettled::changed`]. Call it before readers can see the changes.
    pub fn changed(&self, index: u64, batch: &[Applied]) {
        if !batch.is_empty() {
            self.edit(|keys| keys.changed(index, batch));
        }
    }

    /// Like [`Unsettled::all_changed`]. Call it before readers can see the new state.
    pub fn all_changed(&self, index: u64) {
        self.edit(|keys| keys.all_changed(index));
    }

    /// Like [`Unsettled::settle`]; also wakes waiters.
    pub fn settle(&self, index: u64) {
        self.edit(|keys| keys.settle(index));
        self.settled.send_if_modified(|settled| {
            let more = index > *settled;
            *settled = index.max(*settled);
            more
        });
    }

    fn edit(&self, change: impl FnOnce(&mut Unsettled)) {
        let mut keys = self.keys.lock();
        change(&mut keys);
        self.any.store(keys.newest().is_some(), Ordering::SeqCst);
    }

    pub fn change_of(&self, key: ChangeKey) -> Option<u64> {
        if !self.any.load(Ordering::SeqCst) {
            return None;
        }
        self.keys.lock().change_of(key)
    }

    pub fn newest(&self) -> Option<u64> {
        if !self.any.load(Ordering::SeqCst) {
            return None;
        }
        self.keys.lock().newest()
    }

    /// The greatest index that is known to be settled.
    pub fn index(&self) -> u64 {
        *self.settled.borrow()
    }

    pub fn is_settled(&self, index: u64) -> bool {
        *self.settled.borrow() >= index
    }

    /// Waits until an index is known to be settled. While this future exists, the leader is asked for it.
    pub async fn wait(&self, index: u64) {
        if self.is_settled(index) {
            return;
        }
        let _waiting = Waiting::begin(self);
        let mut settled = self.settled.subscribe();
        // The sender lives as long as `self`.
        let _never = settled.wait_for(|at| *at >= index).await;
    }

    pub fn is_awaited(&self) -> bool {
        self.waiting.load(Ordering::SeqCst) > 0
    }

    /// Returns when someone started waiting since the last call.
    pub async fn wanted(&self) {
        self.wanted.notified().await;
    }
}

struct Waiting<'a>(&'a Settling);

impl<'a> Waiting<'a> {
    fn begin(settling: &'a Settling) -> Self {
        settling.waiting.fetch_add(1, Ordering::SeqCst);
        settling.wanted.notify_one();
        Self(settling)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::SessionId;

    const DIR: InodeId = InodeId(7);
    const FILE: InodeId = InodeId(8);

    fn inode(ino: InodeId) -> Change {
        Change::Inode { ino, data: false }
    }

    fn entry(name: &[u8]) -> Change {
        Change::Entry { parent: DIR, name: name.to_vec() }
    }

    fn batch(changes: Vec<Change>) -> [Applied; 1] {
        [Applied { session: SessionId(1), changes }]
    }

    #[test]
    fn only_what_was_touched_waits_and_only_until_it_is_settled() {
        let mut u = Unsettled::default();
        u.changed(5, &batch(vec![entry(b"a"), inode(DIR)]));
        assert_eq!(u.change_of(ChangeKey::name(DIR, b"a")), Some(5));
        assert_eq!(u.change_of(ChangeKey::Inode(DIR)), Some(5));
        assert_eq!(u.change_of(ChangeKey::name(DIR, b"b")), None);
        assert_eq!(u.change_of(ChangeKey::name(FILE, b"a")), None);
        assert_eq!(u.change_of(ChangeKey::Inode(FILE)), None);
        u.settle(4);
        assert_eq!(u.change_of(ChangeKey::Inode(DIR)), Some(5));
        u.settle(5);
        assert_eq!(u.change_of(ChangeKey::Inode(DIR)), None);
        assert_eq!(u.newest(), None);
    }

    #[test]
    fn a_thing_that_changes_again_waits_for_its_last_change() {
        let mut u = Unsettled::default();
        u.changed(5, &batch(vec![inode(FILE)]));
        u.changed(6, &batch(vec![inode(DIR)]));
        u.changed(9, &batch(vec![inode(FILE), inode(FILE)]));
        u.settle(5);
        assert_eq!(u.change_of(ChangeKey::Inode(FILE)), Some(9));
        assert_eq!(u.change_of(ChangeKey::Inode(DIR)), Some(6));
        u.settle(8);
        assert_eq!(u.change_of(ChangeKey::Inode(FILE)), Some(9));
        assert_eq!(u.change_of(ChangeKey::Inode(DIR)), None);
        u.settle(9);
        assert_eq!(u.change_of(ChangeKey::Inode(FILE)), None);
        assert!(u.last.is_empty() && u.order.is_empty(), "nothing is kept: {u:?}");
    }

    #[test]
    fn what_was_settled_before_it_came_here_never_waits_and_settled_never_goes_back() {
        let mut u = Unsettled::default();
        u.settle(10);
        u.settle(3);
        assert_eq!(u.settled(), 10);
        u.changed(10, &batch(vec![inode(FILE)]));
        assert_eq!(u.change_of(ChangeKey::Inode(FILE)), None);
        assert_eq!(u.newest(), None);
        u.changed(11, &batch(vec![inode(FILE)]));
        assert_eq!(u.change_of(ChangeKey::Inode(FILE)), Some(11));
    }

    #[test]
    fn another_state_is_unsettled_as_a_whole() {
        let mut u = Unsettled::default();
        u.all_changed(100);
        assert_eq!(u.change_of(ChangeKey::Inode(FILE)), Some(100));
        u.changed(101, &batch(vec![inode(FILE)]));
        u.settle(100);
        assert_eq!(u.change_of(ChangeKey::Inode(DIR)), None);
        assert_eq!(u.change_of(ChangeKey::Inode(FILE)), Some(101));
    }

    #[test]
    fn commands_that_change_no_name_and_no_inode_count_for_the_whole_only() {
        let mut u = Unsettled::default();
        u.changed(5, &batch(vec![Change::LocksReturned(FILE)]));
        assert_eq!(u.change_of(ChangeKey::Inode(FILE)), None);
        assert_eq!(u.newest(), Some(5));
        u.settle(5);
        assert_eq!(u.newest(), None);
    }

    #[test]
    fn too_many_changes_to_tell_apart_make_everything_wait() {
        let mut u = Unsettled::default();
        for n in 0..=CHANGES_MAX as u64 {
            u.changed(1 + n, &batch(vec![inode(InodeId(1_000 + n))]));
        }
        let newest = 1 + CHANGES_MAX as u64;
        assert_eq!(u.change_of(ChangeKey::Inode(DIR)), Some(newest));
        assert!(u.order.is_empty());
        u.settle(newest);
        assert_eq!(u.change_of(ChangeKey::Inode(DIR)), None);
    }

    /// Compares with a full history of changes.
    #[test]
    fn any_run_of_changes_is_told_as_a_full_history_tells_it() {
        let mut rng = 1u64;
        let mut next = |n: u64| {
            rng = hfcache_base::placement::mix(rng);
            rng % n
        };
        let mut u = Unsettled::default();
        let mut history = Vec::new();
        let mut settled = 0;
        for index in 1..3_000 {
            let ino = InodeId(next(20));
            u.changed(index, &batch(vec![inode(ino)]));
            history.push((index, ino));
            if next(3) == 0 {
                settled = settled.max(index.saturating_sub(next(12)));
                u.settle(settled);
            }
            for ino in (0..20).map(InodeId) {
                let want = history.iter().rev().find(|(_, i)| *i == ino).map(|(at, _)| *at);
                assert_eq!(u.change_of(ChangeKey::Inode(ino)), want.filter(|at| *at > settled), "at {index}");
            }
        }
    }
}
