//! The settings of a managed cache.

use hfcache_base::access::User;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Nodes need this long to record a use, whatever the settings say.
pub const PROTECTION_MIN: Duration = Duration::from_secs(10);

/// What the cluster may remove by itself. Each includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Evictable {
    Nothing,
    /// What a gateway can download again.
    #[default]
    Downloads,
    /// Commits that have come by bundle or import, and downloads while there is no gateway.
    Imports,
    /// Everything, including uploads.
    All,
}

/// What may enter the cache, as an administrator writes it. Empty lists restrict nothing. In patterns, `*` also
/// matches slashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteRules {
    /// Repositories, such as `org/*` or `datasets/org/*`.
    pub allow: Vec<String>,
    pub deny: Vec<String>,
    pub licenses: Vec<String>,
    /// Files, such as `*.pkl`.
    pub deny_files: Vec<String>,
    /// Whom users should ask.
    pub contact: String,
}

impl SiteRules {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ManagedSettings {
    /// The group whose members may change all repositories.
    pub curators: Option<u32>,
    pub evict: Evictable,
    /// Eviction starts above this percentage of the space, and ends at `evict_to`.
    pub evict_above: u8,
    pub evict_to: u8,
    /// What was used more recently is never evicted.
    pub unused_for_seconds: u64,
    /// How long the record of use is kept; 0 turns it off.
    pub keep_usage_seconds: u64,
    #[serde(skip_serializing_if = "SiteRules::is_empty")]
    pub rules: SiteRules,
}

impl Default for ManagedSettings {
    fn default() -> Self {
        // The trash is trimmed above 90 percent, and what is in it cannot be downloaded again.
        Self {
            curators: None,
            evict: Evictable::default(),
            evict_above: 89,
            evict_to: 88,
            unused_for_seconds: 3_600,
            keep_usage_seconds: 365 * 86_400,
            rules: SiteRules::default(),
        }
    }
}

impl ManagedSettings {
    /// Root counts as one, too.
    pub fn is_curator(&self, user: &User) -> bool {
        user.uid == 0 || self.curators.is_some_and(|curators| user.gids.contains(&curators))
    }

    /// How old the record of a use may be before it is written again.
    pub fn renewal(&self) -> Duration {
        Duration::from_secs((self.unused_for_seconds / 60).clamp(1, 60))
    }

    /// How long a commit stays after its last recorded use, which can be two renewals before the real one.
    pub fn protection(&self) -> Duration {
        Duration::from_secs(self.unused_for_seconds).saturating_add(self.renewal() * 2).max(PROTECTION_MIN)
    }

    /// How many of so many bytes may be used before eviction begins.
    pub fn upper_level(&self, total: u64) -> u64 {
        level(total, self.evict_above)
    }

    /// How many bytes to evict; `None` below the upper level.
    pub fn excess(&self, total: u64, used: u64) -> Option<u64> {
        let is_full = self.evict != Evictable::Nothing && total > 0 && used > self.upper_level(total);
        if is_full { Some(used.saturating_sub(level(total, self.evict_to))) } else { None }
    }
}

fn level(total: u64, percent: u8) -> u64 {
    total / 100 * u64::from(percent.min(100))
}

/// Whether a directory with this owner and mode is a managed cache, if it has settings with that owner. In a
/// shared directory, anybody could have written them.
pub const fn is_managed(owner: u32, mode: u32, settings_owner: u32) -> bool {
    mode & 0o022 == 0 && owner == settings_owner
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_runs_between_two_levels() {
        let settings = ManagedSettings { evict_above: 85, evict_to: 75, ..ManagedSettings::default() };
        assert_eq!((settings.excess(1_000, 850), settings.excess(1_000, 851)), (None, Some(101)));
        assert_eq!((settings.excess(1_000, 1_000), settings.excess(0, 0)), (Some(250), None));
        assert_eq!(ManagedSettings { evict: Evictable::Nothing, ..settings }.excess(1_000, 1_000), None);
    }

    #[test]
    fn stored_settings_stay_readable() {
        let stored =
            r#"{"curators":7,"evict":"imports","evict_above":90,"evict_to":80,"unused_for_seconds":60}"#;
        let again = |text: &str| {
            serde_json::to_string(&serde_json::from_str::<ManagedSettings>(text).unwrap()).unwrap()
        };
        assert_eq!(again(stored), stored.replace('}', r#","keep_usage_seconds":31536000}"#));
        let rules =
            r#"{"allow":["a/*"],"deny":["a/b"],"licenses":["mit"],"deny_files":["*.pkl"],"contact":"c"}"#;
        let newer = stored.replace('}', &format!(r#","keep_usage_seconds":0,"rules":{rules}}}"#));
        assert_eq!(again(&newer), newer);
    }
}
