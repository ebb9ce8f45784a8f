//! The report and the warnings in a real browser.

use super::publish;
use hfcache_tests::hf::{self, Hub};
use hfcache_tests::{Browser, Cluster, Lab, eventually, http, skip};
use serde_json::json;
use std::process::Command;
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
    shows(&page, &["2.0 MiB loaded", "acme/evil", "other", "pytorch_model.bin"]);
    assert_eq!(browser.run("return document.querySelectorAll('#chart > *').length"), json!(30));
    shows(&format!("{page}?by=job"), &[JOB]);
    assert_eq!(browser.run("return window.ran"), json!(null));
    browser.become_phone(390);
    assert_eq!(browser.run("return document.documentElement.scrollWidth"), json!(390));

    let warnings = ["when they are loaded: pytorch_model.bin", "trust_remote_code: modeling.py"];
    shows("/acme/evil", &[warnings[0], warnings[1], "have flagged pytorch_model.bin (unsafe)"]);
    node.json(&["withdraw", "acme/evil", "--reason", "<b>it steals tokens</b>"]);
    shows("/acme/evil", &["withdrawn from this cluster: <b>it steals tokens</b>"]);
    assert_eq!(browser.console(), [""; 0]);
    // At the plain address, root could be a proxy.
    assert_eq!(http::ask(node.hub(), "GET", "/usage.json", "", b"").status, 403);
}
