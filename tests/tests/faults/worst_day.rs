//! Faults that hit all nodes at once. The way back is the one that the program prints.

use hfcache_tests::cluster::fresh_loopback;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Cluster, Node, day, eventually};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::time::Duration;

/// Large enough to need two of three nodes.
pub const MODEL: Pattern = Pattern::new(1, 5 << 20);

pub fn with_model(name: &str) -> Cluster {
    let cluster = Cluster::start(name, 3);
    MODEL.write(&cluster.path(0, "model")).expect("write");
    cluster.wait_healthy();
    cluster
}

/// Reads the model from the shards.
pub fn is_whole(cluster: &mut Cluster) {
    cluster.wait_healthy();
    cluster.node(0).json(&["fsck"]);
    cluster.make_cold(1);
    MODEL.check(&cluster.path(1, "model")).expect("read");
}

fn damage(node: &Node) {
    let state = File::options().write(true).open(node.data().join("raft/state.redb"));
    state.and_then(|state| state.set_len(8_192)).expect("cut the metadata short");
}

/// Starts a node that must fail, and runs the line of its advice that has this command.
#[track_caller]
fn follow_advice(node: &Node, command: &str, more: &[&str]) -> String {
    let (code, _, advice) = node.tell(&["node", "run"]);
    assert!(code == Some(1) && !advice.contains("Delete"), "{advice}");
    let (code, found, _) = node.tell(&["doctor"]);
    assert!(code == Some(1) && found.contains(command), "{found}");
    let line = advice.lines().map(str::trim).find(|line| line.starts_with(command));
    let words = line.unwrap_or_else(|| panic!("no {command} in {advice}")).split(' ').skip(1);
    node.call_ok(&Vec::from_iter(words.chain(more.iter().copied())))
}

#[test]
fn one_node_gets_its_metadata_back_and_two_get_it_from_the_third() {
    let mut cluster = with_model("damaged-metadata");
    // The first node has never joined, so it has no list of members from that.
    cluster.node_mut(0).stop();
    let (code, _, refusal) = cluster.node(0).tell(&["node", "rejoin"]);
    assert!(code == Some(1) && refusal.contains("does not need to rejoin"), "{refusal}");
    damage(cluster.node(0));
    follow_advice(cluster.node(0), "hfcache node rejoin", &[]);
    assert!(cluster.node(0).data().join("raft.damaged/log.redb").exists());
    cluster.start_all();

    cluster.kill_all();
    for node in [1, 2] {
        damage(cluster.node(node));
        follow_advice(cluster.node(node), "hfcache node rejoin", &[]);
    }
    let (_, report, errors) = cluster.node(0).tell(&["recover", "--yes"]);
    assert!(report.contains("It comes back with each node that rejoins"), "{report}{errors}");
    cluster.start_all();
    is_whole(&mut cluster);
    day::in_cluster(&mut cluster, 2);
}

#[test]
fn a_backup_replaces_the_metadata_if_no_node_has_any() {
    let mut cluster = with_model("all-damaged");
    cluster.node(1).json(&["meta", "backup"]);
    cluster.kill_all();
    (0..3).for_each(|node| damage(cluster.node(node)));
    let report = follow_advice(cluster.node(1), "hfcache recover", &["--yes"]);
    assert!(report.contains(".backup"), "{report}");
    for node in [0, 2] {
        follow_advice(cluster.node(node), "hfcache node rejoin", &[]);
    }
    cluster.start_all();
    is_whole(&mut cluster);
    Pattern::new(2, 3 << 20).write(&cluster.path(2, "later")).expect("write");
    day::in_cluster(&mut cluster, 1);
}

#[test]
fn light_members_are_told_to_join_again_after_a_recovery() {
    let mut cluster = Cluster::start("recover-light", 3);
    let light = cluster.add_node(&["--light"]);
    cluster.wait_healthy();
    fs::write(cluster.path(light, "file"), "kept").expect("write");
    assert_eq!(fs::read(cluster.path(0, "file")).expect("read"), b"kept");
    cluster.node_mut(light).stop();
    (0..3).for_each(|node| cluster.node_mut(node).kill());
    let (code, _, refusal) = cluster.node(light).tell(&["recover", "--yes"]);
    assert!(code == Some(1) && refusal.contains("run this command on a storage node"), "{refusal}");
    let (_, report, errors) = cluster.node(0).tell(&["recover", "--yes"]);
    assert!(report.contains("1 light member must join again"), "{report}{errors}");
    cluster.node_mut(0).start();

    let member = cluster.node(light);
    let token = cluster.node(0).token(&[]);
    for command in [&["node", "run"][..], &["node", "rejoin"]] {
        let (code, _, advice) = member.tell(command);
        assert!(code == Some(1) && advice.contains("A recovery removes all light members"), "{advice}");
    }
    let refused = member.join(&token, &["--light"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("A recovery removes"), "{refused:?}");

    fs::remove_dir_all(member.data()).expect("empty the data directory");
    let joined = member.join(&token, &["--light"]);
    assert!(joined.status.success(), "{joined:?}");
    cluster.node_mut(light).start();
    assert_eq!(fs::read(cluster.path(light, "file")).expect("read"), b"kept");
    day::in_cluster(&mut cluster, 0);
}

/// Waits without `settle`, to show that the worker `search-members` runs by itself.
#[test]
fn nodes_find_each_other_after_all_addresses_have_changed() {
    let mut cluster = with_model("new-addresses");
    let light = cluster.add_node(&["--light"]);
    cluster.stop_all();
    for node in 0..=light {
        let port = cluster.node(node).addr().port();
        cluster.node_mut(node).move_to(SocketAddr::new(fresh_loopback(), port));
    }
    cluster.node_mut(0).spawn();
    eventually("status names the new address", || {
        let text = cluster.node(0).tell(&["status"]).1;
        text.contains("this node has moved from") && text.contains("hfcache config set 'peers=")
    });
    let first = cluster.node(0).addr().ip();
    (1..=light).for_each(|node| cluster.node(node).set(&format!("peers=[\"{first}\"]")));
    cluster.start_all();
    MODEL.check(&cluster.path(light, "model")).expect("read on the light member");
    // The cluster has recorded the addresses by now.
    cluster.stop_all();
    (1..=light).for_each(|node| cluster.node(node).set("peers=[]"));
    cluster.start_all();
    is_whole(&mut cluster);
    day::in_cluster(&mut cluster, 0);
}

#[test]
fn members_are_found_by_their_host_names() {
    let mut cluster = Cluster::start("host-names", 1);
    let named = cluster.add_node(&["--name", "localhost"]);
    cluster.stop_all();
    // Only this node gets an address that other tests may use, too.
    let port =
        std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port").port();
    let old = SocketAddr::new(fresh_loopback(), port);
    cluster.node_mut(named).move_to(old);
    cluster.start_all();
    cluster.stop_all();
    cluster.node_mut(named).move_to(SocketAddr::from(([127, 0, 0, 1], port)));
    cluster.node_mut(0).move_to(SocketAddr::new(fresh_loopback(), 7_946));
    cluster.start_all();
}

#[test]
#[cfg(target_arch = "x86_64")]
fn a_jump_of_all_clocks_changes_nothing() {
    use hfcache_tests::require;
    use std::time::SystemTime;
    const YEAR: i64 = 365 * 86_400;

    require!(Root);
    let mut cluster = Cluster::start("clock-jump", 3);
    cluster.node(0).json(&["trash", "retention", "1d"]);
    MODEL.write(&cluster.path(0, "deleted")).expect("write");
    fs::remove_file(cluster.path(0, "deleted")).expect("delete");
    let trash = |cluster: &Cluster| cluster.status(0)["totals"]["trash"].clone();
    eventually("it is in the trash", || trash(&cluster) == 1);
    for (round, jump) in [YEAR, -YEAR].into_iter().enumerate() {
        (0..3).for_each(|node| cluster.node(node).shift_clock(jump));
        eventually("status shows the jump", || {
            cluster.status(1)["notes"].to_string().contains("the cluster time")
        });
        // The next leader must not take the jump for a pause, either.
        let leader = cluster.leader();
        cluster.node_mut(leader).stop();
        let running = (leader + 1) % 3;
        let path = cluster.path(running, &format!("written-{round}"));
        MODEL.write(&path).expect("write");
        let modified = fs::metadata(&path).and_then(|file| file.modified()).expect("a time");
        let age = SystemTime::now().duration_since(modified).unwrap_or_else(|ahead| ahead.duration());
        assert!(age < Duration::from_secs(300), "the file is {age:?} from now");
        cluster.add_node(&["--light"]);
        cluster.node_mut(leader).start();
        (0..3).for_each(|node| cluster.node(node).shift_clock(0));
        cluster.wait_healthy();
        assert_eq!(trash(&cluster), 1);
    }
}

#[test]
fn the_last_old_node_names_the_tokens_and_members_that_only_know_it() {
    let mut cluster = Cluster::start("new-machines", 1);
    let light = cluster.add_node(&["--light", "--name", "gpu1"]);
    let missed = cluster.add_node(&["--light", "--name", "gpu2"]);
    cluster.node_mut(missed).stop();
    let token = cluster.node(0).json(&["token", "create", "--uses", "1000", "--ttl", "365d"]);
    cluster.node_mut(light).stop();
    let new = cluster.add_node(&[]);
    let warnings =
        |cluster: &Cluster| cluster.node(0).json(&["node", "leave", "--dry-run"])["warnings"].to_string();
    eventually("it names the member", || warnings(&cluster).contains("gpu1"));
    assert!(warnings(&cluster).contains(token["id"].as_str().expect("an id")));

    // The advice works.
    cluster.node_mut(light).start();
    eventually("it no longer does", || !warnings(&cluster).contains("gpu1"));
    cluster.node_mut(light).stop();
    MODEL.write(&cluster.path(new, "model")).expect("write");
    cluster.wait_healthy();
    cluster.node(0).json(&["node", "leave", "--force"]);
    cluster.node_mut(0).wait_end();
    cluster.node_mut(light).start();
    MODEL.check(&cluster.path(light, "model")).expect("read");

    let notes = |cluster: &Cluster| cluster.status(new)["notes"].to_string();
    let id = token["id"].as_str().expect("an id");
    assert!(notes(&cluster).contains(&format!("token {id} no longer works")), "{}", notes(&cluster));
    assert!(cluster.node(new).json(&["token", "list"]).to_string().contains("outdated"));
    assert!(notes(&cluster).contains("none of today's storage nodes: gpu2."), "{}", notes(&cluster));
    cluster.node(new).json(&["token", "revoke", id]);

    // The other member has been off all the time.
    cluster.node_mut(missed).spawn();
    eventually("it names the way back", || cluster.node(missed).log_text().contains("hfcache node join"));
    cluster.node_mut(missed).stop();
    let joined = cluster.node(missed).join(&cluster.node(new).token(&[]), &["--light"]);
    assert!(joined.status.success(), "{joined:?}");
    cluster.node_mut(missed).start();
    MODEL.check(&cluster.path(missed, "model")).expect("read");
    assert_eq!(cluster.status(new)["light_members"], serde_json::json!({ "running": 2, "off": 0 }));
    assert!(!notes(&cluster).contains("token"), "{}", notes(&cluster));
}
