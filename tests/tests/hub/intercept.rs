//! Nodes answer for huggingface.co. Each machine has its own network, hosts file and trust store.

use hfcache_tests::ansible::{HIDE_INSTALLATION, play_on};
use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::certificates::Authority;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, require};
use serde_json::json;
use std::path::Path;

const WEIGHTS: Pattern = Pattern::new(2, 200_000);
const FILES: [(&str, Pattern); 2] = [("config.json", Pattern::new(1, 70)), ("model.bin", WEIGHTS)];
const NAMES: &str = "DNS:huggingface.co,DNS:hf.co";
const STORE: &str = "/etc/ssl/certs/ca-certificates.crt";
const ONE_LINE: &str = "eval \"$(hfcache env)\"";
/// With these, updates of the trust store are quick.
const FEW_AUTHORITIES: &str = "sed -i '20,$d' /etc/ca-certificates.conf; update-ca-certificates --fresh";
const CURL: &str = "curl -sS --fail-with-body";

fn site(name: &str, size: usize, publish: impl FnOnce(&Path)) -> Option<Site> {
    require!(Program("update-ca-certificates"));
    let site = Site::new(name, size, |repos| {
        for name in ["one", "two", "three", "four", "lab", "gated"] {
            Hub::put(repos, &format!("acme/{name}"), &FILES);
        }
        publish(repos);
    })?;
    for machine in 0..size {
        site.login("root", machine).ok("mkdir /run/etc; $TESTS/../machine/own-etc.sh /run/etc");
    }
    Some(site)
}

/// Restarts a node with new settings. Returns the commands that hfcache has printed, except `doctor`.
fn configure(root: &Login<'_>, settings: &str) -> String {
    let output = root.ok(&format!("hfcache config set {settings}; systemctl restart hfcache"));
    let steps = output.lines().filter(|line| line.starts_with("  ") && !line.contains("doctor"));
    Vec::from_iter(steps).join("\n")
}

fn url(name: &str) -> String {
    format!("https://huggingface.co/acme/{name}/resolve/main/model.bin")
}

#[track_caller]
fn gets(user: &Login<'_>, command: &str, url: &str) {
    user.sees(&format!("{command} {url} >got || cat got; sha256sum got"), &WEIGHTS.sha256());
}

/// The levels of what `doctor` says about this.
fn doctor(root: &Login<'_>) -> String {
    root.ok("echo $(hfcache doctor | grep -Eo '^\\w+ +(hub \\w+|intercept)')")
}

/// All that is changed outside of hfcache.
fn system_state(root: &Login<'_>) -> String {
    root.ok(&format!(
        "cat /etc/hosts; ls /usr/local/share/ca-certificates; ls /etc/ssl/certs | cksum; cksum {STORE}"
    ))
}

#[track_caller]
fn is_off(root: &Login<'_>) {
    assert_eq!(root.ok("ss -Hltnp sport = :443 | grep hfcache || true"), "");
    assert_eq!(root.ok("find /var/lib/hfcache -name 'intercept*'"), "");
    assert_eq!(
        root.ok("hfcache env | grep -v GIT_CONFIG_VALUE | grep -E 'CERT|CA_BUNDLE|hf[.]co' || true"),
        ""
    );
    assert_eq!(doctor(root), "");
}

fn a_gateway_fetches_from_the_real_hub(site: &Site) {
    let alice = site.login("alice", 0);
    gets(&alice, "wget -nv -O-", &url("one"));
    gets(&alice, CURL, &url("one").replace("huggingface", "hf"));
    assert_eq!(site.hub.count("GET acme/one/model.bin"), 1);
    let job = alice.job(Pins::Hub2);
    job.fetches("acme/two", &FILES);
    let snapshot = job.after("export HF_ENDPOINT=https://huggingface.co").fetches("acme/three", &FILES);
    assert!(snapshot.starts_with("/hf/hub"), "{snapshot}");
    gets(&alice.after("export https_proxy=http://127.0.0.1:1").after(ONE_LINE), CURL, &url("one"));
}

fn users_have_their_own_rights(site: &Site) {
    let [root, alice, bob] = ["root", "alice", "bob"].map(|user| site.login(user, 0));
    root.ok("hfcache pull acme/lab; hfcache share set /hf/hub/models--acme--lab --group lab");
    site.hub.get("/_gate?repo=acme/gated&tokens=hf_alice");
    gets(&alice, CURL, &url("lab"));
    gets(&alice, &format!("{CURL} --oauth2-bearer hf_alice"), &url("gated"));
    for name in ["lab", "gated"] {
        let endpoint = url(name).replace("https://huggingface.co", "http://127.0.0.1:8610");
        // Root may be a proxy.
        for other in [&bob, &root] {
            let status = |url: &str| other.ok(&format!("curl -sS -o /dev/null -w %{{http_code}} {url}"));
            let refusal = status(&endpoint);
            assert!(["401", "403"].contains(&refusal.as_str()), "{name}: {refusal}");
            assert_eq!(status(&url(name)), refusal);
        }
    }
    alice.refused(&format!("{CURL} -H 'Host: other.example' {}", url("lab")), "only for huggingface.co");
}

fn uploads_are_refused(site: &Site) {
    let alice = site.login("alice", 0).job(Pins::Hub2);
    let upload = "echo 1 >result; hf upload alice/result result";
    alice.after("unset HF_ENDPOINT").refused(upload, "use the HF_ENDPOINT that `hfcache env` sets");
    alice.ok("test ! -e /hf/hub/models--alice--result");
    for (method, path) in [
        ("POST", "-/mounted/api/repos/create"),
        ("GET", "api/models/alice/result/xet-write-token/main"),
        ("POST", "alice/result.git/git-receive-pack"),
    ] {
        alice.refused(&format!("{CURL} -X {method} https://hf.co/{path}"), "nothing was published");
    }
    alice.sees(
        &format!("{CURL} -d paths=config.json https://hf.co/api/models/acme/one/paths-info/main"),
        "oid",
    );
    alice.ok(upload);
}

fn the_authority_is_limited(site: &Site) {
    let root = site.login("root", 0).after("cd /var/lib/hfcache");
    assert_eq!(
        root.ok("echo $(openssl x509 -in intercept-authority.crt -noout -ext nameConstraints)"),
        "X509v3 Name Constraints: critical Permitted: DNS:huggingface.co DNS:hf.co \
         Excluded: IP:0.0.0.0/0.0.0.0 IP:0:0:0:0:0:0:0:0/0:0:0:0:0:0:0:0"
    );
    // Python is as strict since 3.13.
    root.ok("openssl verify -x509_strict -purpose sslserver intercept-secret.pem");
    assert_eq!(root.ok("cat intercept* /run/hfcache/*.json | grep -c 'BEGIN PRIVATE'"), "1");
    assert_eq!(root.ok("stat -c '%U %a' intercept-secret.pem"), "root 600");
    assert_eq!(root.ok("ss -Hltnp sport = :443 | awk '/hfcache/ { print $4 }'"), "127.0.4.43:443");
}

fn users_keep_their_authorities(site: &Site) {
    let carol = site.login("carol", 0);
    let variables = ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS"];
    let plain = carol.json("hfcache env --json --apptainer");
    assert!(variables.iter().all(|name| plain[name] == STORE), "{plain}");
    assert_eq!(plain["APPTAINER_BIND"], format!("/hf,{STORE}"));
    assert_eq!(carol.stored_at_home(), "");

    carol.ok("mkdir own; cp /run/internet.pem own; openssl rehash own");
    let same = variables.map(|name| (name, "own/internet.pem", name));
    for (given, path, printed) in same.into_iter().chain([
        ("CURL_CA_BUNDLE", "own/internet.pem", "CURL_CA_BUNDLE"),
        ("CURL_CA_BUNDLE", "own/internet.pem", "REQUESTS_CA_BUNDLE"),
        ("REQUESTS_CA_BUNDLE", "own", "REQUESTS_CA_BUNDLE"),
        ("SSL_CERT_DIR", "own", "SSL_CERT_FILE"),
    ]) {
        carol.ok(&format!(
            "export {given}=$HOME/{path}; {ONE_LINE}; first=${printed}; {ONE_LINE}; test $first = ${printed}
             for server in 127.0.4.43 127.0.0.99; do
               {CURL} --capath /none --cacert $first --resolve hf.co:443:$server https://hf.co/api/models/acme/one
             done"
        ));
    }
    carol.sees("SSL_CERT_FILE=/none hfcache env", "SSL_CERT_FILE is unchanged");
}

fn a_gateway_never_asks_itself(site: &Site) {
    let [root, alice] = ["root", "alice"].map(|user| site.login(user, 0));
    let missing = format!("{CURL} {}", url("four"));
    configure(&root, "hub.proxy=http://127.0.0.1:3128");
    alice.refused(&missing, "this is not the real Hub");
    root.ok("echo nameserver 127.0.0.2 >/etc/resolv.conf");
    configure(&root, "hub.proxy=");
    alice.refused(&missing, "DNS has no other address");
    gets(&alice, CURL, &url("one"));
    site.settle();
    root.sees("hfcache wanted", "acme/four");
}

const CHECKS: &[Check<Site>] = &[
    ("a_gateway_fetches_from_the_real_hub", a_gateway_fetches_from_the_real_hub),
    ("users_have_their_own_rights", users_have_their_own_rights),
    ("uploads_are_refused", uploads_are_refused),
    ("the_authority_is_limited", the_authority_is_limited),
    ("users_keep_their_authorities", users_keep_their_authorities),
    ("a_gateway_never_asks_itself", a_gateway_never_asks_itself),
];

#[test]
fn it_is_turned_on_and_off() {
    let Some(site) = site("intercept", 1, |_| ()) else { return };
    let root = site.login("root", 0);
    root.ok(FEW_AUTHORITIES);
    let before = system_state(&root);
    site.start("--upstream $HUB");
    is_off(&root);

    let internet = Authority::new(&site.dir("internet"));
    let real = internet.issue_for("hub", NAMES);
    root.ok(&format!(
        "cp {:?} /run/internet.pem; python3 $TESTS/internet.py $HUB {:?} {:?} >/var/log/internet 2>&1",
        internet.file(),
        real.certificate,
        real.key
    ));
    let steps =
        configure(&root, "hub.intercept=true hub.upstream=https://huggingface.co hub.ca=/run/internet.pem");
    assert_eq!(system_state(&root), before);
    assert_eq!(doctor(&root), "FAIL hub names FAIL hub trust ok hub expiry");
    root.ok(&steps);
    assert_eq!(doctor(&root), "ok hub names ok hub trust ok hub expiry");
    let mut checks = Checks::default();
    checks.run_each(&site, CHECKS);

    let steps = configure(&root, "hub.intercept=false");
    assert_eq!(doctor(&root), "FAIL intercept FAIL intercept");
    root.ok(&steps);
    is_off(&root);
    assert_eq!(system_state(&root), before);
    checks.finish();
}

#[test]
fn a_site_has_its_own_certificate_and_a_token() {
    let Some(site) = site("intercept-site", 1, |_| ()) else { return };
    let [root, alice] = ["root", "alice"].map(|user| site.login(user, 0));
    root.ok(FEW_AUTHORITIES);
    site.start("--upstream $HUB");
    let authority = Authority::new(&site.dir("authority"));
    let settings = |names| {
        let issued = authority.issue_for("hub", names);
        let certificate = format!("hub.intercept_certificate={:?}", issued.certificate);
        format!("hub.intercept=true hub.token=secret {certificate} hub.intercept_key={:?}", issued.key)
    };
    root.refused(&format!("hfcache config set {}", settings("DNS:huggingface.co")), "not valid for hf.co");
    root.refused("hfcache config set hub.intercept=true hub.listen=off", "needs the Hub endpoint");
    root.ok(&configure(&root, &settings(NAMES)));
    assert_eq!(root.ok("find /var/lib/hfcache -name 'intercept*'"), "");
    assert_eq!(doctor(&root), "ok hub names FAIL hub trust warn hub expiry");
    root.ok(&format!("cat {:?} >>{STORE}", authority.file()));
    assert_eq!(doctor(&root), "ok hub names ok hub trust warn hub expiry");
    root.sees("hfcache status || true", "the certificate of its Hub endpoint expires");

    root.refused(&format!("{CURL} {}", url("one")), "needs the token");
    gets(&root, &format!("{CURL} --oauth2-bearer secret"), &url("one"));
    site.hub.get("/_gate?repo=acme/gated&tokens=hf_alice");
    alice.refused(&format!("{CURL} --oauth2-bearer secret {}", url("gated")), "error: 40");
    assert_eq!(site.hub.count("TOKEN secret"), 0);
    gets(&alice, &format!("{CURL} --oauth2-bearer hf_alice"), &url("gated"));

    // In a shared directory, the one line sets no endpoint.
    root.ok("hfcache managed off");
    alice.job(Pins::Hub2).fetches("acme/one", &FILES);
}

/// Runs a tool before and after the cluster has the model, each time with an empty home.
fn loads(user: &Login<'_>, tool: &str, script: &str, expected: &str) {
    for _ in ["missing", "cached"] {
        user.ok("find . -mindepth 1 -delete");
        user.after(ONE_LINE).sees(script, expected);
    }
    let copies = if user.stored_at_home().is_empty() { "none" } else { "a full copy" };
    hf::check_tool(&format!("| {tool} † | loads | loads | | | {copies} |"));
}

fn wget(alice: &Login<'_>) {
    loads(alice, "`wget`", &format!("wget {}; sha256sum model.bin", url("one")), &WEIGHTS.sha256());
}

fn polars(alice: &Login<'_>) {
    let script = "import polars; print(polars.read_parquet('hf://datasets/acme/rows/*.parquet')['n'].sum())";
    loads(&alice.using(Pins::Polars), "polars with `hf://`", &format!("python -c {script:?}"), "19999900000");
}

fn torch(alice: &Login<'_>) {
    let call = "torch.hub.load_state_dict_from_url";
    let script = format!("python -c \"import torch; print({call}('{}'))\"", url("torch"));
    loads(&alice.using(Pins::Torch), &format!("`{call}`"), &script, "{'w': tensor([0, 1, 2])}");
}

fn node(alice: &Login<'_>) {
    let script = "fetch(process.argv[1]).then(got => stream.Readable.from(got.body).pipe(process.stdout))";
    loads(
        alice,
        "`fetch` of Node",
        &format!("node -e '{script}' {} | sha256sum", url("two")),
        &WEIGHTS.sha256(),
    );
}

fn rust(alice: &Login<'_>) {
    let get = |version, name| format!("{:?} get {version} acme/{name} --new model.bin", hf::hub_user());
    loads(alice, "`hf-hub` 0.4, `tokio::Api::new`", &get("0.4-tokio", "three"), &WEIGHTS.sha256());
    alice.ok("rm -r .cache");
    for version in ["0.4", "0.5"] {
        for name in ["three", "four"] {
            alice.after(ONE_LINE).refused(&get(version, name), "UnknownIssuer");
        }
    }
    hf::check_tool("| `hf-hub` 0.4 and 0.5, `sync::Api::new` † | fails | fails | | | |");
}

#[test]
#[ignore = "daily clients: installs PyTorch and polars"]
fn tools_work_unchanged() {
    require!(Program("node"));
    let Some(site) = site("intercept-tools", 2, |repos| {
        let tables = "import polars\nfor i in 0, 100000: \
                      polars.DataFrame({'n': range(i, i + 100000)}).write_parquet(f'{i}.parquet')";
        let weights = "import torch; torch.save({'w': torch.arange(3)}, 'model.bin')";
        for (pins, repo, script) in
            [(Pins::Polars, "datasets/acme/rows", tables), (Pins::Torch, "acme/torch", weights)]
        {
            std::fs::create_dir_all(repos.join(repo)).expect("create a repository");
            let mut python = std::process::Command::new(pins.program("python"));
            hf::successful_output(
                &python.args(["-c", script]).current_dir(repos.join(repo)).output().expect("run Python"),
            );
        }
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    let root = site.login("root", 1);
    root.ok(&configure(&root, "hub.intercept=true"));
    site.wait_ready(true);
    Checks::run_all(
        &site.login("alice", 1),
        &[("wget", wget), ("polars", polars), ("torch", torch), ("node", node), ("rust", rust)],
    );
}

#[test]
#[ignore = "release platforms: runs seven playbooks"]
fn the_role_does_and_undoes_the_steps() {
    let Some(site) = site("intercept-role", 1, |_| ()) else { return };
    let root = site.login("root", 0);
    root.ok(&format!("{HIDE_INSTALLATION}; update-ca-certificates --fresh"));
    let before = system_state(&root);
    let play = |playbook, is_on: bool| {
        let variables = json!({
            "hfcache_hub_intercept": is_on,
            "hfcache_hub_upstream": site.hub.endpoint(),
            "hfcache_discard": true,
            "hfcache_managed": false,
        });
        play_on(site.machine(0), playbook, &variables)
    };
    play("site.yml", true);
    site.wait_ready(true);
    gets(&site.login("alice", 0), CURL, &url("one"));
    assert_eq!(play("site.yml", true), 0);
    let announced = play("site.yml --check", false);
    assert_eq!(doctor(&root), "ok hub names ok hub trust ok hub expiry");
    assert_eq!(play("site.yml", false), announced);
    is_off(&root);
    assert_eq!(system_state(&root), before);
    root.ok("! grep 'intercept = true' /var/lib/hfcache/hfcache.toml");

    play("site.yml --check", true);
    assert_eq!(system_state(&root), before);
    play("site.yml -e hfcache_managed=true", true);
    site.wait_ready(true);
    assert_eq!(root.json("hfcache managed status --json")["managed"], true);
    gets(&site.login("alice", 0), CURL, &url("two"));
    play("remove.yml", true);
    assert_eq!(system_state(&root), before);
    assert_eq!(root.ok("ls /var/lib/hfcache"), "");
}
