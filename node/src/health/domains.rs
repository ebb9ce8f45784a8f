//! Whether data would survive the loss of a failure domain.

use hfcache_base::limits::CHUNK_TARGET;
use hfcache_base::{ClusterMap, Scheme};
use std::collections::BTreeMap;

/// Names each domain that has more shards of a chunk than can be missing. Nothing if all nodes are in one.
pub fn notes(map: &ClusterMap) -> Vec<String> {
    let domain = |node| map.nodes.get(node).map_or("", |node| node.domain.as_str());
    let mut domains: Vec<&str> = map.storage_nodes().map(|node| node.domain.as_str()).collect();
    domains.sort_unstable();
    domains.dedup();
    if domains.len() < 2 {
        return Vec::new();
    }
    let scheme = Scheme::choose(map.storage_nodes().count(), CHUNK_TARGET);
    let mut most: BTreeMap<&str, usize> = BTreeMap::new();
    for row in &map.table {
        let mut here: BTreeMap<&str, usize> = BTreeMap::new();
        for node in row.iter().take(usize::from(scheme.total())) {
            *here.entry(domain(node)).or_default() += 1;
        }
        for (domain, count) in here {
            let most = most.entry(domain).or_default();
            *most = count.max(*most);
        }
    }
    let exposed = |(domain, count): &(&str, usize)| !domain.is_empty() && *count > usize::from(scheme.parity);
    let tell = |(domain, count)| {
        format!(
            "if all of {domain} fails, data is unavailable: it has up to {count} of the {} shards of a chunk, and only {} can be \
             missing. Spread the storage nodes evenly over more domains",
            scheme.total(),
            scheme.parity
        )
    };
    most.into_iter().filter(exposed).map(tell).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::{Node, NodeId, NodeState, wire};

    fn told(domains: &[&str]) -> Vec<String> {
        let mut map = ClusterMap::default();
        for (id, domain) in (1..).map(NodeId).zip(domains) {
            let addr = format!("10.0.0.{}:7946", id.0).parse().unwrap();
            let key = [0; 32];
            let name = format!("node{}", id.0);
            let domain = (*domain).to_owned();
            let node =
                Node { id, key, name, addr, domain, storage: true, capacity: 1, state: NodeState::Active };
            map.nodes.insert(id, node);
            map.versions.insert(id, wire::VERSION);
        }
        map.rebuild();
        notes(&map)
    }

    #[test]
    fn domains_whose_loss_would_lose_data_are_named() {
        assert!(told(&["", "", ""]).is_empty());
        assert!(told(&["a", "a", "a"]).is_empty(), "nothing else could be lost");
        assert!(told(&["a", "b", "c"]).is_empty());
        assert!(told(&["a", "a", "b", "b", "c", "c"]).is_empty(), "two of six may be missing");
        let text = told(&["a", "a", "a", "a", "b", "c"]);
        assert!(text.len() == 1 && text[0].starts_with("if all of a fails"), "{text:?}");
        assert!(text[0].contains("up to 4 of the 6 shards"), "{text:?}");
    }
}
