//! Workers run by themselves. `settle` would hide one that does not, so these tests wait without it. Other
//! workers have such a wait in the test of their feature, with a comment that says so.

use hfcache_tests::netns::Network;
use hfcache_tests::{Cluster, Lab, Machine, eventually, require};
use std::fs;

const PLACES: &str = "--data /var/lib/hfcache --mount /hf";

#[test]
fn workers_with_short_periods_run_by_themselves() {
    require!(Namespaces);
    let lab = Lab::new("workers");
    let mut network = Network::new("w");
    let one = Machine::new(&lab, &mut network, "node1");
    let wait_for = |what: &str, script: &str| eventually(what, || one.sh(script).status.success());
    one.ok(&format!("hfcache node init {PLACES} --no-run; hfcache config set backup=1s"));
    let keeper =
        one.ok(&format!("setsid hfcache kubernetes keeper {PLACES} >/var/keeper.log 2>&1 & echo $!"));
    wait_for("the keeper listens", "test -S /hf.keeper");
    one.ok("HFCACHE_KEEPER=/hf.keeper systemctl start hfcache");

    wait_for("the worker `backups` saves one", "ls /var/lib/hfcache/backups/*.backup");

    // The keeper's only child is the guard of the mount.
    one.ok(&format!("kill -KILL $(pgrep -P {keeper})"));
    wait_for("the worker `renew-guard` gets a new guard", "grep 'has the mount again' /var/log/hfcache.log");

    one.ok("rm -r /run/hfcache");
    let as_user = "setpriv --reuid=1001 --regid=1001 --clear-groups";
    wait_for("the worker `stay-listed` lets users find the node", &format!("{as_user} hfcache status"));
}

#[test]
#[ignore = "daily cluster: waits for a minute"]
fn workers_with_periods_of_a_minute_run_by_themselves() {
    require!(Root);
    let cluster = Cluster::start("slow-workers", 1);
    let node = cluster.node(0);
    fs::write(node.path("file"), vec![1; 300_000]).expect("write");
    // Their first steps are over after this, so all that follows needs a later one.
    cluster.settle();
    let read = |name: &str| fs::read(node.data().join(name)).unwrap_or_default();
    let [disks, majority, scrubbed] = ["disks.json", "last-majority", "scrub.json"].map(read);
    fs::write(node.data().join("disks.json"), "[\"&]").expect("damage a file");
    node.json(&["scrub", "start"]);
    #[cfg(target_arch = "x86_64")]
    {
        node.shift_clock(3 * 86_400);
        eventually("the worker `clock` notices", || node.metric("hfcache_clock_offset_seconds") > 86_400.0);
    }
    eventually("the worker `small-files` repairs the file", || read("disks.json") == disks);
    eventually("the worker `majority` saves the time", || read("last-majority") != majority);
    eventually("the worker `scrub-progress` saves it", || read("scrub.json") != scrubbed);
}
