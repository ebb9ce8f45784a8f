//! The ways out of a cluster and into another one: a backup brings everything back, and no way opens a
//! restricted repository or lets it count for nobody.

use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Checks, Procedure, eventually, wait};

const TOOLS: &str = r#"
umask 022; H=/hf/hub; E=http://127.0.0.1:8610; B=/mnt/backup
api() { python -c "
import os
from huggingface_hub import HfApi
api = HfApi(token='hf_any')
def push(repo, **more):
    api.upload_file(path_or_fileobj=os.urandom(2 << 20), path_in_repo='model.bin', repo_id=repo, **more)
$1"; }
# Everything about the repositories that has to come back.
state() (
  cd $H; ls -d models--* | grep -v acme--plain | while read -r repo; do
    stat -c '%N %a %u %g' $repo
    find $repo -path '*/blobs' -prune -o -xtype f -print | sort | xargs -r sha256sum
  done
  /usr/bin/python3 -c 'import os; print(os.getxattr("models--alice--gated", "trusted.hfcache.gate"))'
)
# Removes these repositories with their rules.
forget() { for repo; do rm -rf $H/models--$repo; done; hfcache trash empty --yes >/dev/null; }
"#;
const ALICES_UPLOADS: &str = "
for repo in 'alice/public', 'alice/gone', 'alice/squashed', 'alice/gated', 'alice/closed':
    api.create_repo(repo); push(repo)
for repo in 'alice/private', 'lab/private':
    api.create_repo(repo, private=True); push(repo)
api.create_tag('alice/public', tag='v1'); api.create_branch('alice/public', branch='dev')
push('alice/public'); push('alice/public', revision='dev'); push('alice/public', create_pr=True)
push('alice/squashed')
api.update_repo_settings('alice/gated', gated='manual')
api.grant_access('alice/gated', 'bob'); api.grant_access('alice/gated', 'carol')";
const ALICES_CHANGES: &str = "
api.delete_repo('alice/gone'); api.super_squash_history('alice/squashed')
api.update_repo_settings('alice/closed', private=True); api.reject_access_request('alice/gated', 'carol', rejection_reason=None)
push('alice/private')";
/// The restricted repositories that all ways carry, with their readers.
const RESTRICTED: [(&str, &str); 3] =
    [("alice--private", "alice"), ("lab--private", "alice carol"), ("alice--gated", "alice bob")];
const NAMES: &str = "alice/private lab/private alice/gated";
const FORGET: &str = "forget alice--private lab--private alice--gated";

/// The only node of a cluster.
struct Node<'a> {
    site: &'a Site,
    machine: usize,
}

fn shell<'a>(node: &Node<'a>, user: &'static str) -> Login<'a> {
    node.site.login(user, node.machine).after(TOOLS)
}

fn wait_for_gateway(node: &Node<'_>) {
    let has_gateway =
        || shell(node, "root").run("hfcache managed status | grep 'gateway *yes'").status.success();
    eventually("the node is a gateway", has_gateway);
}

/// The users who find content in a directory of the cache.
fn readers(node: &Node<'_>, repo: &str) -> String {
    let reads = |user: &&'static str| {
        shell(node, user)
            .run(&format!("cat $H/models--{repo}/snapshots/*/model.bin >/dev/null"))
            .status
            .success()
    };
    Vec::from_iter(["alice", "bob", "carol"].into_iter().filter(reads)).join(" ")
}

#[track_caller]
fn assert_closed(node: &Node<'_>, way: &str) {
    for (repo, wanted) in RESTRICTED {
        assert_eq!(readers(node, repo), wanted, "{repo} after {way}");
    }
}

/// In whole MiB, without the trash.
fn used(node: &Node<'_>, subject: &str) -> u64 {
    let quota = shell(node, "root").json(&format!("hfcache quota get {subject} --json"));
    (quota["bytes"]["used"].as_u64().expect("a size") - quota["trash_bytes"].as_u64().expect("a size")) >> 20
}

fn usage(node: &Node<'_>) -> [u64; 4] {
    ["--uid alice", "--uid bob", "--uid carol", "--gid lab"].map(|subject| used(node, subject))
}

/// Removed files count for a moment longer.
#[track_caller]
fn assert_usage(node: &Node<'_>, wanted: [u64; 4], way: &str) {
    wait::until(&format!("the usage after {way} is {wanted:?}"), || {
        Some(usage(node)).filter(|found| *found != wanted).map_or(Ok(()), |found| Err(format!("{found:?}")))
    });
}

fn a_backup_is_no_use(old: &Node<'_>) {
    let root = shell(old, "root");
    root.ok("systemctl stop hfcache; rm -rf /var/lib/hfcache/hot/*; systemctl start hfcache");
    wait_for_gateway(old);
    root.ok("touch -d '3 days ago' $H/models--*/.origins/*");
    let created = root.json("hfcache bundle create --backup -o $B/hfcache --json");
    let has = |name: &str| created["repositories"].to_string().contains(&format!("\"{name}\""));
    assert!(has("acme/held") && has("org/imported") && !has("acme/plain"), "{created}");
    root.ok("cat $H/models--acme--plain/snapshots/*/model.bin >/dev/null");
    let used = || root.ok("cd $H; find models--*/.origins -type f -mtime -1 | cut -d / -f 1 | uniq");
    old.site.settle();
    assert_eq!(used(), "models--acme--plain");
    let copied = || {
        let all = root.json("hfcache ls --copies --json");
        let has_copy = |repo: &&serde_json::Value| repo["copies"][0]["bytes"].as_u64() > Some(1 << 20);
        Vec::from_iter(
            all.as_array().expect("a list").iter().filter(has_copy).map(|repo| repo["repo"].to_string()),
        )
    };
    assert_eq!(copied(), ["\"acme/plain\""]);
    assert_eq!(root.ok("find $B/hfcache -perm /077"), "");
    shell(old, "alice").refused("hfcache bundle create --backup -o mine", "only root");
}

fn the_manual_brings_everything_back(old: &Node<'_>, new: &Node<'_>) {
    shell(old, "alice").job(Pins::Hub2).ok(&format!("api \"{ALICES_CHANGES}\""));
    let machines = [("node1", old.site.machine(old.machine)), ("node4", new.site.machine(new.machine))];
    Procedure::read("The whole cluster is lost").follow(&machines);
    let state = shell(old, "root").ok("state");
    for part in
        ["refs/tags/v1", ".pulls/1.json", ".pins/branch-main", "'models--short' ->", "org--ruled", "rejected"]
    {
        assert!(state.contains(part), "{part} is not in {state}");
    }
    assert_eq!(shell(new, "root").ok("state"), state);
    assert_closed(new, "the backup");
    assert_eq!([readers(new, "alice--closed"), readers(new, "alice--public")], ["alice", "alice bob carol"]);
    assert_usage(new, usage(old), "the backup");
    shell(new, "root").refused("hfcache bundle create --backup -o $B/hfcache", "the backup of cluster");
    shell(new, "root").refused("hfcache bundle create --backup -o /hf/saved/new", "would be lost with");
    shell(new, "root").refused(
        "mkdir away; echo \"nas:/ $PWD/away nfs nofail\" >fstab
         mount --bind fstab /etc/fstab; hfcache bundle create --backup -o away/new",
        "no disk is mounted",
    );
    // Without a gateway, nothing can be downloaded again.
    shell(new, "root").sees(
        "hfcache unpin acme/held --all-users; hfcache bundle create --backup -o next --json",
        "acme/held",
    );
}

fn damage_opens_nothing_and_costs_nothing_else(old: &Node<'_>, new: &Node<'_>) {
    // Without `--foreground`, `timeout` kills itself too, and so does not wait until the lock is free.
    shell(old, "root").ok("for time in 0.1 0.3 0.6; do timeout --foreground -s KILL $time hfcache bundle create --backup -o $B/rotten || true; done
         hfcache bundle create --backup -o $B/rotten; sed -i 's/\"readers\"/\"readfrs\"/g' $B/rotten/manifest.json
         BLOB=$(ls -S $H/models--alice--closed/blobs | head -n 1); PART=$(grep -l $BLOB $B/rotten/part-*)
         printf rotten | dd of=$PART bs=1 seek=$(($(grep -abo $BLOB $PART | cut -d : -f 1) + 9000)) conv=notrunc status=none");
    let root = shell(new, "root");
    root.ok(&format!("{FORGET} alice--closed"));
    let imported = root.json("hfcache bundle import $B/rotten --unsigned --json || test $? = 1");
    assert_eq!(
        imported["failed"],
        serde_json::json!({ "alice/closed": "the backup has no sound copy of model.bin" })
    );
    assert_closed(new, "a damaged backup");
    root.ok("hfcache bundle import $B/hfcache --unsigned");
    assert_eq!(readers(new, "alice--closed"), "alice");
}

fn a_small_quota_does_not_stop_it(old: &Node<'_>, new: &Node<'_>) {
    let root = shell(new, "root");
    root.ok(&format!("{FORGET}; hfcache quota set --default --bytes 1MiB"));
    root.sees("hfcache bundle import $B/hfcache --unsigned", "count for nobody");
    assert_closed(new, "a backup that exceeds a quota");
    root.ok("hfcache quota clear --default; hfcache bundle import $B/hfcache --unsigned");
    assert_usage(new, usage(old), "the backup");
}

fn copy_out(old: &Node<'_>) {
    let copy = "cp -a $H/models--alice--private $H/models--lab--private $H/models--alice--gated";
    shell(old, "root").ok(&format!(
        "mkdir $B/copied; {copy} $B/copied; hfcache bundle create {NAMES} -o $B/packed; \
         install -d -o alice $B/alice; mkdir $B/bare; {copy} $B/bare --no-preserve=xattr"
    ));
    shell(old, "alice").ok(&format!(
        "mkdir $B/alice/copied; {copy} $B/alice/copied; hfcache bundle create {NAMES} -o $B/alice/packed"
    ));
    // Programs that know no readers only read the versions 1 and 2.
    assert_eq!(shell(old, "root").json("cat $B/packed/manifest.json")["format_version"], 3);
    assert_eq!(shell(old, "root").ok("find $B/packed $B/alice/packed -type f -perm /077"), "");
}

fn no_way_opens_a_repository(new: &Node<'_>) {
    shell(new, "root").ok("rm -rf $H/models--alice--* $H/models--acme--*");
    // A bundle has the newest commits only.
    for (user, way, mebibytes) in [
        ("root", "import $B/copied", 8),
        ("root", "import $B/bare", 8),
        ("root", "bundle import $B/packed --unsigned", 6),
        ("alice", "import $B/alice/copied", 8),
        ("alice", "bundle import $B/alice/packed --unsigned", 6),
    ] {
        shell(new, "root").ok(FORGET);
        assert_usage(new, [0; 4], "the removal");
        // The second one finds the repositories.
        shell(new, user).sees(&format!("hfcache {way}; hfcache {way}"), "it is restricted");
        assert_closed(new, way);
        assert_usage(new, [mebibytes, 0, 0, 2], way);
    }
    for way in ["import $B/alice/copied", "bundle import $B/alice/packed --unsigned"] {
        shell(new, "root").ok(&format!("{FORGET}; hfcache {way}"));
        assert_eq!(readers(new, "alice--private"), "alice", "{way}");
        assert_eq!(readers(new, "alice--gated"), "alice bob", "{way}");
    }
}

fn a_curator_keeps_it_closed(new: &Node<'_>) {
    shell(new, "root").ok(&format!(
        "{FORGET}; hfcache managed set --curators librarians; cp -a $B/packed ~carol; chown -R carol ~carol/packed"
    ));
    shell(new, "carol").ok("hfcache bundle import packed --unsigned");
    // She has the content anyway.
    assert_eq!(
        RESTRICTED.map(|(repo, _)| readers(new, repo)),
        ["alice carol", "alice carol", "alice bob carol"]
    );
}

fn more_readers_are_refused(new: &Node<'_>) {
    let root = shell(new, "root");
    root.ok(&format!(
        "{FORGET}; mkdir -p open; echo open >open/README.md; hfcache import open --as alice/private"
    ));
    for way in ["import $B/copied alice/private", "bundle import $B/packed --unsigned"] {
        root.refused(&format!("hfcache {way}"), "everybody may read alice/private here");
        assert_eq!(root.ok("find $H/models--alice--private -size +1M"), "", "{way}");
    }
    root.ok(&format!("{FORGET}; hfcache import $B/copied; hfcache import open --as alice/private"));
    assert_closed(new, "a public import");
    root.ok(
        "R=models--lab--private; cp -a $B/copied/$R .; cp -aL $R/snapshots/$(cat $R/refs/main) $R/folder; \
             hfcache import $R/folder --as org/copy",
    );
    assert_eq!(readers(new, "org--copy"), "alice carol");
    root.ok("forget org--copy");
}

fn only_the_files_of_root_name_others(new: &Node<'_>) {
    let root = shell(new, "root");
    let alice = shell(new, "alice");
    alice.ok("cp -a $B/alice/copied $B/alice/packed .; \
              sed -i 's/\\(\"uid\": *\\)61001/\\161002/' copied/*/.origins/* packed/manifest.json; \
              grep -q 61002 copied/models--alice--private/.origins/*");
    for (user, way) in [
        (&root, "import ~alice/copied"),
        (&root, "bundle import ~alice/packed --unsigned"),
        (&alice, "import copied"),
        (&alice, "bundle import packed --unsigned"),
    ] {
        root.ok(FORGET);
        user.ok(&format!("hfcache {way}"));
        assert_eq!((used(new, "--uid bob"), readers(new, "alice--private").as_str()), (0, "alice"), "{way}");
    }
    root.refused(
        "cp -a $B/hfcache theirs; chown -R alice theirs; hfcache bundle import theirs --unsigned",
        "only root can change",
    );
}

fn a_closed_cache_stays_closed(new: &Node<'_>) {
    let alice = shell(new, "alice");
    for umask in ["077", "027"] {
        alice.ok(&format!(
            "umask {umask}; rm -rf own usb; hfcache bundle create org/imported -o usb; hfcache bundle import usb --unsigned --cache own"
        ));
        // A cache in her home is only for her, but a bundle leaves its umask behind.
        for (way, wanted) in [
            ("hfcache import own", "alice"),
            ("hfcache import own --public", "alice bob carol"),
            ("rm -r own/*/.origins; chmod 700 own; hfcache import own", "alice"),
            ("hfcache bundle import usb --unsigned", "alice bob carol"),
        ] {
            shell(new, "root").ok(&format!("forget org--imported; cd ~alice; {way}"));
            assert_eq!(readers(new, "org--imported"), wanted, "{umask}: {way}");
        }
    }
    // A restricted one stays so on its way through such a cache.
    shell(new, "root").ok(FORGET);
    alice.ok(
        "umask 077; hfcache bundle import $B/alice/packed --unsigned --cache between; hfcache import between",
    );
    assert_eq!(RESTRICTED.map(|(repo, _)| readers(new, repo)), ["alice"; 3]);
}

fn a_shared_directory_is_no_different(old: &Node<'_>, new: &Node<'_>) {
    // The mirrors of alice's caches count towards her quota.
    shell(new, "root").ok("rm -r /hf/imported/*; hfcache managed off");
    no_way_opens_a_repository(new);
    shell(new, "root").ok(&format!(
        "{FORGET}; hfcache bundle import $B/hfcache --unsigned; hfcache bundle create --backup -o shared"
    ));
    assert_closed(new, "a backup into a shared directory");
    let wanted = usage(old);
    shell(new, "root").ok("rm -rf $H/models--*; hfcache bundle import shared --unsigned");
    assert_closed(new, "a backup of a shared directory");
    assert_usage(new, wanted, "a backup of a shared directory");
}

/// A cluster is backed up, and restored on another machine. `more` gets the old node and the new one.
fn move_to_another_cluster(more: impl FnOnce(&mut Checks, &Node<'_>, &Node<'_>)) -> Option<Site> {
    let site = Site::new("lost", 2, |repos| {
        for (seed, repo) in [(1, "acme/plain"), (2, "acme/held")] {
            Hub::put(repos, repo, &[("model.bin", Pattern::new(seed, 2 << 20))]);
        }
    })?;
    let [old, new] = [0, 1].map(|machine| Node { site: &site, machine });
    let disk = site.dir("disk");
    for node in [&old, &new] {
        shell(node, "root").ok(&format!("mount --bind {} /mnt; chmod 755 /mnt; mkdir -p $B", disk.display()));
    }
    shell(&old, "root")
        .ok("hfcache node init --data /var/lib/hfcache --mount /hf --no-run --upstream $HUB; \
         hfcache config set copies.keep_free=0; systemctl start hfcache");
    wait_for_gateway(&old);
    shell(&old, "alice").job(Pins::Hub2).ok(&format!("api \"{ALICES_UPLOADS}\""));
    shell(&old, "root").ok(
        "hfcache pull acme/plain acme/held; hfcache pin acme/held@main --hold; hfcache alias short acme/held; \
         mkdir folder; head -c 2M /dev/urandom >folder/model.bin; hfcache import folder --as org/imported; \
         mkdir $H/models--org--ruled; hfcache share set $H/models--org--ruled --group lab",
    );
    shell(&old, "bob").ok("hfcache pin alice/public");
    let mut checks = Checks::default();
    checks.run("a_backup_is_no_use", || a_backup_is_no_use(&old));
    the_manual_brings_everything_back(&old, &new);
    checks.run("damage_opens_nothing_and_costs_nothing_else", || {
        damage_opens_nothing_and_costs_nothing_else(&old, &new)
    });
    more(&mut checks, &old, &new);
    checks.finish();
    Some(site)
}

#[test]
fn repositories_leave_a_cluster_and_enter_another_one() {
    move_to_another_cluster(|checks, old, new| {
        copy_out(old);
        checks.run("copies and bundles stay closed", || {
            for (user, way) in
                [("root", "import $B/copied"), ("alice", "bundle import $B/alice/packed --unsigned")]
            {
                shell(new, "root").ok(FORGET);
                shell(new, user).sees(&format!("hfcache {way}"), "it is restricted");
                assert_closed(new, way);
            }
        });
    });
}

#[test]
#[ignore = "daily cluster: waits a dozen times until removed files stop counting"]
fn every_way_keeps_readers_and_payers() {
    let site = move_to_another_cluster(|checks, old, new| {
        checks.run("a_small_quota_does_not_stop_it", || a_small_quota_does_not_stop_it(old, new));
        copy_out(old);
        checks.run("no_way_opens_a_repository", || no_way_opens_a_repository(new));
        checks.run("a_curator_keeps_it_closed", || a_curator_keeps_it_closed(new));
        checks.run("more_readers_are_refused", || more_readers_are_refused(new));
        checks.run("only_the_files_of_root_name_others", || only_the_files_of_root_name_others(new));
        checks.run("a_closed_cache_stays_closed", || a_closed_cache_stays_closed(new));
        checks.run("a_shared_directory_is_no_different", || a_shared_directory_is_no_different(old, new));
    });
    if let Some(mut site) = site {
        site.spend_day(1);
    }
}

#[test]
fn a_restore_brings_back_what_was_asked_for() {
    restore(5);
}

/// Saves so many small repositories, and restores some of them.
fn restore(repos: usize) -> Option<Site> {
    let weights = [("model.bin", Pattern::new(1, 2 << 20))];
    let site = Site::new("restore", 1, |repos| Hub::put(repos, "acme/public", &weights))?;
    site.start("--upstream $HUB");
    let root = site.login("root", 0);
    root.outside(Pins::Hub2).ok("hf download acme/public --cache-dir old");
    root.ok(&format!("hfcache import old; for n in $(seq {repos}); do mkdir -p tree/lab/m$n; echo $n >tree/lab/m$n/config.json; done
             printf -- '---\\nlicense: mit\\n---\\n' >tree/lab/m1/README.md; hfcache import tree; hfcache bundle create --backup -o backup"));
    let listed = root.ok("hfcache bundle inspect backup");
    assert!(!listed.contains("acme/public") && listed.contains("license   mit"), "{listed}");
    root.sees("hfcache status --metrics", "hfcache_cache_backup_timestamp_seconds");
    root.sees(
        "touch -d '4 days ago' /hf/hub/.evicted/.last-backup; hfcache status --wait 5m",
        "backup of the cache was made 4 days ago",
    );

    // Only a removal by hand leaves no note.
    let count = || root.ok("ls -d /hf/hub/models--lab--* | wc -l");
    root.ok("hfcache rm lab/m1 lab/m2 --yes; rm -rf /hf/hub/models--lab--*");
    root.sees(
        "ulimit -Sn 64; hfcache bundle import backup --unsigned",
        "lab/m1: what was removed since the backup stays removed",
    );
    assert_eq!(count(), (repos - 2).to_string());
    root.refused("hfcache bundle import backup lab/other --unsigned", "has no lab/other");
    root.ok("hfcache bundle import backup lab/m2 --unsigned; test ! -e /hf/hub/models--lab--m1");
    assert_eq!(count(), (repos - 1).to_string());

    // Neither a new name nor an ended pin is undone, or stops the others.
    root.ok("hfcache pin lab/m3; hfcache bundle create --backup -o backup; hfcache unpin lab/m3; rm -rf /hf/hub/models--lab--m5");
    root.job(Pins::Hub2).ok(
        "python -c 'import huggingface_hub as h; h.move_repo(\"lab/m4\", \"lab/moved\", token=\"hf_any\")'",
    );
    root.ok("hfcache bundle import backup --unsigned; hfcache bundle import backup lab/moved --unsigned; ls /hf/hub/models--lab--m5/refs/main");
    assert_eq!(root.ok("find /hf/hub/models--lab--m3 -path '*/.pins/*'"), "");
    Some(site)
}

#[test]
#[ignore = "daily cluster: restores 70 repositories and 6,000 links"]
fn a_restore_takes_many_repositories_and_a_long_history() {
    // More than the restore may have open files.
    let Some(site) = restore(70) else { return };
    let root = site.login("root", 0);
    // With long paths, few commits need several steps.
    root.ok("mkdir -p long/models--lab--long; cd long/models--lab--long; mkdir blobs refs; echo 1 >one; B=$(sha256sum <one | cut -c -64); mv one blobs/$B
             D=$(printf %0200d/ $(seq 15)); U=$(printf '../%.0s' $(seq 17))
             for n in $(seq 12); do C=$(printf %040d $n); mkdir -p snapshots/$C/$D
               /usr/bin/python3 -c 'import os, sys; [os.symlink(sys.argv[1], sys.argv[2] + str(n)) for n in range(500)]' ${U}blobs/$B snapshots/$C/$D
             done; printf $C >refs/main; cd; HF_HUB_OFFLINE=1 hfcache bundle create --backup --cache long -o history; hfcache bundle import history --unsigned");
    assert_eq!(
        root.ok("cd /hf/hub/models--lab--long; find snapshots -type l | wc -l; ls refs"),
        "6000\nmain"
    );
}

const SETTINGS: &str =
    "hfcache managed status --json | grep -o '\"\\(curators\\|evict[a-z_]*\\|[a-z_]*_seconds\\)\": *[^,}]*'
    hfcache quota ls --json | grep -o '\"\\(path\\|uid\\|limit\\)\": *[^,}]*' | sort
    hfcache rate ls; hfcache trash retention; hfcache warm --list | grep -o 'models--lab--own'";

#[test]
fn a_restore_keeps_paths_and_settings_and_can_be_repeated() {
    let weights =
        |seed| [("config.json", Pattern::new(seed, 300)), ("model.bin", Pattern::new(seed + 1, 2 << 20))];
    let models = [("acme/evicted", 10), ("acme/stored", 20), ("acme/offline", 30), ("acme/gone", 40)];
    let publish =
        |repos: &_| models.into_iter().for_each(|(repo, seed)| Hub::put(repos, repo, &weights(seed)));
    let Some(site) = Site::new("paths-restored", 1, publish) else { return };
    site.start("--upstream $HUB");
    let login = |user| site.login(user, 0).after(TOOLS).after("B=/var/home/root/backup");
    let (root, alice, bob) = (login("root"), login("alice").job(Pins::Hub2), login("bob"));
    let mut paths = vec![(root.ok("hfcache folder acme/evicted"), 10)];
    eventually("it is evicted", || {
        root.ok("hfcache evict --unused-for 1s --yes >/dev/null 2>&1 || true; hfcache ls --quiet").is_empty()
    });
    paths.push((root.ok("hfcache folder acme/stored"), 20));
    for (name, seed) in [("evicted", 10), ("stored", 20)] {
        let repo = format!("/hf/hub/models--acme--{name}");
        paths.push((root.ok(&format!("echo {repo}/snapshots/$(cat {repo}/refs/main)")), seed));
        paths.push((format!("/hf/hub/.by-name/acme/{name}"), seed));
    }
    root.ok("hfcache pull acme/offline acme/gone; mkdir own; echo own >own/model.bin; hfcache import own --as lab/own");
    let own = root.ok("hfcache folder lab/own");
    site.hub.get("/_hide?repo=acme/gone&tokens=hf_other");
    alice.ok(
        "api \"api.create_repo('alice/run', private=True); push('alice/run'); api.create_branch('alice/run', branch='dev')\"",
    );
    root.ok("hfcache pull acme/gone || true; hfcache withdraw acme/suspect --reason 'is being examined'
             hfcache managed set --keep-usage off --evict nothing --curators librarians; hfcache trash retention 3d
             hfcache quota set --uid alice --bytes 1GiB; hfcache quota set --default --inodes 9000
             hfcache quota set /hf/hub/models--lab--own --bytes 2GiB; hfcache rate set --uid bob --ops 2000
             hfcache warm lab/own --nodes 'gpu*' --keep; hfcache bundle create --backup -o $B/hfcache");
    let settings = root.ok(SETTINGS);

    root.ok("systemctl stop hfcache; rm -rf /var/lib/hfcache/*");
    site.start("--upstream $HUB");
    let downloads = site.hub.count("GET acme/stored/model.bin");
    root.sees("hfcache bundle import $B/hfcache --unsigned", "settings");
    assert_eq!(root.ok(SETTINGS), settings);
    assert_eq!(site.hub.count("GET acme/stored/model.bin"), downloads);
    assert_eq!(bob.ok(&format!("cat {own}/model.bin")), "own");
    for (path, seed) in paths {
        assert_eq!(
            bob.ok(&format!("sha256sum <{path}/model.bin | cut -c -64")),
            weights(seed)[1].1.sha256(),
            "{path}"
        );
    }
    bob.job(Pins::Hub2).after("export HF_HUB_OFFLINE=1").fetches("acme/offline", &weights(30));
    let next = root.json("hfcache bundle create --backup -o next --json");
    assert!(next["repositories"].to_string().contains("acme/gone"), "the last copy is saved again: {next}");

    alice.ok("api \"api.delete_branch('alice/run', branch='dev'); api.update_repo_settings('alice/run', private=False)\"");
    root.ok("hfcache withdraw acme/suspect --undo; hfcache quota clear --uid alice; hfcache managed set --evict downloads
             hfcache rm lab/own --yes --force");
    let state = || {
        root.ok("hfcache withdraw; hfcache managed status | grep -i evict; hfcache quota ls | wc -l; ls $H $H/*run/refs")
    };
    let before = state();
    root.sees(
        "hfcache bundle import $B/hfcache --unsigned",
        "lab/own: what was removed since the backup stays removed",
    );
    assert_eq!(state(), before);
    a_path_in_a_backup_of_release_0_4_0_works(&root, &weights(20)[1].1);
}

fn a_path_in_a_backup_of_release_0_4_0_works(root: &Login<'_>, weights: &Pattern) {
    let commit = root.ok("cat $H/models--acme--stored/refs/main");
    let path = serde_json::json!({ "commit": commit, "files": { "config.json": 300, "model.bin": 2 << 20 } });
    let manifest = serde_json::json!({
        "format_version": 3, "created": "2100-01-01T00:00:00Z", "tool": "hfcache 0.4.0", "backup_of": "cluster other",
        "repositories": [], "parts": [], "records": [{ "kind": "model", "name": "acme/stored", "records": { "kept_path": path } }],
    });
    root.ok(&format!(
        "hfcache rm acme/stored --yes --force; mkdir former; echo '{manifest}' >former/manifest.json; hfcache bundle import former --unsigned"
    ));
    assert_eq!(root.ok("sha256sum <$H/.by-name/acme/stored/model.bin | cut -c -64"), weights.sha256());
}
