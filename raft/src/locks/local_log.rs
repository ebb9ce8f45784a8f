//! Handover records of the locks that only this node knows about, for the next process of this node.

use crate::state::lock_rules::HeldLocks;
use hfcache_base::handover::Topic;
use hfcache_base::meta::Lock;
use hfcache_base::{HandoverLog, InodeId, Result, versioned};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalLockRecord {
    /// The locks that are held under a delegation.
    pub held: Vec<Lock>,
    /// A lock that is held although the state has not granted it yet, see [`super::hand_over`].
    pub early: Option<Lock>,
}

versioned!(5: LocalLockRecord);

#[derive(Default)]
pub(crate) struct LocalLockLog(Option<Arc<HandoverLog>>);

impl LocalLockLog {
    pub fn new(handover: Arc<HandoverLog>) -> Self {
        Self(Some(handover))
    }

    pub fn note(&self, ino: InodeId, held: Option<&HeldLocks>, early: Option<&Lock>) {
        let Some(handover) = &self.0 else { return };
        let held: Vec<Lock> = held.into_iter().flat_map(HeldLocks::iter).map(|holder| holder.lock).collect();
        let key = ino.0.to_be_bytes();
        if held.is_empty() && early.is_none() {
            handover.remove(Topic::Lock, &key);
        } else {
            handover.put(Topic::Lock, &key, &LocalLockRecord { held, early: early.copied() });
        }
    }

    /// What the last process left.
    pub fn all(&self) -> Result<Vec<(InodeId, LocalLockRecord)>> {
        let all = self.0.as_ref().map(|handover| handover.all(Topic::Lock)).transpose()?.unwrap_or_default();
        let inode = |key: Vec<u8>| key.try_into().map(|key| InodeId(u64::from_be_bytes(key))).ok();
        Ok(all.into_iter().filter_map(|(key, record)| Some((inode(key)?, record))).collect())
    }
}
