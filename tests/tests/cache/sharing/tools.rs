//! Rows of the table of tools in docs/tools.md. Each tool runs with the one line, and starts with an empty
//! cache.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use serde_json::Value;
use std::process::Command;

const ONE_LINE: &str = "eval \"$(hfcache env)\"";
const OFFLINE: &str = "export HF_HUB_OFFLINE=1";

fn run(command: &mut Command) {
    hf::successful_output(&command.output().expect("start a program"));
}

fn libraries_choose_as_on_the_hub(pins: Pins, transformers: u8) {
    let Some(site) = Site::new("formats", 2, |repos| {
        let home = repos.with_file_name("home");
        run(hf::script(pins, "tools/formats_user.py").arg("publish").arg(repos).env("HF_HOME", home));
    }) else {
        return;
    };
    for owner in ["empty", "partly"] {
        site.hub.get(&format!("/_ref?repo={owner}/pickled&ref=refs/pr/1&from={owner}/converted"));
        let data = format!("datasets/{owner}");
        site.hub.get(&format!("/_ref?repo={data}/rows&ref=refs/convert/parquet&from={data}/converted"));
    }
    let get =
        |user: &Login<'_>, args: &str| user.json(&format!("python $TESTS/tools/formats_user.py {args}"));
    let wanted = get(&site.login("root", 0).outside(pins), "load empty");
    assert_eq!(wanted["datasets"][1], "rows/train-1.parquet");
    assert_eq!(wanted["converted branch"][0], "converted/default/train/0000.parquet");
    site.start("--upstream $HUB");
    let [alice, bob, carol] = ["alice", "bob", "carol"].map(|user| site.login(user, 1).job(pins));
    assert_eq!(get(&alice, "load empty"), wanted, "missing");
    assert_eq!(get(&bob, "load empty"), wanted, "cached");
    assert_eq!(get(&alice, "force empty"), wanted, "forced");
    bob.ok("hfcache pull partly/bert partly/pickled --include '*.bin' --include '*.json'
         hfcache pull partly/diffusion --include '*fp16*' --include '*.json'
         hfcache pull datasets/partly/rows --include train-1.parquet");
    assert_eq!(get(&alice, "load partly"), wanted, "after others have fetched other formats");

    site.hub.get("/_down?kind=drop");
    for (user, rows) in [(&bob, wanted["datasets"].clone()), (&carol, "not found".into())] {
        let offline = get(&user.after(OFFLINE), "load empty");
        assert_eq!(offline["transformers"], wanted["transformers"]);
        assert_eq!(offline["diffusers"], wanted["diffusers"]);
        assert_eq!(offline["datasets"], rows);
    }
    for user in [&alice, &bob, &carol] {
        assert_eq!(user.stored_at_home() + &user.ok("find $HF_ASSETS_CACHE -type f"), "");
    }
    bob.sees("find $HF_DATASETS_CACHE", ".arrow");
    hf::check_tool(&format!("| `transformers` {transformers} | loads | loads | loads | loads | none |"));
    hf::check_tool("| `diffusers` | loads | loads | loads | loads | none |");
    hf::check_tool("| `datasets` | loads | loads | if you have loaded it before | loads | prepared data |");
}

#[test]
#[ignore = "daily clients: imports torch eight times"]
fn transformers_4_diffusers_and_datasets() {
    libraries_choose_as_on_the_hub(Pins::Libraries0, 4);
}

#[test]
#[ignore = "daily clients: imports torch eight times"]
fn transformers_5_diffusers_and_datasets() {
    libraries_choose_as_on_the_hub(Pins::Libraries2, 5);
}

/// With tokio, the crate downloads the large one in two pieces.
const FILES: [(&str, Pattern); 2] =
    [("config.json", Pattern::new(1, 70)), ("onnx/model.onnx", Pattern::new(2, 10_100_000))];
const OLD_CRATES: [&str; 4] = ["0.4", "0.4-tokio", "0.5", "0.5-tokio"];
const NEW_CRATES: [&str; 2] = ["1.0", "1.0-snapshot"];
const LINK: &str = "mkdir -p ~/.cache/huggingface && ln -sT $HF_HUB_CACHE ~/.cache/huggingface/hub";

#[track_caller]
fn crate_gets(user: &Login<'_>, client: &str, args: &str) {
    let names = FILES.map(|(name, _)| name).join(" ");
    let got = user.json(&format!("{} get {client} {args} {names}", hf::hub_user().display()));
    let wanted: Value = FILES.iter().map(|(name, content)| (*name, content.sha256())).collect();
    assert_eq!(got["files"], wanted, "{client} {args}");
}

/// Checks the cells of a row, with repositories of `owner`. Returns what its users have stored.
fn crate_loads(site: &Site, clients: &[&str], owner: &str) -> String {
    let [alice, bob, carol] = ["alice", "bob", "carol"].map(|user| site.login(user, 1).after(ONE_LINE));
    for client in clients {
        let repo = format!("{owner}/v{client}");
        site.hub.get(&format!("/_ref?repo={repo}&ref=refs/pr/1&from={repo}"));
        crate_gets(&alice, client, &repo);
        crate_gets(&bob, client, &repo);
        crate_gets(&bob, client, &format!("{repo} --force"));
        crate_gets(&bob, client, &format!("{repo}@refs/pr/1"));
        crate_gets(&bob, client, &format!("{repo}@$(cat /hf/hub/models--{owner}--v{client}/refs/main)"));
        assert_ne!(site.hub.count(&format!("BYTES {repo}/onnx/model.onnx")), 0, "{repo} was missing");
        site.hub.get("/_down?kind=drop");
        crate_gets(&carol.after(OFFLINE), client, &repo);
        site.hub.get("/_down");
        // Else the next repository would share its files.
        site.login("root", 0).ok(&format!("hfcache rm {repo} --yes"));
    }
    [alice, bob, carol].map(|user| user.stored_at_home() + &user.ok("find $HF_ASSETS_CACHE -type f")).concat()
}

#[test]
#[ignore = "daily clients: builds 300 crates"]
fn the_crate_with_its_defaults() {
    hf::hub_user();
    let Some(site) = Site::new("crate", 2, |repos| {
        for client in OLD_CRATES.iter().chain(&NEW_CRATES) {
            Hub::put(repos, &format!("plain/v{client}"), &FILES);
            Hub::put(repos, &format!("linked/v{client}"), &FILES);
        }
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    assert_eq!(crate_loads(&site, &NEW_CRATES, "plain"), "");
    hf::check_tool("| crate `hf-hub` 1.0 | loads | loads | loads | loads | none |");
    assert!(crate_loads(&site, &OLD_CRATES, "plain").contains(&FILES[1].1.sha256()));
    hf::check_tool(
        "| crate `hf-hub` 0.4 and 0.5, `from_env` | loads | loads | loads | loads | in your home |",
    );

    for user in ["alice", "bob", "carol"] {
        site.login(user, 1).after(ONE_LINE).ok(&format!("rm -r .cache; {LINK}"));
    }
    assert_eq!(crate_loads(&site, &OLD_CRATES, "linked"), "");
    hf::check_tool("| the same with the link below | loads | loads | loads | loads | none |");
    hf::check_tool(LINK);

    let bob = site.login("bob", 1).after(ONE_LINE);
    bob.ok("hfcache pull linked/v1.0");
    for client in OLD_CRATES {
        crate_gets(&bob, client, "linked/v1.0 --new");
    }
    // What a download leaves when it is killed: the file, and eight bytes for its progress.
    let blob = format!("$HF_HUB_CACHE/models--linked--v1.0/blobs/{}", FILES[1].1.sha256());
    bob.ok(&format!("truncate -r {blob} -s +8 {blob}.sync.part"));
    crate_gets(&bob, "0.4-tokio", "linked/v1.0 --force");
    bob.ok(&format!("test ! -e {blob}.sync.part"));
}

#[test]
#[ignore = "daily clients: installs 500 MB with npm"]
fn transformers_js_works_with_its_defaults() {
    let modules = hf::node_modules("js");
    let Some(site) = Site::new("js", 2, |repos| {
        run(Command::new("node")
            .arg(hf::sources().join("js/user.mjs"))
            .arg("publish")
            .arg(repos.join("acme/js")));
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    let loads = |user: &Login<'_>| {
        // The library keeps models in its own directory, so each user needs a copy of that.
        user.ok(&format!(
            "ln -s {} .; mkdir -p app/node_modules/@huggingface; cp $TESTS/js/user.mjs app
             cp -r node_modules/@huggingface/transformers app/node_modules/@huggingface",
            modules.display()
        ));
        assert_eq!(user.ok("node app/user.mjs load acme/js"), "[[3,5]]");
        user.sees("find app/node_modules -name model.onnx", "acme/js");
    };
    let [alice, bob, carol] = ["alice", "bob", "carol"].map(|user| site.login(user, 1).after(ONE_LINE));
    loads(&alice);
    loads(&bob);
    site.hub.get("/_down?kind=drop");
    loads(&carol.after(OFFLINE));
    assert_eq!(site.hub.count("START acme/js/onnx/model.onnx"), 1);
    hf::check_tool("| `transformers.js` 4.4 | loads | loads | loads | | in `node_modules` |");
}

#[test]
#[ignore = "daily clients: needs npm"]
fn the_javascript_client_works_with_its_defaults() {
    let modules = hf::node_modules("js/light");
    let [weights, other] = [7, 8].map(|seed| Pattern::new(seed, 3 << 20));
    let publish = |repos: &_| {
        Hub::put(repos, "acme/js", &[("model.bin", weights)]);
        Hub::put(repos, "acme/whole", &[("config.json", Pattern::new(9, 50)), ("sub/model.bin", other)]);
    };
    let Some(site) = Site::new("hub-js", 2, publish) else {
        return;
    };
    site.start("--upstream $HUB");
    let [alice, bob] = ["alice", "bob"].map(|user| site.login(user, 1).after(ONE_LINE));
    for user in [&alice, &bob] {
        user.ok(&format!("ln -s {} .; cp $TESTS/js/light/user.mjs .", modules.display()));
        assert_eq!(user.ok("node user.mjs download acme/js model.bin"), weights.sha256());
    }
    assert_eq!(site.hub.count("BYTES acme/js/model.bin"), 3 << 20);
    assert_eq!(bob.ok("node user.mjs snapshot acme/whole sub/model.bin"), other.sha256());
    let uploaded = alice.ok("node user.mjs upload alice/js");
    assert_eq!(bob.ok("node user.mjs download alice/js model.safetensors"), uploaded);
    site.hub.get("/_down?kind=drop");
    assert_eq!(bob.ok("node user.mjs download acme/js model.bin"), weights.sha256());
    hf::check_tool(
        "| `@huggingface/hub`, with `hubUrl: process.env.HF_ENDPOINT` | loads | loads | loads | | none |",
    );
}

/// Downloads like a tool that passes a `cache_dir` of its own, and prints the hashes of the files.
fn load_into(cache_dir: &str, repo: &str) -> String {
    format!("cache={cache_dir}; HF_HUB_CACHE=$cache python $TESTS/fetch.py {repo}")
}

#[test]
fn tools_with_directories_of_their_own_make_no_copy() {
    let files = [FILES[0], ("onnx/model.onnx", Pattern::new(2, 70_000))];
    let Some(site) = Site::new("own-directories", 1, |repos| {
        ["acme/embedder", "datasets/acme/arm"].iter().for_each(|repo| Hub::put(repos, repo, &files));
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    let wanted: Value = files.iter().map(|(name, content)| (*name, content.sha256())).collect();
    let [alice, bob] = ["alice", "bob"].map(|user| site.login(user, 0).job(Pins::Hub2));
    assert_eq!(alice.json(&load_into("$FASTEMBED_CACHE_PATH", "acme/embedder"))["files"], wanted);
    assert_eq!(
        bob.after(OFFLINE).json(&load_into("$FASTEMBED_CACHE_PATH", "acme/embedder"))["files"],
        wanted
    );

    let manual = std::fs::read_to_string(hf::sources().join("../../docs/tools.md")).expect("read the manual");
    alice.ok(manual.lines().find(|line| line.contains("lerobot/hub")).expect("the step for LeRobot"));
    let robot = load_into("~/.cache/huggingface/lerobot/hub", "acme/arm --type dataset");
    assert_eq!(alice.json(&robot)["files"], wanted);
    assert_eq!(alice.stored_at_home() + &bob.stored_at_home(), "");

    // They follow a lock file and a failure, like the cache of the Hub's library.
    let caches = "printf '%s\\n' $HF_HUB_CACHE $FASTEMBED_CACHE_PATH $FASTEMBED_CACHE_DIR $LLAMA_INDEX_CACHE_DIR | uniq";
    let usual = alice.ok(caches);
    alice.ok("echo acme/embedder@main $(cat /hf/hub/models--acme--embedder/refs/main) >models.lock");
    let locked = alice.after("eval \"$(hfcache env --lock models.lock)\"").ok(caches);
    assert!(locked.starts_with(&format!("{usual}.")) && !locked.contains('\n'), "{locked}");
    let failed = alice.after("eval \"$(hfcache env --mount /nowhere)\" || true");
    assert_eq!(failed.ok(caches), "/dev/null/hfcache-is-not-running/hub");
    assert_eq!(failed.after(ONE_LINE).ok(caches), usual);
    alice.after("eval \"$(hfcache env --jit)\"").sees("echo $CUDA_CACHE_PATH", "/hf/jit/");
}
