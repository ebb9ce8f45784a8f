//! Where the space is, from the same figures that eviction uses.

use super::inventory::Effort;
use super::ledger::Ledger;
use super::plan::{Amounts, BytesByReason, EvictionScope, Inventory, SpaceReason, add, reasons_text};
use super::{CacheSpace, derived};
use crate::threads::run_on;
use futures::future::BoxFuture;
use hfcache_base::access::User;
use hfcache_base::meta::{Subject, Timestamp};
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::managed::Evictable;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::units;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const NEXT_MAX: usize = 100;
/// Output of `space --json`. Scripts depend on it: add fields, but never remove any.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SpaceReport {
    /// Whether `size` is a quota, and not that of the disks. The trash does not count for a quota.
    pub is_quota: bool,
    pub size: u64,
    pub free: u64,
    /// The size of all files of the cluster, and what compression leaves of it. Without redundancy.
    pub logical: u64,
    pub stored: u64,
    /// The largest download that would be accepted now.
    pub room: u64,
    /// Percent; `None` if eviction is off.
    pub evict_above: Option<u8>,
    /// The ordinary user whom it is for.
    pub viewer: Option<u32>,
    /// Adds up to what is not free, or to more if repositories share content. These are stored bytes, unless the size
    /// is a quota.
    pub reasons: BytesByReason,
    pub trash: u64,
    /// Why eviction does not reach its goal.
    pub problem: Option<String>,
    /// The largest first, as are the owners.
    pub repos: Vec<RepoSpace>,
    pub owners: Vec<OwnerSpace>,
    /// What would be evicted next, in order.
    pub next: Vec<NextEviction>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RepoSpace {
    pub repo: String,
    pub bytes: u64,
    /// The size after compression. An estimate if the repository has many files.
    pub stored: u64,
    pub reasons: BytesByReason,
    /// Who has uploaded or imported commits.
    pub uids: BTreeSet<u32>,
    pub unused_seconds: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct OwnerSpace {
    /// `None` for downloads, which belong to the cache.
    pub uid: Option<u32>,
    /// Filled in by who knows the names of users.
    pub name: String,
    /// The owner's bytes: if there is a limit, those that count towards it. The reasons also include what
    /// counts for no quota.
    pub bytes: u64,
    pub limit: Option<u64>,
    /// How many of the bytes are prepared datasets and compiled kernels.
    #[serde(default)]
    pub prepared: u64,
    pub reasons: BytesByReason,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NextEviction {
    /// Empty for a directory outside of `hub`.
    pub repo: String,
    /// `None` for an unfinished file, and for a directory.
    pub commit: Option<String>,
    /// The path of a directory in the mount. Only root sees such rows.
    pub path: Option<String>,
    pub bytes: u64,
    pub unused_seconds: u64,
}

impl Inventory {
    /// What takes the space of the tighter limit.
    fn reasons(&self, ledger: &Ledger) -> BytesByReason {
        let mut sums = BytesByReason::new();
        let tighter = |amounts: Amounts| if ledger.is_quota() { amounts.quota } else { amounts.disks };
        for repo in &self.repos {
            for (reason, _, bytes) in repo.parts() {
                add(&mut sums, reason, tighter(repo.amounts(bytes)));
            }
        }
        let mut mirror = self.mirror;
        for directory in &self.directories {
            add(&mut sums, directory.reason, tighter(self.amounts_of(directory)));
            if directory.owner.is_none() {
                mirror = mirror.saturating_sub(directory.bytes);
            }
        }
        let quota = if self.is_quota_on_hub { 0 } else { mirror };
        let mirror = tighter(Amounts { disks: self.saving.stored(mirror), quota });
        // Equal files of the mirror are stored once.
        add(&mut sums, SpaceReason::Mirror, mirror.min(ledger.tightest().used));
        if !ledger.is_quota() {
            add(&mut sums, SpaceReason::Trash, self.trash);
        }
        let other = ledger.tightest().used.saturating_sub(sums.values().sum());
        // What was just evicted stays on the disks for some seconds.
        let leaving = if ledger.is_quota() { 0 } else { ledger.deleted().min(other) };
        add(&mut sums, SpaceReason::Evictable, leaving);
        add(&mut sums, SpaceReason::Other, other - leaving);
        add(&mut sums, SpaceReason::Reserved, ledger.reserved());
        sums
    }

    /// What takes the space, for a message that everybody may see. It leaves out small amounts.
    pub(super) fn summary(&self, ledger: &Ledger) -> String {
        let size = ledger.tightest().size;
        let mut reasons = self.reasons(ledger);
        reasons.retain(|_, bytes| *bytes > size / 1_000);
        if reasons.is_empty() {
            return format!("its size is {}", units::bytes(size));
        }
        format!("its {} hold {}", units::bytes(size), reasons_text(&reasons))
    }
}

impl CacheSpace {
    /// Everything, as root may see it.
    pub fn report(self: &Arc<Self>) -> BoxFuture<'_, Result<SpaceReport>> {
        Box::pin(async move {
            let me = Arc::clone(self);
            run_on(self.files.runtime(), async move { me.make_report().await }).await
        })
    }

    /// Keeps the totals, the repositories that this user may read, and their own share. `None` is anybody.
    pub async fn report_for(
        self: &Arc<Self>,
        mut report: SpaceReport,
        user: Option<&User>,
    ) -> Result<SpaceReport> {
        let uid = user.map(|user| user.uid);
        if uid == Some(0) {
            return Ok(report);
        }
        let readable = self.store.as_user(user).repos(None).await?;
        let readable: BTreeSet<_> = readable.iter().map(|(id, _)| id.to_string()).collect();
        report.viewer = uid;
        report.repos.retain(|repo| readable.contains(&repo.repo));
        report.next.retain(|next| readable.contains(&next.repo));
        report.owners.retain(|owner| uid.is_some() && owner.uid == uid);
        if uid.is_some() && report.owners.is_empty() {
            let me = Arc::clone(self);
            let own = run_on(self.files.runtime(), async move { me.owner(uid, BytesByReason::new()).await });
            report.owners.push(own.await?);
        }
        Ok(report)
    }

    async fn make_report(&self) -> Result<SpaceReport> {
        let unmanaged =
            "the cache is not managed; `hfcache du` and `hfcache ls --sort size` show what is in it";
        let settings =
            self.store.policy().await?.settings().ok_or_else(|| Error::new(Kind::Invalid, unmanaged))?;
        self.meta.recorded().await?;
        let ledger = self.ledger.read().await?;
        let inventory = self.scanner.inventory(&settings, &ledger, Effort::Full).await?;
        let limit = ledger.tightest();
        let whole = ledger.lack(ledger.reserved().saturating_add(limit.size));
        Ok(SpaceReport {
            is_quota: ledger.is_quota(),
            size: limit.size,
            free: limit.free().saturating_sub(ledger.reserved()),
            logical: inventory.saving.of,
            stored: inventory.saving.stored(inventory.saving.of),
            room: limit.size.saturating_sub(inventory.plan(whole, EvictionScope::Urgent).unmet.most()),
            evict_above: (settings.evict != Evictable::Nothing).then_some(settings.evict_above),
            viewer: None,
            reasons: inventory.reasons(&ledger),
            trash: self.scanner.trash_bytes().await?,
            repos: self.repos(&inventory),
            owners: self.owners(&inventory).await?,
            next: self.next(&inventory, &ledger),
            problem: ledger.evictions.problem,
        })
    }

    fn repos(&self, inventory: &Inventory) -> Vec<RepoSpace> {
        let mut repos = Vec::new();
        for item in &inventory.repos {
            let mut reasons = BytesByReason::new();
            item.parts().for_each(|(reason, _, bytes)| add(&mut reasons, reason, bytes));
            repos.push(RepoSpace {
                repo: item.id.to_string(),
                bytes: reasons.values().sum(),
                stored: item.saving.stored(reasons.values().sum()),
                reasons,
                uids: item.commits.iter().filter_map(|commit| commit.owner).collect(),
                unused_seconds: item.commits.iter().map(|commit| self.store.age(commit.used).as_secs()).min(),
            });
        }
        repos.sort_by_key(|repo| Reverse(repo.bytes));
        repos
    }

    fn next(&self, inventory: &Inventory, ledger: &Ledger) -> Vec<NextEviction> {
        let row = |repo: RepoId, commit: Option<String>, bytes: u64, used: Timestamp| NextEviction {
            repo: repo.to_string(),
            commit,
            path: None,
            bytes,
            unused_seconds: self.store.age(used).as_secs(),
        };
        let plan = inventory.plan(Amounts::both(u64::MAX), EvictionScope::Routine);
        let files = plan.leftovers.into_iter().map(|(repo, file)| row(repo, None, file.bytes, file.modified));
        let commits = plan
            .victims
            .into_iter()
            .map(|next| row(next.repo, Some(next.inventory.commit), next.frees.quota, next.inventory.used));
        let mut rows: Vec<_> = commits.collect();
        if !(ledger.is_quota() && ledger.is_quota_on_hub) {
            rows.extend(plan.directories.into_iter().map(|(directory, _)| NextEviction {
                repo: String::new(),
                commit: None,
                bytes: directory.bytes,
                unused_seconds: self.store.age(directory.used).as_secs(),
                path: Some(directory.path),
            }));
            rows.sort_by_key(|row| Reverse(row.unused_seconds));
        }
        files.chain(rows).take(NEXT_MAX).collect()
    }

    async fn owners(&self, inventory: &Inventory) -> Result<Vec<OwnerSpace>> {
        let mut shares: BTreeMap<Option<u32>, BytesByReason> = BTreeMap::new();
        for (reason, uid, bytes) in inventory.repos.iter().flat_map(|repo| repo.parts()) {
            add(shares.entry(uid).or_default(), reason, bytes);
        }
        let mut prepared: BTreeMap<Option<u32>, u64> = BTreeMap::new();
        for directory in inventory.directories.iter().filter(|directory| directory.owner.is_some()) {
            add(shares.entry(directory.owner).or_default(), directory.reason, directory.bytes);
            *prepared.entry(directory.owner).or_default() += directory.bytes;
        }
        for uid in derived::owners(&self.store).await? {
            shares.entry(Some(uid)).or_default();
        }
        for (uid, trash) in self.meta.trash_usage().await? {
            add(shares.entry(Some(uid)).or_default(), SpaceReason::Trash, trash.bytes);
        }
        for quota in self.meta.read_known(|view| view.quotas()).await? {
            if let Subject::User(uid) = quota.subject {
                shares.entry(Some(uid)).or_default();
            }
        }
        let mut owners = Vec::new();
        for (uid, reasons) in shares {
            let prepared = prepared.get(&uid).copied().unwrap_or(0);
            owners.push(OwnerSpace { prepared, ..self.owner(uid, reasons).await? });
        }
        owners.retain(|owner| !owner.reasons.is_empty());
        owners.sort_by_key(|owner| Reverse(owner.bytes));
        Ok(owners)
    }

    /// Adds what else counts for a user's quota. Root's also has all downloads, so it says nothing.
    async fn owner(&self, uid: Option<u32>, mut reasons: BytesByReason) -> Result<OwnerSpace> {
        let (mut limit, mut bytes) = (None, reasons.values().sum());
        if let Some(uid) = uid.filter(|uid| *uid != 0) {
            let quota = self.meta.read_known(|view| view.quota(Subject::User(uid))).await?;
            add(&mut reasons, SpaceReason::Other, quota.used.bytes.saturating_sub(bytes));
            limit = quota.limit.bytes;
            bytes = if limit.is_some() { quota.used.bytes } else { reasons.values().sum() };
        }
        Ok(OwnerSpace { uid, name: String::new(), bytes, limit, prepared: 0, reasons })
    }
}
