//! Who can read what comes in: private uploads, what their owners share, and imports.

use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Checks, eventually};
use serde_json::json;
use std::path::Path;

const USERS: [&str; 3] = ["alice", "bob", "carol"];
const ENDPOINT: &str = "http://127.0.0.1:8610";

/// The users who can read a file of a repository. The mount and the endpoint must agree.
fn readers(site: &Site, repo: &str, file: &str) -> String {
    let dir = format!("/hf/hub/models--{}", repo.replace('/', "--"));
    let reads = |user: &&'static str| {
        let ways = [
            format!("cat {dir}/snapshots/*/{file}"),
            format!("curl -f {ENDPOINT}/{repo}/resolve/main/{file}"),
        ];
        let [mount, endpoint] = ways.map(|way| site.login(user, 0).run(&way).status.success());
        assert_eq!(mount, endpoint, "{user} reads {repo}");
        mount
    };
    Vec::from_iter(USERS.into_iter().filter(reads)).join(" ")
}

fn uploader<'a>(site: &'a Site, user: &'static str, env: &str) -> Login<'a> {
    site.login(user, 0)
        .using(Pins::Hub2)
        .after(&format!("eval \"$(hfcache env {env})\"; export HF_TOKEN=hf_any"))
}

fn private_means_only_me(site: &Site, env: &str) {
    let (alice, bob) = (uploader(site, "alice", env), site.login("bob", 0));
    let thesis = || readers(site, "alice/thesis", "notes");
    alice.ok("echo a >notes; hf upload alice/thesis notes --private; hf upload lab/plans notes --private");
    assert_eq!((thesis(), readers(site, "lab/plans", "notes")), ("alice".into(), "alice carol".into()));
    let about = alice.json(&format!("curl -f {ENDPOINT}/api/models/alice/thesis"));
    assert_eq!((&about["private"], about["gated"].as_str()), (&json!(true), None));
    alice.sees("hfcache ls", "only for alice");
    alice.sees("hfcache why alice/thesis", "`hfcache share repo alice/thesis` shows who may read it");
    for path in
        ["alice/thesis", "/hf/hub/models--alice--thesis/refs/main", "/hf/hub/models--alice--thesis/none"]
    {
        bob.refused(&format!("hfcache why {path}"), "its repository is private or gated");
    }
    for options in ["", "-q", "--json"] {
        let listed = bob.ok(&format!("hfcache ls {options} 2>&1"));
        assert!(!listed.contains("thesis") && !listed.contains("denied"), "{listed}");
    }

    let share = |options: &str| alice.ok(&format!("hfcache share repo alice/thesis {options}"));
    assert_eq!(share("--user bob --dry-run"), "alice/thesis would be readable for alice, bob.");
    assert_eq!(thesis(), "alice");
    assert_eq!(
        share("--user bob --group librarians"),
        "alice/thesis is readable for alice, bob, group librarians."
    );
    alice.ok("echo b >more; hf upload alice/thesis more");
    assert_eq!(readers(site, "alice/thesis", "more"), "alice bob carol");
    assert_eq!(
        bob.json("hfcache ls alice/thesis --json")[0]["readers"],
        json!({ "users": [61001, 61002], "groups": [62002] })
    );
    bob.refused("hfcache share repo alice/thesis --public", "only ");
    alice.refused("hfcache share repo alice/thesis --user alice --remove", "can always read it");
    share("--group librarians --remove");
    assert_eq!(thesis(), "alice bob");
    share("--user bob --remove");
    assert_eq!(thesis(), "alice");
    share("--public");
    assert_eq!(thesis(), "alice bob carol");
    alice.refused("hfcache share repo alice/thesis --user bob", "everybody can read");
    share("--public --remove");
    share("--user bob");
    assert_eq!(thesis(), "alice bob");

    alice.ok("hfcache share repo lab/plans --user bob");
    assert_eq!(readers(site, "lab/plans", "notes"), "alice bob carol");
    alice.ok("hfcache share repo lab/plans --user bob --remove");
    assert_eq!(readers(site, "lab/plans", "notes"), "alice carol");
}

fn doctor_names_what_is_private_in_name_only(site: &Site) {
    let root = site.login("root", 0);
    uploader(site, "alice", "").ok("echo a >notes; hf upload alice/old notes");
    // What earlier releases have made of a private upload.
    root.ok("hfcache share set /hf/hub/models--alice--old --group lab");
    root.sees("hfcache share ls", "group lab    /hf/hub/models--alice--old");
    assert!(!site.login("bob", 0).ok("hfcache share ls").contains("alice--old"));
    root.refused("hfcache share clear /hf/hub/models--alice--old", "hfcache share repo alice/old --public");
    root.sees("hfcache doctor || true", "members of group lab can read these private uploads: alice/old\n");
    root.ok("hfcache share repo alice/old --group lab --remove");
    assert_eq!(readers(site, "alice/old", "notes"), "alice");
    assert!(!root.ok("hfcache doctor || true").contains("private uploads"));
    root.ok("hfcache share set /hf/hub/models--alice--old --group lab");
    site.login("alice", 0).sees("hfcache share repo alice/old --public --remove", "readable for alice.");
}

fn an_upgrade_closes_what_is_private_in_name_only(site: &Site) {
    let root = site.login("root", 0);
    let names = ["alice/older", "lab/older"];
    for name in names {
        uploader(site, "alice", "").ok(&format!("echo a >notes; hf upload {name} notes"));
        root.ok(&format!("hfcache share set /hf/hub/models--{} --group lab", name.replace('/', "--")));
    }
    assert_eq!(names.map(|name| readers(site, name, "notes")), ["alice carol"; 2]);
    root.ok("/usr/bin/python3 -c 'import os; os.removexattr(\"/hf/hub\", \"trusted.hfcache.migration\")'");
    root.ok("systemctl restart hfcache; ls /hf/hub");
    let mark =
        "/usr/bin/python3 -c 'import os; print(os.getxattr(\"/hf/hub\", \"trusted.hfcache.migration\"))'";
    let is_done = || root.ok(&format!("{mark} || true")).contains(r#""private-uploads","records""#);
    eventually("all is converted", is_done);
    assert_eq!(names.map(|name| readers(site, name, "notes")), ["alice", "alice carol"]);
}

fn an_owner_can_follow_the_advice_of_rm(site: &Site) {
    let alice = uploader(site, "alice", "");
    alice.ok("echo a >notes; hf upload alice/gated notes; hf repos settings alice/gated --gated manual");
    let advice = "hfcache share repo alice/gated --public";
    alice.sees("hfcache rm alice/gated --yes", advice);
    alice.ok(&format!("{advice}; hf upload alice/gated notes"));
    assert_eq!(readers(site, "alice/gated", "notes"), "alice bob carol");
}

fn a_push_hides_nothing_of_the_hub(site: &Site) {
    let alice = uploader(site, "alice", "").after("echo {} >scores.json");
    alice.refused("hf upload alice/published scores.json", "exists on the Hub");
    site.login("bob", 0).job(Pins::Hub2).fetches("alice/published", &files(0));
    alice.sees("hf upload alice/published scores.json", "gets no further revisions");
    alice.refused("hf upload hubname/thesis scores.json", "env -u HF_ENDPOINT");
    alice.sees("hf upload alice/new scores.json", "stays in the cluster");
    alice.refused("hf repos move alice/new alice/other", "exists on the Hub");
}

fn an_import_keeps_closed_what_the_hub_does(site: &Site) {
    site.hub.get("/_gate?repo=acme/gated&tokens=hf_carol,hf_alice");
    site.hub.get("/_hide?repo=acme/private&tokens=hf_carol");
    let download = "for name in open gated private; do HF_TOKEN=hf_carol hf download acme/$name; done";
    site.login("carol", 0).outside(Pins::Hub2).ok(download);
    let root = site.login("root", 0);
    let import = "hfcache import /var/home/carol/.cache/huggingface/hub";

    site.hub.get("/_api?route=revision&kind=object&times=1000");
    root.refused(import, "only the Hub knows whether it is private");
    site.hub.get("/_api?route=revision&kind=object&times=0");
    root.ok("! ls -d /hf/hub/models--acme--*");
    for options in ["--dry-run", ""] {
        let said = root.ok(&format!("{import} {options} 2>&1"));
        assert_eq!(
            (said.matches("for carol").count(), said.matches("for everybody").count()),
            (2, 1),
            "{said}"
        );
        assert!(said.contains("read 1 repository.") && said.contains("the Hub has a gate for it"), "{said}");
    }
    let found = ["open", "gated", "private"].map(|name| readers(site, &format!("acme/{name}"), "a.json"));
    assert_eq!(found, ["alice bob carol", "carol", "carol"]);
    site.login("alice", 0).job(Pins::Hub2).after("export HF_TOKEN=hf_alice").fetches("acme/gated", &files(3));
    root.sees(import, "Imported 3 repositories");
    root.sees(
        "mkdir own; echo {} >own/config.json; hfcache import own --as alice/other --dry-run",
        "it is not alice/other",
    );
}

fn an_import_keeps_the_readers_of_closed_folders(site: &Site) {
    let root = site.login("root", 0).after("cd /var/home; umask 022");
    root.ok(r"for name in org/open org/licensed org/weights org/llama closed/all; do
            mkdir -p tree/$name; echo {} >tree/$name/config.json; echo $name >tree/$name/model.bin
        done
        chgrp lab tree/org/licensed; chmod o-rwx tree/org/licensed
        chown bob tree/org/weights/model.bin; chmod 600 tree/org/weights/model.bin
        chgrp librarians tree/closed; chmod 750 tree/closed
        printf -- '---\nextra_gated_prompt: Agree\n---\n' >tree/org/llama/README.md");
    let foreseen = root.ok("hfcache import tree --dry-run");
    for words in ["would be able to read 2 repositories.", "/var/home/tree/org/weights/model.bin"] {
        assert!(foreseen.contains(words), "{foreseen}");
    }
    root.ok("hfcache import tree");
    let found = ["org/open", "org/licensed", "org/weights", "org/llama", "closed/all"];
    let found = found.map(|repo| readers(site, repo, "model.bin"));
    assert_eq!(found, ["alice bob carol", "alice carol", "bob", "alice bob carol", "carol"]);
    root.sees("hfcache share repo closed/all --user bob; hfcache import tree", "Imported 5 repositories");

    for (name, options, wanted) in [
        ("licensed", "", "alice carol"),
        ("open", "--user bob", "bob"),
        ("weights", "--group lab", "alice carol"),
        ("llama", "--public", "alice bob carol"),
    ] {
        root.ok(&format!("hfcache import tree/org/{name} --as copy/{name} {options}"));
        assert_eq!(readers(site, &format!("copy/{name}"), "model.bin"), wanted, "{name}");
    }
    root.ok(
        "cp -a tree/org/llama bob/llama; chown -R bob bob/llama; hfcache import bob/llama --as copy/gated",
    );
    assert_eq!(readers(site, "copy/gated", "model.bin"), "bob");
    root.refused(
        "hfcache import tree/org/open --as org/open --user bob --dry-run",
        "everybody may read org/open here",
    );
    site.login("alice", 0).ok("hfcache import /var/home/tree/org/open --as alice/copy --user bob");
    assert_eq!(readers(site, "alice/copy", "model.bin"), "alice bob");
}

fn files(seed: u64) -> [(&'static str, Pattern); 2] {
    [("a.json", Pattern::new(seed, 70)), ("model.bin", Pattern::new(seed, 100_000))]
}

fn site(name: &str, options: &str) -> Option<Site> {
    let publish = |repos: &Path| {
        let names = ["alice/published", "alice/other", "acme/open", "acme/gated", "acme/private"];
        (0..).zip(names).for_each(|(seed, name)| Hub::put(repos, name, &files(seed)));
    };
    let site = Site::new(name, 1, publish)?;
    // Alice and Carol get one primary group.
    site.login("root", 0).ok("sed -i -E 's/^(alice|carol)(:x:[0-9]+):[0-9]+/\\1\\2:62001/' /etc/passwd");
    site.start(options);
    Some(site)
}

#[test]
fn with_a_gateway() {
    let Some(site) = site("readers-gateway", "--upstream $HUB") else { return };
    let mut checks = Checks::default();
    checks.run("private uploads", || private_means_only_me(&site, ""));
    checks.run("doctor", || doctor_names_what_is_private_in_name_only(&site));
    checks.run("upgrade", || an_upgrade_closes_what_is_private_in_name_only(&site));
    checks.run("removal", || an_owner_can_follow_the_advice_of_rm(&site));
    checks.run("pushes", || a_push_hides_nothing_of_the_hub(&site));
    checks.run("a user's cache", || an_import_keeps_closed_what_the_hub_does(&site));
    checks.run("as a shared directory", || {
        site.login("root", 0).ok("hfcache managed off");
        assert_eq!(readers(&site, "alice/thesis", "notes"), "alice bob");
    });
    checks.finish();
}

#[test]
fn in_a_shared_directory_without_a_gateway() {
    let Some(site) = site("readers-shared", "--unmanaged") else { return };
    let mut checks = Checks::default();
    checks.run("private uploads", || private_means_only_me(&site, "--endpoint"));
    checks.run("as a managed cache", || {
        site.login("root", 0).ok("hfcache managed on");
        site.login("alice", 0).ok("hfcache share repo alice/thesis --user carol");
        assert_eq!(readers(&site, "alice/thesis", "notes"), "alice bob carol");
    });
    checks.finish();
}

#[test]
fn folders_without_a_gateway() {
    let Some(site) = site("readers-folders", "") else { return };
    an_import_keeps_the_readers_of_closed_folders(&site);
}

#[test]
fn a_former_reader_of_a_gated_model_gets_no_later_commit() {
    let version = |seed| [("model.safetensors", Pattern::new(seed, 100_000))];
    let Some(site) = Site::new("former", 1, |repos| Hub::put(repos, "acme/gated", &version(1))) else {
        return;
    };
    site.start("--upstream $HUB");
    site.hub.get("/_gate?repo=acme/gated&tokens=hf_alice,hf_bob,hf_carol");
    let [alice, bob, carol] = ["alice", "bob", "carol"].map(|user| site.login(user, 0).job(Pins::Hub2));
    let old = bob.after("export HF_TOKEN=hf_bob").fetches("acme/gated", &version(1));
    let carol = carol.after("export HF_TOKEN=hf_carol");
    carol.fetches("acme/gated", &version(1));

    site.hub.get("/_gate?repo=acme/gated&tokens=hf_alice,hf_carol");
    site.hub.commit("acme/gated", &version(2));
    alice.ok("HF_TOKEN=hf_alice hfcache pull acme/gated");
    bob.refused("cat /hf/hub/.by-name/acme/gated/model.safetensors", "Permission denied");
    bob.sees(&format!("sha256sum {old}/model.safetensors"), &version(1)[0].1.sha256());
    carol.fetches("acme/gated", &version(2));
}
