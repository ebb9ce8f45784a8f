//! A site moves its tree of models and its users' caches in, and streams what does not fit.

use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{PROTECTION, Site};
use hfcache_tests::{Check, Checks, Procedure, eventually, wait};
use std::path::Path;

const SHARDS: u64 = 6;

/// Each version of each model has weights of its own.
fn files(name: &str, version: u64) -> [(&'static str, Pattern); 2] {
    let seed = 1_000 * version + name.bytes().map(u64::from).sum::<u64>();
    [("config.json", Pattern::new(1, 70)), ("model.safetensors", Pattern::new(seed, 1_100_000))]
}

fn shard(number: u64) -> (String, Pattern) {
    (format!("data/train-{number}.tar"), Pattern::new(10 + number, 5 << 20))
}

#[track_caller]
fn has_weights(site: &Site, dir: &str, content: Pattern) {
    let found = site.login("bob", 0).ok(&format!("sha256sum <{dir}/model.safetensors | cut -c -64"));
    assert_eq!(found, content.sha256(), "{dir}");
}

/// Makes the tree and the cache that the page begins with, and follows it.
fn the_page_moves_a_site_in(site: &Site) {
    let root = site.login("root", 0).outside(Pins::Hub2);
    root.ok(
        "mount -t tmpfs covered /srv; cd /srv
         for name in model copied changed; do hf download org/$name --local-dir models/org/$name; done
         rm -r models/org/copied/.cache models/org/changed/.cache; echo {} >models/org/changed/config.json
         hf download org/own --cache-dir /var/home/alice/.cache/huggingface/hub; chown -R 1001 /var/home/alice",
    );
    for name in ["model", "copied"] {
        site.hub.commit(&format!("org/{name}"), &files(name, 2));
    }
    Procedure::page("moving-in.md").follow(&[("node1", site.machine(0))]);
    root.ok("chown -R alice /var/home/alice");
    assert_eq!(site.hub.count("START org/own/model.safetensors"), 1, "the import has brought it");
    root.sees("hfcache ls org/own", "main");
}

fn folders_neither_hide_nor_move_the_hub(site: &Site) {
    let bob = site.login("bob", 0).job(Pins::Hub2);
    for name in ["model", "copied"] {
        bob.fetches(&format!("org/{name}"), &files(name, 2));
        has_weights(site, &format!("/srv/models/org/{name}"), files(name, 1)[1].1);
    }
    bob.fetches("org/changed", &files("changed", 1));
    assert_eq!(bob.ok("cat /srv/models/org/changed/config.json"), "{}");
}

fn an_imported_path_keeps_its_content_through_an_eviction(site: &Site) {
    let root = site.login("root", 0);
    eventually("the Hub's commit is evicted", || {
        root.ok("hfcache evict --unused-for 1s --yes >/dev/null 2>&1 || true");
        !root.run("hfcache ls org/model@main").status.success()
    });
    site.login("bob", 0).job(Pins::Hub2).fetches("org/model", &files("model", 2));
    has_weights(site, "/srv/models/org/model", files("model", 1)[1].1);
}

fn a_backup_keeps_the_name_of_a_folder(site: &Site) {
    let root = site.login("root", 0);
    let name = root.ok("hfcache ls --quiet | grep imported/copied_");
    let path = format!("/hf/hub/.by-name/{name}");
    root.ok(&format!("hfcache bundle create --backup -o backup; hfcache rm {name} --yes --force"));
    eventually("the path is gone", || root.run(&format!("test ! -e {path}")).status.success());
    root.ok(&format!("hfcache bundle import backup --unsigned; test ! -e {path}"));
    root.ok(&format!("hfcache bundle import backup {name} --unsigned"));
    for dir in [&path, "/srv/models/org/copied"] {
        has_weights(site, dir, files("copied", 1)[1].1);
    }
}

fn a_user_gets_a_name_of_their_own_for_a_folder(site: &Site) {
    let bob = site.login("bob", 0);
    bob.outside(Pins::Hub2).ok("hf download org/guest --local-dir guest");
    bob.sees(
        "mkdir mine; echo 1 >mine/config.json; hfcache import mine --as org/guest",
        ".by-name/bob/mine_",
    );
    bob.refused("hfcache import mine --as org/absent", "only root and curators");
    let imported = bob.json("rm -r guest/.cache; hfcache import guest --as org/guest --public --json");
    bob.ok(&format!("diff -r guest {}/", imported[0]["path"].as_str().expect("a path")));
    site.login("carol", 0).job(Pins::Hub2).fetches("org/guest", &files("guest", 1));
    assert_eq!(site.hub.count("START org/guest/model.safetensors"), 1);
}

fn a_copy_keeps_nobody_from_the_hub(site: &Site) {
    let root = site.login("root", 0).outside(Pins::Hub2);
    root.ok(
        "hf download org/gated --local-dir /srv/more/org/gated; hf download org/public --cache-dir carols",
    );
    site.hub.get("/_gate?repo=org/gated&tokens=hf_bob");
    for name in ["gated", "public"] {
        site.hub.commit(&format!("org/{name}"), &files(name, 2));
    }
    root.ok("hfcache import /srv/more; hfcache import carols --user carol");
    let bob = site.login("bob", 0).job(Pins::Hub2).after("export HF_TOKEN=hf_bob");
    bob.fetches("org/gated", &files("gated", 2));
    bob.ok("hfcache pull org/public");
    bob.fetches("org/public", &files("public", 2));
    has_weights(site, "/hf/imported/srv/more/org/gated", files("gated", 1)[1].1);
}

fn an_import_during_an_outage_leaves_the_hub_alone(site: &Site) {
    let root = site.login("root", 0);
    root.ok("mkdir spare; echo {} >spare/config.json; hfcache import spare --as org/spare; hfcache pull org/spare");
    site.hub.get("/_down?kind=drop");
    root.sees("hfcache import spare --as org/spare", "it is not org/spare");
    site.login("bob", 0).job(Pins::Hub2).fetches("org/spare", &files("spare", 1));
    site.hub.get("/_down");
    site.hub.commit("org/spare", &files("spare", 2));
    eventually("the Hub answers again", || {
        let hash = "hfcache pull org/spare; sha256sum /hf/hub/.by-name/org/spare/model.safetensors";
        String::from_utf8_lossy(&root.run(hash).stdout).contains(&files("spare", 2)[1].1.sha256())
    });
}

fn a_stream_passes_a_full_cache_without_flushing_it(site: &Site) {
    let root = site.login("root", 0);
    root.ok("hfcache pull org/own; hfcache quota set /hf/hub --bytes 20MiB");
    site.settle();
    wait::let_pass(PROTECTION);
    let bob = site.login("bob", 0).job(Pins::Hub2);
    let curl = |path: &str| format!("curl -sSf $HF_ENDPOINT/datasets/org/corpus/resolve/main/{path}");
    for (path, content) in (0..SHARDS).map(shard) {
        assert_eq!(bob.ok(&format!("{} | sha256sum | cut -c -64", curl(&path))), content.sha256());
    }
    root.sees("hfcache ls --quiet", "org/own");

    // Damaged bytes never make a whole file, not even for a client that continues.
    let (path, content) = shard(SHARDS - 1);
    site.hub.get(&format!("/_trouble?file=datasets/org/corpus/{path}&kind=corrupt&times=1"));
    bob.refused(&format!("{} -o shard", curl(&path)), "curl:");
    let status = bob.ok(&format!("{} -r $(wc -c <shard)- -o rest -w '%{{http_code}}'", curl(&path)));
    assert_eq!((status.as_str(), bob.ok("sha256sum <rest | cut -c -64")), ("200", content.sha256()));
}

const CHECKS: &[Check<Site>] = &[
    ("the_page_moves_a_site_in", the_page_moves_a_site_in),
    ("folders_neither_hide_nor_move_the_hub", folders_neither_hide_nor_move_the_hub),
    (
        "an_imported_path_keeps_its_content_through_an_eviction",
        an_imported_path_keeps_its_content_through_an_eviction,
    ),
    ("a_backup_keeps_the_name_of_a_folder", a_backup_keeps_the_name_of_a_folder),
    ("a_user_gets_a_name_of_their_own_for_a_folder", a_user_gets_a_name_of_their_own_for_a_folder),
    ("a_copy_keeps_nobody_from_the_hub", a_copy_keeps_nobody_from_the_hub),
    ("an_import_during_an_outage_leaves_the_hub_alone", an_import_during_an_outage_leaves_the_hub_alone),
    ("a_stream_passes_a_full_cache_without_flushing_it", a_stream_passes_a_full_cache_without_flushing_it),
];

#[test]
fn a_site_moves_in() {
    let publish = |repos: &Path| {
        for name in ["model", "copied", "changed", "own", "guest", "gated", "public", "spare"] {
            Hub::put(repos, &format!("org/{name}"), &files(name, 1));
        }
        for (path, content) in (0..SHARDS).map(shard) {
            Hub::put(repos, "datasets/org/corpus", &[(&path, content)]);
        }
    };
    let Some(site) = Site::new("moving-in", 1, publish) else { return };
    site.start("--upstream $HUB");
    site.login("root", 0).ok("hfcache managed set --unused-for 10s");
    Checks::run_all(&site, CHECKS);
}
