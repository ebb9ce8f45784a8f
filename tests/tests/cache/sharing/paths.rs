//! A path that has worked keeps working after an eviction or a loss, and looking at the cache downloads nothing.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, eventually, measure, wait};
use std::path::Path;
use std::time::{Duration, Instant};

const EVICTED: [&str; 20] = [
    "withdrawn",
    "view",
    "folder",
    "named",
    "copied",
    "awaited",
    "walked",
    "slow",
    "paused",
    "gone",
    "removed",
    "renamed",
    "gated",
    "entered",
    "squashed",
    "offline",
    "warmed",
    "pinned",
    "imported",
    "shared",
];

/// Each model has weights of its own, which the cache cannot take from another.
fn files(name: &str) -> [(&'static str, Pattern); 3] {
    let seed = name.bytes().fold(0, |seed: u64, byte| seed.wrapping_mul(31).wrapping_add(byte.into()));
    let weights = Pattern::new(seed, 1_100_000);
    [
        ("config.json", Pattern::new(1, 70)),
        ("model.safetensors", weights),
        ("images/a b.png", Pattern::new(3, 9_000)),
    ]
}

/// In this shell, `$R` is the directory of a model, `$S` its snapshot, `$F` its folder and `$N` its path by name.
fn with_paths<'a>(site: &'a Site, user: &'static str, name: &str) -> Login<'a> {
    let commits = site.dir("commits");
    site.login(user, 1).after(&format!(
        "NAME={name}; C=$(cat {}/{name}); R=/hf/hub/models--acme--{name}; S=$R/snapshots/$C; F=$R/folders/$C; N=/hf/hub/.by-name/acme/{name}",
        commits.display()
    ))
}

#[track_caller]
fn has_files(login: &Login<'_>, dir: &str) {
    for (path, content) in files(&login.ok("echo $NAME")) {
        assert_eq!(
            login.ok(&format!("sha256sum <\"{dir}/{path}\" | cut -c -64")),
            content.sha256(),
            "{path}"
        );
    }
}

fn downloads(site: &Site, name: &str) -> u64 {
    site.hub.count(&format!("START acme/{name}/model.safetensors"))
}

fn evict_all(site: &Site) {
    let root = site.login("root", 0);
    eventually("all is evicted", || {
        root.ok("hfcache evict --unused-for 1s --yes >/dev/null 2>&1 || true; hfcache ls --quiet").is_empty()
    });
}

fn each_kind_of_path_comes_back(site: &Site) {
    has_files(&with_paths(site, "bob", "view"), "/hf/hub/.uid-$(id -u)/models--acme--view/snapshots/$C");
    has_files(&with_paths(site, "bob", "folder"), "$F");
    let bob = with_paths(site, "bob", "named");
    // A loader lists the folder before it opens anything.
    assert_eq!(bob.ok("test -d $N; ls $N/ | xargs"), "config.json images model.safetensors");
    assert_eq!(bob.ok("stat -c %s $N/model.safetensors; test ! -e $N/other.json"), "1100000");
    has_files(&bob, "$N");
    site.login("alice", 0).job(Pins::Hub2).fetches("acme/named", &files("named"));
}

fn cp_copies_what_was_evicted(site: &Site) {
    let bob = with_paths(site, "bob", "copied");
    bob.ok("cp $N/config.json one; cp -rL $S all");
    has_files(&bob, "all");
}

fn a_waiting_program_does_not_undo_a_removal(site: &Site) {
    let root = with_paths(site, "root", "awaited");
    site.hub.get("/_stall?on=1");
    root.ok("(cat $N/model.safetensors >/dev/null || touch failed) >/dev/null 2>&1 &");
    eventually("it is being downloaded", || downloads(site, "awaited") == 2);
    root.ok("hfcache rm acme/awaited --yes --force");
    site.hub.get("/_stall?on=0");
    eventually("the program fails", || root.run("test -e failed").status.success());
    root.ok("test ! -e $S");
}

fn a_waiting_program_does_not_get_past_a_withdrawal(site: &Site) {
    site.hub.get("/_stall?on=1");
    let reader = with_paths(site, "bob", "withdrawn").start("sha256sum $S/model.safetensors");
    eventually("it is being downloaded", || downloads(site, "withdrawn") == 2);
    site.login("root", 0).ok("hfcache withdraw acme/withdrawn --reason malware");
    site.hub.get("/_stall?on=0");
    let output = hf::end(reader);
    assert!(String::from_utf8_lossy(&output.stderr).contains("Permission denied"), "{output:?}");
}

fn walking_neither_shows_nor_fetches(site: &Site) {
    let before = downloads(site, "walked");
    for user in ["root", "bob"] {
        let login = with_paths(site, user, "walked").job(Pins::Hub2);
        let seen = login.ok("ls -aR /hf/hub $HF_HUB_CACHE/ 2>&1 || true; du -a /hf/hub 2>&1 || true
             hfcache ls; python -c 'import huggingface_hub as h; print(h.scan_cache_dir().repos)'");
        assert!(
            !seen.lines().any(|line| line.contains("walked")
                && !line.contains(".locks")
                && line != "models--acme--walked"),
            "{seen}"
        );
        login.ok("ls ${N%/*} | grep -x walked; find -L $N/ -size +1; ls -lL $S/*");
        login.refused("hfcache ls acme/walked", "is not in the cache");
        login.refused("hfcache why $S/config.json", "downloaded again as soon as a program uses it");
    }
    // What is back in part does not draw the rest along.
    let bob = with_paths(site, "bob", "walked").job(Pins::Hub2);
    bob.ok("cat $S/config.json >/dev/null; du -L $R; find -L $R -size +1; hfcache ls acme/walked; hfcache verify acme/walked --ignore-missing");
    bob.ok("python -c 'import huggingface_hub as h; h.scan_cache_dir()'");
    bob.ok("hfcache bundle create acme/walked --partial -o walked");
    bob.ok("cd $S; ls -l *.safetensors; du -shL model*; find . -name 'model*' | xargs stat -L");
    assert_eq!(downloads(site, "walked"), before);
}

fn a_signal_ends_the_wait(site: &Site) {
    let bob = with_paths(site, "bob", "slow");
    site.hub.get("/_stall?on=1");
    for path in ["$S", "$N"] {
        let script = format!("timeout -k 200 2 cat {path}/model.safetensors || echo ended with $?");
        assert_eq!(bob.ok(&script), "ended with 124");
    }
    site.hub.get("/_stall?on=0");
    has_files(&bob, "$S");
}

fn a_pause_or_a_child_does_not_end_the_wait(site: &Site) {
    let bob = with_paths(site, "bob", "paused");
    site.hub.get("/_stall?on=1");
    let reader = bob.start("echo $$ >reader; exec sha256sum $S/model.safetensors");
    eventually("it is being downloaded", || downloads(site, "paused") == 2);
    bob.ok("for signal in STOP CONT CHLD WINCH; do kill -$signal $(cat reader); done");
    // The mount looks for signals five times a second.
    wait::let_pass(Duration::from_secs(1));
    site.hub.get("/_stall?on=0");
    let printed = hf::successful_output(&reader.wait_with_output().expect("wait for the reader"));
    assert!(printed.starts_with(&files("paused")[1].1.sha256()), "{printed}");
}

/// The mounts were made before the eviction, and that of the file after it.
fn a_container_notices_nothing_but_the_wait(site: &Site) {
    let root = with_paths(site, "root", "entered");
    root.ok("touch /run/file; mount --bind $N/model.safetensors /run/file");
    assert_eq!(root.ok("sha256sum </run/file | cut -c -64"), files("entered")[1].1.sha256());
    has_files(&root, "/run/by-name");
    has_files(&root.after("cd /run/snapshot-parent/snapshots/$C"), ".");
    root.ok("umount /run/file /run/by-name /run/snapshot-parent");
}

fn bytes_return_from_another_commit(site: &Site) {
    Hub::put(&site.dir("upstream").join("repos"), "acme/squashed", &[("README.md", Pattern::new(8, 40))]);
    site.hub.get("/_reload?repo=acme/squashed&squash=1");
    let bob = with_paths(site, "bob", "squashed");
    has_files(&bob, "$S");
}

fn bytes_return_from_another_repository_or_an_import(site: &Site) {
    for name in ["imported", "shared"] {
        site.hub.get(&format!("/_hide?repo=acme/{name}&tokens=hf_other"));
        let own = site.dir(name);
        for (path, content) in files(name) {
            std::fs::create_dir_all(own.join("images")).expect("make a folder");
            content.write(&own.join(path)).expect("write a file");
        }
        let new_name = if name == "shared" { "lab/other" } else { "acme/imported" };
        site.login("root", 0).ok(&format!("hfcache import {} --as {new_name} --public", own.display()));
        has_files(&with_paths(site, "bob", name), "$S");
        assert_eq!(downloads(site, name), 1);
    }
}

fn an_offline_job_loads_by_name(site: &Site) {
    let bob = site.login("bob", 1).job(Pins::Hub2).after("export HF_HUB_OFFLINE=1");
    bob.fetches("acme/offline", &files("offline"));
}

fn warm_and_pin_bring_the_files_back(site: &Site) {
    for (name, command) in [("warmed", "warm"), ("pinned", "pin")] {
        let root = site.login("root", 1);
        root.ok(&format!("hfcache {command} acme/{name}"));
        assert_eq!(downloads(site, name), 2);
        assert_eq!(root.json(&format!("hfcache ls acme/{name} --json"))[0]["revisions"][0]["complete"], true);
    }
}

fn what_nobody_can_fetch_fails_and_is_named(site: &Site) {
    site.hub.get("/_hide?repo=acme/gone&tokens=hf_other");
    let bob = with_paths(site, "bob", "gone");
    bob.refused("cat $N/model.safetensors", "model.safetensors: Permission denied");
    bob.refused("hfcache why $N/model.safetensors", "was evicted. The Hub no longer offers it");
    site.settle();
    site.login("root", 0).sees("hfcache wanted", "acme/gone");
}

fn what_a_person_removes_stays_removed(site: &Site) {
    site.login("bob", 0).refused("hfcache rm acme/removed --yes", "may");
    site.login("root", 0).ok("hfcache rm acme/removed --yes");
    let bob = with_paths(site, "bob", "removed");
    eventually("its paths are gone", || bob.run("test ! -e $R; test ! -e $N").status.success());
    bob.refused("cat $S/config.json", "No such file");
    assert_eq!(downloads(site, "removed"), 1);
}

fn paths_outlast_a_new_name_on_the_hub(site: &Site) {
    site.hub.get("/_move?old=acme/renamed&new=acme/new-name");
    has_files(&with_paths(site, "bob", "renamed"), "$S");
}

fn only_its_readers_see_what_was_closed(site: &Site) {
    with_paths(site, "bob", "gated").refused("ls $S", "Permission denied");
    let alice = with_paths(site, "alice", "gated");
    alice.refused("cat $S/model.safetensors", "model.safetensors");
    alice.refused("hfcache why $S/model.safetensors", "needs your token");
    alice.ok("mkdir -p ~/.cache/huggingface; echo hf_alice >~/.cache/huggingface/token");
    has_files(&alice, "$S");
    alice.ok("rm ~/.cache/huggingface/token");
}

fn an_offline_job_finds_what_others_have_loaded(site: &Site) {
    site.login("alice", 0).job(Pins::Hub2).fetches("acme/tower --file config.json", &files("tower")[..1]);
    let bob = site.login("bob", 1).job(Pins::Hub2).after("export HF_HUB_OFFLINE=1");
    bob.fetches("acme/tower --file config.json", &files("tower")[..1]);
}

fn a_saved_dataset_takes_the_files_of_a_shuffle(site: &Site) {
    site.login("root", 0).ok("hfcache pull datasets/acme/saved");
    let at = |user| site.login(user, 1).after("D=/hf/hub/.by-name/datasets/acme/saved");
    at("alice")
        .ok("echo order >$D/tmpa1b2c3d4; mv $D/tmpa1b2c3d4 $D/cache-1.arrow; grep order $D/cache-1.arrow");
    at("alice").refused("rm $D/state.json", "Permission denied");
    at("bob").ok("test -e $D/state.json; test ! -e $D/cache-1.arrow");
}

const CHECKS: &[Check<Site>] = &[
    ("walking_neither_shows_nor_fetches", walking_neither_shows_nor_fetches),
    ("each_kind_of_path_comes_back", each_kind_of_path_comes_back),
    ("cp_copies_what_was_evicted", cp_copies_what_was_evicted),
    ("a_waiting_program_does_not_undo_a_removal", a_waiting_program_does_not_undo_a_removal),
    ("a_waiting_program_does_not_get_past_a_withdrawal", a_waiting_program_does_not_get_past_a_withdrawal),
    ("a_signal_ends_the_wait", a_signal_ends_the_wait),
    ("a_pause_or_a_child_does_not_end_the_wait", a_pause_or_a_child_does_not_end_the_wait),
    ("a_container_notices_nothing_but_the_wait", a_container_notices_nothing_but_the_wait),
    ("bytes_return_from_another_commit", bytes_return_from_another_commit),
    ("bytes_return_from_another_repository_or_an_import", bytes_return_from_another_repository_or_an_import),
    ("an_offline_job_loads_by_name", an_offline_job_loads_by_name),
    ("warm_and_pin_bring_the_files_back", warm_and_pin_bring_the_files_back),
    ("what_nobody_can_fetch_fails_and_is_named", what_nobody_can_fetch_fails_and_is_named),
    ("what_a_person_removes_stays_removed", what_a_person_removes_stays_removed),
    ("paths_outlast_a_new_name_on_the_hub", paths_outlast_a_new_name_on_the_hub),
    ("only_its_readers_see_what_was_closed", only_its_readers_see_what_was_closed),
    ("an_offline_job_finds_what_others_have_loaded", an_offline_job_finds_what_others_have_loaded),
    ("a_saved_dataset_takes_the_files_of_a_shuffle", a_saved_dataset_takes_the_files_of_a_shuffle),
];

fn note_commit(site: &Site, name: &str) {
    let commit = site.login("root", 0).ok(&format!("cat /hf/hub/models--acme--{name}/refs/main"));
    std::fs::write(site.dir("commits").join(name), commit).expect("note a commit");
}

#[test]
fn evicted_is_not_gone() {
    let publish = |repos: &Path| {
        for name in EVICTED.into_iter().chain(["tower"]) {
            Hub::put(repos, &format!("acme/{name}"), &files(name));
        }
        Hub::put(repos, "acme/new-name", &files("renamed"));
        Hub::put(repos, "datasets/acme/saved", &[("state.json", Pattern::new(4, 50))]);
    };
    let Some(site) = Site::new("paths", 2, publish) else { return };
    site.start("--upstream $HUB");
    site.hub.get("/_gate?repo=acme/gated&tokens=hf_alice");
    site.login("root", 0).ok("hfcache managed set --unused-for 10s");
    for name in EVICTED {
        site.login("alice", 0).ok(&format!("HF_TOKEN=hf_alice hfcache pull acme/{name}"));
        note_commit(&site, name);
    }
    site.login("bob", 0).ok("hfcache folder acme/folder");
    with_paths(&site, "root", "entered").ok(
        "mkdir /run/by-name /run/snapshot-parent; mount --bind $N/ /run/by-name; mount --bind $R /run/snapshot-parent",
    );
    evict_all(&site);
    Checks::run_all(&site, CHECKS);
}

#[test]
fn eviction_spares_what_no_hub_has() {
    let publish = |repos: &Path| Hub::put(repos, "acme/patched", &files("patched"));
    let Some(site) = Site::new("paths-own", 2, publish) else { return };
    site.start("--upstream $HUB");
    site.login("root", 0).ok("hfcache pull acme/patched");
    note_commit(&site, "patched");
    let root = with_paths(&site, "root", "patched");
    root.ok("echo patched >$S/new; mv $S/new $S/config.json; echo converted >$S/model.onnx");
    root.ok("mkdir own; echo tuned >own/model.safetensors; hfcache import own --as lab/own");
    root.ok("hfcache bundle create --backup -o backup || true; hfcache managed set --unused-for 1s");
    eventually("both are evicted", || {
        root.run("hfcache evict --unused-for 1s --uploads --yes");
        root.ok("ls $R/blobs; hfcache ls --quiet | grep own || true").is_empty()
    });
    assert_eq!(root.ok("cat $S/config.json $S/model.onnx | xargs"), "patched converted");
    assert_eq!(root.ok("hfcache evict --unused-for 1s --uploads --dry-run --quiet"), "");

    root.ok("hfcache managed set --unused-for 1h");
    root.refused("cat /hf/hub/.by-name/lab/own/model.safetensors", "Input/output error");
    root.refused("hfcache why /hf/hub/.by-name/lab/own/model.safetensors", "No Hub has it");
    // The status is 1, because it cannot save root's files.
    root.ok("hfcache bundle create --backup -o backup || true; grep -q tuned backup/part-*");
    assert!(!root.json("hfcache bundle inspect backup --json")["left_out"].to_string().contains("lab/own"));
    root.ok("hfcache trash restore /hf/hub/models--lab--own; hfcache verify lab/own");
    assert_eq!(root.ok("cat /hf/hub/.by-name/lab/own/model.safetensors"), "tuned");

    // The mount and the job's working directory outlast the process of the node.
    let job = root.start("cd ${N%/*}; touch ~/in; until test -e ~/go; do sleep 0.1; done; ls");
    eventually("the job has begun", || root.run("test -e ~/in").status.success());
    root.ok("systemctl restart hfcache; touch ~/go");
    assert_eq!(hf::successful_output(&job.wait_with_output().expect("wait for the job")).trim(), "patched");
}

#[test]
fn what_root_has_written_goes_to_the_trash() {
    // Each model gets one change, after which the trash must have a path that ends like this.
    const CHANGES: [(&str, &str, &str); 7] = [
        ("nested", "mkdir $S/index; echo own >$S/index/rows.idx", "index/rows.idx"),
        ("replaced", "echo own >$S/own; mv $S/own $S/config.json", "config.json"),
        ("linked", "ln -s /srv/own $S/link", "link"),
        ("beside", "echo own >$R/notes.txt", "notes.txt"),
        ("folder", "echo own >$(hfcache folder acme/folder)/own.txt", "own.txt"),
        ("edited", "sed -i --follow-symlinks '1i own' $S/config.json", "config.json"),
        ("evicted", "sed -i --follow-symlinks '1i own' $S/config.json", ".evicted"),
    ];
    let publish = |repos: &Path| {
        for (seed, name) in (1..).zip(CHANGES.map(|(name, ..)| name).into_iter().chain(["plain"])) {
            Hub::put(repos, &format!("acme/{name}"), &[("config.json", Pattern::new(seed, 300))]);
        }
    };
    let Some(site) = Site::new("paths-trash", 1, publish) else { return };
    site.start("--upstream $HUB");
    let root = site.login("root", 0);
    let change = |name: &str, script: &str| {
        root.ok(&format!(
            "hfcache pull acme/{name}; R=/hf/hub/models--acme--{name}; S=$(echo $R/snapshots/*); {script}"
        ));
        if name == "evicted" {
            eventually("it is evicted", || {
                root.ok("hfcache evict --unused-for 1s --yes >/dev/null 2>&1 || true; hfcache ls --quiet")
                    .is_empty()
            });
        } else {
            root.ok(&format!("hfcache rm acme/{name} --yes --force"));
        }
        root.ok(&format!("hfcache trash ls --json | grep -o '/hf/hub/models--acme--{name}/[^\"]*' || true"))
    };
    assert_eq!(change("plain", "hfcache folder acme/plain"), "");
    for (name, script, wanted) in CHANGES {
        let trashed = change(name, script);
        assert!(trashed.lines().any(|path| path.ends_with(wanted)), "{name}: {trashed}");
    }
    let restore = "hfcache trash restore /hf/hub/models--acme--nested";
    root.refused(restore, "rows.idx: its commit has no such file; restore it outside of the cache with --to");
    root.ok(&format!("{restore} --to /hf/saved"));
    assert_eq!(root.ok("find /hf/saved -name rows.idx -exec cat {} +"), "own");
}

#[test]
fn lost_is_absent() {
    const LARGE: [(&str, Pattern); 1] = [("model.safetensors", Pattern::new(5, 3 << 20))];
    const OWN: Pattern = Pattern::new(6, 3 << 20);
    let Some(site) = Site::new("lost", 1, |repos| Hub::put(repos, "acme/model", &LARGE)) else { return };
    site.start_with("--upstream $HUB", "copies.size=0");
    OWN.write(&site.dir("own").join("model.safetensors")).expect("write a model");
    let root = site.login("root", 0).after(&format!("OWN={}; N=/hf/hub/.by-name", site.dir("own").display()));
    root.ok("hfcache import $OWN --as lab/base; hfcache import $OWN --as lab/copy; hfcache bundle create --backup -o backup");
    let folder = root.ok("hfcache folder acme/model");
    let copy = root.ok("hfcache folder lab/copy");
    root.ok(
        "systemctl stop hfcache; for shard in $(find /var/lib/hfcache/shards -type f -size +1M); do \
         printf rotten | dd of=$shard bs=1 seek=500000 conv=notrunc status=none; done; systemctl start hfcache; ls /hf/hub",
    );
    root.ok("hfcache scrub start");
    let is_read = |path: &str, content: Pattern| {
        root.ok(&format!("cat {path}/model.safetensors 2>&1 | sha256sum | cut -c -64")) == content.sha256()
    };
    // Nobody asks for it. Without `settle`, to see that the worker `mend-lost` runs by itself.
    eventually("the gateway fetches it again", || site.hub.count("GET acme/model/model.safetensors") == 2);
    eventually("its folder has it again", || is_read(&folder, LARGE[0].1));
    eventually("the upload counts as missing", || root.ok("hfcache ls").matches("damaged").count() == 2);
    root.refused("hfcache why /hf/hub/models--lab--base/snapshots/*/model.safetensors", "has lost its data");
    // Its disk may come back.
    root.ok("hfcache verify lab/base --remove || true; test -L /hf/hub/models--lab--base/snapshots/*/model.safetensors");
    assert_eq!(root.ok("ls $N/lab/base/"), "model.safetensors");

    root.sees("hfcache import $OWN --as lab/base", "1 new file");
    assert!(is_read("$N/lab/base", OWN));
    eventually("the other repository has it, too", || is_read(&copy, OWN));
    eventually("nothing is left of the loss", || root.run("hfcache fsck; hfcache verify").status.success());
}

#[test]
#[ignore = "measures two ways to load one model"]
fn loading_an_evicted_model_by_path_and_by_name() {
    let names = Vec::from_iter((1..=8).map(|n| format!("model-{n:05}-of-00008.safetensors")));
    let files =
        Vec::from_iter((1..).zip(&names).map(|(seed, name)| (name.as_str(), Pattern::new(seed, 64 << 20))));
    let Some(site) = Site::new("paths-speed", 2, |repos| Hub::put(repos, "acme/model", &files)) else {
        return;
    };
    site.start("--upstream $HUB");
    site.hub.get("/_cdn");
    site.login("root", 0).ok("hfcache managed set --unused-for 10s; hfcache pull acme/model");
    note_commit(&site, "model");
    let bob = with_paths(&site, "bob", "model").job(Pins::Hub2);
    // Both pay for the start of the client, and take one file after the other, as transformers does.
    let load = |path: &str| {
        evict_all(&site);
        let program = format!(
            "import os, sys; from huggingface_hub import hf_hub_download\nfor name in {names:?}: open({path}, \"rb\").read()"
        );
        let began = Instant::now();
        bob.ok(&format!("python -c '{program}' $N"));
        began.elapsed().as_secs_f64() // tidy-allow: a measurement
    };
    let rounds = [(); 3]
        .map(|()| (load("hf_hub_download(\"acme/model\", name)"), load("os.path.join(sys.argv[1], name)")));
    let (by_name, by_path) = rounds.iter().fold((0.0, 0.0), |sum, round| (sum.0 + round.0, sum.1 + round.1));
    measure::record("paths-speed", "by name", by_name / 3.0, "s");
    measure::record("paths-speed", "by path", by_path / 3.0, "s");
    measure::record("paths-speed", "ratio", by_path / by_name, "times");
}
