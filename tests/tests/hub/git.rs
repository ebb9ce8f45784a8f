//! Real git and git-lfs clone from a node, with the addresses of the Hub. No machine here has a route to that.

use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, PROTECTION, Site};
use hfcache_tests::{eventually, require, wait};
use std::path::Path;

const ONE_LINE: &str = "eval \"$(hfcache env)\"";
const MODEL: &str = "https://huggingface.co/acme/model";
const POINTER: &str = "version https://git-lfs.github.com/spec/v1";
const RULES: &str = "*.bin filter=lfs diff=lfs merge=lfs -text\n";
/// The Hub keeps files above 64 KiB in LFS.
const FILES: [(&str, Pattern); 7] = [
    ("config.json", Pattern::new(1, 700)),
    ("empty", Pattern::new(1, 0)),
    ("onnx.txt", Pattern::new(2, 65_000)),
    ("onnx/config.json", Pattern::new(1, 700)),
    ("onnx/größe 1#.bin", Pattern::new(3, 70_000)),
    ("run.py", Pattern::new(4, 30)),
    ("weights.bin", Pattern::new(5, 200_000)),
];
/// `same CLONE DIR` checks a clone, and compares its files with those in a directory. `$ORIGIN` has those of the Hub.
const FUNCTIONS: &str = r#"
same() {
    git -C "$1" fsck --strict --no-dangling
    test -z "$(git -C "$1" status --porcelain)"
    diff -r -x .git ${3-} "$1" "$2"
}
commits() { git -C "$1" rev-list --count HEAD; }"#;

fn publish(repos: &Path, repo: &str, files: &[(&str, Pattern)]) {
    Hub::put(repos, repo, files);
    std::fs::write(repos.join(repo).join(".gitattributes"), RULES).expect("write the attributes");
}

/// The first machine is the gateway, if the options make one.
fn site(name: &str, size: usize, options: &str) -> Option<Site> {
    require!(Program("git"), Program("git-lfs"));
    let site = Site::new(name, size, |repos| {
        for repo in ["acme/model", "acme/gated", "datasets/acme/rows"] {
            publish(repos, repo, &FILES);
        }
        publish(
            repos,
            "acme/other",
            &[("other.txt", Pattern::new(6, 9)), ("other.bin", Pattern::new(7, 70_000))],
        );
    })?;
    site.start_with(options, "hub.recheck=1s");
    Some(site)
}

/// A shell in which git has not been told about the cache.
fn shell<'a>(site: &'a Site, user: &'static str, machine: usize) -> Login<'a> {
    let origin = site.dir("upstream").join("repos");
    let prepare =
        format!("ORIGIN={}; [ -e .gitconfig ] || git lfs install --skip-repo >/dev/null", origin.display());
    site.login(user, machine).after(FUNCTIONS).after(&prepare)
}

fn job<'a>(site: &'a Site, user: &'static str, machine: usize) -> Login<'a> {
    shell(site, user, machine).after(ONE_LINE)
}

/// Gives `main` of the model new files on the Hub, and in the cache. Returns the Hub's commit.
fn move_main(site: &Site, seed: u64) -> String {
    let files = [("config.json", Pattern::new(seed, 600)), ("weights.bin", Pattern::new(seed, 100_000))];
    site.hub.commit("acme/model", &files);
    site.login("root", 0)
        .ok("hfcache pull acme/model --include '*.json weights.bin' >&2; cat /hf/hub/models--acme--model/refs/main")
}

fn a_clone_has_the_files_of_the_hub(site: &Site) {
    let (alice, bob) = (job(site, "alice", 0), job(site, "bob", 0));
    let is_pointer = |path: &str| assert_eq!(alice.ok(&format!("head -1 {path}")), POINTER);
    alice.ok(&format!("GIT_LFS_SKIP_SMUDGE=1 git clone {MODEL}"));
    is_pointer("model/weights.bin");
    alice.ok("git -C model lfs pull --include 'onnx/*'; diff -r model/onnx $ORIGIN/acme/model/onnx");
    is_pointer("model/weights.bin");
    assert_eq!(site.hub.count("START acme/model/weights.bin"), 0);
    alice.ok("git -C model lfs pull; same model $ORIGIN/acme/model");

    let downloads = || FILES.map(|(path, _)| site.hub.count(&format!("START acme/model/{path}")));
    let before = downloads();
    bob.ok("git clone git@hf.co:acme/model.git; same model $ORIGIN/acme/model");
    bob.ok("git clone ssh://git@hf.co/acme/model by-ssh; same by-ssh $ORIGIN/acme/model");
    assert_eq!(downloads(), before);
    assert_eq!(site.hub.count("GET acme/model/weights.bin"), 1);
    assert_eq!(bob.ok("git -C model rev-parse HEAD"), alice.ok("git -C model rev-parse HEAD"));
    bob.ok("git clone --depth 1 https://hf.co/datasets/acme/rows; same rows $ORIGIN/datasets/acme/rows");
    bob.sees("hfcache usage", "datasets/acme/rows");
}

fn clones_follow_a_branch(site: &Site) {
    let (alice, bob) = (job(site, "alice", 0), job(site, "bob", 0));
    let first = alice.ok("cp -r $ORIGIN/acme/model first; cat /hf/hub/models--acme--model/refs/main");
    move_main(site, 10);
    let newest = move_main(site, 11);
    alice.ok("git -C model pull --ff-only; same model $ORIGIN/acme/model; git -C model pull origin main");
    bob.ok("git -C model fetch; git -C model pull origin main; same model $ORIGIN/acme/model");
    assert_eq!(alice.ok("commits model; git -C model log -1 --format=%s"), format!("3\nRevision {newest}"));
    alice.ok("git -C model checkout -q HEAD~2; same model first; git -C model checkout -q main");

    for id in [first.as_str(), &first[..7], &newest] {
        alice.refused(&format!("git -C model checkout {id}"), id);
    }
    alice.refused(&format!("git -C model fetch origin {first}"), "use `hf download --revision`");
    alice.ok("same model $ORIGIN/acme/model");

    assert_eq!(bob.ok(&format!("git clone -q --depth 1 {MODEL} flat; commits flat")), "1");
    move_main(site, 12);
    let deeper = "git -C flat pull -q; commits flat; git -C flat fetch -q --deepen 1; commits flat; \
                  git -C flat fetch -q --unshallow; commits flat; same flat $ORIGIN/acme/model";
    assert_eq!(bob.ok(deeper), "2\n3\n4");

    alice.ok(&format!("echo acme/model@main {first} >models.lock"));
    let locked = alice.after("eval \"$(hfcache env --lock models.lock)\"");
    assert_eq!(locked.ok(&format!("git clone -q {MODEL} locked; same locked first; commits locked")), "1");
    locked.refused("git clone https://huggingface.co/acme/other", "does not name acme/other@main");
    locked.refused("git -C model pull --ff-only", "fast-forward");
}

fn nothing_is_pushed(site: &Site) {
    let alice = job(site, "alice", 0);
    // From now on, it counts every request.
    site.hub.get("/_down?kind=status503");
    alice.refused("git -C model push origin HEAD:new", "`hf upload acme/model .`");
    alice.refused("git -C model push git@hf.co:datasets/alice/new main", "alice/new . --repo-type dataset");
    let failed = alice.after("eval \"$(hfcache env --mount /var)\" || true");
    failed.refused("git -C model push", "hfcache-env-failed.nothing-is-mounted");
    assert_eq!(site.hub.count("DOWN"), 0, "the Hub was asked");
    site.hub.get("/_down");
    // It lists the branches first, for which a gateway does ask the Hub.
    alice.refused("git -C model lfs push --all origin", "nothing was pushed");
    alice.ok("test ! -e /hf/hub/datasets--alice--new");
}

fn wrong_requests_are_refused(site: &Site) {
    let alice = job(site, "alice", 0);
    let post = "curl -sS --fail-with-body --data-binary @- $HF_ENDPOINT/acme/model/git-upload-pack";
    let too_large = "more than 1048576 bytes";
    alice.refused(&format!("head -c 1100000 /dev/zero | {post}"), too_large);
    alice.refused(
        &format!("head -c 1100000 /dev/zero | gzip | {post} -H 'Content-Encoding: gzip'"),
        too_large,
    );
    alice.refused(&format!("git -c protocol.version=0 clone {MODEL} old"), "git 2.26 or later");
}

#[test]
fn git_clones_and_pulls_through_a_gateway() {
    let Some(site) = site("git", 1, "--upstream $HUB") else { return };
    a_clone_has_the_files_of_the_hub(&site);
    clones_follow_a_branch(&site);
    nothing_is_pushed(&site);
    wrong_requests_are_refused(&site);
}

#[test]
fn git_gets_all_of_a_commit_or_a_reason() {
    let Some(site) = site("git-refusals", 1, "--upstream $HUB") else { return };
    let (root, alice, bob) = (site.login("root", 0), job(&site, "alice", 0), job(&site, "bob", 0));
    site.hub.get("/_gate?repo=acme/gated&tokens=hf_alice");
    let gated = "git clone https://huggingface.co/acme/gated";
    alice.refused(gated, "HF_TOKEN");
    alice.ok(&format!("HF_TOKEN=hf_alice {gated}; same gated $ORIGIN/acme/gated"));
    bob.refused(gated, "HF_TOKEN");
    bob.refused("git ls-remote https://huggingface.co/acme/gated", "HF_TOKEN");

    let other = "git clone https://huggingface.co/acme/other";
    root.ok("hfcache managed set --deny-files '*.txt'");
    bob.refused(other, "other.txt may not be");
    bob.ok("test ! -e other");
    root.ok("hfcache managed set --deny-files '*.bin'");
    bob.refused(other, "other.bin may not be");
    root.ok("hfcache managed set --deny-files none");
    bob.ok(&format!("rm -rf other; GIT_LFS_SKIP_SMUDGE=1 {other}"));
    root.ok("hfcache withdraw acme/other --reason 'it steals tokens'");
    for command in [&format!("{other} again"), "git -C other pull", "git -C other lfs pull"] {
        bob.refused(command, "it steals tokens");
    }

    // A branch that cannot come does not keep the others from it.
    site.hub.commit("datasets/acme/rows", &[("rows.txt", Pattern::new(8, 80))]);
    for (name, from) in
        [("heads/dev", "datasets/acme/rows"), ("tags/v9", "acme/model"), ("heads/evil", "acme/other")]
    {
        site.hub.get(&format!("/_ref?repo=acme/model&ref=refs/{name}&from={from}"));
    }
    root.ok("hfcache pull acme/model; hfcache managed set --deny-files other.txt");
    bob.sees(&format!("git clone --branch dev {MODEL} dev"), "cannot send (1): refs/heads/evil");
    bob.ok("same dev $ORIGIN/datasets/acme/rows; git -C dev checkout -q v9; same dev $ORIGIN/acme/model");
    bob.refused(&format!("git clone --branch evil {MODEL} evil"), "evil not found");
    bob.refused("git -C dev fetch origin evil", "find remote ref evil");
}

#[test]
fn git_clones_uploads_and_imports_without_a_gateway() {
    let Some(site) = site("git-air-gap", 1, "") else { return };
    let (root, alice, bob) = (shell(&site, "root", 0), job(&site, "alice", 0), job(&site, "bob", 0));
    let clone = format!("git clone {MODEL}");
    bob.refused(&clone, "Ask an administrator");
    let bring = |options: &str| {
        root.ok(&format!(
            "rm -rf bundle; HF_ENDPOINT=$HUB hfcache bundle create --download acme/model {options} -o bundle
             hfcache bundle import --unsigned --public bundle"
        ))
    };
    bring("--exclude 'run.py *.bin'");
    bob.refused(&clone, "run.py of acme/model has not been downloaded");
    bring("--exclude weights.bin");
    bob.refused(&clone, "weights.bin of acme/model has not been downloaded");
    root.sees("hfcache wanted", "acme/model");
    bring("");
    bob.ok(&format!("rm -rf model; {clone}; same model $ORIGIN/acme/model"));

    // This folder says nothing about LFS, so the clone gets a `.gitattributes`.
    alice.ok(
        "cp -r $ORIGIN/acme/model folder; rm folder/.gitattributes; printf 'a\\0b' >'folder/[odd] *.txt'",
    );
    let is_same = |clone: &str| format!("same {clone} folder '-x .gitattributes'");
    alice.ok(
        "hfcache import folder --as alice/folder; git clone https://huggingface.co/alice/folder imported",
    );
    alice.ok(&is_same("imported"));
    bob.refused("git clone https://huggingface.co/alice/folder", "only some users");

    let python = alice.using(Pins::Hub2).after("export HF_TOKEN=hf_any");
    python.ok("hf upload alice/upload folder; git clone https://huggingface.co/alice/upload");
    alice.ok(&is_same("upload"));
    python.ok("echo more >>folder/run.py; echo more >>folder/weights.bin; hf upload alice/upload folder");
    alice.ok("hfcache import folder --as alice/folder; git -C imported pull; git -C upload pull");
    alice.ok(&format!("{}; {}", is_same("imported"), is_same("upload")));
}

#[test]
#[ignore = "daily clients: needs several machines, and many files"]
fn git_works_on_other_machines_and_at_scale() {
    let Some(site) = site("git-daily", 2, "--upstream $HUB") else { return };
    let names: Vec<_> = (0..1_500).map(|number| format!("part-{}/{number}.txt", number % 7)).collect();
    let many: Vec<_> =
        names.iter().zip(100..).map(|(name, seed)| (name.as_str(), Pattern::new(seed, 300))).collect();
    site.hub.commit("datasets/acme/rows", &many);
    // Git packs a request that wants so many tags.
    for number in 0..25 {
        site.hub.commit("acme/other", &[("other.txt", Pattern::new(number, 9))]);
        site.hub.get(&format!("/_ref?repo=acme/model&ref=refs/tags/step{number}&from=acme/other"));
    }
    let alice = job(&site, "alice", 1);
    alice.ok("git clone https://huggingface.co/datasets/acme/rows; same rows $ORIGIN/datasets/acme/rows");
    let download = "python -c 'import huggingface_hub as hub; print(hub.snapshot_download(\"acme/model\"))'";
    let snapshot = alice.using(Pins::Hub2).ok(download);
    alice.ok(&format!("git clone {MODEL}; same model {snapshot}"));
    alice.ok("git -C model checkout -q step24; same model $ORIGIN/acme/other; git -C model checkout -q main");
    move_main(&site, 10);
    alice.ok("git -C model pull; same model $ORIGIN/acme/model");

    // Eviction changes no ids, not even after a commit that was only listed.
    site.hub.commit("acme/other", &[("other.txt", Pattern::new(99, 9))]);
    site.hub.get("/_ref?repo=acme/model&ref=refs/tags/unread&from=acme/other");
    let ids = format!("git ls-remote {MODEL}");
    eventually("the tag is listed", || alice.ok(&ids).contains("unread"));
    move_main(&site, 11);
    let before = alice.ok(&ids);
    wait::let_pass(PROTECTION);
    site.login("root", 0).sees("hfcache evict --unused-for 1s --yes", "acme/model");
    assert_eq!(alice.ok(&ids), before);
    alice.ok("git -C model pull; same model $ORIGIN/acme/model");

    // The Hub has lost a commit whose small files never came.
    site.hub.commit("acme/model", &[("run.py", Pattern::new(11, 30))]);
    let lost: serde_json::Value =
        serde_json::from_str(&site.hub.get("/api/models/acme/model")).expect("JSON");
    alice.ok(&format!("curl -sSf $HF_ENDPOINT/api/models/acme/model/revision/{}", lost["sha"]));
    site.hub.commit("acme/model", &[("run.py", Pattern::new(12, 30))]);
    site.hub.get("/_reload?repo=acme/model&squash=1");
    site.login("root", 0).ok("hfcache pull acme/model");
    alice.refused("git -C model pull", "git fetch --depth 1");
    alice.ok("cd model; git fetch --depth 1; git reset --hard @{upstream}; same . $ORIGIN/acme/model");
    alice.ok(&format!("git clone {MODEL} again; same again $ORIGIN/acme/model"));

    site.hub.get("/_down?kind=status503");
    job(&site, "bob", 1).ok(&format!("git clone {MODEL}; same model $ORIGIN/acme/model"));
    site.hub.get("/_down");

    site.configure("hub.listen=0.0.0.0:8610 hub.token=secret", true);
    let remote = |password: &str| {
        format!("git clone http://any:{password}@{}:8610/acme/model", site.machine(0).address())
    };
    let carol = shell(&site, "carol", 1);
    carol.refused(&remote("wrong"), "Authentication failed");
    carol.ok(&format!("{}; same model $ORIGIN/acme/model", remote("secret")));
    job(&site, "carol", 1).ok(&format!("git clone {MODEL} own; same own model"));
}
