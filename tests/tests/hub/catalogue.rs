//! How people find and load what jobs have fetched: the catalogue in a real browser, and `hfcache ls`.

use hfcache_tests::hf::Hub;
use hfcache_tests::{Browser, Check, Checks, Cluster, Lab, eventually, http, require, skip};
use serde_json::json;
use std::fs;
use std::process::Command;
use std::sync::Arc;

/// The start of a file with 10 parameters of one type and 2 of another. The first byte is the length of the header.
const SAFETENSORS: &str =
    "\x44\0\0\0\0\0\0\0{\"a\":{\"dtype\":\"BF16\",\"shape\":[2,5]},\"b\":{\"dtype\":\"F32\",\"shape\":[2]}}";
/// The start of a file with no key, and one tensor that has 7 parameters.
const GGUF: &str = concat!(
    "GGUF\x03\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0",
    "\x01\0\0\0\0\0\0\0t\x01\0\0\0\x07\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0\0\0\0\0"
);
/// The files of the Hub with their content, and whether a job has fetched them.
const FILES: [(&str, &str, &str, bool); 17] = [
    (
        "chat",
        "README.md",
        "---\nlicense: mit\npipeline_tag: text-generation\n---\n# Chatty\nIt [talks](https://example.org).",
        false,
    ),
    ("chat", "config.json", r#"{"architectures": ["LlamaForCausalLM"]}"#, true),
    ("chat", "model.safetensors", SAFETENSORS, true),
    ("chat", "onnx/model_int8.onnx", "2", false),
    ("chat", "pytorch_model.bin", "3", false),
    ("gguf", "README.md", "---\nlicense: apache-2.0\n---\nSmall.", false),
    ("gguf", "Qwen3-BF16-00001-of-00002.gguf", "4", true),
    ("gguf", "Qwen3-BF16-00002-of-00002.gguf", "5", false),
    ("gguf", "Qwen3.Q4_K_M.gguf", "6", false),
    ("gguf", "it's-q8_0.gguf", GGUF, true),
    ("gguf", "mmproj-F16.gguf", "8", true),
    (
        "lora",
        "adapter_config.json",
        r#"{"base_model_name_or_path": "acme/chat", "task_type": "CAUSAL_LM"}"#,
        true,
    ),
    ("lora", "README.md", "The Hub does not send it.", false),
    ("lora", "adapter_model.safetensors", "9", true),
    ("lora", "training_args.bin", "10", true),
    ("seen", "README.md", "Nobody has loaded it.", false),
    ("seen", "model.safetensors", SAFETENSORS, false),
];
/// Each line tries to run or to load something. `/loaded` is an address of the node itself.
const HARMFUL_CARD: &str = r#"
<script>window.ran = true</script>
<img src="/loaded" onerror="window.ran = true"><svg onload="window.ran = true"><image href="/loaded"/></svg>
<iframe src="/loaded"></iframe><video src="/loaded" poster="/loaded"></video><object data="/loaded"></object>
<link rel="stylesheet" href="/loaded"><style>@import "/loaded";</style><meta http-equiv="refresh" content="0; /loaded">
<p id="shell" style="background: url(/loaded)" onclick="window.ran = true">Click</p>
<form action="/loaded"><button>Send</button></form><a href=" jAvAscript:window.ran = true">one</a>

[two](javascript:window.ran=true) ![remote](http://127.0.0.1:9/loaded) [three](/loaded)

| Metric | Value |
|---|---|
| accuracy | 0.9 |
"#;

struct World {
    browser: Browser,
    cluster: Cluster,
}

impl World {
    fn open(&self, path: &str, words: &[&str]) {
        self.browser.open(&format!("http://{}{path}", self.cluster.node(0).hub()));
        self.shows(words);
    }

    fn text(&self) -> String {
        self.browser.run("return document.body.innerText").as_str().expect("a text").to_owned()
    }

    fn shows(&self, all: &[&str]) {
        for words in all {
            eventually(&format!("the page shows {words:?}"), || self.text().contains(words));
        }
    }

    fn listed(&self) -> String {
        let names = "return [...document.querySelectorAll('#repositories a')].map((a) => a.text).join(' ')";
        self.browser.run(names).as_str().expect("a text").replace("acme/", "")
    }
}

const CHECKS: &[Check<World>] = &[
    ("ls", ls),
    ("filters", filters),
    ("parameters", parameters),
    ("lines to copy", lines_to_copy),
    ("pages", pages),
    ("a harmful card", a_harmful_card),
    ("a long list", a_long_list),
];

#[test]
fn people_find_what_jobs_have_fetched() {
    require!(Root);
    let lab = Arc::new(Lab::new("catalogue"));
    let Some(browser) = Browser::start(&lab) else {
        skip!("chromedriver is not installed");
    };
    let repos = lab.dir("upstream").join("repos");
    for (repo, path, content, _) in FILES {
        let file = repos.join("acme").join(repo).join(path);
        fs::create_dir_all(file.parent().expect("a directory")).expect("create a directory");
        fs::write(file, content).expect("write a file");
    }
    let hub = Hub::start(&repos);
    hub.get("/_trouble?file=acme/lora/README.md&kind=status404&times=9");
    // The gateway would fetch this shard along with the first one.
    hub.get("/_trouble?file=acme/gguf/Qwen3-BF16-00002-of-00002.gguf&kind=status404&times=99");
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    cluster.wait_healthy();
    let get = |path: &str| http::ask(cluster.node(0).hub(), "GET", path, "", b"");
    eventually("the endpoint listens", || std::net::TcpStream::connect(cluster.node(0).hub()).is_ok());
    eventually("a gateway is found", || get("/api/models/acme/seen").status == 200);
    for (repo, path, ..) in FILES.iter().filter(|(.., is_fetched)| *is_fetched) {
        assert_eq!(get(&format!("/acme/{repo}/resolve/main/{path}")).status, 200);
    }
    cluster.settle();
    for repo in ["chat", "gguf"] {
        let about = get(&format!("/catalogue.json?name=acme/{repo}")).body;
        assert!(String::from_utf8_lossy(&about).contains("license: "), "the card of {repo} follows");
    }
    assert_eq!(hub.count("START acme/seen/README.md"), 0);
    Checks::run_all(&World { browser, cluster }, CHECKS);
    assert_eq!(hub.count("RESOLVE acme/lora/README.md"), 1, "a card that fails is not asked for again");
    for file in ["seen/model.safetensors", "gguf/Qwen3.Q4_K_M.gguf"] {
        assert_eq!(hub.count(&format!("RESOLVE acme/{file}")), 0, "no page downloads {file} for its header");
    }
}

fn ls(world: &World) {
    let (_, table, _) = world.cluster.node(0).tell(&["ls"]);
    assert!(
        table.contains("3 of 5 files (safetensors)") && table.contains("4 of 6 files (GGUF Q8_0)"),
        "{table}"
    );
    let (_, one, _) = world.cluster.node(0).tell(&["ls", "acme/gguf"]);
    assert!(one.contains("could be fetched: Qwen3.Q4_K_M.gguf"), "{one}");
    for command in ["du", "why"] {
        let (code, _, error) = world.cluster.node(0).tell(&[command, "acme/chat"]);
        assert_eq!(code, Some(0), "{command} takes the name of a repository: {error}");
    }
}

fn filters(world: &World) {
    // With `-c`, it does not open the files, which would be a use.
    let mut age = Command::new("sh");
    age.args(["-c", "touch -c -d '100 days ago' blobs/* .origins/*"]);
    assert!(
        age.current_dir(world.cluster.path(0, "hub/models--acme--gguf"))
            .status()
            .expect("run touch")
            .success()
    );
    // Looking at it is no use.
    world.open("/acme/gguf", &["Small."]);
    for (id, value, wanted) in [
        ("task", "text-generation", "chat"),
        ("license", "apache-2.0", "gguf"),
        ("formats", "safetensors", "chat lora"),
        ("formats", "GGUF", "gguf"),
        ("size", "from 10 GiB", ""),
        ("used", "in 7 days", "chat lora"),
        ("stored", "no", ""),
        ("search", "q8_0", "gguf"),
        ("sort", "licence", "gguf chat lora"),
    ] {
        world.open("/catalogue", &["3 repositories"]);
        eventually("all are read", || !world.text().contains("still reading"));
        world.browser.enter(id, value);
        assert_eq!(world.listed(), wanted, "{id}: {value}");
    }
    world.browser.enter("sort", "oldest use");
    assert!(world.listed().starts_with("gguf "), "{}", world.listed());
}

fn parameters(world: &World) {
    // Those of an adapter, and of a model without weights in the cache, are unknown.
    world.open("/catalogue", &["safetensors\n\t12\tBF16\t", "GGUF Q8_0\n\t7\tQ8_0\t", "safetensors\n\t\t\t"]);
    world.browser.enter("sort", "fewest parameters");
    assert!(world.listed().starts_with("gguf chat "), "{}", world.listed());
    world.open("/acme/chat", &["Parameters\n12\nData type\nBF16"]);
    world.open("/acme/seen", &["Licence"]);
    assert!(!world.text().contains("Parameters") && !world.text().contains("Data type"), "{}", world.text());
}

fn lines_to_copy(world: &World) {
    // A script may not use the real clipboard.
    let copied = |button: &str| {
        world.browser.run(&format!(
            "navigator.clipboard.writeText = async (text) => {{ window.copied = text }};
             document.querySelector({button:?}).click();
             return window.copied"
        ))
    };
    world.open("/catalogue", &["acme/chat"]);
    assert_eq!(copied("#repositories button"), "acme/chat");
    world.open("/acme/chat", &["Load it in a job"]);
    assert_eq!(copied("#vllm + button"), "vllm serve acme/chat");
    assert!(
        copied("#python + button").as_str().is_some_and(|code| code.starts_with("from transformers import "))
    );
    let folder = copied("#path + button");
    assert_eq!(folder, json!(world.cluster.path(0, "hub/.by-name/acme/chat")));
    let weights = fs::read_to_string(format!("{}/model.safetensors", folder.as_str().expect("a path")));
    assert_eq!(weights.expect("read the weights"), SAFETENSORS);
    for repo in ["lora", "seen"] {
        world.open(&format!("/acme/{repo}"), &["Load it in a job"]);
        assert!(!world.text().contains("vllm"), "{}", world.text());
    }
    assert!(world.text().contains(".by-name/acme/seen"), "its folder brings the weights");
}

fn pages(world: &World) {
    world.open("/", &["(gateway)", "Compared with a private cache for each user"]);
    world.open(
        "/acme/chat",
        &["It talks.", "3 of 5 files", "ONNX INT8", "AutoModelForCausalLM.from_pretrained(\"acme/chat\")"],
    );
    world.browser.run("document.querySelector('#files tr:has([download=\"config.json\"]) button').click()");
    world.shows(&[r#"{"architectures": ["LlamaForCausalLM"]}"#]);
    world.open("/acme/absent", &["acme/absent is not here yet", "hfcache pull acme/absent"]);
    world.open(
        "/acme/lora",
        &["Adapter for\nacme/chat", "AutoPeftModelForCausalLM.from_pretrained(\"acme/lora\")"],
    );
    assert!(!world.text().contains("PyTorch"));
    world.open("/acme/seen/commit/0000000", &["no revision 0000000", "Fetch the card"]);
    world.browser.run("byId('fetch-card').click()");
    world.shows(&["Nobody has loaded it."]);
    world.open(
        "/acme/gguf",
        &[r"--hf-file 'it'\''s-q8_0.gguf'", "1 of 2 shards", "GGUF Q4_K_M", "could be fetched"],
    );
    world.browser.enter("gguf", "Qwen3-BF16-*-of-00002.gguf (not here)");
    world.shows(&["allow_patterns=\"Qwen3-BF16-*-of-00002.gguf\""]);
    world.browser.become_phone(390);
    assert_eq!(world.browser.run("return document.documentElement.scrollWidth"), json!(390));
    assert_eq!(world.browser.console(), [""; 0]);
}

fn a_harmful_card(world: &World) {
    let folder = world.cluster.lab().dir("harmful");
    fs::write(folder.join("README.md"), HARMFUL_CARD).expect("write a card");
    fs::write(folder.join("config.json"), "{}").expect("write a file");
    let folder = folder.to_str().expect("a UTF-8 path");
    world.cluster.node(0).json(&["import", folder, "--as", "acme/harmful"]);
    world.open("/acme/harmful", &["accuracy\t0.9"]);
    world.browser.run("byId('card').querySelectorAll('*').forEach((element) => element.click?.())");
    assert_eq!(
        world.browser.run("return [window.ran ?? false, byId('shell').tagName]"),
        json!([false, "PRE"])
    );
    let requests = world.browser.requests();
    assert!(!requests.iter().any(|url| url.contains("loaded")), "{requests:?}");
    // The browser would report here what only its own policy has stopped.
    assert_eq!(world.browser.console(), [""; 0]);
}

fn a_long_list(world: &World) {
    for number in 0..210 {
        fs::create_dir(world.cluster.path(0, &format!("hub/datasets--acme--{number:03}")))
            .expect("create a directory");
    }
    world.open("/catalogue?kind=dataset", &["200 of 210 repositories"]);
    world.browser.run("byId('more').click()");
    assert!(world.listed().ends_with("datasets/208 datasets/209"));
}
