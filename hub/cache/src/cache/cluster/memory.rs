//! What a node remembers about versions of files, because it takes long to find out.

pub mod programs;

use crate::budget::slots::Uid;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use hfcache_base::limits::BoundedMap;
use hfcache_base::meta::{Attr, Timestamp};
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_layout::etag::{Deserved, HashKind};
use hfcache_layout::managed::{ManagedSettings, SiteRules};
use hfcache_layout::paths::TREE_MAX;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::entry::Rules;
use hfcache_layout::tree::Tree;
use hfcache_layout::withdrawal::Withdrawn;
use parking_lot::Mutex;
use programs::OpenFiles;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Most hashes to remember.
const HASHES_MAX: usize = 50_000;
const ASKERS_MAX: usize = 10_000;
const DOWNLOADS_MAX: usize = 10_000;
/// A list is in use for so long after somebody has asked for it. Such lists may have this many bytes together.
const TREE_IN_USE: Duration = Duration::from_secs(10);
const TREES_IN_USE_MAX: u64 = 4 * TREE_MAX;
const TRIMMED_BYTES: u64 = 1 << 20;

/// Size and time also show changes that are not saved yet.
pub(crate) type Version = (InodeId, u64, u64, Timestamp);
type HashKey = (InodeId, u64, Timestamp, HashKind);
type Hashing = BoxFuture<'static, Result<Deserved, Kind>>;

/// A hash that is known or being computed.
struct Started {
    since: Instant,
    file: Attr,
    hashing: Shared<Hashing>,
}

/// Whether only root can write to a file or set its times. Size and mtime then identify its content.
pub(super) const fn is_sealed(file: &Attr) -> bool {
    file.uid == 0 && file.mode & 0o022 == 0
}

/// Whether a file has the same bytes with both attributes, in whichever chunks. The ctime of a sealed file
/// does not count, because links and attributes change it.
pub(super) fn is_same_content(now: &Attr, earlier: &Attr) -> bool {
    let is_untouched = now.size == earlier.size && now.mtime == earlier.mtime;
    now.has_content_of(earlier) || is_untouched && is_sealed(now) && is_sealed(earlier)
}

pub(crate) const fn version(file: &Attr) -> Version {
    (file.ino, file.data_version, file.size, file.mtime)
}

#[derive(Default)]
pub struct CacheMemory {
    pub(super) trees: Trees,
    pub(super) hashes: Hashes,
    pub(super) askers: Askers,
    pub(super) settings: LastSettings,
    pub rules: LastRules,
    /// `None` until this node has read them.
    pub withdrawn: Mutex<Option<KnownWithdrawals>>,
    pub downloaded: DownloadedBytes,
    pub open: OpenFiles,
}

#[derive(Default)]
pub struct LastRules(Mutex<Option<(SiteRules, Arc<Rules>)>>);

impl LastRules {
    pub(crate) fn compile(&self, rules: SiteRules) -> Result<Arc<Rules>> {
        if let Some((_, compiled)) = self.0.lock().as_ref().filter(|(of, _)| *of == rules) {
            return Ok(Arc::clone(compiled));
        }
        let compiled = Arc::new(Rules::new(&rules)?);
        *self.0.lock() = Some((rules, Arc::clone(&compiled)));
        Ok(compiled)
    }
}

#[derive(Clone)]
pub struct KnownWithdrawals {
    /// The version of the directory of withdrawals, if that exists.
    pub(crate) version: Option<Version>,
    pub all: Arc<Withdrawn>,
    /// Whether the list is known to be current. If not, it includes what the node knew before an outage or a
    /// restart.
    pub(crate) is_confirmed: bool,
}

/// What this gateway has downloaded since the record of use has last asked: by repository, commit and user.
#[derive(Default)]
pub struct DownloadedBytes(Mutex<BTreeMap<(RepoId, String, Uid), u64>>);

impl DownloadedBytes {
    pub fn add(&self, repo: &RepoId, commit: &str, uid: Uid, bytes: u64) {
        metrics::counter!("hfcache_hub_downloaded_bytes_total").increment(bytes);
        let mut all = self.0.lock();
        if all.len() < DOWNLOADS_MAX {
            *all.entry((repo.clone(), commit.to_owned(), uid)).or_default() += bytes;
        }
    }

    pub fn take(&self) -> BTreeMap<(RepoId, String, Uid), u64> {
        std::mem::take(&mut self.0.lock())
    }
}

/// The settings of a managed cache. Every request needs them, and so does periodic work on idle nodes.
#[derive(Default)]
pub(crate) struct LastSettings(Mutex<Option<(Version, ManagedSettings)>>);

impl LastSettings {
    pub(super) fn get(&self, file: &Attr) -> Option<ManagedSettings> {
        self.0.lock().as_ref().filter(|(of, _)| *of == version(file)).map(|(_, settings)| settings.clone())
    }

    pub(super) fn put(&self, file: &Attr, settings: ManagedSettings) {
        *self.0.lock() = Some((version(file), settings));
    }
}

/// Who has asked this node for files of which commit, by the directory of its list.
#[derive(Default)]
pub(crate) struct Askers(Mutex<BoundedMap<(InodeId, String, Uid), (), ASKERS_MAX>>);

impl Askers {
    pub(super) fn contains(&self, dir: InodeId, commit: &str, uid: Uid) -> bool {
        self.0.lock().contains_key(&(dir, commit.to_owned(), uid))
    }

    pub(super) fn insert(&self, dir: InodeId, commit: &str, uid: Uid) {
        self.0.lock().insert((dir, commit.to_owned(), uid), ());
    }
}

type UsedTrees = HashMap<Version, (Arc<Tree>, MonotonicTime)>;

/// Lists of files, each with its last use, and the sum of their sizes.
#[derive(Default)]
pub(crate) struct Trees(Mutex<(UsedTrees, u64)>);

impl Trees {
    pub(super) fn get(&self, file: &Attr, now: MonotonicTime) -> Option<Arc<Tree>> {
        let mut all = self.0.lock();
        let (tree, used) = all.0.get_mut(&version(file))?;
        *used = now;
        Some(Arc::clone(tree))
    }

    /// Forgets the lists that were used longest ago. Those in use get more room, because a job would otherwise have
    /// one parsed for each file that it opens.
    pub(super) fn put(&self, file: &Attr, tree: &Arc<Tree>, now: MonotonicTime) {
        let (trees, bytes) = &mut *self.0.lock();
        if trees.insert(version(file), (Arc::clone(tree), now)).is_none() {
            *bytes += file.size;
        }
        // In steps of some size, so that short lists do not each cost a look at all others.
        if *bytes <= TREE_MAX || *bytes / TRIMMED_BYTES == (*bytes - file.size) / TRIMMED_BYTES {
            return;
        }
        let mut by_use: Vec<_> = trees.iter().map(|(version, (_, used))| (*used, *version)).collect();
        by_use.sort_unstable();
        for (used, version @ (_, _, size, _)) in by_use {
            let room = if now.since(used) < TREE_IN_USE { TREES_IN_USE_MAX } else { TREE_MAX };
            if *bytes + TRIMMED_BYTES <= room {
                break;
            }
            trees.remove(&version);
            *bytes -= size;
        }
    }
}

const fn hash_key(file: &Attr, kind: HashKind) -> HashKey {
    (file.ino, file.size, file.mtime, kind)
}

#[derive(Default)]
pub(crate) struct Hashes(Mutex<BoundedMap<HashKey, Started, HASHES_MAX>>);

impl Hashes {
    pub(super) fn get_or_start(
        &self,
        file: &Attr,
        kind: HashKind,
        start: impl FnOnce() -> Hashing,
    ) -> Shared<Hashing> {
        let mut all = self.0.lock();
        let key = hash_key(file, kind);
        if let Some(started) = all.get(&key).filter(|started| is_same_content(file, &started.file)) {
            return started.hashing.clone();
        }
        let hashing = start().shared();
        all.insert(key, Started { since: Instant::now(), file: file.clone(), hashing: hashing.clone() });
        hashing
    }

    pub(super) fn has(&self, file: &Attr, kind: HashKind) -> bool {
        self.0.lock().get(&hash_key(file, kind)).is_some_and(|started| is_same_content(file, &started.file))
    }

    /// Forgets a hash if it is at least this old.
    pub(super) fn forget(&self, file: &Attr, kind: HashKind, age: Duration) {
        let mut all = self.0.lock();
        let key = hash_key(file, kind);
        if all.get(&key).is_some_and(|started| started.since.elapsed() >= age) {
            all.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_sim::mini::{ROOT, World};

    #[tokio::test]
    async fn the_lists_in_use_stay_in_memory_up_to_a_limit() {
        let root = World::empty().node().getattr(ROOT).await.unwrap();
        let list = |number| Attr { ino: InodeId(number), size: TREE_MAX / 3 - TRIMMED_BYTES, ..root.clone() };
        let (trees, at) = (Trees::default(), |seconds| MonotonicTime(Duration::from_secs(seconds)));
        let count = || trees.0.lock().0.len();
        (0..5).for_each(|number| trees.put(&list(number), &Arc::default(), at(0)));
        assert_eq!(count(), 5);
        assert!(trees.get(&list(0), at(100)).is_some());
        trees.put(&list(5), &Arc::default(), at(100));
        assert!(count() == 3 && trees.get(&list(0), at(100)).is_some());
        (6..30).for_each(|number| trees.put(&list(number), &Arc::default(), at(101)));
        assert_eq!(count(), 12);
    }
}
