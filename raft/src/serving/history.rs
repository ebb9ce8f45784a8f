//! Which inodes have changed lately, so that a member that comes from another replica can keep the others.
//! Pure.

use hfcache_base::InodeId;
use std::collections::{BTreeSet, HashMap};

/// Most inodes in the history. With more, the older half is forgotten.
const INODES_MAX: usize = 1 << 17;

pub(super) struct RecentChanges {
    /// All changes after this index are known.
    since: u64,
    last: HashMap<InodeId, u64, foldhash::fast::FixedState>,
}

impl RecentChanges {
    pub fn after(index: u64) -> Self {
        Self { since: index, last: HashMap::default() }
    }

    /// A transaction that ends at this index has changed these inodes.
    pub fn add(&mut self, index: u64, inodes: &BTreeSet<InodeId>) {
        self.last.extend(inodes.iter().map(|ino| (*ino, index)));
        if self.last.len() > INODES_MAX {
            let mut indexes = Vec::from_iter(self.last.values().copied());
            self.since = *indexes.select_nth_unstable(self.last.len() / 2).1;
            self.last.retain(|_, changed| *changed > self.since);
        }
    }

    /// Whether an inode is certainly as it was at this index.
    pub fn is_unchanged(&self, ino: InodeId, index: u64) -> bool {
        self.last.get(&ino).copied().unwrap_or(self.since) <= index
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_forgotten_counts_as_changed() {
        let mut recent = RecentChanges::after(10);
        assert!(recent.is_unchanged(InodeId(1), 10) && !recent.is_unchanged(InodeId(1), 9));
        let end = INODES_MAX as u64 + 20;
        (11..=end).for_each(|index| recent.add(index, &[InodeId(index)].into()));
        assert!(recent.last.len() <= INODES_MAX);
        assert!((11..=end).all(|index| !recent.is_unchanged(InodeId(index), index - 1)));
        assert!(recent.is_unchanged(InodeId(11), end - 100) && recent.is_unchanged(InodeId(end), end));
    }
}
