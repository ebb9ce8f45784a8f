//! A job does not wait for what it can do without, or for what cannot come.

use super::{WEIGHTS, model, python};
use hfcache_tests::eventually;
use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::Site;

/// As vLLM does.
const CHOOSES_BY_LIST: &str = r#"repo = "acme/model"
name = "consolidated.safetensors" if "consolidated.safetensors" in list_repo_files(repo) else "model.safetensors"
print("loads", name, snapshot_download(repo, allow_patterns=name))"#;
const SECOND_COPY: &str = "consolidated.safetensors";

#[test]
fn a_server_finds_all_formats_and_fails_on_one_that_cannot_come() {
    let Some(site) = Site::new("second-copy", 1, |repos| {
        Hub::put(repos, "acme/model", &model(1, 100_000));
        Hub::put(repos, "acme/model", &[(SECOND_COPY, Pattern::new(2, 100_000))]);
    }) else {
        return;
    };
    site.start("");
    let outside = site.login("carol", 0).outside(Pins::Hub2);
    outside.ok(&python("snapshot_download(\"acme/model\", ignore_patterns=\"consolidated*\")"));
    site.login("root", 0).ok("hfcache import /var/home/carol/.cache/huggingface/hub --public");
    for pins in [Pins::Hub0, Pins::Hub2] {
        let alice = site.login("alice", 0).job(pins);
        alice.refused(&python(CHOOSES_BY_LIST), SECOND_COPY);
        alice.refused(&python("snapshot_download(\"acme/model\")"), SECOND_COPY);
    }
    let bob = site.login("bob", 0).job(Pins::Hub2);
    bob.refused(&python("snapshot_download(\"acme/model\", cache_dir=\"own\")"), SECOND_COPY);
    bob.ok(&format!("grep -q {SECOND_COPY} own/models--acme--model/trees/*.json"));
}

#[test]
fn a_query_gets_its_part_of_a_table_without_the_rest() {
    const SIZE: u64 = 32 << 20;
    let table = [("train.parquet", Pattern::new(3, SIZE))];
    let Some(site) = Site::new("query", 1, |repos| Hub::put(repos, "datasets/acme/table", &table)) else {
        return;
    };
    site.start("--upstream $HUB");
    // At this pace, the whole file takes longer than the test waits for anything.
    site.hub.get("/_pace?bytes=20000");
    let alice = site.login("alice", 0).job(Pins::Hub2);
    let url = "$HF_ENDPOINT/datasets/acme/table/resolve/main/train.parquet";
    alice.sees(&format!("curl -sSfI {url}"), &SIZE.to_string());
    let range = format!("-r {}-{}", SIZE - 16_000, SIZE - 1);
    let from_hub = url.replace("$HF_ENDPOINT", "$HUB");
    alice.ok(&format!("curl -sSf {range} -o got {url}; curl -sSfL {range} {from_hub} | cmp - got"));
    assert!(site.hub.count("BYTES datasets/acme/table/train.parquet") < SIZE);
}

#[test]
fn a_path_finds_the_token_where_a_client_would() {
    let places = [
        ("project", "HF_HOME=/var/home/lab/alice"),
        ("relative", "HF_HOME=../lab/alice"),
        ("profile", "HF_HOME=profiles HF_PROFILE=work HF_TOKEN=hf_other"),
    ];
    let Some(site) = Site::new("token-places", 2, |repos| {
        for (seed, (name, _)) in (1..).zip(places) {
            Hub::put(repos, &format!("acme/{name}"), &model(seed, 1_100_000));
        }
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    let root = site.login("root", 0);
    root.ok("hfcache managed set --unused-for 10s");
    for (name, _) in places {
        site.hub.get(&format!("/_gate?repo=acme/{name}&tokens=hf_alice"));
        site.login("alice", 0).ok(&format!("HF_TOKEN=hf_alice hfcache pull acme/{name}"));
    }
    eventually("all is evicted", || {
        root.ok("hfcache evict --unused-for 1s --yes >/dev/null 2>&1 || true; hfcache ls --quiet").is_empty()
    });

    // This node has never seen her token.
    let alice = site.login("alice", 1);
    site.login("root", 1).ok("install -d -m 770 -g lab /var/home/lab");
    alice.ok("mkdir /var/home/lab/alice profiles; echo hf_alice >/var/home/lab/alice/token
         printf '[oauth-work]\\nhf_token = hf_alice\\n' >profiles/stored_tokens");
    for (seed, (name, variables)) in (1..).zip(places) {
        let read = format!("{variables} sha256sum /hf/hub/.by-name/acme/{name}/{WEIGHTS}");
        alice.sees(&read, &model(seed, 1_100_000)[1].1.sha256());
    }
}
