//! The cases of `tests/hf/hub_answers.json` reach real clients through a gateway, and its refusals reach their users.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, Lab, eventually, wait};
use serde_json::Value;
use std::process::Command;
use std::time::Duration;

const MODELS: [&str; 11] = [
    "gated",
    "unknown",
    "server",
    "denied",
    "pickled",
    "spent",
    "old",
    "new",
    "only-site",
    "proxied",
    "passing",
];
const CONTACT: &str = "help@example.org";

fn model(name: &str) -> [(&'static str, Pattern); 2] {
    let seed = MODELS.iter().position(|other| *other == name).expect("a model") as u64;
    let weights = if name == "pickled" { "model.pkl" } else { "model.bin" };
    // That one has several ranges.
    let size = if name == "server" { 9 << 20 } else { 100_000 };
    [("config.json", Pattern::new(seed, 70)), (weights, Pattern::new(seed, size))]
}

/// The first machine is the gateway, and jobs run on the second one.
fn start(name: &str, settings: &str) -> Option<Site> {
    let publish =
        |repos: &_| MODELS.iter().for_each(|name| Hub::put(repos, &format!("acme/{name}"), &model(name)));
    let site = Site::new(name, 2, publish)?;
    site.start("--upstream $HUB");
    configure_gateway(&site, &format!("hub.contact={CONTACT} {settings}"));
    Some(site)
}

fn configure_gateway(site: &Site, settings: &str) {
    site.login("root", 0)
        .ok(&format!("hfcache config set {settings}; systemctl restart hfcache; ls /hf/hub"));
    site.wait_ready(true);
}

fn bob(site: &Site) -> Login<'_> {
    site.login("bob", 1).job(Pins::Hub2)
}

/// The last exception of a download says this, and names the contact.
#[track_caller]
fn is_refused(user: &Login<'_>, call: &str, words: &str) {
    let said = user.ok(&format!(
        "python -c 'from huggingface_hub import *\ntry: {call}\nexcept Exception as error: print(error)' 2>/dev/null"
    ));
    assert!(
        said.contains(words) && said.contains(CONTACT) && !said.contains("your connection"),
        "{call}: {said}"
    );
}

fn a_missing_repository_is_not_found(site: &Site) {
    for token in ["", "hf_any"] {
        let exists = format!(
            "HF_TOKEN={token} python -c 'import huggingface_hub as h; print(h.repo_exists(\"bob/new\"))'"
        );
        assert_eq!(bob(site).ok(&exists), "False");
    }
}

fn an_expired_login_is_renewed(site: &Site) {
    site.hub.get("/_gate?repo=acme/gated&tokens=hf_renewed");
    site.hub.get("/_renew?refresh=first&token=hf_renewed");
    let alice = site.login("alice", 1).job(Pins::Hub2);
    alice.ok("mkdir -p .cache/huggingface; cd .cache/huggingface; printf hf_oauth_old >token
              printf '[oauth-user]\\nhf_token = hf_oauth_old\\nrefresh_token = first\\nexpires_at = 1\\n' >stored_tokens");
    alice.fetches("acme/gated", &model("gated"));
    alice.sees(
        "curl -s -w ' %{http_code}' -d refresh_token=first $HF_ENDPOINT/oauth/token",
        "\"invalid_grant\"} 400",
    );
    alice.ok("curl -sf -d client_id=hf -d token=next $HF_ENDPOINT/oauth/revoke");
    assert!(site.hub.get("/_counts").contains("REVOKED next"), "a logout reaches the Hub");
}

fn an_entry_of_an_unknown_type_is_skipped(site: &Site) {
    site.hub.get("/_unknown?repo=acme/unknown");
    bob(site).fetches("acme/unknown", &model("unknown"));
}

fn raw_is_the_file_or_its_pointer(site: &Site) {
    let [(_, config), (_, weights)] = model("new");
    let raw = |path: &str| format!("curl -sf $HF_ENDPOINT/acme/new/raw/main/{path}");
    bob(site).sees(&(raw("config.json") + " | sha256sum"), &config.sha256());
    bob(site).sees(&raw("model.bin"), &format!("oid sha256:{}\nsize {}", weights.sha256(), weights.len));
    assert_eq!(site.hub.count("BYTES acme/new/model.bin"), 0);
}

fn a_rule_is_no_fault_of_the_network(site: &Site) {
    for pins in [Pins::Hub0, Pins::Hub2] {
        let bob = site.login("bob", 1).job(pins);
        is_refused(&bob, "hf_hub_download(\"acme/denied\", \"config.json\")", "may not be downloaded");
        is_refused(&bob, "snapshot_download(\"acme/denied\")", "may not be downloaded");
        is_refused(&bob, "hf_hub_download(\"acme/pickled\", \"model.pkl\")", "because of its type");
    }
}

fn a_failed_content_server_is_left(site: &Site) {
    site.hub.get("/_cdn");
    site.hub.get("/_fail_cdn");
    bob(site).fetches("acme/server", &model("server"));
}

fn a_spent_allowance_stops_neither_downloads_nor_eviction(site: &Site) {
    let root = site.login("root", 0);
    root.ok("hfcache pull acme/old");
    site.hub.get("/_gate?repo=acme/only-site&tokens=hf_site");
    site.hub.get("/_spend?token=hf_site");
    bob(site).fetches("acme/spent", &model("spent"));
    is_refused(&bob(site), "hf_hub_download(\"acme/only-site\", \"model.bin\")", "allowance");
    root.sees("hfcache status --wait 5m", "allowance");
    root.refused("hfcache doctor", "allowance");
    site.hub.get("/_spend");
    site.settle();
    wait::let_pass(Duration::from_secs(1));
    assert!(!root.ok("hfcache evict --unused-for 1s --yes >&2; hfcache ls --quiet").contains("acme/old"));
}

fn a_proxy_that_refuses_fails_the_job_at_once(site: &Site) {
    configure_gateway(site, "hub.proxy=$HUB");
    let bob = bob(site).after("export HF_TOKEN=hf_bob");
    site.hub.get("/_cdn?url=https://files.invalid");
    is_refused(
        &bob,
        "hf_hub_download(\"acme/proxied\", \"model.bin\")",
        "proxy refuses connections to files.invalid",
    );
    site.hub.get("/_tunnel?status=503");
    let mut job = bob.start("exec python $TESTS/fetch.py acme/passing 2>log");
    eventually("the job waits, because that may pass", || {
        assert!(job.try_wait().expect("look at the job").is_none(), "{}", bob.ok("cat log"));
        bob.run("grep 'waiting up to' log").status.success()
    });
    job.kill().and_then(|()| job.wait()).expect("end the job");
}

const CHECKS: &[Check<Site>] = &[
    ("an_expired_login_is_renewed", an_expired_login_is_renewed),
    ("an_entry_of_an_unknown_type_is_skipped", an_entry_of_an_unknown_type_is_skipped),
    ("raw_is_the_file_or_its_pointer", raw_is_the_file_or_its_pointer),
    ("a_failed_content_server_is_left", a_failed_content_server_is_left),
    ("a_proxy_that_refuses_fails_the_job_at_once", a_proxy_that_refuses_fails_the_job_at_once),
];

#[test]
fn the_gateway_understands_the_answers_of_the_hub() {
    let Some(site) = start("answers", "hub.upstream_token=hf_site") else { return };
    Checks::run_all(&site, CHECKS);
}

#[test]
fn clients_understand_the_refusals_of_the_gateway() {
    let rules = "hub.upstream_token=hf_site 'hub.deny=[\"acme/denied\"]' 'hub.deny_files=[\"*.pkl\"]'";
    let Some(site) = start("refusals", rules) else { return };
    Checks::run_all(
        &site,
        &[
            ("a_missing_repository_is_not_found", a_missing_repository_is_not_found),
            ("a_rule_is_no_fault_of_the_network", a_rule_is_no_fault_of_the_network),
            (
                "a_spent_allowance_stops_neither_downloads_nor_eviction",
                a_spent_allowance_stops_neither_downloads_nor_eviction,
            ),
        ],
    );
}

/// Makes the Hub speak HTTP/2, as the real one does.
const WITH_HTTP2: &str = r#"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out ca.pem -subj /CN=hub \
  -days 1 -addext subjectAltName=IP:127.0.0.1 2>/dev/null
mkdir -p /var/lib/nginx
cat >nginx.conf <<END
pid $PWD/nginx.pid; error_log $PWD/nginx.log; events {}
http { access_log off; server {
  listen 127.0.0.1:9443 ssl http2; ssl_certificate $PWD/ca.pem; ssl_certificate_key $PWD/key.pem;
  location / { proxy_pass $HUB; proxy_max_temp_file_size 0; }
} }
END
nginx -e $PWD/nginx.log -c $PWD/nginx.conf >/dev/null 2>&1"#;

#[test]
#[ignore = "daily clients: waits until a connection counts as silent"]
fn a_silent_connection_is_replaced() {
    let Some(site) = start("silent", "") else { return };
    site.login("root", 0).ok(WITH_HTTP2);
    site.hub.get("/_tunnel?port=9443");
    configure_gateway(&site, "hub.proxy=$HUB hub.upstream=https://127.0.0.1:9443 hub.ca=$PWD/ca.pem");
    bob(&site).ok("hf download acme/old config.json");
    let tunnels = site.hub.count("TUNNELS");
    site.hub.get("/_silence");
    bob(&site).ok("hf download acme/new config.json");
    assert!(site.hub.count("TUNNELS") > tunnels);
}

/// Sends the request of each case that has one, and compares status and code. Without a code, clients go by the text.
fn answers_as_in_the_table(hub: &str) {
    let table = std::fs::read(hf::sources().join("hub_answers.json")).expect("read the table");
    let table: Value = serde_json::from_slice(&table).expect("the table is JSON");
    for (name, case) in table.as_object().expect("cases") {
        assert!(case["source"].is_string(), "{name} names no source");
        let Some(path) = case["probe"]["path"].as_str() else { continue };
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "--max-time",
            &wait::HANGS_AFTER.as_secs().to_string(),
            "--output",
            "/dev/null",
            "--noproxy",
            "127.0.0.1",
            "--write-out",
        ]);
        curl.arg("%{http_code}|%header{x-error-code}|%header{x-error-message}").arg(format!("{hub}{path}"));
        curl.args(case["probe"]["token"].as_str().iter().flat_map(|token| ["--oauth2-bearer", token]));
        let answer = hf::successful_output(&curl.output().expect("run curl"));
        let wanted = match case["code"].as_str() {
            Some(code) => format!("{}|{code}|", case["status"]),
            None => format!("{}||{}", case["status"], case["message"].as_str().expect("a message")),
        };
        assert!(answer.starts_with(&wanted), "{name}: {hub} answers {answer}");
    }
}

#[test]
fn the_stand_in_answers_as_in_the_table() {
    let lab = Lab::new("answers-table");
    let repos = lab.dir("upstream").join("repos");
    for name in ["openai-community/gpt2", "meta-llama/Llama-2-7b-hf"] {
        Hub::put(&repos, name, &model("new")[..1]);
    }
    let hub = Hub::start(&repos);
    hub.get("/_gate?repo=meta-llama/Llama-2-7b-hf&tokens=hf_alice");
    answers_as_in_the_table(&hub.endpoint());
}

#[test]
#[ignore = "daily clients: needs huggingface.co itself, not a mirror"]
fn the_real_hub_answers_as_in_the_table() {
    answers_as_in_the_table("https://huggingface.co");
}
