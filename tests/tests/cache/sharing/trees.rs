//! A tree of any layout moves in, or stays where it is.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, conformance, eventually};

const SIZE: u64 = 9 << 20;

fn follow_seeds(name: &str, seeds: std::ops::Range<u64>) {
    let Some(site) =
        Site::new(name, 1, |repos| Hub::put(repos, "org/m", &[("config.json", Pattern::new(1, 9))]))
    else {
        return;
    };
    site.start(if seeds.start.is_multiple_of(2) { "--upstream $HUB" } else { "" });
    let root = site.login("root", 0);
    root.ok("mount -t tmpfs -o mode=755 covered /srv");
    for seed in seeds {
        let option = if seed.is_multiple_of(2) { "" } else { "--in-place" };
        root.ok(&format!("{} $TESTS/sites/trees.py {seed} {option}", hf::system_python()));
    }
}

#[test]
fn each_user_reads_the_same_at_each_old_path() {
    follow_seeds("trees", 0..2);
}

#[test]
#[ignore = "daily cluster: takes some minutes"]
fn new_trees_move_in() {
    let first = 100 * conformance::seed();
    follow_seeds("new-trees", first..first + 8);
    follow_seeds("new-trees", first + 9..first + 17);
}

/// Makes a folder in the tree that only the first machine sees.
fn put(site: &Site, dir: &str) {
    let make = "echo \"{\\\"in\\\": \\\"$PWD\\\"}\" >config.json";
    site.login("root", 0)
        .ok(&format!("mkdir -p {dir}; cd {dir}; {make}; head -c {SIZE} /dev/urandom >model.safetensors"));
}

fn hash(user: &Login<'_>, dir: &str) -> String {
    user.ok(&format!("sha256sum <{dir}/model.safetensors"))
}

fn by_name(name: &str) -> String {
    format!("/hf/hub/.by-name/lab/{name}")
}

/// How often the weights of a repository have been read from the tree.
fn reads_of(site: &Site, name: &str) -> usize {
    let line = format!("downloaded file repo=\"models--lab--{name}\" path=\"model.safetensors\"");
    site.log(0).matches(&line).count()
}

fn a_light_member_loads_by_name_and_by_the_old_path(site: &Site) {
    for name in ["named", "opened", "changed", "gone", "damaged"] {
        put(site, &format!("/srv/models/lab/{name}"));
    }
    let root = site.login("root", 0);
    site.login("alice", 0).refused("hfcache import /srv/models --in-place", "only root");
    site.login("root", 1)
        .refused("mkdir -p /var/only; hfcache import /var/only --in-place", "no storage node can read");
    root.sees("hfcache import /srv/models --in-place", "Imported 5 repositories in place");
    assert_eq!(root.ok("find /hf/hub/models--lab--*/blobs -type f 2>/dev/null | wc -l"), "0");
    root.sees("hfcache ls", "imported in place");
    root.refused("hfcache ls lab/named", "its files are only in /srv/models/lab/named");
    root.refused("hfcache why lab/named", "The cluster copies it from /srv/models/lab/named");
    root.ok("hfcache withdraw lab/gone --reason doubtful");
    root.refused("hfcache ls lab/gone", "because it is withdrawn: doubtful");
    root.sees("hfcache ls", "`hfcache withdraw` lists them");
    root.ok("hfcache withdraw lab/gone --undo");

    site.login("root", 1).ok("ln -s /hf/imported/srv/models /srv/models");
    let bob = site.login("bob", 1);
    let jobs = [(); 8].map(|()| bob.start("sha256sum </srv/models/lab/opened/model.safetensors"));
    for job in jobs {
        assert_eq!(hf::successful_output(&hf::end(job)).trim(), hash(&root, "/srv/models/lab/opened"));
    }
    let copied = "copied a file into the mirror file=\"/srv/models/lab/opened/model.safetensors\"";
    assert_eq!(site.log(0).matches(copied).count(), 1);
    root.sees("hfcache verify", "Everything is right");
    let loaded = bob.job(Pins::Hub2).json("python $TESTS/fetch.py lab/named");
    let weights = loaded["files"]["model.safetensors"].as_str().expect("a hash");
    assert!(hash(&root, "/srv/models/lab/named").starts_with(weights));
}

fn no_job_gets_other_bytes(site: &Site) {
    let (root, bob) = (site.login("root", 0), site.login("bob", 1));
    root.ok(&format!(
        "cd /srv/models/lab; rm gone/model.safetensors; head -c {SIZE} /dev/urandom >changed/model.safetensors"
    ));
    // Nobody has tried to load it yet.
    for path in [by_name("gone"), "/hf/imported/srv/models/lab/gone".into()] {
        root.refused(&format!("hfcache why {path}/model.safetensors"), "but has changed or gone there");
    }
    for name in ["gone", "changed"] {
        bob.refused(&format!("cat /srv/models/lab/{name}/model.safetensors"), "Input/output error");
        root.sees(
            "hfcache status || true",
            &format!("/srv/models/lab/{name}/model.safetensors has changed or gone"),
        );
        bob.refused(&format!("cat {}/model.safetensors", by_name(name)), "Input/output error");
        let why = format!("hfcache why {}/model.safetensors", by_name(name));
        bob.refused(&why, "but has changed or gone there. Repeat the import");
        bob.ok(&format!("cat {}/config.json; hfcache verify lab/{name} --ignore-missing", by_name(name)));
        bob.refused(&format!("hfcache verify lab/{name}"), "1 file is imported in place and not stored");
    }
    root.ok("hfcache import /srv/models --in-place; ! hfcache status | grep 'has changed or gone'");
    // The counters of a shell include the children that have ended.
    let read = root.ok("hfcache import /srv/models --in-place >/dev/null; sed -n 's/rchar: //p' /proc/$$/io");
    assert!(read.parse::<u64>().expect("a number") < SIZE / 2, "a repeated import has read {read} bytes");
    eventually("the path has the new weights", || {
        let found = bob.run("sha256sum </srv/models/lab/changed/model.safetensors").stdout;
        String::from_utf8_lossy(&found).trim() == hash(&root, "/srv/models/lab/changed")
    });
}

fn eviction_and_backups_only_count_on_what_is_still_there(site: &Site) {
    let (root, bob) = (site.login("root", 0), site.login("bob", 1));
    let kept = hash(&bob, "/srv/models/lab/named");
    hash(&bob, &by_name("opened"));
    root.sees(
        "rm /srv/models/lab/named/model.safetensors; hfcache bundle create --backup -o backup 2>&1",
        "imported in place from /srv/models; back up that directory",
    );
    let saved: u64 = root.ok("du -sb backup | cut -f1").parse().expect("a number");
    assert!((SIZE..2 * SIZE).contains(&saved), "the backup has {saved} bytes");
    eventually("what the tree has is evicted", || {
        !root
            .ok("hfcache evict --unused-for 1s --yes >/dev/null 2>&1 || true; hfcache ls --quiet")
            .contains("lab/opened")
    });
    assert_eq!(hash(&root, "/hf/imported/srv/models/lab/named"), kept);
    assert_eq!(hash(&root, &by_name("named")), kept);
    root.ok("hfcache rm lab/opened --yes --force; hfcache bundle import backup lab/opened --unsigned");
    assert_eq!(hash(&root, &by_name("opened")), hash(&root, "/srv/models/lab/opened"));
    assert_eq!(reads_of(site, "opened"), 2);
}

fn a_tree_that_hangs_only_stops_its_own_loads(site: &Site) {
    let (root, bob) = (site.login("root", 0), site.login("bob", 1));
    put(site, "/srv/slow/lab/slow");
    let wanted = hash(&root, "/srv/slow/lab/slow");
    root.ok("hfcache import /srv/slow --in-place");
    let hang = root.start(
        "exec 3<>/dev/fuse; mount -i -c -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0,allow_other hangs /srv/slow
         touch hangs; until [ -e mended ]; do sleep 0.2; done; umount -l -c /srv/slow",
    );
    eventually("it hangs", || root.run("test -e hangs").status.success());
    let mut waiting = bob.start("sha256sum </hf/imported/srv/slow/lab/slow/model.safetensors");
    assert_eq!(hash(&bob, "/srv/models/lab/damaged"), hash(&root, "/srv/models/lab/damaged"));
    root.sees("hfcache status || true", "(ready)");
    assert!(waiting.try_wait().expect("look at the job").is_none());
    root.ok("touch mended");
    hf::successful_output(&hf::end(hang));
    assert_eq!(hf::successful_output(&hf::end(waiting)).trim(), wanted);
}

fn twins_stay_apart_and_follow_their_folders(site: &Site) {
    let root = site.login("root", 0);
    put(site, "/srv/prod/lab/twin");
    root.ok(
        "cp -a /srv/prod /srv/dev; hfcache import /srv/prod --in-place; hfcache import /srv/dev --in-place",
    );
    let is_same = |tree: &str| {
        hash(&root, &format!("/hf/imported/srv/{tree}/lab/twin"))
            == hash(&root, &format!("/srv/{tree}/lab/twin"))
    };
    assert!(is_same("dev"));
    put(site, "/srv/dev/lab/twin");
    root.ok("hfcache import /srv/dev --in-place");
    assert!(is_same("dev") && is_same("prod"));
}

fn ls_says_where_the_weights_of_a_changed_folder_are(site: &Site) {
    let root = site.login("root", 0);
    put(site, "/srv/tuned/lab/tuned");
    root.ok(&format!(
        "hfcache import /srv/tuned --in-place; cat /hf/hub/.by-name/lab/tuned/* >/dev/null
         head -c {SIZE} /dev/urandom >/srv/tuned/lab/tuned/model.safetensors; hfcache import /srv/tuned --in-place"
    ));
    for command in ["hfcache ls | grep lab/tuned", "hfcache ls lab/tuned"] {
        root.sees(command, "1 of 2 files (weights in the imported folder)");
    }
    assert_eq!(hash(&root, "/hf/imported/srv/tuned/lab/tuned"), hash(&root, "/srv/tuned/lab/tuned"));
}

fn a_tree_that_has_moved_in_is_backed_up(site: &Site) {
    let root = site.login("root", 0);
    put(site, "/srv/tried/lab/tried");
    let wanted = hash(&root, "/srv/tried/lab/tried");
    root.ok("hfcache import /srv/tried --in-place; hfcache import /srv/tried");
    root.ok(
        "hfcache bundle create --backup -o before; rm -r /srv/tried; ln -s /hf/imported/srv/tried /srv/tried",
    );
    // As a nightly job that nobody has ended.
    root.ok("hfcache import /srv/tried --in-place || true; hfcache bundle create --backup -o after");
    for backup in ["before", "after"] {
        root.ok(&format!(
            "hfcache rm lab/tried --yes --force; hfcache bundle import {backup} lab/tried --unsigned"
        ));
        assert_eq!(hash(&root, &by_name("tried")), wanted, "{backup}");
    }
    assert_eq!(hash(&root, "/srv/tried/lab/tried"), wanted);
}

fn only_the_mirror_has_what_a_repository_cannot(site: &Site) {
    let root = site.login("root", 0);
    put(site, "/srv/leaky/lab/leaky");
    root.ok(&format!("echo HF_TOKEN=hf_{} >/srv/leaky/lab/leaky/get.sh", "aBcDeFgHiJkLmNoPq".repeat(2)));
    root.sees("hfcache import /srv/leaky", "get.sh: it contains an access token");
    root.ok("cmp /srv/leaky/lab/leaky/get.sh /hf/imported/srv/leaky/lab/leaky/get.sh");
    site.login("bob", 1).refused("cat /hf/imported/srv/leaky/lab/leaky/get.sh", "Permission denied");
    assert_eq!(root.ok("ls /hf/hub/.by-name/lab/leaky/ | xargs"), "config.json model.safetensors");
    site.login("alice", 0)
        .job(Pins::Hub2)
        .refused("hf upload alice/leaky /srv/leaky/lab/leaky", "access token");
    root.ok("cd /srv/leaky/lab/leaky; rm get.sh; echo 1 >$(printf 'caf\\351')");
    root.ok("hfcache import /srv/leaky; diff -r /srv/leaky /hf/imported/srv/leaky");
}

const CHECKS: &[Check<Site>] = &[
    ("a_light_member_loads_by_name_and_by_the_old_path", a_light_member_loads_by_name_and_by_the_old_path),
    ("no_job_gets_other_bytes", no_job_gets_other_bytes),
    (
        "eviction_and_backups_only_count_on_what_is_still_there",
        eviction_and_backups_only_count_on_what_is_still_there,
    ),
    ("a_tree_that_hangs_only_stops_its_own_loads", a_tree_that_hangs_only_stops_its_own_loads),
    ("twins_stay_apart_and_follow_their_folders", twins_stay_apart_and_follow_their_folders),
    ("ls_says_where_the_weights_of_a_changed_folder_are", ls_says_where_the_weights_of_a_changed_folder_are),
    ("a_tree_that_has_moved_in_is_backed_up", a_tree_that_has_moved_in_is_backed_up),
    ("only_the_mirror_has_what_a_repository_cannot", only_the_mirror_has_what_a_repository_cannot),
];

/// A storage node without a gateway, and a light member that cannot see its `/srv`.
fn with_light_member(name: &str) -> Option<Site> {
    let site = Site::new(name, 2, |_| ())?;
    let [first, second] = [0, 1].map(|machine| site.login("root", machine));
    let places = "--data /var/lib/hfcache --mount /hf --no-run";
    first.ok(&format!("hfcache node init {places}; systemctl start hfcache"));
    eventually("the cache is there", || first.run("hfcache managed set --unused-for 10s").status.success());
    let token = first.ok("hfcache token create");
    second.ok(&format!("hfcache node join {token} --light {places}; systemctl start hfcache"));
    for root in [first, second] {
        root.ok("mount -t tmpfs -o mode=755 covered /srv");
    }
    Some(site)
}

#[test]
fn a_tree_stays_in_place() {
    let Some(site) = with_light_member("in-place") else { return };
    Checks::run_all(&site, CHECKS);
}

#[test]
#[ignore = "daily clients: downloads a model"]
fn a_real_model_loads_from_a_tree_in_place() {
    const MODEL: &str = "sentence-transformers/all-MiniLM-L6-v2";
    let Some(site) = with_light_member("real-in-place") else { return };
    let (tree, home) = (site.dir("tree"), site.dir("home"));
    let client = hf::Client::at(Pins::Torch, &hf::real_hub(), &tree, &home);
    let wanted = hf::json(client.script("model_user.py", &[MODEL]));
    site.login("root", 0).ok(&format!(
        "cp -a {} /srv/hub; chmod -R a+rX /srv/hub; hfcache import /srv --in-place",
        tree.display()
    ));
    site.login("root", 1).ok("ln -s /hf/imported/srv/hub /srv/hub");
    let bob = site.login("bob", 1).job(Pins::Torch);
    let old_path = format!("/srv/hub/models--{}/snapshots/*", MODEL.replace('/', "--"));
    assert!(bob.json(&format!("python $TESTS/model_user.py {old_path}")) == wanted);
    assert!(bob.json(&format!("python $TESTS/model_user.py {MODEL}")) == wanted);
}
