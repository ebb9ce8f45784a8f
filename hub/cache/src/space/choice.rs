//! Finds what gives way to one request. In a large cache, the few repositories that have gone unused for longest
//! are mostly enough, so the others only cost a look at their last use.

use super::CacheSpace;
use super::eviction::Approved;
use super::inventory::{BATCH, CacheScanner, Effort, ScanContext};
use super::ledger::Ledger;
use super::plan::{Amounts, EvictionScope, Inventory, SpaceReason};
use super::reservations::{SpaceRequest, SpaceTarget};
use crate::cache::cluster::index::repo_view::entries;
use hfcache_base::meta::{Attr, Timestamp};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::managed::ManagedSettings;
use hfcache_layout::paths::ORIGINS;
use hfcache_layout::repo_id::RepoId;
use tokio::task::consume_budget;

/// How many times more repositories to look at if those so far were not enough.
const GROWTH: usize = 4;

/// A time before which no commit of a repository was last used. Zero if that is unknown.
fn earliest_use(view: &dyn MetaView, repo: InodeId) -> Timestamp {
    let origins = view.lookup(repo, ORIGINS.as_bytes()).and_then(|dir| entries(view, dir.ino, usize::MAX));
    origins.into_iter().flatten().map(|(_, origin)| origin.mtime).min().unwrap_or_default()
}

/// Takes stock of more and more repositories, beginning with those that have gone unused for longest.
struct Stocktaking<'a> {
    scanner: &'a CacheScanner,
    context: ScanContext<'a>,
    /// With their [`earliest_use`], unless they are few.
    uses: Vec<Timestamp>,
    repos: Vec<(RepoId, Attr)>,
    count: usize,
}

impl Stocktaking<'_> {
    /// The next part of the cache that can free what is `wanted`, or else all of it. The scope says which.
    async fn next(&mut self, need: &SpaceRequest, wanted: Amounts) -> Result<(Inventory, EvictionScope)> {
        loop {
            let horizon = self.uses.get(self.count).copied();
            let repos = if horizon.is_some() { &self.repos[..self.count] } else { &self.repos };
            let mut inventory = self.scanner.inventory_of(repos, &self.context).await?;
            inventory.keep_for(need);
            let Some(horizon) = horizon else { return Ok((inventory, EvictionScope::Urgent)) };
            self.count *= GROWTH;
            inventory.keep_used_after(horizon);
            // Other repositories would go before the last of the trash.
            if inventory.plan(wanted, EvictionScope::Routine).unmet.most() == 0 {
                return Ok((inventory, EvictionScope::Routine));
            }
        }
    }
}

impl CacheScanner {
    async fn take_stock<'a>(
        &'a self,
        settings: &'a ManagedSettings,
        ledger: &'a Ledger,
        effort: Effort,
    ) -> Result<Stocktaking<'a>> {
        let (context, repos) = self.begin_inventory(settings, ledger, effort).await?;
        let (uses, repos) =
            if repos.len() > BATCH { self.by_earliest_use(repos).await? } else { (Vec::new(), repos) };
        Ok(Stocktaking { scanner: self, context, uses, repos, count: BATCH })
    }

    /// Like [`Stocktaking::next`], for a caller who does not have the lock for eviction.
    pub(super) async fn full_stock(
        &self,
        settings: &ManagedSettings,
        ledger: &Ledger,
        need: &SpaceRequest,
        wanted: Amounts,
    ) -> Result<Inventory> {
        Ok(self.take_stock(settings, ledger, Effort::Full).await?.next(need, wanted).await?.0)
    }

    /// Sorts repositories by [`earliest_use`], and also returns those times.
    async fn by_earliest_use(
        &self,
        dirs: Vec<(RepoId, Attr)>,
    ) -> Result<(Vec<Timestamp>, Vec<(RepoId, Attr)>)> {
        let mut uses = Vec::with_capacity(dirs.len());
        for some in dirs.chunks(BATCH) {
            consume_budget().await;
            let read = |view: &dyn MetaView| {
                Ok(some.iter().map(|(_, dir)| earliest_use(view, dir.ino)).collect::<Vec<_>>())
            };
            uses.extend(self.meta.read_known(read).await?);
        }
        let mut sorted: Vec<_> = uses.into_iter().zip(dirs).collect();
        sorted.sort_by_key(|(used, _)| *used);
        Ok(sorted.into_iter().unzip())
    }
}

impl CacheSpace {
    /// The inventory has all repositories if the plan does not free what is `wanted`.
    pub(super) async fn choose(
        &self,
        settings: &ManagedSettings,
        ledger: &Ledger,
        need: &SpaceRequest,
        wanted: Amounts,
    ) -> Result<(Inventory, Approved)> {
        let mut stock = self.scanner.take_stock(settings, ledger, Effort::Bounded).await?;
        loop {
            let (mut inventory, scope) = stock.next(need, wanted).await?;
            let approved = self.approve(settings.evict, &mut inventory, wanted, scope).await;
            if approved.plan.unmet.most() == 0 || scope == EvictionScope::Urgent {
                return Ok((inventory, approved));
            }
        }
    }
}

impl Inventory {
    /// A request cannot get space from what it builds on.
    fn keep_for(&mut self, need: &SpaceRequest) {
        for directory in self.directories.iter_mut().filter(|it| need.target == SpaceTarget::Mirror(it.dir)) {
            (directory.reason, directory.free_in) = (directory.reason.min(SpaceReason::InUse), None);
        }
        for repo in self.repos.iter_mut().filter(|repo| need.repo() == Some(&repo.id)) {
            repo.leftovers.retain(|file| !need.resumes.contains(&file.name));
            for inventory in
                repo.commits.iter_mut().filter(|inventory| Some(&inventory.commit) == need.commit.as_ref())
            {
                inventory.reason = inventory.reason.min(SpaceReason::InUse);
                inventory.free_in = None;
            }
        }
    }

    /// Repositories that were not looked at may have older commits than these.
    fn keep_used_after(&mut self, horizon: Timestamp) {
        let commits = self.repos.iter_mut().flat_map(|repo| &mut repo.commits);
        for commit in commits.filter(|commit| commit.used > horizon) {
            commit.reason = commit.reason.min(SpaceReason::InUse);
        }
        for directory in self.directories.iter_mut().filter(|directory| directory.used > horizon) {
            directory.reason = directory.reason.min(SpaceReason::InUse);
        }
    }
}
