//! The inode numbers of names that only a list has. What is forgotten gets the same number again.

use hfcache_base::handover::{HandoverLog, Topic};
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::lists::{LISTED_NUMBERS, Shown, Spot};
use hfcache_base::{InodeId, Result, versioned};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

/// Most directories of one user, and most links and blobs of one generation.
const KNOWN_MAX: usize = 1 << 16;
/// Stands for the users of the last process.
const EARLIER_USERS: u32 = u32::MAX;

#[derive(Clone, Debug)]
pub(super) struct ListedName {
    pub(super) spot: Spot,
    pub(super) shown: Shown,
    pub(super) time: Timestamp,
}

#[derive(Serialize, Deserialize)]
struct DirectoryRecord {
    id: InodeId,
    spot: Spot,
    time: Timestamp,
}

versioned!(15: DirectoryRecord);

pub(super) const fn is_listed(id: InodeId) -> bool {
    id.0 >= LISTED_NUMBERS.start && id.0 < LISTED_NUMBERS.end
}

fn number_at(offset: u64) -> InodeId {
    InodeId(LISTED_NUMBERS.start + offset % (LISTED_NUMBERS.end - LISTED_NUMBERS.start))
}

/// The number of a spot, unless another one has it.
pub(super) fn usual_number(spot: &Spot) -> InodeId {
    number_at(BuildHasherDefault::<DefaultHasher>::default().hash_one(spot))
}

pub(super) struct ListedNumbers {
    directories: HashMap<InodeId, ListedName>,
    /// When each user has last used a directory. It is forgotten once it is on nobody's list.
    uses: HashMap<u32, HashMap<InodeId, u64>>,
    steps: u64,
    /// The newer and the older links and blobs. So none is forgotten between its lookup and its use.
    files: [HashMap<InodeId, ListedName>; 2],
    /// Remembers the directories for the next process, because they may be a program's working directory.
    handover: Arc<HandoverLog>,
}

impl ListedNumbers {
    pub(super) fn new(handover: Arc<HandoverLog>) -> Result<Self> {
        let records = handover.all::<DirectoryRecord>(Topic::ListedDirectory)?.into_iter();
        let directories: HashMap<_, _> = records
            .map(|(_, DirectoryRecord { id, spot, time })| {
                (id, ListedName { spot, shown: Shown::Directory, time })
            })
            .collect();
        let uses = [(EARLIER_USERS, directories.keys().map(|id| (*id, 0)).collect())].into();
        Ok(Self { directories, uses, steps: 0, files: Default::default(), handover })
    }

    fn known(&self, id: InodeId) -> Option<&ListedName> {
        [&self.directories].into_iter().chain(&self.files).find_map(|names| names.get(&id))
    }

    pub(super) fn get(&self, id: InodeId) -> Option<ListedName> {
        self.known(id).cloned()
    }

    /// Notes that a user has used a name. Too many directories only cost that user the older half of their own.
    pub(super) fn touch(&mut self, uid: u32, id: InodeId) {
        if !self.directories.contains_key(&id) {
            return;
        }
        self.steps += 1;
        let own = self.uses.entry(uid).or_default();
        own.insert(id, self.steps);
        if own.len() <= KNOWN_MAX {
            return;
        }
        let mut steps: Vec<u64> = own.values().copied().collect();
        let median = *steps.select_nth_unstable(KNOWN_MAX / 2).1;
        let older: Vec<InodeId> = own.extract_if(|_, step| *step < median).map(|(id, _)| id).collect();
        for id in older.into_iter().filter(|id| !self.uses.values().any(|used| used.contains_key(id))) {
            self.directories.remove(&id);
            self.handover.remove(Topic::ListedDirectory, &id.0.to_be_bytes());
        }
    }

    fn number(&self, spot: &Spot) -> InodeId {
        let mut id = usual_number(spot);
        while self.known(id).is_some_and(|other| other.spot != *spot) {
            id = number_at(id.0 + 1);
        }
        id
    }

    /// The directory at a spot, if it has got a number here.
    pub(super) fn find_directory(&self, spot: &Spot) -> Option<(InodeId, ListedName)> {
        let id = self.number(spot);
        Some((id, self.directories.get(&id)?.clone()))
    }

    pub(super) fn give(&mut self, name: &ListedName) -> InodeId {
        let id = self.number(&name.spot);
        if name.shown != Shown::Directory {
            if self.files[0].len() >= KNOWN_MAX {
                self.files[1] = std::mem::take(&mut self.files[0]);
            }
            self.files[0].insert(id, name.clone());
        } else if let Entry::Vacant(place) = self.directories.entry(id) {
            place.insert(name.clone());
            let record = DirectoryRecord { id, spot: name.spot.clone(), time: name.time };
            self.handover.put(Topic::ListedDirectory, &id.0.to_be_bytes(), &record);
        }
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_directories_only_cost_their_user_those_that_are_unused() {
        let mut numbers = ListedNumbers::new(HandoverLog::unread()).unwrap();
        let visit = |numbers: &mut ListedNumbers, uid, path: String| {
            let spot = Spot { dir: InodeId::ROOT, path };
            let id = numbers.give(&ListedName { spot, shown: Shown::Directory, time: Timestamp(0) });
            numbers.touch(uid, id);
            id
        };
        let [shared, open, left] = ["shared", "open", "left"].map(|path| visit(&mut numbers, 1, path.into()));
        numbers.touch(2, shared);
        for number in 0..2 * KNOWN_MAX {
            visit(&mut numbers, 1, number.to_string());
            numbers.touch(1, open);
        }
        assert_eq!([shared, open, left].map(|id| numbers.get(id).is_some()), [true, true, false]);
        assert!(numbers.directories.len() <= KNOWN_MAX + 1);
    }
}
