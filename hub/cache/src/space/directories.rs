//! The directories outside of `hub` whose content can be had again, and so makes way like a commit.
//!
//! [`plan`](super::plan) only knows their sizes and last uses. This file finds them, confirms that their bytes can go,
//! and drops those. So far, they are the directories of the mirror with copies of files in place.

use super::CacheSpace;
use super::compression::Saving;
use super::inventory::{ANSWER_AGE_MAX, BATCH, CacheScanner, DirectoryScan, FAILURE_BACKOFF, SCAN_AGE_MAX};
use super::plan::{Amounts, DirectoryInventory, EvictionPlan, Inventory, SpaceReason};
use crate::cache::cluster::entries::{ancestors, if_found};
use crate::cache::cluster::mirror::copies::MirrorCopy;
use crate::cache::cluster::removal::open::open_here;
use futures::future::{join_all, try_join_all};
use hfcache_base::meta::{Subject, Timestamp};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_layout::managed::ManagedSettings;
use hfcache_layout::mirror::{IMPORTED, decode};
use hfcache_layout::rules::keep::{CommitState, KeepReason, KeepRules, keep_reason};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A directory with more entries is only listed again if it has changed, or after a while.
const LISTED_MAX: u64 = 64;
/// How many files to look for in their source at once, and how long to wait for that.
const ASKED_MAX: usize = 16;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_CHECKS: usize = 16;
/// After so many directories without an answer, one eviction passes over all others. A tree that hangs must not keep
/// downloads waiting.
const UNANSWERED_MAX: usize = 2 * CONCURRENT_CHECKS;

/// What one eviction has found out about the directories whose turn has come.
#[derive(Default)]
pub(super) struct Confirmed {
    /// The files that may go.
    pub(super) files: BTreeMap<InodeId, Vec<MirrorCopy>>,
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
        let recorded = self.store.mirror().directories_with_copies().await?;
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
        let mut found = DirectoryInventory::new(dir, used);
        let look = |view: &dyn MetaView| {
            Ok((view.attr(dir)?, view.usage(Subject::Tree(dir))?, ancestors(view, dir)?))
        };
        let Some((attr, usage, above)) = if_found(self.meta.read_known(look).await)? else {
            return Ok(found);
        };
        found.state.is_pinned = above.iter().any(|dir| ordered.contains(dir));
        let version = (usage, attr.ctime);
        if let Some(scan) = self.directory_scans.lock().get(&dir).filter(|scan| scan.version == version) {
            return Ok(DirectoryInventory { path: scan.path.clone(), bytes: scan.bytes, ..found });
        }
        let copies = self.store.mirror().copies_in(dir).await?;
        let source = copies.first().map_or("", MirrorCopy::directory);
        found.path = decode(&format!("{IMPORTED}{source}")).to_string_lossy().into_owned();
        found.bytes = bytes_of(&copies);
        // The size of a directory is the number of its entries.
        if attr.size > LISTED_MAX {
            let (path, bytes) = (found.path.clone(), found.bytes);
            let scan = DirectoryScan { made: self.clock.now(), version, path, bytes };
            self.directory_scans.lock().insert(dir, scan);
        }
        Ok(found)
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
            let found = join_all(some.iter().map(|dir| self.droppable(*dir)).collect::<Vec<_>>()).await;
            confirmed.unanswered +=
                found.iter().filter(|it| matches!(it, Err(KeepReason::Unanswered))).count();
            answers.extend(some.iter().copied().zip(found));
        }
        let has_given_up = confirmed.unanswered >= UNANSWERED_MAX;
        for it in &mut inventory.directories {
            match answers.remove(&it.dir) {
                Some(Ok(files)) => {
                    it.bytes = bytes_of(&files);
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

    /// The files of a directory that may go, or why none may.
    pub(super) async fn droppable(&self, dir: InodeId) -> Result<Vec<MirrorCopy>, KeepReason> {
        self.find_droppable(dir).await.unwrap_or_else(|error| {
            tracing::info!(%dir, %error, "ask whether the copies of files in place can be had again");
            Err(KeepReason::Unanswered)
        })
    }

    async fn find_droppable(&self, dir: InodeId) -> Result<Result<Vec<MirrorCopy>, KeepReason>> {
        let mirror = self.store.mirror();
        let copies = mirror.copies_in(dir).await?;
        // An older use shows that no node has them open, because each renews the record while it has.
        let protection = self.store.removals().protection().await?;
        if mirror.last_use(dir).await?.is_none_or(|used| self.store.age(used) < protection) {
            let mut open = open_here(&self.store, dir).await?;
            open.extend(self.store.files.memory.open.programs.open_elsewhere(dir).await?);
            if open.contains(&dir) || copies.iter().any(|copy| open.contains(&copy.attr.ino)) {
                return Ok(Err(KeepReason::Open));
            }
        }
        let mut in_source = Vec::new();
        for some in copies.chunks(ASKED_MAX) {
            let asked: Vec<_> = some.iter().map(|copy| self.host.is_file_in_place(copy.attr.ino)).collect();
            let answer = self.clock.within(ANSWER_TIMEOUT, try_join_all(asked)).await;
            let answers = answer.ok_or(Kind::Unavailable)??;
            in_source.extend(some.iter().zip(answers).filter(|(_, has)| *has).map(|(copy, _)| copy.clone()));
        }
        let files = mirror.untouched_among(in_source).await?;
        Ok(if files.is_empty() { Err(KeepReason::Irreplaceable) } else { Ok(files) })
    }

    /// Drops files that [`Self::droppable`] has found, unless their directory has been used or ordered since. Returns
    /// their bytes.
    pub(super) async fn drop_directory(
        &self,
        (dir, path): (InodeId, &str),
        files: &[MirrorCopy],
        rules: KeepRules,
    ) -> Result<Result<u64, KeepReason>> {
        let (mirror, ordered) = (self.store.mirror(), self.host.ordered().await?);
        let above = self.meta.read_known(|view| ancestors(view, dir)).await?;
        let state = CommitState {
            is_pinned: above.iter().any(|dir| ordered.contains(dir)),
            idle: mirror.last_use(dir).await?.map(|used| self.store.age(used)),
            ..CommitState::default()
        };
        if let Some(reason) = keep_reason(&state, rules) {
            return Ok(Err(reason));
        }
        let bytes = mirror.drop_copies(files).await?;
        tracing::info!(target: "hfcache_audit", path, bytes, "evicted");
        metrics::counter!("hfcache_hub_evicted_bytes_total").increment(bytes);
        if let Err(error) = mirror.forget_if_empty(dir).await {
            tracing::debug!(path, %error, "take a directory out of the index of copies");
        }
        Ok(Ok(bytes))
    }

    /// Evicts the directories of a plan. Returns the bytes that this frees on the disks.
    pub(super) async fn evict_planned(
        &self,
        directories: &[(DirectoryInventory, Amounts)],
        confirmed: &Confirmed,
    ) -> Result<u64> {
        let Some(settings) = self.settings().await? else { return Ok(0) };
        let evict = async |(it, frees): &(DirectoryInventory, Amounts)| {
            let Some(files) = confirmed.files.get(&it.dir) else { return 0 };
            match self.drop_directory((it.dir, &it.path), files, KeepRules::automatic(&settings)).await {
                Ok(dropped) => dropped.unwrap_or(0).min(frees.disks),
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
