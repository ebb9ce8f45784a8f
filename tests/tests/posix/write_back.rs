//! A log that stays open is visible on other nodes while it grows. If its node dies, only the end is lost.
//! The tests of the crate `files` check on a paused clock that this takes five seconds at most.

use hfcache_tests::{Agent, Cluster, eventually};

#[test]
fn a_log_that_stays_open_is_seen_and_survives_its_node() {
    let mut cluster = Cluster::start("write_back", 3);
    let mut writer = Agent::start(env!("CARGO_BIN_EXE_hfcache-test-agent"));
    for (log, how) in [("a", "append"), ("w", "create")] {
        writer.ok(&format!("open {log} {} {how}", cluster.path(0, log).display()));
    }
    let mut text = String::new();
    for round in 0..2 {
        let line = format!("line-{round}");
        for log in ["a", "w"] {
            writer.ok(&format!("append {log} {line}"));
        }
        text += &line;
        for log in ["a", "w"] {
            let there = cluster.path(1, log);
            eventually("the line is visible on another node", || {
                std::fs::read_to_string(&there).expect("read the log") == text
            });
        }
    }
    cluster.node_mut(0).kill();
    drop(writer);
    cluster.node_mut(0).start();
    for log in ["a", "w"] {
        for node in 0..3 {
            let seen = std::fs::read_to_string(cluster.path(node, log)).expect("read the log");
            assert_eq!(seen, text, "{log} on node {node}");
        }
    }
}
