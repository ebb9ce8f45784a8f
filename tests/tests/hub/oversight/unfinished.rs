//! What could not be found out, or was only done in part, does not count as a success.

use super::{job, move_main, site};
use hfcache_tests::hf::Pins;
use hfcache_tests::site::Site;
use hfcache_tests::{Check, Checks};

fn verify_fails_for_what_it_cannot_read(site: &Site) {
    let bob = site.login("bob", 0).outside(Pins::Hub2);
    bob.ok("hf download acme/good --cache-dir own");
    let verify = "hfcache verify acme/good --cache own";
    bob.sees(verify, "Everything is right");
    bob.ok("chmod 0 $(realpath own/models--acme--good/snapshots/*/config.json)");
    bob.refused(verify, "could not be checked");
}

fn a_lock_file_that_cannot_repeat_its_job_is_a_failure(site: &Site) {
    let alice = job(site, "alice", 0).after("export HFCACHE_JOB=twice");
    let lock = "hfcache usage --job twice --lock";
    for text in ["first", "second"] {
        move_main(site, text);
        assert_eq!(alice.ok("load acme/good model.safetensors"), text);
        site.settle();
        assert_eq!(alice.run(lock).status.success(), text == "first");
    }
    alice.refused(lock, "has meant several commits");
}

/// The origin of a commit goes last. Putting one back leaves the state of a crash just before that step.
fn a_restore_brings_back_all_of_an_interrupted_removal(site: &Site) {
    let place = "R=/hf/hub/models--alice--run";
    let (root, alice) = (site.login("root", 0).after(place), job(site, "alice", 0).after(place));
    alice.ok("for step in 1 2 3; do echo $step >w.bin; hf upload alice/run w.bin; done");
    let commits = || root.ok("ls $R/snapshots");
    let (all, origins) = (commits(), root.ok("ls $R/.origins"));
    // The second round finds out whether the first has left a note behind.
    for _ in 0..2 {
        alice.sees("hfcache prune alice/run --keep 1 --yes", "Removed 3 commits");
        let kept = root.ok("ls $R/.origins");
        let origin = origins.lines().find(|origin| *origin != kept).expect("a removed origin");
        root.ok(&format!("hfcache trash restore $R/.origins/{origin}"));
        alice.ok("hfcache trash restore $R");
        assert_eq!(commits(), all);
    }
}

fn only_its_owners_take_a_name_while_the_hub_is_away(site: &Site) {
    let [alice, curator] = ["alice", "carol"].map(|user| job(site, user, 0));
    site.hub.get("/_down?kind=status503");
    alice.ok("hf repos create alice/saved");
    for change in ["create copycat/evil", "move alice/saved copycat/evil"] {
        curator.refused(&format!("hf repos {change}"), "has not said whether it has copycat/evil");
    }
    site.hub.get("/_down");
    assert_eq!(alice.ok("load copycat/evil model.safetensors"), "evil");
}

const CHECKS: &[Check<Site>] = &[
    ("verify", verify_fails_for_what_it_cannot_read),
    ("lock files", a_lock_file_that_cannot_repeat_its_job_is_a_failure),
    ("restores", a_restore_brings_back_all_of_an_interrupted_removal),
    ("names", only_its_owners_take_a_name_while_the_hub_is_away),
];

#[test]
fn nothing_unknown_counts_as_done() {
    let Some(site) = site("unfinished", 1) else { return };
    Checks::run_all(&site, CHECKS);
}
