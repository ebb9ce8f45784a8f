//! The main job, as ordinary users see it: after one line, a model loads by name, is downloaded once, and
//! stays what it was.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::Site;
use hfcache_tests::{Check, Checks, eventually};
use std::path::Path;

const SIZE: u64 = 1 << 20;
const WEIGHTS: Pattern = Pattern::new(1, SIZE + 5);
const CONFIG: Pattern = Pattern::new(2, 700);
const CARD: Pattern = Pattern::new(3, 90);
/// Clients, each with a model of its own.
type Generations = [(Pins, &'static str)];
const OLDEST_AND_NEWEST: &Generations = &[(Pins::Hub0, "g0"), (Pins::Hub2, "g2")];

/// Each seed gives other weights. Some files are empty, and some the same as others.
fn model(seed: u64) -> [(&'static str, Pattern); 6] {
    let weights = Pattern::new(100 + seed, SIZE);
    let empty = Pattern::new(0, 0);
    [
        ("README.md", CARD),
        ("config.json", CONFIG),
        ("model.bin", weights),
        ("onnx/config.json", CONFIG),
        ("onnx/model.bin", weights),
        ("onnx/__init__.py", empty),
    ]
}

/// The models `acme/NAME`; their index is their seed.
const MODELS: [&str; 10] =
    ["g0", "g1", "g2", "proxied", "sealed", "moving", "held", "dry", "origin", "gated"];

fn files_of(name: &str) -> [(&'static str, Pattern); 6] {
    model(MODELS.iter().position(|other| *other == name).expect("a model") as u64)
}

/// Bytes of a model's weights that the Hub has sent.
fn sent(site: &Site, name: &str) -> u64 {
    ["model.bin", "onnx/model.bin"]
        .map(|path| site.hub.count(&format!("BYTES acme/{name}/{path}")))
        .iter()
        .sum()
}

fn each_generation_loads_from_the_mount(site: &Site, generations: &Generations) {
    for &(pins, name) in generations {
        let repo = format!("acme/{name}");
        let files = files_of(name);
        let alice = site.login("alice", 1).job(pins);
        let bob = site.login("bob", 0).job(pins);
        alice.fetches(&format!("{repo} --file config.json"), &files[1..2]);
        assert_eq!(sent(site, name), 0, "only what is asked for is downloaded");
        let snapshot = alice.fetches(&repo, &files);
        let commit = snapshot
            .strip_prefix(&format!("/hf/hub/.uid-61001/models--acme--{name}/snapshots/"))
            .expect("the mount");
        let snapshot = snapshot.replace(".uid-61001", ".uid-61002");
        let each = "import sys, huggingface_hub as hub\n\
                    for one in sys.argv[2:]: print(hub.snapshot_download(sys.argv[1], revision=one))";
        let found = bob.ok(&format!("python -c '{each}' {repo} main refs/heads/main {commit} {commit:.8}"));
        assert_eq!(found, [snapshot.as_str(); 4].join("\n"));
        bob.after("export HF_HUB_OFFLINE=1").fetches(&repo, &files);
        bob.sees(&format!("hf download {repo}"), &snapshot);
        bob.refused(&format!("python $TESTS/fetch.py {repo} --file absent.json"), "EntryNotFound");
        assert_eq!(sent(site, name), SIZE, "{pins:?}");
        assert_eq!((alice.stored_at_home(), bob.stored_at_home()), (String::new(), String::new()));
    }
}

fn proxies_and_older_variables_do_not_matter(site: &Site, generations: &Generations) {
    let before = "export http_proxy=http://127.0.0.1:1 HTTPS_PROXY=http://127.0.0.1:1 no_proxy=example.org \
                  HUGGINGFACE_HUB_CACHE=~/old TRANSFORMERS_CACHE=~/old HF_HOME=~/home";
    let carol = site.login("carol", 1).after(before);
    for &(pins, _) in generations {
        assert!(carol.job(pins).fetches("acme/proxied", &files_of("proxied")).starts_with("/hf/hub/"));
    }
    carol.job(Pins::Hub2).sees("echo $no_proxy ${TRANSFORMERS_CACHE:-unset}", "example.org,127.0.0.1");
    assert_eq!(carol.stored_at_home(), "");
    let copying = carol.using(Pins::Hub2).after("eval \"$(hfcache env --endpoint)\"");
    assert!(copying.fetches("acme/proxied", &files_of("proxied")).starts_with("/var/home/carol/old/"));
    carol.ok("rm -rf old home");
}

fn no_mistake_changes_a_model(site: &Site) {
    let alice = site.login("alice", 1).job(Pins::Hub2);
    let bob = site.login("bob", 0).using(Pins::Hub2);
    // He has many shells, so this runs only once.
    let bob = bob.after(&bob.ok("hfcache env"));
    alice.ok("mkdir thesis; head -c 200000 /dev/urandom >thesis/model.bin; hf upload alice/thesis thesis");
    alice.ok("hfcache pin alice/thesis");
    let uploaded = alice.json("python $TESTS/fetch.py alice/thesis");
    alice.sees(
        "sha256sum thesis/model.bin; rm -r thesis",
        uploaded["files"]["model.bin"].as_str().expect("a hash"),
    );
    // Having caused the download gives no rights.
    let downloaded = bob.fetches("acme/sealed", &files_of("sealed"));
    site.login("root", 0).ok("hfcache pin acme/sealed");

    let thesis = uploaded["snapshot"].as_str().expect("a path");
    for (repo, snapshot) in [("acme/sealed", downloaded.as_str()), ("alice/thesis", thesis)] {
        let snapshot = &snapshot[snapshot.find("/models--").expect("a repository")..];
        let places = format!("S=$HF_HUB_CACHE{snapshot}; R=${{S%/snapshots/*}}; echo mine >mine");
        let bob = bob.after(&places);
        let [in_cache, as_visitor] = ["/hf/hub", "/hf/hub/.uid-61001"]
            .map(|cache| bob.after(&format!("HF_HUB_CACHE={cache}; {places}")));
        for mistake in [
            "echo {} >$S/model.bin",
            "echo more >>$S/model.bin",
            "dd if=mine of=$S/model.bin conv=notrunc",
            "truncate -s 1 $S/model.bin",
            "cp mine $S/model.bin",
            "cp --remove-destination mine $S/model.bin",
            "mv -f mine $S/model.bin",
            "ln -sf ~/mine $S/model.bin",
            "cp mine $S/adapter_config.json",
            "chmod a+w $S/model.bin",
            "touch -d 2001-01-01 $S/model.bin",
            "echo 0 >$R/refs/main",
            "mkdir -p $R/.no_exist/${S##*/}",
            "mv $R $R.old",
            "mv /hf/hub /hf/old",
            "mkdir $HF_HUB_CACHE/models--meta-llama--planted",
            "rm -rf $HF_HUB_CACHE",
        ] {
            // In his own view, some succeed for him alone.
            bob.run(mistake);
            for bob in [&in_cache, &as_visitor] {
                let output = bob.ok(&format!("if ({mistake}) 2>&1; then echo succeeded; fi"));
                let is_denied = output.contains("Permission denied") || output.contains("not permitted");
                assert!(is_denied && !output.ends_with("succeeded"), "{mistake}: {output}");
            }
        }
        bob.refused(&format!("hfcache rm {repo} --yes"), "only root and curators");
        bob.refused(&format!("hfcache unpin {repo}"), "has pinned");
        bob.refused(&format!("hfcache unpin {repo} --all-users"), "only root");
        bob.refused(&format!("hf upload {repo} mine model.bin"), "only root and curators");
        bob.refused(&format!("hf repos delete {repo} --yes"), "only root and curators");
    }
    bob.run("hf cache rm model/acme/sealed model/alice/thesis -y; hf download alice/thesis --force-download");
    bob.run("hfcache evict --unused-for 1s --uploads --yes; rm mine");
    assert_eq!(alice.json("python $TESTS/fetch.py alice/thesis"), uploaded);
    bob.fetches("acme/sealed", &files_of("sealed"));
    alice.ok("hfcache verify acme/sealed alice/thesis");
    assert_eq!(sent(site, "sealed"), SIZE);
}

fn names_belong_to_users_groups_and_curators(site: &Site) {
    let [alice, bob, carol] = ["alice", "bob", "carol"]
        .map(|user| site.login(user, 1).job(Pins::Hub2).after("echo rows >/tmp/$$; F=/tmp/$$"));
    let upload = |repo: &str| format!("trap 'rm $F' EXIT; hf upload {repo} $F data.txt");
    alice.ok(&upload("lab/ours"));
    bob.refused(&upload("lab/ours"), "start with bob/");
    carol.refused(&upload("meta-llama/planted"), "only root and curators");
    site.login("root", 0).sees("hfcache managed set --curators librarians", "group librarians");
    carol.ok(&upload("meta-llama/planted"));
    alice.refused(&upload("meta-llama/planted"), "only root and curators");

    let [alice, bob, carol] = ["alice", "bob", "carol"].map(|user| site.login(user, 1));
    bob.ok("hfcache pin lab/ours");
    alice.refused("hfcache rm lab/ours --yes", "bob has pinned");
    carol.refused("hfcache rm lab/ours --yes", "bob has pinned");
    bob.ok("hfcache unpin lab/ours");
    alice.ok("hfcache rm lab/ours --yes; test ! -e /hf/hub/models--lab--ours");
    let is_logged = |line: &str| ["removed", "uid=61001", "lab/ours"].iter().all(|word| line.contains(word));
    assert!(site.log(1).lines().any(is_logged), "the removal is logged with the user");
    bob.refused("hfcache trash restore /hf/hub/models--lab--ours", "not in the trash");
    alice.ok("hfcache trash restore /hf/hub/models--lab--ours");
    bob.job(Pins::Hub2).sees("cat $(hf download --quiet lab/ours data.txt)", "rows");
}

fn each_commit_says_where_it_came_from(site: &Site) {
    let alice = site.login("alice", 0);
    let snapshot = alice.job(Pins::Hub2).fetches("acme/origin", &files_of("origin"));
    alice.sees("hfcache ls acme/origin", &site.hub.endpoint());
    alice.sees(&format!("hfcache why {snapshot}/model.bin"), &site.hub.endpoint());

    // What a user brings is checked, whatever its names say.
    let own = alice.outside(Pins::Hub2).after("export HF_HUB_CACHE=~/own");
    own.ok("python -c 'import huggingface_hub as h; [h.snapshot_download(r) for r in (\"alice/brought\", \"acme/g0\")]'");
    alice.refused("hfcache import own/models--acme--g0 --as acme/unknown", "only root and curators");
    alice.ok("cp -a own damaged; chmod -R u+w damaged; echo x | dd of=$(echo damaged/*brought/snapshots/*)/model.bin conv=notrunc");
    alice.refused("hfcache import damaged alice/brought", "model.bin");
    alice.ok("hfcache import own alice/brought; rm -r own damaged");
    let bob = site.login("bob", 0).job(Pins::Hub0);
    bob.fetches("alice/brought", &[("config.json", CONFIG), ("model.bin", WEIGHTS)]);
    let origin = &bob.json("hfcache ls alice/brought --json")[0]["revisions"][0]["origin"];
    assert_eq!((&origin["source"], &origin["uid"]), (&"import".into(), &61001.into()), "{origin}");
    assert_eq!(bob.ok("find /hf/hub/models--alice--brought ! -user root"), "");
}

fn main_of(site: &Site, name: &str) -> String {
    site.machine(0).ok(&format!("cat /hf/hub/models--acme--{name}/refs/main"))
}

fn a_branch_always_loads(site: &Site) {
    let job = site.login("bob", 0).job(Pins::Hub0);
    let mut files = files_of("moving");
    job.ok("hfcache pull acme/moving");
    let old = main_of(site, "moving");
    files[0].1 = Pattern::new(4, 91);
    site.hub.commit("acme/moving", &files);
    let info = "curl -sf http://127.0.0.1:8610/api/models/acme/moving";
    eventually("the new commit is seen", || job.json(info)["sha"] != old.as_str());
    let offline = job.after("export HF_HUB_OFFLINE=1").json("python $TESTS/fetch.py acme/moving");
    assert_eq!(offline["files"].as_object().map(|files| files.len()), Some(files.len()), "{offline}");
    job.ok("python $TESTS/fetch.py acme/moving");
    site.settle();
    assert_ne!(main_of(site, "moving"), old);
    job.after("export HF_HUB_OFFLINE=1").fetches("acme/moving", &files);
    assert_eq!(sent(site, "moving"), SIZE, "unchanged files are linked");
}

fn a_pin_holds_a_branch_and_a_dry_run_changes_nothing(site: &Site) {
    let root = site.login("root", 1);
    let job = site.login("bob", 0).job(Pins::Hub2);
    job.sees("hfcache pull acme/dry --dry-run; test ! -e /hf/hub/models--acme--dry", "1.0 MiB");
    job.ok("hfcache pull acme/dry acme/held");
    job.refused("hfcache pin acme/held --hold", "only root and curators");
    root.ok("hfcache pin acme/held --hold");
    let listing =
        "find /hf/hub/models--acme--dry -printf '%p %s\\n'; cat /hf/hub/models--acme--dry/refs/main";
    let before = root.ok(listing);
    for repo in ["acme/dry", "acme/held"] {
        site.hub.commit(repo, &[("model.bin", WEIGHTS)]);
    }
    eventually("the dry run finds the new weights", || {
        job.ok("hfcache pull acme/dry --dry-run").contains("1.0 MiB")
    });
    assert_eq!(root.ok(listing), before);
    job.ok("hfcache pull acme/held");
    job.fetches("acme/held", &files_of("held"));
    root.ok("hfcache unpin acme/held");
    let old = main_of(site, "held");
    job.ok("hfcache pull acme/held");
    assert_ne!(main_of(site, "held"), old);
    job.fetches("acme/held --file model.bin", &[("model.bin", WEIGHTS)]);
}

fn the_same_content_is_stored_once_and_stays_private(site: &Site) {
    let alice = site.login("alice", 1).job(Pins::Hub2);
    let bob = site.login("bob", 0).job(Pins::Hub2);
    let chunks = || {
        site.settle();
        site.login("root", 0).json("hfcache status --wait 5m --json")["totals"]["chunks"].as_u64()
    };
    alice.ok("hfcache pull acme/g2");
    let before = chunks();
    bob.fetches("acme/twin", &files_of("g2"));
    assert!(chunks() <= before && before > Some(0), "no new data is stored");
    assert_eq!(sent(site, "twin"), 0);

    site.hub.get("/_gate?repo=acme/gated&tokens=hf_alice");
    let gated = alice.after("export HF_TOKEN=hf_alice").fetches("acme/gated", &files_of("gated"));
    bob.refused(&format!("cat {gated}/model.bin"), "Permission denied");
    bob.refused("python $TESTS/fetch.py acme/gated", "GatedRepoError");
    // Knowing a hash is not having the content.
    let hash = files_of("gated")[2].1.sha256();
    assert_eq!(bob.ok(&format!("find /hf -name {hash} -readable 2>/dev/null || true")), "");
    bob.ok(&format!(
        "R=fake/models--bob--fake; mkdir -p $R/blobs $R/snapshots/{commit}; head -c 1M /dev/zero >$R/blobs/{hash}; \
         ln -s ../../blobs/{hash} $R/snapshots/{commit}/model.bin",
        commit = "1".repeat(40)
    ));
    bob.refused("trap 'rm -r fake' EXIT; hfcache import fake", "model.bin");
    assert_eq!(bob.ok(&format!("find /hf -name {hash} -readable 2>/dev/null || true")), "");
}

const ROWS: &str =
    "python -c 'import datasets; print(datasets.load_dataset(\"acme/rows\", split=\"train\")[0])'";
/// Keeps a copy where `datasets` keeps what it has prepared, and tries to let everybody read it.
const ROWS_BY_COPY: &str = "umask 0; mkdir -p $HF_DATASETS_CACHE/rows; cd $HF_DATASETS_CACHE/rows
    curl -sSf -o train $HF_ENDPOINT/datasets/acme/rows/resolve/main/train.csv || { echo no acme/rows; exit 1; }
    chmod a+r train; cat train";

/// `prepare` is a script for this environment.
fn prepared_datasets_are_as_private_as_their_source(site: &Site, pins: Pins, prepare: &str) {
    let root = site.login("root", 0);
    let alice = site.login("alice", 1).job(pins);
    root.ok("hfcache pull datasets/acme/rows; hfcache share set /hf/hub/datasets--acme--rows --group lab");
    alice.sees(prepare, "restricted");
    let bob = site.login("bob", 1).job(pins);
    bob.refused(prepare, "acme/rows");
    assert_eq!(bob.ok("grep -rls restricted /hf || true"), "");
    assert_ne!(alice.ok("grep -rls restricted $HF_DATASETS_CACHE"), "");

    let in_lab = |user| site.login(user, 1).using(pins).after("eval \"$(hfcache env --group lab)\"");
    in_lab("carol").refused("true", "share set");
    root.ok("for d in /hf/datasets/gid-62001 /hf/assets/gid-62001; do mkdir $d; hfcache share set $d --group lab; done");
    in_lab("carol").sees(prepare, "restricted");
    assert_ne!(in_lab("alice").ok("grep -rls restricted $HF_DATASETS_CACHE"), "");
    assert_eq!(bob.ok("grep -rls restricted /hf || true"), "");
}

const CHECKS: &[Check<Site>] = &[
    // First, because it walks through the whole cache.
    ("no_mistake_changes_a_model", no_mistake_changes_a_model),
    ("each_generation_loads_from_the_mount", |site| {
        each_generation_loads_from_the_mount(site, OLDEST_AND_NEWEST)
    }),
    ("proxies_and_older_variables_do_not_matter", |site| {
        proxies_and_older_variables_do_not_matter(site, OLDEST_AND_NEWEST)
    }),
    ("names_belong_to_users_groups_and_curators", names_belong_to_users_groups_and_curators),
    ("each_commit_says_where_it_came_from", each_commit_says_where_it_came_from),
    ("a_branch_always_loads", a_branch_always_loads),
    (
        "a_pin_holds_a_branch_and_a_dry_run_changes_nothing",
        a_pin_holds_a_branch_and_a_dry_run_changes_nothing,
    ),
    ("the_same_content_is_stored_once_and_stays_private", the_same_content_is_stored_once_and_stays_private),
    ("prepared_datasets_are_as_private_as_their_source", |site| {
        prepared_datasets_are_as_private_as_their_source(site, Pins::Hub2, ROWS_BY_COPY)
    }),
];

fn start(name: &str) -> Option<Site> {
    let site = Site::new(name, 2, |repos| {
        for name in MODELS {
            Hub::put(repos, &format!("acme/{name}"), &files_of(name));
        }
        Hub::put(repos, "acme/twin", &files_of("g2"));
        Hub::put(repos, "alice/brought", &[("config.json", CONFIG), ("model.bin", WEIGHTS)]);
        let rows = repos.join("datasets/acme/rows");
        std::fs::create_dir_all(&rows).expect("create a dataset");
        std::fs::write(rows.join("train.csv"), "text\nrestricted\n").expect("write rows");
    })?;
    site.start_with("--upstream $HUB", "hub.recheck=1s");
    Some(site)
}

#[test]
fn one_line_loads_any_model() {
    let Some(site) = start("managed") else { return };
    Checks::run_all(&site, CHECKS);
}

#[test]
#[ignore = "daily clients: needs two more Python environments"]
fn version_1_and_datasets_work_with_the_one_line() {
    let Some(site) = start("managed-more") else { return };
    each_generation_loads_from_the_mount(&site, &[(Pins::Hub1, "g1")]);
    proxies_and_older_variables_do_not_matter(&site, &[(Pins::Hub1, "g1")]);
    prepared_datasets_are_as_private_as_their_source(&site, Pins::Data, ROWS);
}

#[test]
#[ignore = "daily clients: builds the crate hf-hub"]
fn the_crate_hf_hub_loads_from_the_mount() {
    let files = [("config.json", CONFIG), ("model.bin", WEIGHTS)];
    let publish = |repos: &Path| {
        ["acme/older", "acme/newer"].into_iter().for_each(|repo| Hub::put(repos, repo, &files))
    };
    // Building it must not count for the time limit of the site.
    let program = hf::hub_user().display();
    let Some(site) = Site::new("managed-rust", 1, publish) else { return };
    site.start("--upstream $HUB");
    let bob = site.login("bob", 0).after("eval \"$(hfcache env)\"");
    for (version, option) in [("older", ""), ("newer", "--offline")] {
        // Both would write before they ask for a missing file.
        bob.ok(&format!("hfcache pull acme/{version}"));
        let got = bob.json(&format!("{program} {version} acme/{version} {option} config.json model.bin"));
        assert_eq!(got["files"]["model.bin"], WEIGHTS.sha256());
    }
    assert_eq!(bob.stored_at_home(), "");
}
