//! The record has each load with its user, job, name and commit, and outlives the model and the node.

use super::{LOCK, job, move_main, publish, site, weights};
use hfcache_tests::hf::Pins;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{eventually, wait};
use serde_json::{Value, json};

/// Job, user, name and commit of each row.
fn rows(login: &Login<'_>) -> Vec<String> {
    let report = wait::until("all nodes answer", || {
        let output = login.run("hfcache usage --by job --json");
        let report: Value = serde_json::from_slice(&output.stdout).expect("a report");
        assert_eq!(output.status.success(), report["silent_nodes"] == json!([]), "{report}");
        if output.status.success() { Ok(report) } else { Err(report.to_string()) }
    });
    let row = |row: &Value| {
        let names = Vec::from_iter(row["names"].as_array().into_iter().flatten().filter_map(Value::as_str));
        let [job, user, commit] = ["job", "user", "commit"].map(|field| row[field].as_str().unwrap_or("-"));
        format!("{job} {user} {} {commit}", names.join(","))
    };
    let mut rows = Vec::from_iter(report["rows"].as_array().expect("rows").iter().map(row));
    rows.sort();
    rows
}

#[test]
fn every_load_is_recorded_and_lasts() {
    let Some(site) = site("record", 2) else { return };
    let root = site.login("root", 0);
    let old = move_main(&site, "old");
    // Two ranks of one job.
    for machine in [0, 1] {
        job(&site, "alice", machine).ok("SLURM_JOB_ID=1 load acme/good model.safetensors");
    }
    let new = move_main(&site, "new");
    let bob = job(&site, "bob", 1);
    bob.ok(&format!(
        "SLURM_JOB_ID=2 offline acme/good model.safetensors
         PBS_JOBID=3 head -1 /hf/hub/.by-name/acme/good/model.safetensors
         cd /hf/hub/models--acme--good/snapshots/{old}; LSB_JOBID=4 cat config.json model.safetensors >/dev/null
         HFCACHE_JOB=lists python -c 'import huggingface_hub; huggingface_hub.scan_cache_dir()'"
    ));
    let wanted = [
        format!("1 alice acme/good@main {old}"),
        format!("2 bob acme/good@main {new}"),
        format!("3 bob acme/good@by-name {new}"),
        format!("4 bob  {old}"),
    ];
    // Root has read refs, which is no load.
    assert_eq!(rows(&root), wanted);
    assert_eq!(rows(&site.login("carol", 0)), wanted, "a curator sees all");
    assert_eq!(rows(&site.login("bob", 0)), wanted[1..], "a user sees their own");
    bob.refused("hfcache usage --user alice", "only root and curators");

    // Only the card names the licence. It comes after the files of a job, and here much later.
    let refuse_card =
        |times| site.hub.get(&format!("/_trouble?file=acme/evil/README.md&kind=status403&times={times}"));
    refuse_card(1000);
    bob.ok("HFCACHE_JOB=$(printf '5\\033[2J') load acme/evil pytorch_model.bin");
    assert!(!root.ok("hfcache usage --by job").contains('\x1b'));
    let report = || root.json("hfcache usage acme/evil --by model --json");
    let evil = &report()["rows"][0];
    assert_eq!(
        [&evil["licenses"], &evil["code_files"]],
        [&json!(["unknown"]), &json!(["pytorch_model.bin"])]
    );
    assert!(evil["downloaded_bytes"].as_u64() >= evil["loaded_bytes"].as_u64().max(Some(2 << 20)), "{evil}");
    // Without `settle`, to see that the worker `record-usage` runs by itself.
    eventually("the rows are on a disk", || {
        root.run("test -e /var/lib/hfcache/usage.json || ls /hf/hub/.evicted/.usage/*").status.success()
    });
    refuse_card(0);
    root.ok("hfcache pull acme/evil");
    // The node looks for a missing card after pauses that double.
    eventually("the card has told the licence", || report()["rows"][0]["licenses"] == json!(["other"]));
    root.sees("hfcache usage acme/good", "alice");
    root.sees("hfcache usage --until 2020-01-01", "no such loads");

    let all = rows(&root);
    root.ok("hfcache rm acme/good acme/evil --yes --force");
    site.configure("hub.recheck=1h", true);
    assert_eq!(rows(&root), all, "after a removal and a restart of all nodes");
    site.settle();
    for machine in [0, 1] {
        site.login("root", machine).ok("test ! -e /var/lib/hfcache/usage.json");
    }
    assert_eq!(rows(&root), all);
    bob.refused("ls /hf/hub/.evicted/.usage", "Permission denied");

    bob.ok("hf upload bob/m $TESTS/fetch.py w; load bob/m w; hf repos move bob/m bob/moved");
    bob.sees("hfcache usage bob/moved --by job", "bob/m ");

    root.ok("hfcache managed set --keep-usage off");
    assert_eq!(root.ok("ls /hf/hub/.evicted/.usage"), "");
    bob.ok("load acme/good config.json");
    root.refused("hfcache usage", "keeps no record");
    site.settle();
    root.ok("hfcache managed set --keep-usage 90d");
    assert_eq!(rows(&root), [""; 0]);
}

#[test]
fn a_refused_download_is_neither_loaded_nor_saved() {
    let Some(site) = site("refused-load", 1) else { return };
    let (root, bob) = (site.login("root", 0), job(&site, "bob", 0));
    let loaded = || root.json("hfcache usage --json")["total"]["loaded_bytes"].as_u64().expect("a number");
    root.ok("hfcache quota set --bytes 1MiB /hf/hub");
    bob.refused("load acme/good model.safetensors", "cache is full");
    assert_eq!(loaded(), 0);
    root.ok("hfcache quota clear /hf/hub");
    // As a client with a cache of its own does, this asks about the file first.
    site.login("alice", 0).ok(r#"eval "$(hfcache env --endpoint)"
        for how in -I -s; do curl -f $how $HF_ENDPOINT/acme/good/resolve/main/model.safetensors >/dev/null; done"#);
    assert_eq!(loaded(), weights("good").len() as u64);
}

#[test]
fn a_job_keeps_its_name_in_an_array_and_under_a_title() {
    let Some(site) = site("job-names", 1) else { return };
    let alice = job(&site, "alice", 0);
    alice.ok("export SLURM_ARRAY_JOB_ID=36
              SLURM_JOB_ID=37 SLURM_ARRAY_TASK_ID=1 load acme/good config.json
              SLURM_JOB_ID=36 SLURM_ARRAY_TASK_ID=2 load acme/evil pytorch_model.bin");
    let locked =
        |job: &str| alice.ok(&format!("hfcache usage --job {job} --lock | grep -v '^#' | cut -d@ -f1"));
    assert_eq!(["36_1", "37", "36"].map(locked), ["acme/good", "acme/good", "acme/evil\nacme/good"]);
    alice.sees("hfcache usage --by job", "36_2");

    // A program that sets its title overwrites its environment.
    let titled = r#"perl -e '$0 = "ray::Worker" x 20; open F, $ARGV[0] or die $!; print <F>'"#;
    let script = format!(
        "export HFCACHE_JOB=paper; eval \"$(hfcache env)\"; {titled} /hf/hub/.by-name/acme/evil/pytorch_model.bin >/dev/null; true"
    );
    site.login("alice", 0).ok(&script);
    assert_eq!(locked("paper"), "acme/evil");
    // Only Alice has asked for this repository, which has no weights here.
    let commit = alice.ok("cat /hf/hub/models--acme--good/refs/main");
    let read = format!("{titled} $HF_HUB_CACHE/models--acme--good/snapshots/{commit}/config.json; true");
    assert_eq!(job(&site, "bob", 0).after("export HF_HUB_OFFLINE=1").ok(&read), "{}");
}

#[test]
fn a_converted_cache_has_one_layout() {
    // What `huggingface_hub` does after a download with Xet.
    const SHARE: &str = r#"python -c '
import pathlib, huggingface_hub
from huggingface_hub.utils._shared_blobs import publish_blob_to_shared_store as share
blob = pathlib.Path(huggingface_hub.snapshot_download("acme/good"), "model.safetensors").resolve()
assert share(blob_path=blob, xet_hash=blob.name[::-1], cache_dir="/hf/hub", expected_size=blob.stat().st_size)'"#;
    let Some(site) =
        Site::new("converted", 1, |repos| publish(repos, "acme/good", "mit", "model.safetensors", "good"))
    else {
        return;
    };
    site.start("--unmanaged");
    site.login("alice", 0).outside(Pins::Hub2).after("export HF_HUB_CACHE=/hf/hub").ok(SHARE);
    let root = site.login("root", 0);
    root.ok("test -L /hf/hub/models--acme--good/blobs/????????????????????????????????????????????????????????????????");
    root.ok("hfcache managed on");
    assert_eq!(root.ok("find /hf/hub/models--acme--good/blobs -type l"), "");
    let read = "head -1 /hf/hub/.by-name/acme/good/model.safetensors";
    let bob = site.login("bob", 0);
    assert_eq!(bob.ok(&format!("HFCACHE_JOB=monday {read}")), "good");
    bob.sees("hfcache usage --job monday", "acme/good");
    let locked = bob.after(&format!("echo acme/evil@main {} >models.lock", "1".repeat(40))).after(LOCK);
    locked.refused("cat /hf/hub/models--acme--good/snapshots/*/model.safetensors", "Permission denied");
}
