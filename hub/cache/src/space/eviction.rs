//! Frees space, for a reservation or to keep the cache at its fill level. One node at a time does so.

use super::compression::Saving;
use super::directories::Confirmed;
use super::inventory::{Effort, FAILURE_BACKOFF, Skip};
use super::ledger::Ledger;
use super::plan::{Amounts, Capacity, EvictionPlan, EvictionScope, Inventory, Leftover, SpaceReason, Victim};
use super::upstream::{ask_upstream, replacement};
use super::{CacheSpace, derived};
use crate::cache::io::{CacheIo, Locked};
use crate::threads::task_failed;
use futures::future::{BoxFuture, join_all};
use hfcache_base::meta::{SetAttr, Usage};
use hfcache_base::{Kind, Result};
use hfcache_layout::managed::{Evictable, ManagedSettings};
use hfcache_layout::paths::{EVICTION_LOCK, RESUMABLE, RepoLock};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::keep::{KeepRules, Replacement};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

const CONCURRENT_CHECKS: usize = 16;
const CONCURRENT_REPOS: usize = 8;
/// How long an interrupted download can be continued if its space is not needed.
const LEFTOVER_AGE_MAX: Duration = Duration::from_secs(86_400);
/// How long not to look at all repositories again if nothing could be evicted. Whoever needs space meanwhile
/// evicts by themselves.
const STUCK_PAUSE_MIN: Duration = Duration::from_secs(10);
const STUCK_PAUSE_PER_REPO: Duration = Duration::from_millis(25);
/// How often to look at the fill level while a tree is being checked.
const LEVEL_INTERVAL: Duration = Duration::from_secs(2);
const ROOM_PAUSE: Duration = Duration::from_secs(1);
/// A write that has failed counts as this share of the disks, and as so many bytes at most.
const WRITE_SHARE: u64 = 10;
const WRITE_BYTES_MAX: u64 = 16 << 30;

/// The right to evict.
pub(super) struct EvictionLock {
    _in_cluster: Locked,
    _on_node: OwnedMutexGuard<()>,
}

/// A plan whose victims may go.
pub(super) struct Approved {
    pub(super) plan: EvictionPlan,
    /// What the upstream Hub has said about the victims.
    replacements: BTreeMap<(RepoId, String), Replacement>,
    confirmed: Confirmed,
    /// What compression saves in the trash.
    saving: Saving,
}

fn key(victim: &Victim) -> (RepoId, String) {
    (victim.repo.clone(), victim.inventory.commit.clone())
}

/// What has to go to bring the cache down to its lower level, if it is above the upper one with so many bytes
/// more. Requests that wait do not count, because they may still be refused.
pub(super) fn excess(settings: &ManagedSettings, ledger: &Ledger, more: u64) -> Amounts {
    let coming = ledger.granted().saturating_add(more);
    let excess = |of: Capacity, coming| settings.excess(of.size, of.used.saturating_add(coming)).unwrap_or(0);
    let quota = ledger.quota.map_or(0, |quota| excess(quota, ledger.for_quota(coming)));
    Amounts { disks: excess(ledger.usual_disks(), coming), quota }
}

impl CacheSpace {
    pub(super) async fn take_turn(&self) -> Result<EvictionLock> {
        let on_node = Arc::clone(&self.turn).lock_owned().await;
        if let Err(error) = self.uses.renew_uses().await {
            tracing::debug!(%error, "renew the records of use before eviction");
        }
        let in_cluster = self.store.lock(EVICTION_LOCK, true).await?;
        // Usage only shows what is in the log.
        self.meta.recorded().await?;
        Ok(EvictionLock { _in_cluster: in_cluster, _on_node: on_node })
    }

    /// Evicts if the cache is above its upper level. Call this every few seconds.
    pub fn keep_level(self: &Arc<Self>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let Some(settings) = self.settings().await? else { return Ok(()) };
            let ledger = self.ledger.read().await?;
            // A node that is still alive writes its reservation again.
            for name in &ledger.expired {
                self.ledger.remove_record(ledger.file, name).await?;
            }
            let has_work = match excess(&settings, &ledger, 0).most() {
                0 => ledger.evictions.problem.is_some(),
                _ => self.clock.now() >= *self.stuck_until.lock(),
            };
            if !has_work {
                return Ok(());
            }
            Box::pin(self.prepare_turn(&settings, &ledger)).await?;
            let turn = self.take_turn().await?;
            // Another node may have had its turn meanwhile.
            let Some(settings) = self.store.policy().await?.settings() else { return Ok(()) };
            let mut ledger = self.ledger.read().await?;
            let wanted = excess(&settings, &ledger, 0);
            if wanted.most() == 0 {
                return self.put_problem(&mut ledger, None).await;
            }
            let mut inventory = self.scanner.inventory(&settings, &ledger, Effort::Bounded).await?;
            let approved = self.approve(settings.evict, &mut inventory, wanted, EvictionScope::Routine).await;
            if !approved.plan.is_empty() {
                return self.carry_out(turn, approved).await;
            }
            if !self.uses.are_uses_current(&settings).await? {
                return Ok(());
            }
            let problem = format!(
                "the cache is more than {}% full, and nothing can be evicted: {}",
                settings.evict_above,
                inventory.summary(&ledger)
            );
            self.put_problem(&mut ledger, Some(problem)).await?;
            let soon = inventory.plan(wanted, EvictionScope::Within(FAILURE_BACKOFF));
            if soon.victims.is_empty() && soon.directories.is_empty() {
                self.pause_stocktaking(&inventory, STUCK_PAUSE_MIN);
            }
            Ok(())
        })
    }

    /// Does the slow parts of a routine eviction, without the lock. As long as space is not short, it waits for the
    /// checks of large trees. Their files would otherwise outlast all that is quicker to check.
    async fn prepare_turn(&self, settings: &ManagedSettings, ledger: &Ledger) -> Result<()> {
        let wanted = excess(settings, ledger, 0);
        if wanted.most() == 0 {
            return Ok(());
        }
        let inventory = self.scanner.inventory(settings, ledger, Effort::Full).await?;
        let plan = inventory.plan(wanted, EvictionScope::Routine);
        let is_short = |ledger: Ledger| ledger.tightest().free() < excess(settings, &ledger, 0).most();
        let mut checks = pin!(self.await_sources(&plan));
        while !is_short(self.ledger.read().await?)
            && self.clock.within(LEVEL_INTERVAL, &mut checks).await.is_none()
        {}
        Ok(())
    }

    /// Pauses a write outside of the cache that has found the disks full. Returns whether eviction is making
    /// room.
    pub async fn wait_for_room(self: &Arc<Self>) -> bool {
        let is_coming = Box::pin(self.make_room_for_write()).await.unwrap_or(false);
        if is_coming {
            self.clock.sleep(ROOM_PAUSE).await;
        }
        is_coming
    }

    /// Returns whether space is being freed. A write can fail below the upper level, because its bytes need room twice
    /// for a moment, and no longer show once it has failed. So it counts as a request of its own.
    async fn make_room_for_write(self: &Arc<Self>) -> Result<bool> {
        let Some(settings) = self.settings().await? else { return Ok(false) };
        let wanted = |ledger: &Ledger| {
            let bytes = (ledger.disks.size / WRITE_SHARE).min(WRITE_BYTES_MAX);
            Amounts { disks: excess(&settings, ledger, bytes).disks, quota: 0 }
        };
        let ledger = self.ledger.read().await?;
        if !self.host.may_change() {
            let is_due = excess(&settings, &ledger, 0).disks > 0 && ledger.evictions.problem.is_none();
            return Ok(is_due || ledger.deleted() > 0);
        }
        if ledger.deleted() > 0 || wanted(&ledger).disks == 0 || self.clock.now() < *self.stuck_until.lock() {
            return Ok(ledger.deleted() > 0);
        }
        // The turn then need not estimate what large repositories would free.
        Box::pin(self.scanner.inventory(&settings, &ledger, Effort::Full)).await?;
        let turn = self.take_turn().await?;
        let ledger = self.ledger.read().await?;
        if ledger.deleted() > 0 {
            return Ok(true);
        }
        let mut inventory = self.scanner.inventory(&settings, &ledger, Effort::Bounded).await?;
        let approved =
            self.approve(settings.evict, &mut inventory, wanted(&ledger), EvictionScope::Routine).await;
        if approved.plan.is_empty() {
            self.pause_stocktaking(&inventory, ROOM_PAUSE);
            return Ok(false);
        }
        tracing::info!(
            used = ledger.disks.used,
            size = ledger.disks.size,
            "evicting for a write that has failed"
        );
        self.carry_out(turn, approved).await.map(|()| true)
    }

    fn pause_stocktaking(&self, inventory: &Inventory, at_least: Duration) {
        let pause = STUCK_PAUSE_PER_REPO.saturating_mul(inventory.repos.len() as u32);
        *self.stuck_until.lock() = self.clock.now().after(pause.max(at_least));
    }

    async fn put_problem(&self, ledger: &mut Ledger, problem: Option<String>) -> Result<()> {
        if ledger.evictions.problem == problem {
            return Ok(());
        }
        if let (None, Some(problem)) = (&ledger.evictions.problem, &problem) {
            tracing::warn!("{problem}; see `hfcache space`");
        }
        ledger.evictions.problem = problem;
        self.ledger.put_evictions(ledger).await
    }

    /// Removes old unfinished files, and mends the index of directories.
    pub fn expire(self: &Arc<Self>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let Some(settings) = self.settings().await? else { return Ok(()) };
            derived::discover(&self.store).await?;
            // The counters only show what is in the log.
            self.meta.recorded().await?;
            let ledger = self.ledger.read().await?;
            let Inventory { repos, directories, .. } =
                self.scanner.inventory(&settings, &ledger, Effort::Full).await?;
            for directory in directories.iter().filter(|directory| directory.bytes == 0) {
                self.forget_if_empty(directory.dir).await?;
            }
            for repo in repos {
                for file in &repo.leftovers {
                    if self.store.age(file.modified) > LEFTOVER_AGE_MAX {
                        let _turn = self.take_turn().await?;
                        self.remove_leftover(&repo.id, file).await?;
                    }
                }
            }
            Ok(())
        })
    }

    /// Asks the upstream Hub about the commits whose turn has come, and the sources about the directories. Plans
    /// again without those that must stay.
    pub(super) async fn approve(
        &self,
        scope: Evictable,
        inventory: &mut Inventory,
        wanted: Amounts,
        reach: EvictionScope,
    ) -> Approved {
        let mut replacements = BTreeMap::new();
        let mut confirmed = Confirmed::default();
        let mut has_failed = false;
        let rules = KeepRules::Evict { scope, unused_for: Duration::ZERO };
        loop {
            let plan = inventory.plan(wanted, reach);
            let is_in_vain = reach == EvictionScope::Urgent && plan.unmet.most() > 0;
            if !is_in_vain
                && Box::pin(self.confirm_directories(inventory, &plan, rules, &mut confirmed)).await
            {
                continue;
            }
            if is_in_vain || plan.victims.iter().all(|victim| replacements.contains_key(&key(victim))) {
                return Approved { plan, replacements, confirmed, saving: inventory.saving };
            }
            // After a failure, ask ahead, so that many commits share one timeout.
            let mut batch =
                if has_failed { inventory.plan(Amounts::both(u64::MAX), reach) } else { plan }.victims;
            batch.retain(|victim| !replacements.contains_key(&key(victim)));
            batch.truncate(CONCURRENT_CHECKS);
            let checks: Vec<_> = batch.iter().map(|victim| self.replacement(victim)).collect();
            let answers = join_all(checks).await;
            for (victim, answer) in batch.iter().zip(answers) {
                replacements.insert(key(victim), answer);
                let reason = match answer {
                    Replacement::Downloadable | Replacement::Likely => continue,
                    _ if scope != Evictable::Downloads => continue,
                    Replacement::Unavailable => SpaceReason::Kept,
                    Replacement::Unanswered => SpaceReason::Skipped,
                };
                has_failed |= reason == SpaceReason::Skipped;
                self.skip(victim, reason);
                inventory.spare(victim, reason);
            }
        }
    }

    async fn replacement(&self, victim: &Victim) -> Replacement {
        let Victim { repo, inventory, .. } = victim;
        if inventory.state.is_upload || !(inventory.is_in_place || self.host.has_gateway().await) {
            return Replacement::Unavailable;
        }
        let commit = &inventory.commit;
        let is_late =
            self.scanner.skipped.lock().get(&key(victim)).is_some_and(|skip| skip.is_answered(inventory));
        let found = match inventory.answer {
            // Asking again would take just as long.
            Some(answer) if is_late => {
                replacement(&self.store, repo, commit, answer.offer).await.map(Replacement::earlier)
            }
            _ => ask_upstream(&self.store, repo, commit, self.host.offer(repo, commit)).await,
        };
        found.unwrap_or(Replacement::Unanswered)
    }

    fn skip(&self, victim: &Victim, reason: SpaceReason) {
        let skip = Skip { reason, since: self.clock.now(), answer: victim.inventory.answer };
        self.scanner.skipped.lock().insert(key(victim), skip);
    }

    /// Goes on if the caller gives up, so that no commit is left half removed.
    pub(super) async fn carry_out(self: &Arc<Self>, turn: EvictionLock, approved: Approved) -> Result<()> {
        let me = Arc::clone(self);
        let task = self.files.runtime().spawn(async move {
            let _turn = turn;
            me.remove_all(&approved).await
        });
        task.await.map_err(task_failed)?
    }

    async fn remove_all(&self, approved: &Approved) -> Result<()> {
        let Approved { plan, replacements, confirmed, saving } = approved;
        let mut deleted = 0;
        for (id, file) in &plan.leftovers {
            match self.remove_leftover(id, file).await {
                Ok(bytes) => deleted += bytes,
                Err(error) => tracing::warn!(repo = %id, %error, "remove an unfinished file"),
            }
        }
        if plan.trash > 0 {
            let (ids, sum) =
                self.meta.oldest_trash(None, Usage { bytes: saving.logical(plan.trash), inodes: 0 }).await?;
            tracing::warn!(
                entries = ids.len(),
                bytes = sum.bytes,
                "the cache needs room: deleting the oldest trash"
            );
            metrics::counter!("hfcache_trimmed_files_total").increment(sum.inodes);
            self.meta.empty_trash(ids).await?;
            deleted += saving.stored(sum.bytes);
        }
        let has_trash = self.meta.read_known(|view| view.trash_retention()).await? > 0;

        let mut repos: BTreeMap<&RepoId, Vec<&Victim>> = BTreeMap::new();
        for victim in &plan.victims {
            repos.entry(&victim.repo).or_default().push(victim);
        }
        for some in repos.into_values().collect::<Vec<_>>().chunks(CONCURRENT_REPOS) {
            let evictions: Vec<_> =
                some.iter().map(|victims| self.evict_together(victims, replacements, has_trash)).collect();
            deleted += join_all(evictions).await.into_iter().sum::<u64>();
        }
        deleted += Box::pin(self.evict_planned(&plan.directories, confirmed)).await?;
        self.meta.recorded().await?;
        // Otherwise the same space would be freed again while the disks catch up.
        let mut ledger = self.ledger.read().await?;
        ledger.evictions.freeing.push((self.clock.wall(), deleted));
        ledger.evictions.problem = None;
        self.ledger.put_evictions(&ledger).await
    }

    /// Removes victims of one repository. Returns the bytes that this frees on the disks.
    async fn evict_together(
        &self,
        victims: &[&Victim],
        replacements: &BTreeMap<(RepoId, String), Replacement>,
        has_trash: bool,
    ) -> u64 {
        let Some(repo) = victims.first().map(|victim| &victim.repo) else { return 0 };
        let replacement =
            |victim: &Victim| replacements.get(&key(victim)).copied().unwrap_or(Replacement::Unanswered);
        let chosen =
            victims.iter().map(|victim| (victim.inventory.commit.clone(), replacement(victim))).collect();
        let evicted = async {
            let dir = self.store.find(&repo.directory()).await?;
            let ordered = self.scanner.orders().await?.0;
            if dir.is_none_or(|dir| ordered.contains(&dir.ino)) {
                return Ok(BTreeSet::new());
            }
            self.host.remove(repo, &chosen).await
        };
        let commits = evicted.await.unwrap_or_else(|error| {
            tracing::warn!(%repo, %error, "evict commits; going on with others");
            victims.iter().for_each(|victim| self.skip(victim, SpaceReason::Skipped));
            BTreeSet::new()
        });
        let mut deleted = 0;
        for victim in victims.iter().filter(|victim| commits.contains(&victim.inventory.commit)) {
            let (commits, bytes) = (BTreeSet::from([&victim.inventory.commit]), victim.frees.quota);
            tracing::info!(target: "hfcache_audit", %repo, ?commits, bytes, "evicted");
            metrics::counter!("hfcache_hub_evicted_bytes_total").increment(bytes);
            if replacement(victim) == Replacement::Downloadable || !has_trash {
                deleted += victim.frees.disks;
            }
        }
        deleted
    }

    /// Returns the bytes that this frees on the disks.
    async fn remove_leftover(&self, id: &RepoId, file: &Leftover) -> Result<u64> {
        let _lock = match file.name.strip_suffix(RESUMABLE) {
            Some(etag) => match self.store.lock(&id.lock_path(RepoLock::Download(etag)), false).await {
                Err(e) if e.kind() == Kind::WouldBlock => return Ok(0),
                lock => Some(lock?),
            },
            None => None,
        };
        let path = id.blob_path(&file.name);
        let Some(found) = self.store.find(&path).await? else { return Ok(0) };
        if !self.store.remove(&path).await? {
            return Ok(0);
        }
        // The trash would keep its data.
        self.store.files.set_attr(found.ino, SetAttr { size: Some(0), ..SetAttr::default() }).await?;
        tracing::info!(repo = %id, bytes = found.allocated, "removed an unfinished file");
        self.store.absence().settle(id).await?;
        Ok(file.stored)
    }
}

impl Inventory {
    fn spare(&mut self, victim: &Victim, reason: SpaceReason) {
        let commits =
            self.repos.iter_mut().filter(|repo| repo.id == victim.repo).flat_map(|repo| &mut repo.commits);
        for inventory in commits.filter(|inventory| inventory.commit == victim.inventory.commit) {
            inventory.reason = reason;
            inventory.free_in = (reason == SpaceReason::Skipped).then_some(FAILURE_BACKOFF);
        }
    }
}
