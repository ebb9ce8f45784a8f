//! No change of `disks` hides stored data, and nothing is deleted that hfcache has not created.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::certificates::Authority;
use hfcache_tests::wait::HANGS_AFTER;
use hfcache_tests::{Cluster, Lab, Node, eventually, node, require};
use serde_json::json;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

const CONTENT: Pattern = Pattern::new(1, (1 << 20) + 9);

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

/// Everything below a directory that is no directory, sorted.
fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let mut all =
        Vec::from_iter(entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }));
    all.sort();
    all
}

fn plant(file: &Path) {
    fs::create_dir_all(file.parent().expect("a directory")).expect("create a directory");
    fs::write(file, "precious").expect("write");
}

/// Sets `disks` with an editor, which checks nothing.
fn edit_disks(node: &Node, disks: &[&Path]) {
    let file = node.data().join("hfcache.toml");
    let old = fs::read_to_string(&file).expect("read the configuration");
    let others = Vec::from_iter(old.lines().filter(|line| !line.starts_with("disks =")));
    fs::write(file, format!("disks = {}\n{}\n", json!(disks), others.join("\n"))).expect("write it");
}

/// Earlier releases did not have this file.
fn as_of_earlier_release(node: &Node) {
    let _absent = fs::remove_file(node.data().join("disks.json"));
}

#[track_caller]
fn refused(command: Command, words: &str) {
    let output = node::run(command, HANGS_AFTER).expect("it ends");
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && printed.contains(words), "no {words:?} in: {printed}");
}

fn command(node: &Node, args: &[&str]) -> Command {
    node.command(&[args, &["--data", &node.data_arg()]].concat())
}

/// Starts the node, and stops it when it has read its file, and all shards are on this disk.
fn runs_on(node: &mut Node, disk: &Path) {
    fs::remove_dir_all(node.data().join("hot")).expect("delete the local copies");
    node.start();
    CONTENT.check(&node.path("file")).expect("read");
    // Without `settle`, to show that the worker `drain-disks` runs by itself.
    eventually("only one disk is left", || {
        let listed = node.call_ok(&["disk", "ls", "--data", &node.data_arg()]);
        listed.lines().count() == 2 && listed.contains(text(disk))
    });
    assert!(!files(&disk.join("shards")).is_empty());
    node.stop();
}

#[test]
fn data_follows_every_change_of_disks() {
    let mut cluster = Cluster::start("changed-disks", 1);
    let [one, two, link, moved] = ["one", "two", "link", "moved"].map(|name| cluster.lab().root().join(name));
    let node = cluster.node_mut(0);
    let data = node.data().to_owned();
    CONTENT.write(&node.path("file")).expect("write");
    node.stop();
    for (old, new) in [(&data, &one), (&one, &two)] {
        as_of_earlier_release(node);
        edit_disks(node, &[new]);
        runs_on(node, new);
        assert!(files(&old.join("shards")).is_empty());
    }
    refused(command(node, &["config", "set", "storage=false"]), "hfcache node drain");

    // The same disk under another name must not be drained into itself.
    symlink(&two, &link).expect("link");
    edit_disks(node, &[&link]);
    runs_on(node, &link);

    fs::rename(&two, &moved).expect("rename");
    let advice = format!("hfcache disk drain {}", link.display());
    refused(command(node, &["config", "set", "disks=[]"]), &advice);
    edit_disks(node, &[&one]);
    refused(command(node, &["node", "run"]), &advice);
    edit_disks(node, &[&moved]);
    runs_on(node, &moved);
    edit_disks(node, &[]);
    runs_on(node, &data);

    // A disk that was removed may be gone.
    edit_disks(node, &[&data, &one]);
    node.start();
    node.call_ok(&["disk", "drain", text(&one), "--data", text(&data)]);
    node.call_ok(&["disk", "remove", text(&one), "--data", text(&data)]);
    node.stop();
    fs::remove_dir_all(&one).expect("delete");
    runs_on(node, &data);
}

#[test]
fn a_directory_with_files_of_others_never_becomes_a_disk() {
    let lab = Arc::new(Lab::new("foreign-disk"));
    let node = Cluster::empty(&lab, "", None).new_node(None);
    let disk = lab.dir("disk");
    let thesis = disk.join("tmp/thesis.txt");
    plant(&thesis);
    node.init(&[]);
    let advice = "Use a separate directory";
    for mode in [0o700, 0o755] {
        fs::set_permissions(&disk, Permissions::from_mode(mode)).expect("chmod");
        for places in
            [&["--data", text(&disk)][..], &["--data", text(&lab.root().join("new")), "--disk", text(&disk)]]
        {
            let mut init = node.command(&["node", "init", "--no-run", "--listen", &node.addr().to_string()]);
            init.arg("--mount").arg(lab.root().join("mount")).args(places);
            refused(init, advice);
        }
        edit_disks(&node, &[]);
        refused(command(&node, &["config", "set", &format!("disks={}", json!([disk]))]), advice);
        edit_disks(&node, &[&disk]);
        refused(command(&node, &["node", "run"]), advice);
        assert_eq!(files(&disk), [thesis.as_path()]);
        assert_eq!(disk.metadata().expect("stat").mode() & 0o777, mode);
    }
}

/// The first process of a pod, in a network of its own, where no API server answers.
fn agent(node: &Node, authority: &Authority, disks: &[&Path]) -> Command {
    let script = "mount -t tmpfs pod /var/run; account=/var/run/secrets/kubernetes.io/serviceaccount
                  mkdir -p $account; cp \"$0\" $account/ca.crt; printf pod | tee $account/namespace >$account/token
                  exec \"$@\"";
    let mut agent = node.program(Path::new("unshare"));
    agent
        .args(["--mount", "--net", "sh", "-ec", script])
        .arg(authority.file())
        .arg(node.command(&[]).get_program());
    agent.args(["kubernetes", "node", "--name=node1", "--ip=127.0.0.1", "--rules=/dev/null"]);
    agent.arg("--data").arg(node.data()).arg("--mount").arg(node.mount());
    agent.env("KUBERNETES_SERVICE_HOST", "127.0.0.1").env("KUBERNETES_SERVICE_PORT", "443");
    agent.env("HFCACHE_SETTINGS", format!("disks={}", json!(disks)));
    agent
}

#[test]
fn a_pod_deletes_only_its_own_files_and_checks_disks_before_it_takes_over() {
    require!(Root);
    let lab = Arc::new(Lab::new("pod-disks"));
    let authority = Authority::new(&lab.dir("authority"));
    let [disk, new, foreign] = ["disk", "new", "foreign"].map(|name| lab.dir(name));
    let mut cluster = Cluster::empty(&lab, "", None);
    // Scripts for earlier releases still name the default.
    cluster.add_node(&["--disk", text(&disk), "--managed"]);
    let node = cluster.node_mut(0);
    assert_eq!(node.json(&["managed", "status"])["managed"], true);
    CONTENT.write(&node.path("file")).expect("write");
    node.stop();

    // The old pod holds this lock, and makes way when somebody connects.
    let lock = File::create(node.mount().with_added_extension("lock")).expect("create the lock");
    lock.lock().expect("lock");
    let old_pod = UnixListener::bind(node.mount().with_added_extension("agent")).expect("listen");
    old_pod.set_nonblocking(true).expect("set a flag");
    plant(&foreign.join("thesis.txt"));
    refused(agent(node, &authority, &[&disk, &foreign]), "is not empty");
    // A pod only sees the disks in its values.
    let hidden = lab.root().join("hidden");
    fs::rename(&disk, &hidden).expect("hide the disk");
    refused(agent(node, &authority, &[&new]), "hfcache disk drain");
    as_of_earlier_release(node);
    refused(agent(node, &authority, &[]), "hfcache disk drain");
    assert!(old_pod.accept().is_err(), "the old pod was asked to make way");
    fs::rename(&hidden, &disk).expect("bring it back");
    drop(lock);

    let mut kept = ["other/thesis.txt", "shards/000/notes", "tmp/draft"].map(|name| disk.join(name)).to_vec();
    kept.push(node.data().join("thesis.txt"));
    kept.iter().for_each(|file| plant(file));
    // As if the pod had been killed when it began to replace the node.
    let mark = node.data().join("discarded");
    plant(&mark);
    let mut pod = agent(node, &authority, &[&disk]).stderr(Stdio::null()).spawn().expect("start the pod");
    eventually("the node is deleted", || !mark.exists());
    pod.kill().expect("stop the pod");
    pod.wait().expect("wait for it");
    kept.insert(0, disk.join("hfcache-disk.json"));
    assert_eq!([files(&disk), files(node.data())].concat(), kept);
}
