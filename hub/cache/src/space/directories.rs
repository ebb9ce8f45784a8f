//! The directories outside of `hub` whose content can be had again, and so makes way like a commit.
//!
//! [`plan`](super::plan) only knows their sizes and last uses. This file finds them, confirms that their bytes can go,
//! and drops those. They are the directories of the mirror with copies of files in place, and those of
//! [`derived`](super::derived).

use super::CacheSpace;
use super::compression::Saving;
use super::derived::DerivedDirectory;
use super::inventory::{ANSWER_AGE_MAX, BATCH, CacheScanner, DirectoryScan, FAILURE_BACKOFF, SCAN_AGE_MAX};
use super::plan::{Amounts, DirectoryInventory, EvictionPlan, Inventory, SpaceReason};
use crate::cache::cluster::entries::{ancestors, if_found};
use crate::cache::cluster::mirror::copies::MirrorCopy;
use crate::cache::cluster::removal::open::open_here;
use crate::threads::task_failed;
use futures::TryFutureExt;
use futures::future::{BoxFuture, join_all, try_join_all};
use hfcache_base::meta::{Subject, Timestamp};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::managed::ManagedSettings;
use hfcache_layout::mirror::in_mount;
use hfcache_layout::rules::keep::{CommitState, KeepReason, KeepRules, Replacement, keep_reason};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A directory with more entries is only listed again if it has changed, or after a while.
const LISTED_MAX: u64 = 64;
const CONCURRENT_CHECKS: usize = 16;
/// After so many directories without an answer, one eviction passes over all others. A tree that hangs must not keep
/// downloads waiting.
const UNANSWERED_MAX: usize = 2 * CONCURRENT_CHECKS;
/// How long the cluster's own eviction waits until a directory is deleted. The rest happens without its lock.
const DELETION_WAIT: Duration = Duration::from_secs(2);

/// What may go of a directory.
pub(super) enum Droppable {
    Copies(Vec<MirrorCopy>),
    Derived(DerivedDirectory, Replacement),
}

impl Droppable {
    fn bytes(&self) -> u64 {
        match self {
            Self::Copies(copies) => bytes_of(copies),
            Self::Derived(directory, _) => directory.bytes,
        }
    }

    const fn skips_trash(&self) -> bool {
        matches!(self, Self::Copies(_) | Self::Derived(_, Replacement::Downloadable))
    }
}

/// What one eviction has found out about the directories whose turn has come.
#[derive(Default)]
pub(super) struct Confirmed {
    files: BTreeMap<InodeId, Droppable>,
    unanswered: usize,
}

fn bytes_of(copies: &[MirrorCopy]) -> u64 {
    copies.iter().map(|copy| copy.attr.allocated).sum()
}

impl CacheScanner {
    /// Lists the directories, with the reasons for which the cluster's own eviction keeps them.
    pub(super) async fn directories(
        &self,
        settings: &ManagedSettings,
        are_uses_current: bool,
    ) -> Result<Vec<DirectoryInventory>> {
        let recorded = self.store.directory_uses().all().await?;
        let now = self.clock.now();
        self.directory_scans.lock().retain(|_, scan| now.since(scan.made) < SCAN_AGE_MAX);
        self.skipped_directories.lock().retain(|_, (reason, since)| {
            now.since(*since) < if *reason == SpaceReason::Kept { ANSWER_AGE_MAX } else { FAILURE_BACKOFF }
        });
        let ordered = if recorded.is_empty() { BTreeSet::new() } else { self.host.ordered().await? };
        let mut found = Vec::new();
        for some in recorded.chunks(BATCH) {
            let scans: Vec<_> =
                some.iter().map(|(dir, used)| self.directory(*dir, *used, &ordered)).collect();
            found.extend(try_join_all(scans).await?);
        }
        for it in &mut found {
            let idle = self.store.age(it.used);
            // After an outage, nodes may not have recorded their uses yet.
            it.state.idle = Some(if are_uses_current { idle } else { Duration::ZERO });
            it.decide(keep_reason(&it.state, KeepRules::automatic(settings)));
            match self.skipped_directories.lock().get(&it.dir) {
                _ if it.reason == SpaceReason::InUse => {
                    it.free_in = Some(settings.protection().saturating_sub(idle));
                }
                Some((SpaceReason::Kept, _)) if it.kept.is_none() => {
                    it.decide(Some(KeepReason::Irreplaceable))
                }
                Some(_) if it.kept.is_none() => it.skip(),
                _ => {}
            }
        }
        Ok(found)
    }

    async fn directory(
        &self,
        dir: InodeId,
        used: Timestamp,
        ordered: &BTreeSet<InodeId>,
    ) -> Result<DirectoryInventory> {
        let look = |view: &dyn MetaView| {
            Ok((view.attr(dir)?, view.usage(Subject::Tree(dir))?, ancestors(view, dir)?))
        };
        let Some((attr, usage, above)) = if_found(self.meta.read_known(look).await)? else {
            return Ok(DirectoryInventory::new(dir, used));
        };
        let version = (usage, attr.ctime);
        let known = self
            .directory_scans
            .lock()
            .get(&dir)
            .filter(|scan| scan.version == version)
            .map(|scan| scan.found.clone());
        let mut found = match known {
            Some(found) => DirectoryInventory { used, ..found },
            None => {
                let found = self.scan_directory(DirectoryInventory::new(dir, used)).await?;
                // The size of a directory is the number of its entries.
                if attr.size > LISTED_MAX || found.owner.is_some() {
                    let scan = DirectoryScan { made: self.clock.now(), version, found: found.clone() };
                    self.directory_scans.lock().insert(dir, scan);
                }
                found
            }
        };
        found.state.is_pinned = above.iter().any(|dir| ordered.contains(dir));
        Ok(found)
    }

    /// Fills in what can go of a directory.
    fn scan_directory(&self, empty: DirectoryInventory) -> BoxFuture<'_, Result<DirectoryInventory>> {
        Box::pin(async move {
            if let Some(derived) = DerivedDirectory::find(&self.store, empty.dir).await? {
                let state = CommitState { replacement: derived.assumed_replacement(), ..empty.state };
                let DerivedDirectory { path, bytes, attr, .. } = derived;
                return Ok(DirectoryInventory { path, bytes, owner: Some(attr.uid), state, ..empty });
            }
            let copies = self.store.mirror().copies_in(empty.dir).await?;
            let path =
                in_mount(copies.first().map_or("", MirrorCopy::directory)).to_string_lossy().into_owned();
            Ok(DirectoryInventory { path, bytes: bytes_of(&copies), ..empty })
        })
    }

    /// Adds the mirror to an inventory. Bytes that it shares with a blob are only free when both have gone, so on the
    /// disks they count for the one that stays longer.
    pub(super) async fn add_mirror(&self, inventory: &mut Inventory) -> Result<()> {
        let mirror = self.store.mirror();
        let Some(top) = mirror.top().await? else { return Ok(()) };
        inventory.mirror = self.meta.read_known(|view| view.usage(Subject::Tree(top))).await?.bytes;
        let mut directories: BTreeMap<_, _> =
            inventory.directories.iter_mut().map(|directory| (directory.dir, directory)).collect();
        for repos in inventory.repos.chunks_mut(BATCH) {
            let lookups: Vec<_> = repos.iter().map(|repo| mirror.places_of_hashes(&repo.largest)).collect();
            let places = try_join_all(lookups).await?;
            for (repo, places) in repos.iter_mut().zip(places) {
                let reason = repo.commits.iter().map(|commit| commit.reason).min();
                let mut saved = 0;
                for (dir, bytes) in places {
                    let Some(directory) = directories.get_mut(&dir) else {
                        saved += bytes;
                        continue;
                    };
                    directory.in_blobs += bytes;
                    if reason.is_some_and(|reason| reason < directory.reason) {
                        directory.stays.disks += bytes;
                    } else {
                        saved += bytes;
                    }
                }
                repo.mirrored = Saving { saved, of: repo.shares.values().sum() };
            }
        }
        Ok(())
    }
}

impl DirectoryInventory {
    fn skip(&mut self) {
        self.kept = Some(KeepReason::Unanswered);
        (self.reason, self.free_in) = (SpaceReason::Skipped, Some(FAILURE_BACKOFF));
    }
}

impl CacheSpace {
    /// Checks some of the directories that a plan takes, and corrects the inventory. Returns whether there were any
    /// left, so that the caller has to plan again.
    pub(super) async fn confirm_directories(
        &self,
        inventory: &mut Inventory,
        plan: &EvictionPlan,
        rules: KeepRules,
        confirmed: &mut Confirmed,
    ) -> bool {
        let due =
            plan.directories.iter().map(|(it, _)| it.dir).filter(|dir| !confirmed.files.contains_key(dir));
        let due: Vec<InodeId> = due.collect();
        let mut answers = BTreeMap::new();
        for some in due.chunks(CONCURRENT_CHECKS) {
            if confirmed.unanswered >= UNANSWERED_MAX {
                break;
            }
            let found =
                join_all(some.iter().map(|dir| self.droppable(*dir, rules)).collect::<Vec<_>>()).await;
            confirmed.unanswered +=
                found.iter().filter(|it| matches!(it, Err(KeepReason::Unanswered))).count();
            answers.extend(some.iter().copied().zip(found));
        }
        let has_given_up = confirmed.unanswered >= UNANSWERED_MAX;
        for it in &mut inventory.directories {
            match answers.remove(&it.dir) {
                Some(Ok(files)) => {
                    it.bytes = files.bytes();
                    confirmed.files.insert(it.dir, files);
                }
                Some(Err(KeepReason::Open)) => it.decide(Some(KeepReason::Open)),
                Some(Err(reason)) => {
                    if reason == KeepReason::Unanswered {
                        it.skip()
                    } else {
                        it.decide(Some(reason))
                    }
                    self.scanner.skipped_directories.lock().insert(it.dir, (it.reason, self.clock.now()));
                }
                None if has_given_up && it.kept.is_none() && !confirmed.files.contains_key(&it.dir) => {
                    it.skip()
                }
                None => {}
            }
        }
        !due.is_empty()
    }

    /// What may go of a directory, or why nothing may.
    pub(super) fn droppable(
        &self,
        dir: InodeId,
        rules: KeepRules,
    ) -> BoxFuture<'_, Result<Droppable, KeepReason>> {
        let find = async move {
            let Some(derived) = DerivedDirectory::find(&self.store, dir).await? else {
                return self.droppable_copies(dir).await;
            };
            // Nodes only tell which files they have open directly in a directory.
            if self.is_protected(dir).await? {
                return Ok(Err(KeepReason::Open));
            }
            let replacement = derived.replacement(&self.store, self.host.as_ref()).await?;
            let reason = keep_reason(&CommitState { replacement, ..CommitState::default() }, rules);
            Ok(reason.map_or(Ok(Droppable::Derived(derived, replacement)), Err))
        };
        Box::pin(find.unwrap_or_else(move |error| {
            tracing::info!(%dir, %error, "ask whether the content of a directory can be had again");
            Err(KeepReason::Unanswered)
        }))
    }

    /// If its last use is older, no node has anything in or below a directory open.
    async fn is_protected(&self, dir: InodeId) -> Result<bool> {
        let protection = self.store.removals().protection().await?;
        Ok(self.store.directory_uses().last(dir).await?.is_none_or(|used| self.store.age(used) < protection))
    }

    /// The files directly in a directory that any node has open. The directory itself stands for all of them.
    async fn open_files_of(&self, dir: InodeId) -> Result<BTreeSet<InodeId>> {
        if !self.is_protected(dir).await? {
            return Ok(BTreeSet::new());
        }
        let mut open = open_here(&self.store, dir).await?;
        open.extend(self.store.files.memory.open.programs.open_elsewhere(dir).await?);
        Ok(open)
    }

    async fn droppable_copies(&self, dir: InodeId) -> Result<Result<Droppable, KeepReason>> {
        let open = self.open_files_of(dir).await?;
        if !open.is_empty() {
            let copies = self.store.mirror().copies_in(dir).await?;
            if open.contains(&dir) || copies.iter().any(|copy| open.contains(&copy.attr.ino)) {
                return Ok(Err(KeepReason::Open));
            }
        }
        let Some(files) = self.copies_in_source(dir).await? else { return Ok(Err(KeepReason::Unanswered)) };
        Ok(if files.is_empty() { Err(KeepReason::Irreplaceable) } else { Ok(Droppable::Copies(files)) })
    }

    /// Drops what [`Self::droppable`] has found, unless its directory has been used or ordered since. Returns its bytes.
    /// A deletion that takes longer than `wait` goes on in the background.
    pub(super) fn drop_directory<'a>(
        &'a self,
        (dir, path): (InodeId, &'a str),
        what: &'a Droppable,
        rules: KeepRules,
        wait: Option<Duration>,
    ) -> BoxFuture<'a, Result<Result<u64, KeepReason>>> {
        Box::pin(async move {
            let ordered = self.host.ordered().await?;
            let above = self.meta.read_known(|view| ancestors(view, dir)).await?;
            let state = CommitState {
                is_pinned: above.iter().any(|dir| ordered.contains(dir)),
                idle: self.store.directory_uses().last(dir).await?.map(|used| self.store.age(used)),
                ..CommitState::default()
            };
            if let Some(reason) = keep_reason(&state, rules) {
                return Ok(Err(reason));
            }
            let bytes = match what {
                Droppable::Copies(copies) => self.store.mirror().drop_copies(copies).await?,
                Droppable::Derived(then, _) => {
                    let now = DerivedDirectory::find(&self.store, dir).await?;
                    let Some(now) = now.filter(|now| now.is_unchanged(then)) else {
                        return Ok(Err(KeepReason::RecentlyUsed));
                    };
                    let deletion = self
                        .files
                        .runtime()
                        .spawn(now.set_aside(self.store.clone(), what.skips_trash()).await?);
                    let ended = match wait {
                        Some(wait) => self.clock.within(wait, deletion).await,
                        None => Some(deletion.await),
                    };
                    ended.map_or(Ok(()), |ended| ended.map_err(task_failed)?)?;
                    then.bytes
                }
            };
            tracing::info!(target: "hfcache_audit", path, bytes, "evicted");
            metrics::counter!("hfcache_hub_evicted_bytes_total").increment(bytes);
            if let Err(error) = self.forget_if_empty(dir).await {
                tracing::debug!(path, %error, "take a directory out of the index");
            }
            Ok(Ok(bytes))
        })
    }

    /// Takes a directory out of the index if it has nothing to evict.
    pub(super) async fn forget_if_empty(&self, dir: InodeId) -> Result<()> {
        let scan = || self.scanner.scan_directory(DirectoryInventory::new(dir, Timestamp::default()));
        let uses = self.store.directory_uses();
        // Whoever has added a file in between has still found the record.
        if scan().await?.bytes == 0 && uses.forget(dir).await? && scan().await?.bytes > 0 {
            uses.record(dir).await?;
        }
        Ok(())
    }

    /// Evicts the directories of a plan. Returns the bytes that this frees on the disks.
    pub(super) async fn evict_planned(
        &self,
        directories: &[(DirectoryInventory, Amounts)],
        confirmed: &Confirmed,
    ) -> Result<u64> {
        let Some(settings) = self.settings().await? else { return Ok(0) };
        let (rules, has_trash) = (KeepRules::automatic(&settings), self.store.files.has_trash().await?);
        let evict = async |(it, frees): &(DirectoryInventory, Amounts)| {
            let Some(what) = confirmed.files.get(&it.dir) else { return 0 };
            match self.drop_directory((it.dir, &it.path), what, rules, Some(DELETION_WAIT)).await {
                Ok(Ok(bytes)) if what.skips_trash() || !has_trash => bytes.min(frees.disks),
                Ok(_) => 0,
                Err(error) => {
                    tracing::warn!(path = it.path, %error, "evict a directory; going on with others");
                    let skip = (SpaceReason::Skipped, self.clock.now());
                    self.scanner.skipped_directories.lock().insert(it.dir, skip);
                    0
                }
            }
        };
        let mut deleted = 0;
        for some in directories.chunks(CONCURRENT_CHECKS) {
            deleted += join_all(some.iter().map(evict).collect::<Vec<_>>()).await.into_iter().sum::<u64>();
        }
        Ok(deleted)
    }
}
