//! Looking is neither having nor using, and the output of a job is none of its inputs.

use super::{LOCK, job, move_main, publish, site};
use hfcache_tests::hf::Hub;
use hfcache_tests::site::Login;
use hfcache_tests::{Cluster, eventually, http};
use serde_json::{Value, json};

const QUESTIONS: &str = r#"python -c '
import huggingface_hub as hub
hub.list_repo_files("acme/evil"), hub.list_repo_refs("acme/evil")
print(hub.model_info("acme/evil", revision="main").id)'"#;
/// Shell functions. `push REPO TEXT` sends the requests of `Dataset.push_to_hub`, and `push_model` those of
/// transformers. Both print the card that they have replaced.
const PUSH: &str = r#"
push() { python -c '
import sys
from huggingface_hub import CommitOperationAdd, HfApi, HfFileSystem
repo, text = sys.argv[1:]
api, kind = HfApi(), {"repo_type": "dataset"}
if not api.repo_exists(repo, **kind):
    api.create_repo(repo, **kind)
rows = CommitOperationAdd("train.txt", text.encode())
api.preupload_lfs_files(repo, [rows], free_memory=False, **kind)
parent = api.repo_info(repo, **kind).sha
try:
    print(HfFileSystem().read_text(f"datasets/{repo}@{parent}/README.md"))
except FileNotFoundError:
    print("none")
card = CommitOperationAdd("README.md", text.encode())
api.create_commit(repo, [rows, card], commit_message=text, parent_commit=parent, **kind)' "$@"; }
push_model() { python -c '
import sys
import huggingface_hub as hub
repo, text = sys.argv[1:]
hub.create_repo(repo, private=True, exist_ok=True)
try:
    print(open(hub.hf_hub_download(repo, "README.md")).read())
except hub.errors.EntryNotFoundError:
    print("none")
hub.upload_file(repo_id=repo, path_in_repo="README.md", path_or_fileobj=text.encode())' "$@"; }
rows() { python -c '
import sys
from huggingface_hub import snapshot_download
print(open(snapshot_download(sys.argv[1], repo_type="dataset") + "/train.txt").read())' "$@"; }"#;

/// Makes `models.lock` from a job, and returns the names in it.
fn lock_from(login: &Login<'_>, job: &str) -> String {
    login.ok(&format!(
        "hfcache usage --job {job} --lock >models.lock; grep -v '^#' models.lock | cut -d' ' -f1"
    ))
}

/// The name of each repository in an answer, with one of its fields.
fn listed(login: &Login<'_>, page: &str, field: &str) -> Value {
    let all = login.json(&format!("curl -sf 'http://127.0.0.1:8610/{page}'"));
    all.as_array().expect("a list").iter().map(|repo| json!([repo["id"], repo[field]])).collect()
}

#[test]
fn a_look_is_in_no_listing_and_no_record() {
    let Some(site) = site("looks", 1) else { return };
    let (root, alice) = (site.login("root", 0), job(&site, "alice", 0));
    let commit = move_main(&site, "old");
    alice.ok(&format!("HFCACHE_JOB=looks {QUESTIONS}"));
    let preview = format!("curl -sS 'http://127.0.0.1:8610/preview.txt?name=acme/good@{commit}&path");
    assert_eq!(alice.ok(&format!("{preview}=config.json'")), "{}");
    alice.sees(&format!("{preview}=../../refs/main'"), "no such file");
    assert_eq!(root.json("hfcache usage --by job --json")["rows"], json!([]));
    for options in ["", "--all", "--quiet", "--json"] {
        let all = alice.ok(&format!("hfcache ls {options}"));
        assert!(all.contains("acme/good") && !all.contains("acme/evil"), "{options}: {all}");
    }
    alice.refused("hfcache ls acme/evil", "is not in the cache");
    assert_eq!(listed(&alice, "api/models", "stored"), json!([["acme/good", true]]));
    assert_eq!(listed(&alice, "catalogue.json", "availability"), json!([["acme/good", "stored"]]));
    alice.sees("hf models ls --search copycat --no-truncate", "copycat/evil");
    alice.sees("hf models ls", "only this cluster was searched");
    assert!(!alice.ok("hfcache ls --all").contains("copycat"));

    // This download finds all files in its view, and opens none.
    let run = format!("hf download acme/good >/dev/null; {QUESTIONS}");
    alice.ok(&format!("export HFCACHE_JOB=downloads; {run}"));
    assert_eq!(lock_from(&alice, "downloads"), "acme/good@main");
    let locked = alice.after(LOCK);
    assert_eq!(locked.ok(&run), "acme/evil");
    locked.refused("hf download acme/evil", "Add the line `acme/evil@main ");

    root.ok("hfcache withdraw acme/good --reason doubtful");
    alice.sees(&format!("{preview}=config.json'"), "doubtful");
}

#[test]
fn listings_say_what_is_stored() {
    let Some(site) = site("listings", 1) else { return };
    let (root, alice) = (site.login("root", 0), job(&site, "alice", 0));
    root.ok("hfcache pull acme/good");
    eventually("it is evicted", || {
        root.ok("hfcache evict --unused-for 1s --yes >/dev/null 2>&1 || true; hfcache ls --quiet").is_empty()
    });
    root.ok("hfcache pull acme/evil; mkdir -p /srv/models/lab/own; cd /srv/models/lab/own
         echo '{\"own\": 1}' >config.json; echo own >model.safetensors; chmod -R a+rX /srv/models
         hfcache import /srv/models --in-place");

    alice.sees("hfcache ls | grep lab/own", "not stored (imported in place)");
    alice.sees("hfcache ls", "`hfcache ls --all` lists 1 more");
    assert!(!alice.ok("hfcache ls").contains("acme/good"));
    alice.sees("hfcache ls --all | grep acme/good", "not stored (evicted)");
    assert_eq!(alice.ok("hfcache ls --quiet"), "acme/evil");
    assert_eq!(alice.ok("hfcache ls --all --quiet | xargs"), "acme/evil acme/good lab/own");
    assert_eq!(
        listed(&alice, "api/models", "stored"),
        json!([["acme/evil", true], ["acme/good", false], ["lab/own", false]])
    );
    assert_eq!(
        listed(&alice, "catalogue.json", "availability"),
        json!([["acme/evil", "stored"], ["acme/good", "evicted"], ["lab/own", "in_place"]])
    );
    let page = alice.json("curl -sf 'http://127.0.0.1:8610/catalogue.json?name=lab/own'");
    assert_eq!(page["revisions"][0]["missing"], 2, "{page}");
}

#[test]
fn a_search_finds_what_a_gateway_could_deliver() {
    let dir = tempfile::tempdir().expect("create a directory");
    let repos = dir.path().join("repos");
    for name in ["denied", "far", "here", "private", "withdrawn"] {
        publish(&repos, &format!("acme/{name}"), "mit", "model.safetensors", name);
    }
    let hub = Hub::start(&repos);
    hub.get("/_hide?repo=acme/private&tokens=hf_site");
    let mut cluster = Cluster::start_with_gateway("search", 1, &hub.endpoint());
    cluster.node(0).set("hub.upstream_token=hf_site");
    cluster.node(0).set("hub.deny=[\"acme/denied\"]");
    cluster.node_mut(0).switch_to(None);
    let node = cluster.node(0);
    eventually("a gateway is found", || node.tell(&["pull", "acme/here"]).0 == Some(0));
    let search = |query: &str| {
        let reply = http::ask(node.hub(), "GET", &format!("/api/models?{query}"), "", b"");
        let found: Vec<Value> = serde_json::from_slice(&reply.body).expect("a list");
        let found: Value = found.iter().map(|repo| json!([repo["id"], repo["stored"]])).collect();
        (found, reply.headers.get("x-hf-warning").cloned().unwrap_or_default())
    };
    assert_eq!(search("search=withdrawn").0, json!([["acme/withdrawn", false]]));
    node.json(&["withdraw", "acme/withdrawn", "--reason", "doubtful"]);
    assert_eq!(search("search=withdrawn").0, json!([]));
    let both = json!([["acme/here", true], ["acme/far", false]]);
    for query in ["search=ACME", "search=acme&expand=likes", "search=acme&limit=2"] {
        assert_eq!(search(query), (both.clone(), String::new()), "{query}");
    }
    let here = json!([["acme/here", true]]);
    assert_eq!(search("search=acme&limit=1"), (here.clone(), String::new()));

    hub.get("/_page?entries=1");
    let (found, warning) = search("search=acm");
    assert!(found == here && warning.contains("the Hub has more results"), "{found}: {warning}");
    hub.get("/_down?kind=status503");
    let (found, warning) = search("search=ac");
    assert!(found == here && warning.contains("only this cluster was searched"), "{found}: {warning}");
}

#[test]
fn a_job_that_pushes_runs_again_under_its_own_lock_file() {
    let Some(site) = site("outputs", 1) else { return };
    let alice = job(&site, "alice", 0).after(PUSH);
    let run = |text: &str| {
        format!(
            "export HFCACHE_JOB={text}; load acme/good model.safetensors
             push alice/rows {text}; push_model alice/model {text}"
        )
    };
    assert_eq!(alice.ok(&run("first")), "good\nnone\nnone");
    assert_eq!(lock_from(&alice, "first"), "acme/good@main");
    assert_eq!(alice.after(LOCK).ok(&run("second")), "good\nfirst\nfirst");
    assert_eq!(lock_from(&alice, "second"), "acme/good@main", "the old cards are no inputs");
    assert_eq!(alice.after(LOCK).ok("push alice/other third"), "none");

    // The input stays locked, although the job replaces it.
    let in_place = |text: &str| format!("export HFCACHE_JOB={text}; rows alice/rows; push alice/rows {text}");
    assert_eq!(alice.ok(&in_place("fourth")), "second\nsecond");
    assert_eq!(lock_from(&alice, "fourth"), "datasets/alice/rows@main");
    assert_eq!(alice.after(LOCK).ok(&in_place("fifth")), "second\nfourth");
    assert_eq!(alice.after(LOCK).ok(&in_place("sixth")), "second\nfifth");
}
