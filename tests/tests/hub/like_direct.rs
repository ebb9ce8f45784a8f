//! A gateway is never worse than a direct download. The cases that need no real client are scripts of the model.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::Site;
use hfcache_tests::{Check, Checks, eventually};
use std::path::Path;

const ENDPOINT: &str = "http://127.0.0.1:8610";
/// As on a minimal installation.
const NO_AUTHORITIES: &str = "export SSL_CERT_FILE=/dev/null SSL_CERT_DIR=/nonexistent";
const ROWS: Pattern = Pattern::new(7, 6 << 20);

fn model(seed: u64) -> [(&'static str, Pattern); 2] {
    [("config.json", Pattern::new(seed, 70)), ("model.safetensors", Pattern::new(seed, 200_000))]
}

fn python(code: &str) -> String {
    format!("python -c 'from huggingface_hub import *; {code}'")
}

fn one_file_of_many_costs_a_few_calls(site: &Site) {
    let bob = site.login("bob", 1).job(Pins::Hub2);
    let calls =
        || ["revision", "tree", "paths-info"].map(|route| site.hub.count(&format!("API {route} acme/many")));
    site.hub.get("/_page?entries=2");
    for name in ["11", "3"] {
        assert_eq!(
            bob.ok(&format!(
                "wc -c <$({})",
                python(&format!("print(hf_hub_download(\"acme/many\", \"{name}\"))"))
            )),
            "9"
        );
    }
    assert!(calls().iter().sum::<u64>() <= 6, "{:?}", calls());
    bob.refused(&python("hf_hub_download(\"acme/many\", \"none\")"), "EntryNotFound");
    // Whoever wants all files still gets them.
    assert_eq!(bob.ok(&format!("ls $({}) | wc -l", python("print(snapshot_download(\"acme/many\"))"))), "14");
    site.hub.get("/_page?entries=1000");
}

const WITH_DATASETS: &str =
    r#"python -c 'import datasets; print(datasets.load_dataset("acme/corpus", "en")["train"][0])'"#;
/// Finds and reads the files as `datasets` does.
const WITH_THE_CLIENT: &str = r#"python -c '
from huggingface_hub import HfFileSystem, dataset_info, hf_hub_download
commit = dataset_info("acme/corpus").sha
for path in HfFileSystem().glob(f"datasets/acme/corpus@{commit}/en/*.csv"):
    print(open(hf_hub_download("acme/corpus", path.split("/", 3)[3], repo_type="dataset", revision=commit)).read())'"#;

fn a_part_of_a_large_dataset_loads_without_the_hub(site: &Site, pins: Pins, load: &str) {
    let root = site.login("root", 0);
    let repo = "/hf/hub/datasets--acme--corpus";
    // With so many pages, the gateway stores no list.
    site.hub.get("/_page?entries=2");
    site.login("alice", 1).job(pins).sees(load, "hello");
    root.ok(&format!("test ! -e {repo}/trees"));
    site.hub.get("/_page?entries=1000");

    site.hub.get("/_down?kind=drop");
    // No answer is left in memory.
    root.ok("systemctl restart hfcache; ls /hf/hub");
    site.wait_ready(true);
    site.login("bob", 0).job(pins).sees(load, "hello");
    site.hub.get("/_down");
    eventually("the Hub is asked again", || root.run("hfcache pull acme/last --dry-run").status.success());
}

fn small_files_arrive_ahead_of_a_job_that_takes_all(site: &Site) {
    let bob = site.login("bob", 0).job(Pins::Hub2);
    let fetch = |range: &str| {
        bob.ok(&python(&format!("[hf_hub_download(\"acme/run\", f\"{{n:03}}\") for n in range({range})]")))
    };
    let requests = |number: u64| site.hub.count(&format!("RESOLVE acme/run/{number:03}"));
    fetch("100, 180, 2");
    assert_eq!([101, 179, 180].map(requests), [0; 3], "it takes every other file");
    fetch("32");
    eventually("the next files arrive", || requests(63) == 1);
    fetch("32, 50");
    assert_eq!([31, 32, 49, 64].map(requests), [1, 1, 1, 0]);
}

fn ranges_are_right_after_a_damaged_download(site: &Site) {
    let url = format!("{ENDPOINT}/acme/rows/resolve/main/train.bin");
    let [alice, bob] = ["alice", "bob"].map(|user| site.login(user, 1));
    site.hub.get("/_trouble?file=acme/rows/train.bin&kind=corrupt&times=1");
    // The damage comes after the stall, so she has begun by then.
    site.hub.get("/_stall?on=1&after=100000");
    let first = alice.start(&format!("curl -Nsf -o rows {url}"));
    eventually("she has some bytes", || alice.run("test -s rows").status.success());
    site.hub.get("/_stall?on=0");
    assert!(!hf::end(first).status.success());
    bob.ok("hfcache pull acme/rows");
    assert_eq!(
        bob.run(&format!("curl -sf -r 5000000-5000018 {url}")).stdout,
        ROWS.bytes()[5_000_000..][..19]
    );
    // She cannot complete what she has.
    alice.ok(&format!("! curl -sf -C - -o rows {url}; curl -sf -o rows {url}"));
    alice.sees("sha256sum rows", &ROWS.sha256());
}

fn what_others_have_read_changes_no_load(site: &Site) {
    let [alice, bob] = ["alice", "bob"].map(|user| site.login(user, 1).job(Pins::Hub0));
    let cached = python("snapshot_download(\"acme/part\", local_files_only=True)");
    alice.ok(&python("hf_hub_download(\"acme/part\", \"config.json\")"));
    alice.ok(&cached);
    bob.refused(&cached, "LocalEntryNotFoundError");
    bob.fetches("acme/part", &model(1));
    site.login("carol", 1).job(Pins::Hub0).ok(&cached);
}

fn what_only_one_user_sees_is_private(site: &Site) {
    site.hub.get("/_hide?repo=acme/unmarked&tokens=hf_alice&unmarked=1");
    site.login("alice", 1)
        .job(Pins::Hub2)
        .after("export HF_TOKEN=hf_alice")
        .fetches("acme/unmarked", &model(5));
    site.login("bob", 1).refused("ls /hf/hub/models--acme--unmarked", "Permission denied");
}

fn a_list_goes_on_after_a_wrong_name(site: &Site) {
    let bob = site.login("bob", 1);
    let pulled = bob.run("hfcache pull acme/typo acme/second");
    assert_eq!(pulled.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&pulled.stderr).contains("acme/typo"), "{pulled:?}");
    bob.sees("hfcache ls acme/second", "complete");
}

/// The start of a GGUF file with only this chat template.
fn gguf(template: &str) -> Vec<u8> {
    let text = |text: &str| [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat();
    let counts = [&3_u32.to_le_bytes()[..], &0_u64.to_le_bytes(), &1_u64.to_le_bytes()].concat();
    [b"GGUF".to_vec(), counts, text("tokenizer.chat_template"), 8_u32.to_le_bytes().into(), text(template)]
        .concat()
}

const CHAT_ML: &str = "{% for message in messages %}{{'<|im_start|>' + message['role'] + '\n' + message['content'] + \
    '<|im_end|>' + '\n'}}{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}";

fn ollama_gets_a_template_or_a_way_out(site: &Site) {
    let bob = site.login("bob", 1);
    let manifest = bob.json(&format!("curl -sf {ENDPOINT}/v2/acme/chat/manifests/latest"));
    let mut layers = manifest["layers"].as_array().expect("a list").iter();
    let template = layers.find(|layer| layer["mediaType"] == "application/vnd.ollama.image.template");
    let digest = template.expect("a template")["digest"].as_str().expect("a hash");
    bob.sees(&format!("curl -sfL {ENDPOINT}/v2/acme/chat/blobs/{digest}"), "<|im_start|>");
    bob.refused(
        &format!("curl -s --fail-with-body {ENDPOINT}/v2/acme/odd/manifests/latest"),
        "ollama create",
    );
    let current = "-A 'ollama/0.32.0 (amd64 linux) Go/go1.26.0'";
    let manifest = bob.ok(&format!("curl -sf {current} {ENDPOINT}/v2/acme/odd/manifests/latest"));
    assert!(manifest.contains("image.model") && !manifest.contains("image.template"), "{manifest}");
}

fn a_gateway_says_what_it_cannot_reach(site: &Site) {
    let [gateway, other] = [0, 1].map(|node| site.login("root", node));
    let failing = || gateway.ok(&format!("curl -s {ENDPOINT}/metrics | grep ^hfcache_upstream_failing"));
    gateway.sees("hfcache doctor || true", "large files arrive from");
    site.hub.get("/_down?kind=page");
    other.ok(&format!("! curl -sf {ENDPOINT}/api/models/acme/never"));
    eventually("status names the fault", || other.ok("hfcache status --wait 5m").contains("web page"));
    gateway.refused("hfcache doctor", "hub.proxy");
    assert!(failing().ends_with(" 1"), "{}", failing());
    site.hub.get("/_down");
    eventually("the Hub is asked again", || other.run("hfcache pull acme/later").status.success());
    eventually("the fault is forgotten", || !other.ok("hfcache status --wait 5m").contains("web page"));
    assert!(failing().ends_with(" 0"), "{}", failing());
}

fn plain_http_needs_no_authorities(site: &Site) {
    let root = site.login("root", 0).after(NO_AUTHORITIES);
    root.ok("hfcache pull acme/later; HF_ENDPOINT=$HUB hfcache bundle create acme/later --download -o plain");
}

/// Made with the defaults of `openssl req -x509`, so it is its own authority.
fn a_self_signed_mirror_is_trusted_or_refused_at_once(site: &Site) {
    let dir = site.dir("tls").display().to_string();
    let root = site.login("root", 0);
    root.ok(&format!(
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=mirror -addext subjectAltName=IP:127.0.0.1 \
         -keyout {dir}/key -out {dir}/certificate 2>/dev/null"
    ));
    site.hub.get(&format!("/_tls?dir={dir}&port=9443"));
    root.after(NO_AUTHORITIES).refused(
        "HF_ENDPOINT=https://127.0.0.1:9443 hfcache bundle create acme/mirrored --download --dry-run",
        "it is self-signed",
    );
    let restart = |setting: &str| {
        root.ok(&format!("hfcache config set {setting}; systemctl restart hfcache; ls /hf/hub"));
        site.wait_ready(true);
    };
    let bob = site.login("bob", 1).job(Pins::Hub2);
    restart("hub.upstream=https://127.0.0.1:9443");
    let refusal = bob.ok("! python $TESTS/fetch.py acme/mirrored 2>&1");
    assert!(refusal.contains("on the gateway node1") && refusal.contains("hub.ca"), "{refusal}");
    root.refused("hfcache doctor", "certificate");
    restart(&format!("hub.ca={dir}/certificate"));
    eventually("the refusal is forgotten", || {
        bob.run("hfcache pull acme/mirrored --dry-run").status.success()
    });
    bob.fetches("acme/mirrored", &model(4));
}

const CHECKS: &[Check<Site>] = &[
    ("what_others_have_read_changes_no_load", what_others_have_read_changes_no_load),
    ("one_file_of_many_costs_a_few_calls", one_file_of_many_costs_a_few_calls),
    ("ranges_are_right_after_a_damaged_download", ranges_are_right_after_a_damaged_download),
    ("what_only_one_user_sees_is_private", what_only_one_user_sees_is_private),
    ("a_list_goes_on_after_a_wrong_name", a_list_goes_on_after_a_wrong_name),
    ("a_gateway_says_what_it_cannot_reach", a_gateway_says_what_it_cannot_reach),
    ("a_part_of_a_large_dataset_loads_without_the_hub", |site| {
        a_part_of_a_large_dataset_loads_without_the_hub(site, Pins::Hub2, WITH_THE_CLIENT)
    }),
    ("ollama_gets_a_template_or_a_way_out", ollama_gets_a_template_or_a_way_out),
    ("plain_http_needs_no_authorities", plain_http_needs_no_authorities),
    (
        "a_self_signed_mirror_is_trusted_or_refused_at_once",
        a_self_signed_mirror_is_trusted_or_refused_at_once,
    ),
];

fn put_gguf(repos: &Path, repo: &str, bytes: &[u8]) {
    std::fs::create_dir_all(repos.join(repo)).expect("create the repository");
    std::fs::write(repos.join(repo).join("model-Q4_K_M.gguf"), bytes).expect("write the model");
}

fn start(name: &str) -> Option<Site> {
    let site = Site::new(name, 2, |repos| {
        for (seed, name) in (1..).zip(["part", "second", "later", "mirrored", "unmarked", "last"]) {
            Hub::put(repos, &format!("acme/{name}"), &model(seed));
        }
        for number in 1..=14 {
            Hub::put(repos, "acme/many", &[(&number.to_string(), Pattern::new(100 + number, 9))]);
        }
        for number in 0..12 {
            Hub::put(
                repos,
                "datasets/acme/corpus",
                &[(&format!("en/{number}.txt"), Pattern::new(number, 9))],
            );
        }
        let card = "---\nconfigs:\n- config_name: en\n  data_files: en/*.csv\n---\n";
        for (path, text) in [("README.md", card), ("en/train.csv", "word\nhello\n")] {
            std::fs::write(repos.join("datasets/acme/corpus").join(path), text).expect("write the dataset");
        }
        Hub::put(repos, "acme/rows", &[("train.bin", ROWS)]);
        for (repo, template) in [("acme/chat", CHAT_ML), ("acme/odd", "{{ messages | join('~') }}")] {
            put_gguf(repos, repo, &[gguf(template), vec![0; 100_000]].concat());
        }
    })?;
    site.start("--upstream $HUB");
    Some(site)
}

#[test]
fn users_get_what_the_hub_would_give_them() {
    let Some(site) = start("like-direct") else { return };
    Checks::run_all(&site, CHECKS);
}

#[test]
#[ignore = "daily clients: another Python environment"]
fn datasets_loads_a_part_without_the_hub() {
    let Some(site) = start("large-dataset") else { return };
    a_part_of_a_large_dataset_loads_without_the_hub(&site, Pins::Data, WITH_DATASETS);
}

#[test]
fn small_files_are_read_ahead() {
    let Some(site) = Site::new("runs", 1, |repos| {
        for number in 0..200 {
            Hub::put(repos, "acme/run", &[(&format!("{number:03}"), Pattern::new(200 + number, 9))]);
        }
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    small_files_arrive_ahead_of_a_job_that_takes_all(&site);
}

#[test]
fn bundles_bring_the_tags_that_a_job_lists() {
    let Some(site) = Site::new("tags", 1, |repos| {
        Hub::put(repos, "acme/arm", &model(1));
        Hub::put(repos, "acme/newer", &model(2));
    }) else {
        return;
    };
    site.hub.get("/_ref?repo=acme/arm&ref=refs/tags/v2.1&from=acme/newer");
    site.start("");
    let root = site.login("root", 0);
    let bob = site.login("bob", 0).job(Pins::Hub2);
    let job = python(
        "tag, = list_repo_refs(\"acme/arm\").tags; snapshot_download(\"acme/arm\", revision=tag.name)",
    );
    // The first bundle brings the list, and the second the files of the tag.
    for round in 1..=2 {
        bob.refused(&job, "acme/arm");
        site.settle();
        root.sees("hfcache wanted", "acme/arm");
        root.ok(&format!("hfcache wanted --export list{round}"));
        root.outside(Pins::Hub2)
            .ok(&format!("HF_HUB_CACHE=outside hfcache bundle create --from list{round} -o bundle{round}"));
        root.ok(&format!("hfcache bundle import bundle{round} --unsigned"));
    }
    bob.fetches("acme/arm --revision v2.1", &model(2));

    bob.ok("! hfcache pull acme/typo acme/right");
    site.settle();
    assert_eq!(root.ok("hfcache wanted --quiet | xargs"), "acme/right acme/typo");
    assert_eq!(root.ok("hfcache wanted --clear acme/typo >/dev/null; hfcache wanted --quiet"), "acme/right");
}

#[test]
#[ignore = "release clients: installs Ollama"]
fn ollama_pulls_a_model_with_its_template() {
    let programs = std::env::var("HFCACHE_OLLAMA").expect("HFCACHE_OLLAMA names the directory of ollama");
    let Some(site) = Site::new("ollama", 2, |repos| {
        put_gguf(repos, "acme/chat", &[]);
        let mut write = hf::script(Pins::Gguf, "tiny_gguf.py");
        write.arg(repos.join("acme/chat/model-Q4_K_M.gguf")).arg(CHAT_ML);
        hf::successful_output(&write.output().expect("write a model"));
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    let bob = site.login("bob", 1).after(&format!("PATH={programs}:$PATH; export OLLAMA_NO_CLOUD=1"));
    let mut server = bob.start("exec ollama serve >log 2>&1");
    eventually("Ollama answers", || bob.run("ollama list").status.success());
    let name = "127.0.0.1:8610/acme/chat:Q4_K_M";
    bob.ok(&format!("ollama pull --insecure {name}"));
    let chat = serde_json::json!({
        "model": name, "stream": false, "_debug_render_only": true, "keep_alive": 0,
        "messages": [{ "role": "user", "content": "Hello" }],
    });
    let answer = bob.json(&format!("curl -sf 127.0.0.1:11434/api/chat -d '{chat}'"));
    server.kill().and_then(|()| server.wait()).expect("stop Ollama");
    let prompt = "<|im_start|>user\nHello<|im_end|>\n<|im_start|>assistant\n";
    assert_eq!(answer["_debug_info"]["rendered_template"], prompt, "{answer}");
    hf::check_tool("| Ollama, as `HOST:8610/org/name:TAG` | loads | | | | a full copy |");
}
