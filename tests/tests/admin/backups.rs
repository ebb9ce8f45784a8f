//! Backups of the metadata: directories are restored to how they were at a time, with and without the trash.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::two::{names, read, write};
use hfcache_tests::wait::{let_pass, moment};
use hfcache_tests::{Checks, Cluster, Need, day, eventually, require, xattr};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::PathBuf;
use std::time::Duration;

const ALICE: u32 = 1_001;
const BOB: u32 = 1_002;
const ACL: &str = "system.posix_acl_access";

type Check = hfcache_tests::Check<World>;

struct World {
    cluster: Cluster,
}

impl World {
    /// Two nodes, whose directory `team` all users share.
    fn start(name: &str) -> Self {
        let world = Self { cluster: Cluster::start(name, 2) };
        fs::create_dir(world.path("team")).expect("mkdir");
        world.json(&["share", "set", &world.text("team")]);
        world
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.path(0, name)
    }

    fn text(&self, name: &str) -> String {
        self.path(name).to_str().expect("a UTF-8 path").to_owned()
    }

    #[track_caller]
    fn json(&self, args: &[&str]) -> Value {
        self.cluster.node(0).json(args)
    }

    /// Restores as much as possible. Returns the exit status and the report.
    fn restore(&self, name: &str, at: &str, more: &[&str]) -> (Option<i32>, Value) {
        let path = self.text(name);
        let args = [&["meta", "restore", &path, "--at", at, "--json"], more].concat();
        let (code, out, err) = self.cluster.node(0).tell(&args);
        (code, serde_json::from_str(&out).unwrap_or_else(|_| panic!("{err}")))
    }

    fn remove(&self, name: &str) {
        fs::remove_dir_all(self.cluster.path(1, name)).expect("remove");
    }

    fn chunks(&self) -> Value {
        self.cluster.status(0)["totals"]["chunks"].clone()
    }

    /// Creates a directory, or a file that contains its name and owner.
    fn make(&self, name: &str, owner: u32, mode: u32) {
        if name.ends_with('/') {
            fs::create_dir(self.path(name)).expect("mkdir")
        } else {
            write(&self.path(name), format!("{name} of {owner}").as_bytes())
        }
        self.give(name, owner, mode);
    }

    fn give(&self, name: &str, owner: u32, mode: u32) {
        chown(self.path(name), Some(owner), Some(owner)).expect("chown");
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(mode)).expect("chmod");
    }

    /// Owner and mode on the other node.
    fn access(&self, name: &str) -> (u32, u32) {
        let is = fs::symlink_metadata(self.cluster.path(1, name)).expect("stat");
        (is.uid(), is.mode() & 0o7777)
    }

    /// Saves a backup. Returns the time to restore it with.
    fn back_up(&self) -> String {
        self.json(&["meta", "backup"]);
        moment()
    }

    /// Names on the other node.
    fn names(&self, name: &str) -> Vec<String> {
        names(&self.cluster.path(1, name))
    }
}

fn everything_comes_back_from_the_trash(w: &World) {
    w.json(&["trash", "retention", "1h"]);
    let dir = w.path("team/kept");
    fs::create_dir_all(dir.join("refs")).expect("mkdir");
    for name in ["old", "refs/main", "removed", "renamed"] {
        write(&dir.join(name), name.as_bytes());
    }
    Pattern::new(1, 5 << 20).write(&dir.join("large")).expect("write");
    w.json(&["meta", "backup"]);
    // What happens between the backup and the accident is in neither of them alone.
    fs::remove_file(dir.join("removed")).expect("remove");
    fs::rename(dir.join("renamed"), dir.join("name")).expect("rename");
    write(&dir.join("new"), b"new");
    write(&dir.join("refs/next"), b"another");
    fs::rename(dir.join("refs/next"), dir.join("refs/main")).expect("replace");
    let before = moment();
    fs::create_dir(dir.join("later")).expect("mkdir");
    write(&dir.join("later/temporary"), b"did not exist at that time");
    fs::remove_file(dir.join("later/temporary")).expect("remove");
    w.remove("team/kept");
    let (code, would) = w.restore("team/kept", &before, &["--dry-run"]);
    assert!(code == Some(0) && !dir.exists(), "a dry run restores nothing: {would}");
    let (code, done) = w.restore("team/kept", &before, &[]);
    assert_eq!((code, &done["files"], &done["directories"]), (Some(0), &json!(5), &json!(2)), "{done}");
    assert_eq!((&would["files"], &would["bytes"]), (&done["files"], &done["bytes"]));
    assert_eq!(w.names("team/kept"), ["large", "name", "new", "old", "refs"]);
    assert_eq!(
        (read(&dir.join("refs/main")), read(&dir.join("name"))),
        (b"another".to_vec(), b"renamed".to_vec())
    );
    Pattern::new(1, 5 << 20).check(&w.cluster.path(1, "team/kept/large")).expect("the data is the same");
    // Nothing is missing now.
    let (code, again) = w.restore("team/kept", &before, &[]);
    assert_eq!((code, &again["files"], &again["directories"]), (Some(0), &json!(0), &json!(0)), "{again}");
}

fn without_the_trash_small_files_and_links_come_back(w: &World) {
    w.json(&["trash", "retention", "off", "--yes"]);
    let dir = w.path("team/small");
    let chunks = w.chunks();
    fs::create_dir_all(dir.join("inner")).expect("mkdir");
    write(&dir.join("inner/config.json"), &[7; 4_000]);
    xattr::set(&dir.join("inner/config.json"), "user.note", b"kept").expect("setxattr");
    fs::set_permissions(dir.join("inner/config.json"), fs::Permissions::from_mode(0o640)).expect("chmod");
    if Need::Root.is_met() {
        chown(dir.join("inner/config.json"), Some(4_711), Some(4_712)).expect("chown");
    }
    symlink("inner/config.json", dir.join("link")).expect("symlink");
    write(&dir.join("empty"), b"");
    Pattern::new(2, 300_000).write(&dir.join("large")).expect("write");
    w.json(&["share", "set", &w.text("team/small")]);
    let was = fs::metadata(dir.join("inner/config.json")).expect("stat");
    w.json(&["meta", "backup"]);
    let before = moment();
    w.remove("team/small");
    eventually("the data is deleted", || w.chunks() == chunks);
    let (code, done) = w.restore("team/small", &before, &[]);
    assert_eq!((code, &done["files"], &done["lost"]), (Some(1), &json!(3), &json!(1)), "{done}");
    assert_eq!(done["failures"][0]["path"], w.text("team/small/large"));
    assert_eq!(w.names("team/small"), ["empty", "inner", "link"]);
    let file = w.cluster.path(1, "team/small/link");
    let is = fs::metadata(&file).expect("stat");
    assert_eq!(read(&file), [7; 4_000]);
    assert_eq!((is.mode(), is.uid(), is.gid(), is.mtime()), (was.mode(), was.uid(), was.gid(), was.mtime()));
    xattr::has(&w.cluster.path(1, "team/small/inner/config.json"), "user.note", b"kept");
    let shared = w.json(&["share", "ls"]);
    assert!(
        shared.as_array().expect("a list").iter().any(|row| row["path"] == w.text("team/small")),
        "{shared}"
    );
    let (_, text, _) = w.cluster.node(0).tell(&["meta", "restore", &w.text("team/small"), "--at", &before]);
    assert!(text.contains("The trash is off"), "{text}");
}

fn what_exists_is_left_alone(w: &World) {
    let dir = w.path("there");
    fs::create_dir(&dir).expect("mkdir");
    for name in ["changed", "moved", "same"] {
        write(&dir.join(name), name.as_bytes());
    }
    Pattern::new(3, 3 << 20).write(&dir.join("large")).expect("write");
    fs::hard_link(dir.join("same"), dir.join("second")).expect("link");
    let modes =
        (fs::metadata(&dir).expect("stat").mode(), fs::metadata(dir.join("same")).expect("stat").mode());
    w.json(&["meta", "backup"]);
    let before = moment();
    write(&dir.join("changed"), b"newer");
    fs::rename(dir.join("moved"), w.path("team/elsewhere")).expect("move");
    fs::remove_file(dir.join("second")).expect("remove a link");
    let (code, done) = w.restore("there", &before, &[]);
    assert_eq!(
        (code, &done["files"], &done["changed"], &done["moved"]),
        (Some(0), &json!(1), &json!(1), &json!(1)),
        "{done}"
    );
    assert_eq!(w.names("there"), ["changed", "large", "same", "second"]);
    assert_eq!(fs::metadata(w.cluster.path(1, "there/same")).expect("stat").nlink(), 2);
    assert_eq!(read(&dir.join("changed")), b"newer");
    fs::set_permissions(dir.join("same"), fs::Permissions::from_mode(0o777)).expect("chmod");
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)).expect("chmod");
    // The file has two names.
    let (code, done) = w.restore("there", &before, &["--permissions"]);
    assert_eq!((code, &done["permissions"], &done["files"]), (Some(0), &json!(3), &json!(0)), "{done}");
    let mode = |path| fs::metadata(path).expect("stat").mode();
    assert_eq!(mode(w.cluster.path(1, "there")), modes.0);
    assert_eq!(mode(w.cluster.path(1, "there/same")), modes.1);
    // A copy of everything as it was, which shares its data.
    let chunks = w.chunks();
    let (code, done) = w.restore("there", &before, &["--to", &w.text("team/copy")]);
    assert_eq!((code, &done["files"]), (Some(0), &json!(5)), "{done}");
    assert_eq!(w.names("team/copy"), ["changed", "large", "moved", "same", "second"]);
    assert_eq!(read(&w.cluster.path(1, "team/copy/changed")), b"changed");
    assert_eq!(w.chunks(), chunks);
    w.remove("there");
    Pattern::new(3, 3 << 20).check(&w.cluster.path(1, "team/copy/large")).expect("the copy has its own life");
    let (code, _, err) = w.cluster.node(0).tell(&["meta", "restore", &w.text("team/never"), "--at", &before]);
    assert!(code == Some(1) && err.contains("did not exist at that time"), "{err}");
}

fn a_damaged_backup_is_skipped(w: &World) {
    write(&w.path("team/good"), b"good");
    w.json(&["meta", "backup"]);
    // Their names have seconds.
    let_pass(Duration::from_secs(1));
    write(&w.path("team/later"), b"later");
    let newest = w.json(&["meta", "backup"])["path"].as_str().expect("a path").to_owned();
    let before = moment();
    assert!(w.json(&["meta", "check"]).as_array().expect("a list").iter().all(|row| row["error"].is_null()));
    let mut bytes = fs::read(&newest).expect("read the backup");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&newest, bytes).expect("damage the backup");
    let (code, out, _) = w.cluster.node(0).tell(&["meta", "check"]);
    assert!(code == Some(1) && out.contains(&format!("{newest}  damaged")), "{out}");
    fs::remove_file(w.path("team/good")).expect("remove");
    let (code, done) = w.restore("team/good", &before, &[]);
    assert_eq!((code, &done["files"], &done["damaged_backups"]), (Some(0), &json!(1), &json!(1)), "{done}");
    assert_eq!(read(&w.cluster.path(1, "team/good")), b"good");
    let (code, _, err) =
        w.cluster.node(0).tell(&["meta", "restore", &w.text("team"), "--at", "2020-01-01T00:00:00Z"]);
    assert!(code == Some(1) && err.contains("its oldest is from"), "{err}");
}

#[test]
fn directories_are_restored_to_a_point_in_time() {
    let mut w = World::start("meta");
    w.cluster.configure(1, &[("backup", "\"1s\"")]);
    eventually("a backup is saved without being asked for", || {
        w.cluster.node(1).json(&["meta", "list"])["backups"] != json!([])
    });
    let mut checks = Checks::default();
    let all: [Check; 4] = [
        ("everything_comes_back_from_the_trash", everything_comes_back_from_the_trash),
        (
            "without_the_trash_small_files_and_links_come_back",
            without_the_trash_small_files_and_links_come_back,
        ),
        ("what_exists_is_left_alone", what_exists_is_left_alone),
        ("a_damaged_backup_is_skipped", a_damaged_backup_is_skipped),
    ];
    checks.run_each(&w, &all);
    checks.finish();
    day::in_cluster(&mut w.cluster, 0);
}

#[test]
fn three_nodes_save_backups_and_only_of_changes() {
    let mut cluster = Cluster::start("meta-writers", 4);
    for node in [0, 3] {
        cluster.configure(node, &[("backup", "\"1s\"")]);
    }
    let newest = |cluster: &Cluster, node: usize| {
        let list = cluster.node(node).json(&["meta", "list"]);
        let path = list["backups"].as_array().and_then(|all| all.last()?["path"].as_str().map(PathBuf::from));
        path.and_then(|path| fs::metadata(path).ok())
            .map(|file| (file.ino(), file.modified().expect("a time")))
    };
    write(&cluster.path(0, "file"), b"content");
    // The alert for old backups depends on this time.
    eventually("a backup counts as new while nothing changes", || {
        let before = newest(&cluster, 0);
        let_pass(Duration::from_secs(1));
        before.zip(newest(&cluster, 0)).is_some_and(|(old, new)| old.0 == new.0 && old.1 < new.1)
    });
    let restore = |cluster: &Cluster| {
        let path = cluster.path(3, "file");
        cluster.node(3).tell(&["meta", "restore", path.to_str().expect("a UTF-8 path"), "--at", &moment()])
    };
    eventually("the fourth node names the others", || {
        let (_, _, err) = restore(&cluster);
        ["(n1)", "(n2)", "(n3)"].iter().all(|node| err.contains(node))
    });
    let before = newest(&cluster, 3);
    cluster.configure(1, &[("backup", "\"off\"")]);
    eventually("the fourth node steps in", || newest(&cluster, 3) != before);
    assert_eq!(restore(&cluster).0, Some(0));
}

fn what_was_replaced_keeps_its_owner(w: &World) {
    w.make("own/", 0, 0o777);
    for (name, mode) in [("own/file", 0o644), ("own/dir/", 0o755), ("own/given", 0o644), ("own/same", 0o640)]
    {
        w.make(name, ALICE, mode);
    }
    w.make("own/program", ALICE, 0o4755);
    symlink("file", w.path("own/link")).expect("symlink");
    fs::hard_link(w.path("own/given"), w.path("own/second")).expect("link");
    let before = w.back_up();
    for name in ["own/file", "own/link", "own/second"] {
        fs::remove_file(w.path(name)).expect("remove");
    }
    w.remove("own/dir");
    w.make("own/file", BOB, 0o600);
    w.make("own/dir/", BOB, 0o700);
    symlink("dir", w.path("own/link")).expect("symlink");
    lchown(w.path("own/link"), Some(BOB), None).expect("chown");
    // These keep their inodes.
    w.make("own/given", BOB, 0o600);
    w.make("own/program", ALICE, 0o700);
    w.give("own/same", BOB, 0o666);
    let (code, done) = w.restore("own", &before, &["--permissions"]);
    let owners =
        ["file", "dir", "link", "given", "program", "same"].map(|name| w.access(&format!("own/{name}")));
    assert_eq!(
        owners,
        [(BOB, 0o600), (BOB, 0o700), (BOB, 0o777), (BOB, 0o600), (ALICE, 0o700), (ALICE, 0o640)]
    );
    assert_eq!((code, &done["changed"], &done["permissions"]), (Some(0), &json!(5), &json!(1)), "{done}");
    assert!(!w.path("own/second").exists(), "Bob's file has not got the name of Alice's");
}

fn acls_are_restored_with_the_mode(w: &World) {
    let for_bob = "u::rw u:1002:rw g::- m::rw o::-";
    let hidden = "u::rw u:1002:rw g::r m::- o::-";
    w.make("acl/", ALICE, 0o755);
    for name in ["acl/with", "acl/without", "acl/deleted"] {
        w.make(name, ALICE, 0o640);
    }
    xattr::sets(&w.path("acl/with"), ACL, &xattr::acl(for_bob));
    let before = w.back_up();
    // The old group bits alone would open the first file to its group, and the second to Bob.
    xattr::remove(&w.path("acl/with"), ACL).expect("remove the ACL");
    w.give("acl/with", ALICE, 0o600);
    xattr::sets(&w.path("acl/without"), ACL, &xattr::acl(hidden));
    fs::remove_file(w.path("acl/deleted")).expect("remove");
    xattr::sets(&w.path("acl"), "system.posix_acl_default", &xattr::acl(for_bob));
    let (code, done) = w.restore("acl", &before, &["--permissions"]);
    assert_eq!(code, Some(0), "{done}");
    xattr::has(&w.cluster.path(1, "acl/with"), ACL, &xattr::acl(for_bob));
    for name in ["acl", "acl/without", "acl/deleted"] {
        xattr::lists(&w.cluster.path(1, name), &[]);
    }
    assert_eq!([w.access("acl/without"), w.access("acl/deleted")], [(ALICE, 0o640); 2]);
}

fn shared_directories_open_nothing_private(w: &World) {
    w.make("later/", ALICE, 0o755);
    w.make("later/private", ALICE, 0o600);
    w.make("later/public", ALICE, 0o644);
    w.make("team/gated/", ALICE, 0o755);
    w.json(&["share", "set", &w.text("team/gated"), "--group", "1001"]);
    w.make("team/gated/model", ALICE, 0o644);
    let before = w.back_up();
    for name in ["later/private", "later/public"] {
        fs::remove_file(w.path(name)).expect("remove");
    }
    w.json(&["share", "set", &w.text("later")]);
    let (code, done) = w.restore("later", &before, &[]);
    assert_eq!((code, w.names("later")), (Some(1), vec!["public".to_owned()]), "{done}");
    let (code, done) = w.restore("team/gated", &before, &["--to", &w.text("team/gated-copy")]);
    assert_eq!(code, Some(0), "{done}");
    assert_eq!(
        [w.access("team/gated-copy"), w.access("team/gated-copy/model")],
        [(ALICE, 0o2770), (ALICE, 0o660)]
    );
}

/// Restores Alice's private directory with `restore`, after others have taken its name.
fn nothing_goes_into_a_replaced_directory(w: &World, top: &str, restore: impl Fn(&str, &str) -> Option<i32>) {
    let [dir, inner, file] = ["/", "/inner/", "/inner/file"].map(|name| format!("{top}{name}"));
    w.make(&dir, ALICE, 0o700);
    w.make(&inner, ALICE, 0o755);
    w.make(&file, ALICE, 0o644);
    let before = w.back_up();
    w.remove(top);
    w.make(&dir, BOB, 0o700);
    assert_eq!((restore(top, &before), w.names(top)), (Some(1), vec![]), "another owner");
    w.give(&dir, ALICE, 0o755);
    w.make(&inner, ALICE, 0o755);
    assert_eq!((restore(&file, &before), w.names(&inner)), (Some(1), vec![]), "open further up");
    xattr::sets(&w.path(&dir), ACL, &xattr::acl("u::rwx u:1002:rx g::- m::rx o::-"));
    assert_eq!((restore(top, &before), w.names(&inner)), (Some(1), vec![]), "open by an ACL");
    w.give(&dir, ALICE, 0o700);
    assert_eq!((restore(top, &before), w.access(&file)), (Some(0), (ALICE, 0o644)), "as private as before");
}

fn replaced_directories_get_nothing(w: &World) {
    nothing_goes_into_a_replaced_directory(w, "from-backup", |name, at| w.restore(name, at, &[]).0);
    w.json(&["trash", "retention", "1h"]);
    nothing_goes_into_a_replaced_directory(w, "from-both", |name, at| w.restore(name, at, &[]).0);
}

fn replaced_directories_get_nothing_from_the_trash(w: &World) {
    w.json(&["trash", "retention", "1h"]);
    let restore = |name: &str| w.cluster.node(0).tell(&["trash", "restore", &w.text(name)]);
    nothing_goes_into_a_replaced_directory(w, "from-trash", |name, _| restore(name).0);
    // The old directory is not in the trash if it was moved away.
    fs::remove_file(w.path("from-trash/inner/file")).expect("remove");
    fs::rename(w.path("from-trash/inner"), w.path("from-trash/moved")).expect("rename");
    w.make("from-trash/inner/", BOB, 0o755);
    let (code, _, err) = restore("from-trash/inner/file");
    assert!(code == Some(1) && err.contains("was replaced") && err.contains("--to"), "{err}");
    // In a shared directory, it does not matter who has created it again.
    w.make("team/model/", ALICE, 0o755);
    w.make("team/model/file", ALICE, 0o644);
    w.remove("team/model");
    w.make("team/model/", BOB, 0o755);
    assert_eq!((restore("team/model").0, w.access("team/model/file")), (Some(0), (ALICE, 0o666)));
}

#[test]
fn a_restore_gives_no_file_to_another_user() {
    require!(Root);
    let w = World::start("meta-owners");
    // The first checks restore from backups alone.
    w.json(&["trash", "retention", "off", "--yes"]);
    let mut checks = Checks::default();
    let all: [Check; 5] = [
        ("what_was_replaced_keeps_its_owner", what_was_replaced_keeps_its_owner),
        ("acls_are_restored_with_the_mode", acls_are_restored_with_the_mode),
        ("shared_directories_open_nothing_private", shared_directories_open_nothing_private),
        ("replaced_directories_get_nothing", replaced_directories_get_nothing),
        ("replaced_directories_get_nothing_from_the_trash", replaced_directories_get_nothing_from_the_trash),
    ];
    checks.run_each(&w, &all);
    checks.finish();
}
