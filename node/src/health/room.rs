//! What more or fewer storage nodes would mean for the space of a cluster. Pure.

use crate::units::{bytes, count};
use hfcache_base::Scheme;
use hfcache_base::limits::CHUNK_TARGET;

/// How much of the disks so much data takes.
fn on_disks(data: u64, scheme: Scheme) -> u64 {
    data / u64::from(scheme.data) * u64::from(scheme.total())
}

/// How many nodes like the present ones a full cluster needs for more room, and how much data fits then. Old
/// data first gets the parity of the larger cluster.
fn growth(capacities: &[u64]) -> Option<(u64, u64)> {
    let (nodes, all) = (capacities.len(), capacities.iter().sum::<u64>());
    let each = all.checked_div(nodes as u64)?;
    let old = Scheme::choose(nodes, CHUNK_TARGET);
    let data = all / u64::from(old.total()) * u64::from(old.data);
    (1..=8).find_map(|added| {
        let new = Scheme::choose(nodes + added, CHUNK_TARGET);
        let left =
            (all + each * added as u64).saturating_sub(on_disks(data, Scheme { parity: new.parity, ..old }));
        let room = left / u64::from(new.total()) * u64::from(new.data);
        (room > each / 10).then_some((added as u64, room))
    })
}

/// Completes a list of things to do about a full cluster. `capacities` are those of its storage nodes.
pub fn advice(capacities: &[u64]) -> String {
    let Some((added, room)) = growth(capacities) else { return "add disks".into() };
    let nodes = count(added, "more node", "more nodes");
    let fewer = if added > 1 { "; fewer would only hold more parity" } else { "" };
    format!("add disks. Or add {nodes} of the same size, for about {}{fewer}", bytes(room))
}

/// Why the nodes that stay cannot take all data. `staying` are their names and capacities. `held` is what the
/// shards take now, which is what they go on taking unless `is_recoded`.
pub fn shortage(staying: &[(&str, u64)], data: u64, held: u64, is_recoded: bool) -> Option<String> {
    let scheme = Scheme::choose(staying.len(), CHUNK_TARGET);
    let needed = if is_recoded { on_disks(data, scheme) } else { held };
    // Shards are spread evenly, and a chunk is stored again before its old shards go.
    let share =
        needed.checked_div(staying.len() as u64).filter(|share| *share > 0)? + u64::from(CHUNK_TARGET);
    let (name, capacity) =
        staying.iter().min_by_key(|(_, capacity)| *capacity).filter(|(_, capacity)| *capacity < share)?;
    Some(format!(
        "the data would not fit: each node that stays needs space for about {}, and {name} has {}. Evict or delete files, or add disks first",
        bytes(share),
        bytes(*capacity)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK: u64 = 60 << 30;

    #[test]
    fn the_advice_skips_the_nodes_that_only_add_parity() {
        let added = |nodes| growth(&vec![DISK; nodes]).map(|(added, room)| (added, room >> 30));
        assert_eq!(
            [0, 1, 2, 3, 4].map(added),
            [None, Some((2, 40)), Some((1, 40)), Some((2, 36)), Some((1, 36))]
        );
        assert_eq!(added(10).map(|(added, _)| added), Some(2));
    }

    #[test]
    fn the_smallest_node_that_stays_must_have_room_for_its_share() {
        let staying = [("a", DISK), ("b", 3 * DISK), ("c", 3 * DISK), ("d", 3 * DISK)];
        assert_eq!(shortage(&staying, DISK, 0, true), None);
        assert!(shortage(&staying, 2 * DISK, 0, true).unwrap().contains("a has 60.0 GiB"));
        assert!(
            shortage(&staying, DISK, 5 * DISK, false).is_some() && shortage(&[], DISK, DISK, true).is_none()
        );
    }
}
