//! When a request can have its space if too little can be evicted now, and what others must leave to it
//! meanwhile.

use super::ledger::{Ledger, Purpose, ReservationRecord};
use super::plan::{Amounts, EvictionPlan, EvictionScope, Inventory, SpaceReason};
use std::time::Duration;

pub(super) struct Forecast {
    /// The shortest possible wait. It grows if models are used again.
    pub(super) wait: Duration,
    /// Whether the forecast counts on commits that were skipped, so that nobody knows how long the wait is.
    pub(super) needs_skipped: bool,
    /// Other downloads run, or come first.
    pub(super) is_behind_others: bool,
}

impl Inventory {
    /// Predicts the wait for the space that a request for `dir` wants; `None` if no wait makes that space.
    pub(super) fn forecast(
        &self,
        ledger: &Ledger,
        dir: &str,
        wanted: Amounts,
        protection: Duration,
    ) -> Option<Forecast> {
        let in_transit = self.in_transit(ledger, dir);
        let plan_after = |wait: Duration| {
            let passed = if wait >= protection { in_transit } else { 0 };
            self.plan(wanted.minus(Amounts::both(passed)), EvictionScope::Within(wait))
        };
        let mut waits = vec![Duration::ZERO, protection];
        waits.extend(
            self.repos.iter().flat_map(|repo| &repo.commits).filter_map(|inventory| inventory.free_in),
        );
        waits.extend(self.directories.iter().filter_map(|directory| directory.free_in));
        waits.sort_unstable();
        let wait = *waits.get(waits.partition_point(|wait| plan_after(*wait).unmet.most() > 0))?;
        let EvictionPlan { victims, directories, .. } = plan_after(wait);
        Some(Forecast {
            wait,
            needs_skipped: victims.iter().any(|victim| victim.inventory.reason == SpaceReason::Skipped)
                || directories.iter().any(|(directory, _)| directory.reason == SpaceReason::Skipped),
            is_behind_others: in_transit > 0,
        })
    }

    /// The bytes whose protection ends within this time, as the tighter limit counts them.
    pub(super) fn expiring(&self, ledger: &Ledger, within: Duration) -> u64 {
        let all = if ledger.is_quota() {
            Amounts { disks: 0, quota: u64::MAX }
        } else {
            Amounts { disks: u64::MAX, quota: 0 }
        };
        let unmet = |reach| self.plan(all, reach).unmet.most();
        unmet(EvictionScope::Urgent).saturating_sub(unmet(EvictionScope::Within(within)))
    }

    /// What the downloads into other directories have reserved or begun. It can go when its protection ends.
    fn in_transit(&self, ledger: &Ledger, dir: &str) -> u64 {
        let is_other = |record: &ReservationRecord| record.dir != dir && record.purpose <= Purpose::Pull;
        let reserved = ledger
            .sum(|record| if is_other(record) { record.granted.saturating_add(record.waiting) } else { 0 });
        let is_running = |dir: &str| {
            ledger.records.values().any(|record| is_other(record) && record.dir == dir && record.granted > 0)
        };
        self.repos
            .iter()
            .filter(|repo| is_running(&repo.id.directory()))
            .filter_map(|repo| repo.shares.get(&Vec::<usize>::new()).copied())
            .fold(reserved, u64::saturating_add)
    }
}
