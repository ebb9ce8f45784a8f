//! The mirror has all of its source, follows it, and never loses what the source cannot give back.

use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks};
use std::path::Path;

const AGREES: &str = "agrees with the source";
/// `folder DIR` makes a model, and `same DIR` compares a tree with its mirror.
const TOOLS: &str = r#"cd /srv
folder() { mkdir -p $1; echo "{\"in\": \"$1\"}" >$1/config.json; head -c 300K /dev/urandom >$1/model.safetensors; }
same() { [ -z "$(rsync -naAci --delete /srv/$1/ /hf/imported/srv/$1/ | tee /dev/stderr)" ]; }"#;

fn root(site: &Site) -> Login<'_> {
    site.login("root", 0).after(TOOLS)
}

fn version(number: u64) -> [(&'static str, Pattern); 2] {
    [("config.json", Pattern::new(number, 70)), ("model.safetensors", Pattern::new(10 + number, 300_000))]
}

fn a_tree_with_a_cache_keeps_all_else_and_ignores_the_hub(site: &Site) {
    let root = root(site);
    root.outside(Pins::Hub2).ok("hf download org/model --cache-dir /srv/mixed/hub");
    root.ok("cd mixed; mkdir -p ollama/blobs clone/.git/objects; head -c 1M /dev/urandom >llama.gguf
         cp llama.gguf ollama/blobs/sha256-0123; echo history >clone/.git/objects/0
         printf '#!/bin/sh\\necho served\\n' >serve.sh; chmod 755 serve.sh");
    root.sees("hfcache import mixed --dry-run; test ! -e /hf/imported/srv/mixed", "would have");
    root.sees("hfcache import mixed; same mixed", AGREES);
    assert_eq!(site.login("bob", 0).ok("/hf/imported/srv/mixed/serve.sh"), "served");
    site.hub.commit("org/model", &version(2));
    root.ok("hfcache pull org/model; same mixed");
}

/// A staging file would have become a local copy, as it does for `cp`.
fn large_files_pass_by_the_local_disk(site: &Site) {
    let root = root(site);
    let local = |path: &str| {
        site.settle();
        let report = root.json(&format!("hfcache why {path} --json"));
        report["nodes"][0]["hot_bytes"].as_u64().expect("a number")
    };
    root.ok("mkdir -p big/loose; folder packed
         for file in big/loose/data packed/model.safetensors /hf/copied; do head -c 20M /dev/urandom >$file; done
         hfcache import big; hfcache bundle create --folder packed --as lab/packed -o ~/packed
         hfcache bundle import ~/packed --unsigned --public");
    let packed = "/hf/hub/.by-name/lab/packed/model.safetensors";
    let blob =
        root.ok("echo /hf/hub/models--lab--packed/blobs/$(sha256sum <packed/model.safetensors | cut -c-64)");
    assert_eq!(["/hf/imported/srv/big/loose/data", &blob, "/hf/copied"].map(local), [0, 0, 20 << 20]);
    root.ok(&format!(
        "cmp big/loose/data /hf/imported/srv/big/loose/data; cmp packed/model.safetensors {packed}"
    ));
}

/// Otherwise, newer models would be evicted in its place.
fn an_import_that_has_ended_does_not_count_as_running(site: &Site) {
    for name in ["old1", "old2", "old3"] {
        let verdict = root(site).ok(&format!(
            "folder {name}; head -c 2M /dev/urandom >{name}/model.safetensors; touch -d '400 days ago' {name}/*
             hfcache import {name} --as lab/{name} >&2; hfcache evict --dry-run --uploads | grep lab/{name}"
        ));
        assert!(!verdict.contains("is running"), "{verdict}");
    }
}

fn equal_content_is_stored_once(site: &Site) {
    let root = root(site);
    let stored = || -> u64 {
        site.settle();
        root.ok("du -sb /var/lib/hfcache/shards | cut -f1").parse().expect("a number")
    };
    root.ok("mkdir -p one/lab/big two; echo {} >one/lab/big/config.json
         head -c 8M /dev/urandom >one/lab/big/model.safetensors; head -c 8M /dev/urandom >one/loose
         cp one/loose one/again; cp one/loose one/lab/big/model.safetensors two/; mv two/model.safetensors two/other");
    let before = stored();
    root.ok("hfcache import one; hfcache import two; same one; same two");
    let added = stored() - before;
    assert!((16 << 20..20 << 20).contains(&added), "two files of 8 MiB take {added} bytes");
}

fn what_people_write_into_the_mirror_stays(site: &Site) {
    let (root, alice) = (root(site), site.login("alice", 0).after("cd /hf/imported/srv/work"));
    root.ok(
        "folder work/old; folder work/edited; folder work/forged; chown -R alice: work; hfcache import work",
    );
    alice.ok("mkdir new; echo mine >new/notes; echo mine >old/notes");
    root.sees("rm -r work/old; hfcache import work", AGREES);
    assert_eq!(alice.ok("cat new/notes; ls old"), "mine\nnotes");
    // The same size and the same time.
    alice.ok(
        "cd forged; cp -p config.json ../time; tr i I <../time >config.json; touch -r ../time config.json",
    );
    alice.ok("echo mine >edited/config.json");
    root.ok("echo theirs | tee work/edited/config.json >work/forged/config.json");
    root.refused("hfcache import work", "somebody has changed it in the mirror");
    root.sees("hfcache import work 2>/dev/null | tail -1", "differs from the source in 2 places");
    alice.ok("grep -q mine edited/config.json; grep -q In forged/config.json; rm edited/config.json forged/config.json");
    root.sees("hfcache import work", AGREES);
    assert_eq!(alice.ok("cat edited/config.json"), "theirs");
}

fn a_site_moves_in_and_adds_to_its_tree(site: &Site) {
    let root = root(site);
    root.ok("folder moved/lab/first; head -c 1M /dev/urandom >moved/first.gguf; hfcache import moved; cp -a moved kept");
    // Only one part has made way for a link.
    root.sees("rm -r moved/lab; ln -s /hf/imported/srv/moved/lab moved/lab; hfcache import moved; diff -r kept moved", AGREES);
    // A new tree in the old place has nothing of what the cluster alone has now.
    root.sees(
        "rm -r moved; folder moved/lab/second; hfcache import moved; hfcache import moved",
        "the cluster keeps its copy",
    );
    root.ok("cmp kept/first.gguf /hf/imported/srv/moved/first.gguf; diff -r kept/lab/first /hf/imported/srv/moved/lab/first");
    root.ok("rm -r moved; ln -s /hf/imported/srv/moved moved; folder moved/lab/third; hfcache import moved");
    root.ok("for name in first second third; do diff -r moved/lab/$name /hf/hub/.by-name/lab/$name/; done");
}

fn a_missing_mount_ends_no_path(site: &Site) {
    let root = root(site);
    root.ok("folder labs/a/model; folder server/model; chmod 750 server; mkdir labs/b; mount --bind server labs/b
         hfcache import labs --in-place; cmp server/model/config.json /hf/imported/srv/labs/b/model/config.json");
    for away in ["umount labs/b", "rmdir labs/b"] {
        root.refused(
            &format!("{away}; hfcache import labs --in-place"),
            "was mounted here, and is missing now",
        );
        root.ok("cmp server/model/config.json /hf/imported/srv/labs/b/model/config.json");
        site.login("bob", 0).refused("ls /hf/imported/srv/labs/b", "Permission denied");
    }
    root.sees("mkdir labs/b; mount --bind server labs/b; hfcache import labs --in-place; same labs", AGREES);
}

fn purged_weights_stay_while_the_cluster_has_them(site: &Site) {
    let root = root(site);
    root.ok("for name in hot cold removed; do folder scratch/purged/$name; done; hfcache import scratch --in-place
         cp /hf/hub/.by-name/purged/hot/model.safetensors hot; cat /hf/imported/srv/scratch/purged/removed/* >/dev/null
         cd scratch/purged; rm -r hot/model.safetensors cold/model.safetensors removed");
    root.sees("hfcache import scratch --in-place --dry-run", "would keep any copy that it has of 2 files");
    let said = root.ok("hfcache import scratch --in-place 2>&1");
    // The folder with its two files, and the weights that nobody has read.
    assert!(said.contains("keeps its copy of 1 file") && said.contains(", 3 removed"), "{said}");
    root.ok("cd /hf/imported/srv/scratch/purged; cmp /srv/hot hot/model.safetensors; test ! -e removed");
    root.sees("hfcache import scratch", "keeps its copy of 1 file");
    root.ok("for top in /hf/imported/srv/scratch /hf/hub/.by-name; do cmp hot $top/purged/hot/model.safetensors; done");
}

fn a_file_in_the_place_of_a_model_is_no_purge(site: &Site) {
    root(site).ok("for name in kept replaced; do folder swapped/$name; done; hfcache import swapped --in-place
         cat /hf/imported/srv/swapped/replaced/* >/dev/null; rm -r swapped/replaced; echo gone >swapped/replaced
         hfcache import swapped --in-place; same swapped");
}

fn an_interrupted_import_shows_no_part_of_a_folder(site: &Site) {
    let (root, bob) = (root(site), site.login("bob", 0));
    root.ok("folder full/small; hfcache import full; mkdir full/large; echo 1 >full/large/a
         head -c 8M /dev/urandom >full/large/b; hfcache quota set /hf/imported --bytes $(( $(du -sb /hf/imported | cut -f1) + 1000000 ))");
    root.refused("hfcache import full", "quota");
    bob.refused("ls /hf/imported/srv/full/large", "Permission denied");
    root.sees(
        "hfcache quota set /hf/imported --bytes none >/dev/null; hfcache import full; same full",
        AGREES,
    );
}

fn a_tree_past_a_limit_is_refused_before_anything_is_written(site: &Site) {
    let root = root(site);
    root.ok("folder deep/lab/deep; mkdir -p deep/$(printf 'x/%.0s' $(seq 300))");
    for option in ["--dry-run", ""] {
        root.refused(&format!("hfcache import deep {option}"), "the limit of 256 directories");
    }
    root.ok("test ! -e /hf/imported/srv/deep; test ! -e /hf/hub/models--lab--deep");
}

fn a_repeated_import_only_works_on_what_has_changed(site: &Site) {
    let root = root(site);
    root.ok("for number in $(seq 12); do folder many/lab/m$number; done; hfcache import many --in-place");
    let imports = || site.log(0).matches("imported uid=0 repo=lab/m").count();
    assert_eq!(imports(), 12);
    root.ok("chmod -R a+rX many; echo {} >many/lab/m3/config.json; hfcache rm lab/m7 --yes --force");
    let said = root.ok("hfcache import many --in-place");
    assert_eq!(imports(), 14);
    assert!(said.lines().count() <= 5 && said.contains("1 new or changed"), "{said}");
    root.ok("diff -r many/lab/m7 /hf/hub/.by-name/lab/m7/; same many");
}

fn moving_in_ends_each_dependence_on_the_old_tree(site: &Site) {
    let root = root(site);
    root.ok("mkdir -p tried/data store; head -c 100K /dev/urandom | tee rows >tried/data/rows; echo 1 >store/weights
         hfcache import tried --in-place; mv /hf/imported/srv/tried/data /hf/imported/srv/tried/renamed
         ln -s ../store/weights tried/link");
    root.refused("hfcache import tried", "leads out of the tree, to /srv/store/weights");
    root.sees("hfcache import store; hfcache import tried; rm -r tried store", AGREES);
    assert_eq!(root.ok("cd /hf/imported/srv/tried; cmp renamed/rows /srv/rows; cat link"), "1");
}

fn a_file_that_is_restored_from_the_trash_stays(site: &Site) {
    root(site).ok("mkdir undo; echo 1 >undo/a; echo 2 >undo/b; hfcache import undo; rm undo/b; hfcache import undo
         hfcache trash restore /hf/imported/srv/undo/b; hfcache import undo; grep -q 2 /hf/imported/srv/undo/b");
}

fn a_name_follows_its_folder_through_faults_and_moves(site: &Site) {
    let (root, bob) = (root(site), site.login("bob", 0));
    root.ok("folder own/hidden/a; cp own/hidden/a/model.safetensors weights; chmod 600 weights
         ln -sf /srv/weights own/hidden/a/model.safetensors; hfcache import own; hfcache import own
         rm own/hidden/a/model.safetensors; install -m 644 weights own/hidden/a/model.safetensors; hfcache import own");
    let read = "cat /hf/hub/.by-name/hidden/a/model.safetensors >/dev/null";
    bob.ok(read);
    root.sees(
        "mkdir -m 700 own/closed; mv own/hidden/a own/closed; hfcache import own 2>&1",
        "but the name stays",
    );
    site.settle();
    bob.refused(read, "Permission denied");
    root.ok("hfcache withdraw closed/a --reason doubtful");
    root.sees("hfcache why /hf/imported/srv/own/closed/a/config.json || true", "doubtful");
}

const CHECKS: &[Check<Site>] = &[
    (
        "a_tree_with_a_cache_keeps_all_else_and_ignores_the_hub",
        a_tree_with_a_cache_keeps_all_else_and_ignores_the_hub,
    ),
    ("equal_content_is_stored_once", equal_content_is_stored_once),
    ("large_files_pass_by_the_local_disk", large_files_pass_by_the_local_disk),
    (
        "an_import_that_has_ended_does_not_count_as_running",
        an_import_that_has_ended_does_not_count_as_running,
    ),
    ("what_people_write_into_the_mirror_stays", what_people_write_into_the_mirror_stays),
    ("a_site_moves_in_and_adds_to_its_tree", a_site_moves_in_and_adds_to_its_tree),
    ("moving_in_ends_each_dependence_on_the_old_tree", moving_in_ends_each_dependence_on_the_old_tree),
    ("a_file_that_is_restored_from_the_trash_stays", a_file_that_is_restored_from_the_trash_stays),
    (
        "a_name_follows_its_folder_through_faults_and_moves",
        a_name_follows_its_folder_through_faults_and_moves,
    ),
    ("a_missing_mount_ends_no_path", a_missing_mount_ends_no_path),
    ("purged_weights_stay_while_the_cluster_has_them", purged_weights_stay_while_the_cluster_has_them),
    ("a_file_in_the_place_of_a_model_is_no_purge", a_file_in_the_place_of_a_model_is_no_purge),
    ("an_interrupted_import_shows_no_part_of_a_folder", an_interrupted_import_shows_no_part_of_a_folder),
    (
        "a_tree_past_a_limit_is_refused_before_anything_is_written",
        a_tree_past_a_limit_is_refused_before_anything_is_written,
    ),
    ("a_repeated_import_only_works_on_what_has_changed", a_repeated_import_only_works_on_what_has_changed),
];

#[test]
fn a_mirror_follows_its_source() {
    let publish = |repos: &Path| Hub::put(repos, "org/model", &version(1));
    let Some(site) = Site::new("mirror", 1, publish) else { return };
    site.start("--upstream $HUB");
    site.login("root", 0).ok("mount -t tmpfs -o mode=755 covered /srv");
    Checks::run_all(&site, CHECKS);
}
