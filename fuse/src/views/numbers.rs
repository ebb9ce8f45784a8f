//! The inode numbers of names that only a list has. What is forgotten gets the same number again.

use hfcache_base::handover::{HandoverLog, Topic};
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::lists::{LISTED_NUMBERS, Shown, Spot};
use hfcache_base::{InodeId, Result, versioned};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

/// Most directories, and most links and blobs of one generation.
const KNOWN_MAX: usize = 1 << 16;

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
    /// The newer and the older links and blobs. So none is forgotten between its lookup and its use.
    files: [HashMap<InodeId, ListedName>; 2],
    /// Remembers the directories for the next process, because they may be a program's working directory.
    handover: Arc<HandoverLog>,
}

impl ListedNumbers {
    pub(super) fn new(handover: Arc<HandoverLog>) -> Result<Self> {
        let records = handover.all::<DirectoryRecord>(Topic::ListedDirectory)?.into_iter();
        let directories = records
            .map(|(_, DirectoryRecord { id, spot, time })| {
                (id, ListedName { spot, shown: Shown::Directory, time })
            })
            .collect();
        Ok(Self { directories, files: Default::default(), handover })
    }

    fn known(&self, id: InodeId) -> Option<&ListedName> {
        [&self.directories].into_iter().chain(&self.files).find_map(|names| names.get(&id))
    }

    pub(super) fn get(&self, id: InodeId) -> Option<ListedName> {
        self.known(id).cloned()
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
        } else if !self.directories.contains_key(&id) {
            if self.directories.len() >= KNOWN_MAX {
                self.directories.clear();
                self.handover.remove(Topic::ListedDirectory, &[]);
            }
            self.directories.insert(id, name.clone());
            let record = DirectoryRecord { id, spot: name.spot.clone(), time: name.time };
            self.handover.put(Topic::ListedDirectory, &id.0.to_be_bytes(), &record);
        }
        id
    }
}
