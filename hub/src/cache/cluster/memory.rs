//! What a node remembers about versions of files, because it takes long to find out.

use crate::layout::etag::Naming;
use crate::layout::paths::TREE_MAX;
use crate::layout::tree::Tree;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use hfcache_base::meta::{Attr, Timestamp};
use hfcache_base::{InodeId, Kind};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Most hashes to remember.
const HASHES_MAX: usize = 50_000;

/// Size and time also show changes that are not saved yet.
type Version = (InodeId, u64, u64, Timestamp);
type Hashing = BoxFuture<'static, Result<String, Kind>>;
type Started = (Instant, Shared<Hashing>);

const fn version(file: &Attr) -> Version {
    (file.ino, file.data_version, file.size, file.mtime)
}

#[derive(Default)]
pub(crate) struct Memory {
    pub(super) trees: Trees,
    pub(super) hashes: Hashes,
}

/// Lists of files, with the sum of their sizes.
#[derive(Default)]
pub(crate) struct Trees(Mutex<(HashMap<Version, Arc<Tree>>, u64)>);

impl Trees {
    pub(super) fn get(&self, file: &Attr) -> Option<Arc<Tree>> {
        self.0.lock().0.get(&version(file)).cloned()
    }

    pub(super) fn put(&self, file: &Attr, tree: &Arc<Tree>) {
        let mut all = self.0.lock();
        if all.1 + file.size > TREE_MAX {
            *all = Default::default();
        }
        all.0.insert(version(file), Arc::clone(tree));
        all.1 += file.size;
    }
}

#[derive(Default)]
pub(crate) struct Hashes(Mutex<HashMap<(Version, Naming), Started>>);

impl Hashes {
    pub(super) fn get_or_start(
        &self,
        file: &Attr,
        naming: Naming,
        start: impl FnOnce() -> Hashing,
    ) -> Shared<Hashing> {
        let mut all = self.0.lock();
        if all.len() >= HASHES_MAX {
            all.clear();
        }
        all.entry((version(file), naming)).or_insert_with(|| (Instant::now(), start().shared())).1.clone()
    }

    pub(super) fn get(&self, file: &Attr, naming: Naming) -> Option<Shared<Hashing>> {
        self.0.lock().get(&(version(file), naming)).map(|(_, hashing)| hashing.clone())
    }

    /// Forgets a hash if it is at least this old.
    pub(super) fn forget(&self, file: &Attr, naming: Naming, age: Duration) {
        let mut all = self.0.lock();
        let key = (version(file), naming);
        if all.get(&key).is_some_and(|(since, _)| since.elapsed() >= age) {
            all.remove(&key);
        }
    }
}
