//! What owners do with their repositories beyond commits, as ordinary users of real nodes.

use hfcache_tests::Checks;
use hfcache_tests::hf::Pins;
use hfcache_tests::site::Site;

const CHECKS: &str = "ranks links wording pulls history cards twins lfs";
const ENDPOINT: &str = "http://127.0.0.1:8610";

#[test]
fn in_a_managed_cache() {
    owners("owners-managed", "", "");
}

#[test]
fn in_a_shared_directory() {
    owners("owners-shared", "--unmanaged", "--endpoint");
}

fn owners(name: &str, init: &str, env: &str) {
    let Some(site) = Site::new(name, 2, |repos| std::fs::create_dir_all(repos).expect("create a directory"))
    else {
        return;
    };
    site.start(init);
    let client = |pins, env: &str, checks: &str| {
        let alice = site.login("alice", 1).using(pins);
        let passed =
            alice.ok(&format!("eval \"$(hfcache env {env})\"; python $TESTS/owner_user.py {checks}"));
        assert_eq!(passed.trim(), checks);
    };
    let mut checks = Checks::default();
    checks.run("the client", || client(Pins::Hub2, env, CHECKS));
    checks.run("xet", || client(Pins::Hub2, "--endpoint", "xet"));
    checks.run("access requests", || client(Pins::Newest, env, "requests"));
    checks.run("gates", || gates(&site));
    checks.finish();
}

fn gates(site: &Site) {
    let curl = format!("ask() {{ curl -sS --fail-with-body -X $1 {ENDPOINT}/$2 -d \"${{3:-}}\"; }}");
    let [alice, bob, carol] = ["alice", "bob", "carol"].map(|user| site.login(user, 0).after(&curl));
    let api = "api/models/lab/gated";
    let set = |settings: &str| format!("ask PUT {api}/settings '{settings}'");
    let decide = |status: &str| {
        format!(r#"ask POST {api}/user-access-request/handle '{{"user":"bob","status":"{status}"}}'"#)
    };
    let commit = |path: &str, content: &str| {
        let header = r#"{"key":"header","value":{"summary":"s"}}"#;
        let file = format!(r#"{{"key":"file","value":{{"path":"{path}","content":"{content}"}}}}"#);
        alice.ok(&format!("ask POST {api}/commit/main '{header}\n{file}'"));
    };
    // On the other node, through the endpoint and in the mount.
    let reads = |user: &'static str, path: &str| {
        let login = site.login(user, 1).after("eval \"$(hfcache env)\"");
        let cat = |cache| format!("cat {cache}/models--lab--gated/snapshots/*/{path}");
        let get = format!("curl -f {ENDPOINT}/lab/gated/resolve/main/{path}");
        let ways = [get, cat("/hf/hub"), cat("$HF_HUB_CACHE")].map(|way| login.run(&way).status.success());
        assert_eq!(ways, [ways[0]; 3], "{user} reads {path}");
        ways[0]
    };
    alice.ok(r#"ask POST api/repos/create '{"name":"gated","organization":"lab"}'"#);
    commit("old", "b2xk");
    assert!(reads("bob", "old"));
    alice.refused(&set(r#"{"gated":"always"}"#), "auto, manual or false");
    alice.ok(&set(r#"{"gated":"manual"}"#));
    let info = carol.json(&format!("ask GET {api}"));
    assert!(info["gated"] == "manual" && info["private"] == false, "{info}");
    bob.refused(&format!("ask GET {api}/auth-check"), "lab/gated/ask-access");
    bob.sees("ask POST lab/gated/ask-access", "pending");
    bob.refused(&decide("accepted"), "403");
    assert!(!reads("bob", "old"));

    carol.sees(&format!("ask GET {api}/user-access-request/pending"), "\"bob\"");
    carol.ok(&decide("accepted"));
    commit("new", "bmV3");
    assert!(reads("bob", "old") && reads("bob", "new") && reads("carol", "new"));
    bob.refused(&set(r#"{"gated":false}"#), "403");
    alice.ok(&set(r#"{"private":true}"#));
    assert!(!reads("bob", "new"));
    alice.ok(&set(r#"{"private":false,"gated":"auto"}"#));
    assert!(reads("bob", "new"));
    alice.ok(&decide("rejected"));
    bob.sees("ask POST lab/gated/ask-access", "rejected");
    assert!(!reads("bob", "new"));

    alice.ok(&decide("accepted"));
    alice.ok(&set(r#"{"gated":false,"private":true}"#));
    bob.refused("ask POST lab/gated/ask-access", "takes no access requests");
    assert!(!reads("bob", "new"));
    alice.ok(&set(r#"{"private":false}"#));
    commit("open", "b3Bl");
    assert!(reads("bob", "new") && reads("bob", "open"));

    // Under her own name, it is not for her colleagues.
    alice.ok(r#"ask POST api/repos/create '{"name":"own","gated":"auto"}'"#);
    let own = "cat /hf/hub/models--alice--own/snapshots/*/.gitattributes";
    carol.refused("ls /hf/hub/models--alice--own/", "Permission denied");
    carol.sees("ask POST alice/own/ask-access", "accepted");
    carol.sees(own, "lfs");
    alice.sees(own, "lfs");
}
