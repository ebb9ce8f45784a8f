//! What other users have asked for does not change what a client gets.

use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, eventually};
use serde_json::{Value, json};

const REFS: [&str; 5] = ["refs/heads/dev", "refs/tags/v1", "refs/pr/1", "refs/pr/2", "refs/convert/parquet"];
const MODELS: [&str; 9] = ["refs", "held", "moved", "crowd", "public", "gated", "lab", "asked", "probed"];
const FILE: &str = "model.bin";

fn files(seed: usize) -> [(&'static str, Pattern); 1] {
    [(FILE, Pattern::new(seed as u64, 100))]
}

fn job<'a>(site: &'a Site, user: &'static str) -> Login<'a> {
    site.login(user, 0).after("eval \"$(hfcache env)\"")
}

fn api(site: &Site, path: &str) -> Value {
    job(site, "bob").json(&format!("curl -sSf $HF_ENDPOINT/api/models/acme/{path}"))
}

fn refs_commits_and_pull_requests_are_those_of_the_hub(site: &Site) {
    site.hub.commit("acme/refs", &files(11));
    for (number, name) in REFS.iter().enumerate() {
        site.hub.get(&format!("/_ref?repo=acme/refs&ref={name}&from=source/{number}"));
    }
    site.hub.get("/_page?entries=1");
    let ask = format!("python $TESTS/tools/revisions_user.py acme/refs {FILE}");
    let wanted = site.login("carol", 0).outside(Pins::Hub2).json(&ask);
    assert_eq!(wanted["refs/pr/2"]["commits"][1], wanted["main"]["target"]);
    assert_eq!(wanted["discussions"][1][0], "refs/pr/2");
    site.login("alice", 0).ok("hfcache pull acme/refs@refs/pr/1");
    let bob = site.login("bob", 0).job(Pins::Hub2);
    assert_eq!(bob.json(&ask), wanted);
    site.hub.get("/_down?kind=drop");
    let without_hub = bob.json(&ask);
    site.hub.get("/_down");
    assert_eq!(without_hub, wanted);
}

fn a_held_branch_hides_no_other(site: &Site) {
    site.login("root", 0).ok("hfcache pull acme/held; hfcache pin acme/held --hold");
    let held = api(site, "held")["sha"].clone();
    site.hub.commit("acme/held", &files(11));
    site.hub.get("/_ref?repo=acme/held&ref=refs/tags/v1&from=source/1");
    let refs = api(site, "held/refs");
    assert_eq!(refs["branches"], json!([{ "name": "main", "ref": "refs/heads/main", "targetCommit": held }]));
    assert_eq!(refs["tags"][0]["name"], "v1");
}

/// llama.cpp learns the commit from the list, and reads the ref when it is offline.
fn listing_the_branches_updates_the_mount(site: &Site) {
    site.login("alice", 0).ok("hfcache pull acme/moved");
    let mounted = || site.login("bob", 0).ok("cat /hf/hub/models--acme--moved/refs/main");
    let old = mounted();
    site.hub.commit("acme/moved", &files(11));
    eventually("the ref has the commit that is listed", || {
        let listed = &api(site, "moved/refs")["branches"][0]["targetCommit"];
        *listed != old && *listed == mounted()
    });
}

fn ranks_share_one_request_for_a_page(site: &Site) {
    api(site, "crowd");
    job(site, "bob").ok("curl -sSf -Z --parallel-immediate \
         $(yes $HF_ENDPOINT/api/models/acme/crowd/commits/main | head -20)");
    assert_eq!(site.hub.count("API commits acme/crowd"), 1);
}

fn a_view_lists_what_its_user_can_load(site: &Site) {
    site.hub.get("/_gate?repo=acme/gated&tokens=hf_alice");
    job(site, "alice").ok("hfcache pull acme/public acme/lab; HF_TOKEN=hf_alice hfcache pull acme/gated
         curl -sSf $HF_ENDPOINT/api/models/acme/asked $HF_ENDPOINT/api/models/acme/LAB");
    site.login("root", 0).ok("hfcache share set /hf/hub/models--acme--lab --group lab");
    let list = "echo $(LC_ALL=C ls -A $HF_HUB_CACHE | sed s/models--acme--//)";
    assert_eq!(job(site, "alice").ok(list), "LAB gated lab public");
    assert_eq!(job(site, "carol").ok(list), "LAB lab public");
    assert_eq!(job(site, "bob").ok(list), "public");
    let scan = "python -c 'from huggingface_hub import scan_cache_dir
found = scan_cache_dir()
print([repo.repo_id for repo in found.repos], found.warnings)'";
    assert_eq!(site.login("bob", 0).job(Pins::Hub2).ok(scan), "['acme/public'] []");
}

fn only_the_crate_gets_a_file_by_asking_for_one_byte(site: &Site) {
    site.hub.commit("acme/probed", &[(FILE, Pattern::new(1, 1_100_000))]);
    let bob = job(site, "bob");
    let probe = format!("curl -sSf --compressed -r 0-0 -o byte $HF_ENDPOINT/acme/probed/resolve/main/{FILE}");
    bob.ok(&probe);
    assert_eq!(site.hub.count("START acme/probed/model.bin"), 0);
    bob.ok(&format!("{probe} -A 'unknown/None; hf-hub/0.4.3'; ls $HF_HUB_CACHE/*probed/snapshots/*/{FILE}"));
}

fn an_import_from_a_view_names_the_way_that_works(site: &Site) {
    let bob = site.login("bob", 0).job(Pins::Hub2).after("R=$HF_HUB_CACHE/models--acme--public");
    bob.ok("hfcache pull acme/public; cd $R/snapshots/*; echo mine >mine.txt");
    bob.refused("hfcache import $R", "in the cache already");
    bob.refused("hfcache import $R/snapshots/* --as bob/mine", "hf upload");
    bob.ok("hf upload bob/mine $R/snapshots/*
         cd /hf/hub/models--bob--mine; cd snapshots/$(cat refs/main)
         cmp mine.txt $R/snapshots/*/mine.txt; cmp model.bin $R/snapshots/*/model.bin");
}

const CHECKS: &[Check<Site>] = &[
    // First, because it lists the whole cache.
    ("a_view_lists_what_its_user_can_load", a_view_lists_what_its_user_can_load),
    ("a_held_branch_hides_no_other", a_held_branch_hides_no_other),
    ("listing_the_branches_updates_the_mount", listing_the_branches_updates_the_mount),
    ("only_the_crate_gets_a_file_by_asking_for_one_byte", only_the_crate_gets_a_file_by_asking_for_one_byte),
    ("an_import_from_a_view_names_the_way_that_works", an_import_from_a_view_names_the_way_that_works),
    (
        "refs_commits_and_pull_requests_are_those_of_the_hub",
        refs_commits_and_pull_requests_are_those_of_the_hub,
    ),
];

#[test]
fn clients_get_what_the_hub_would_give_them() {
    let Some(site) = Site::new("others", 1, |repos| {
        for name in MODELS {
            Hub::put(repos, &format!("acme/{name}"), &files(10));
        }
        for number in 0..REFS.len() {
            Hub::put(repos, &format!("source/{number}"), &files(number));
        }
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    let mut checks = Checks::default();
    // With the next setting, the page could expire before the last rank asks.
    checks.run("ranks_share_one_request_for_a_page", || ranks_share_one_request_for_a_page(&site));
    site.configure("hub.recheck=1s", true);
    checks.run_each(&site, CHECKS);
    checks.finish();
}
