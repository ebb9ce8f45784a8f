//! What is left of the parts of quotas that this node has reserved. Pure.

use crate::state::quota_slices;
use hfcache_base::InodeId;
use hfcache_base::meta::{Subject, Usage};
use hfcache_base::seam::MonotonicTime;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a quota is left to the log after it had no room, or after a recall: somebody may wait for the
/// rest.
const PAUSE: Duration = Duration::from_secs(1);
/// Further quotas are left to the log.
const SUBJECTS_MAX: usize = 256;

#[derive(Default)]
struct Allowance {
    /// The directory with which the reservation ends; `None` once it has.
    dir: Option<InodeId>,
    left: Usage,
    /// A reservation replaces the last one, so two requests must not overtake each other.
    is_requested: bool,
    paused_until: MonotonicTime,
}

#[derive(Default)]
pub(super) struct Allowances(BTreeMap<Subject, Allowance>);

const fn fits(growth: Usage, left: Usage) -> bool {
    growth.bytes <= left.bytes && growth.inodes <= left.inodes
}

impl Allowances {
    pub fn covers(&self, subject: Subject, growth: Usage) -> bool {
        self.0.get(&subject).is_some_and(|one| one.dir.is_some() && fits(growth, one.left))
    }

    pub fn spend(&mut self, subject: Subject, growth: Usage) {
        if let Some(Allowance { left, .. }) = self.0.get_mut(&subject) {
            left.bytes = left.bytes.saturating_sub(growth.bytes);
            left.inodes = left.inodes.saturating_sub(growth.inodes);
        }
    }

    /// Returns whether to request a new reservation. Then the old one is not used any more, and
    /// [`Allowances::granted`] must follow.
    pub fn request(&mut self, subject: Subject, growth: Usage, dir: InodeId, now: MonotonicTime) -> bool {
        // Large files wait for the log anyway.
        if self.covers(subject, growth) || !fits(growth, quota_slices(1)) {
            return false;
        }
        let is_busy = |one: &Allowance| one.is_requested || now < one.paused_until;
        self.0.retain(|_, one| one.dir.is_some() || is_busy(one));
        if self.0.get(&subject).map_or(self.0.len() >= SUBJECTS_MAX, is_busy) {
            return false;
        }
        self.0.insert(subject, Allowance { dir: Some(dir), is_requested: true, ..Allowance::default() });
        true
    }

    pub fn granted(&mut self, subject: Subject, slices: u64, now: MonotonicTime) {
        let Some(one) = self.0.get_mut(&subject) else { return };
        one.is_requested = false;
        one.left = quota_slices(slices);
        if slices == 0 {
            one.paused_until = now.after(PAUSE);
        }
    }

    /// Ends those of these directories, also if they are just being requested.
    pub fn end(&mut self, is_gone: impl Fn(InodeId) -> bool) {
        for one in self.0.values_mut() {
            one.dir.take_if(|dir| is_gone(*dir));
        }
    }

    pub fn recalled(&mut self, dir: InodeId, now: MonotonicTime) {
        for one in self.0.values_mut().filter(|one| one.dir == Some(dir)) {
            one.paused_until = now.after(PAUSE);
        }
    }
}
