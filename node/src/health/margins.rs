//! How many more nodes the cluster can do without. Pure.

use super::report::{NodeStatus, RedundancyStatus};

/// How many more nodes, whichever they are, may be off while jobs go on. Announced absences count as off.
pub fn may_be_off(nodes: &[NodeStatus], redundancy: &RedundancyStatus) -> u8 {
    let is_off = |node: &&NodeStatus| node.facts.is_none() || node.maintenance_until.is_some();
    let voters = || nodes.iter().filter(|node| node.votes());
    let spare_voters =
        (voters().count().saturating_sub(1) / 2).saturating_sub(voters().filter(is_off).count());
    let announced = nodes.iter().filter(|node| node.storage && node.facts.is_some()).filter(is_off).count();
    usize::from(may_be_lost(redundancy)).saturating_sub(announced).min(spare_voters) as u8
}

/// How many more nodes may be lost for good without the loss of a file. That may take `hfcache recover`.
pub fn may_be_lost(redundancy: &RedundancyStatus) -> u8 {
    // Nobody knows how much the weakest chunk lacks.
    if redundancy.fragile + redundancy.too_few_nodes + redundancy.below_parity + redundancy.missing_shards > 0
    {
        return 0;
    }
    u64::from(redundancy.tolerates).saturating_sub(redundancy.down_nodes) as u8
}
