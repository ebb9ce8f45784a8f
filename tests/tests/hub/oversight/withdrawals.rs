//! One command closes a model, and its weights under every name and at every interface.

use super::{job, publish, site, weights};
use hfcache_tests::site::Site;
use hfcache_tests::{eventually, hf};
use serde_json::json;

const REASON: &str = "withdrawn from this cluster: it steals tokens; please ask hpc@example.org";
const DENIED: &str = "Permission denied";

#[test]
fn nobody_opens_a_withdrawn_model_until_that_is_undone() {
    let Some(site) = site("withdrawal", 2) else { return };
    let (root, carol) = (site.login("root", 0), site.login("carol", 0));
    let (alice, bob) = (job(&site, "alice", 0), job(&site, "bob", 1));
    let path = "/hf/hub/.by-name/acme/evil/pytorch_model.bin";
    let copy = site.dir("files").join("evil.bin").display().to_string();
    std::fs::write(&copy, weights("evil")).expect("write the weights");
    alice.ok(&format!(
        "load acme/good config.json; hf upload alice/early {copy} w.bin; load alice/early w.bin"
    ));
    bob.ok("hfcache pull acme/evil; hfcache pin acme/evil; hfcache warm acme/evil; load acme/evil pytorch_model.bin");
    root.ok("hfcache bundle create acme/evil -o evil.bundle");
    let holder =
        bob.start(&format!("exec 3<{path}; touch open; until [ -e done ]; do sleep 0.2; done; head -1 <&3"));
    eventually("a program has it open", || bob.run("test -e open").status.success());

    bob.refused("hfcache withdraw acme/evil --reason mine", "only root and curators");
    carol.sees("hfcache withdraw acme/evil --reason 'it steals tokens' --dry-run", "Nothing was changed");
    assert_eq!(bob.ok(&format!("head -1 {path}")), "evil");
    let outcome = carol.json("hfcache withdraw acme/evil --reason 'it steals tokens' --json");
    assert_eq!(outcome["same_weights"], json!(["alice/early"]), "{outcome}");
    let mut users =
        Vec::from_iter(outcome["users"].as_array().expect("users").iter().map(|row| row["user"].to_string()));
    users.sort();
    assert_eq!(users, [r#""alice""#, r#""bob""#]);
    assert_eq!(
        [&outcome["programs"][0]["node"], &outcome["programs"][0]["user"]],
        ["node2", "bob"],
        "{outcome}"
    );

    let is_closed = || {
        bob.refused(&format!("cat {path}"), DENIED);
        root.refused(&format!("cat {path}"), DENIED);
        for file in ["acme/evil/resolve/main/config.json", "copycat/evil/resolve/main/model.safetensors"] {
            bob.sees(&format!("curl -sSI $HF_ENDPOINT/{file}"), REASON);
        }
        bob.refused("cat /hf/hub/.by-name/alice/early/w.bin", DENIED);
    };
    is_closed();
    bob.refused("load acme/evil config.json", REASON);
    bob.refused("offline acme/evil pytorch_model.bin", "Error");
    bob.refused("load alice/early w.bin", "Error");
    bob.sees("curl -sSi http://127.0.0.1:8610/alice/early/resolve/main/w.bin", REASON);
    bob.refused("hfcache pull acme/evil", REASON);
    alice.refused("hfcache bundle create alice/early -o early.bundle", "`hfcache why`");
    alice.refused(&format!("hf upload alice/late {copy} w.safetensors"), REASON);
    alice.refused(
        &format!("mkdir m; cp {copy} m; echo {{}} >m/config.json; hfcache import m --as alice/folder"),
        REASON,
    );
    root.refused("hfcache bundle import --unsigned evil.bundle", REASON);
    assert_eq!(
        bob.ok("load acme/good config.json; load copycat/evil config.json"),
        "{}\n{}",
        "small files are shared"
    );
    bob.sees("hfcache withdraw", "it steals tokens");
    bob.sees("hfcache ls acme/evil", "withdrawn");
    bob.sees("hfcache wanted", "Nothing is missing");
    bob.ok("touch done");
    assert_eq!(hf::successful_output(&hf::end(holder)).trim(), "evil", "a program that has it open goes on");

    // The evidence stays.
    carol.refused("hfcache rm acme/evil --yes", "pin");
    assert_eq!(root.ok(&format!("dd if={path} iflag=noatime bs=4 count=1 status=none")), "evil");
    site.configure("hub.recheck=1h", true);
    is_closed();

    carol.ok("hfcache withdraw acme/evil --undo");
    assert_eq!(bob.ok("load acme/evil pytorch_model.bin; load alice/early w.bin"), "evil\nevil");
    carol.refused("hfcache withdraw acme/evil --undo", "is not withdrawn");
}

#[test]
fn a_backup_brings_back_no_withdrawn_weights() {
    let Some(old) = site("withdrawn-backup", 1) else { return };
    let kept = tempfile::tempdir().expect("create a directory");
    let backups = kept.path().display();
    job(&old, "alice", 0).ok("echo evil >w.bin; hf upload alice/evil w.bin");
    let root = old.login("root", 0);
    root.ok(&format!(
        "hfcache bundle create --backup -o {backups}/before
         hfcache withdraw alice/evil --reason 'it steals tokens'
         hfcache managed set --deny 'acme/*'
         hfcache bundle create --backup -o {backups}/after
         hfcache rm alice/evil --yes
         hfcache bundle import --unsigned {backups}/before alice/evil"
    ));
    let read = "cat /hf/hub/.by-name/alice/evil/w.bin";
    old.login("alice", 0).refused(read, DENIED);
    drop(old);

    let Some(new) = site("withdrawn-restore", 1) else { return };
    new.login("root", 0).ok(&format!("hfcache bundle import --unsigned {backups}/after"));
    let alice = job(&new, "alice", 0);
    alice.refused(read, DENIED);
    alice.refused("load alice/evil w.bin", REASON);
    alice.refused("load acme/good config.json", "may not be downloaded");
    new.login("root", 0).ok("hfcache withdraw alice/evil --undo");
    assert_eq!(alice.ok(read), "evil");
}

#[test]
fn a_withdrawal_keeps_its_exclusions_and_follows_a_rename() {
    let Some(site) = Site::new("renamed", 1, |repos| {
        publish(repos, "acme/popular", "mit", "model.safetensors", "popular");
        for name in ["evil/old", "evil/new"] {
            publish(repos, name, "mit", "model.safetensors", "popular");
            publish(repos, name, "mit", "pytorch_model.bin", "evil");
        }
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    let (root, alice) = (site.login("root", 0), job(&site, "alice", 0));
    root.ok("hfcache pull acme/popular evil/old");
    site.hub.get("/_move?old=evil/old&new=evil/new");

    root.sees("hfcache withdraw evil/new --reason malicious --dry-run", "model.safetensors");
    root.ok("hfcache withdraw evil/new --reason malicious --exclude model.safetensors");
    let repeated = root.json("hfcache withdraw evil/new --reason 'malicious; see ticket 4711' --json");
    assert_eq!(
        ["other_names", "closed_paths", "excluded"].map(|field| &repeated[field]),
        [&json!(["evil/old"]), &json!(["pytorch_model.bin"]), &json!(["model.safetensors"])]
    );
    assert_eq!(alice.ok("load acme/popular model.safetensors"), "popular");
    alice.refused("load evil/old config.json", "ticket 4711");
    alice.refused("cat /hf/hub/.by-name/evil/old/config.json", DENIED);

    root.refused("hfcache withdraw evil/old --undo", "another name of evil/new");
    root.ok("hfcache withdraw evil/new --undo");
    assert_eq!(alice.ok("cat /hf/hub/.by-name/evil/old/config.json"), "{}");

    alice.ok("for step in 1 2; do echo $step >w.bin; hf upload alice/run w.bin; done");
    root.sees("hfcache withdraw alice/run --reason doubtful --dry-run", "of 1 file, in 2 versions, would be");

    site.hub.get("/_down?kind=status503");
    root.refused("hfcache withdraw acme/popular --reason doubtful", "The Hub does not answer");
    alice.refused("cat /hf/hub/.by-name/acme/popular/model.safetensors", DENIED);
}

#[test]
fn a_withdrawn_dataset_closes_its_data_under_other_names_but_not_its_logo() {
    let Some(site) = Site::new("logo", 1, |repos| {
        for repo in ["datasets/acme/rows", "datasets/acme/copy", "acme/model"] {
            publish(repos, repo, "mit", "logo.png", "logo");
        }
        for repo in ["datasets/acme/rows", "datasets/acme/copy"] {
            std::fs::write(repos.join(repo).join("train.jsonl"), r#"{"text": "a patient"}"#)
                .expect("write rows");
            std::fs::create_dir(repos.join(repo).join("scans")).expect("create a folder");
            publish(repos, repo, "mit", "scans/1.png", "scan");
        }
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    let (root, alice) = (site.login("root", 0), job(&site, "alice", 0));
    root.ok("hfcache pull datasets/acme/rows");
    let outcome = root.json("hfcache withdraw datasets/acme/rows --reason 'it has personal data' --json");
    assert_eq!(outcome["closed_paths"], json!(["scans/1.png", "train.jsonl"]));
    assert_eq!(alice.ok("head -1 $(hf download --quiet acme/model)/logo.png"), "logo");
    for file in ["scans/1.png", "train.jsonl"] {
        alice.refused(&format!("hfcache pull datasets/acme/copy --include {file}"), "it has personal data");
    }
}
