//! Eviction, withdrawals, lock files and the record of use apply to the old paths in the mirror.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, eventually};

const SIZE: u64 = 4 << 20;
const MIRROR: &str = "/hf/imported/srv";
const WEIGHTS: &str = "model.safetensors";
const DENIED: &str = "Permission denied";

/// Makes the folder of a model in the tree that only the first machine sees.
fn put(site: &Site, dir: &str) {
    let config = "echo \"{\\\"in\\\": \\\"$PWD\\\"}\" >config.json";
    site.login("root", 0)
        .ok(&format!("mkdir -p /srv/{dir}; cd /srv/{dir}; {config}; head -c {SIZE} /dev/urandom >{WEIGHTS}"));
}

/// A user on the node that may only read, in the mirror of `/srv`.
fn bob(site: &Site) -> Login<'_> {
    site.login("bob", 1).after(&format!("M={MIRROR}"))
}

#[track_caller]
fn reads_source(site: &Site, path: &str) {
    let wanted = site.login("root", 0).ok(&format!("sha256sum </srv/{path}"));
    assert_eq!(bob(site).ok(&format!("sha256sum <$M/{path}")), wanted, "{path}");
}

/// The bytes that the cluster stores below a path of the mirror.
fn stored(site: &Site, path: &str) -> u64 {
    let usage = site.login("root", 0).json(&format!("hfcache quota get {MIRROR}/{path} --json"));
    usage["bytes"]["used"].as_u64().unwrap_or_else(|| panic!("no bytes in {usage}"))
}

fn a_tree_in_place_may_be_larger_than_the_cluster(site: &Site) {
    let root = site.login("root", 0);
    (0..5).for_each(|number| put(site, &format!("large/lab/m{number}")));
    root.ok(&format!("hfcache import /srv/large --in-place; hfcache quota set /hf --bytes {}", SIZE * 7 / 2));
    (0..5).for_each(|number| reads_source(site, &format!("large/lab/m{number}/{WEIGHTS}")));
    assert_eq!(stored(site, "large/lab/m0"), 0, "the oldest goes first");
    assert_eq!(stored(site, "large/lab/m4"), SIZE);

    // Without a reservation, by the fill level alone.
    root.ok("hfcache managed set --evict-above 10 --evict-to 5");
    eventually("all copies have gone", || stored(site, "large") == 0);
    root.ok("hfcache managed set --evict-above 89 --evict-to 88; hfcache quota clear /hf");
    reads_source(site, &format!("large/lab/m0/{WEIGHTS}"));
}

fn only_what_the_source_can_replace_is_evicted(site: &Site) {
    let (root, bob) = (site.login("root", 0), bob(site));
    let names = ["plain", "open", "purged", "written", "renamed"];
    for name in names {
        put(site, &format!("mixed/lab/{name}"));
    }
    put(site, "moved/lab/moved");
    root.ok("hfcache import /srv/mixed --in-place; hfcache import /srv/moved");
    for name in names {
        reads_source(site, &format!("mixed/lab/{name}/{WEIGHTS}"));
    }
    let mut job = bob.start(&format!(
        "exec 3<$M/mixed/lab/open/{WEIGHTS}; touch ready; until [ -e end ]; do sleep 0.2; done"
    ));
    eventually("the job has opened it", || bob.run("test -e ready").status.success());
    // The write leaves the size and the time as they were.
    root.ok(&format!(
        "rm /srv/mixed/lab/purged/{WEIGHTS}; cd {MIRROR}/mixed/lab; mv renamed/{WEIGHTS} renamed/kept.safetensors
         printf tuned | dd of=written/{WEIGHTS} conv=notrunc,fsync; touch -r /srv/mixed/lab/written/{WEIGHTS} written/{WEIGHTS}"
    ));

    let plan = || root.json("hfcache evict --unused-for 1s --dry-run --json");
    let reason = |name: &str| {
        let (plan, path) = (plan(), format!("imported/srv/mixed/lab/{name}"));
        let row = plan.as_array().into_iter().flatten().find(|row| row["path"] == path.as_str());
        row.and_then(|row| row["reason"].as_str()).map(str::to_owned)
    };
    let lacks = "its source no longer has the same files";
    for (name, wanted) in [("plain", "not used recently"), ("purged", lacks), ("open", "in use")] {
        eventually(&format!("{name}: {wanted}"), || reason(name).as_deref() == Some(wanted));
    }
    assert!(!site.login("alice", 0).ok("hfcache evict --dry-run; hfcache space").contains("srv/mixed"));
    root.sees("hfcache evict --unused-for 1s --yes", "imported/srv/mixed/lab/plain");
    assert_eq!(names.map(|name| stored(site, &format!("mixed/lab/{name}"))), [0, SIZE, SIZE, SIZE, SIZE]);
    assert_eq!(bob.ok(&format!("head -c 5 $M/mixed/lab/written/{WEIGHTS}")), "tuned");
    assert!(stored(site, "moved") >= SIZE);

    // The node that may only read has another one renew its use.
    reads_source(site, &format!("mixed/lab/plain/{WEIGHTS}"));
    let next = || root.json("hfcache space --json")["next"].to_string();
    eventually("it is evictable", || next().contains("mixed/lab/plain"));
    assert!(!next().contains("mixed/lab/open"));
    let reasons = &root.json("hfcache space --json")["reasons"];
    for (reason, least) in [("mirror", 2 * SIZE), ("in_use", SIZE), ("evictable", SIZE)] {
        assert!(reasons[reason].as_u64() >= Some(least * 9 / 10), "{reason}: {reasons}");
    }
    assert!(job.try_wait().expect("look at the job").is_none());
    bob.ok("touch end");
    hf::successful_output(&hf::end(job));
    root.sees("hfcache rm lab/moved --dry-run", "the disks keep up to 4.0 MiB of this");
}

fn a_withdrawal_closes_the_name_and_the_weights(site: &Site) {
    let (root, bob) = (site.login("root", 0), bob(site));
    put(site, "bad/lab/bad");
    root.ok(&format!(
        "cd /srv; mkdir -p bad/loose far; cp bad/lab/bad/{WEIGHTS} bad/loose/copy; cp bad/loose/copy far/copy
         head -c {SIZE} /dev/urandom >far/other; hash=$(sha256sum <far/copy | cut -c -64); cp far/copy far/$hash
         hfcache import /srv/bad; hfcache import /srv/far --in-place; echo mine >{MIRROR}/bad/lab/bad/notes"
    ));
    let job = bob.start(&format!(
        "exec 3<$M/bad/lab/bad/{WEIGHTS}; touch holds; until [ -e drops ]; do sleep 0.2; done"
    ));
    eventually("the job has opened it", || bob.run("test -e holds").status.success());
    let outcome = root.json("hfcache withdraw lab/bad --reason harmful --dry-run --json");
    assert_eq!(outcome["programs"][0]["user"], "bob", "{outcome}");
    assert_eq!(outcome["users"].as_array().map(Vec::len), Some(1), "{outcome}");
    bob.ok("touch drops");
    hf::successful_output(&hf::end(job));

    root.ok("hfcache withdraw lab/bad --reason harmful");
    bob.refused("cat $M/far/[0-9a-f]????*", DENIED);
    assert_eq!(stored(site, "far"), 0, "the name of a blob tells without its bytes");
    for path in ["bad/lab/bad/config.json", "bad/lab/bad/model.safetensors", "bad/loose/copy", "far/copy"] {
        bob.refused(&format!("cat $M/{path} >/dev/null"), DENIED);
    }
    reads_source(site, "far/other");
    assert_eq!(bob.ok("cat $M/bad/lab/bad/notes"), "mine");
    root.ok("hfcache withdraw lab/bad --undo");
    eventually("it is open again", || bob.run("cat $M/bad/lab/bad/* $M/far/* >/dev/null").status.success());
}

/// Runs a script as a job, and returns a shell with the lock file of that job.
fn locked_like<'a>(site: &'a Site, job: &str, script: &str) -> Login<'a> {
    let alice = site.login("alice", 0).after(&format!("M={MIRROR}"));
    alice.ok(&format!("HFCACHE_JOB={job} {script} >/dev/null; hfcache usage --job {job} --lock >{job}.lock"));
    let locked = alice.after(&format!("eval \"$(hfcache env --lock {job}.lock)\""));
    locked.ok(&format!("{script} >/dev/null"));
    locked
}

fn a_lock_gives_the_commit_of_a_folder_or_nothing(site: &Site) {
    let root = site.login("root", 0);
    put(site, "tuned/lab/tuned");
    put(site, "tuned/lab/else");
    root.ok("echo notes >/srv/tuned/notes; hfcache import /srv/tuned --in-place");
    let locked = locked_like(site, "folder", "cat $M/tuned/lab/tuned/*");
    locked.sees("cat folder.lock", "\nlab/tuned ");
    locked.refused("cat $M/tuned/lab/else/config.json", DENIED);
    locked.ok("cat $M/tuned/notes");
    put(site, "tuned/lab/tuned");
    root.ok("hfcache import /srv/tuned --in-place");
    locked.refused(&format!("cat $M/tuned/lab/tuned/{WEIGHTS} >/dev/null"), DENIED);
    reads_source(site, &format!("tuned/lab/tuned/{WEIGHTS}"));
}

fn a_lock_tells_the_commits_of_a_cache_apart(site: &Site) {
    let root = site.login("root", 0);
    let download = || {
        let outside = root.outside(Pins::Hub2);
        outside.ok("HF_HUB_CACHE=/srv/hub hf download acme/model >/dev/null; cat /srv/hub/*--model/refs/main")
    };
    let old = download();
    site.hub.commit("acme/model", &[(WEIGHTS, Pattern::new(3, 300_000))]);
    let new = download();
    root.ok("chmod -R a+rX /srv/hub; hfcache import /srv/hub --in-place");
    let repo = "$M/hub/models--acme--model";
    let locked = locked_like(site, "cache", &format!("cat {repo}/snapshots/{old}/*"));
    assert_eq!(locked.ok("grep -v '^#' cache.lock"), format!("acme/model {old}"));
    locked.ok(&format!("cat {repo}/refs/main {repo}/snapshots/{new}/config.json >/dev/null"));
    locked.refused(&format!("cat {repo}/snapshots/{new}/{WEIGHTS} >/dev/null"), DENIED);
}

const CHECKS: &[Check<Site>] = &[
    ("a_tree_in_place_may_be_larger_than_the_cluster", a_tree_in_place_may_be_larger_than_the_cluster),
    ("only_what_the_source_can_replace_is_evicted", only_what_the_source_can_replace_is_evicted),
    ("a_withdrawal_closes_the_name_and_the_weights", a_withdrawal_closes_the_name_and_the_weights),
    ("a_lock_gives_the_commit_of_a_folder_or_nothing", a_lock_gives_the_commit_of_a_folder_or_nothing),
    ("a_lock_tells_the_commits_of_a_cache_apart", a_lock_tells_the_commits_of_a_cache_apart),
];

#[test]
fn older_features_apply_to_old_paths() {
    let files = [("config.json", Pattern::new(1, 700)), (WEIGHTS, Pattern::new(2, 300_000))];
    let Some(site) = Site::new("upkeep", 2, |repos| Hub::put(repos, "acme/model", &files)) else { return };
    let [first, second] = [0, 1].map(|machine| site.login("root", machine));
    let places = "--data /var/lib/hfcache --mount /hf --no-run";
    first.ok(&format!("hfcache node init {places}; systemctl start hfcache"));
    eventually("the cache is there", || first.run("hfcache managed set --unused-for 10s").status.success());
    let token = first.ok("hfcache token create");
    second.ok(&format!("hfcache node join {token} --light --read-only {places}; systemctl start hfcache"));
    for root in [first, second] {
        root.ok("mount -t tmpfs -o mode=755 covered /srv");
    }
    Checks::run_all(&site, CHECKS);
}
