//! A dataset of many files is imported in place again and again.

use hfcache_tests::site::Site;

const FILES: u64 = 1_100;
const REPO: &str = "datasets/lab/pictures";
const DIRECTORY: &str = "/hf/hub/datasets--lab--pictures";

#[test]
#[ignore = "daily cluster: imports and restores a thousand files"]
fn an_import_that_adds_one_file_makes_no_inodes_for_the_others() {
    let Some(site) = Site::new("nightly", 1, |_| ()) else { return };
    site.start("");
    let (root, bob) = (site.login("root", 0), site.login("bob", 0));
    root.ok(&format!(
        "mount -t tmpfs -o mode=755 covered /srv; mkdir -p /srv/pictures/train; cd /srv/pictures
         for n in $(seq {FILES}); do echo $((n % 50)) >train/$n.jpg; done"
    ));
    let import = || {
        root.ok(&format!("hfcache import /srv/pictures --as {REPO} --in-place"));
        let usage = root.json(&format!("hfcache quota get {DIRECTORY} --json"));
        let inodes = usage["inodes"]["used"].as_u64().unwrap_or_else(|| panic!("no inodes in {usage}"));
        (inodes, root.ok(&format!("cat {DIRECTORY}/refs/main")))
    };
    let (before, first) = import();
    root.ok("cd /srv/pictures; echo new >train/new.jpg; echo changed >train/1.jpg");
    let (after, second) = import();
    assert!(before > FILES && after < before + 20, "{before} inodes became {after}");

    let target = |commit: &str| bob.ok(&format!("readlink {DIRECTORY}/snapshots/{commit}/train/1.jpg"));
    assert_ne!(target(&first), target(&second));
    let is_like_tree = format!("diff -r /srv/pictures /hf/hub/.by-name/{REPO}/");
    bob.ok(&is_like_tree);

    // The trash only gets a link with its last name.
    let links = |commit: &str| root.ok(&format!("cd {DIRECTORY}/snapshots/{commit}; find . -type l | wc -l"));
    root.ok(&format!("hfcache rm {REPO}@{first} --yes --force"));
    bob.ok(&is_like_tree);
    root.ok(&format!("hfcache trash restore {DIRECTORY}"));
    assert_eq!(links(&first), FILES.to_string());
    root.ok(&format!("hfcache verify {REPO}"));
}
