//! A program that is not changed gets the commits of a lock file.

use super::{FUNCTIONS, LOCK, job, move_main, publish, site};
use hfcache_tests::hf::{self, Pins};
use hfcache_tests::site::Site;
use hfcache_tests::{eventually, wait};
use std::path::Path;
use std::time::Duration;

/// By name, from the cache alone, and by path.
const EVERY_WAY: &str = r#"python -c '
from huggingface_hub import hf_hub_download
for offline in False, True:
    print(open(hf_hub_download("acme/good", "model.safetensors", local_files_only=offline)).readline().strip())'
    head -1 /hf/hub/.by-name/acme/good/model.safetensors"#;

#[test]
fn a_name_means_its_locked_commit_in_every_way() {
    let Some(site) = site("locks", 2) else { return };
    let old = move_main(&site, "old");
    job(&site, "alice", 0).ok("SLURM_JOB_ID=7 load acme/good model.safetensors");
    let new = move_main(&site, "new");
    let alice = job(&site, "alice", 1);
    assert_eq!(
        alice.ok("hfcache usage --job 7 --lock | tee models.lock | grep -v '^#'"),
        format!("acme/good@main {old}")
    );
    site.login("bob", 1).refused("hfcache usage --job 7 --lock", "no loads of a job 7");

    let locked = alice.after(LOCK);
    assert_eq!(locked.ok(EVERY_WAY), "old\nold\nold");
    assert_eq!(alice.ok(EVERY_WAY), "new\nnew\nnew", "other jobs of this user are not locked");
    locked.sees("hfcache folder acme/good", &old);
    locked.sees("hfcache pull acme/good", &old[..8]);
    site.login("root", 1).ok("hfcache alias short acme/good");
    locked.sees("hfcache folder short", &old);
    // The shell itself, its forks, and a program that overwrites its environment.
    let in_shell = r#"file=/hf/hub/.by-name/acme/good/model.safetensors; read -r line <$file; echo $line; head -1 <$file
        (cd ${file%/*} && head -1 model.safetensors)
        perl -e '$0 = "worker"; open F, $ARGV[0] or die; print scalar <F>' $file"#;
    assert_eq!(locked.ok(in_shell), "old\nold\nold\nold");
    assert_eq!(
        locked.after("unset HFCACHE_LOCK; eval \"$(hfcache env)\"").ok(in_shell),
        "new\nnew\nnew\nnew"
    );
    let sweep = format!(
        r#"echo acme/good@main {new} >newer.lock; file=/hf/hub/.by-name/acme/good/model.safetensors
        for lock in models newer; do eval "$(hfcache env --lock $lock.lock)"; (until [ -e go ]; do sleep 0.1; done; head -1 <$file >$lock) & done
        env -u HFCACHE_LOCK hfcache env >/dev/null; touch go; wait; cat models newer"#
    );
    assert_eq!(alice.ok(&sweep), "old\nnew", "a fork keeps the lock that it has begun with");
    // A batch system takes the variables to other machines.
    let variables = locked.ok("export -p | grep -E 'HF|SPT'");
    let elsewhere = site.login("alice", 0).using(Pins::Hub2).after(FUNCTIONS).after(&variables);
    assert_eq!(elsewhere.ok(EVERY_WAY), "old\nold\nold");
    assert_eq!(elsewhere.after("eval \"$(hfcache env)\"").ok(EVERY_WAY), "old\nold\nold");
    assert_eq!(locked.ok("hf download acme/good >/dev/null; cat /hf/hub/models--acme--good/refs/main"), new);

    let evil = alice.ok("hfcache pull acme/evil >&2; cat /hf/hub/models--acme--evil/refs/main");
    locked.refused("load acme/evil config.json", &format!("Add the line `acme/evil@main {evil}`"));
    locked.refused("offline acme/evil config.json", "Error");
    locked.refused("cat /hf/hub/.by-name/acme/evil/config.json", "Permission denied");
    locked.refused(&format!("load acme/good model.safetensors {new}"), "Error");
    alice.ok("echo allow others >>models.lock");
    assert_eq!(locked.ok("load acme/evil pytorch_model.bin; load acme/good model.safetensors"), "evil\nold");

    // A job that ignores the failure loads nothing.
    let wrong = alice.after("echo acme/good@main 123 >wrong; eval \"$(hfcache env --lock wrong)\" || true");
    wrong.refused("cat /hf/hub/.by-name/acme/good/config.json", "line 1");
    wrong.refused("read -r line </hf/hub/.by-name/acme/good/config.json", "Permission denied");
    wrong.refused("offline acme/good config.json", "Error");
    wrong.refused("curl -sS $HF_ENDPOINT/acme/good/resolve/main/config.json", "curl:");

    // The job waits in the queue, and its commit is gone.
    site.login("root", 0).ok("hfcache rm acme/good --yes --force");
    for command in ["warm", "pin"] {
        alice.refused(&format!("hfcache {command} --lock models.lock"), "`hfcache pull --lock models.lock`");
    }
    alice.ok("hfcache pull --lock models.lock; hfcache warm --lock models.lock; hfcache pin --lock models.lock --for 1h");
    site.login("carol", 0).refused("hfcache rm acme/good --yes", "pin");
    assert_eq!(locked.ok("offline acme/good model.safetensors"), "old");
    assert_eq!(locked.ok(EVERY_WAY), "old\nold\nold");
    alice.ok("hfcache unpin acme/good; hfcache pin --lock models.lock --for 1s");
    wait::let_pass(Duration::from_secs(1));
    site.settle();
    site.login("carol", 0).ok("hfcache rm acme/good --yes");
    assert_eq!(locked.ok(EVERY_WAY), "old\nold\nold", "a gateway fetches the locked commit");
}

#[test]
fn a_lock_file_has_the_kernels_of_its_job_and_warns_of_wrong_names() {
    // The requests of `kernels.get_kernel("acme/fast", version=1)`.
    const KERNEL: &str = r#"python -c '
from huggingface_hub import HfApi
refs = HfApi().list_repo_refs("acme/fast", repo_type="kernel")
commit, = [ref.target_commit for ref in refs.branches if ref.name == "v1"]
print(open(HfApi().snapshot_download("acme/fast", repo_type="kernel", revision=commit) + "/kernel.py").readline().strip())'"#;
    let Some(site) = Site::new("lock-kinds", 1, |repos| {
        for (repo, text) in
            [("kernels/acme/fast", "main"), ("kernels/acme/one", "one"), ("kernels/acme/two", "two")]
        {
            publish(repos, repo, "mit", "kernel.py", text);
        }
        publish(repos, "datasets/acme/rows", "mit", "train.txt", "rows");
    }) else {
        return;
    };
    let move_branch =
        |to| site.hub.get(&format!("/_ref?repo=kernels/acme/fast&ref=refs/heads/v1&from=kernels/acme/{to}"));
    move_branch("one");
    site.start("--upstream $HUB");
    let alice = job(&site, "alice", 0);
    assert_eq!(alice.ok(&format!("HFCACHE_JOB=first {KERNEL}")), "one");
    alice.ok("hfcache usage --job first --lock >models.lock");
    move_branch("two");
    assert_eq!(alice.after(LOCK).ok(KERNEL), "one");

    let rows = alice.ok("hfcache pull datasets/acme/rows >&2; cat /hf/hub/datasets--acme--rows/refs/main");
    let check = |line: &str| format!("printf '{line}\\nallow others\\n' >wrong; hfcache env --lock wrong");
    alice.sees(
        &check(&format!("acme/rows@main {rows}")),
        "locks nothing: its commit is one of datasets/acme/rows",
    );
    alice.sees(&check(&format!("acme/rwos@main {rows}")), "the cache does not have acme/rwos");
}

fn publish_version(repos: &Path, version: u8) {
    let mut publish = hf::script(Pins::Libraries2, "locked_user.py");
    publish.arg(repos).arg(version.to_string()).env("HF_HOME", repos.with_file_name("home"));
    hf::successful_output(&publish.output().expect("publish the repositories"));
}

#[test]
#[ignore = "daily clients: needs torch"]
fn a_job_is_repeated_on_a_cluster_without_a_gateway() {
    const RUN: &str = "python $TESTS/locked_user.py";
    const REPOS: [&str; 3] = ["acme/adapter", "acme/bert", "datasets/acme/rows"];
    let Some(site) = Site::new("repeat", 1, |repos| publish_version(repos, 1)) else { return };
    site.start("--upstream $HUB");
    let alice = site.login("alice", 0).job(Pins::Libraries2);
    let first = alice.json(&format!("SLURM_JOB_ID=1 {RUN}"));

    publish_version(&site.dir("upstream").join("repos"), 2);
    REPOS.iter().for_each(|repo| drop(site.hub.get(&format!("/_reload?repo={repo}"))));
    alice.ok(&format!("hfcache pull {}", REPOS.join(" ")));
    let later = alice.json(RUN);
    for part in ["base", "adapted", "rows"] {
        assert_ne!(later[part], first[part], "its branch has moved");
    }
    alice.ok("hfcache usage --job 1 --lock >models.lock; hfcache bundle create --lock models.lock -o bundle");
    let locked = alice.after(LOCK).json(RUN);
    for part in ["base", "adapted", "rows"] {
        assert_eq!(locked[part], first[part]);
    }
    assert_eq!(alice.after(LOCK).json(RUN), locked, "the data is prepared once for each lock file");

    let offline = alice.after(LOCK).after("export HF_HUB_OFFLINE=1 SLURM_JOB_ID=2");
    assert_eq!(offline.json(RUN), locked, "although newer data is prepared, too");
    alice.sees("hfcache usage --job 2", "datasets/acme/rows");
    site.login("root", 0).ok("hfcache withdraw datasets/acme/rows --reason 'it has personal data'");
    alice.refused(&format!("HF_HUB_OFFLINE=1 {RUN}"), "acme/rows");

    let kept = tempfile::tempdir().expect("create a directory");
    let carried = kept.path().display();
    site.login("root", 0)
        .ok(&format!("cp -r ../alice/models.lock ../alice/bundle {carried}; chmod -R a+rX {carried}"));
    drop(site);
    let Some(isolated) = Site::new("repeated", 1, |repos| std::fs::create_dir_all(repos).expect("create it"))
    else {
        return;
    };
    isolated.start("");
    isolated.login("root", 0).ok(&format!("hfcache bundle import --unsigned {carried}/bundle"));
    let bob = isolated.login("bob", 0).using(Pins::Libraries2).after(&format!("cp {carried}/models.lock ."));
    let repeated = bob.after(LOCK).json(RUN);
    for part in ["base", "adapted", "rows"] {
        assert_eq!(repeated[part], first[part]);
    }
    assert_eq!(bob.after(LOCK).json(&format!("HF_HUB_OFFLINE=1 {RUN}")), repeated);
}

#[test]
fn a_pin_from_a_backup_holds_until_its_end() {
    let Some(site) = site("timed-pins", 1) else { return };
    let (root, alice) = (site.login("root", 0), job(&site, "alice", 0));
    alice.ok(
        "hfcache pull acme/good acme/evil; hfcache pin acme/good --for 1h; hfcache pin acme/evil --for 8s",
    );
    let pins = |repo: &str| root.ok(&format!("find /hf/hub/models--acme--{repo}/ -name 'all@*' -printf %f"));
    let lasting = pins("good");
    root.ok("hfcache bundle create --backup -o backup");
    // Without `settle`, to see that the worker `end-pins` runs by itself.
    eventually("the short pin ends", || pins("evil").is_empty());
    alice.ok("hfcache unpin acme/good");
    root.ok("hfcache rm acme/good acme/evil --yes --force; hfcache bundle import --unsigned backup acme/good acme/evil");
    site.settle();
    assert_eq!(pins("evil"), "");
    assert!(!lasting.is_empty() && pins("good") == lasting, "{lasting}");
}
