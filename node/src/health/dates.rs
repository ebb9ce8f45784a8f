//! Reports wrong clocks, old backups, and certificates and tokens that expire soon. None of that makes the cluster unhealthy.

use super::report::NodeStatus;
use crate::hub::expiry;
use crate::running::cache_backup::OverdueBackup;
use crate::running::clocks::are_apart;
use crate::running::joins::NOTICE;
use crate::units::{later, rough, utc};
use hfcache_base::limits::CLOCK_JUMP_DELAY;
use hfcache_base::meta::Timestamp;
use std::collections::BTreeSet;
use std::iter::chain;

/// The offset of a clock, in seconds, beyond which file times look wrong.
pub const CLOCK_OFFSET_MAX: f64 = 2.0;

/// How many seconds a refused join is reported.
const REFUSAL_AGE_MAX: u64 = 86_400;

fn seconds_since(then: Timestamp, now: Timestamp) -> u64 {
    (now.0.saturating_sub(then.0).max(0) / 1_000_000_000).unsigned_abs()
}

/// Notes about join tokens that expire, each once, although several nodes may have seen the same token.
pub fn tokens(nodes: &[NodeStatus]) -> BTreeSet<String> {
    let mut notes = BTreeSet::new();
    for (node, info) in nodes.iter().filter_map(|node| Some((node, node.facts.as_ref()?))) {
        let now = info.cluster_time;
        if let Some(token) = info.token_in_use.as_ref().filter(|token| token.expires < later(now, NOTICE)) {
            notes.insert(format!(
                "machines join with the token {0}, which {1} at {2}. Give them a new one, and run: hfcache token revoke {0}",
                token.id,
                if token.expires > now { "expires" } else { "expired" },
                utc(token.expires)
            ));
        }
        if let Some(refused) =
            info.refused_join.as_ref().filter(|refused| seconds_since(refused.time, now) < REFUSAL_AGE_MAX)
        {
            notes.insert(format!(
                "{} refused a machine that tried to join at {}, because {}. `hfcache token create` makes a new one",
                node.name,
                utc(refused.time),
                refused.reason
            ));
        }
    }
    notes
}

pub fn overdue_backup(backup: OverdueBackup) -> String {
    match backup {
        OverdueBackup::Old(age) => format!(
            "the last complete backup of the cache was made {} ago. Run `hfcache bundle create --backup` to see what is wrong",
            rough(age.as_secs())
        ),
        OverdueBackup::Never => {
            "the cache has no backup, although it has content that cannot be downloaded again. \
            Run `hfcache bundle create --backup` every night"
                .into()
        }
    }
}

pub fn notes(node: &NodeStatus) -> impl Iterator<Item = String> {
    chain(clock(node), certificate(node))
}

/// Describes clocks that agree with each other, but not with the cluster time.
pub fn jump(nodes: &[NodeStatus]) -> Option<String> {
    let is_typical =
        |node: &&NodeStatus| node.clock_offset_seconds.is_some_and(|off| off.abs() <= CLOCK_OFFSET_MAX);
    let info = nodes.iter().filter(|node| node.votes()).find(is_typical)?.facts.as_ref()?;
    let time = Some(info.cluster_time).filter(|time| are_apart(*time, info.wall))?;
    Some(format!(
        "the clocks of the nodes are {} {} the cluster time. Check the time server. The cluster follows a large \
         jump once it has lasted for {}",
        rough(time.0.abs_diff(info.wall.0) / 1_000_000_000),
        if info.wall > time { "ahead of" } else { "behind" },
        rough(CLOCK_JUMP_DELAY.as_secs())
    ))
}

fn clock(node: &NodeStatus) -> Option<String> {
    let offset = node.clock_offset_seconds.filter(|offset| offset.abs() > CLOCK_OFFSET_MAX)?;
    Some(format!(
        "{}: its clock is {} {} the others. Synchronise it with chrony or \
         systemd-timesyncd",
        node.name,
        rough(offset.abs() as u64),
        if offset > 0.0 { "ahead of" } else { "behind" }
    ))
}

fn certificate(node: &NodeStatus) -> Option<String> {
    let info = node.facts.as_ref()?;
    let expiry = expiry(info.certificate_expires?, info.wall)?;
    Some(format!(
        "{}: the certificate of its Hub endpoint {expiry}. `hfcache doctor` there names the files to replace",
        node.name
    ))
}
