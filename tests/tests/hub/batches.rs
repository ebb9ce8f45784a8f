//! Small files arrive in batches: from the Hub, a tree, an import or an upload, and back from an eviction.

use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, eventually};

/// Each is too large for its inode, so it would get a chunk of its own.
const FILE_BYTES: u64 = 5_000;
const FILES: u64 = 100;
/// The gateway, and the only machine that has the trees.
const SEEING: usize = 0;
const LIGHT: usize = 1;

/// A shell in which `tree DIR FILES` makes a dataset.
fn root(site: &Site) -> Login<'_> {
    site.login("root", SEEING).after(&format!(
        "tree() {{ mkdir -p $1/train; head -c $(($2 * {FILE_BYTES})) /dev/urandom |
         split -b {FILE_BYTES} -a 3 -d --additional-suffix .jpg - $1/train/; }}"
    ))
}

fn bob(site: &Site) -> Login<'_> {
    site.login("bob", LIGHT)
}

/// Hashes the first pictures of a dataset in order.
fn hashing(dir: &str, count: u64) -> String {
    format!("cd {dir}/train; sha256sum $(seq -f %03g.jpg 0 {})", count - 1)
}

fn by_name(repo: &str) -> String {
    format!("/hf/hub/.by-name/datasets/acme/{repo}")
}

fn stored(site: &Site, repo: &str) -> String {
    root(site).ok(&format!("ls /hf/hub/datasets--acme--{repo}/blobs | wc -l"))
}

/// How many chunks a job adds.
fn new_chunks(site: &Site, job: impl FnOnce()) -> u64 {
    let chunks = || {
        site.settle();
        root(site).json("hfcache status --json || true")["totals"]["chunks"].as_u64().expect("a number")
    };
    let before = chunks();
    job();
    chunks().saturating_sub(before)
}

/// How often the Hub has sent each file with this prefix.
fn downloads(site: &Site, prefix: &str) -> Vec<u64> {
    let (counts, prefix) = (site.hub.counts(), format!("START datasets/acme/{prefix}"));
    let all = counts.as_object().expect("counts by name").iter();
    all.filter(|(name, _)| name.starts_with(&prefix)).filter_map(|(_, count)| count.as_u64()).collect()
}

fn picture(number: u64) -> Pattern {
    Pattern::new(number, FILE_BYTES)
}

fn reads_hub_dataset(site: &Site, repo: &str, first: u64) {
    let line = |number| format!("{}  {number:03}.jpg", picture(first + number).sha256());
    assert_eq!(
        bob(site).ok(&hashing(&by_name(repo), FILES)),
        Vec::from_iter((0..FILES).map(line)).join("\n")
    );
}

fn the_hub_sends_each_file_of_a_split_once(site: &Site) {
    site.hub.get("/_trouble?file=datasets/acme/hub/train/080.jpg&kind=corrupt&times=1");
    let download = "python -c 'from huggingface_hub import snapshot_download as get
get(\"acme/hub\", repo_type=\"dataset\", allow_patterns=\"train/*\")'";
    let added = new_chunks(site, || drop(bob(site).job(Pins::Hub2).ok(download)));
    reads_hub_dataset(site, "hub", 0);
    assert!(added < 60, "{added} chunks");
    assert_eq!(downloads(site, "hub/train/").iter().sum::<u64>(), FILES + 1, "the damaged one comes twice");
    assert!(downloads(site, "hub/valid/").is_empty());
}

fn a_pull_gets_exactly_its_files(site: &Site) {
    let pull = "hfcache pull datasets/acme/pulled --include 'train/*[02468].jpg'";
    let added = new_chunks(site, || drop(bob(site).ok(pull)));
    assert!(added < 10, "{added} chunks");
    assert_eq!(downloads(site, "pulled/"), [1; 50]);
}

/// Imports a tree, changes its last file in secret, and reads the copy.
fn a_tree_arrives(site: &Site, tree: &str, options: &str, copy: &str) {
    let (root, bob) = (root(site), bob(site));
    root.ok(&format!("tree {tree} {FILES}; hfcache import {tree} --in-place {options}; yes | head -c {FILE_BYTES} >{tree}/train/099.jpg"));
    let added = new_chunks(site, || assert_eq!(bob.ok(&hashing(copy, 99)), root.ok(&hashing(tree, 99))));
    assert!(added < 40, "{added} chunks");
    assert!(!bob.run(&format!("cat {copy}/train/099.jpg")).status.success(), "a changed file is served");
}

fn a_repository_in_place_arrives_in_a_few_chunks(site: &Site) {
    a_tree_arrives(site, "/srv/named", "--as datasets/acme/named", &by_name("named"));
}

fn the_mirror_arrives_in_a_few_chunks(site: &Site) {
    a_tree_arrives(site, "/srv/mirrored", "", "/hf/imported/srv/mirrored");
}

fn imports_and_uploads_arrive_in_a_few_chunks(site: &Site) {
    let (root, bob) = (root(site), bob(site));
    let make = format!(
        "mkdir -p $1/train; for n in $(seq {FILES}); do base64 /dev/urandom | head -c {FILE_BYTES} >$1/train/$n.txt; done"
    );
    let bob = bob.after(&format!("texts() {{ {make}; }}"));
    bob.ok("texts copied; texts sent; texts packed; hfcache bundle create --folder packed --as bob/packed -o bundle");
    let arrives = |name: &str, job: &dyn Fn() -> String| {
        let added = new_chunks(site, || drop(job()));
        assert!(added < 20, "{name}: {added} chunks");
        let hashes = |dir: &str| format!("cd {dir}/train; sha256sum *");
        assert_eq!(root.ok(&hashes(&format!("/hf/hub/.by-name/bob/{name}"))), bob.ok(&hashes(name)));
    };
    // The files do not count twice.
    root.ok(&format!("hfcache quota set --uid bob --bytes {}", FILES * FILE_BYTES * 3 / 2));
    arrives("copied", &|| bob.ok("hfcache import copied --as bob/copied"));
    root.ok("hfcache quota set --uid bob --bytes 1GiB");
    arrives("packed", &|| bob.ok("hfcache bundle import bundle --unsigned"));
    arrives("sent", &|| bob.job(Pins::Hub2).ok("HF_TOKEN=hf_any hf upload bob/sent sent"));
}

fn evicted_files_return_in_a_few_chunks(site: &Site) {
    let root = root(site);
    root.ok("hfcache managed set --unused-for 10s; hfcache pull datasets/acme/evicted");
    eventually("it is evicted", || {
        let stored =
            root.ok("hfcache evict --unused-for 1s --yes >/dev/null 2>&1 || true; hfcache ls --quiet");
        !stored.contains("acme/evicted")
    });
    let added = new_chunks(site, || reads_hub_dataset(site, "evicted", 300));
    assert!((1..40).contains(&added), "{added} chunks");
    assert_eq!(downloads(site, "evicted/"), [2; FILES as usize]);
}

fn a_sample_stays_one_until_the_job_goes_on(site: &Site) {
    let (root, bob) = (root(site), bob(site));
    root.ok("tree /srv/mixed 250; hfcache import /srv/mixed --in-place --as datasets/acme/mixed");
    let read = |count: u64| {
        let shuffled = format!("seq {count} | awk '{{ printf \"%03d.jpg\\n\", $0 * 97 % 250 }}'");
        let job = |dir: &str| format!("cd {dir}/train; {shuffled} | xargs -P 8 -n 16 sha256sum | sort");
        new_chunks(site, || assert_eq!(bob.ok(&job(&by_name("mixed"))), root.ok(&job("/srv/mixed"))))
    };
    read(128);
    assert_eq!(stored(site, "mixed"), "128");
    let added = read(250);
    assert!(added < 10, "{added} chunks for the rest");
}

fn nothing_is_fetched_ahead_above_the_fill_level(site: &Site) {
    root(site).ok("tree /srv/full 60; hfcache import /srv/full --in-place --as datasets/acme/full
         hfcache managed set --unused-for 1h --evict-above 2 --evict-to 1; hfcache quota set /hf/hub --bytes 5MiB");
    bob(site).ok(&hashing(&by_name("full"), 36));
    site.settle();
    assert_eq!(stored(site, "full"), "36");
}

fn run(name: &str, checks: &[Check<Site>]) {
    let Some(site) = Site::new(name, 2, |repos| {
        for (dir, first) in
            [("hub/train", 0), ("hub/valid", 100), ("pulled/train", 200), ("evicted/train", 300)]
        {
            for number in 0..FILES {
                let path = format!("{dir}/{number:03}.jpg");
                Hub::put(repos, "datasets/acme", &[(path.as_str(), picture(first + number))]);
            }
        }
    }) else {
        return;
    };
    let [seeing, light] = [SEEING, LIGHT].map(|machine| site.login("root", machine));
    let (places, start) = ("--data /var/lib/hfcache --mount /hf --no-run", "systemctl start hfcache");
    seeing.ok(&format!("hfcache node init --upstream $HUB {places}; {start}"));
    eventually("the cache is there", || seeing.run("hfcache managed status").status.success());
    light.ok(&format!("hfcache node join {} --light {places}; {start}", seeing.ok("hfcache token create")));
    for root in [seeing, light] {
        root.ok("mount -t tmpfs -o mode=755 covered /srv");
        eventually("the node is ready", || root.run("test -d /hf/hub").status.success());
    }
    Checks::run_all(&site, checks);
}

#[test]
fn small_files_arrive_in_batches() {
    let checks: &[Check<Site>] = &[
        ("the_hub_sends_each_file_of_a_split_once", the_hub_sends_each_file_of_a_split_once),
        ("a_pull_gets_exactly_its_files", a_pull_gets_exactly_its_files),
        ("a_repository_in_place_arrives_in_a_few_chunks", a_repository_in_place_arrives_in_a_few_chunks),
        ("the_mirror_arrives_in_a_few_chunks", the_mirror_arrives_in_a_few_chunks),
        ("imports_and_uploads_arrive_in_a_few_chunks", imports_and_uploads_arrive_in_a_few_chunks),
    ];
    run("batches", checks);
}

#[test]
#[ignore = "daily cluster: waits for an eviction, and reads a sample file by file"]
fn batches_follow_evictions_and_spare_samples() {
    let checks: &[Check<Site>] = &[
        ("evicted_files_return_in_a_few_chunks", evicted_files_return_in_a_few_chunks),
        ("a_sample_stays_one_until_the_job_goes_on", a_sample_stays_one_until_the_job_goes_on),
        ("nothing_is_fetched_ahead_above_the_fill_level", nothing_is_fetched_ahead_above_the_fill_level),
    ];
    run("batch-limits", checks);
}
