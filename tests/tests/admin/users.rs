//! Many users of one cache: shared directories, and what a mount shows to whom. This needs root, because it
//! uses real users of this machine.

use hfcache_tests::node::{Node, run};
use hfcache_tests::two::{errno, stat, write};
use hfcache_tests::wait::HANGS_AFTER;
use hfcache_tests::xattr::{self, ACCESS, DEFAULT, acl};
use hfcache_tests::{Checks, Cluster, require};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

const ALICE: Person = Person { uid: 1001, groups: "1001,3000" };
const BOB: Person = Person { uid: 1002, groups: "1002" };
const ROOT: Person = Person { uid: 0, groups: "0" };
/// A group with Alice but without Bob.
const READERS: u32 = 3000;

/// A user whose own group has the same ID.
#[derive(Clone, Copy)]
struct Person {
    uid: u32,
    groups: &'static str,
}

impl Person {
    /// Runs a script in a directory. Returns its output or its error messages.
    fn tries(self, dir: &Path, script: &str) -> Result<String, String> {
        let mut command = Command::new("setpriv");
        command.arg(format!("--reuid={}", self.uid)).arg(format!("--regid={}", self.uid));
        command.arg(format!("--groups={}", self.groups)).args(["sh", "-euc", script]).current_dir(dir);
        if self.uid == 0 {
            command = Command::new("sh");
            command.args(["-euc", script]).current_dir(dir);
        }
        let output = run(command, HANGS_AFTER).expect("the script finishes");
        let printed = String::from_utf8_lossy(&output.stdout).trim_end().to_owned();
        if output.status.success() {
            Ok(printed)
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    }

    #[track_caller]
    fn does(self, dir: &Path, script: &str) -> String {
        self.tries(dir, script).unwrap_or_else(|error| panic!("user {}: {script}: {error}", self.uid))
    }

    #[track_caller]
    fn may_not(self, dir: &Path, script: &str, reason: &str) {
        match self.tries(dir, script) {
            Ok(output) => panic!("user {} could: {script}: {output}", self.uid),
            Err(output) => assert!(output.contains(reason), "user {}: {script}: {output}", self.uid),
        }
    }
}

type Check = (&'static str, fn(&mut World));

/// A cluster of two nodes.
struct World {
    cluster: Cluster,
}

impl World {
    fn node(&self, index: usize) -> &Node {
        self.cluster.node(index)
    }

    /// A directory, as each node shows it.
    fn both(&self, name: &str) -> (PathBuf, PathBuf) {
        (self.cluster.path(0, name), self.cluster.path(1, name))
    }

    /// Creates a directory that belongs to a user.
    fn dir(&self, name: &str, owner: Person, mode: u32) -> (PathBuf, PathBuf) {
        let (a, b) = self.both(name);
        fs::create_dir(&a).expect("mkdir");
        chown(&a, Some(owner.uid), Some(owner.uid)).expect("chown");
        fs::set_permissions(&a, fs::Permissions::from_mode(mode)).expect("chmod");
        (a, b)
    }

    /// Runs `hfcache …` on a node.
    fn call(&self, node: usize, args: &[&str]) -> String {
        let data = self.node(node).data_arg();
        let mut all = args.to_vec();
        all.extend(["--data", &data]);
        self.node(node).call_ok(&all)
    }

    /// Runs `hfcache … --json` on a node.
    fn json(&self, node: usize, args: &[&str]) -> Value {
        self.node(node).json(args)
    }

    /// The error message of `hfcache …`, which must fail.
    fn refused(&self, node: usize, args: &[&str]) -> String {
        let data = self.node(node).data_arg();
        let mut all = args.to_vec();
        all.extend(["--data", &data]);
        let output = self.node(node).call(&all);
        assert_eq!(output.status.code(), Some(1), "hfcache {args:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    /// Restarts the second node with these keys in `[mount]`, in addition to the usual ones.
    fn remount(&mut self, keys: &str) {
        let node = self.cluster.node_mut(1);
        let file = node.data().join("hfcache.toml");
        let kept = file.with_extension("kept");
        if !kept.exists() {
            fs::copy(&file, &kept).expect("copy the configuration");
        }
        let key = |line: &str| line.split(" =").next().unwrap_or_default().to_owned();
        let given: Vec<String> = keys.lines().map(key).collect();
        let before = fs::read_to_string(kept).expect("read the configuration");
        let others: Vec<&str> = before.lines().filter(|line| !given.contains(&key(line))).collect();
        let text = others.join("\n").replace("[mount]", &format!("[mount]\n{keys}"));
        fs::write(&file, text).expect("write the configuration");
        node.stop();
        node.start();
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8 names")
}

/// Nothing that a user does locks out the next one, on any node.
fn shared_tree(world: &mut World) {
    let (a, b) = world.dir("cache", ALICE, 0o700);
    // Existing files are shared, too.
    ALICE.does(&a, "umask 077; mkdir old; echo old >old/f; chmod 1700 old");
    BOB.may_not(&b, "cat old/f", "Permission denied");
    let seen = world.json(0, &["share", "set", text(&a), "--dry-run"]);
    assert_eq!((seen["seen"].as_u64(), seen["opened"].as_u64()), (Some(2), Some(2)));
    BOB.may_not(&b, "cat old/f", "Permission denied");
    let opened = world.json(1, &["share", "set", text(&b)]);
    assert_eq!(opened, seen);
    assert_eq!(BOB.does(&b, "cat old/f; rm -r old; ls"), "old");
    // A client with a private umask: directories, a lock, a temporary file with mode 0600, a rename, a link.
    ALICE.does(
        &a,
        "umask 077; mkdir -p models--x/blobs models--x/refs; exec 9>lock; flock -n 9; \
         touch models--x/blobs/tmp; chmod 0600 models--x/blobs/tmp; echo bytes >models--x/blobs/tmp; \
         mv models--x/blobs/tmp models--x/blobs/b; chmod 0600 models--x/blobs/b; chmod 0700 models--x; \
         ln -s blobs/b models--x/link; echo 1 >models--x/refs/main",
    );
    assert_eq!(stat(&b.join("models--x/blobs/b")).mode() & 0o7777, 0o666);
    assert_eq!(stat(&b.join("models--x")).mode() & 0o7777, 0o2777);
    assert_eq!(
        BOB.does(
            &b,
            "umask 077; exec 9<>lock; flock -n 9; cat models--x/link; echo more >>models--x/blobs/b; \
             echo 2 >models--x/refs/main.tmp; mv models--x/refs/main.tmp models--x/refs/main; mkdir models--x/mine"
        ),
        "bytes"
    );
    // And back: read what Bob wrote, use what he created, delete everything.
    assert_eq!(
        ALICE.does(&a, "cat models--x/refs/main models--x/link; touch models--x/mine/f; rm -r models--x; ls"),
        "2\nbytes\nmore\nlock"
    );
    // A file that its owner moves in from outside is shared. One that somebody else moves in stays private.
    let (out_a, out_b) = world.dir("out", ALICE, 0o777);
    ALICE.does(&out_a, "umask 077; echo mine >f; echo secret >s; mv f ../cache/f");
    assert_eq!(BOB.does(&b, "cat f"), "mine");
    BOB.does(&out_b, "mv s ../cache/s");
    BOB.may_not(&b, "cat s", "Permission denied");
    // Files outside are not shared.
    ALICE.does(&out_a, "umask 077; echo x >private");
    BOB.may_not(&out_b, "cat private", "Permission denied");
}

/// A gated repository in a shared directory is accessible only to its group.
fn gated_group(world: &mut World) {
    let (a, b) = world.dir("gate", ALICE, 0o755);
    world.call(0, &["share", "set", text(&a)]);
    ALICE.does(&a, "mkdir gated; echo weights >gated/early");
    let gated_a = a.join("gated");
    let gated_b = b.join("gated");
    let output = world.call(0, &["share", "set", text(&gated_a), "--group", "3000"]);
    assert!(output.contains("group 3000") && output.contains("1 of 1"), "{output}");
    ALICE.does(&gated_a, "echo more >late; chmod 666 late; chgrp 1001 late; mkdir -m 777 d; touch d/f");
    for name in ["early", "late", "d/f"] {
        let found = stat(&gated_b.join(name));
        assert_eq!((found.mode() & 0o7777, found.gid()), (0o660, READERS), "{name}");
    }
    let dir = stat(&gated_b.join("d"));
    assert_eq!((dir.mode() & 0o7777, dir.gid()), (0o2770, READERS));
    BOB.may_not(&b, "ls gated", "Permission denied");
    BOB.may_not(&b, "cat gated/late", "Permission denied");
    let member = Person { uid: 1003, groups: "3000" };
    assert_eq!(member.does(&gated_b, "umask 077; cat early late; echo by >by"), "weights\nmore");
    assert_eq!(ALICE.does(&gated_a, "cat by; rm by"), "by");
    // Both are listed, on each node with its own paths.
    let list = world.json(1, &["share", "ls"]);
    let entry = |path: &Path| {
        list.as_array().and_then(|l| l.iter().find(|s| s["path"] == text(path))).cloned().unwrap_or_default()
    };
    assert_eq!(entry(&b)["group"], Value::Null);
    assert!(entry(&b).is_object(), "{list}");
    assert_eq!(entry(&gated_b)["group"], READERS);
    world.call(1, &["share", "clear", text(&gated_b)]);
    let again = world.refused(0, &["share", "clear", text(&gated_a)]);
    assert!(again.contains("not a shared directory"), "{again}");
    assert!(world.refused(0, &["share", "set", "/"]).contains("is not in this node's mount"));
    assert!(world.refused(0, &["share", "set", text(&gated_a.join("early"))]).contains("is not a directory"));
    assert!(world.refused(0, &["share", "set", text(&gated_a), "--group", "no-such"]).contains("no-such"));
}

/// All changes are refused, by the kernel and by the daemon.
fn read_only(world: &mut World) {
    let (a, b) = world.dir("ro", ALICE, 0o755);
    write(&a.join("f"), b"there\n");
    world.remount("read_only = true");
    assert_eq!(BOB.does(&b, "cat f; ls; grep -q ' ro,' /proc/self/mountinfo; flock -s f true"), "there\nf");
    for script in
        ["echo x >f", "touch new", "rm f", "mkdir d", "mv f g", "ln -s x y", "chmod 600 f", "truncate -s 0 f"]
    {
        ROOT.may_not(&b, script, "Read-only file system");
    }
    // Root can disable the kernel's check, but not the daemon's.
    let mount = world.node(1).mount();
    ROOT.does(Path::new("/"), &format!("mount -i -o remount,rw '{}'", text(&mount)));
    ROOT.may_not(&b, "echo x >f", "Read-only file system");
    ROOT.may_not(&b, "rm f", "Read-only file system");
    assert_eq!(errno(xattr::set(&b.join("f"), "user.x", b"")), libc::EROFS);
    assert_eq!(errno(xattr::set(&b.join("f"), ACCESS, &acl("u::rw g::r o::-"))), libc::EROFS);
    xattr::set(&a.join("f"), "user.x", b"1").expect("set on the other node");
    assert_eq!(xattr::get(&b.join("f"), "user.x").expect("get"), b"1");
    assert_eq!(errno(xattr::remove(&b.join("f"), "user.x")), libc::EROFS);
    // Changes by others are visible.
    write(&a.join("g"), b"new");
    assert_eq!(BOB.does(&b, "cat g"), "new");
}

/// The mount's root is a subdirectory of the tree, and nothing above it is accessible.
fn subdir(world: &mut World) {
    let (a, _) = world.dir("team", ALICE, 0o777);
    fs::create_dir(a.join("part")).expect("mkdir");
    fs::set_permissions(a.join("part"), fs::Permissions::from_mode(0o777)).expect("chmod");
    write(&a.join("part/f"), b"inside\n");
    write(&a.join("secret"), b"outside");
    world.remount("subdir = \"/team/part\"");
    let mount = world.node(1).mount();
    assert_eq!(
        BOB.does(&mount, "cat f; ls -a; mkdir d; echo deep >d/g; mv d/g d/h; cat d/../f"),
        "inside\n.\n..\nf\ninside"
    );
    // `..` of the mount's root leads out of the mount.
    assert_ne!(stat(&mount.join("..")).dev(), stat(&mount).dev());
    assert!(!mount.join("../secret").exists() && !mount.join("secret").exists());
    assert_eq!(fs::read(a.join("part/d/h")).expect("read"), b"deep\n");
    let root = fs::read_dir(&mount).expect("list").count();
    assert_eq!(root, 2);
    ROOT.does(&mount, "df . >/dev/null; stat . >/dev/null");
    // Commands accept paths in this mount, and other nodes show their own paths.
    world.call(1, &["share", "set", text(&mount.join("d"))]);
    assert_eq!(stat(&a.join("part/d")).mode() & 0o7777, 0o2777);
    let list = world.json(0, &["share", "ls"]).to_string();
    assert!(list.contains(text(&a.join("part/d"))), "{list}");
    assert!(world.json(1, &["share", "ls"]).to_string().contains("(tree)/cache"));
    // A missing directory can't be mounted.
    let node = world.cluster.node_mut(1);
    let file = node.data().join("hfcache.toml");
    let config = fs::read_to_string(&file).expect("read the configuration");
    fs::write(&file, config.replace("/team/part", "/team/gone")).expect("write the configuration");
    node.stop();
    let output = node.call(&["node", "run", "--data", &node.data_arg()]);
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && printed.contains("/team/gone does not exist"), "{printed}");
    fs::write(&file, config).expect("write the configuration");
    node.start();
}

/// Root of this machine is mapped to an anonymous user.
fn squash_root(world: &mut World) {
    let (a, b) = world.dir("sq", ALICE, 0o755);
    ALICE.does(&a, "umask 077; echo mine >private; echo all >public; chmod 644 public; mkdir dir; echo in >dir/f; chmod 644 dir/f");
    fs::create_dir(a.join("open")).expect("mkdir");
    fs::set_permissions(a.join("open"), fs::Permissions::from_mode(0o1777)).expect("chmod");
    ALICE.does(&a, "echo x >open/hers");
    world.remount("squash = \"root\"\nanon_uid = 4001\nanon_gid = 4002");
    // Attributes follow the mode, and root's own ones are not accessible.
    for (name, value) in [("user.x", "x"), ("trusted.x", "x"), ("security.x", "x")] {
        xattr::set(&a.join("private"), name, value.as_bytes()).expect("set");
    }
    xattr::set(&a.join("public"), "user.x", b"x").expect("set");
    assert_eq!(errno(xattr::get(&b.join("private"), "user.x")), libc::EACCES);
    assert_eq!(errno(xattr::get(&b.join("private"), "trusted.x")), libc::ENODATA);
    assert_eq!(xattr::list(&b.join("private")).expect("list"), ["security.x", "user.x"]);
    assert_eq!(xattr::get(&b.join("public"), "user.x").expect("get"), b"x");
    for (name, reason) in [("user.x", libc::EACCES), ("trusted.x", libc::EPERM), ("security.x", libc::EPERM)]
    {
        assert_eq!(errno(xattr::set(&b.join("public"), name, b"y")), reason, "{name}");
        assert_eq!(errno(xattr::remove(&b.join("public"), name)), reason, "{name}");
    }
    let list = acl("u::rw u:1002:rw g::r m::rw o::-");
    assert_eq!(errno(xattr::set(&b.join("public"), ACCESS, &list)), libc::EPERM);
    assert_eq!(errno(xattr::remove(&b.join("public"), ACCESS)), libc::EPERM);
    write(&b.join("open/own"), b"");
    xattr::set(&b.join("open/own"), ACCESS, &list).expect("root's anonymous user owns it");
    xattr::set(&b.join("open/own"), "user.x", b"x").expect("root's anonymous user owns it");
    assert_eq!(xattr::list(&a.join("open/own")).expect("list"), [ACCESS, "user.x"]);
    // ACLs still apply to everybody else.
    BOB.does(&b, "echo x >>open/own");
    fs::remove_file(b.join("open/own")).expect("remove");
    // Alice first, so that the kernel has cached the names.
    assert_eq!(ALICE.does(&b, "cat private dir/f; echo more >>private; ls -l dir >/dev/null"), "mine\nin");
    assert_eq!(ROOT.does(&b, "cat public"), "all");
    for script in
        ["cat private", "echo x >public", "cat dir/f", "ls dir", "touch new", "rm public", "mkdir d"]
    {
        ROOT.may_not(&b, script, "Permission denied");
    }
    for script in ["chmod 777 public", "chown 0 public", "rm -f open/hers"] {
        ROOT.may_not(&b, script, "Operation not permitted");
    }
    ROOT.does(&b, "umask 022; echo r >open/r; mkdir open/d; chmod 600 open/r; cat open/r; mv open/r open/q; rm -r open/d");
    let made = stat(&a.join("open/q"));
    assert_eq!((made.uid(), made.gid(), made.mode() & 0o7777), (4001, 4002, 0o600));
    assert_eq!(stat(&b.join("open/q")).uid(), 4001);
}

/// All users are mapped to the same one.
fn squash_all(world: &mut World) {
    let (a, b) = world.dir("all", ALICE, 0o755);
    ALICE.does(
        &a,
        "echo hers >hers; echo none >private; chmod 600 private; mkdir dir; chmod 700 dir; echo in >dir/f",
    );
    fs::create_dir(a.join("open")).expect("mkdir");
    fs::set_permissions(a.join("open"), fs::Permissions::from_mode(0o1777)).expect("chmod");
    world.remount("squash = \"all\"\nanon_uid = 4001\nanon_gid = 4002");
    // What one user creates, another may use like its owner, also in sticky directories.
    BOB.does(&b.join("open"), "umask 077; echo b >f; mkdir d; echo deep >d/g");
    assert_eq!(
        ALICE.does(
            &b.join("open"),
            "cat f d/g; chmod 640 f; touch -d 2001-01-01 f; mv f g; rm -r d; test -w g; ls"
        ),
        "b\ndeep\ng"
    );
    let made = stat(&a.join("open/g"));
    assert_eq!(
        (made.uid(), made.gid(), made.mode() & 0o7777, made.mtime()),
        (4001, 4002, 0o640, 978_307_200)
    );
    // Attributes follow the mode, and there are no ACLs.
    let list = acl("u::rw u:4001:rw g::r m::rw o::r");
    xattr::set(&a.join("hers"), ACCESS, &list).expect("set");
    xattr::set(&a.join("hers"), "user.x", b"x").expect("set");
    assert_eq!(xattr::list(&b.join("hers")).expect("list"), ["user.x"]);
    assert_eq!(errno(xattr::get(&b.join("hers"), ACCESS)), libc::EOPNOTSUPP);
    assert_eq!(errno(xattr::set(&b.join("open/g"), ACCESS, &list)), libc::EOPNOTSUPP);
    assert_eq!(errno(xattr::set(&b.join("open"), DEFAULT, &list)), libc::EOPNOTSUPP);
    assert_eq!(xattr::get(&b.join("hers"), "user.x").expect("get"), b"x");
    assert_eq!(errno(xattr::set(&b.join("hers"), "user.x", b"y")), libc::EACCES);
    xattr::set(&b.join("open/g"), "user.x", b"y").expect("on a file of the common user");
    // Nobody has Alice's permissions, not even Alice.
    for who in [ALICE, BOB, ROOT] {
        assert_eq!(who.does(&b, "cat hers"), "hers");
        for script in [
            "cat private",
            "cat dir/f",
            "ls dir",
            "test -r private || cat private",
            "echo x >hers",
            "touch new",
        ] {
            who.may_not(&b, script, "ermission denied");
        }
        who.may_not(&b, "cd dir", "can't cd");
        who.may_not(&b, "chmod 666 hers", "Operation not permitted");
    }
}

/// User and group IDs that differ between this machine and the cluster.
fn maps(world: &mut World) {
    let (a, b) = world.dir("ids", ALICE, 0o777);
    // In the cluster Alice is 5001 and her group 5101; 1001 is somebody else.
    write(&a.join("theirs"), b"not hers");
    chown(a.join("theirs"), Some(1001), Some(1001)).expect("chown");
    fs::set_permissions(a.join("theirs"), fs::Permissions::from_mode(0o600)).expect("chmod");
    write(&a.join("hers"), b"hers\n");
    chown(a.join("hers"), Some(5001), Some(5101)).expect("chown");
    fs::set_permissions(a.join("hers"), fs::Permissions::from_mode(0o600)).expect("chmod");
    world.remount("users = [\"1001:5001\"]\ngroups = [\"1001:5101:2\"]");
    assert_eq!(
        ALICE.does(&b, "cat hers; stat -c %u:%g hers; ls -ln hers | cut -d ' ' -f 3,4"),
        "hers\n1001:1001\n1001 1001"
    );
    ALICE.may_not(&b, "cat theirs", "Permission denied");
    assert_eq!(stat(&b.join("theirs")).uid(), 65_534, "shown as nobody's");
    ALICE.does(&b, "umask 077; echo new >new; chgrp 1001 new");
    let made = stat(&a.join("new"));
    assert_eq!((made.uid(), made.gid()), (5001, 5101));
    ROOT.does(&b, "touch given; chown 1001:1002 given");
    let given = stat(&a.join("given"));
    assert_eq!((given.uid(), given.gid()), (5001, 5102));
    // IDs in ACLs are mapped, too. Users that are nobody here are left out.
    xattr::set(&b.join("given"), ACCESS, &acl("u::- u:1001:rw g::- g:1002:r m::rw o::-")).expect("set");
    let stored = acl("u::- u:5001:rw g::- g:5102:r m::rw o::-");
    assert_eq!(xattr::get(&a.join("given"), ACCESS).expect("get"), stored);
    xattr::set(&a.join("new"), ACCESS, &acl("u::rw u:7:r u:1001:rw u:5001:r g::- m::r o::-")).expect("set");
    let shown = xattr::get(&b.join("new"), ACCESS).expect("get");
    assert_eq!(shown, acl("u::rw u:7:r u:1001:r g::- m::r o::-"));
    assert_eq!(
        errno(xattr::set(&b.join("given"), ACCESS, &acl("u::- u:5001:rw g::- m::rw o::-"))),
        libc::EINVAL
    );
    chown(a.join("new"), Some(0), Some(0)).expect("chown");
    ALICE.does(&b, "cat new");
    Person { uid: 5001, groups: "5001" }.may_not(&b, "cat new", "Permission denied");
    BOB.may_not(&b, "cat new", "Permission denied");
    // Users without a mapping keep their ID, but this machine's 5001 is not the cluster's.
    BOB.does(&b, "touch his");
    assert_eq!(stat(&a.join("his")).uid(), 1002);
    let other = Person { uid: 5001, groups: "5001" };
    other.may_not(&b, "cat hers", "Permission denied");
    // What this user creates belongs to nobody, so even setting its times is not allowed.
    other.does(&b, ": >others");
    assert_eq!(stat(&a.join("others")).uid(), 65_534);
}

#[test]
fn many_users_share_one_cache() {
    require!(Root);
    let mut world = World { cluster: Cluster::start("users", 2) };
    let mut checks = Checks::default();
    let all: [Check; 7] = [
        ("shared_tree", shared_tree),
        ("gated_group", gated_group),
        ("read_only", read_only),
        ("subdir", subdir),
        ("squash_root", squash_root),
        ("squash_all", squash_all),
        ("maps", maps),
    ];
    for (name, check) in all {
        checks.run(name, || check(&mut world));
    }
    checks.finish();
}
