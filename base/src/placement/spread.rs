//! Puts the shards of each chunk into different failure domains as far as possible, and gives each node a
//! share according to its capacity.
//!
//! Starts from a table with equal shares, and exchanges single nodes where that helps. So the table of equal
//! nodes without domains stays as it is.

use crate::limits::{CHUNK_MAX, PARTITIONS};
use crate::{NodeId, Scheme};
use std::collections::BTreeMap;

/// Shards only move if a node is further from its share than one part in this many.
const TOLERANCE: i64 = 8;

/// A storage node.
#[derive(Clone, Debug)]
pub struct StorageNode {
    pub node: NodeId,
    /// 0 if unknown.
    pub capacity: u64,
    /// Nodes with the same domain may fail together. Empty: fails alone.
    pub domain: String,
}

/// Improves a table that has these nodes.
pub fn spread(table: &mut [Vec<NodeId>], places: &[StorageNode]) {
    let holders = |len| usize::from(Scheme::choose(places.len(), len).total());
    let small = holders(1);
    let large = holders(CHUNK_MAX);
    let index: BTreeMap<NodeId, usize> =
        places.iter().enumerate().map(|(i, place)| (place.node, i)).collect();
    let mut rows: Vec<Vec<usize>> =
        table.iter().map(|row| row.iter().filter_map(|node| index.get(node).copied()).collect()).collect();
    // The nodes that hold large chunks, and which of them hold small ones, too.
    Balance::new(places, &rows, large).improve(&mut rows, |_| (0..places.len()).collect());
    Balance::new(places, &rows, small).improve(&mut rows, |row| row[..large.min(row.len())].to_vec());
    for (row, new) in table.iter_mut().zip(rows) {
        *row = new.into_iter().map(|i| places[i].node).collect();
    }
}

/// How well the first nodes of all rows are chosen. Nodes are counted from 0.
struct Balance {
    /// How many nodes of each row count.
    first: usize,
    /// The domain of each node.
    domains: Vec<usize>,
    /// How many rows each node has more than its share.
    excess: Vec<i64>,
    shares: Vec<i64>,
}

impl Balance {
    fn new(places: &[StorageNode], rows: &[Vec<usize>], first: usize) -> Self {
        let same = |place: &StorageNode| {
            places.iter().position(|p| !p.domain.is_empty() && p.domain == place.domain)
        };
        let domains = places.iter().enumerate().map(|(i, place)| same(place).unwrap_or(i)).collect();
        let shares = shares(places, first);
        let mut excess: Vec<i64> = shares.iter().map(|share| -share).collect();
        rows.iter().flat_map(|row| row.iter().take(first)).for_each(|node| excess[*node] += 1);
        Self { first, domains, excess, shares }
    }

    /// Exchanges nodes until nothing gets better. `candidates` of a row may become one of its first nodes.
    fn improve(&mut self, rows: &mut [Vec<usize>], candidates: impl Fn(&[usize]) -> Vec<usize>) {
        // Each exchange separates nodes of the same domain, or brings two nodes closer to their shares. So
        // this ends.
        let mut improved = true;
        while std::mem::take(&mut improved) {
            for row in rows.iter_mut() {
                let candidates = candidates(row);
                improved |= self.improve_row(row, &candidates);
            }
        }
    }

    /// Makes the best exchange in a row, if any helps.
    fn improve_row(&mut self, row: &mut [usize], candidates: &[usize]) -> bool {
        let first = &row[..self.first.min(row.len())];
        let in_domain =
            |node: usize| first.iter().filter(|n| self.domains[**n] == self.domains[node]).count();
        let counts: Vec<usize> = first.iter().map(|node| in_domain(*node)).collect();
        let mut best: Option<((usize, i64), usize, usize)> = None;
        // Saves most of the work in clusters with many nodes.
        let is_crowded = counts.iter().any(|count| *count > 1);
        let may_help = |new: &&usize| (is_crowded || self.excess[**new] < 0) && !first.contains(new);
        for new in candidates.iter().filter(may_help) {
            let there = in_domain(*new);
            for (at, old) in first.iter().enumerate() {
                // By how much it separates nodes of the same domain.
                let separates = if self.domains[*old] == self.domains[*new] {
                    Some(0)
                } else {
                    counts[at].checked_sub(there + 1)
                };
                let Some(separates) = separates.filter(|s| *s > 0 || self.evens_out(*old, *new)) else {
                    continue;
                };
                let gain = (separates, self.excess[*old] - self.excess[*new]);
                if best.is_none_or(|(most, ..)| gain > most) {
                    best = Some((gain, at, *new));
                }
            }
        }
        let Some((_, at, new)) = best else { return false };
        self.excess[row[at]] -= 1;
        self.excess[new] += 1;
        match row.iter().position(|node| *node == new) {
            Some(other) => row.swap(at, other),
            None => row[at] = new,
        }
        true
    }

    /// Whether an exchange of these nodes is worth moving data for.
    fn evens_out(&self, old: usize, new: usize) -> bool {
        let is_far = |node: usize| self.excess[node].abs() * TOLERANCE > self.shares[node];
        self.excess[old] > 0 && self.excess[new] < 0 && (is_far(old) || is_far(new))
    }
}

/// In how many rows each node should be among the first ones: according to its capacity, but at most once in
/// each.
fn shares(places: &[StorageNode], first: usize) -> Vec<i64> {
    let rows = u128::from(PARTITIONS);
    let known: Vec<u128> = places.iter().map(|p| u128::from(p.capacity)).filter(|c| *c > 0).collect();
    let average = (known.iter().sum::<u128>() / known.len().max(1) as u128).max(1);
    let weight = |i: usize| if places[i].capacity == 0 { average } else { u128::from(places[i].capacity) };
    let mut shares = vec![rows; places.len()];
    let mut left = rows * first.min(places.len()) as u128;
    let mut open: Vec<usize> = (0..places.len()).collect();
    loop {
        let total: u128 = open.iter().map(|i| weight(*i)).sum();
        let (full, rest): (Vec<_>, Vec<_>) = open.iter().partition(|i| weight(**i) * left >= rows * total);
        if full.is_empty() || rest.is_empty() {
            open.iter().filter(|_| full.is_empty()).for_each(|i| shares[*i] = weight(*i) * left / total);
            return shares.into_iter().map(|share| share as i64).collect();
        }
        left -= rows * full.len() as u128;
        open = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::assign;

    /// Nodes with these capacities and domains.
    fn places(nodes: &[(u64, &'static str)]) -> Vec<StorageNode> {
        let place = |(i, (capacity, domain)): (usize, &(u64, &'static str))| StorageNode {
            node: NodeId(i as u64 + 1),
            capacity: *capacity,
            domain: (*domain).to_owned(),
        };
        nodes.iter().enumerate().map(place).collect()
    }

    fn table(old: &[Vec<NodeId>], places: &[StorageNode]) -> Vec<Vec<NodeId>> {
        let nodes: Vec<NodeId> = places.iter().map(|place| place.node).collect();
        let mut table = assign(old, &nodes);
        spread(&mut table, places);
        for row in &table {
            let mut seen = row.clone();
            seen.sort();
            seen.dedup();
            assert_eq!(seen.len(), row.len(), "a node twice");
        }
        table
    }

    /// The most nodes that one domain has among the first of any row.
    fn most_in_one_domain(table: &[Vec<NodeId>], places: &[StorageNode], first: usize) -> usize {
        let domain = |node: &NodeId| &places[node.0 as usize - 1].domain;
        let most = |row: &Vec<NodeId>| {
            let first = &row[..first];
            first.iter().map(|node| first.iter().filter(|n| domain(n) == domain(node)).count()).max()
        };
        table.iter().filter_map(most).max().unwrap()
    }

    #[test]
    fn equal_nodes_keep_their_table() {
        for n in 1..=12 {
            let places = places(&vec![(1 << 40, ""); n]);
            let nodes: Vec<NodeId> = places.iter().map(|place| place.node).collect();
            assert_eq!(table(&[], &places), assign(&[], &nodes), "{n} nodes");
        }
    }

    #[test]
    fn a_chunk_is_spread_evenly_over_the_domains() {
        for (racks, in_each) in [(2, 3), (3, 2), (3, 3), (4, 3), (5, 8)] {
            let names = ["a", "b", "c", "d", "e"];
            let nodes: Vec<_> = (0..racks * in_each).map(|i| (1 << 40, names[i % racks])).collect();
            let places = places(&nodes);
            let table = table(&[], &places);
            for len in [1, CHUNK_MAX] {
                let holders = usize::from(Scheme::choose(nodes.len(), len).total());
                let most = most_in_one_domain(&table, &places, holders);
                assert_eq!(most, holders.div_ceil(racks), "{racks} racks with {in_each} nodes");
            }
        }
        // As far as possible.
        let places = places(&[(1, "a"), (1, "a"), (1, "a"), (1, "a"), (1, "a"), (1, "b"), (1, "c")]);
        assert_eq!(most_in_one_domain(&table(&[], &places), &places, 6), 4);
    }

    #[test]
    fn each_node_gets_a_share_according_to_its_capacity() {
        let capacities = [16, 16, 16, 16, 4, 4, 2, 2, 1, 0].map(|c| (c << 40, ""));
        let places = places(&capacities);
        let table = table(&[], &places);
        let shares = shares(&places, 6);
        assert_eq!(shares[..4], [1024; 4], "the largest hold a shard of each chunk");
        assert!(shares[4] == 2 * shares[6] && shares[6].abs_diff(2 * shares[8]) <= 1, "{shares:?}");
        for (place, share) in places.iter().zip(&shares) {
            let rows = table.iter().filter(|row| row[..6].contains(&place.node)).count() as i64;
            assert!((rows - share).abs() * TOLERANCE <= *share, "{place:?}: {rows} of {share}");
        }
    }

    #[test]
    fn a_change_moves_little() {
        let names = ["a", "b", "c"];
        let mut nodes: Vec<_> = (0..12).map(|i| (1 << 40, names[i % 3])).collect();
        let before = table(&[], &places(&nodes));
        let moved = |after: &[Vec<NodeId>]| {
            let row =
                |(old, new): (&Vec<NodeId>, &Vec<NodeId>)| (0..11).filter(|i| old[*i] != new[*i]).count();
            before.iter().zip(after).map(row).sum::<usize>()
        };
        assert_eq!(moved(&table(&before, &places(&nodes))), 0, "nothing changed");
        nodes[3].0 += nodes[3].0 / 20;
        assert_eq!(moved(&table(&before, &places(&nodes))), 0, "a little more capacity");
        nodes.push((1 << 40, "a"));
        let joined = moved(&table(&before, &places(&nodes)));
        let fair = 11 * 1024 / 13;
        assert!((fair * 3 / 4..fair * 2).contains(&joined), "{joined}, and {fair} would be fair");
    }
}
