//! Notices machines that mount the cache at another path than the others; pure.

use super::report::NodeStatus;
use crate::units::list;
use std::collections::BTreeMap;
use std::path::Path;

/// Prepared datasets contain absolute paths, so they only load where the mount point is the same. Nodes on a
/// loopback address share one machine, and cannot have the same one.
pub fn note<'a>(nodes: impl IntoIterator<Item = &'a NodeStatus>) -> Option<String> {
    let mut first_at: BTreeMap<&Path, &str> = BTreeMap::new();
    for node in nodes.into_iter().filter(|node| !node.addr.ip().is_loopback()) {
        if let Some(info) = &node.facts {
            first_at.entry(&info.mount).or_insert(&node.name);
        }
    }
    let places = first_at.iter().map(|(path, name)| format!("{} on {name}", path.display()));
    (first_at.len() > 1).then(|| {
        format!("the mount points differ, so prepared datasets do not load everywhere: {}", list(places))
    })
}
