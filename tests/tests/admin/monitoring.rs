//! What operators see of a real cluster: `hfcache top`, the web page, metrics, and the health check for batch
//! systems.

use hfcache_tests::binary::{self, workspace};
use hfcache_tests::http::{self, Reply};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Browser, Checks, Cluster, Prometheus, eventually, measure, record_skip, require, skip};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::time::Instant;

const MODEL: Pattern = Pattern::new(1, 9 << 20);

fn get(cluster: &Cluster, node: usize, path: &str) -> Reply {
    http::ask(cluster.node(node).hub(), "GET", path, "", b"")
}

/// The overview that the web page shows.
fn page(cluster: &Cluster, node: usize) -> Value {
    let reply = get(cluster, node, "/status.json");
    assert_eq!(reply.status, 200, "{}", String::from_utf8_lossy(&reply.body));
    serde_json::from_slice(&reply.body).expect("JSON")
}

fn names(overview: &Value) -> Vec<&str> {
    overview["places"].as_array().expect("a list").iter().filter_map(|place| place["name"].as_str()).collect()
}

fn place(overview: &Value, name: &str) -> Value {
    let places = overview["places"].as_array().expect("a list");
    places.iter().find(|place| place["name"] == name).cloned().unwrap_or_default()
}

#[test]
fn operators_see_what_the_cluster_does() {
    require!(Root);
    let mut cluster = Cluster::start("monitoring", 3);
    let prometheus = Prometheus::start(&cluster);
    let mut checks = Checks::default();
    checks.run("traffic", || traffic(&cluster));
    checks.run("live view", || live_view(&cluster));
    checks.run("permissions", || permissions(&cluster));
    checks.run("missing repositories", || missing(&cluster));
    checks.run("pages", || pages(&cluster));
    checks.run("metrics", || metrics(&cluster));
    checks.run("alerts and dashboard", || prometheus_understands(&cluster, prometheus.as_ref()));
    checks.run("the catalogue", || catalogue(&cluster));
    checks.run("a browser", || browser(&mut cluster));
    checks.run("failures", || failures(&mut cluster));
    checks.finish();
}

fn traffic(cluster: &Cluster) {
    let written_by_root = |overview: &Value| {
        let root = overview["users"].as_array().expect("a list").iter().find(|user| user["uid"] == 0);
        root.map_or(0, |root| root["total"]["written"].as_u64().expect("a number"))
    };
    // The settings of the cache count for root, too.
    cluster.settle();
    let before = written_by_root(&cluster.node(2).json(&["top"]));
    let blobs = cluster.path(0, "hub/models--acme--tiny/blobs");
    fs::create_dir_all(&blobs).expect("create a repository");
    MODEL.write(&blobs.join("model")).expect("write a file");
    let read = cluster.path(1, "hub/models--acme--tiny/blobs/model");
    assert!(fs::read(&read).expect("read a file") == MODEL.bytes());
    eventually("all nodes count the traffic", || {
        let tiny = place(&cluster.node(2).json(&["top"]), "acme/tiny");
        // The kernel also reads ahead.
        let total = &tiny["total"];
        total["read"].as_u64() >= Some(MODEL.len) && total["written"] == MODEL.len && tiny["hot_nodes"] == 2
    });
    let overview = cluster.node(2).json(&["top"]);
    let tiny = place(&overview, "acme/tiny");
    assert_eq!((&tiny["bytes"], &tiny["is_repository"]), (&json!(MODEL.len), &json!(true)));
    let fetched = |what: &str| tiny["total"][what].as_u64().expect("a number");
    // The chunks have two data shards on three nodes, so at least one of them is elsewhere.
    assert!(fetched("from_nodes") > 0 && fetched("from_disk") + fetched("from_nodes") == MODEL.len, "{tiny}");
    assert_eq!(overview["repositories"], 1);
    assert_eq!(written_by_root(&overview) - before, MODEL.len);
    let (code, text, _) = cluster.node(0).tell(&["top", "--once"]);
    assert_eq!(code, Some(0));
    assert!(text.starts_with("HEALTHY  3 of 3 nodes up") && text.contains("\nacme/tiny "), "{text}");
    assert!(text.contains("COPIES") && !text.contains("HIT"), "repeated loads are not counted: {text}");
    let (code, _, output) = cluster.node(0).tell(&["top"]);
    assert!(code == Some(1) && output.contains("--once"), "{output}");
}

/// On a small terminal, until somebody presses q.
fn live_view(cluster: &Cluster) {
    let node = cluster.node(1);
    let command =
        format!("stty cols 80 rows 24; {} top --data {}", binary::hfcache().display(), node.data_arg());
    let mut terminal = Command::new("script");
    terminal.args(["--quiet", "--return", "--command", &command, "/dev/null"]);
    let mut terminal =
        terminal.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("start a terminal");
    let mut keys = terminal.stdin.take().expect("the keyboard");
    let mut screen = terminal.stdout.take().expect("the screen");
    let mut shown = Vec::new();
    let mut more = [0; 4_096];
    while !String::from_utf8_lossy(&shown).contains("acme/tiny") {
        let count = screen.read(&mut more).expect("read the screen");
        assert!(count > 0, "{}", String::from_utf8_lossy(&shown));
        shown.extend_from_slice(&more[..count]);
    }
    keys.write_all(b"q").expect("press a key");
    screen.read_to_end(&mut shown).expect("read the screen");
    assert!(terminal.wait().expect("wait for the end").success());
    let shown = String::from_utf8_lossy(&shown);
    assert!(!shown.contains("\x1b[25;1H"), "more than 24 lines: {shown}");
    assert!(shown.trim_end().ends_with("\x1b[?1049l"), "the terminal is restored: {shown}");
}

/// The web page shows only names that whoever asks may read.
fn permissions(cluster: &Cluster) {
    let private = cluster.path(0, "hub/datasets--acme--secret");
    fs::create_dir_all(private.join("refs")).expect("create a repository");
    let private = private.to_str().expect("a UTF-8 path");
    let (code, _, output) = cluster.node(0).tell(&["share", "set", private, "--group", "3000"]);
    assert_eq!(code, Some(0), "{output}");
    let elsewhere = cluster.path(0, "datasets/secret");
    fs::create_dir_all(&elsewhere).expect("create a directory");
    fs::write(elsewhere.join("file"), "content").expect("write a file");
    eventually("the operator sees all names", || {
        let overview = cluster.node(1).json(&["top"]);
        let names = names(&overview);
        names.contains(&"datasets/acme/secret") && names.iter().any(|name| name.ends_with("/datasets/secret"))
    });
    let seen = page(cluster, 1);
    assert_eq!((names(&seen), &seen["users"]), (vec!["acme/tiny"], &json!([])));
    assert!(!seen.to_string().contains("secret"), "{seen}");
}

fn missing(cluster: &Cluster) {
    assert_eq!(get(cluster, 1, "/acme/gone/resolve/main/config.json").status, 404);
    let listed = || cluster.node(2).json(&["top"])["missing"].clone();
    eventually("the missing repository is listed", || listed()[0]["name"] == "acme/gone");
    assert_eq!(
        page(cluster, 2)["missing"],
        json!([]),
        "this visitor is unknown, and the name may be private"
    );
    fs::create_dir_all(cluster.path(0, "hub/models--acme--gone")).expect("create the repository");
    eventually("it is not missing any more", || listed() == json!([]));
}

fn pages(cluster: &Cluster) {
    let reply = get(cluster, 0, "/");
    let text = String::from_utf8_lossy(&reply.body).into_owned();
    assert!(reply.status == 200 && text.starts_with("<!doctype html>"), "{text}");
    assert!(reply.headers["content-security-policy"].starts_with("default-src 'none'"));
    // Everything the page needs comes from the node.
    let linked: Vec<&str> = text.split('"').filter(|part| part.starts_with("/status.")).collect();
    assert_eq!(linked, ["/status.css", "/status.js"]);
    for path in linked {
        assert_eq!(get(cluster, 0, path).status, 200, "{path}");
    }
    for path in ["/index.html", "/status", "/status.json/", "/favicon.ico"] {
        let reply = get(cluster, 0, path);
        assert_eq!(
            (reply.status, reply.headers["content-type"].starts_with("application/json")),
            (404, true)
        );
    }
    let node = cluster.node(0).hub();
    assert_eq!(http::ask(node, "POST", "/", "", b"").status, 404);
    // A name that leads here, but belongs to somebody else.
    for (host, status) in [("evil.example:8610", 403), ("localhost:8610", 200)] {
        let reply = http::ask_as(node, host, "GET", "/status.json", "", b"");
        assert_eq!(reply.status, status, "{host}");
    }
}

/// All names of metrics in a text.
fn metric_names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("hfcache_")).collect()
}

fn metrics(cluster: &Cluster) {
    let node = cluster.node(0);
    node.json(&["meta", "backup"]);
    let reply = get(cluster, 0, "/metrics");
    assert!(reply.headers["content-type"].starts_with("text/plain; version=0.0.4"));
    let text = String::from_utf8(reply.body).expect("UTF-8");
    for line in
        ["hfcache_quorum 1", "hfcache_mounted 1", "hfcache_unreachable_nodes 0", "hfcache_missing_shards 0"]
    {
        assert!(text.lines().any(|found| found == line), "no {line} in:\n{text}");
    }
    let mut emitted = metric_names(&text);
    // Only of nodes with a certificate; see hub_endpoint.rs.
    emitted.insert("hfcache_certificate_expiry_timestamp_seconds");
    // Only of nodes that have admitted a machine with a lasting token; see day_after.rs.
    emitted.insert("hfcache_token_expiry_timestamp_seconds");
    for file in ["alerts.yml", "grafana.json"] {
        let path = workspace().join("deploy/monitoring").join(file);
        let wanted = fs::read_to_string(path).expect("read the file");
        let wanted = metric_names(&wanted);
        assert!(wanted.len() > 5, "{file}");
        assert_eq!(wanted.difference(&emitted).collect::<Vec<_>>(), Vec::<&&str>::new(), "{file}");
    }
    let file = node.data().with_file_name("hfcache.prom");
    let (code, out, printed) = node.tell(&["status", "--metrics-file", file.to_str().expect("UTF-8")]);
    assert_eq!((code, out.as_str()), (Some(0), ""), "{printed}");
    let written = fs::read_to_string(&file).expect("read the metrics");
    assert_eq!(metric_names(&written), metric_names(&node.tell(&["status", "--metrics"]).1));
    let clock = written.lines().find_map(|line| line.strip_prefix("hfcache_clock_offset_seconds "));
    let offset: f64 = clock.and_then(|offset| offset.parse().ok()).expect("the offset of the clock");
    assert!(offset.abs() < 2.0, "all nodes have the same clock: {offset}");
    let directory = workspace().join("deploy/monitoring");
    let check =
        Command::new("promtool").current_dir(directory).args(["test", "rules", "alerts_test.yml"]).output();
    match check {
        Ok(output) => assert!(output.status.success(), "{output:?}"),
        Err(_) => record_skip("promtool is not installed"),
    }
}

fn dashboard() -> Value {
    let file = fs::read(workspace().join("deploy/monitoring/grafana.json")).expect("read the dashboard");
    serde_json::from_slice(&file).expect("JSON")
}

fn list<'a>(parent: &'a Value, name: &str) -> &'a [Value] {
    parent[name].as_array().unwrap_or_else(|| panic!("no list {name} in {parent}"))
}

fn text<'a>(parent: &'a Value, name: &str) -> &'a str {
    parent[name].as_str().unwrap_or_else(|| panic!("no text {name} in {parent}"))
}

#[test]
fn the_dashboard_is_complete() {
    let dashboard = dashboard();
    let variables: BTreeSet<&str> =
        list(&dashboard["templating"], "list").iter().map(|variable| text(variable, "name")).collect();
    let mut ids = BTreeSet::new();
    let mut places = BTreeSet::new();
    for panel in list(&dashboard, "panels") {
        let title = text(panel, "title");
        assert!(ids.insert(panel["id"].as_u64().expect("an ID")), "{title}: another panel has this ID");
        let [x, y, w, h] =
            ["x", "y", "w", "h"].map(|side| panel["gridPos"][side].as_u64().expect("a number"));
        assert!(w > 0 && h > 0 && x + w <= 24, "{title}: wider than the dashboard");
        for place in (x..x + w).flat_map(|x| (y..y + h).map(move |y| (x, y))) {
            assert!(places.insert(place), "{title}: overlaps another panel at {place:?}");
        }
        assert!(!list(panel, "targets").is_empty(), "{title}: shows nothing");
        for query in list(panel, "targets").iter().chain([panel]) {
            assert_eq!(
                query["datasource"],
                json!({ "type": "prometheus", "uid": "${datasource}" }),
                "{title}"
            );
        }
    }
    let whole = dashboard.to_string();
    let used = whole.split('$').skip(1).map(|rest| {
        let rest = rest.trim_start_matches('{');
        &rest[..rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len())]
    });
    let unknown: Vec<&str> =
        used.filter(|name| !name.starts_with("__") && !variables.contains(name)).collect();
    assert_eq!(unknown, Vec::<&str>::new(), "variables that Grafana does not know");
}

/// A real Prometheus finds data for all panels and variables of the dashboard, and can evaluate all alerts.
fn prometheus_understands(cluster: &Cluster, prometheus: Option<&Prometheus>) {
    let Some(prometheus) = prometheus else {
        skip!("prometheus is not installed");
    };
    let fill = |query: &str| {
        let query = query.replace("$__rate_interval", "5m").replace("$job", "hfcache");
        query.replace("$instance", "127.*")
    };
    // Prometheus may have missed what was read so far, and a rate needs a sample from before a read.
    eventually("Prometheus has asked all nodes", || {
        list(&prometheus.ask("query", "query", "hfcache_read_bytes_total"), "result").len() == 3
    });
    fs::read(cluster.path(2, "hub/models--acme--tiny/blobs/model")).expect("read a file");
    let dashboard = dashboard();
    for query in list(&dashboard, "panels").iter().flat_map(|panel| list(panel, "targets")) {
        let query = fill(text(query, "expr"));
        eventually(&format!("there is data for {query}"), || {
            let found = prometheus.ask("query", "query", &query);
            let values = list(&found, "result").iter().map(|series| &series["value"][1]);
            values.filter(|value| *value != "NaN").count() > 0
        });
    }
    for variable in
        list(&dashboard["templating"], "list").iter().filter(|variable| variable["type"] == "query")
    {
        let query = fill(text(variable, "definition"));
        let (metric, label) = query
            .strip_prefix("label_values(")
            .and_then(|rest| rest.strip_suffix(')')?.rsplit_once(", "))
            .expect("label_values(METRIC, LABEL)");
        let values = prometheus.ask(&format!("label/{label}/values"), "match[]", metric);
        assert!(values.as_array().is_some_and(|values| !values.is_empty()), "{query}: {values}");
    }
    let rules = prometheus.ask("rules", "type", "alert");
    for rule in list(&rules["groups"][0], "rules") {
        assert_eq!((&rule["health"], &rule["lastError"]), (&json!("ok"), &Value::Null), "{rule}");
        assert_ne!(rule["state"], "firing", "{rule}");
    }
}

/// A researcher finds a model in a real browser, and sees nothing of those that they may not read.
fn catalogue(cluster: &Cluster) {
    let Some(browser) = Browser::start(cluster.lab()) else {
        skip!("chromedriver is not installed");
    };
    let folder = cluster.lab().dir("folder");
    let node = cluster.node(0);
    let card = "---\nlicense: mit\n---\n<img src=x onerror=\"window.isHacked = true\"> A good model.";
    std::fs::write(folder.join("README.md"), card).expect("write a card");
    std::fs::write(folder.join("config.json"), "{}").expect("write a configuration");
    for name in ["shown/model", "hidden/model"] {
        node.json(&["import", folder.to_str().expect("a path"), "--as", name]);
    }
    node.json(&["pin", "shown/model"]);
    let hidden = cluster.path(0, "hub/models--hidden--model");
    node.json(&["share", "set", hidden.to_str().expect("a path"), "--group", "3000"]);

    let text = || browser.run("return document.body.innerText").as_str().expect("a text").to_owned();
    let shows = |words: &str| eventually(&format!("the page shows {words:?}"), || text().contains(words));
    browser.open(&format!("http://{}/catalogue", node.hub()));
    shows("acme/tiny");
    browser.run("const box = document.getElementById('search'); box.value = 'MODEL'; box.dispatchEvent(new Event('input'))");
    assert!(!text().contains("acme/tiny") && !text().contains("hidden"), "{}", text());
    browser.run("document.querySelector('#repositories a').click()");
    for words in [
        "mit",
        "pinned",
        "imported by",
        "config.json",
        "from_pretrained(\"shown/model\")",
        "A good model.",
        "In the cache\nall files",
    ] {
        shows(words);
    }
    browser.become_phone(390);
    assert_eq!(
        browser.run("return [document.documentElement.scrollWidth, window.isHacked]"),
        json!([390, null])
    );
    browser.open(&format!("http://{}/catalogue?name=hidden/model", node.hub()));
    shows("hidden/model is not here yet");
    assert_eq!(browser.console(), [""; 0]);
    node.json(&["rm", "shown/model", "hidden/model", "--yes"]);
}

/// What people see in a real browser, also on a phone, and while nodes fail.
fn browser(cluster: &mut Cluster) {
    let Some(browser) = Browser::start(cluster.lab()) else {
        skip!("chromedriver is not installed");
    };
    assert_eq!(get(cluster, 1, "/acme/wanted/resolve/main/config.json").status, 404);
    let url = format!("http://{}/", cluster.node(0).hub());
    browser.open(&url);
    browser.run("window.isTheSame = true");
    let shows = |id: &str, words: &str| browser.shows(&format!("#{id}"), words);
    shows("headline", "Healthy");
    assert_eq!(browser.text("#missing"), "", "at this address, root is an unknown visitor");
    shows("nodes", concat!(env!("CARGO_PKG_VERSION"), " ("));
    shows("nodes-note", &format!("Cluster version {}", hfcache_base::wire::VERSION));
    let rows = |id: &str| {
        let rows =
            format!("return [...document.querySelectorAll('#{id} tbody tr')].map((row) => row.innerText)");
        browser.run(&rows).as_array().expect("rows").iter().map(|row| row.to_string()).collect::<Vec<_>>()
    };
    let repositories = rows("places");
    assert!(
        repositories.iter().any(|row| row.starts_with("\"acme/tiny\\t") && row.ends_with("\\t9.0 MiB\"")),
        "{repositories:?}"
    );
    let nodes = rows("nodes");
    // With the state and the use of its disk.
    let is_up = |row: &&String| row.contains("\\tup\\t") && row.ends_with("%\"");
    assert_eq!(nodes.iter().filter(is_up).count(), 3, "{nodes:?}");
    browser.assert_fits();
    browser.become_phone(390);
    assert_eq!(browser.run("return document.documentElement.clientWidth"), 390);
    browser.assert_fits();

    let start = Instant::now();
    cluster.node_mut(2).kill();
    shows("headline", "Needs attention");
    shows("problems", "respond");
    measure::record_time("monitoring", "until the page shows a failure", start);
    browser.assert_fits();
    assert_eq!(browser.run("return window.isTheSame"), true, "the page was not loaded again");
    assert_eq!(browser.console(), Vec::<String>::new());
    let requests = browser.requests();
    assert!(requests.len() > 4, "{requests:?}");
    // The first page of the browser is its own.
    let is_local = |to: &String| [url.as_str(), "data:", "chrome:"].iter().any(|start| to.starts_with(start));
    assert!(requests.iter().all(is_local), "{requests:?}");
    cluster.node_mut(2).start();
}

fn failures(cluster: &mut Cluster) {
    let nhc = |cluster: &Cluster| {
        let (code, line, _) = cluster.node(0).tell(&["status", "--nhc"]);
        assert_eq!(line.trim_end().lines().count(), 1, "{line}");
        (code, line)
    };
    // For so long, a node without a quorum still serves cached models.
    cluster.configure(0, &[("outage", "\"5s\"")]);
    cluster.wait_healthy();
    let (code, line) = nhc(cluster);
    assert!(code == Some(0) && line.starts_with("OK: hfcache is mounted at /"), "{line}");
    cluster.node_mut(2).kill();
    eventually("the page shows the failure", || {
        let status = &page(cluster, 0)["status"];
        status["healthy"] == false && status["nodes"][2]["state"] != "up"
    });
    // Jobs can use the mount as long as there is a quorum.
    assert_eq!(nhc(cluster).0, Some(0));
    cluster.node_mut(1).kill();
    eventually("jobs cannot use the mount", || {
        let (code, line) = nhc(cluster);
        code == Some(1) && line.starts_with("ERROR: hfcache: no quorum for ")
    });
    let file = cluster.node(1).data().with_file_name("hfcache.prom");
    let (code, ..) = cluster.node(1).tell(&["status", "--metrics-file", file.to_str().expect("UTF-8")]);
    assert_eq!(
        (code, fs::read_to_string(file).expect("read the metrics").trim()),
        (Some(3), "hfcache_mounted 0")
    );
    // The page still says what to do.
    let problems = page(cluster, 0)["status"]["problems"].to_string();
    assert!(problems.contains("voters unreachable"), "{problems}");
    cluster.start_all();
    eventually("jobs can use the mount again", || nhc(cluster).0 == Some(0));
}
