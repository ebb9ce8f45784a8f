//! Reports full and broken disks, their consequences and what to do.

use super::report::NodeStatus;
use crate::running::member_names::argument;
use crate::running::node_info::NodeInfo;
use crate::units::{count, list};
use hfcache_base::{ClusterMap, Scheme};
use std::path::PathBuf;

/// Describes full disks of a node that affect the cluster. `has_space`: other nodes can store new data.
pub fn problem(node: &NodeStatus, has_space: bool) -> Option<String> {
    let info = node.facts.as_ref()?;
    if node.is_only_exhausted() {
        return exhausted(&node.name, info);
    }
    let missing = node.shards().map_or(0, |shards| shards.missing);
    let what = match () {
        () if node.stops_growth() => {
            "so no new files can be created in the cluster. Delete files, or free space on the disk of its data \
            directory"
                .to_owned()
        }
        () if node.shards_full() && missing > 0 => {
            let missing = count(missing, "shard", "shards");
            format!("so {missing} cannot be stored there. Delete files, or give it another disk")
        }
        () if info.staging_full && node.storage => {
            "so programs there cannot write. Delete files, or free space on the disk of its data directory".to_owned()
        }
        () if node.shards_full() && has_space => {
            "so new data goes to other nodes. Delete files, or give it another disk".to_owned()
        }
        () if node.shards_full() => "so it takes no new data".to_owned(),
        () => return None,
    };
    Some(format!("{}: disk is full, {what}", node.name))
}

/// Describes disks that have free space but take no new files. Making space would not help there.
pub fn exhausted(name: &str, info: &NodeInfo) -> Option<String> {
    let dir = info.exhausted_disks.first()?.display();
    let dirs = list(info.exhausted_disks.iter().map(|dir| dir.display()));
    Some(format!(
        "{name}: no files can be created in {dirs}, although there is free space. The file system has run out of \
         inodes, or one of its quotas is used up. Run `df -i {dir}` there, and delete files that do not belong to hfcache"
    ))
}

/// Describes such disks on a node that still has another one for new data, or stores none.
pub fn partly_exhausted(node: &NodeStatus) -> Option<String> {
    if node.is_only_exhausted() { None } else { exhausted(&node.name, node.facts.as_ref()?) }
}

/// Describes disks that cannot be used.
pub fn broken(map: &ClusterMap, node: &NodeStatus) -> Vec<String> {
    let disks = node.facts.iter().flat_map(|info| &info.unusable_disks);
    let describe = |(dir, reason): (&PathBuf, &String)| {
        let name = &node.name;
        let dir = dir.display();
        format!(
            "{name}: cannot use {dir}: {reason}. Mount it or a new disk there and run on {name}: hfcache disk add {dir} (or, without it: hfcache \
             disk remove {dir})"
        )
    };
    let stranded = node.shards().filter(|shards| shards.no_disk).map(|shards| {
        let name = &node.name;
        let missing = count(shards.missing, "shard", "shards");
        let problem =
            format!("{name} has no usable disk, so {missing} cannot be rebuilt there. Give it a disk");
        // Draining is refused if the data would get less parity.
        let nodes = map.storage_nodes().count();
        match map.nodes.get(&node.id) {
            Some(member) if nodes > 1 && Scheme::parity_for(nodes - 1) == Scheme::parity_for(nodes) => {
                format!("{problem}, or use the other nodes: hfcache node drain {}", argument(map, member))
            }
            _ => problem,
        }
    });
    disks.map(describe).chain(stranded).collect()
}

/// Describes a disk of a data directory that takes no writes.
pub fn data_problem(node: &NodeStatus) -> Option<String> {
    let reason = node.facts.as_ref()?.data_disk_fault.as_ref()?;
    Some(format!(
        "{}: the disk of its data directory does not work, so programs there cannot write: {reason}. See `dmesg` there",
        node.name
    ))
}

/// Describes a full disk that affects only the node itself.
pub fn note(node: &NodeStatus) -> Option<String> {
    let info = node.facts.as_ref()?;
    if problem(node, true).is_some() {
        return None;
    }
    let what = match () {
        () if info.disk_full => "its mount may stop working",
        () if info.staging_full => "programs there cannot write",
        () => return None,
    };
    Some(format!("{}: disk is full, so {what}. Free space on the disk of its data directory", node.name))
}

/// Warns about directories that take no local copies. Such a disk only costs speed.
pub fn without_copies(node: &NodeStatus) -> impl Iterator<Item = String> {
    let dirs = node.facts.iter().flat_map(|info| &info.unusable_copy_dirs);
    dirs.map(|(dir, reason)| {
        format!("{}: no local copies in {}, so reads are slower: {reason}", node.name, dir.display())
    })
}
