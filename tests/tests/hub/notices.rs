//! What users are told: while a job waits, and when they try what only the real Hub does.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::wait;
use std::process::Child;

const SHARDS: &hf::Files<'_> =
    &[("m-1-of-2.bin", Pattern::new(1, 30 << 20)), ("m-2-of-2.bin", Pattern::new(2, 2 << 20))];
const NAME: &str = "m-1-of-2.bin and 1 more file of acme/large";

/// Its Hub sends nothing until it is told to.
fn site(name: &str, nodes: usize) -> Option<Site> {
    let site = Site::new(name, nodes, |repos| Hub::put(repos, "acme/large", SHARDS))?;
    site.start("--upstream $HUB");
    site.hub.get("/_stall?on=1");
    Some(site)
}

#[track_caller]
fn comes(user: &Login<'_>, command: &str, words: &str) {
    wait::until(words, || {
        let output = user.ok(&format!("{command} 2>&1 || true"));
        if output.contains(words) { Ok(()) } else { Err(output) }
    });
}

fn start(user: &Login<'_>, options: &str) -> Child {
    user.start(&format!("python $TESTS/fetch.py acme/large {options} 2>log"))
}

/// Returns the job's log.
fn finish(user: &Login<'_>, job: Child) -> String {
    let output = job.wait_with_output().expect("wait for the job");
    let log = user.ok("cat log");
    println!("{log}");
    assert!(hf::successful_output(&output).contains(&SHARDS[0].1.sha256()));
    log
}

#[test]
fn a_job_says_what_it_waits_for_and_a_refusal_what_to_do() {
    let Some(site) = site("notices", 1) else { return };
    let alice = site.login("alice", 0).job(Pins::Hub2);
    let job = start(&alice, "");
    let alice = site.login("alice", 0);
    comes(&alice, "cat log", &format!("waiting for {NAME} (32.0 MiB)"));
    comes(&alice, "hfcache downloads", "of 32.0 MiB, waiting");
    site.login("bob", 0).sees("hfcache downloads", "Nothing is being downloaded");
    site.login("root", 0).sees("hfcache downloads", NAME);
    site.hub.get("/_stall?on=0");
    assert_eq!(finish(&alice, job).matches("`hfcache downloads`").count(), 1);

    let bob = site.login("bob", 0).job(Pins::Hub2);
    bob.refused("HF_TOKEN=hf_any hf buckets create bob/files", "hfcache has no buckets");
}

#[test]
#[ignore = "daily clients: waits for a slow download"]
fn logs_and_the_command_show_the_progress_on_any_node() {
    let Some(site) = site("progress", 2) else { return };
    site.hub.get("/_down?kind=status503");
    let users = [("alice", Pins::Hub2), ("bob", Pins::Hub1), ("carol", Pins::Hub0)];
    let jobs = users.map(|(user, pins)| start(&site.login(user, 1).job(pins), "--file m-1-of-2.bin"));
    let users = users.map(|(user, _)| site.login(user, 1));
    let logs_say = |words: &str| users[..2].iter().for_each(|user| comes(user, "cat log", words));
    logs_say("waiting up to 15 minutes for acme/large, because");
    site.hub.get("/_down");
    logs_say(&format!("waiting for {NAME} (32.0 MiB)"));
    site.hub.get("/_pace?bytes=100000");
    site.hub.get("/_stall?on=0");
    let elsewhere = site.login("carol", 0);
    comes(&elsewhere, "hfcache downloads --json", "\"files\": 2");
    let terminal = elsewhere.start("TERM=xterm script -qfec 'hfcache downloads' screen");
    comes(&elsewhere, "cat screen", " left");
    comes(&elsewhere, "cat screen", "[#");
    logs_say("% of 32.0 MiB, ");
    site.hub.get("/_pace?bytes=0");
    for (user, job) in users.iter().zip(jobs) {
        finish(user, job);
    }
    let shown = hf::successful_output(&terminal.wait_with_output().expect("wait for the command"));
    for words in [NAME, "[#", " left", "Your downloads have ended"] {
        assert!(shown.contains(words), "no {words:?} in: {shown}");
    }
    assert_eq!(site.hub.count("BYTES acme/large/m-1-of-2.bin"), 30 << 20, "no notice restarts the download");
}
