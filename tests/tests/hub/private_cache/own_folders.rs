//! A job that stores files in a folder of its own sends the same requests as one that reads the mount.

use super::{WEIGHTS, model, python};
use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, eventually};
use std::process::Child;

/// At the slow pace of these tests, it takes longer than they wait for anything.
const SIZE: u64 = 32 << 20;
const SLOW: u64 = 100_000;
const NAMES: [&str; 6] = ["flows", "restarted", "broken", "read-only", "large", "plain"];

fn files(name: &str) -> [(&'static str, hfcache_tests::pattern::Pattern); 2] {
    let seed = NAMES.iter().position(|other| *other == name).expect("a known model") as u64;
    model(seed, if name == "large" { 100 << 20 } else { SIZE })
}

/// Prints the hash of the weights.
fn download(name: &str, options: &str) -> String {
    let call = format!("print(hf_hub_download(\"acme/{name}\", \"{WEIGHTS}\", {options}))");
    format!("file=$({}); sha256sum $file", python(&call))
}

fn gets(job: Child, name: &str) {
    let output = hf::successful_output(&hf::end(job));
    assert!(output.starts_with(&files(name)[1].1.sha256()), "{output}");
}

fn pace(site: &Site, name: &str, bytes: u64) {
    site.hub.get(&format!("/_pace?repo=acme/{name}&bytes={bytes}"));
}

fn waits_at_lock(user: &Login<'_>, name: &str) {
    let has_lock = format!("ls $HF_HUB_CACHE/.locks/models--acme--{name}/*.lock");
    eventually("the job waits in its view", || user.run(&has_lock).status.success());
}

fn bytes_arrive_during_the_download(site: &Site) {
    pace(site, "flows", SLOW);
    let [alice, bob] =
        [("alice", Pins::Hub2), ("bob", Pins::Hub0)].map(|(user, pins)| site.login(user, 0).job(pins));
    let jobs = [
        alice.start(&download("flows", "cache_dir=\"own\"")),
        alice.start(&download("flows", "local_dir=\"folder\"")),
        alice.start(&download("flows", "")),
        bob.start(&download("flows", "")),
    ];
    waits_at_lock(&alice, "flows");
    waits_at_lock(&bob, "flows");
    eventually("both have begun to download", || {
        alice.run("test $(find own folder -name '*.incomplete' | wc -l) = 2").status.success()
    });
    pace(site, "flows", 0);
    jobs.into_iter().for_each(|job| gets(job, "flows"));
    assert_eq!(site.hub.count(&format!("BYTES acme/flows/{WEIGHTS}")), SIZE);
    assert_eq!(bob.stored_at_home(), "");
    let sent =
        site.log(0).lines().filter(|line| line.contains("downloaded uid=") && line.contains("flows")).count();
    assert_eq!(sent, 2, "no bytes pass through the jobs that read the mount");
}

fn the_wait_in_a_view_outlasts_a_restart(site: &Site) {
    pace(site, "restarted", SLOW);
    let alice = site.login("alice", 0).job(Pins::Hub2);
    let jobs = ["", "local_dir=\"again\""].map(|options| alice.start(&download("restarted", options)));
    waits_at_lock(&alice, "restarted");
    site.login("root", 0).ok("systemctl restart hfcache");
    pace(site, "restarted", 0);
    jobs.into_iter().for_each(|job| gets(job, "restarted"));
}

fn a_wait_in_vain_ends_with_the_reason(site: &Site) {
    pace(site, "broken", SLOW);
    site.hub.get(&format!("/_trouble?file=acme/broken/{WEIGHTS}&kind=corrupt&times=1000"));
    let alice = site.login("alice", 0).job(Pins::Hub2);
    let job = alice.start(&download("broken", ""));
    waits_at_lock(&alice, "broken");
    pace(site, "broken", 0);
    let output = hf::end(job);
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && log.contains("damaged"), "{log}");
}

/// It could not create the lock.
fn a_job_with_a_read_only_mount_waits_for_its_answer(site: &Site) {
    pace(site, "read-only", SLOW);
    let job = download("read-only", "").replace("); sha256sum", " 2>log); sha256sum");
    let root = site.login("root", 0).using(Pins::Hub2);
    let mut job = root.start(&format!(
        "cd /var/home/carol; export HOME=$PWD; as='setpriv --reuid=carol --regid=carol --clear-groups'
         eval \"$($as hfcache env)\"
         exec unshare -m --propagation unchanged sh -euc \"mount -o remount,bind,ro /hf; exec $as sh -eu\" <<'END'\n{job}\nEND"
    ));
    let carol = site.login("carol", 0);
    eventually("it is told about the progress", || {
        carol.run("grep ' left$' log").status.success() || job.try_wait().expect("look at the job").is_some()
    });
    pace(site, "read-only", 0);
    gets(job, "read-only");
}

fn a_folder_gets_a_file_that_does_not_fit(site: &Site) {
    site.login("root", 0).ok("hfcache quota set /hf/hub --bytes 120MiB");
    let bob = site.login("bob", 0).job(Pins::Hub2);
    bob.refused(&download("large", ""), "acme/large needs");
    gets(bob.start(&download("large", "local_dir=\"large\"")), "large");
    site.login("bob", 0).job(Pins::Hub0).refused(&download("large", ""), "acme/large needs");
}

/// As in hfd.sh.
fn wget_cuts_the_same_folders_as_with_the_hub(site: &Site) {
    let bob = site.login("bob", 0).job(Pins::Hub2);
    bob.ok("wget -q -x -nH --cut-dirs=4 -P cut $HF_ENDPOINT/acme/plain/resolve/main/config.json; test -f cut/config.json");
}

const CHECKS: &[Check<Site>] = &[
    ("bytes_arrive_during_the_download", bytes_arrive_during_the_download),
    ("the_wait_in_a_view_outlasts_a_restart", the_wait_in_a_view_outlasts_a_restart),
    ("a_wait_in_vain_ends_with_the_reason", a_wait_in_vain_ends_with_the_reason),
    ("a_job_with_a_read_only_mount_waits_for_its_answer", a_job_with_a_read_only_mount_waits_for_its_answer),
    ("wget_cuts_the_same_folders_as_with_the_hub", wget_cuts_the_same_folders_as_with_the_hub),
    ("a_folder_gets_a_file_that_does_not_fit", a_folder_gets_a_file_that_does_not_fit),
];

#[test]
fn each_job_gets_its_files_in_its_own_way() {
    let publish = |repos: &std::path::Path| {
        NAMES.iter().for_each(|name| Hub::put(repos, &format!("acme/{name}"), &files(name)));
    };
    let Some(site) = Site::new("own-folders", 1, publish) else { return };
    site.start("--upstream $HUB");
    Checks::run_all(&site, CHECKS);
}
