//! What the rules have found about one action.

use super::Promise;
use super::limits::Limit;

/// Without any entry, the action must succeed.
#[derive(Default)]
pub(super) struct Verdict {
    pub(super) forbidden: Option<(Promise, &'static str)>,
    pub(super) may_fail: bool,
}

impl Verdict {
    pub(super) fn never_if(&mut self, applies: bool, promise: Promise, rule: &'static str) {
        self.forbidden = self.forbidden.or(applies.then_some((promise, rule)));
    }

    /// The user asks for something sensible, and has to live without it.
    pub(super) const fn may_fail_if(&mut self, applies: bool, limit: Limit) {
        self.may_fail |= limit.applies_if(applies);
    }

    /// It names something that does not exist, or takes a name that does. The Hub would refuse it, too.
    pub(super) const fn is_pointless_if(&mut self, applies: bool) {
        self.may_fail |= applies;
    }

    /// The model lacks the facts to tell. This excuses nothing, but a fault would go unnoticed.
    pub(super) const fn is_unknown_if(&mut self, applies: bool) {
        self.may_fail |= applies;
    }
}
