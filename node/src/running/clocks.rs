//! Compares the clocks of nodes.

use hfcache_base::NodeId;
use hfcache_base::meta::Timestamp;
use std::collections::BTreeMap;

/// How many seconds each clock is ahead of the median; negative if it is behind. To a millisecond, because it
/// takes some time to ask for a clock.
pub fn ahead(clocks: &BTreeMap<NodeId, Timestamp>) -> BTreeMap<NodeId, f64> {
    let mut sorted: Vec<i64> = clocks.values().map(|wall| wall.0).collect();
    sorted.sort_unstable();
    // Of two clocks the lower one, as for the cluster time.
    let median = sorted.get(sorted.len().saturating_sub(1) / 2).copied().unwrap_or_default();
    let milliseconds = |wall: &Timestamp| wall.0.saturating_sub(median) / 1_000_000;
    clocks.iter().map(|(node, wall)| (*node, milliseconds(wall) as f64 / 1_000.0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_are_compared_with_the_median() {
        let ahead = |clocks: &[i64]| -> Vec<f64> {
            let clocks = clocks.iter().enumerate();
            let clocks = clocks.map(|(node, ms)| (NodeId(node as u64), Timestamp(ms * 1_000_000))).collect();
            ahead(&clocks).into_values().collect()
        };
        assert_eq!(ahead(&[5_000, 5_250, 65_000]), [-0.25, 0.0, 59.75]);
        assert_eq!(ahead(&[5_000, 9_000]), [0.0, 4.0]);
        assert_eq!(ahead(&[5_000]), [0.0]);
        assert!(ahead(&[]).is_empty());
    }
}
