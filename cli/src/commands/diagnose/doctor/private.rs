//! Names the private repositories that a whole primary group can read.

use super::Finding;
use hfcache_layout::RepoId;
use hfcache_node::accounts::Database;
use hfcache_node::admin::client;
use hfcache_node::data::DataDir;
use hfcache_node::handlers::diagnose::private::FindPrivateInNameOnly;
use std::collections::BTreeMap;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(15);

/// Finds nothing if the node does not answer, which other checks report.
pub(super) fn examine(data: &DataDir) -> Vec<Finding> {
    let reply = client::ask(data, FindPrivateInNameOnly {}, TIMEOUT, |_| ()).ok();
    let found: Vec<(RepoId, u32)> = reply.and_then(|reply| client::parse(reply).ok()).unwrap_or_default();
    let mut by_group: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    for (repo, gid) in found {
        by_group.entry(gid).or_default().push(repo.to_string());
    }
    let describe = |(gid, repos): (u32, Vec<String>)| {
        let group = Database::Group.name(gid);
        Finding::warn(
            "private",
            format!("all members of group {group} can read these private uploads: {}", repos.join(", ")),
            format!(
                "ask their owners; `hfcache share repo REPO --group {group} --remove` leaves one to them"
            ),
        )
    };
    by_group.into_iter().map(describe).collect()
}
