//! Scripts load a model by its path in `hub/.by-name`, and a site moves its tree of such folders there.

use hfcache_tests::hf::{self, Hub};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::Site;
use hfcache_tests::{Check, Checks, eventually};

const FILES: [(&str, Pattern); 3] = [
    ("config.json", Pattern::new(1, 70)),
    ("model.bin", Pattern::new(2, 1_100_000)),
    ("onnx/config.json", Pattern::new(3, 80)),
];
const TOP: &str = "/hf/hub/.by-name";
/// Prints the size of a file before and after `$1/moved` appears. The second time, another thread reads it.
const SLOW_LOADER: &str = "
import os, sys, threading, time
size = lambda: print(len(open(sys.argv[2], \"rb\").read()))
size()
open(sys.argv[1] + \"/begun\", \"w\")
while not os.path.exists(sys.argv[1] + \"/moved\"):
    time.sleep(0.1)  # tidy-allow: a poll
threading.Thread(target=size).start()";

fn pull(site: &Site, name: &str) {
    site.login("root", 0).ok(&format!("hfcache pull acme/{name}"));
}

fn a_path_has_plain_files_that_nobody_changes(site: &Site) {
    pull(site, "plain");
    let bob = site.login("bob", 1).after(&format!("M={TOP}/acme/plain"));
    let listed = bob.ok("cd $M; find . ! -type d -printf '%p %y%n\\n' | sort");
    assert_eq!(listed, "./config.json f1\n./model.bin f1\n./onnx/config.json f1");
    FILES[1].1.check(&site.machine(1).path(&format!("{TOP}/acme/plain/model.bin"))).expect("read");
    bob.ok("test $M/onnx/config.json -ef /hf/hub/models--acme--plain/snapshots/*/onnx/config.json");
    bob.ok(&format!(
        "ls {TOP} | grep -x acme; ls {TOP}/acme | grep -x plain; ! ls -a /hf/hub | grep by-name"
    ));
    bob.ok("hfcache why $M/model.bin; hfcache warm $M");
    let root = site.login("root", 1).after(&format!("M={TOP}/acme/plain"));
    for change in
        ["touch $M/new", "rm $M/config.json", "mv $M/onnx $M/x", "chmod 700 $M/", "rm $M", "mkdir $M/../x"]
    {
        root.refused(change, "Read-only");
    }
    root.refused("echo >$M/config.json", "Permission denied");
    // A container gets only this folder.
    root.ok("mkdir /run/model; mount --bind $M /run/model; cmp /run/model/model.bin $M/model.bin; umount /run/model");
}

fn looking_downloads_nothing(site: &Site) {
    let bob = site.login("bob", 1);
    bob.ok(&format!("test ! -e {TOP}/acme/absent; test ! -e {TOP}/nobody; test ! -e {TOP}/datasets"));
    assert!(!bob.ok("hfcache ls --quiet").contains("absent"));
}

fn a_job_keeps_its_commit_and_the_next_gets_the_new_one(site: &Site) {
    pull(site, "moving");
    let file = format!("{TOP}/acme/moving/config.json");
    let bob = site.login("bob", 1);
    let job = bob.start(&format!("{} -c '{SLOW_LOADER}' $HOME {file}", hf::system_python()));
    eventually("the job has begun", || bob.run("test -e begun").status.success());
    site.hub.commit("acme/moving", &[("config.json", Pattern::new(4, 99))]);
    pull(site, "moving");
    // The kernel keeps these names for some seconds.
    eventually("a new job sees it", || bob.ok(&format!("wc -c <{file}")) == "99");
    bob.ok("touch $HOME/moved");
    assert_eq!(hf::successful_output(&job.wait_with_output().expect("wait for the job")).trim(), "70\n70");
    site.login("root", 0).ok("hfcache rm acme/moving --yes");
    eventually("it goes with its repository", || !bob.run(&format!("test -e {file}")).status.success());
}

fn a_closed_repository_stays_closed(site: &Site) {
    pull(site, "lab");
    let [alice, bob] = ["alice", "bob"].map(|user| site.login(user, 1).after(&format!("M={TOP}/acme/lab")));
    bob.ok("cat $M/config.json >/dev/null");
    site.login("root", 0).ok("hfcache share set /hf/hub/models--acme--lab --group lab");
    alice.ok("cat $M/config.json >/dev/null; ls ${M%/*} | grep -x lab");
    for look in ["cat $M/config.json", "ls $M/", "readlink -ev $M"] {
        bob.refused(look, "Permission denied");
    }
    bob.ok("! ls ${M%/*} | grep -x lab");
}

fn reading_counts_as_use(site: &Site) {
    pull(site, "used");
    let root = site.login("root", 0);
    site.settle();
    root.ok("cd /hf/hub/models--acme--used; touch -c -d '9 days ago' blobs/* .origins/*");
    let is_unused = || root.ok("hfcache evict --unused-for 8d --dry-run --quiet").contains("acme/used");
    assert!(is_unused());
    site.login("bob", 1).ok(&format!("cat {TOP}/acme/used/model.bin >/dev/null"));
    site.settle();
    assert!(!is_unused());
}

fn one_command_and_one_link_move_a_site(site: &Site) {
    let root = site.login("root", 1).after("cd /run");
    root.ok("mkdir -p old/lab/first old/lab/second/sub old/datasets/lab/texts old/lab/scripts
             echo 1 >old/lab/first/config.json; echo 2 >old/lab/second/model.gguf; echo 3 >old/lab/second/sub/x
             echo 4 >old/datasets/lab/texts/train.csv; echo 5 >old/lab/scripts/run.sh; echo 6 >old/README");
    root.ok("hfcache import old; diff -r old /hf/imported/run/old");
    root.ok(&format!("ln -s {TOP} models; for repo in lab/first lab/second datasets/lab/texts; do diff -r old/$repo models/$repo/; done"));
    assert_eq!(root.ok("hfcache import old lab/second --quiet"), "lab/second");
    root.refused("hfcache import old lab/first lab/third", "has no folder lab/third");
    // A single model with subdirectories is no tree.
    root.ok("echo {} >old/config.json");
    root.sees("hfcache import old 2>&1; diff -r old /hf/imported/run/old", "--as ORG/NAME");
}

const CHECKS: &[Check<Site>] = &[
    ("a_path_has_plain_files_that_nobody_changes", a_path_has_plain_files_that_nobody_changes),
    ("looking_downloads_nothing", looking_downloads_nothing),
    (
        "a_job_keeps_its_commit_and_the_next_gets_the_new_one",
        a_job_keeps_its_commit_and_the_next_gets_the_new_one,
    ),
    ("a_closed_repository_stays_closed", a_closed_repository_stays_closed),
    ("reading_counts_as_use", reading_counts_as_use),
    ("one_command_and_one_link_move_a_site", one_command_and_one_link_move_a_site),
];

#[test]
fn scripts_load_models_by_path() {
    let publish = |repos: &std::path::Path| {
        for name in ["plain", "absent", "moving", "lab", "used"] {
            Hub::put(repos, &format!("acme/{name}"), &FILES);
        }
    };
    let Some(site) = Site::new("by-name", 2, publish) else { return };
    site.start("--upstream $HUB");
    Checks::run_all(&site, CHECKS);
}
