//! The ways out of a cluster: a backup has the mirror, it can be unpacked without a cluster, and no copy of a private
//! model is open to others.

use hfcache_tests::hf::Pins;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, Procedure};

/// `folder DIR` makes a model, `same DIR DIR` compares two trees, and `damage TEXT DIR` changes a byte of a backup.
const TOOLS: &str = r#"umask 022; cd /srv; M=/hf/imported/srv; B=/mnt/backup
folder() { mkdir -p $1; echo "{\"in\": \"$1\"}" >$1/config.json; head -c 1M /dev/urandom >$1/model.safetensors; }
same() { [ -z "$(rsync -naAci --delete $1/ $2/ 2>&1 | tee /dev/stderr)" ]; }
damage() {
  part=$(grep -la "$1" $2/part-* | tail -1)
  printf X | dd of=$part bs=1 conv=notrunc status=none seek=$(grep -abo "$1" $part | head -1 | cut -d: -f1)
}"#;
const BACK_UP: &str = "hfcache bundle create --backup -o $B/hfcache";
const RESTORE: &str = "hfcache bundle import $B/hfcache --unsigned";
const DENIED: &str = "Permission denied";

fn shell<'a>(site: &'a Site, user: &'static str) -> Login<'a> {
    site.login(user, 0).after(TOOLS)
}

/// The users who can read a file.
fn readers(site: &Site, path: &str) -> String {
    let reads =
        |user: &&'static str| shell(site, user).run(&format!("cat {path} >/dev/null")).status.success();
    ["alice", "bob", "carol"].into_iter().filter(reads).collect::<Vec<_>>().join(" ")
}

/// A cluster with two uploads of Alice, a tree that was moved in, and one in place.
fn site(name: &str) -> Option<Site> {
    let site = Site::new(name, 1, |_| ())?;
    site.start("");
    site.login("root", 0).ok("for dir in /srv /mnt; do mount -t tmpfs -o mode=755 covered $dir; done");
    shell(&site, "root").ok(
        "mkdir $B /mnt/export; folder models/lab/open; folder models/lab/secret; folder lustre/lab/far
         (cd models; mkdir empty alice; echo plain-text >notes; : >nothing; ln -s notes link; mkfifo pipe
          echo odd >\"$(printf 'a%%\\377b')\"; echo true >run.sh; chmod 755 run.sh
          for file in edited removed; do echo $file >alice/$file; done
          chown -R alice: alice; chown -R alice:lab lab/secret; chmod 750 lab/secret alice
          setfacl -m u:bob:rx -m d:u:bob:rx alice)
         for file in used purged unused; do head -c 100K /dev/urandom >lustre/$file; done
         hfcache import lustre --in-place
         hfcache import models; mv models models.old; ln -s $M/models models",
    );
    site.login("alice", 0)
        .job(Pins::Hub2)
        .ok("mkdir -p up/sub; echo {} >up/config.json; echo results >up/sub/data; hf upload alice/open up
         hf upload alice/thesis up --private");
    Some(site)
}

/// Replaces the cluster with an empty one.
fn lose_the_cluster(site: &Site) {
    site.machine(0).ok("systemctl stop hfcache; rm -r --one-file-system /var/lib/hfcache");
    site.start("");
}

fn a_backup_saves_each_content_once_and_brings_in_nothing(site: &Site) {
    let root = shell(site, "root");
    shell(site, "alice").ok("cd models/alice; echo more >>edited; mkdir new; echo written-here >new/file");
    // As release 976ab60f has left them.
    root.ok("mkdir $M/former; ln -s /hf/hub/.by-name/alice/open $M/former/open");
    root.ok("cat $M/lustre/used $M/lustre/purged >/dev/null; mv lustre/purged purged");
    let saved = root.json(&format!("{BACK_UP} --json"));
    // Two models and the purged file.
    let bytes = saved["bytes"].as_u64().expect("a size");
    assert!(((2 << 20) + (100 << 10)..(2 << 20) + (150 << 10)).contains(&bytes), "{saved}");
    assert_eq!(saved["mirror"]["left_out"], 4, "{saved}");
    assert_eq!(root.ok("stat -c %b $M/lustre/unused $M/lustre/lab/far/model.safetensors"), "1\n1");
    root.sees(BACK_UP, "Saved 0 B of new content");
    root.sees("hfcache bundle inspect $B/hfcache", "and a mirror with");
    root.sees("hfcache bundle verify $B/hfcache", "No damage");
}

fn a_file_that_is_changed_behind_its_time_is_saved_again(site: &Site) {
    let root = shell(site, "root");
    shell(site, "alice").ok("cd models/alice; printf FORGED | dd of=removed conv=notrunc status=none");
    shell(site, "alice").ok("touch -r models.old/alice/removed models/alice/removed");
    root.ok(&format!("{BACK_UP}; grep -qa FORGEDd $B/hfcache/part-*"));
    root.ok("rsync -aA --exclude /lustre $M/ /mnt/expected");
}

fn an_own_backup_undoes_no_removal(site: &Site) {
    let root = shell(site, "root");
    root.ok("mv models/run.sh models/renamed");
    root.sees(&format!("{RESTORE}; test ! -e models/run.sh"), "1 file that somebody has removed");
    root.ok("mv models/renamed models/run.sh; touch -r /mnt/expected/models $M/models");
}

fn a_new_cluster_gets_the_mirror_with_its_notes(site: &Site) {
    let root = shell(site, "root");
    lose_the_cluster(site);
    root.sees(&format!("{RESTORE} --dry-run; test ! -e $M"), "Would restore");
    root.ok(&format!("{RESTORE}; for tree in models former; do same /mnt/expected/$tree $M/$tree; done"));
    assert_eq!(readers(site, "models/lab/secret/config.json"), "alice carol");
    assert_eq!(readers(site, "models/alice/new/file"), "alice bob");
    shell(site, "bob")
        .ok("cmp lustre/unused $M/lustre/unused; cmp purged $M/lustre/purged; cat $M/former/open/sub/data");
    root.sees(
        "cp -p purged lustre/; touch -r $M/lustre/purged lustre/purged; hfcache import lustre --in-place",
        "0 new or changed",
    );
    // What Alice has written still counts as hers.
    root.after("mv models models.link; mv models.old models; trap 'mv models models.old; mv models.link models' EXIT")
        .refused("hfcache import models", "somebody has changed it in the mirror");
    root.ok("grep -q written-here models/alice/new/file; grep -q more models/alice/edited");
}

fn a_repeated_restore_undoes_nothing(site: &Site) {
    let root = shell(site, "root");
    shell(site, "alice").ok("cd models/alice; rm -r removed new; echo again >edited; chmod 700 .");
    root.ok(&format!("rsync -aA $M/models/ /mnt/before; {RESTORE}; same /mnt/before $M/models"));
}

fn damage_costs_one_file_until_a_sound_backup_comes(site: &Site) {
    let root = shell(site, "root");
    root.ok("cp -a $B/hfcache $B/damaged; damage written-here $B/damaged; rm -rf /hf/imported");
    root.refused("hfcache bundle verify $B/damaged", "damaged");
    root.refused("hfcache bundle import $B/damaged --unsigned", "alice/new/file: it cannot be read");
    root.refused("cat models/alice/new/file", "Input/output error");
    root.ok("cmp models/run.sh models.old/run.sh; rm models/alice/removed");
    root.ok(&format!("{RESTORE}; test ! -e models/alice/removed"));
    assert_eq!(shell(site, "bob").ok("cat models/alice/new/file"), "written-here");
}

fn a_damaged_listing_is_reported_and_written_again(site: &Site) {
    let root =
        shell(site, "root").after("back_up() { hfcache bundle create --backup --split 2MiB -o $B/new; }");
    root.ok("back_up; damage '\"above\"' $B/new");
    root.refused("hfcache bundle verify $B/new", "pages that list the mirror");
    root.ok("back_up; hfcache bundle verify $B/new");
}

const BACKUP_CHECKS: &[Check<Site>] = &[
    (
        "a_backup_saves_each_content_once_and_brings_in_nothing",
        a_backup_saves_each_content_once_and_brings_in_nothing,
    ),
    (
        "a_file_that_is_changed_behind_its_time_is_saved_again",
        a_file_that_is_changed_behind_its_time_is_saved_again,
    ),
    ("an_own_backup_undoes_no_removal", an_own_backup_undoes_no_removal),
    ("a_new_cluster_gets_the_mirror_with_its_notes", a_new_cluster_gets_the_mirror_with_its_notes),
    ("a_repeated_restore_undoes_nothing", a_repeated_restore_undoes_nothing),
    ("damage_costs_one_file_until_a_sound_backup_comes", damage_costs_one_file_until_a_sound_backup_comes),
    ("a_damaged_listing_is_reported_and_written_again", a_damaged_listing_is_reported_and_written_again),
];

#[test]
fn a_backup_brings_the_mirror_back() {
    let Some(site) = site("mirror-backup") else { return };
    Checks::run_all(&site, BACKUP_CHECKS);
}

fn no_copy_of_a_private_model_is_open(site: &Site) {
    let root = shell(site, "root");
    let folder = shell(site, "alice").ok("hfcache folder alice/thesis");
    let repo = "models--alice--thesis";
    let paths = [
        "/hf/hub/.by-name/alice/thesis".to_owned(),
        format!("/hf/hub/.by-name/{repo}/main"),
        format!("/hf/hub/{repo}/snapshots/$(cat /hf/hub/{repo}/refs/main)"),
        format!("/hf/hub/.uid-61001/{repo}/snapshots/$(cat /hf/hub/{repo}/refs/main)"),
        folder,
    ];
    let copies = ["cp -aL $P $D/copy", "cp -rL $P $D/copy", "mkdir $D/copy; tar -chC $P . | tar -xC $D/copy"];
    for (path, user) in paths.iter().flat_map(|path| [(path, "root"), (path, "alice")]) {
        for copy in copies {
            root.ok("rm -rf /mnt/copies; install -d -o alice /mnt/copies");
            shell(site, user)
                .ok(&format!("P={path}; D=/mnt/copies; {copy}; grep -q results $D/copy/sub/data"));
            shell(site, "bob")
                .after(&format!(": '{user}: {copy} of {path}'"))
                .refused("cat /mnt/copies/copy/sub/data", DENIED);
        }
    }
    root.ok("cp -aL models /mnt/copies/tree; cp -aL /hf/hub/.by-name/alice/thesis/sub /mnt/copies/sub");
    assert_eq!(readers(site, "/mnt/copies/tree/lab/secret/config.json"), "alice carol");
    assert_eq!(readers(site, "/mnt/copies/sub/data"), "alice");
}

fn the_directories_of_a_repository_follow_its_readers(site: &Site) {
    let alice = shell(site, "alice");
    let in_mount = |name| {
        let by_name = readers(site, &format!("/hf/hub/.by-name/alice/{name}/sub/data"));
        assert_eq!(readers(site, &format!("/hf/hub/models--alice--{name}/snapshots/*/sub/data")), by_name);
        by_name
    };
    assert_eq!(in_mount("thesis"), "alice");
    alice.ok("hfcache share repo alice/thesis --user carol");
    assert_eq!(in_mount("thesis"), "alice carol");
    assert_eq!(in_mount("open"), "alice bob carol");
    alice.ok(
        "test -f /hf/hub/.by-name/alice/thesis/config.json -a ! -L /hf/hub/.by-name/alice/thesis/config.json",
    );
}

fn the_page_gets_everything_out(site: &Site) {
    let root = shell(site, "root");
    root.ok(&format!("hfcache managed set --contact help@example.org --deny 'evil/*'; {BACK_UP}"));
    Procedure::page("leaving.md").follow(&[("node1", site.machine(0))]);
    root.ok(
        "test ! -L models; same models.old models; same models.old /mnt/export/unpacked/imported/srv/models",
    );
    for (path, wanted) in [
        ("hub/models--alice--thesis/snapshots/*", "alice carol"),
        ("unpacked/models--alice--thesis/snapshots/*", "alice carol"),
        ("unpacked/models--alice--open/snapshots/*", "alice bob carol"),
        ("alice/thesis", "alice carol"),
        ("thesis", "alice"),
    ] {
        assert_eq!(readers(site, &format!("/mnt/export/{path}/sub/data")), wanted, "{path}");
    }
}

fn a_backup_is_unpacked_without_a_cluster(site: &Site) {
    let root = shell(site, "root");
    root.ok(
        "hfcache withdraw lab/open --reason malicious; hfcache bundle create --backup --compress -o $B/last",
    );
    root.ok("systemctl stop hfcache");
    let unpack = "hfcache bundle import $B/last --unsigned --cache";
    root.ok(&format!(
        "{unpack} /mnt/one alice/thesis; {unpack} /mnt/one alice/thesis; test ! -e /mnt/one/imported"
    ));
    assert_eq!(readers(site, "/mnt/one/*/snapshots/*/sub/data"), "alice carol");

    let all = root.json(&format!("{unpack} /mnt/all --json"));
    assert_eq!(["withheld", "left_out"].map(|key| &all["mirror"][key]), [2, 5], "{all}");
    root.ok(
        "cd /mnt/all; test ! -e models--lab--open -a ! -e imported/srv/models/lab/open/model.safetensors",
    );
    root.ok("same models.old/lab/secret /mnt/all/imported/srv/models/lab/secret");

    root.ok("mkdir /mnt/linked /mnt/elsewhere; ln -s /mnt/elsewhere /mnt/linked/imported");
    root.refused(&format!("{unpack} /mnt/linked"), "exists already");
    assert_eq!(root.ok("ls -A /mnt/elsewhere"), "");
}

const LEAVING_CHECKS: &[Check<Site>] = &[
    ("no_copy_of_a_private_model_is_open", no_copy_of_a_private_model_is_open),
    (
        "the_directories_of_a_repository_follow_its_readers",
        the_directories_of_a_repository_follow_its_readers,
    ),
    ("the_page_gets_everything_out", the_page_gets_everything_out),
    ("a_backup_is_unpacked_without_a_cluster", a_backup_is_unpacked_without_a_cluster),
];

#[test]
fn a_site_can_leave() {
    let Some(site) = site("leaving") else { return };
    Checks::run_all(&site, LEAVING_CHECKS);
}
