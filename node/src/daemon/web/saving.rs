//! What the cache has saved: how much less it has downloaded than a private cache for each user would have.
//! Everybody may see these totals, because they name no user and no repository.

use crate::running::RunningNode;
use hfcache_base::access::User;
use hfcache_base::{Kind, Result};
use hfcache_cache::UsageQuery;
use hfcache_layout::unix_seconds;
use serde_json::{Value, json};
use std::time::Duration;

const DAY: u64 = 86_400;
/// The period, including today. The page of usage begins with the same one.
const DAYS: u64 = 30;
/// A report asks all nodes and reads the record of use. So it is kept this many times as long as it has taken, and at
/// least for `TTL_MIN`.
const TTL_FACTOR: u32 = 50;
const TTL_MIN: Duration = Duration::from_secs(5);

/// How long to keep totals that have taken this long to find.
pub(super) fn ttl(taken: Duration) -> Duration {
    TTL_MIN.max(taken * TTL_FACTOR)
}

/// The bytes saved, loaded and downloaded in the last days; `null` if the cluster keeps no record of use.
pub(super) async fn totals(node: &RunningNode) -> Result<Value> {
    let first_day = (unix_seconds(node.clock.wall()) / DAY).saturating_sub(DAYS - 1);
    let query = UsageQuery { since: Some(first_day * DAY), with_saving: true, ..UsageQuery::default() };
    match node.usage_report(query, Some(&User::SUPERUSER)).await {
        Ok(report) if report.keep_seconds > 0 => Ok(json!({
            "days": DAYS.min(report.keep_seconds.div_ceil(DAY)),
            "saved_bytes": report.saved_bytes,
            "loaded_bytes": report.total.loaded_bytes,
            "downloaded_bytes": report.total.downloaded_bytes,
        })),
        // A cache that is not managed refuses the query as invalid.
        Err(error) if error.kind() != Kind::Invalid => Err(error),
        _ => Ok(Value::Null),
    }
}
