//! Finds out what takes the space, and why each commit stays. Reads listings and counters, and only a few
//! files, so that large repositories cost little.

use super::CacheSpace;
use super::compression::Saving;
use super::ledger::{Ledger, Purpose};
use super::plan::{CommitInventory, Inventory, Leftover, RepoInventory, SpaceReason};
use crate::cache::cluster::ExistingRepo;
use crate::cache::cluster::entries::if_found;
use crate::layout::etag::is_etag;
use crate::layout::managed::ManagedSettings;
use crate::layout::origin::Origin;
use crate::layout::paths::{BLOBS, DAMAGED, INCOMPLETE, PINS, RESUMABLE, RepoLock, UNFINISHED};
use crate::layout::repo_id::RepoId;
use crate::rules::keep::{CommitState, KeepReason, KeepRules, Replacement, keep_reason};
use hfcache_base::access::User;
use hfcache_base::limits::TRASH_SHARE;
use hfcache_base::meta::{Attr, Subject, Timestamp, Usage};
use hfcache_base::seam::{MetaView, MonotonicTime};
use hfcache_base::{Feature, InodeId, Kind, Result};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;
use tokio::task::consume_budget;

/// How long to pass over a commit after a failure.
pub(super) const FAILURE_BACKOFF: Duration = Duration::from_secs(15);
/// An unfinished file without a lock, such as that of an upload, is given up after this time.
const SILENCE_MAX: Duration = Duration::from_secs(3_600);
/// Background compression changes no counter.
const SCAN_AGE_MAX: Duration = Duration::from_secs(300);

/// By the directory of their repository.
pub(super) type RepoScans = BTreeMap<InodeId, RepoScan>;

/// What was found in a repository. It is used again while no file comes or goes, because a full cache takes
/// stock for almost every download.
#[derive(Clone)]
pub(super) struct RepoScan {
    made: MonotonicTime,
    usage: Usage,
    /// For each commit, the file that records its use, and the time in it.
    records: Vec<(InodeId, Timestamp)>,
    has_pins: bool,
    /// Without reasons.
    inventory: RepoInventory,
}

impl RepoScan {
    /// With the latest uses; `None` if anything else has changed.
    fn updated(&self, view: &dyn MetaView, dir: InodeId) -> Result<Option<Self>> {
        if view.usage(Subject::Tree(dir))? != self.usage {
            return Ok(None);
        }
        let mut scan = self.clone();
        for (inventory, (file, used)) in scan.inventory.commits.iter_mut().zip(&self.records) {
            let Some(now) = if_found(view.attr(*file))?.filter(|now| now.nlink > 0 && now.mtime >= *used)
            else {
                return Ok(None);
            };
            inventory.used = inventory.used.max(now.mtime);
        }
        Ok(Some(scan))
    }
}

/// Commits that this node could not evict, with the reason, and when to try again.
pub(super) type SkippedCommits = BTreeMap<(RepoId, String), (SpaceReason, MonotonicTime)>;

/// What applies to all repositories.
struct ScanContext<'a> {
    settings: &'a ManagedSettings,
    ledger: &'a Ledger,
    /// Directories that orders name, and all above them.
    ordered: BTreeSet<InodeId>,
    is_all_ordered: bool,
    open: BTreeSet<InodeId>,
    has_gateway: bool,
    is_any_compressed: bool,
    are_uses_current: bool,
}

/// A directory and all above it. Empty if it is gone.
pub(super) fn ancestors(view: &dyn MetaView, mut dir: InodeId) -> Result<Vec<InodeId>> {
    let mut found = Vec::new();
    while let Some(parent) = if_found(view.parent(dir))? {
        found.push(dir);
        if parent == dir {
            break;
        }
        dir = parent;
    }
    Ok(found)
}

impl CacheSpace {
    pub(super) async fn inventory(&self, settings: &ManagedSettings, ledger: &Ledger) -> Result<Inventory> {
        let (ordered, is_all_ordered) = self.orders().await?;
        let totals = self.meta.read_known(|view| view.totals()).await?;
        let saving = Saving { saved: totals.saved, of: totals.bytes };
        let all = ScanContext {
            settings,
            ledger,
            ordered,
            is_all_ordered,
            open: self.host.open_on_old_nodes().await?,
            has_gateway: self.host.has_gateway().await,
            is_any_compressed: totals.saved > 0,
            are_uses_current: self.are_uses_current(settings).await?,
        };
        self.skipped.lock().retain(|_, (_, until)| self.clock.now() < *until);
        let mut repos = Vec::new();
        self.scans.lock().retain(|_, scan| self.clock.now().since(scan.made) < SCAN_AGE_MAX);
        for (id, dir) in self.store.repos(None).await? {
            consume_budget().await;
            match if_found(self.repo_inventory(&id, dir.ino, &all).await) {
                Ok(inventory) => repos.extend(inventory),
                Err(e) if e.kind().is_transient() => return Err(e),
                Err(error) => tracing::warn!(repo = %id, %error, "look at a repository"),
            }
        }
        let (_, trash) = self.meta.oldest_trash(None, Usage::ALL).await?;
        Ok(Inventory {
            repos,
            saving,
            trash: saving.stored(trash.bytes),
            trash_kept: ledger.disks.size / TRASH_SHARE,
        })
    }

    /// The directories in which orders name something, and whether one names the whole cache.
    pub(super) async fn orders(&self) -> Result<(BTreeSet<InodeId>, bool)> {
        let hub = self.store.dir("").await?.ino;
        let named = self.host.ordered().await?;
        let find = |view: &dyn MetaView| {
            let mut dirs = BTreeSet::new();
            for dir in &named {
                dirs.extend(ancestors(view, *dir)?);
            }
            Ok((dirs, ancestors(view, hub)?.iter().any(|dir| named.contains(dir))))
        };
        self.meta.read_known(find).await
    }

    /// Of the repositories that a user may read, those that orders name or that have one of these
    /// directories.
    pub async fn ordered_or_in(&self, dirs: &BTreeSet<InodeId>, user: &User) -> Result<Vec<RepoId>> {
        let (ordered, is_all_ordered) = self.orders().await?;
        let mut repos = self.store.as_user(Some(user)).repos(None).await?;
        repos.retain(|(_, dir)| is_all_ordered || ordered.contains(&dir.ino) || dirs.contains(&dir.ino));
        Ok(repos.into_iter().map(|(id, _)| id).collect())
    }

    async fn repo_inventory(
        &self,
        id: &RepoId,
        dir: InodeId,
        all: &ScanContext<'_>,
    ) -> Result<RepoInventory> {
        let mut known = self.scans.lock().get(&dir).filter(|scan| scan.inventory.id == *id).cloned();
        if let Some(scan) = known.take() {
            known = self.meta.read_known(|view| scan.updated(view, dir)).await?;
        }
        let mut scan = match known {
            Some(scan) => scan,
            None => self.scan(&self.store.existing(id).await?.ok_or(Kind::NotFound)?, all).await?,
        };
        self.classify(dir, &mut scan, all).await?;
        Ok(scan.inventory)
    }

    async fn scan(&self, repo: &ExistingRepo, all: &ScanContext<'_>) -> Result<RepoScan> {
        // First, so that changes during the survey outdate it.
        let usage = self.meta.read_known(|view| view.usage(Subject::Tree(repo.dir().ino))).await?;
        let mut records = Vec::new();
        let names = Vec::from_iter(repo.commits().await?);
        let mut commits = Vec::new();
        for name in &names {
            let record = repo.use_record(name).await?;
            let used = record.as_ref().map(|(_, stat)| stat.modified).unwrap_or_default();
            records.extend(record.map(|(_, stat)| (InodeId(stat.inode.1), used)));
            commits.push(commit_inventory(repo, name, used).await?);
        }
        let blobs = repo.blob_attrs().await?;
        // The usual case needs no list of files.
        let is_simple = matches!(commits.as_slice(), [only] if only.is_download);
        let mut users = if is_simple { HashMap::new() } else { repo.commits_with(&names, &blobs).await? };
        let mut shares: BTreeMap<Vec<usize>, u64> = BTreeMap::new();
        for (name, blob) in &blobs {
            let users =
                if is_simple && is_etag(name) { vec![0] } else { users.remove(name).unwrap_or_default() };
            // Earlier releases only left access times. That of shared content says nothing about one commit.
            if let [only] = users[..] {
                commits[only].used = commits[only].used.max(blob.atime);
            }
            *shares.entry(users).or_default() += blob.allocated;
        }
        let unfinished =
            self.usage(&repo.id.path(UNFINISHED)).await? + self.usage(&repo.id.path(DAMAGED)).await?;
        *shares.entry(Vec::new()).or_default() += unfinished;
        let counted = unfinished + self.usage(&repo.id.path(BLOBS)).await?;
        *shares.entry(Vec::from_iter(0..commits.len())).or_default() += usage.bytes.saturating_sub(counted);
        let mut saving = Saving::default();
        if all.is_any_compressed {
            let mut files = Vec::from_iter(blobs.values());
            files.sort_unstable_by_key(|file| (file.allocated, file.ino));
            saving = self.meta.read_known(|view| Saving::estimate(view, &files)).await?;
        }
        let leftovers = self.leftovers(repo, &blobs, saving, all.ledger).await;
        // An unfinished file can be given up or completed without a change of the counters.
        let is_settled = records.len() == commits.len() && blobs.keys().all(|name| is_etag(name));
        let scan = RepoScan {
            made: self.clock.now(),
            usage,
            records,
            has_pins: self.store.find_in(repo.dir(), PINS).await?.is_some(),
            inventory: RepoInventory { id: repo.id.clone(), commits, shares, leftovers, saving },
        };
        if is_settled && self.meta.map().has(Feature::LastUses) {
            self.scans.lock().insert(repo.dir().ino, scan.clone());
        }
        Ok(scan)
    }

    async fn classify(&self, ino: InodeId, scan: &mut RepoScan, all: &ScanContext<'_>) -> Result<()> {
        let RepoInventory { id, commits, .. } = &mut scan.inventory;
        let pins = if scan.has_pins { Some(self.store.repo(id).pins().await?) } else { None };
        let dir = id.directory();
        let is_ordered = all.is_all_ordered || all.ordered.contains(&ino);
        // A new commit may rely on content that is there already.
        let is_growing = all.ledger.records.values().any(|record| {
            record.dir.ends_with(&dir) && matches!(record.purpose, Purpose::Upload | Purpose::Import)
        });
        for inventory in commits {
            let doubt = self.skipped.lock().get(&(id.clone(), inventory.commit.clone())).map(|doubt| doubt.0);
            let idle = self.age(inventory.used);
            let state = CommitState {
                is_pinned: is_ordered || pins.as_ref().is_some_and(|pins| pins.keep(&inventory.commit)),
                is_upload: inventory.is_upload,
                replacement: if !all.has_gateway || doubt == Some(SpaceReason::Kept) {
                    Replacement::Unavailable
                } else {
                    Replacement::Downloadable
                },
                is_open: all.open.contains(&ino),
                is_growing,
                // After an outage, nodes may not have recorded their uses yet.
                idle: Some(if all.are_uses_current { idle } else { Duration::ZERO }),
                ..CommitState::default()
            };
            (inventory.reason, inventory.free_in) =
                match keep_reason(&state, KeepRules::automatic(all.settings)) {
                    Some(KeepReason::Pinned | KeepReason::Branch | KeepReason::Tag) => {
                        (SpaceReason::Pinned, None)
                    }
                    Some(KeepReason::Upload) => (SpaceReason::Uploads, None),
                    Some(KeepReason::Irreplaceable | KeepReason::Unanswered) => (SpaceReason::Kept, None),
                    Some(KeepReason::Open | KeepReason::Growing) => (SpaceReason::InUse, None),
                    Some(KeepReason::RecentlyUsed) => {
                        (SpaceReason::InUse, Some(all.settings.protection().saturating_sub(idle)))
                    }
                    None if doubt == Some(SpaceReason::Skipped) => {
                        (SpaceReason::Skipped, Some(FAILURE_BACKOFF))
                    }
                    None => (SpaceReason::Evictable, None),
                };
        }
        Ok(())
    }

    async fn leftovers(
        &self,
        repo: &ExistingRepo,
        blobs: &HashMap<String, Attr>,
        saving: Saving,
        ledger: &Ledger,
    ) -> Vec<Leftover> {
        let dir = repo.id.directory();
        let is_continued = ledger.records.values().any(|record| record.dir == dir && record.granted > 0);
        let mut found = Vec::new();
        for (name, file) in blobs {
            let is_abandoned = match name.strip_suffix(RESUMABLE) {
                Some(etag) => {
                    !is_continued && !repo.io.is_locked(&repo.id.lock_path(RepoLock::Download(etag))).await
                }
                None => name.ends_with(INCOMPLETE) && self.age(file.mtime) > SILENCE_MAX,
            };
            if is_abandoned {
                found.push(Leftover {
                    name: name.clone(),
                    bytes: file.allocated,
                    stored: saving.stored(file.allocated),
                    modified: file.mtime,
                });
            }
        }
        found
    }
}

async fn commit_inventory(repo: &ExistingRepo, commit: &str, used: Timestamp) -> Result<CommitInventory> {
    let origin = repo.origin(commit).await?;
    let is_download = origin.as_ref().is_some_and(Origin::is_download);
    let is_upload = !is_download && repo.tree(commit).await?.is_some_and(|tree| tree.is_local());
    Ok(CommitInventory {
        commit: commit.to_owned(),
        reason: SpaceReason::Kept,
        used,
        free_in: None,
        is_download,
        is_upload,
        owner: origin.and_then(|origin| origin.uid),
    })
}
