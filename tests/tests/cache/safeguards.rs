//! Commands that could do harm: `verify --remove` only removes what the cluster has stored wrongly, imports
//! only report success when everything is safe, and `config` accepts nothing with which the node cannot
//! start.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::two::names;
use hfcache_tests::{Cluster, Node, require, sys};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::{FileExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
/// The kernel reads the large ones from their local copies, if it can. The node checks the small one whenever
/// it reads its copy.
const FILES: [(&str, Pattern); 4] = [
    ("closed.bin", Pattern::new(1, 2 << 20)),
    ("open.bin", Pattern::new(2, (9 << 20) + 5)),
    ("small.bin", Pattern::new(3, 300_000)),
    ("short.bin", Pattern::new(4, 1_400_000)),
];

/// Writes a repository as a client does. Returns its directory.
fn write_repo(cache: &Path, name: &str, files: &[(&str, Pattern)]) -> PathBuf {
    let repo = cache.join(format!("models--acme--{name}"));
    for dir in ["blobs", "refs", "trees", &format!("snapshots/{COMMIT}")] {
        fs::create_dir_all(repo.join(dir)).expect("create a directory");
    }
    let mut listed = json!({});
    for (path, content) in files {
        let blob = format!("blobs/{}", content.sha256());
        content.write(&repo.join(&blob)).expect("write a blob");
        symlink(format!("../../{blob}"), in_snapshot(&repo, path)).expect("link a blob");
        listed[path] = json!({
            "size": content.len, "blob_id": "1".repeat(40), "lfs_sha256": content.sha256(), "lfs_size": content.len,
        });
    }
    // So long that it has a local copy of its own.
    let tree = format!("{}{}", json!({ "format_version": 1, "files": listed }), " ".repeat(1 << 20));
    fs::write(repo.join(format!("trees/{COMMIT}.json")), tree).expect("write the list of files");
    fs::write(repo.join("refs/main"), COMMIT).expect("write the branch");
    repo
}

fn in_snapshot(repo: &Path, path: &str) -> PathBuf {
    repo.join("snapshots").join(COMMIT).join(path)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

/// Changes a local copy, and sees that programs get the wrong bytes.
fn damage(node: &Node, path: &Path, at: usize, bytes: &[u8]) {
    let (copy, start) = node.copy_of(path);
    copy.write_all_at(bytes, start + at as u64).expect("change a local copy");
    sys::drop_cached(&File::open(path).expect("open a file")).expect("drop cached pages");
    assert_eq!(&fs::read(path).expect("read a file")[at..at + bytes.len()], bytes);
}

fn verify(node: &Node, more: &[&str]) -> (Option<i32>, Value, String) {
    let output =
        node.call(&[&["verify", "--remove", "--json", "--cache", text(&node.path("hub"))], more].concat());
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code(), serde_json::from_slice(&output.stdout).expect(&printed), printed)
}

#[test]
fn a_damaged_local_copy_is_repaired_and_nothing_is_removed() {
    require!(Root);
    let cluster = Cluster::start("verify", 2);
    let written = write_repo(&cluster.path(0, "hub"), "tiny", &FILES);
    File::open(&written).and_then(|dir| dir.sync_all()).expect("sync");
    let node = cluster.node(1);
    let repo = cluster.path(1, "hub/models--acme--tiny");
    let [closed, open, small, short] = FILES.map(|(path, _)| in_snapshot(&repo, path));
    damage(node, &closed, 100_000, b"oops");
    let (pack, start) = node.copy_of(&small);
    pack.write_all_at(b"oops", start + 100_000).expect("change a local copy");
    sys::drop_cached(&File::open(&small).expect("open a file")).expect("drop cached pages");
    FILES[2].1.check(&small).expect("damage to a small copy never shows");
    damage(node, &open, 9 << 20, b"oops");
    let held = File::open(&open).expect("open a file");
    // If a reader made this copy, the node would read it once more, and might find the damage before `verify`.
    node.json(&["warm", text(&short.canonicalize().expect("find the blob"))]);
    node.copy_of(&short).0.set_len(1_000).expect("shorten a local copy");
    sys::drop_cached(&File::open(&short).expect("open a file")).expect("drop cached pages");
    // Now the list names other content for a file.
    let tree = repo.join(format!("trees/{COMMIT}.json"));
    let hash_at = fs::read_to_string(&tree).expect("read the list").find(&FILES[0].1.sha256());
    damage(node, &tree, hash_at.expect("a hash"), b"00000000");

    let (status, found, output) = verify(node, &[]);
    assert_eq!((status, &found["defective"]), (Some(0), &json!([])), "{found} {output}");
    assert_eq!(found["repaired"].as_array().map(Vec::len), Some(4), "{found}");
    assert!(output.contains("repaired the damaged copy"), "{output}");
    let mut bytes = vec![0; FILES[1].1.len as usize];
    held.read_exact_at(&mut bytes, 0).expect("read the open file");
    assert!(bytes == FILES[1].1.bytes(), "who has the file open gets the right bytes, too");
    for (path, content) in FILES {
        content.check(&in_snapshot(&repo, path)).expect("this node returns the right bytes");
        content.check(&in_snapshot(&written, path)).expect("the cluster still has the file");
    }

    // Without the node, nobody knows what the cluster has stored.
    damage(node, &closed, 7, b"oops");
    damage(node, &tree, hash_at.expect("a hash"), b"00000000");
    let (status, found, _) = verify(node, &["--data", text(&cluster.lab().dir("no-node"))]);
    let defects = Vec::from_iter(found["defective"].as_array().into_iter().flatten());
    assert_eq!((status, defects.len()), (Some(1), 2), "{found}");
    assert!(defects.iter().all(|file| file["defect"] == "unreadable" && file["removed"] == false), "{found}");

    // What is stored wrongly is still removed.
    let name = in_snapshot(&written, "small.bin").canonicalize().expect("find the blob");
    // Root can only change a blob while that has another name.
    let aside = name.with_extension("x");
    fs::rename(&name, &aside).expect("rename a blob");
    let blob = File::options().write(true).open(&aside).expect("open a blob");
    blob.write_all_at(b"oops", 5).and_then(|()| blob.sync_all()).expect("change a blob");
    drop(blob);
    fs::rename(&aside, &name).expect("rename a blob");
    let (status, found, _) = verify(node, &[]);
    let removed = json!([{
        "repo": "acme/tiny", "commit": COMMIT, "path": "small.bin", "defect": "damaged", "removed": true,
    }]);
    assert_eq!((status, &found["defective"]), (Some(1), &removed));
    // The snapshot shows all files of the commit.
    let blobs = names(&repo.join("blobs"));
    assert_eq!(FILES.map(|(_, content)| blobs.contains(&content.sha256())), [true, true, false, true]);
}

#[test]
fn a_partial_copy_is_checked_without_growing() {
    require!(Root);
    const AT: u64 = 20 << 20;
    let content = Pattern::new(5, 40 << 20);
    let mut cluster = Cluster::start("verify-part", 2);
    let written = write_repo(&cluster.path(0, "hub"), "sliced", &[("large.bin", content)]);
    File::open(&written).and_then(|dir| dir.sync_all()).expect("sync");
    let large = in_snapshot(&cluster.path(1, "hub/models--acme--sliced"), "large.bin");
    let read_at = |path: &Path, at: u64| {
        let mut bytes = [0; 16];
        File::open(path).ok()?.read_exact_at(&mut bytes, at).ok().map(|()| bytes)
    };
    let mut right = [0; 16];
    content.fill(AT, &mut right);
    assert_eq!(read_at(&large, AT), Some(right));
    cluster.settle();
    let copies = fs::read_dir(cluster.node(1).data().join("hot")).expect("list the local copies");
    let mut paths = copies.flatten().map(|copy| copy.path());
    let copy = paths.find(|copy| read_at(copy, AT) == Some(right)).expect("the slice is in a copy");
    // The node closes files late. As long as that reader has this one open, all reads add to the copy.
    cluster.node_mut(1).stop();
    cluster.node_mut(1).start();
    let repairs = || {
        let file =
            File::options().read(true).custom_flags(libc::O_NOATIME).open(&large).expect("open a file");
        sys::drop_cached(&file).expect("drop cached pages");
        let (status, found, output) = verify(cluster.node(1), &[]);
        assert_eq!((status, &found["defective"]), (Some(0), &json!([])), "{found} {output}");
        found["repaired"].as_array().map(Vec::len)
    };

    assert_eq!(repairs(), Some(0));
    assert_eq!(read_at(&copy, 0), Some([0; 16]), "verify has added to the copy");
    let file = File::options().write(true).open(&copy).expect("open the copy");
    file.write_all_at(b"oops", AT).expect("change the copy");
    assert_eq!(repairs(), Some(1));
    assert_eq!([&copy, &large].map(|path| read_at(path, AT)), [Some(right); 2]);
}

#[test]
fn an_import_survives_the_loss_of_its_machine() {
    let mut cluster = Cluster::start("imports", 3);
    let victim = (cluster.leader() + 1) % 3;
    let source = cluster.lab().dir("source");
    let bundle = cluster.lab().root().join("bundle");
    let cache = cluster.path(victim, "hub");
    let files = &FILES[2..];
    for name in ["copied", "bundled"] {
        write_repo(&source, name, files);
    }
    cluster.node(victim).call_ok(&[
        "bundle",
        "create",
        "acme/bundled",
        "--cache",
        text(&source),
        "-o",
        text(&bundle),
    ]);
    let mut lost = Vec::new();
    for (name, command) in [
        ("copied", &["import", text(&source), "acme/copied"][..]),
        ("bundled", &["bundle", "import", text(&bundle), "--unsigned"]),
    ] {
        cluster.node(victim).call_ok(&[command, &["--cache", text(&cache)]].concat());
        cluster.node_mut(victim).kill();
        // What the kernel would not have written to the disk yet.
        fs::remove_file(cluster.node(victim).data().join("raft/journal")).expect("remove the journal");
        cluster.node_mut(victim).start();
        cluster.wait_healthy();
        let repo = cluster.path((victim + 1) % 3, &format!("hub/models--acme--{name}"));
        if !fs::read_to_string(repo.join("refs/main")).is_ok_and(|commit| commit == COMMIT) {
            lost.push(name);
        }
        for (path, content) in files {
            content.check(&in_snapshot(&repo, path)).expect("the file is there");
        }
    }
    assert!(lost.is_empty(), "the branch is lost: {lost:?}");
}

#[test]
fn a_configuration_that_cannot_start_is_refused() {
    let mut cluster = Cluster::start("config", 1);
    let dir = cluster.lab().dir("files");
    let ip = cluster.node(0).addr().ip();
    let absent = dir.join("absent");
    let nonsense = dir.join("nonsense");
    fs::write(&nonsense, "nonsense").expect("write a file");
    let absent = text(&absent);
    let nonsense = text(&nonsense);
    let listener = TcpListener::bind((ip, 0)).expect("listen");
    let taken = listener.local_addr().expect("an address");
    let upstream = format!("hub.upstream=http://{taken}");
    // The changes, and what the error names.
    let wrong = [
        (format!("hub.upstream={taken}"), "hub.upstream"),
        ("hub.upstream=http://".to_owned(), "hub.upstream"),
        (format!("{upstream} hub.ca={absent}"), "hub.ca"),
        (format!("{upstream} hub.proxy=http://["), "proxy"),
        (format!("hub.certificate={absent} hub.key={absent}"), "hub.certificate"),
        (format!("hub.certificate={nonsense} hub.key={nonsense}"), "hub.certificate"),
        (format!("hub.listen={taken}"), "hub.listen"),
        (format!("hub.listen={}", cluster.node(0).addr()), "hub.listen"),
        (format!("listen={taken}"), "in use"),
        (format!("mount.point={}", text(&dir)), "not empty"),
        (format!("mount.point={absent}/below"), "mkdir"),
        (format!("disks=[\"{nonsense}/below\"]"), "disks"),
        ("log.level=loud".to_owned(), "log.level"),
        ("name=new".to_owned(), "name"),
        ("mount.subdir=absent".to_owned(), "mount.subdir"),
    ];
    let file = cluster.node(0).data().join("hfcache.toml");
    let good = fs::read_to_string(&file).expect("read the configuration");
    let accepted = |node: &Node, wrong: &[(String, &str)]| {
        let is_accepted = |(changes, named): &&(String, &str)| {
            let (status, _, reason) =
                node.tell(&[vec!["config", "set"], changes.split(' ').collect()].concat());
            let is_changed = fs::read_to_string(&file).expect("read the configuration") != good;
            fs::write(&file, &good).expect("write the configuration");
            status != Some(1) || !reason.contains(named) || is_changed
        };
        Vec::from_iter(wrong.iter().filter(is_accepted).map(|(changes, _)| changes.clone()))
    };
    let node = cluster.node(0);
    assert_eq!(accepted(node, &wrong), [""; 0]);

    // Mistakes in the file are found, too, and can be corrected.
    for (right, edited) in [
        ("upstream = \"\"".to_owned(), format!("upstream = \"{taken}\"")),
        ("level = \"info\"".to_owned(), "level = \"loud\"".to_owned()),
        (
            good.lines().find(|line| line.starts_with("name = ")).expect("a name").to_owned(),
            "name = \"new\"".into(),
        ),
    ] {
        fs::write(&file, good.replace(&right, &edited)).expect("write the configuration");
        for check in [&["config", "check"][..], &["config", "check", "--file-only"]] {
            let (status, out, reason) = node.tell(check);
            assert!(
                status == Some(1) && out.is_empty() && reason.contains("hfcache.toml"),
                "{edited}: {out}{reason}"
            );
        }
        let key = right.replace("upstream", "hub.upstream").replace("level", "log.level");
        node.json(&["config", "set", &key]);
        assert_eq!(node.json(&["config", "check"])["restart"], json!([]));
    }

    // Only the cluster knows its directories.
    cluster.node_mut(0).stop();
    assert_eq!(accepted(cluster.node(0), &wrong[..wrong.len() - 1]), [""; 0]);
    cluster.node_mut(0).start();

    // Its own ports and its mount are not in the way.
    let point = format!("mount.point={}", text(&cluster.node(0).mount()));
    cluster.node(0).json(&["config", "set", &upstream, &point, "mount.subdir=hub"]);
    assert_eq!(cluster.node(0).tell(&["config", "check", "--file-only"]).0, Some(0));
    cluster.node_mut(0).stop();
    cluster.node_mut(0).start();
}
