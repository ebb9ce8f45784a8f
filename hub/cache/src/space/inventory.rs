//! Finds out what takes the space, and why each commit stays. Reads listings and counters, and only a few
//! files, so that large repositories cost little.

use super::compression::Saving;
use super::ledger::{Ledger, Purpose};
use super::plan::{CommitInventory, DirectoryInventory, Inventory, Leftover, RepoInventory, SpaceReason};
use super::uses::UseTracker;
use super::{SpaceHost, SpaceOptions};
use crate::cache::cluster::entries::{ancestors, if_found, pick};
use crate::cache::cluster::index::repo_view::{CommitFiles, RepoView, answer_in};
use crate::cache::cluster::store::Store;
use crate::cache::io::CacheIo;
use futures::future::join_all;
use hfcache_base::access::User;
use hfcache_base::limits::TRASH_SHARE;
use hfcache_base::meta::{Attr, Presence, Subject, Timestamp, Usage};
use hfcache_base::seam::{Clock, Meta, MetaView, MonotonicTime};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_layout::etag::is_etag;
use hfcache_layout::managed::ManagedSettings;
use hfcache_layout::paths::{BLOBS, DAMAGED, INCOMPLETE, PINS, RESUMABLE, RepoLock, SNAPSHOTS, UNFINISHED};
use hfcache_layout::pins::Pins;
use hfcache_layout::record::{CommitRecord, HubAnswer, Offer};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::keep::{CommitState, KeepReason, KeepRules, Replacement, keep_reason};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::consume_budget;

/// How long to pass over a commit after a failure.
pub(super) const FAILURE_BACKOFF: Duration = Duration::from_secs(15);
/// An unfinished file without a lock, such as that of an upload, is given up after this time.
const SILENCE_MAX: Duration = Duration::from_secs(3_600);
/// How long to believe that the upstream Hub lacks a commit, and an answer that has come late.
pub(super) const ANSWER_AGE_MAX: Duration = Duration::from_secs(600);
/// Background compression changes no counter.
pub(super) const SCAN_AGE_MAX: Duration = Duration::from_secs(300);
/// Repositories to look at in one view. A light member asks about them together.
pub(super) const BATCH: usize = 64;
/// Most blobs to list in one view.
const BLOBS_MAX: usize = 256;
/// A repository is large if it has more blobs and listed files than this.
const NAMES_MAX: u64 = 4_096;
/// How long a large repository that keeps growing is not scanned again, as a multiple of the time that a scan takes.
const RESTS: u32 = 20;

/// How closely an inventory looks at large repositories.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effort {
    /// It goes by their counters and by earlier scans. This is for whoever has the lock for eviction.
    Bounded,
    Full,
}

/// What was found in a repository. It is used again while no file comes or goes, because a full cache takes
/// stock for almost every download.
pub(super) struct RepoScan {
    made: MonotonicTime,
    rests_until: MonotonicTime,
    usage: Usage,
    blob_bytes: u64,
    /// An unfinished file can be given up or completed without a change of the counters.
    is_settled: bool,
    /// The ctime of its directory, which every eviction changes.
    changed: Timestamp,
    /// The file that records the use of each commit.
    use_files: Vec<Attr>,
    has_pins: bool,
    /// The inventory, without reasons.
    inventory: RepoInventory,
}

impl RepoScan {
    /// The inventory with the latest uses and answers; `None` if anything else has changed.
    fn updated(&self, view: &dyn MetaView, id: &RepoId, dir: InodeId) -> Result<Option<RepoInventory>> {
        if !self.is_settled
            || self.inventory.id != *id
            || if_found(view.usage(Subject::Tree(dir)))? != Some(self.usage)
            || view.attr(dir)?.ctime != self.changed
        {
            return Ok(None);
        }
        let mut inventory = self.inventory.clone();
        for (commit, then) in inventory.commits.iter_mut().zip(&self.use_files) {
            let now = if_found(view.attr(then.ino))?;
            let Some(now) = now.filter(|now| now.nlink > 0 && now.mtime >= then.mtime) else {
                return Ok(None);
            };
            commit.used = commit.used.max(now.mtime);
            if now.ctime != then.ctime {
                commit.answer = answer_in(view, now.ino)?;
            }
        }
        Ok(Some(inventory))
    }

    /// Whether the repository has the same commits, and has lost no bytes.
    fn has_only_grown(&self, survey: &Survey) -> bool {
        let commits = self.inventory.commits.iter().map(|commit| &commit.commit);
        self.changed == survey.changed
            && self.blob_bytes <= survey.blob_bytes
            && commits.eq(survey.commits.iter().map(|(commit, ..)| commit))
    }
}

/// What one view shows of a repository.
struct Survey {
    usage: Usage,
    changed: Timestamp,
    commits: Vec<(String, CommitFiles, Option<CommitRecord>)>,
    has_absent_commits: bool,
    blobs_dir: Option<InodeId>,
    /// `None` if there are many.
    blobs: Option<HashMap<String, Attr>>,
    blob_count: u64,
    /// The bytes of unfinished uploads and damaged files.
    unfinished: u64,
    blob_bytes: u64,
    /// The bytes of files that root has put into snapshots.
    added: u64,
    has_pins: bool,
}

impl Survey {
    fn of(repo: &RepoView<'_>, with_absent: bool) -> Result<Self> {
        let mut commits = Vec::new();
        let mut has_absent_commits = false;
        for (commit, files) in repo.commits()? {
            has_absent_commits |= files.is_absent();
            if with_absent || !files.is_absent() {
                let record = repo.record(&files)?;
                commits.push((commit, files, record));
            }
        }
        // The size of a directory is the number of its entries.
        let (blobs_dir, blob_count) = repo.part(BLOBS)?.map_or((None, 0), |dir| (Some(dir.ino), dir.size));
        let are_few = blob_count < BLOBS_MAX as u64;
        let blobs =
            if are_few { Some(repo.some_entries(BLOBS, BLOBS_MAX)?.into_iter().collect()) } else { None };
        Ok(Self {
            usage: repo.view.usage(Subject::Tree(repo.dir))?,
            changed: repo.view.attr(repo.dir)?.ctime,
            commits,
            has_absent_commits,
            blobs_dir,
            blobs,
            blob_count,
            added: repo.usage(SNAPSHOTS)?.bytes,
            unfinished: repo.usage(UNFINISHED)?.bytes + repo.usage(DAMAGED)?.bytes,
            blob_bytes: repo.usage(BLOBS)?.bytes,
            has_pins: repo.part(PINS)?.is_some(),
        })
    }

    /// Whether all blobs belong to the only commit, so that its list need not be read.
    fn is_one_download(&self) -> bool {
        matches!(&self.commits[..], [(_, _, Some(record))] if record.is_download())
            && !self.has_absent_commits
    }

    fn is_large(&self) -> bool {
        let lists = self.commits.iter().filter_map(|(_, _, record)| record.as_ref()?.list.as_ref());
        let listed = if self.is_one_download() { 0 } else { lists.map(|list| list.files).sum() };
        self.blob_count.saturating_add(listed) > NAMES_MAX
    }
}

/// What was found in a directory outside of `hub`.
pub(super) struct DirectoryScan {
    pub(super) made: MonotonicTime,
    /// Its usage and its ctime.
    pub(super) version: (Usage, Timestamp),
    pub(super) found: DirectoryInventory,
}

/// A commit that this node could not evict.
#[derive(Clone, Copy)]
pub(super) struct Skip {
    pub(super) reason: SpaceReason,
    pub(super) since: MonotonicTime,
    /// What its record said before.
    pub(super) answer: Option<HubAnswer>,
}

impl Skip {
    /// Whether the check that took too long has ended since.
    pub(super) fn is_answered(&self, commit: &CommitInventory) -> bool {
        self.reason == SpaceReason::Skipped && commit.answer != self.answer
    }
}

/// What applies to all repositories.
pub(super) struct ScanContext<'a> {
    settings: &'a ManagedSettings,
    ledger: &'a Ledger,
    effort: Effort,
    /// Directories that orders name, and all above them.
    ordered: BTreeSet<InodeId>,
    is_all_ordered: bool,
    has_gateway: bool,
    /// What compression saves on all files.
    saving: Saving,
    are_uses_current: bool,
    directories: Vec<DirectoryInventory>,
}

/// Makes inventories, and remembers what it has found in each repository.
pub struct CacheScanner {
    pub(super) meta: Arc<dyn Meta>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) host: Arc<dyn SpaceHost>,
    pub(super) store: Store,
    uses: Arc<UseTracker>,
    scans: Mutex<BTreeMap<InodeId, Arc<RepoScan>>>,
    pub(super) skipped: Mutex<BTreeMap<(RepoId, String), Skip>>,
    pub(super) directory_scans: Mutex<BTreeMap<InodeId, DirectoryScan>>,
    /// The directories that this node could not evict, with the reason and the time.
    pub(super) skipped_directories: Mutex<BTreeMap<InodeId, (SpaceReason, MonotonicTime)>>,
}

impl CacheScanner {
    pub(super) fn new(store: &Store, options: &SpaceOptions, uses: &Arc<UseTracker>) -> Self {
        Self {
            meta: Arc::clone(&options.meta),
            clock: Arc::clone(&options.clock),
            host: Arc::clone(&options.host),
            store: store.clone(),
            uses: Arc::clone(uses),
            scans: Mutex::default(),
            skipped: Mutex::default(),
            directory_scans: Mutex::default(),
            skipped_directories: Mutex::default(),
        }
    }

    pub(super) async fn inventory(
        &self,
        settings: &ManagedSettings,
        ledger: &Ledger,
        effort: Effort,
    ) -> Result<Inventory> {
        let (all, dirs) = self.begin_inventory(settings, ledger, effort).await?;
        self.inventory_of(&dirs, &all).await
    }

    /// Gathers what the scans of all repositories need, and lists the repositories.
    pub(super) async fn begin_inventory<'a>(
        &self,
        settings: &'a ManagedSettings,
        ledger: &'a Ledger,
        effort: Effort,
    ) -> Result<(ScanContext<'a>, Vec<(RepoId, Attr)>)> {
        let (ordered, is_all_ordered) = self.orders().await?;
        let totals = self.meta.read_known(|view| view.totals()).await?;
        let are_uses_current = self.uses.are_uses_current(settings).await?;
        let all = ScanContext {
            settings,
            ledger,
            effort,
            ordered,
            is_all_ordered,
            has_gateway: self.host.has_gateway().await,
            saving: Saving { saved: totals.saved, of: totals.bytes },
            are_uses_current,
            directories: Box::pin(self.directories(settings, are_uses_current)).await?,
        };
        let now = self.clock.now();
        self.skipped.lock().retain(|_, skip| now.since(skip.since) < ANSWER_AGE_MAX);
        let dirs = self.store.repos(None).await?;
        let present: HashSet<InodeId> = dirs.iter().map(|(_, dir)| dir.ino).collect();
        let is_recent = |scan: &RepoScan| totals.saved == 0 || now.since(scan.made) < SCAN_AGE_MAX;
        self.scans.lock().retain(|dir, scan| present.contains(dir) && is_recent(scan));
        Ok((all, dirs))
    }

    pub(super) async fn inventory_of(
        &self,
        dirs: &[(RepoId, Attr)],
        all: &ScanContext<'_>,
    ) -> Result<Inventory> {
        let mut repos = Vec::new();
        for some in dirs.chunks(BATCH) {
            for ((id, _), found) in some.iter().zip(self.repo_inventories(some, all).await?) {
                match if_found(found) {
                    Ok(inventory) => repos.extend(inventory),
                    Err(e) if e.kind().is_transient() => return Err(e),
                    Err(error) => tracing::warn!(repo = %id, %error, "look at a repository"),
                }
            }
        }
        let mut inventory = Inventory {
            repos,
            directories: all.directories.clone(),
            mirror: 0,
            is_quota_on_hub: all.ledger.is_quota_on_hub,
            saving: all.saving,
            trash: all.saving.stored(self.trash_bytes().await?),
            trash_kept: all.ledger.disks.size / TRASH_SHARE,
        };
        Box::pin(self.add_mirror(&mut inventory)).await.map(|()| inventory)
    }

    pub(super) async fn trash_bytes(&self) -> Result<u64> {
        Ok(self.meta.trash_usage().await?.values().map(|usage| usage.bytes).sum())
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

    /// Lists the repositories that a user may read, and that orders name or that have one of these
    /// directories.
    pub async fn ordered_or_in(&self, dirs: &BTreeSet<InodeId>, user: &User) -> Result<Vec<RepoId>> {
        let (ordered, is_all_ordered) = self.orders().await?;
        let mut repos = self.store.as_user(Some(user)).repos(None).await?;
        repos.retain(|(_, dir)| is_all_ordered || ordered.contains(&dir.ino) || dirs.contains(&dir.ino));
        Ok(repos.into_iter().map(|(id, _)| id).collect())
    }

    async fn repo_inventories(
        &self,
        repos: &[(RepoId, Attr)],
        all: &ScanContext<'_>,
    ) -> Result<Vec<Result<RepoInventory>>> {
        consume_budget().await;
        let scans: Vec<_> = repos.iter().map(|(_, dir)| self.scans.lock().get(&dir.ino).cloned()).collect();
        let update = |view: &dyn MetaView| {
            let one = |((id, dir), scan): (&(RepoId, Attr), &Option<Arc<RepoScan>>)| {
                let scan = scan.as_ref()?;
                scan.updated(view, id, dir.ino).ok()?.map(|inventory| (inventory, scan.has_pins))
            };
            Ok(repos.iter().zip(&scans).map(one).collect::<Vec<_>>())
        };
        let known = self.meta.read_known(update).await?;
        let mut found = Vec::new();
        for ((id, dir), known) in repos.iter().zip(known) {
            found.push(self.repo_inventory(id, dir.ino, known, all));
        }
        Ok(join_all(found).await)
    }

    async fn repo_inventory(
        &self,
        id: &RepoId,
        dir: InodeId,
        known: Option<(RepoInventory, bool)>,
        all: &ScanContext<'_>,
    ) -> Result<RepoInventory> {
        let (mut inventory, has_pins) = match known {
            Some(known) => known,
            None => {
                let scan = Box::pin(self.scan(id, dir, all, false)).await?;
                (scan.inventory.clone(), scan.has_pins)
            }
        };
        let pins = if has_pins { Box::pin(self.store.repo(id).pins()).await? } else { Pins::default() };
        self.classify(dir, &mut inventory, &pins, all);
        Ok(inventory)
    }

    async fn scan(
        &self,
        id: &RepoId,
        dir: InodeId,
        all: &ScanContext<'_>,
        with_absent: bool,
    ) -> Result<Arc<RepoScan>> {
        let began = self.clock.now();
        let read = move |view: &dyn MetaView| Survey::of(&RepoView::open(view, dir)?, with_absent);
        let mut survey = self.store.files.view(read).await?;
        for (commit, _, record) in survey.commits.iter_mut().filter(|(.., record)| record.is_none()) {
            *record = Some(Box::pin(self.store.repo(id).records().of(commit)).await?);
        }
        let earlier = self.scans.lock().get(&dir).cloned().filter(|scan| scan.has_only_grown(&survey));
        let is_resting = earlier.as_ref().is_some_and(|scan| began < scan.rests_until);
        let (is_large, is_one_download) = (survey.is_large(), survey.is_one_download());
        let is_estimate = is_large && (all.effort == Effort::Bounded || is_resting);
        let Survey { usage, changed, unfinished, has_pins, added, has_absent_commits, blob_bytes, .. } =
            survey;
        let existing = || async { self.store.existing(id).await?.ok_or(Error::from(Kind::NotFound)) };
        let (mut use_files, mut commits) = (Vec::new(), Vec::new());
        let mut shares: BTreeMap<Vec<usize>, u64> = BTreeMap::new();
        for (commit, files, record) in survey.commits {
            use_files.extend(files.use_file().cloned());
            // Eviction only takes the list of a commit that has no paths.
            if files.snapshot.as_ref().is_none_or(|snapshot| snapshot.size == 0) {
                shares.insert(vec![commits.len()], files.list_bytes());
            }
            commits.push(commit_inventory(commit, record.unwrap_or_default()));
        }
        let lists: u64 = shares.values().sum();
        let mut blobs = match survey.blobs {
            Some(blobs) => blobs,
            None if is_estimate => Box::pin(self.some_blobs(dir, earlier.as_deref())).await?,
            None => {
                Box::pin(pick(&self.store.files, survey.blobs_dir.ok_or(Kind::NotFound)?, takes_space))
                    .await?
            }
        };
        blobs.retain(|name, blob| takes_space(name, blob));
        if is_estimate {
            shares = estimated_shares(shares, commits.len(), blob_bytes, earlier.as_deref());
            for (commit, then) in commits.iter_mut().zip(earlier.iter().flat_map(|it| &it.inventory.commits))
            {
                commit.used = commit.used.max(then.used);
            }
            if let [only] = &mut commits[..] {
                only.used = blobs.values().map(|blob| blob.atime).fold(only.used, Timestamp::max);
            }
        } else {
            // The usual case needs no list of files.
            let mut users = HashMap::new();
            if !is_one_download {
                let names: Vec<_> = commits.iter().map(|commit| commit.commit.clone()).collect();
                users = Box::pin(async { existing().await?.commits_with(&names, &blobs).await }).await?;
            }
            // A crash can leave bytes that only absent commits have.
            let is_unused = |(name, blob): (&String, &Attr)| {
                blob.allocated > 0 && is_etag(name) && !users.contains_key(name)
            };
            if has_absent_commits && !with_absent && blobs.iter().any(is_unused) {
                return Box::pin(self.scan(id, dir, all, true)).await;
            }
            for (name, blob) in &blobs {
                let users = if is_one_download && is_etag(name) {
                    vec![0]
                } else {
                    users.remove(name).unwrap_or_default()
                };
                // A commit without a recorded use has only access times. That of shared content says nothing about it.
                if let [only] = users[..] {
                    commits[only].used = commits[only].used.max(blob.atime);
                }
                *shares.entry(users).or_default() += blob.allocated;
            }
        }

        *shares.entry(Vec::new()).or_default() += unfinished;
        let names = usage.bytes.saturating_sub(unfinished + blob_bytes + added + lists);
        let mut saving = Saving::default();
        if all.saving.saved > 0 {
            let mut files: Vec<_> = blobs.values().collect();
            files.sort_unstable_by_key(|file| (file.allocated, file.ino));
            saving = self.meta.read_known(|view| Saving::estimate(view, &files)).await?;
        }
        let leftovers = self.leftovers(id, &blobs, saving, all.ledger).await;
        let is_settled = blobs.keys().all(|name| is_etag(name));
        let is_downloading = blobs.keys().filter(|name| name.ends_with(INCOMPLETE)).count() > leftovers.len();
        let largest = match earlier {
            Some(earlier) if is_estimate => Arc::clone(&earlier.inventory.largest),
            _ => largest_blobs(&blobs).into(),
        };
        let inventory = RepoInventory {
            names,
            added,
            leftovers,
            is_downloading,
            saving,
            largest,
            is_estimate,
            ..RepoInventory::new(id.clone(), commits, shares)
        };
        let made = self.clock.now();
        let rests_until = made.after(made.since(began) * RESTS);
        let scan = Arc::new(RepoScan {
            made,
            rests_until,
            usage,
            blob_bytes,
            is_settled,
            changed,
            use_files,
            has_pins,
            inventory,
        });
        if !is_estimate {
            self.scans.lock().insert(dir, Arc::clone(&scan));
        }
        Ok(scan)
    }

    /// A sample of the blobs of a repository, and the unfinished files that an earlier scan has found.
    async fn some_blobs(&self, dir: InodeId, earlier: Option<&RepoScan>) -> Result<HashMap<String, Attr>> {
        let leftovers = earlier.map(|scan| scan.inventory.leftovers.clone()).unwrap_or_default();
        let read = move |view: &dyn MetaView| {
            let repo = RepoView::open(view, dir)?;
            let mut blobs: HashMap<_, _> = repo.some_entries(BLOBS, BLOBS_MAX)?.into_iter().collect();
            for file in &leftovers {
                blobs.extend(repo.find(BLOBS, &file.name)?.map(|attr| (file.name.clone(), attr)));
            }
            Ok(blobs)
        };
        self.store.files.view(read).await
    }

    /// Why a commit is passed over for now, if it is.
    fn doubt(&self, id: &RepoId, commit: &CommitInventory) -> Option<SpaceReason> {
        if commit.answer.is_some_and(|answer| {
            answer.offer == Offer::Nobody && self.store.age(answer.time) < ANSWER_AGE_MAX
        }) {
            return Some(SpaceReason::Kept);
        }
        let skipped = self.skipped.lock();
        let skip = if skipped.is_empty() { None } else { skipped.get(&(id.clone(), commit.commit.clone())) }?;
        let is_over = skip.is_answered(commit) || self.clock.now().since(skip.since) >= FAILURE_BACKOFF;
        (skip.reason == SpaceReason::Kept || !is_over).then_some(skip.reason)
    }

    fn classify(&self, ino: InodeId, repo: &mut RepoInventory, pins: &Pins, all: &ScanContext<'_>) {
        let RepoInventory { id, commits, .. } = repo;
        let is_ordered = all.is_all_ordered || all.ordered.contains(&ino);
        // A new commit may rely on content that is there already.
        let is_growing = all.ledger.records.values().any(|record| {
            matches!(record.purpose, Purpose::Upload | Purpose::Import)
                && record.dir.ends_with(&id.directory())
        });
        for inventory in commits {
            let doubt = self.doubt(id, inventory);
            let idle = self.store.age(inventory.used);
            inventory.state = CommitState {
                is_pinned: is_ordered || pins.keep(&inventory.commit),
                replacement: if !(all.has_gateway || inventory.is_in_place)
                    || doubt == Some(SpaceReason::Kept)
                {
                    Replacement::Unavailable
                } else {
                    Replacement::Downloadable
                },
                is_growing,
                // After an outage, nodes may not have recorded their uses yet.
                idle: Some(if all.are_uses_current { idle } else { Duration::ZERO }),
                ..inventory.state
            };
            (inventory.reason, inventory.free_in) =
                match keep_reason(&inventory.state, KeepRules::automatic(all.settings)) {
                    Some(KeepReason::RecentlyUsed) => {
                        (SpaceReason::InUse, Some(all.settings.protection().saturating_sub(idle)))
                    }
                    None if doubt == Some(SpaceReason::Skipped) => {
                        (SpaceReason::Skipped, Some(FAILURE_BACKOFF))
                    }
                    reason => (SpaceReason::of(reason), None),
                };
        }
    }

    async fn leftovers(
        &self,
        id: &RepoId,
        blobs: &HashMap<String, Attr>,
        saving: Saving,
        ledger: &Ledger,
    ) -> Vec<Leftover> {
        let dir = id.directory();
        let is_continued = ledger.records.values().any(|record| record.dir == dir && record.granted > 0);
        let mut found = Vec::new();
        for (name, file) in blobs {
            let is_abandoned = match name.strip_suffix(RESUMABLE) {
                Some(etag) => {
                    !is_continued && !self.store.is_locked(&id.lock_path(RepoLock::Download(etag))).await
                }
                None => name.ends_with(INCOMPLETE) && self.store.age(file.mtime) > SILENCE_MAX,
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

/// Whether a file in `blobs` is more than the name of content that was evicted or has never come.
fn takes_space(name: &str, blob: &Attr) -> bool {
    blob.presence() != Presence::Dropped || !is_etag(name)
}

/// The shares of a repository whose blobs are not listed. `lists` are the shares of its lists alone.
fn estimated_shares(
    lists: BTreeMap<Vec<usize>, u64>,
    commits: usize,
    blob_bytes: u64,
    earlier: Option<&RepoScan>,
) -> BTreeMap<Vec<usize>, u64> {
    let all = blob_bytes + lists.values().sum::<u64>();
    let (mut shares, seen) =
        earlier.map_or((lists, 0), |scan| (scan.inventory.shares.clone(), scan.blob_bytes));
    shares.remove(&Vec::new());
    // Any commit may need what no scan has seen.
    *shares.entry((0..commits).collect()).or_default() += blob_bytes - seen;
    let of_none = all.saturating_sub(shares.values().sum());
    *shares.entry(Vec::new()).or_default() += of_none;
    shares
}

/// The names and bytes of the largest blobs that are stored.
pub(super) fn largest_blobs(blobs: &HashMap<String, Attr>) -> Vec<(String, u64)> {
    let stored = blobs.iter().filter(|(name, blob)| is_etag(name) && blob.allocated > 0);
    let mut all: Vec<_> = stored.map(|(name, blob)| (blob.allocated, name)).collect();
    all.sort_unstable();
    all.into_iter().rev().take(BLOBS_MAX).map(|(bytes, name)| (name.clone(), bytes)).collect()
}

fn commit_inventory(commit: String, record: CommitRecord) -> CommitInventory {
    CommitInventory {
        state: CommitState { is_upload: record.is_only_here(), ..CommitState::default() },
        answer: record.answer,
        is_in_place: record.in_place().is_some(),
        owner: record.origin.and_then(|origin| origin.uid),
        ..CommitInventory::new(commit, record.used)
    }
}
