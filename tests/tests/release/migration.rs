//! Follows docs/dev/migration.md, from a real build with data format 2.

use hfcache_tests::netns::Network;
use hfcache_tests::pattern::{Pattern, sha256_file};
use hfcache_tests::two::write;
use hfcache_tests::{Lab, Machine, Page, Procedure, day, eventually, require, wait, xattr};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

const PAGE: &str = "dev/migration.md";
const DATA: &str = "--data /var/lib/hfcache";

/// Every kind of file and setting. The large and unusual files are added by [`fill`].
const TREE: &str = r#"
cd /hf
mkdir -p hub/gated hub/model "team's files" home/alice
echo private >hub/model/kept; chmod 600 hub/model/kept
hfcache share set hub --keep
hfcache share set hub/gated --group 2000
hfcache share set "team's files" --group 2001
echo gated >hub/gated/weights
cd home/alice
echo one >file; ln file second; ln file ../third; : >empty
ln -s file link; ln -s /nowhere dangling; mkfifo pipe; mknod device c 1 3
echo program >program; echo before >plain
chown -hR 1001:1002 .; chmod 4750 program; chmod 700 .; chmod 1777 ..
hfcache quota set /hf/hub --bytes 10TiB
hfcache quota set "/hf/team's files" --inodes 500
hfcache rate set --uid 1001 --read 500MiB --ops 2000
hfcache rate set --gid 2000 --write 1GB
hfcache trash retention 7d
"#;

fn fill(machine: &Machine) {
    machine.ok(TREE);
    let home = machine.path("/hf/home/alice");
    Pattern::new(1, 20 << 20).write(&machine.path("/hf/hub/model/large")).expect("write");
    write(&home.join(OsStr::from_bytes(b"not \xff text\n")), b"odd");
    let sparse = File::create(home.join("sparse")).expect("create");
    sparse.write_all_at(&Pattern::new(2, 1 << 20).bytes(), 8 << 20).expect("write");
    sparse.set_len(32 << 20).expect("extend");
    drop(sparse);
    // `fs::copy` calls `copy_file_range`, so both files have the same chunks.
    fs::copy(machine.path("/hf/hub/model/large"), home.join("clone")).expect("clone");
    let acl = xattr::acl("u::rwx u:1003:r g::- m::r o::-");
    xattr::sets(&home.join("file"), "system.posix_acl_access", &acl);
    xattr::sets(&home, "system.posix_acl_default", &acl);
    xattr::sets(&home.join("file"), "user.note", b"\0binary\xff");
    xattr::sets(&home.join("link"), "trusted.note", b"on a symlink");
    let capability = [0x0200_0000u32, 1 << 13, 0, 0, 0].map(u32::to_le_bytes).concat();
    xattr::sets(&home.join("program"), "security.capability", &capability);
    // These two are exceeded already.
    machine.ok("hfcache quota set --uid 1001 --bytes 1 --inodes 2; hfcache quota set --gid 2000 --bytes 2");
    machine.ok("find /hf -exec touch -h -d '2024-02-03 04:05:06.123456789' {} +");
}

/// Everything about a tree that has to be kept, except for the times of reads.
fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    let mut todo = vec![PathBuf::new()];
    while let Some(name) = todo.pop() {
        let path = root.join(&name);
        let is = fs::symlink_metadata(&path).expect("stat");
        let content = if is.is_dir() {
            todo.extend(fs::read_dir(&path).expect("list").map(|e| name.join(e.expect("list").file_name())));
            String::new()
        } else if is.is_file() {
            format!("{} in {} blocks", sha256_file(&path).expect("read"), is.blocks())
        } else {
            format!("{:?} {}", fs::read_link(&path).ok(), is.rdev())
        };
        let names = xattr::list(&path).expect("list attributes").into_iter();
        let attributes: BTreeMap<_, _> =
            names.map(|n| (n.clone(), xattr::get(&path, &n).expect("get"))).collect();
        let stat = (is.mode(), is.uid(), is.gid(), is.nlink(), is.size(), is.mtime(), is.mtime_nsec());
        found.insert(name, format!("{stat:?} {content} {attributes:?}"));
    }
    found
}

/// With what counts for each quota.
fn settings(machine: &Machine) -> Vec<Vec<String>> {
    let list = |command: &str| {
        let output: Value =
            serde_json::from_str(&machine.ok(&format!("hfcache {command} --json {DATA}"))).expect("JSON");
        let mut rows: Vec<String> =
            output.as_array().unwrap_or(&vec![output.clone()]).iter().map(Value::to_string).collect();
        rows.sort();
        rows
    };
    ["share ls", "quota ls", "rate ls", "trash retention"].map(list).into()
}

#[test]
#[ignore = "daily upgrades: needs a build with data format 2 in HFCACHE_FORMAT_2"]
fn a_cluster_with_data_format_2_is_migrated() {
    require!(Namespaces);
    let old = std::env::var_os("HFCACHE_FORMAT_2").expect("HFCACHE_FORMAT_2 names the old program");
    let lab = Lab::new("migration");
    let mut network = Network::new("m");
    let machines = ["node1", "node2"].map(|name| Machine::new(&lab, &mut network, name));
    let [one, two] = &machines;
    let follow = |heading: &str| Procedure::section(PAGE, heading).follow(&[("node1", one), ("node2", two)]);
    for machine in &machines {
        fs::copy(&old, machine.var().join("old")).expect("copy the old program");
        machine.ok("mount -t tmpfs covered /usr/local/bin; mount --bind /var/old /programs/hfcache");
    }
    one.ok(&format!("hfcache node init {DATA} --mount /hf --no-run; systemctl start hfcache"));
    let token = one.ok("hfcache token create");
    two.ok(&format!("hfcache node join {token} {DATA} --mount /hf --no-run; systemctl start hfcache"));
    eventually("the old cluster is healthy", || one.sh("hfcache status").status.success());
    fill(one);
    // The page says to restore first what is needed of the trash.
    one.ok(&format!("cd /hf/hub/gated; rm weights; hfcache trash restore /hf/hub/gated/weights {DATA}"));
    let tree = describe(&two.path("/hf/"));
    let limits = settings(one);
    let counts: Vec<usize> = limits.iter().map(Vec::len).collect();
    assert_eq!((tree.len(), counts), (23, vec![3, 4, 2, 1]), "{tree:#?}\n{limits:#?}");
    // On the same node, because it records its reads late.
    two.ok("touch -a -d @1700000000 /hf/hub/model/large");

    follow("1. Move the old cluster aside");
    for machine in &machines {
        machine.ok("umount /programs/hfcache");
    }
    let refusal = one.fails("hfcache node run --data /var/lib/hfcache-old");
    assert!(refusal.contains("data format 2") && refusal.contains("docs/dev/migration.md"), "{refusal}");
    follow("2. Create the new cluster");
    // What an interrupted copy leaves: a part of a file, and one of several names.
    one.ok("mkdir -p /hf/hub/model /hf/home; head -c 1000000 /hf-old/hub/model/large >/hf/hub/model/large");
    one.ok("cp -a /hf-old/home/third /hf/home/");
    for _ in 0..2 {
        follow("3. Copy the files");
        follow("4. Copy shares, quotas and limits");
    }
    let page = Page::read("docs/dev/migration.md");
    let same_settings =
        || one.sh(&format!("cd /var/home/root; {}", page.command("diff settings.old"))).status.success();
    let same_files = || two.sh(&format!("cd /run; {}", page.command("--checksum")));
    let compared = same_files();
    assert!(same_settings() && compared.status.success(), "{compared:?}");
    assert_eq!(fs::metadata(two.path("/hf/hub/model/large")).expect("stat").atime(), 1_700_000_000);
    assert_eq!(describe(&two.path("/hf/")), tree);
    // Files that were replaced count for their owners a little longer.
    wait::until("the settings and the usage are the same", || {
        let now = settings(one);
        if now == limits { Ok(()) } else { Err(format!("{now:#?} instead of {limits:#?}")) }
    });

    // The check finds other bytes of the same size and time, and a missing limit.
    let changed = File::options().write(true).open(one.path("/hf/hub/model/kept")).expect("open");
    changed.write_all_at(b"P", 0).expect("write");
    drop(changed);
    one.ok(&format!(
        "touch -r /hf-old/hub/model/kept /hf/hub/model/kept; hfcache rate clear --gid 2000 {DATA}"
    ));
    let compared = same_files();
    assert!(
        !compared.status.success() && String::from_utf8_lossy(&compared.stdout).contains("hub/model/kept")
    );
    assert!(!same_settings());

    follow("6. Finish");
    assert_eq!(two.ok("cat /hf/hub/gated/weights; ls /var/lib"), "gated\nhfcache");
    day::on_machine(one, &mut network, &lab);
}
