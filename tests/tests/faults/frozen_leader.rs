//! A leader freezes for longer than a session lasts: all other nodes keep their open files, mappings and
//! locks.

use hfcache_tests::wait::let_pass;
use hfcache_tests::{Cluster, Held};
use std::time::Duration;

fn freeze(name: &str, outage: Duration) {
    let cluster = Cluster::start(name, 3);
    let mut held = Held::start(env!("CARGO_BIN_EXE_hfcache-test-agent"), &cluster);
    let leader = cluster.leader();
    let others = [((leader + 1) % 3, (leader + 2) % 3), ((leader + 2) % 3, (leader + 1) % 3)];
    cluster.node(leader).pause();
    let_pass(outage);
    for (node, other) in others {
        held.check(&cluster, node, other);
    }
    cluster.node(leader).resume();
    // The damage used to happen when the old leader came back and acted on what it had decided while frozen.
    cluster.wait_healthy();
    cluster.settle();
    for (node, other) in others {
        held.check(&cluster, node, other);
    }
}

#[test]
fn a_leader_frozen_for_16_seconds_takes_nothing_from_others() {
    freeze("frozen", Duration::from_secs(16));
}

#[test]
#[ignore = "daily cluster: takes a minute"]
fn a_leader_frozen_for_40_seconds_takes_nothing_from_others() {
    freeze("frozen-long", Duration::from_secs(40));
}
