//! The ways into and out of a managed cache: nobody gets what they may not read, a commit never changes, and
//! the only copy is kept.

use hfcache_tests::hf::{self, Hub};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};
use hfcache_tests::{Check, Checks, eventually};

/// The models `acme/NAME`. Each has weights of its own.
const MODELS: [&str; 12] = [
    "ruled", "queued", "hashed", "first", "second", "late", "legacy", "gone", "unsure", "shared", "back",
    "unpinned",
];

/// Shell functions that make caches as `huggingface_hub` 0.x does, without lists of files.
const TOOLS: &str = r#"
umask 022; H=/hf/hub; E=http://127.0.0.1:8610; C=1111111111111111111111111111111111111111
# add DIRECTORY PATH <CONTENT: to the commit $C
add() {
  mkdir -p $1/blobs $1/refs $1/snapshots/$C; cat >$1/new; printf $C >$1/refs/main
  case $2 in *.bin) B=$(sha256sum <$1/new | cut -c -64);; *) B=$(git hash-object $1/new);; esac
  mv $1/new $1/blobs/$B; ln -sf ../../blobs/$B $1/snapshots/$C/$2
}
# published NAME: sets $C, the directory $R in the home, and the snapshot $S in the cluster
published() {
  C=$(curl -sI $HUB/acme/$1/resolve/main/config.json | grep -i ^x-repo-commit | grep -oE '[0-9a-f]{40}')
  R=models--acme--$1; S=$H/$R/snapshots/$C
}
# evict NAME [OPTION]: repeats if the node records a use late, which it may do although it has settled
evict() {
  D=$H/models--acme--$1
  while hfcache ls acme/$1 >/dev/null 2>&1; do
    hfcache node settle >/dev/null
    touch -c -d "90 days ago" $D/blobs/* $D/.origins/*; hfcache evict --unused-for 80d --yes ${2-}
  done
}
# repos METHOD ACTION JSON
repos() { curl -sSf -X $1 $E/api/repos/$2 -H 'Content-Type: application/json' -d "$3"; }
download() { for file in config.json model.bin; do curl -sfL $HUB/acme/$1/resolve/main/$file | add $R $file; done; }
"#;

fn weights(name: &str) -> Pattern {
    Pattern::new(10 + MODELS.iter().position(|other| *other == name).expect("a model") as u64, 100_000)
}

fn shell<'a>(site: &'a Site, user: &'static str) -> Login<'a> {
    site.login(user, 0).after(TOOLS)
}

fn root_with<'a>(site: &'a Site, model: &str) -> Login<'a> {
    shell(site, "root").after(&format!("published {model}"))
}

fn bob_finds(site: &Site, model: &str) -> bool {
    let hashes =
        shell(site, "bob").ok("find $H -type f -readable -exec sha256sum {} + 2>/dev/null | cut -c -64");
    hashes.contains(&weights(model).sha256())
}

fn a_source_is_read_with_the_rights_of_its_owner(site: &Site) {
    let places = "P=/var/home/carol/hub/models--carol--x; A=/var/brought/case; R=$A/models--org--x";
    let [root, alice, carol] = ["root", "alice", "carol"].map(|user| shell(site, user).after(places));
    let blob = carol.ok("echo confidential | add $P model.bin; HF_HUB_OFFLINE=1 hfcache bundle create --cache hub --all -o bundle >&2; ls $P/blobs");
    root.ok("install -d -o alice /var/brought");
    let alice = alice.after(&format!("B=blobs/{blob}; S=snapshots/$C; rm -rf $A"));
    for links in [
        "ln -s ${P%/*} $A",
        "mkdir $A; ln -s $P $R",
        "mkdir -p $R/snapshots; ln -s $P/$S $R/$S",
        "mkdir -p $R/$S; ln -s $P/$B $R/$S/model.bin",
        "mkdir -p $R/$S; ln -s $P/blobs $R/blobs; ln -s ../../$B $R/$S/model.bin",
        "mkdir -p $R/.cache/huggingface/download; ln -s $P/$B $R/model.bin; \
         printf '%s\\n' $C ${B#*/} >$R/.cache/huggingface/download/model.bin.metadata",
        "mkdir -p $R/$S $R/blobs; ln -s $P/$B $R/$B; ln -s ../../$B $R/$S/model.bin",
    ] {
        alice.ok(links);
        // Carol is a curator, and the files are her own.
        for importer in [&root, &carol] {
            importer.refused("hfcache import $A org/x", "may not read");
            importer
                .refused("HF_HUB_OFFLINE=1 hfcache bundle create --cache $A --all -o out", "may not read");
        }
    }
    root.refused("cp -r $A copied; hfcache import copied org/x", "not all users may read");
    alice.ok(
        "mkdir $A; for file in manifest.json part-0001.tar; do ln -s /var/home/carol/bundle/$file $A; done",
    );
    root.refused("hfcache bundle import $A --unsigned", "may not read");
    root.ok("cp --remove-destination /var/home/carol/bundle/manifest.json $A");
    root.refused("hfcache bundle import $A --unsigned", "may not read");
    alice.ok("mkdir $A");
    root.refused("umask 077; echo confidential >$A/notes; hfcache import $A --as org/x", "may not read");
    assert_eq!(root.ok("grep -rls confidential $H || true"), "");

    // What she can read arrives: through a group, from her closed home, and from her clone.
    root.ok("install -d -m 750 -g lab /var/lab; echo ours | add /var/lab/models--lab--ours model.bin");
    alice.ok("echo mine | add models--alice--mine model.bin; mkdir $A; ln -s /var/lab/* ~/models--alice--mine $A; \
              git init -qb main clone; cd clone; echo cloned >a; git add a; git -c user.name=a -c user.email=a@example.org commit -qm Add");
    root.ok("hfcache import $A; hfcache import /var/home/alice/clone --as alice/clone");
    assert_eq!(
        root.ok("cat $H/*--ours/snapshots/*/* $H/*--mine/snapshots/*/* $H/.by-name/alice/clone/*"),
        "ours\nmine\ncloned"
    );
}

fn a_bundle_gets_no_restricted_content_by_its_hash(site: &Site) {
    let root = root_with(site, "hashed");
    root.ok("mkdir $H/$R; hfcache share set $H/$R --group lab");
    shell(site, "alice").ok("hfcache pull acme/hashed");
    root.ok("ls $H/$R/blobs >have; HF_HUB_OFFLINE=1 hfcache bundle create --folder $H/$R --as bob/copy --have have -o hashes");
    root.refused("hfcache bundle import hashes --unsigned", "neither in the bundle nor in the cache");
    assert!(!bob_finds(site, "hashed"));
    assert!(!root.ok("hfcache bundle have").contains(&weights("hashed").sha256()));
}

fn an_import_adds_nothing_to_a_published_commit(site: &Site) {
    let plant = "echo planted >$R/snapshots/$C/generation_config.json; echo planted | add $R model.py";
    let root = root_with(site, "first");
    root.refused(
        &format!("hfcache pull acme/first; download first; {plant}; hfcache import $R --as acme/first"),
        "model.py",
    );
    root.refused(
        "HF_HUB_OFFLINE=1 hfcache bundle create --folder $R -o first; hfcache bundle import first --unsigned",
        "would gain",
    );
    assert_eq!(root.ok("ls $S | xargs"), "config.json model.bin");

    // The import comes first.
    let root = root_with(site, "second");
    root.ok(&format!("download second; {plant}; echo planted | add $R model.bin"));
    root.refused(
        "hfcache import $R --as acme/second --complete",
        "model.bin: the Hub has published other content",
    );
    assert_eq!(root.ok("hfcache pull acme/second >&2; ls $S | xargs"), "config.json model.bin");
    root.sees("sha256sum $S/model.bin", &weights("second").sha256());
}

fn the_list_of_the_hub_rules_when_it_comes_later(site: &Site) {
    let root = root_with(site, "late");
    root.ok("echo planted | add $R model.py; echo planted | add $R model.bin; \
             mkdir -p $R/.no_exist/$C; touch $R/.no_exist/$C/config.json");
    site.hub.get("/_api?route=revision&kind=status404&times=1");
    root.ok(
        "hfcache import $R --public; test -e $S/model.py; curl -sf -o /dev/null $E/acme/late/resolve/$C/other || true",
    );
    assert_eq!(root.ok("hfcache pull acme/late >&2; ls $S | xargs"), "config.json model.bin");
    root.sees("sha256sum $S/model.bin", &weights("late").sha256());
    root.sees("test ! -e $H/$R/.no_exist/$C/config.json; cat $H/$R/.damaged/model.py.*", "planted");
    root.refused("hfcache trash restore $S/model.py", "would gain");
    root.refused("hfcache trash restore $H/$R/.no_exist", "would lose");
}

fn a_commit_without_a_list_keeps_its_files(site: &Site) {
    let alice = shell(site, "alice").after("R=models--alice--old; rm -rf $R");
    alice.ok("echo first | add $R a.txt; hfcache import $R");
    alice.refused("echo second | add $R a.txt; hfcache import $R", "other content for a.txt");
    alice.refused("echo more | add $R b.txt; hfcache import $R --complete", "would lose a.txt");
    alice.ok(
        "echo more | add $R b.txt; mkdir -p $R/.no_exist/$C; touch $R/.no_exist/$C/a.txt; hfcache import $R",
    );
    assert_eq!(alice.ok("test ! -e $H/$R/.no_exist/$C/a.txt; cat $H/$R/snapshots/$C/*"), "first\nmore");
}

fn files_that_were_added_earlier_are_found(site: &Site) {
    let root = root_with(site, "legacy");
    root.ok("hfcache pull acme/legacy; echo planted | add $H/$R model.py");
    root.refused("curl -sSf $E/acme/legacy/resolve/main/model.py", "404");
    root.refused("hfcache verify acme/legacy --remove", "extra");
    root.ok("test ! -e $S/model.py; hfcache verify acme/legacy");
}

fn a_restore_passes_the_same_checks(site: &Site) {
    let root = root_with(site, "back");
    root.ok("hfcache pull acme/back; echo planted >/hf/note; rm /hf/note");
    root.refused("hfcache trash restore /hf/note --to $S/model.py", "no such file");
    // Root can only change a blob while that has another name.
    let restored = |file: &str, change: &str| {
        format!(
            "B=$(realpath $S/{file}); mv $B $B.x; {change} $B.x; sync $B.x; mv $B.x $B; rm $B; hfcache trash restore $B"
        )
    };
    root.refused(&restored("model.bin", "echo more >>"), "damaged");
    root.refused(&restored("config.json", "chown bob"), "users could change it");
}

fn the_rule_of_who_may_read_outlasts_the_content(site: &Site) {
    let root = root_with(site, "ruled");
    let [alice, bob] = ["alice", "bob"].map(|user| shell(site, user));
    root.ok("mkdir $H/$R; hfcache share set $H/$R --group lab");
    alice.ok("hfcache pull acme/ruled");
    let curator = shell(site, "carol");
    for (user, removal) in [
        (&root, "hfcache rm acme/ruled --yes"),
        (&root, "evict ruled"),
        (&curator, r#"repos DELETE delete '{"organization": "acme", "name": "ruled"}'"#),
    ] {
        user.ok(removal);
        // The path of an evicted snapshot goes on working.
        root.ok(if removal == "evict ruled" {
            "test -e $S; test -z \"$(ls $H/$R/blobs)\""
        } else {
            "test ! -e $S"
        });
        assert!(!root.ok("hfcache ls --quiet").contains("acme/ruled"));
        bob.refused("hfcache pull ACME/ruled", "only some users");
        alice.ok("hfcache pull acme/ruled");
        assert!(!bob_finds(site, "ruled"), "{removal}");
    }
    root.sees("hfcache rm acme/ruled --yes; rmdir $H/$R", "stays restricted");
    bob.ok("hfcache pull acme/ruled");
    assert!(bob_finds(site, "ruled"));
}

fn a_private_upload_comes_back_private(site: &Site) {
    let alice = shell(site, "alice");
    alice.ok(r#"repos POST create '{"name": "draft", "private": true}'"#);
    for back in ["hfcache trash restore $H/models--alice--draft", r#"repos POST create '{"name": "draft"}'"#]
    {
        alice.ok(&format!(
            "hfcache rm alice/draft --yes; {back}; cat $H/models--alice--draft/snapshots/*/.gitattributes"
        ));
        shell(site, "bob").refused("ls $H/models--alice--draft", "Permission denied");
    }
}

fn a_pin_that_has_ended_is_not_restored(site: &Site) {
    let root = root_with(site, "unpinned");
    shell(site, "bob")
        .ok("hfcache pull acme/unpinned; hfcache pin acme/unpinned; hfcache unpin acme/unpinned");
    root.refused("hfcache trash restore $H/$R/.pins", "former pins");
    root.ok("rm $S/config.json; hfcache trash restore $H/$R; cat $S/config.json");
    assert_eq!(root.ok("find $H/$R -path '*/.pins/*'"), "");
    root.ok("hfcache rm acme/unpinned --yes");
    root.refused("hfcache trash restore $H/$R", "former pins");
    root.ok("test ! -e $H/$R");
}

fn an_upload_under_way_stays_private(site: &Site) {
    let script = r#"
        file() { printf '{"key": "file", "value": {"path": "%s", "content": "%s"}}\n' $1 $(base64 -w 0); }
        repos POST create '{"name": "moving", "private": true}'
        {
          echo '{"key": "header", "value": {"summary": "Add"}}'
          head -c 100000 /dev/zero | file first
          first=$H/models--alice--moving/blobs/$(head -c 100000 /dev/zero | git hash-object --stdin)
          until test -e $first; do sleep 0.1; done
          repos DELETE delete '{"name": "moving"}' >&2
          repos POST create '{"name": "moving"}' >&2
          echo unreleased | file second
        } | curl -sS -X POST -T . $E/api/models/alice/moving/commit/main"#;
    shell(site, "alice").sees(script, "was removed meanwhile");
    assert_eq!(shell(site, "bob").ok("grep -rls unreleased $H || true"), "");
}

fn a_download_under_way_stays_restricted(site: &Site) {
    let alice = shell(site, "alice").after("export HF_TOKEN=hf_alice");
    let root = shell(site, "root").after("R=$H/models--acme--queued");
    site.hub.get("/_gate?repo=acme/queued&tokens=hf_alice");
    let lock = format!("$H/.locks/gateways/{}.lock", weights("queued").sha256());
    let stays_restricted = |pull| {
        hf::end(pull);
        assert!(!bob_finds(site, "queued"));
        alice.ok("hfcache pull acme/queued");
        assert!(!bob_finds(site, "queued"));
        root.ok("hfcache rm acme/queued --yes");
    };

    // Before its first byte, while it waits as for another gateway.
    alice.ok("hfcache pull acme/queued --include config.json");
    let hold = "sh -c 'touch held; while test -e held; do sleep 0.1; done'";
    let holder = root.start(&format!("flock {lock} {hold}"));
    eventually("the lock is held", || root.run("test -e held").status.success());
    let pull = alice.start("hfcache pull acme/queued");
    let output =
        alice.ok("curl -sS -X POST --oauth2-bearer $HF_TOKEN $E/api/models/acme/queued/pull/main/model.bin");
    assert!(output.contains(r#""stored":false"#) || output.contains("another gateway"), "{output}");
    root.ok("hfcache rm acme/queued --yes; rm held");
    hf::end(holder);
    stays_restricted(pull);

    // In the middle, and the rule goes, too.
    alice.ok("hfcache pull acme/queued --include config.json");
    site.hub.get("/_stall?on=1");
    let pull = alice.start("hfcache pull acme/queued");
    eventually("the download has begun", || site.hub.count("STALLED") > 0);
    root.ok("rm -r $R");
    site.hub.get("/_stall?on=0");
    stays_restricted(pull);
}

fn what_cannot_be_fetched_again_goes_to_the_trash(site: &Site) {
    let root = shell(site, "root");
    root.ok("hfcache pull acme/gone acme/unsure");
    let comes_back = |name: &str, removal: &str| {
        root.sees(removal, "is in the trash");
        root.ok(&format!("hfcache trash restore $H/models--acme--{name}; hfcache verify acme/{name}"));
        assert!(bob_finds(site, name), "{removal}");
    };
    site.hub.get("/_hide?repo=acme/gone&tokens=nobody");
    comes_back("gone", "hfcache rm acme/gone --yes");
    let age = "touch -d '90 days ago' $H/models--acme--gone/blobs/* $H/models--acme--gone/.origins/*";
    eventually("eviction spares it", || {
        root.ok(&format!("{age}; hfcache evict --unused-for 80d --dry-run"))
            .contains("cannot be downloaded again")
    });
    comes_back("gone", "evict gone --uploads");
    site.hub.get("/_api?route=revision&kind=status502&times=1000");
    comes_back("unsure", "hfcache rm acme/unsure --yes");
}

fn a_removal_leaves_earlier_ones_in_the_trash(site: &Site) {
    let root = shell(site, "root").after("R=models--acme--shared");
    // The imported commit has the weights of the downloaded one, but not its configuration.
    root.ok("hfcache pull acme/shared; cat $H/$R/snapshots/*/model.bin | add $R model.bin; echo tuned | add $R notes.txt; \
             hfcache import $R --complete; hfcache rm acme/shared@$C --yes");
    root.sees("hfcache rm acme/shared --yes", "freed");
    root.sees(
        "hfcache trash restore $H/$R; hfcache verify acme/shared; cat $H/$R/snapshots/$C/notes.txt",
        "tuned",
    );
    assert_eq!(root.ok("ls $H/$R/snapshots | wc -l; ls $H/$R/blobs | wc -l"), "1\n2");
}

const CHECKS: &[Check<Site>] = &[
    ("a_source_is_read_with_the_rights_of_its_owner", a_source_is_read_with_the_rights_of_its_owner),
    ("a_bundle_gets_no_restricted_content_by_its_hash", a_bundle_gets_no_restricted_content_by_its_hash),
    ("an_import_adds_nothing_to_a_published_commit", an_import_adds_nothing_to_a_published_commit),
    ("the_list_of_the_hub_rules_when_it_comes_later", the_list_of_the_hub_rules_when_it_comes_later),
    ("a_commit_without_a_list_keeps_its_files", a_commit_without_a_list_keeps_its_files),
    ("files_that_were_added_earlier_are_found", files_that_were_added_earlier_are_found),
    ("a_restore_passes_the_same_checks", a_restore_passes_the_same_checks),
    ("the_rule_of_who_may_read_outlasts_the_content", the_rule_of_who_may_read_outlasts_the_content),
    ("a_private_upload_comes_back_private", a_private_upload_comes_back_private),
    ("a_pin_that_has_ended_is_not_restored", a_pin_that_has_ended_is_not_restored),
    ("an_upload_under_way_stays_private", an_upload_under_way_stays_private),
    ("a_download_under_way_stays_restricted", a_download_under_way_stays_restricted),
    ("a_removal_leaves_earlier_ones_in_the_trash", a_removal_leaves_earlier_ones_in_the_trash),
    // Last, because it leaves the Hub out of order.
    ("what_cannot_be_fetched_again_goes_to_the_trash", what_cannot_be_fetched_again_goes_to_the_trash),
];

#[test]
fn all_content_passes_one_access_policy() {
    let Some(site) = Site::new("access_policy", 1, |repos| {
        for name in MODELS {
            Hub::put(
                repos,
                &format!("acme/{name}"),
                &[("config.json", Pattern::new(1, 700)), ("model.bin", weights(name))],
            );
        }
    }) else {
        return;
    };
    site.start("--upstream $HUB");
    site.login("root", 0).ok("hfcache managed set --curators librarians");
    Checks::run_all(&site, CHECKS);
}
