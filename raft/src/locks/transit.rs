//! Locks that are being passed between nodes, see [`super::hand_over`]: plain data.

use hfcache_base::InodeId;
use hfcache_base::meta::{Lock, LockKind};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::oneshot;

type Owner = (InodeId, LockKind, u64);

pub(crate) fn owner(ino: InodeId, lock: &Lock) -> Owner {
    (ino, lock.kind, lock.owner)
}

/// Another node waiting for a release here.
pub(crate) struct Waiter {
    pub of: Owner,
    pub tell: oneshot::Sender<()>,
}

/// Locks being passed between nodes.
#[derive(Default)]
pub(crate) struct Transit {
    /// Locks held here whose grant has not been applied yet.
    pub early: BTreeMap<InodeId, Lock>,
    /// Unlocks that were proposed but not applied yet.
    pub leaving: BTreeMap<u64, Owner>,
    /// Locks that other nodes were told are released. Their unlock was proposed or is about to be.
    pub passed: BTreeSet<Owner>,
    pub requests: BTreeMap<u64, Waiter>,
}

impl Transit {
    pub fn is_early(&self, ino: InodeId, kind: LockKind, owner: u64) -> bool {
        self.early.get(&ino).is_some_and(|held| (held.kind, held.owner) == (kind, owner))
    }

    pub fn any_early(&self, ino: InodeId) -> bool {
        self.early.contains_key(&ino)
    }

    pub fn all_early(&self) -> Vec<(InodeId, Lock)> {
        self.early.iter().map(|(ino, lock)| (*ino, *lock)).collect()
    }

    /// Whether this owner is releasing a lock here: its next request has to wait.
    pub fn is_leaving(&self, ino: InodeId, lock: &Lock) -> bool {
        let who = owner(ino, lock);
        self.passed.contains(&who) || self.leaving.values().any(|o| *o == who)
    }

    /// The state granted a lock. Returns whether it was held early.
    pub fn granted(&mut self, ino: InodeId, lock: &Lock) -> bool {
        let early = self.early.get(&ino) == Some(lock);
        if early {
            self.early.remove(&ino);
        }
        early
    }

    /// The session has ended. Unlocks that were already proposed complete by themselves.
    pub fn reset(&mut self) {
        self.early.clear();
        self.passed.clear();
        self.requests.clear();
    }

    /// A lock is about to be released. Returns the waiting nodes, which must be notified, and marks the lock
    /// as passed on if there are any.
    pub fn pass(&mut self, ino: InodeId, lock: &Lock) -> Vec<oneshot::Sender<()>> {
        let who = owner(ino, lock);
        let asked: Vec<_> =
            self.requests.extract_if(.., |_, asked| asked.of == who).map(|(_, asked)| asked.tell).collect();
        if !asked.is_empty() {
            self.passed.insert(who);
        }
        asked
    }

    /// Whether a lock was passed on, so that it must also be released in the state.
    pub fn is_passed(&self, ino: InodeId, lock: &Lock) -> bool {
        self.passed.contains(&owner(ino, lock))
    }
}
