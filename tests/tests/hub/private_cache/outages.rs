//! What is here starts while the Hub is away.

use super::{WEIGHTS, model, python};
use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::Site;

/// The requests of `kernels.get_kernel("acme/fast", version=1)`.
const KERNEL: &str = r#"api = HfApi()
assert api.get_organization_overview("acme").trustedKernelPublisher
[commit] = [ref.target_commit for ref in api.list_repo_refs("acme/fast", repo_type="kernel").branches if ref.name == "v1"]
print(open(snapshot_download("acme/fast", repo_type="kernel", revision=commit) + "/fast.py").read())"#;
/// Those of vLLM.
const SERVER: &str = r#"repo = "acme/model"
try: snapshot_download(repo, ignore_patterns="*.safetensors")
except OSError as error: print("goes on after", error)
print("loads", snapshot_download(repo, allow_patterns="*.safetensors"))"#;

#[test]
fn servers_and_kernels_start_on_a_node_that_has_never_asked_for_them() {
    let Some(site) = Site::new("starts", 2, |repos| {
        Hub::put(repos, "acme/model", &model(1, 100_000));
        let others = ["LICENSE", ".gitattributes", "results.json"];
        Hub::put(repos, "acme/model", &others.map(|path| (path, Pattern::new(path.len() as u64, 9))));
        std::fs::create_dir_all(repos.join("kernels/acme/fast")).expect("create a kernel");
        std::fs::write(repos.join("kernels/acme/fast/fast.py"), "ANSWER = 42").expect("write a kernel");
    }) else {
        return;
    };
    site.hub.get("/_ref?repo=kernels/acme/fast&ref=refs/heads/v1&from=kernels/acme/fast");
    site.start("--upstream $HUB");
    let alice = site.login("alice", 0).job(Pins::Hub2);
    alice.fetches(&format!("acme/model --file config.json --file {WEIGHTS}"), &model(1, 100_000));
    alice.sees(&python(KERNEL), "42");
    site.settle();
    site.hub.get("/_down?kind=drop");

    let bob = site.login("bob", 1).job(Pins::Hub2);
    bob.sees(&python(KERNEL), "42");
    bob.ok("test -s $HF_HUB_CACHE/kernels--acme--fast/refs/v1");
    bob.ok(&python("snapshot_download(\"acme/model\", ignore_patterns=\"results.json\")"));
    let log = bob.ok(&python(SERVER));
    assert!(log.contains("gave up on acme/model after 25 s") && log.contains("loads /hf/hub"), "{log}");
}

/// Whichever revision they load, `sentence-transformers` asks about the default branch for its model card, and
/// transformers 4 looks for an adapter there.
#[test]
fn a_job_that_loads_a_tag_goes_on_without_the_default_branch() {
    let Some(site) = Site::new("tagged", 1, |repos| Hub::put(repos, "acme/model", &model(1, 100_000))) else {
        return;
    };
    site.hub.get("/_ref?repo=acme/model&ref=refs/tags/v1&from=acme/model");
    site.start("--upstream $HUB");
    let alice = site.login("alice", 0).job(Pins::Hub2);
    let load = python("snapshot_download(\"acme/model\", revision=\"v1\")");
    alice.ok(&load);
    site.hub.get("/_down?kind=drop");
    alice.refused(&python("HfApi().model_info(\"acme/model\")"), "gave up on acme/model after 5 s");
    // Another user, because those who have waited in vain are refused at once.
    let bob = site.login("bob", 0).job(Pins::Hub0);
    bob.refused(&python("hf_hub_download(\"acme/model\", \"adapter_config.json\")"), "after 5 s");
    alice.ok(&load);
}

#[test]
fn a_cache_without_lists_serves_patterns_after_its_import() {
    let shards = [
        ("m-1-of-2.safetensors", Pattern::new(2, 100_000)),
        ("m-2-of-2.safetensors", Pattern::new(3, 100_000)),
    ];
    let Some(site) = Site::new("no-lists", 1, |repos| {
        Hub::put(repos, "acme/model", &model(1, 100_000));
        Hub::put(repos, "acme/half", &shards);
    }) else {
        return;
    };
    site.start("");
    let outside = site.login("carol", 0).outside(Pins::Hub2);
    outside.fetches(&format!("acme/model --file config.json --file {WEIGHTS}"), &model(1, 100_000));
    outside.fetches("acme/half --file m-1-of-2.safetensors", &shards[..1]);
    site.login("root", 0).ok("hfcache import /var/home/carol/.cache/huggingface/hub --public");
    for pins in [Pins::Hub0, Pins::Hub2] {
        let bob = site.login("bob", 0).job(pins);
        bob.sees(&python(SERVER), "loads /hf/hub");
        bob.refused(&python("snapshot_download(\"acme/half\")"), "does not know which files");
    }
}

/// `transformers` lists the snapshots before it looks for a file.
#[test]
fn an_offline_job_finds_the_configuration_that_another_has_loaded() {
    let Some(site) = Site::new("listed", 1, |repos| Hub::put(repos, "acme/model", &model(1, 100_000))) else {
        return;
    };
    site.start("--upstream $HUB");
    site.login("bob", 0).job(Pins::Hub2).fetches("acme/model --file config.json", &model(1, 100_000)[..1]);
    let offline = site.login("alice", 0).job(Pins::Hub0).after("export HF_HUB_OFFLINE=1");
    offline.ok(&python("assert try_to_load_from_cache(\"acme/model\", \"config.json\")"));
}

#[test]
fn an_import_gets_the_card_and_the_licence_that_loaders_ask_for() {
    let Some(site) = Site::new("papers", 1, |repos| {
        Hub::put(repos, "acme/model", &model(1, 100_000));
        Hub::put(repos, "acme/model", &[("LICENSE", Pattern::new(5, 9))]);
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    let outside = site.login("carol", 0).outside(Pins::Hub0);
    outside.fetches(&format!("acme/model --file config.json --file {WEIGHTS}"), &model(1, 100_000));
    site.login("root", 0).ok("hfcache import /var/home/carol/.cache/huggingface/hub");
    site.settle();
    let offline = site.login("bob", 0).job(Pins::Hub2).after("export HF_HUB_OFFLINE=1");
    offline.sees("python $TESTS/fetch.py acme/model", "LICENSE");
}
