//! What administrators do with a cache: convert it, run it without a gateway, and let it look after its
//! space.

use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{PROTECTION, Site};
use hfcache_tests::{Checks, eventually, wait, xattr};
use std::time::Duration;

fn model(seed: u64) -> [(&'static str, Pattern); 3] {
    [
        ("config.json", Pattern::new(seed, 700)),
        ("model.bin", Pattern::new(seed, 1 << 20)),
        ("modules.json", Pattern::new(seed, 20)),
    ]
}

/// A site of one machine, whose Hub has the models `acme/m0` and so on.
fn site(name: &str) -> Option<Site> {
    Site::new(name, 1, |repos| {
        (0..7).for_each(|seed| Hub::put(repos, &format!("acme/m{seed}"), &model(seed)))
    })
}

fn cached(site: &Site) -> String {
    site.login("root", 0).ok("hfcache ls --quiet | xargs")
}

#[test]
fn a_shared_directory_is_converted_and_back() {
    let Some(site) = site("convert") else { return };
    site.start("--unmanaged --upstream $HUB");
    let root = site.login("root", 0);
    let alice = site.login("alice", 0);
    let bob = site.login("bob", 0);
    let direct = alice.job(Pins::Hub2).after("export HF_ENDPOINT=$HUB");
    let good = direct.fetches("acme/m0", &model(0));
    let changed = direct.fetches("acme/m1", &model(1));
    let mut checks = Checks::default();
    checks.run("a client on the mount may ask the gateway", || {
        bob.job(Pins::Hub0).after("eval \"$(hfcache env --endpoint)\"").fetches("acme/m2", &model(2));
    });
    checks.run("changed content is not served", || {
        let get = "curl -sf http://127.0.0.1:8610/acme/m1/resolve/main/config.json | sha256sum";
        bob.sees(get, &model(1)[0].1.sha256());
        bob.ok(&format!("echo x | dd of={changed}/config.json conv=notrunc"));
        let wrong = bob.ok(&format!("sha256sum <{changed}/config.json"));
        assert_ne!(bob.ok(get), wrong);
    });
    checks.run("evict keeps uploads", || {
        let uploader = alice.using(Pins::Hub2).after("eval \"$(hfcache env --endpoint)\"");
        uploader.ok("echo result >result; hf upload alice/thesis result");
        site.settle();
        wait::let_pass(Duration::from_secs(1));
        let evicted =
            |more: &str| root.ok(&format!("hfcache evict --unused-for 1s --dry-run --quiet {more}"));
        assert!(evicted("").contains("acme/m0") && !evicted("").contains("alice/thesis"));
        assert!(evicted("--uploads").contains("alice/thesis"));
    });
    checks.finish();

    bob.ok(&format!("echo x | dd of={changed}/model.bin conv=notrunc; cp /etc/hostname {good}/planted.json"));
    let listing = "find /hf/hub -printf '%p %s %m %u\\n'";
    let before = root.ok(listing);
    bob.refused("hfcache managed on", "root");
    for wrong in ["model.bin", "planted.json"] {
        root.sees("hfcache managed on --dry-run", wrong);
    }
    assert_eq!(root.ok(listing), before);

    root.ok("hfcache managed on");
    for list in root.ok("ls /hf/hub/*/trees/*.json").lines() {
        xattr::get(&site.machine(0).path(list), "trusted.hfcache.record").expect("the record of a commit");
    }
    assert_eq!(root.ok("find /hf/hub ! -user root -o ! -type l -perm /022"), "");
    root.ok(&format!("test ! -e {good}/planted.json"));
    alice.refused(&format!("rm {good}/model.bin"), "Permission denied");
    let job = bob.job(Pins::Hub2);
    job.fetches("acme/m0", &model(0));
    assert_eq!(site.hub.count("GET acme/m0/model.bin"), 1, "what was right is kept");
    job.fetches("acme/m1", &model(1));
    job.sees("cat $(hf download --quiet alice/thesis result)", "result");
    root.sees("hfcache managed on", "managed");

    root.ok("hfcache managed off");
    bob.job(Pins::Hub2).after("export HF_ENDPOINT=$HUB").fetches("acme/m3", &model(3));
    bob.ok("hfcache verify; hfcache rm acme/m0 --yes");
}

#[test]
fn without_a_gateway_jobs_fail_at_once_and_say_what_to_do() {
    live_without_a_gateway(&[Pins::Hub0, Pins::Hub2]);
}

#[test]
#[ignore = "daily clients: another Python environment"]
fn version_1_fails_at_once_without_a_gateway() {
    live_without_a_gateway(&[Pins::Hub1]);
}

fn live_without_a_gateway(clients: &[Pins]) {
    let Some(site) = site("air-gapped") else { return };
    site.start("");
    let root = site.login("root", 0);
    let bob = site.login("bob", 0);
    for &pins in clients {
        // Each would wait and try again after most other answers.
        let output =
            bob.job(pins).ok("python $TESTS/fetch.py acme/m0 --file config.json 2>&1 && echo loaded || true");
        assert!(
            output.contains("`hfcache wanted`")
                && !output.contains("Retrying")
                && !output.ends_with("loaded"),
            "{output}"
        );
    }
    site.settle();
    root.sees("hfcache wanted", "acme/m0");

    // An old client has left no list of files, and has not downloaded all.
    let laptop = root.outside(Pins::Hub0).after("export HF_HUB_CACHE=/var/laptop");
    laptop.ok(
        "hf download acme/m1 config.json model.bin; hf download acme/m2; hf download acme/m3 config.json",
    );
    root.ok("hfcache import /var/laptop acme/m1 acme/m3; hfcache import /var/laptop acme/m2 --complete");
    for &pins in clients {
        let job = bob.job(pins);
        job.fetches("acme/m1 --file model.bin", &model(1)[1..2]);
        job.sees("python $TESTS/fetch.py acme/m1", "model.bin");
        job.refused("python $TESTS/fetch.py acme/m3", "does not know which files");
        job.refused(
            "python $TESTS/fetch.py acme/m1 --file modules.json",
            "does not know if modules.json exists",
        );
        job.fetches("acme/m2", &model(2));
    }
    root.ok("hfcache rm acme/m3 --yes --force; hfcache trash empty --yes");
    site.settle();
    root.sees("hfcache wanted", "acme/m1");

    // Nothing could be downloaded again, so nothing goes until the administrator allows it.
    root.ok(
        "hfcache pin acme/m2; hfcache managed set --unused-for 1s; hfcache quota set /hf/hub --bytes 2150KiB",
    );
    // Without `settle`, to see that the worker `evict` runs by itself.
    eventually("the node gives up", || site.log(0).contains("nothing can be evicted"));
    assert_eq!(cached(&site), "acme/m1 acme/m2");
    root.ok("hfcache managed set --evict imports");
    eventually("an import is evicted", || cached(&site) == "acme/m2");
}

#[test]
fn the_least_recently_used_download_makes_room() {
    let Some(site) = site("eviction") else { return };
    site.start("--upstream $HUB");
    let root = site.login("root", 0);
    let alice = site.login("alice", 0).job(Pins::Hub2);
    root.ok("hfcache quota set /hf/hub --bytes 10MiB; hfcache managed set --evict-above 75 --evict-to 65");
    alice.ok("head -c 1M /dev/urandom >weights; hf upload alice/thesis weights");
    alice.ok("hfcache pull acme/m0 acme/m1 acme/m2 acme/m3 acme/m4 acme/m5; hfcache pin acme/m0");
    wait::let_pass(PROTECTION);
    site.settle();
    // Alice's upload is the oldest, and m5 is older than m4.
    for (days, repo) in [
        (9, "alice--thesis"),
        (8, "acme--m0"),
        (7, "acme--m1"),
        (6, "acme--m2"),
        (5, "acme--m5"),
        (4, "acme--m4"),
    ] {
        root.ok(&format!("cd /hf/hub/models--{repo}; touch -c -d '{days} days ago' blobs/* .origins/*"));
    }
    let open = std::fs::read_dir(site.machine(0).path("/hf/hub/models--acme--m1/blobs")).expect("list blobs");
    let _open: Vec<_> =
        open.flatten().map(|blob| std::fs::File::open(blob.path()).expect("open a blob")).collect();

    alice.fetches("acme/m6", &model(6));
    site.settle();
    assert_eq!(cached(&site), "acme/m0 acme/m1 acme/m3 acme/m4 acme/m6 alice/thesis");
    for repo in ["acme/m2", "acme/m5"] {
        assert!(site.log(0).lines().any(|line| line.contains("evicted") && line.contains(repo)), "{repo}");
    }
    assert_eq!(root.ok("hfcache trash ls --json | grep -c blobs || true"), "0", "the space is free");
    alice.fetches("acme/m2", &model(2));
    alice.ok("hfcache verify");
}
