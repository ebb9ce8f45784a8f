//! Whether a commit may go. Eviction, `hfcache evict`, `rm`, `prune` and the calls that shorten a history
//! only differ in their [`KeepRules`]. Pure.

use super::planted::RepoBug;
use crate::managed::{Evictable, ManagedSettings};
use crate::record::Offer;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Why a commit stays. If several reasons apply, the first counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeepReason {
    Branch,
    Tag,
    Pinned,
    /// The commit was made in a cluster, so no Hub has it.
    Upload,
    /// No gateway can download it again, or eviction is off.
    Irreplaceable,
    /// A program has one of its files open or mapped.
    Open,
    /// Files are being added to its repository, and may rely on its content.
    Growing,
    RecentlyUsed,
    /// The upstream Hub has not said whether it has it.
    Unanswered,
}

/// Whether a commit can be had again, from the best case to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Replacement {
    /// The Hub has just said that the site can download it. Only then may it skip the trash. This is also
    /// assumed for a plan, because the Hub is only asked about what would otherwise go.
    #[default]
    Downloadable,
    /// A download takes the token of a user, or the Hub's answer is some minutes old.
    Likely,
    Unanswered,
    Unavailable,
}

impl Replacement {
    /// What a fresh answer of the Hub means for a commit. `has_admitted` is whether the Hub has let any user of
    /// this site into its repository.
    pub const fn of(offer: Offer, is_download: bool, has_admitted: bool) -> Self {
        match offer {
            Offer::Site => Self::Downloadable,
            Offer::Admitted if is_download && has_admitted => Self::Likely,
            Offer::Admitted | Offer::Nobody => Self::Unavailable,
        }
    }

    /// What is left of it if the answer was given a while ago.
    pub const fn earlier(self) -> Self {
        if matches!(self, Self::Downloadable) { Self::Likely } else { self }
    }
}

/// What is known about a commit.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommitState {
    pub has_branch: bool,
    pub has_tag: bool,
    pub is_pinned: bool,
    pub is_upload: bool,
    pub replacement: Replacement,
    pub is_open: bool,
    pub is_growing: bool,
    /// How long ago it was last used or stored; `None` if nobody knows.
    pub idle: Option<Duration>,
    /// Whether nobody has asked for the commit since it was stored.
    pub is_unread: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepRules {
    /// Frees space, as far as `scope` allows. What has just arrived stays for whoever has fetched it.
    Evict { scope: Evictable, unused_for: Duration },
    /// Shortens a history. A training run must be able to remove the checkpoint that it has just pushed.
    Prune { unused_for: Duration },
    /// Replaces commits, whose branches and tags move along.
    Rewrite { unused_for: Duration },
    /// Somebody with the right has named the commit. Their own pins do not count.
    Remove { spares_open: bool },
}

impl KeepRules {
    /// The rules by which the cluster frees space by itself.
    pub fn automatic(settings: &ManagedSettings) -> Self {
        Self::Evict { scope: settings.evict, unused_for: settings.protection() }
    }
}

/// Why a commit has to stay; `None` if it may go.
pub fn keep_reason(commit: &CommitState, rules: KeepRules) -> Option<KeepReason> {
    let (scope, unused_for) = match rules {
        KeepRules::Evict { scope, unused_for } => (scope, unused_for),
        KeepRules::Prune { unused_for } | KeepRules::Rewrite { unused_for } if !commit.is_unread => {
            (Evictable::All, unused_for)
        }
        _ => (Evictable::All, Duration::ZERO),
    };
    let spares_names = matches!(rules, KeepRules::Prune { .. });
    let spares_open = rules != KeepRules::Remove { spares_open: false } && !RepoBug::IgnoredJob.is_planted();
    let lacks = |replacement| scope == Evictable::Downloads && commit.replacement == replacement;
    let reasons = [
        (KeepReason::Branch, spares_names && commit.has_branch),
        (KeepReason::Tag, spares_names && commit.has_tag),
        (KeepReason::Pinned, commit.is_pinned),
        (KeepReason::Upload, commit.is_upload && scope < Evictable::All),
        (KeepReason::Irreplaceable, scope == Evictable::Nothing || lacks(Replacement::Unavailable)),
        (KeepReason::Open, commit.is_open && spares_open),
        (KeepReason::Growing, commit.is_growing && matches!(rules, KeepRules::Evict { .. })),
        (KeepReason::RecentlyUsed, commit.idle.is_some_and(|idle| idle < unused_for)),
        (KeepReason::Unanswered, lacks(Replacement::Unanswered)),
    ];
    reasons.into_iter().find_map(|(reason, applies)| applies.then_some(reason))
}

impl KeepReason {
    /// A word or two, as in the output of `hfcache prune`.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Branch => "branch",
            Self::Tag => "tag",
            Self::Pinned => "pinned",
            Self::Upload => "upload",
            Self::Irreplaceable | Self::Unanswered => "kept",
            Self::Open | Self::Growing | Self::RecentlyUsed => "in use",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);
    const EVICT: KeepRules = KeepRules::Evict { scope: Evictable::Downloads, unused_for: HOUR };
    const PRUNE: KeepRules = KeepRules::Prune { unused_for: HOUR };
    const REWRITE: KeepRules = KeepRules::Rewrite { unused_for: HOUR };
    const REMOVE: KeepRules = KeepRules::Remove { spares_open: true };

    fn stays(commit: CommitState) -> [bool; 4] {
        [EVICT, PRUNE, REWRITE, REMOVE].map(|rules| keep_reason(&commit, rules).is_some())
    }

    #[test]
    fn each_remover_spares_what_the_manual_says() {
        let idle = CommitState { idle: Some(2 * HOUR), ..CommitState::default() };
        let recent = CommitState { idle: Some(HOUR / 2), ..idle };
        assert_eq!(stays(idle), [false; 4]);
        assert_eq!(stays(CommitState { is_open: true, ..idle }), [true; 4]);
        assert_eq!(stays(CommitState { is_pinned: true, ..idle }), [true; 4]);
        assert_eq!(stays(recent), [true, true, true, false]);
        assert_eq!(stays(CommitState { is_unread: true, ..recent }), [true, false, false, false]);
        assert_eq!(stays(CommitState { has_tag: true, ..idle }), [false, true, false, false]);
        assert_eq!(stays(CommitState { is_upload: true, ..idle }), [true, false, false, false]);
    }

    #[test]
    fn only_a_wider_scope_evicts_what_cannot_be_downloaded() {
        for replacement in [Replacement::Unanswered, Replacement::Unavailable] {
            let commit = CommitState { replacement, ..CommitState::default() };
            assert!(keep_reason(&commit, EVICT).is_some());
            assert_eq!(
                keep_reason(&commit, KeepRules::Evict { scope: Evictable::Imports, unused_for: HOUR }),
                None
            );
        }
    }
}
