//! A checkpoint of the real Trainer keeps all its files on each way into and out of a cluster.

use hfcache_tests::hf::Pins;
use hfcache_tests::site::Site;
use serde_json::Value;

const TRAINER: &str = "python $TESTS/tools/trainer_user.py";

fn empty_site(name: &str) -> Option<Site> {
    let site =
        Site::new(name, 1, |repos| std::fs::create_dir_all(repos).expect("create the Hub's directory"))?;
    site.start("");
    Some(site)
}

#[track_caller]
fn resumes(site: &Site, repo: &str, wanted: &Value) {
    let alice = site.login("alice", 0).job(Pins::Libraries2);
    let seen = alice.json(&format!("{TRAINER} resume {repo} /hf/hub/.by-name/{repo}"));
    assert_eq!([&seen[0], &seen[1]], [wanted, wanted], "{repo} by name and by path");
}

#[test]
fn training_resumes_after_an_upload_an_import_a_bundle_and_a_restore() {
    let Some(site) = empty_site("trained") else { return };
    let alice = site.login("alice", 0).job(Pins::Libraries2);
    let wanted = alice.json(&format!("{TRAINER} train checkpoint"));
    assert_eq!(wanted["optimizer step"], 8);
    assert!(wanted["files"]["optimizer.pt"].is_string(), "{wanted}");

    alice.ok("hf upload alice/uploaded checkpoint");
    resumes(&site, "alice/uploaded", &wanted);
    let root = site.login("root", 0);
    root.ok("hfcache import ../alice/checkpoint --as lab/imported --public");
    resumes(&site, "lab/imported", &wanted);

    let disk = tempfile::tempdir().expect("create a directory");
    let carried = disk.path().display();
    root.ok(&format!(
        "hfcache bundle create alice/uploaded -o {carried}/bundle
         hfcache bundle create --backup -o {carried}/backup; hfcache bundle verify {carried}/backup"
    ));
    drop(site);
    for (name, repos) in
        [("bundle", &["alice/uploaded"][..]), ("backup", &["alice/uploaded", "lab/imported"])]
    {
        let Some(other) = empty_site(name) else { return };
        other.login("root", 0).ok(&format!("hfcache bundle import --unsigned {carried}/{name}"));
        repos.iter().for_each(|repo| resumes(&other, repo, &wanted));
    }
}
