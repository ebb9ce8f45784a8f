//! The web pages in a real browser.

use super::publish;
use hfcache_tests::hf::{self, Hub};
use hfcache_tests::{Browser, Cluster, Lab, Node, eventually, http, require, skip, wait};
use serde_json::{Value, json};
use std::fs::{File, FileTimes};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

const JOB: &str = "<img src=x onerror=window.ran=true>";

/// The path below which the pages know root.
fn prefix(node: &Node) -> String {
    let mut env = node.program(hfcache_tests::binary::hfcache());
    env.args(["env", "--json", "--mount"]).arg(node.mount());
    let endpoint = hf::json(env)["HF_ENDPOINT"].as_str().expect("an address").to_owned();
    endpoint[endpoint.find("/-/").expect("a prefix")..].to_owned()
}

fn open(browser: &Browser, node: &Node, path: &str, all: &[&str]) {
    browser.open(&format!("http://{}{path}", node.hub()));
    for words in all {
        browser.shows("body", words);
    }
}

/// Each file that is here can be saved. A look at one is no use, and leaves the address as it is.
fn files_can_be_saved_and_viewed(browser: &Browser, node: &Node) {
    let jobs = || node.json(&["usage"])["total"]["jobs"].clone();
    let before = jobs();
    open(browser, node, "/acme/evil", &["pytorch_model.bin"]);
    let place = || browser.run("return [location.href, history.length]");
    let first = place();
    browser.run("document.querySelector('#files tr:has([download=\"odd #1?.txt\"]) button').click()");
    browser.shows("#file-text", "It has an odd name.");
    assert_eq!((place(), jobs()), (first, before));
    for (file, start) in [("odd #1?.txt", "It has an odd name."), ("pytorch_model.bin", "evil\n")] {
        let path = browser.run(&format!("return document.querySelector('[download={file:?}]').pathname"));
        let reply = http::ask(node.hub(), "GET", path.as_str().expect("a path"), "", b"");
        assert!(reply.status == 200 && reply.body.starts_with(start.as_bytes()), "{path}");
    }
}

fn a_search_says_how_to_get_what_is_missing(browser: &Browser, node: &Node) {
    open(browser, node, "/catalogue/?name=", &["acme/evil"]);
    for (typed, advice) in [
        ("whisper", "hf models ls --search whisper"),
        ("acme/evi", "hfcache pull acme/evi\n"),
        ("https://huggingface.co/org/new/tree/main?x=1", "hfcache pull org/new\n"),
        ("hf.co/datasets/org/rows/blob/main/a.csv", "hfcache bundle create datasets/org/rows --download"),
        (JOB, JOB),
    ] {
        browser.enter("search", typed);
        assert!(browser.text("#missing").contains(advice), "{typed}: {}", browser.text("#missing"));
    }
    for typed in ["EVIL", "https://huggingface.co/Acme/evil"] {
        browser.enter("search", typed);
        assert_eq!([browser.text("#repositories a"), browser.text("#missing")], ["acme/evil", ""], "{typed}");
    }
}

fn usage_is_filtered_in_place(browser: &Browser) {
    browser.enter("search", "whisper");
    browser.shows("#message", "No load in this period matches these filters.");
    browser.enter("search", "EVI");
    browser.shows("#rows", "acme/evil");
    assert_eq!(
        browser.run("return [document.activeElement.id, location.search]"),
        json!(["search", "?search=EVI"])
    );
}

#[test]
fn pages_show_the_report_and_warn_of_code() {
    let lab = Arc::new(Lab::new("usage-pages"));
    let Some(browser) = Browser::start(&lab) else {
        skip!("chromedriver is not installed");
    };
    let repos = lab.dir("upstream").join("repos");
    publish(&repos, "acme/evil", "other", "pytorch_model.bin", "evil");
    std::fs::write(repos.join("acme/evil/modeling.py"), "import os").expect("write a file");
    std::fs::write(repos.join("acme/evil/odd #1?.txt"), "It has an odd name.").expect("write a file");
    let hub = Hub::start(&repos);
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    cluster.wait_healthy();
    let node = cluster.node(0);
    eventually("a gateway is found", || node.tell(&["pull", "acme/evil"]).0 == Some(0));
    let mut load = Command::new("cat");
    load.arg(cluster.path(0, "hub/.by-name/acme/evil/pytorch_model.bin")).env("HFCACHE_JOB", JOB);
    assert!(load.output().expect("run cat").status.success());

    let shows = |path: &str, all: &[&str]| open(&browser, node, path, all);
    let page = format!("{}/usage", prefix(node));
    shows(&page, &["saved: 2.0 MiB loaded", "acme/evil", "other", "pytorch_model.bin"]);
    assert_eq!(browser.run("return document.querySelectorAll('#chart > *').length"), json!(30));
    usage_is_filtered_in_place(&browser);
    shows(&format!("{page}?by=job"), &[JOB]);
    assert_eq!(browser.run("return window.ran"), json!(null));
    browser.become_phone(320);
    assert_eq!(browser.run("return document.documentElement.clientWidth"), json!(320));
    browser.assert_fits();
    for (path, facts) in [("/catalogue", "other"), ("/space/", "Used by jobs now"), ("/", "leader")] {
        shows(path, &[facts]);
        browser.assert_fits();
    }
    a_search_says_how_to_get_what_is_missing(&browser, node);
    files_can_be_saved_and_viewed(&browser, node);
    browser.assert_fits();

    let warnings = ["when they are loaded: pytorch_model.bin", "trust_remote_code: modeling.py"];
    shows("/acme/evil", &[warnings[0], warnings[1], "have flagged pytorch_model.bin (unsafe)"]);
    assert!(!browser.text("#repository").contains("It may differ"));
    std::fs::write(repos.join("acme/evil/README.md"), "It has no licence now.").expect("write a file");
    hub.get("/_reload?repo=acme/evil");
    node.json(&["pull", "acme/evil"]);
    shows("/acme/evil", &["It has no licence now."]);
    browser.run("byId('revisions').selectedIndex = 1; byId('revisions').onchange()");
    browser.shows("#repository", "This describes main. It may differ for ");
    assert!(browser.run("return location.search").as_str().is_some_and(|query| query.contains("revision=")));
    let folder = lab.dir("own");
    std::fs::write(folder.join("config.json"), "{}").expect("write a file");
    node.json(&["import", folder.to_str().expect("a UTF-8 path"), "--as", "lab/own", "--group", "3000"]);
    shows(
        &format!("{}/catalogue?name=lab/own", prefix(node)),
        &["Restricted. hfcache share repo lab/own shows", "2 B"],
    );
    shows(&format!("{}/catalogue?search=own", prefix(node)), &["restricted", "\n2 B"]);
    node.json(&["withdraw", "acme/evil", "--reason", "<b>it steals tokens</b>"]);
    shows("/acme/evil", &["withdrawn from this cluster: <b>it steals tokens</b>"]);
    assert_eq!(browser.run("return byId('loading').hidden"), true, "nobody is told to load it");
    assert_eq!(browser.console(), [""; 0]);
    // At the plain address, root could be a proxy.
    assert_eq!(http::ask(node.hub(), "GET", "/usage.json", "", b"").status, 403);
    shows("/usage", &["hfcache usage lists the models that were used", "$HF_ENDPOINT/usage"]);
    assert_eq!(browser.text("#filters"), "");
    assert_eq!(browser.text("#message code"), "hfcache usage");

    hub.get("/_down?kind=drop");
    let _job = http::send(node.hub(), "localhost", "GET", "/org/asked/resolve/main/config.json", "", b"");
    shows(&format!("{}/", prefix(node)), &["org/asked"]);
    browser.run("document.querySelector('#missing a').click()");
    browser.shows("#remedies", "hfcache pull org/asked");
}

#[test]
fn the_status_page_shows_savings_downloads_and_all_traffic() {
    require!(Root);
    let lab = Arc::new(Lab::new("status-page"));
    let Some(browser) = Browser::start(&lab) else {
        skip!("chromedriver is not installed");
    };
    let repos = lab.dir("upstream").join("repos");
    publish(&repos, "acme/good", "mit", "model.safetensors", "good");
    let hub = Hub::start(&repos);
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    let light = cluster.add_node(&["--light"]);
    cluster.wait_healthy();
    let node = cluster.node(0);
    eventually("a gateway is found", || node.tell(&["pull", "acme/good"]).0 == Some(0));
    let weights = "hub/.by-name/acme/good/model.safetensors";
    let load = |user: u32, job: &str| {
        let mut load = Command::new("cat");
        load.arg(cluster.path(0, weights)).env("HFCACHE_JOB", job).uid(user).gid(user);
        assert!(load.output().expect("run cat").status.success());
    };
    for job in ["one", "two", "three"] {
        load(61_001, job);
    }

    browser.open(&format!("http://{}/", node.hub()));
    let shown = |id: &str| browser.text(&format!("#{id}"));
    let shows = |id: &str, words: &str| browser.shows(&format!("#{id}"), words);
    shows("saved-note", "Jobs loaded 6.0 MiB, and the cluster downloaded 2.0 MiB.");
    assert_eq!(shown("saved"), "0 B", "with a private cache, this user would have downloaded it once, too");
    for job in ["four", "five"] {
        load(61_002, job);
    }
    browser.run(
        "window.held = document.querySelector('#places a'); held.focus(); getSelection().selectAllChildren(held)",
    );
    shows("saved-note", "Jobs loaded 10.0 MiB");
    assert_eq!(shown("saved"), "2.0 MiB");
    // Also when a busier repository comes first.
    let kept = browser.run(
        "showPlaces({ ...newest, places: [{ ...newest.places[0], name: 'acme/busy' }, ...newest.places] });
         return [document.activeElement === held, String(getSelection())]",
    );
    assert_eq!(kept, json!([true, "acme/good"]), "updates leave the focus and the selection");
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

    cluster.node_mut(light).stop();
    cluster.node_mut(0).stop();
    shows("headline", "This page is out of date");
    assert!(!shown("health").contains("is up"), "{}", shown("health"));
    cluster.node_mut(0).start();
    shows("headline", "Healthy");
}

#[test]
fn the_pages_say_what_an_outage_means() {
    let lab = Arc::new(Lab::new("outage-pages"));
    let Some(browser) = Browser::start(&lab) else {
        skip!("chromedriver is not installed");
    };
    let repos = lab.dir("upstream").join("repos");
    publish(&repos, "acme/good", "mit", "model.safetensors", "good");
    let hub = Hub::start(&repos);
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    cluster.grow_to(3);
    open(&browser, cluster.node(1), "/", &["Healthy"]);
    assert!(!browser.text("#health").contains("backup"));

    let folder = lab.dir("own");
    let read = FileTimes::new().set_accessed(SystemTime::now() - Duration::from_secs(5 * 3_600));
    std::fs::write(folder.join("config.json"), "{}").expect("write a file");
    File::open(folder.join("config.json")).and_then(|file| file.set_times(read)).expect("make it old");
    cluster.node(0).json(&["import", folder.to_str().expect("a UTF-8 path"), "--as", "lab/own"]);
    browser.shows("#problems", "no backup, although it has content that cannot be downloaded again");
    for page in ["/catalogue", "/lab/own", "/space"] {
        open(&browser, cluster.node(1), page, &["5 hours ago"]);
    }

    let size = |node: &Node| {
        let report = http::ask(node.hub(), "GET", "/space.json", "", b"").body;
        serde_json::from_slice::<Value>(&report).ok()?["size"].as_u64()
    };
    let whole = size(cluster.node(2)).expect("a size");
    cluster.node(1).json(&["node", "maintenance", "n1", "--for", "1h"]);
    cluster.node_mut(0).kill();
    open(&browser, cluster.node(1), "/", &["Needs attention", "no gateway answers", "is in maintenance"]);
    eventually("the maintenance ends", || {
        cluster.node(1).tell(&["node", "maintenance", "n1", "--end"]).0 == Some(0)
    });
    for words in [
        "Start it again, or look at its log",
        "Files can be lost if one more node is lost",
        "no gateway answers",
    ] {
        browser.shows("#health", words);
    }
    // The nodes must notice by themselves, because each question would renew their figures.
    wait::let_pass(Duration::from_secs(60));
    for node in [2, 1].map(|node| cluster.node(node)) {
        let size = size(node).expect("a size");
        assert!(size < whole / 4 * 3, "{size} of {whole}");
        open(&browser, node, "/space", &["less room than usual, because there is no answer from "]);
    }
}
