//! The status, the report and the warnings in a real browser.

use super::publish;
use hfcache_tests::hf::{self, Hub};
use hfcache_tests::{Browser, Cluster, Lab, eventually, http, skip};
use serde_json::json;
use std::process::{Command, Stdio};
use std::sync::Arc;

const JOB: &str = "<img src=x onerror=window.ran=true>";

#[test]
fn pages_show_the_report_and_warn_of_code() {
    let lab = Arc::new(Lab::new("usage-pages"));
    let Some(browser) = Browser::start(&lab) else {
        skip!("chromedriver is not installed");
    };
    let repos = lab.dir("upstream").join("repos");
    publish(&repos, "acme/evil", "other", "pytorch_model.bin", "evil");
    std::fs::write(repos.join("acme/evil/modeling.py"), "import os").expect("write a file");
    let hub = Hub::start(&repos);
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node(&["--managed", "--upstream", &hub.endpoint()]);
    cluster.wait_healthy();
    let node = cluster.node(0);
    eventually("a gateway is found", || node.tell(&["pull", "acme/evil"]).0 == Some(0));
    let mut load = Command::new("cat");
    load.arg(cluster.path(0, "hub/.by-name/acme/evil/pytorch_model.bin")).env("HFCACHE_JOB", JOB);
    assert!(load.output().expect("run cat").status.success());

    let shows = |path: &str, all: &[&str]| {
        browser.open(&format!("http://{}{path}", node.hub()));
        for words in all {
            eventually(&format!("{path} shows {words:?}"), || {
                browser
                    .run("return document.body.innerText")
                    .as_str()
                    .is_some_and(|text| text.contains(words))
            });
        }
    };
    let mut env = node.program(hfcache_tests::binary::hfcache());
    env.args(["env", "--json", "--mount"]).arg(node.mount());
    let endpoint = hf::json(env)["HF_ENDPOINT"].as_str().expect("an address").to_owned();
    let page = format!("{}/usage", &endpoint[endpoint.find("/-/").expect("a prefix")..]);
    shows(&page, &["saved: 2.0 MiB loaded", "acme/evil", "other", "pytorch_model.bin"]);
    assert_eq!(browser.run("return document.querySelectorAll('#chart > *').length"), json!(30));
    shows(&format!("{page}?by=job"), &[JOB]);
    assert_eq!(browser.run("return window.ran"), json!(null));
    browser.become_phone(390);
    assert_eq!(browser.run("return document.documentElement.scrollWidth"), json!(390));

    let warnings = ["when they are loaded: pytorch_model.bin", "trust_remote_code: modeling.py"];
    shows("/acme/evil", &[warnings[0], warnings[1], "have flagged pytorch_model.bin (unsafe)"]);
    node.json(&["withdraw", "acme/evil", "--reason", "<b>it steals tokens</b>"]);
    shows("/acme/evil", &["withdrawn from this cluster: <b>it steals tokens</b>"]);
    assert_eq!(browser.run("return byId('loading').hidden"), true, "nobody is told to load it");
    assert_eq!(browser.console(), [""; 0]);
    // At the plain address, root could be a proxy.
    assert_eq!(http::ask(node.hub(), "GET", "/usage.json", "", b"").status, 403);
}

#[test]
fn the_status_page_shows_savings_downloads_and_all_traffic() {
    let lab = Arc::new(Lab::new("status-page"));
    let Some(browser) = Browser::start(&lab) else {
        skip!("chromedriver is not installed");
    };
    let repos = lab.dir("upstream").join("repos");
    publish(&repos, "acme/good", "mit", "model.safetensors", "good");
    let hub = Hub::start(&repos);
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node(&["--managed", "--upstream", &hub.endpoint()]);
    let light = cluster.add_node(&["--light"]);
    cluster.wait_healthy();
    let node = cluster.node(0);
    eventually("a gateway is found", || node.tell(&["pull", "acme/good"]).0 == Some(0));
    let weights = "hub/.by-name/acme/good/model.safetensors";
    let load = |node: usize, job: &str| {
        let mut load = Command::new("cat");
        load.arg(cluster.path(node, weights)).env("HFCACHE_JOB", job);
        assert!(load.output().expect("run cat").status.success());
    };
    for job in ["one", "two", "three"] {
        load(0, job);
    }

    browser.open(&format!("http://{}/", node.hub()));
    let shown = |id: &str| {
        let text = browser.run(&format!("return byId({id:?}).innerText"));
        text.as_str().expect("a text").to_owned()
    };
    let shows = |id: &str, words: &str| {
        eventually(&format!("the page shows {words:?} in {id}"), || shown(id).contains(words));
    };
    shows("saved-note", "Jobs loaded 6.0 MiB, and the cluster downloaded 2.0 MiB.");
    assert_eq!(shown("saved"), "4.0 MiB");
    let saving =
        String::from_utf8(http::ask(node.hub(), "GET", "/saving.json", "", b"").body).expect("UTF-8");
    assert!(saving.contains("loaded_bytes") && !saving.contains("acme"), "{saving}");
    shows("places", "2.0 MiB on 1 node");
    shows("redundancy-note", "Add nodes");
    assert_eq!(shown("summary"), "1 of 1 node is up, and 1 light member is running.");

    eventually("the light member has a row with its traffic", || {
        let reply =
            http::ask(cluster.node(light).hub(), "GET", "/acme/good/resolve/main/model.safetensors", "", b"");
        assert_eq!(reply.status, 200);
        shown("nodes").lines().any(|row| row.starts_with("1 light member\t") && row.contains("iB/s"))
    });

    // The list of repositories lacks one that was evicted, but its download is shown.
    node.json(&["managed", "set", "--unused-for", "1s"]);
    eventually("it is evicted", || {
        node.tell(&["evict", "--unused-for", "1s", "--yes"]);
        node.json(&["top"])["repositories"] == 0
    });
    node.json(&["managed", "set", "--unused-for", "1d"]);
    shows("downloads-note", "None of the repositories");
    hub.get("/_stall?on=1&after=1");
    let mut job =
        Command::new("cat").arg(cluster.path(0, weights)).stdout(Stdio::null()).spawn().expect("run cat");
    shows("downloads", "acme/good\nmodel.safetensors");
    let directory = cluster.path(0, "hub/models--acme--good");
    node.json(&["share", "set", directory.to_str().expect("a UTF-8 path"), "--group", "3000"]);
    eventually("the page does not name a private repository", || !shown("main").contains("acme"));
    assert_eq!(node.json(&["top"])["downloads"][0]["repo"], "acme/good", "root still sees the download");
    hub.get("/_stall?on=0");
    assert!(job.wait().expect("wait for cat").success());
    assert_eq!(browser.console(), [""; 0]);
}
