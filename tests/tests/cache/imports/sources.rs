//! A tree that was imported in place changes, is purged, is not mounted and hangs.

use hfcache_tests::hf::{self, Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, eventually};
use std::process::Child;

/// The gateway, and the only machine that has the trees.
const SEEING: usize = 0;
/// A storage node with another file system at the same path.
const BLIND: usize = 1;
/// A light member that may not change anything, and whose jobs give up soon.
const LIGHT: usize = 2;
const WEIGHTS: &str = "model.safetensors";
const ONLY_THE_ENDPOINT: &str = r#"eval "$(hfcache env --endpoint)""#;
const HUB_FILES: &hf::Files<'_> = &[("config.json", Pattern::new(1, 9)), (WEIGHTS, Pattern::new(2, 300_000))];

/// A shell in which `folder DIR` makes a model, and `cached DIR REPO` turns one into the commit `00…03` of a cache
/// without a list.
fn root(site: &Site) -> Login<'_> {
    site.login("root", SEEING).after(
        r#"folder() { mkdir -p $1; echo "{\"in\": \"$1\"}" >$1/config.json; head -c 300K /dev/urandom >$1/model.safetensors; }
        cached() {
            S=$2/snapshots/$(printf %040d 3); mkdir -p $2/blobs $2/refs $2/snapshots; mv $1 $S; printf %040d 3 >$2/refs/main
            for file in $S/*; do
                hash=$(sha256sum <$file | cut -c -64); mv $file $2/blobs/$hash; ln -s ../../blobs/$hash $file
            done
        }"#,
    )
}

fn bob(site: &Site) -> Login<'_> {
    site.login("bob", LIGHT)
}

fn hashing(path: &str) -> String {
    format!("sha256sum <{path}")
}

fn old_path(path: &str) -> String {
    hashing(&format!("/hf/imported{path}"))
}

fn by_name(repo: &str) -> String {
    hashing(&format!("/hf/hub/.by-name/{repo}/{WEIGHTS}"))
}

fn output(job: Child) -> String {
    hf::successful_output(&hf::end(job)).trim().to_owned()
}

/// Evicts until a repository that can come back has gone. Returns those that are left.
fn evict_with(site: &Site, repo: &str) -> String {
    let mut stored = String::new();
    eventually("what the tree has is evicted", || {
        stored =
            root(site).ok("hfcache evict --unused-for 1s --yes >/dev/null 2>&1 || true; hfcache ls --quiet");
        !stored.contains(repo)
    });
    stored
}

fn any_file_of_the_mirror_comes_when_it_is_used(site: &Site) {
    let (root, bob) = (root(site), bob(site));
    root.ok("mkdir -p /srv/any/alice; cd /srv/any; chown alice alice
         for name in $(printf 'caf\\351') alice/closed copied packed warmed; do head -c 5M /dev/urandom >$name; done
         chmod 600 alice/closed; cp copied twin; hfcache import /srv/any --in-place");
    bob.refused("hfcache why /hf/imported/srv/any/copied", "The cluster copies it from /srv/any/copied");
    assert_eq!(bob.ok(&old_path("/srv/any/$(printf 'caf\\351')")), root.ok("cat /srv/any/caf* | sha256sum"));
    site.login("alice", LIGHT).refused(&old_path("/srv/any/alice/closed"), "Permission denied");
    root.ok("cd /hf/imported/srv/any; cmp alice/closed /srv/any/alice/closed
         cp copied ~/copied; cmp ~/copied /srv/any/copied; cmp twin /srv/any/twin
         tar cf ~/packed.tar packed; tar xOf ~/packed.tar | cmp - /srv/any/packed");
    let warmed = root.ok(&hashing("/srv/any/warmed"));
    root.ok("hfcache warm /hf/imported/srv/any/warmed; rm /srv/any/warmed");
    assert_eq!(bob.ok(&old_path("/srv/any/warmed")), warmed);
}

fn a_file_without_a_hash_must_be_the_one_that_was_imported(site: &Site) {
    let (root, alice) = (root(site), site.login("alice", LIGHT));
    root.ok("mkdir -p /srv/swap/alice /srv/secret; cd /srv; echo secret >secret/linked; chmod 700 secret
         for name in linked moved written; do echo public >swap/alice/$name; touch -r secret/linked swap/alice/$name; done
         cp -a secret/linked secret/moved; chown -R alice swap/alice; chmod 700 swap/alice
         hfcache import /srv/swap --in-place
         ln -sf /srv/secret/linked swap/alice/linked; mv secret/moved swap/alice; echo PUBLIC >swap/alice/written");
    for name in ["linked", "moved", "written"] {
        alice.refused(&format!("cat /hf/imported/srv/swap/alice/{name}"), "Input/output error");
    }
    alice.refused(
        "hfcache why /hf/imported/srv/swap/alice/written",
        "/written, but has changed or gone there",
    );
    let status = root.ok("hfcache status || true");
    assert!(status.contains("a file in a private directory has changed") && !status.contains("/srv/swap"));
    root.ok("hfcache import /srv/swap --in-place; ! hfcache status | grep 'private directory'");
    eventually("it has the new content", || {
        alice.run("cat /hf/imported/srv/swap/alice/written").stdout == b"PUBLIC\n"
    });
}

fn jobs_wait_for_a_tree_that_is_not_mounted(site: &Site) {
    let (root, bob) = (root(site), bob(site));
    root.ok("folder /srv/server/models/lab/late; folder /srv/server/own; mkdir /srv/lustre
         mount --bind /srv/server /srv/lustre; hfcache import /srv/lustre/models --in-place
         hfcache import /srv/lustre/own --as lab/unmirrored --in-place; umount /srv/lustre");
    let path = format!("/srv/lustre/models/lab/late/{WEIGHTS}");
    let loads = [old_path(&path), by_name("lab/late"), by_name("lab/unmirrored")];
    let mut waiting = loads.clone().map(|load| site.login("alice", BLIND).start(&load));
    for load in &loads {
        bob.refused(load, "Input/output error");
    }
    bob.refused(&format!("hfcache why /hf/imported{path}"), "/srv/lustre seems not to be mounted");
    root.ok("! hfcache status | grep /srv/lustre");
    assert!(waiting.iter_mut().all(|job| job.try_wait().expect("look at the job").is_none()));
    root.ok("mount --bind /srv/server /srv/lustre");
    let wanted = [&path, &path, &format!("/srv/lustre/own/{WEIGHTS}")].map(|path| root.ok(&hashing(path)));
    assert_eq!(waiting.map(output), wanted);
}

fn a_tree_loads_while_the_groups_of_its_owners_are_unknown(site: &Site) {
    let root = root(site);
    root.ok("folder /srv/group/lab/shared; cd /srv/group; chown alice:lab . lab; chown -R carol:lab lab/shared
         chmod -R o= .; hfcache import /srv/group --in-place; cp /etc/group ~/group; sed -i /^lab:/d /etc/group");
    let loaded = root.run(&format!("timeout -s KILL 60 sh -c '{}'", by_name("lab/shared")));
    root.ok("cp ~/group /etc/group");
    assert_eq!(
        hf::successful_output(&loaded).trim(),
        root.ok(&hashing(&format!("/srv/group/lab/shared/{WEIGHTS}")))
    );
}

fn files_that_hang_only_stop_their_own_jobs(site: &Site) {
    const FILES: usize = 40;
    let (root, alice) = (root(site), site.login("alice", BLIND));
    root.ok(&format!(
        "folder /srv/ost/lab/sound; mkdir /srv/ost/stuck; for n in $(seq {FILES}); do echo $n >/srv/ost/stuck/$n; done
         hfcache import /srv/ost --in-place"
    ));
    let hang = root.start(
        "exec 3<>/dev/fuse; mount -i -c -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0,allow_other hangs /srv/ost/stuck
         touch hangs; until [ -e mended ]; do sleep 0.2; done; umount -l -c /srv/ost/stuck",
    );
    eventually("it hangs", || root.run("test -e hangs").status.success());
    let waiting =
        alice.start(&format!("cd /hf/imported/srv/ost/stuck; seq {FILES} | xargs -n1 -P0 cat | wc -l"));
    eventually("each file has a call that hangs", || {
        let threads = root.ok("cat /proc/[0-9]*/task/*/comm 2>/dev/null | grep -c hf-site-files || true");
        threads.parse::<usize>().expect("a number") >= FILES
    });
    let path = format!("/srv/ost/lab/sound/{WEIGHTS}");
    for load in [old_path(&path), by_name("lab/sound")] {
        assert_eq!(alice.ok(&load), root.ok(&hashing(&path)));
    }
    root.ok("touch mended");
    output(hang);
    assert_eq!(output(waiting), FILES.to_string());
}

fn a_chmod_is_no_change_but_a_rule_keeps_what_it_forbids(site: &Site) {
    let (root, bob) = (root(site), bob(site));
    root.ok("cd /srv; folder nightly/lab/pickled; folder nightly/lab/used; folder nightly/lab/unused
         head -c 32M /dev/urandom >nightly/lab/unused/model.safetensors; echo old >nightly/lab/pickled/extra.bin
         hfcache import /srv/nightly --in-place");
    bob.ok(&format!("cat /hf/hub/.by-name/lab/pickled/extra.bin; {}", by_name("lab/used")));
    root.ok("chmod -R g+w /srv/nightly; hfcache managed set --deny-files '*.bin'");
    assert!(evict_with(site, "lab/used").contains("lab/pickled"));
    assert_eq!(bob.ok("cat /hf/hub/.by-name/lab/pickled/extra.bin"), "old");
    root.ok("! hfcache status | grep /srv/nightly; rm -r /srv/nightly/lab/pickled");
    // The counters of a shell include the children that have ended.
    let read =
        root.ok("hfcache import /srv/nightly --in-place >/dev/null; sed -n 's/rchar: //p' /proc/$$/io");
    assert!(read.parse::<u64>().expect("a number") < 16 << 20, "a repeated import has read {read} bytes");
}

fn what_a_purge_has_taken_is_still_served(site: &Site) {
    let (root, bob) = (root(site), bob(site));
    root.ok("folder /srv/purged/lab/hot; folder /srv/purged/lab/path; hfcache import /srv/purged --in-place");
    let paths = ["hot", "path"].map(|name| old_path(&format!("/srv/purged/lab/{name}/{WEIGHTS}")));
    let (hot, path) = (bob.ok(&by_name("lab/hot")), bob.ok(&paths[1]));
    root.ok("rm /srv/purged/lab/*/model.safetensors; hfcache import /srv/purged --in-place || true");
    assert_eq!(
        [by_name("lab/hot"), by_name("lab/path")].map(|load| bob.ok(&load)),
        [hot.clone(), path.clone()]
    );
    assert_eq!(paths.map(|load| bob.ok(&load)), [hot, path]);
}

fn a_name_keeps_the_settings_that_a_purge_has_taken(site: &Site) {
    let (root, bob) = (root(site), bob(site));
    let settings = |name: &str| format!("cat /hf/hub/.by-name/lab/{name}/generation_config.json");
    root.ok("cd /srv; for name in loaded idle; do
             folder nights/lab/$name; echo \"[\\\"$name\\\"]\" >nights/lab/$name/generation_config.json
         done; hfcache import /srv/nights --in-place");
    let (weights, loaded) = (bob.ok(&by_name("lab/loaded")), bob.ok(&settings("loaded")));
    let said =
        root.ok("rm /srv/nights/lab/*/generation_config.json; hfcache import /srv/nights --in-place 2>&1");
    assert_eq!(said.matches("main not changed").count(), 2, "{said}");
    assert_eq!([by_name("lab/loaded"), settings("loaded")].map(|read| bob.ok(&read)), [weights, loaded]);
    bob.refused(&by_name("lab/idle"), "Input/output error");

    // The two ways to say that the file is meant to be gone.
    root.ok("echo >>/srv/nights/lab/loaded/config.json; hfcache rm lab/idle --yes; hfcache import /srv/nights --in-place");
    for name in ["loaded", "idle"] {
        bob.ok(&by_name(&format!("lab/{name}")));
        bob.refused(&settings(name), "No such file");
    }
}

/// transformers would go on with other settings.
fn weights_are_refused_while_their_settings_cannot_come(site: &Site) {
    let root = root(site);
    root.ok("cd /srv; for name in whole purged; do
             folder settings/lab/$name; echo \"{\\\"of\\\": \\\"$name\\\"}\" >settings/lab/$name/generation_config.json
         done
         folder linked; echo {} >linked/generation_config.json; cached linked settings/hub/models--lab--linked
         for name in whole purged; do
             folder settings/far/$name; ln -s /srv/settings//lab/$name/generation_config.json settings/far/$name/
         done
         hfcache import /srv/settings --in-place
         rm settings/lab/purged/generation_config.json $(realpath $S/generation_config.json)");
    let linked = format!("hub/models--lab--linked/snapshots/{:040}", 3);
    for user in [bob(site), site.login("alice", SEEING)] {
        let read =
            |dir: &str| format!("cd /hf/imported/srv/settings/{dir}; ls -l >/dev/null; wc -c <{WEIGHTS}");
        assert_eq!(user.ok(&read("lab/whole")), "307200");
        user.refused(&read("lab/purged"), "Input/output error");
        user.refused(&read(&linked), "Input/output error");
        assert_eq!(user.ok(&read("far/whole")), "307200");
        user.refused(&read("far/purged"), "Input/output error");
    }
    // Stored weights are opened without a fetch, which is another way through the node.
    root.ok(&format!(
        "cd /srv; R=grown/hub/models--lab--grown; folder more; cached more $R; folder grown/lab/beside
         hfcache import /srv/grown --in-place
         {}; hash=$(echo [] | sha256sum | cut -c -64); echo [] >$R/blobs/$hash
         ln -s ../../blobs/$hash $S/generation_config.json; hfcache import /srv/grown --in-place; rm $R/blobs/$hash",
        by_name("lab/grown")
    ));
    let purged = ["lab/purged", "lab/linked", "lab/grown"];
    for name in purged {
        bob(site).refused(&by_name(name), "Input/output error");
    }
    for client in [bob(site).job(Pins::Hub2), bob(site).job(Pins::Hub2).after(ONLY_THE_ENDPOINT)] {
        let download = |name: &str| format!("hf download {name} {WEIGHTS} --cache-dir $(mktemp -d)");
        client.ok(&download("lab/whole"));
        for name in purged {
            client.refused(&download(name), "is refused without its settings");
        }
    }
    root.ok("hfcache import /srv/settings --in-place || true");
    bob(site).ok(&format!("cat /hf/imported/srv/settings/lab/purged/{WEIGHTS} >/dev/null"));
}

fn a_withdrawal_finds_weights_that_nobody_has_read(site: &Site) {
    let (root, bob) = (root(site), bob(site));
    root.ok("cd /srv; folder unread/lab/twin; cp -r unread/lab/twin first; cached first unread/hub/models--lab--unread
         hfcache import /srv/unread --in-place; hfcache withdraw lab/unread --reason harmful");
    bob.refused(&by_name("lab/twin"), "Permission denied");
    root.ok("hfcache withdraw lab/unread --undo");
    assert_eq!(bob.ok(&by_name("lab/twin")), root.ok(&hashing(&format!("/srv/unread/lab/twin/{WEIGHTS}"))));
}

fn a_backup_saves_a_purged_cache(site: &Site) {
    let (root, bob) = (root(site), bob(site));
    root.outside(Pins::Hub2).ok("hf download org/cached --cache-dir /srv/cache/hub");
    root.ok("chmod -R a+rX /srv/cache; hfcache import /srv/cache --in-place");
    let wanted = bob.ok(&by_name("org/cached"));
    root.ok("hfcache bundle create --backup -o backup; rm /srv/cache/hub/models--org--cached/blobs/*");
    let snapshot = format!("/srv/cache/hub/models--org--cached/snapshots/*/{WEIGHTS}");
    assert_eq!(bob.ok(&format!("cat /hf/imported{snapshot} | sha256sum")), wanted);
    root.ok("hfcache bundle create --backup -o backup; hfcache rm org/cached --yes --force
         hfcache bundle import backup org/cached --unsigned");
    root.sees("hfcache ls --quiet", "org/cached");
    assert_eq!(root.ok(&by_name("org/cached")), wanted);
    assert_eq!(
        site.hub.count(&format!("BYTES org/cached/{WEIGHTS}")),
        300_000,
        "only the client downloads it"
    );
}

fn jobs_keep_their_sources_from_looking_unused(site: &Site) {
    let root = root(site);
    root.ok("cd /srv; for name in named opened idle; do folder scratch/lab/$name; done
         hfcache import /srv/scratch --in-place");
    let loads =
        format!("{}; {}", by_name("lab/named"), old_path(&format!("/srv/scratch/lab/opened/{WEIGHTS}")));
    root.ok(&loads);
    // A node that has just started does not know when it has last renewed them.
    root.ok(
        "systemctl stop hfcache; touch -a -d '61 days ago' /srv/scratch/lab/*/*; systemctl start hfcache",
    );
    eventually("the node is back", || root.run(&loads).status.success());
    eventually("only the idle model looks unused", || {
        root.ok(&format!("find /srv/scratch -name {WEIGHTS} -atime +60"))
            == format!("/srv/scratch/lab/idle/{WEIGHTS}")
    });
}

const CHECKS: &[Check<Site>] = &[
    ("any_file_of_the_mirror_comes_when_it_is_used", any_file_of_the_mirror_comes_when_it_is_used),
    (
        "a_file_without_a_hash_must_be_the_one_that_was_imported",
        a_file_without_a_hash_must_be_the_one_that_was_imported,
    ),
    ("jobs_wait_for_a_tree_that_is_not_mounted", jobs_wait_for_a_tree_that_is_not_mounted),
    (
        "a_tree_loads_while_the_groups_of_its_owners_are_unknown",
        a_tree_loads_while_the_groups_of_its_owners_are_unknown,
    ),
    ("files_that_hang_only_stop_their_own_jobs", files_that_hang_only_stop_their_own_jobs),
    (
        "a_chmod_is_no_change_but_a_rule_keeps_what_it_forbids",
        a_chmod_is_no_change_but_a_rule_keeps_what_it_forbids,
    ),
    ("what_a_purge_has_taken_is_still_served", what_a_purge_has_taken_is_still_served),
    (
        "weights_are_refused_while_their_settings_cannot_come",
        weights_are_refused_while_their_settings_cannot_come,
    ),
    ("a_withdrawal_finds_weights_that_nobody_has_read", a_withdrawal_finds_weights_that_nobody_has_read),
    ("a_name_keeps_the_settings_that_a_purge_has_taken", a_name_keeps_the_settings_that_a_purge_has_taken),
    ("a_backup_saves_a_purged_cache", a_backup_saves_a_purged_cache),
    ("jobs_keep_their_sources_from_looking_unused", jobs_keep_their_sources_from_looking_unused),
];

#[test]
fn unseen_is_not_gone() {
    let Some(site) = Site::new("sources", 3, |repos| Hub::put(repos, "org/cached", HUB_FILES)) else {
        return;
    };
    let [seeing, blind, light] = [SEEING, BLIND, LIGHT].map(|machine| site.login("root", machine));
    let (places, start) = ("--data /var/lib/hfcache --mount /hf --no-run", "systemctl start hfcache");
    seeing.ok(&format!("hfcache node init --upstream $HUB {places}; {start}"));
    eventually("the cache is there", || seeing.run("hfcache managed set --unused-for 10s").status.success());
    blind.ok(&format!("hfcache node join {} {places}; {start}", seeing.ok("hfcache token create")));
    let token = seeing.ok("hfcache token create");
    light.ok(&format!(
        "hfcache node join {token} --light {places}; hfcache config set hub.timeout=2s mount.read_only=true; {start}"
    ));
    for root in [seeing, blind, light] {
        root.ok("mount -t tmpfs -o mode=755 covered /srv");
        eventually("the node is ready", || root.run("test -d /hf/hub").status.success());
    }
    Checks::run_all(&site, CHECKS);
}
