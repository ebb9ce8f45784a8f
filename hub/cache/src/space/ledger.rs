//! What all nodes know about space that is promised or about to be free. The records are extended attributes
//! of the lock file for eviction, because those can be written when the cache is full.

use super::plan::{Amounts, Capacity};
use super::{SpaceHost, SpaceOptions};
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::store::Store;
use crate::cache::cluster::stored::is_in_managed_cache;
use crate::cache::io::CacheIo;
use hfcache_base::limits::{CALL_TIMEOUT, GIB, MIB, ORPHAN_GRACE};
use hfcache_base::meta::{Op, Quota, Subject, Timestamp, XattrMode};
use hfcache_base::seam::{Chunks, Clock, Meta, MetaView, MonotonicTime};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_layout::mirror::{IMPORTED, STAGING};
use hfcache_layout::paths::{EVICTION_LOCK, HUB};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(super) const RECORD_PREFIX: &str = "trusted.hfcache.claim.";
const NOTES: &str = "trusted.hfcache.eviction";
/// What begins the name of a directory that a reservation knows by its inode.
const MIRROR_MARK: char = '#';
/// A reservation that its node does not renew ends after this time.
pub(super) const RECORD_LIFETIME: Duration = Duration::from_secs(30);
/// How long it takes until the disks show the space of a deleted file as free, and how many bytes add a
/// second.
const FREEING_DELAY: Duration = ORPHAN_GRACE.saturating_add(Duration::from_secs(4));
const FREED_PER_SECOND: u64 = 16 * GIB;
/// Disks that stay smaller for longer have really shrunk, unless a node is away.
const DIP_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Purpose {
    Download,
    /// All files that `hfcache pull` has selected.
    Pull,
    Import,
    Upload,
}

/// What one node has reserved in one directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReservationRecord {
    /// A path in the cache, or a [`mirror_directory`].
    pub(super) dir: String,
    pub(super) purpose: Purpose,
    /// Bytes that may still be written.
    pub(super) granted: u64,
    /// The usage of the directory when they are. So everybody sees the progress, and no byte counts twice.
    pub(super) target: u64,
    /// Further bytes that later requests must leave to it, and its place in the queue.
    pub(super) waiting: u64,
    pub(super) since: Timestamp,
    pub(super) renewed: Timestamp,
}

/// What eviction remembers between passes. Only the holder of the lock changes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct EvictionState {
    /// Bytes that were deleted a moment ago.
    pub(super) freeing: Vec<(Timestamp, u64)>,
    /// Bytes for which updates of branches have made space, and since when.
    pub(super) updates: (Timestamp, u64),
    /// Why eviction does not reach its goal.
    pub(super) problem: Option<String>,
}

/// The account at one moment.
pub(super) struct Ledger {
    pub(super) file: InodeId,
    pub(super) disks: Capacity,
    /// How much larger they were a moment ago, or before a node went away.
    dip: u64,
    is_storage_away: bool,
    /// The tightest one on the cache.
    pub(super) quota: Option<Capacity>,
    /// Whether that one is on `hub` itself, and so leaves out the mirror.
    pub(super) is_quota_on_hub: bool,
    /// The reservations, by the name of their attribute.
    pub(super) records: BTreeMap<String, ReservationRecord>,
    pub(super) expired: Vec<String>,
    pub(super) evictions: EvictionState,
}

impl Ledger {
    /// Reservations on one directory are mostly for the same files, so the largest counts.
    pub(super) fn sum(&self, bytes: impl Fn(&ReservationRecord) -> u64) -> u64 {
        let mut dirs: BTreeMap<&str, u64> = BTreeMap::new();
        for record in self.records.values() {
            let most = dirs.entry(&record.dir).or_default();
            *most = bytes(record).max(*most);
        }
        dirs.into_values().fold(0, u64::saturating_add)
    }

    pub(super) fn granted(&self) -> u64 {
        self.sum(|record| record.granted)
    }

    /// The part of some reserved bytes that counts for the quota.
    pub(super) fn for_quota(&self, bytes: u64) -> u64 {
        let is_outside = |dir: &str| self.is_quota_on_hub && dir.starts_with(MIRROR_MARK);
        bytes.saturating_sub(self.sum(|record| if is_outside(&record.dir) { record.granted } else { 0 }))
    }

    /// The account with only those limits that apply to a directory.
    pub(super) fn for_directory(mut self, dir: &str) -> Self {
        if self.is_quota_on_hub && dir.starts_with(MIRROR_MARK) {
            self.quota = None;
        }
        self
    }

    pub(super) fn reserved(&self) -> u64 {
        self.sum(|record| record.granted.saturating_add(record.waiting))
    }

    /// What the disks get back without eviction. A transfer has a staging file and shards before its reservation
    /// shrinks.
    fn freeing(&self) -> u64 {
        let staged = if self.is_storage_away { 0 } else { self.granted().saturating_mul(2) };
        self.deleted().saturating_add(self.dip.min(staged))
    }

    /// The disks as they will be again, so that the restart of a node evicts nothing. A third of the free
    /// space must be there now, for writers that reserve none.
    pub(super) fn usual_disks(&self) -> Capacity {
        let free = self.disks.free().saturating_add(self.freeing());
        Capacity {
            size: self.disks.size.saturating_add(self.dip.min(free.saturating_mul(2))),
            used: self.disks.used.saturating_sub(self.deleted()),
        }
    }

    pub(super) fn deleted(&self) -> u64 {
        self.evictions.freeing.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add)
    }

    /// The limit with less free space.
    pub(super) fn tightest(&self) -> Capacity {
        self.quota.filter(|quota| quota.free() <= self.disks.free()).unwrap_or(self.disks)
    }

    /// Whether the tighter limit is a quota.
    pub(super) fn is_quota(&self) -> bool {
        self.quota == Some(self.tightest())
    }

    /// What is missing to write so many bytes now. Some space is left for lists of files, and on the disks
    /// for writes that their figures do not show yet.
    pub(super) fn lack(&self, bytes: u64) -> Amounts {
        let lack =
            |of: Capacity, bytes, spare: u64| of.used.saturating_add(bytes).saturating_sub(of.size - spare);
        let of_quota = |quota: Capacity| lack(quota, self.for_quota(bytes), (quota.size / 500).min(64 * MIB));
        Amounts {
            disks: lack(self.disks, bytes, (self.disks.size / 25).min(16 * GIB)),
            quota: self.quota.map_or(0, of_quota),
        }
    }

    /// What has to be deleted so that all reservations fit, and so many bytes more.
    pub(super) fn shortage(&self, more: u64) -> Amounts {
        self.lack(self.reserved().saturating_add(more)).minus(Amounts { disks: self.freeing(), quota: 0 })
    }
}

fn read_json<T: DeserializeOwned>(view: &dyn MetaView, ino: InodeId, name: &str) -> Result<Option<T>> {
    Ok(view.xattr(ino, name.as_bytes())?.and_then(|json| serde_json::from_slice(&json).ok()))
}

fn find(view: &dyn MetaView, dir: InodeId, path: &str) -> Result<InodeId> {
    path.split('/').try_fold(dir, |dir, name| Ok(view.lookup(dir, name.as_bytes())?.ino))
}

/// How a reservation names a directory of the mirror.
pub(super) fn mirror_directory(dir: InodeId) -> String {
    format!("{MIRROR_MARK}{}", dir.0)
}

fn usage(view: &dyn MetaView, hub: InodeId, path: &str) -> Result<u64> {
    let below = |dir: Result<InodeId>| -> Result<u64> {
        Ok(if_found(dir.and_then(|dir| view.usage(Subject::Tree(dir))))?.map_or(0, |usage| usage.bytes))
    };
    let Some(dir) = path.strip_prefix(MIRROR_MARK).and_then(|dir| dir.parse().ok()) else {
        return below(find(view, hub, path));
    };
    // The files of the mirror grow in its staging directory.
    let staging = view.parent(hub).and_then(|root| find(view, root, &format!("{IMPORTED}/{STAGING}")));
    Ok(below(Ok(InodeId(dir)))? + below(staging)?)
}

/// Why eviction does not reach its goal in the managed cache in `root`.
pub fn eviction_problem(view: &dyn MetaView, root: InodeId) -> Option<String> {
    let hub = find(view, root, HUB).ok().filter(|hub| is_in_managed_cache(view, root, *hub, None))?;
    read_json::<EvictionState>(view, find(view, hub, EVICTION_LOCK).ok()?, NOTES).ok()??.problem
}

/// Reads and writes the ledger.
pub(super) struct LedgerStore {
    meta: Arc<dyn Meta>,
    chunks: Arc<dyn Chunks>,
    clock: Arc<dyn Clock>,
    host: Arc<dyn SpaceHost>,
    store: Store,
    /// The largest recent size of the disks, and when it was seen.
    peak: Mutex<(u64, MonotonicTime)>,
}

impl LedgerStore {
    pub(super) fn new(store: &Store, options: &SpaceOptions) -> Self {
        Self {
            meta: Arc::clone(&options.meta),
            chunks: Arc::clone(&options.chunks),
            clock: Arc::clone(&options.clock),
            host: Arc::clone(&options.host),
            store: store.clone(),
            peak: Mutex::default(),
        }
    }

    pub(super) async fn file(&self) -> Result<InodeId> {
        if self.store.find(EVICTION_LOCK).await?.is_none() {
            drop(self.store.lock(EVICTION_LOCK, true).await?);
        }
        Ok(self.store.find(EVICTION_LOCK).await?.ok_or(Kind::NotFound)?.ino)
    }

    pub(super) async fn read(&self) -> Result<Ledger> {
        let hub = self.store.dir("").await?.ino;
        let file = self.file().await?;
        self.chunks.refresh_space().await;
        let space = self.chunks.space();
        let disks = Capacity { size: space.total, used: space.total.saturating_sub(space.free) };
        let is_storage_away = self.host.is_storage_away();
        let dip = self.dip(disks.size, is_storage_away);
        let stored = |view: &dyn MetaView| {
            let mut records: Vec<(String, Option<ReservationRecord>)> = Vec::new();
            let names = view.xattrs(file)?.into_iter().filter_map(|name| String::from_utf8(name).ok());
            for name in names.filter(|name| name.starts_with(RECORD_PREFIX)) {
                records.push((name.clone(), read_json(view, file, &name)?));
            }
            Ok((records, read_json::<EvictionState>(view, file, NOTES)?.unwrap_or_default()))
        };
        let (stored, mut evictions) = self.meta.read(CALL_TIMEOUT, stored).await?;
        evictions.freeing.retain(|(deleted, bytes)| {
            self.store.age(*deleted) < FREEING_DELAY + Duration::from_secs(bytes / FREED_PER_SECOND)
        });
        // In one view, so that what a reservation has written is either used or still reserved.
        let measure = |view: &dyn MetaView| {
            let quotas = view.quotas_on(hub)?;
            let quota = Quota::tightest_of_trees(&quotas);
            let is_quota_on_hub = quota.is_some_and(|quota| quota.subject == Subject::Tree(hub));
            let quota =
                quota.and_then(|quota| Some(Capacity { size: quota.limit.bytes?, used: quota.used.bytes }));
            let mut records = BTreeMap::new();
            let mut expired = Vec::new();
            for (name, record) in stored.clone() {
                let Some(record) = record.filter(|record| self.store.age(record.renewed) < RECORD_LIFETIME)
                else {
                    expired.push(name);
                    continue;
                };
                let granted =
                    record.granted.min(record.target.saturating_sub(usage(view, hub, &record.dir)?));
                records.insert(name, ReservationRecord { granted, ..record });
            }
            Ok(Ledger {
                file,
                disks,
                dip,
                is_storage_away,
                quota,
                is_quota_on_hub,
                records,
                expired,
                evictions: evictions.clone(),
            })
        };
        self.meta.read_known(measure).await
    }

    fn dip(&self, size: u64, is_storage_away: bool) -> u64 {
        let now = self.clock.now();
        let mut peak = self.peak.lock();
        if is_storage_away {
            peak.1 = now;
        }
        if size >= peak.0 || now.since(peak.1) > DIP_MAX {
            *peak = (size, now);
        }
        peak.0 - size
    }

    /// The bytes below a path of the cache.
    pub(super) async fn usage(&self, path: &str) -> Result<u64> {
        let hub = self.store.dir("").await?.ino;
        self.meta.read_known(|view| usage(view, hub, path)).await
    }

    pub(super) async fn put_evictions(&self, ledger: &Ledger) -> Result<()> {
        self.put_record(ledger.file, NOTES, &ledger.evictions).await
    }

    pub(super) async fn put_record<T: Serialize + Sync>(
        &self,
        ino: InodeId,
        name: &str,
        record: &T,
    ) -> Result<()> {
        let value = serde_json::to_vec(record)
            .map_err(|e| Error::new(Kind::Internal, "encode a record").with_source(e))?;
        let op = Op::SetXattr { ino, name: name.into(), value, mode: XattrMode::Any, kill_sgid: false };
        self.meta.commit(op).await.map(drop)
    }

    pub(super) async fn remove_record(&self, ino: InodeId, name: &str) -> Result<()> {
        match if_found(self.meta.commit(Op::RemoveXattr { ino, name: name.into() }).await) {
            Err(e) if e.kind() == Kind::NoData => Ok(()),
            removed => removed.map(drop),
        }
    }
}
