//! What the cache has saved: the bytes that all jobs have loaded, and those that had to be downloaded for them.
//! Everybody may see these totals, because they name no user and no repository.

use crate::running::RunningNode;
use hfcache_base::access::User;
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{Kind, Result};
use hfcache_cache::UsageQuery;
use hfcache_layout::unix_seconds;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::sync::Mutex;

const DAY: u64 = 86_400;
/// The period, including today. The page of usage begins with the same one.
const DAYS: u64 = 30;
/// A report asks all nodes and reads the record of use. So it is kept this many times as long as it has taken, and at
/// least for `TTL_MIN`.
const TTL_FACTOR: u32 = 50;
const TTL_MIN: Duration = Duration::from_secs(5);

/// The last totals, with when they were found and how long they are kept.
#[derive(Default)]
pub(super) struct Saving(Mutex<Option<(MonotonicTime, Duration, Value)>>);

impl Saving {
    /// `null` if the cluster keeps no record of use.
    pub(super) async fn totals(&self, node: &RunningNode) -> Result<Value> {
        // Held while asking: others wait for the same answer.
        let mut known = self.0.lock().await;
        let began = node.clock.now();
        if let Some((found, ttl, totals)) = known.as_ref()
            && began.since(*found) < *ttl
        {
            return Ok(totals.clone());
        }
        let totals = add_up(node).await?;
        let now = node.clock.now();
        *known = Some((now, TTL_MIN.max(now.since(began) * TTL_FACTOR), totals.clone()));
        Ok(totals)
    }
}

async fn add_up(node: &RunningNode) -> Result<Value> {
    let first_day = (unix_seconds(node.clock.wall()) / DAY).saturating_sub(DAYS - 1);
    let query = UsageQuery { since: Some(first_day * DAY), ..UsageQuery::default() };
    match node.usage_report(query, Some(&User::SUPERUSER)).await {
        Ok(report) if report.keep_seconds > 0 => Ok(json!({
            "days": DAYS.min(report.keep_seconds.div_ceil(DAY)),
            "loaded_bytes": report.total.loaded_bytes,
            "downloaded_bytes": report.total.downloaded_bytes,
        })),
        // A cache that is not managed refuses the query as invalid.
        Err(error) if error.kind() != Kind::Invalid => Err(error),
        _ => Ok(Value::Null),
    }
}
