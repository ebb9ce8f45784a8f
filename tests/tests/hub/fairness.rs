//! Whatever one user asks of a node, another one gets their models, and the node needs little memory.

use hfcache_tests::eventually;
use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::Site;
use std::process::Child;

const MEMORY_MAX_MIB: u64 = 1_024;
const CACHED: [(&str, Pattern); 2] =
    [("config.json", Pattern::new(1, 700)), ("model.bin", Pattern::new(2, 16 << 20))];
const SMALL: [(&str, Pattern); 2] =
    [("config.json", Pattern::new(3, 300)), ("model.bin", Pattern::new(4, 900))];

fn start_alice(site: &Site, options: &str) -> Child {
    let alice = site.login("alice", 0);
    let load = alice.start(&format!("python3 $TESTS/heavy_user.py 8610 {options}"));
    eventually("Alice holds her connections", || alice.run("test -e ready").status.success());
    load
}

/// Also checks the most memory that the node has ever had.
fn stop_alice(site: &Site, load: Child) -> String {
    site.login("alice", 0).ok("touch stop");
    let statuses = hf::successful_output(&load.wait_with_output().expect("wait for Alice"));
    let peak = site
        .machine(0)
        .ok("awk '/VmHWM/ { print int($2 / 1024) }' /proc/$(cat /var/lib/hfcache/lock)/status");
    println!("peak memory of the node: {peak} MiB; statuses of oversized requests: {statuses}");
    assert!(peak.parse::<u64>().expect("a number") < MEMORY_MAX_MIB, "the node took {peak} MiB");
    assert_eq!(site.log(0).matches(": ready mount=").count(), 1, "the node has restarted");
    statuses
}

#[test]
fn one_user_takes_neither_all_connections_nor_much_memory() {
    let Some(site) = Site::new("connections", 1, |repos| Hub::put(repos, "acme/cached", &SMALL)) else {
        return;
    };
    site.start("--upstream $HUB");
    let load = start_alice(&site, "");
    // Alice's own idle connections make room for her, too.
    for user in ["bob", "alice"] {
        let download = "curl -sS http://127.0.0.1:8610/acme/cached/resolve/main/model.bin | sha256sum";
        site.login(user, 0).sees(download, &SMALL[1].1.sha256());
    }
    let held = site.machine(0).ok("ss -Htn state established sport = :8610 | wc -l");
    assert!(held.parse::<u32>().expect("a number") > 100, "they have waited until her connections timed out");
    stop_alice(&site, load);
}

#[test]
#[ignore = "daily cluster: keeps two processors busy for half a minute"]
fn models_load_while_another_user_overloads_the_node() {
    let site = Site::new("heavy-user", 1, |repos| {
        Hub::put(repos, "acme/cached", &CACHED);
        (0..3).for_each(|number| Hub::put(repos, &format!("acme/small{number}"), &SMALL));
        for number in 0..200 {
            Hub::put(repos, "acme/slow", &[(&format!("{number}.bin"), Pattern::new(10 + number, 1 << 20))]);
        }
    });
    let Some(site) = site else { return };
    site.start("--upstream $HUB");
    let bob = site.login("bob", 0).job(Pins::Hub2);
    let time = |repo: &str, files: &hf::Files<'_>| {
        let began = std::time::Instant::now();
        bob.fetches(repo, files);
        began.elapsed() // tidy-allow: a measurement
    };
    let cached = || {
        let mut times = [(); 9].map(|()| time("acme/cached", &CACHED));
        times.sort();
        times[4]
    };
    bob.fetches("acme/cached", &CACHED);
    let usual = cached();

    site.hub.get("/_pace?bytes=2000");
    let load = start_alice(&site, "--all");
    eventually("her downloads run", || {
        site.hub.counts().to_string().matches("START acme/slow").count() >= 32
    });
    let loaded = cached();
    let new = [0, 1, 2].map(|number| time(&format!("acme/small{number}"), &SMALL));
    println!("cached model, median of 9: {usual:.2?} alone, {loaded:.2?} under load; new models: {new:.2?}");
    assert!(!site.hub.counts().to_string().contains("GET acme/slow"), "Bob has waited for a file of Alice");
    assert!(stop_alice(&site, load).contains("\"413\""));
}
