//! Who may join a cluster and read its data: join tokens, current and removed members, other users.

use hfcache_tests::node::run;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::wait::HANGS_AFTER;
use hfcache_tests::{Cluster, Lab, binary, eventually, mounts, require};
use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;

/// Joins without starting the node, in a directory of the lab.
fn join(cluster: &mut Cluster, dir: &str, token: &[&str], input: &str) -> Output {
    let node = cluster.new_node(None);
    let dir = cluster.lab().dir(dir);
    let mut command = node.program(binary::hfcache());
    command.args(["node", "join", "--no-run", "--json", "--listen", &node.addr().to_string(), "--data"]);
    command.arg(dir.join("data")).arg("--mount").arg(dir.join("mnt")).args(token);
    let (reader, mut writer) = std::io::pipe().expect("create a pipe");
    writeln!(writer, "{input}").expect("a token fits into a pipe");
    drop(writer);
    command.stdin(reader).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().and_then(Child::wait_with_output).expect("run hfcache")
}

fn words(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

#[test]
fn a_join_token_stays_hidden_and_admits_as_many_nodes_as_it_was_made_for() {
    let mut cluster = Cluster::start("access-token", 1);
    let made = cluster.node(0).json(&["token", "create", "--uses", "2"]);
    let token = made["token"].as_str().expect("a token").to_owned();
    let left = |cluster: &Cluster| {
        let list = cluster.node(0).json(&["token", "list"]);
        let listed =
            list.as_array().and_then(|l| l.iter().find(|t| t["id"] == made["id"])).expect("the token");
        (listed["uses"].as_u64(), listed["state"].as_str().map(str::to_owned))
    };
    assert_eq!(left(&cluster), (Some(2), Some("valid".into())));

    // Passed both as an argument and in the environment: the running node must show neither.
    let mut second = cluster.new_node(None);
    second.join_and_run(&[&token], |command| {
        command.env("HFCACHE_TOKEN", &token);
    });
    let line = second.proc("cmdline");
    assert!(line.contains("run") && line.contains(&second.data_arg()), "{line:?}");
    for file in ["cmdline", "environ"] {
        let seen = second.proc(file);
        assert!(
            !seen.is_empty() && !seen.contains(&token) && !seen.contains("HFCACHE_TOKEN"),
            "{file}: {seen:?}"
        );
    }
    assert_eq!(second.proc("comm").trim(), "hfcache", "admins look for the process by this name");
    assert_eq!(left(&cluster), (Some(1), Some("valid".into())));

    // The second use works, a third does not, however the token is passed.
    let third = join(&mut cluster, "third", &["-"], &token);
    assert!(third.status.success(), "{}", words(&third));
    assert_eq!(left(&cluster), (Some(0), Some("used".into())));
    let file = cluster.lab().root().join("token");
    fs::write(&file, format!("{token}\n")).expect("write the token");
    let refused = join(&mut cluster, "fourth", &["--token-file", file.to_str().expect("a UTF-8 path")], "");
    assert!(!refused.status.success() && words(&refused).contains("no uses left"), "{}", words(&refused));

    // Simulates a lost reply to the third node: it joins again with the same key and gets the same reply.
    let key = |dir: &str| cluster.lab().dir(dir).join("data/identity");
    let from = key("third");
    let to = key("again");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&to).expect("create a directory");
    fs::copy(from.join("node.key"), to.join("node.key")).expect("copy the key");
    let again = join(&mut cluster, "again", &["-"], &token);
    assert!(again.status.success(), "{}", words(&again));
    assert_eq!(again.stdout, third.stdout, "it is the same node");
    second.stop();
}

/// The output of a program that a user runs.
fn as_user(user: &str, program: &[&str]) -> String {
    let mut command = Command::new("setpriv");
    command.args([&format!("--reuid={user}"), "--regid=1002", "--clear-groups"]).args(program);
    words(&run(command, HANGS_AFTER).expect("the program finishes"))
}

/// Both the `--disk` and the data directory exist already and are open to everybody, like a freshly mounted
/// disk.
#[test]
fn other_users_find_nothing_in_the_directories_of_a_node() {
    require!(Root);
    let lab = Arc::new(Lab::new("access-files"));
    let mut cluster = Cluster::empty(&lab, "", None);
    let dirs = [lab.dir("n1").join("data"), lab.root().join("disk")];
    for dir in &dirs {
        fs::create_dir(dir).expect("create a directory");
        fs::set_permissions(dir, Permissions::from_mode(0o755)).expect("open it to everybody");
    }
    let [data, disk] = dirs.each_ref().map(|dir| dir.to_str().expect("a UTF-8 path"));
    cluster.add_node(&["--disk", disk]);
    // A name, a small file that is stored with the metadata, and a large one in chunks and as a local copy.
    let marker = "kept-to-myself";
    let write = |name: &str, len: u64| {
        let path = cluster.path(0, name);
        // Random bytes are not compressed, so the marker stays readable on the disk.
        let random = Pattern { seed: 1, len }.bytes();
        fs::write(&path, [marker.as_bytes(), &random].concat()).expect("write");
        fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("restrict the file");
    };
    write(&format!("name-{marker}"), 0);
    write("large", 1_400_000);
    cluster.wait_healthy();
    let search = |user: &str| as_user(user, &["grep", "-r", "-a", "-l", marker, data, disk]);
    assert!(search("0").contains(disk), "root finds the data");
    let open = |cluster: &mut Cluster| {
        cluster.node_mut(0).stop();
        for dir in &dirs {
            fs::set_permissions(dir, Permissions::from_mode(0o755)).expect("open it to everybody");
        }
        cluster.node_mut(0).start();
    };
    for round in 0..2 {
        let found = search("1002");
        let complaints = found.lines().filter(|line| line.contains("Permission denied")).count();
        assert_eq!((found.lines().count(), complaints), (2, 2), "round {round}: {found}");
        // Users can still find the mount, which `hfcache env` needs.
        let entry = format!("/run/hfcache/{}.json", cluster.node(0).pid().expect("the node is running"));
        let told = as_user("1002", &["cat", &entry]);
        assert!(told.contains(cluster.node(0).mount().to_str().expect("a UTF-8 path")), "{told}");
        // If somebody makes the directories accessible again, the next start fixes that.
        open(&mut cluster);
    }
}

/// What a node may do does not depend on its own configuration: root could change that.
#[test]
fn a_node_can_do_no_more_than_its_token_allows() {
    require!(Root);
    let mut cluster = Cluster::start("access-rights", 2);
    let read = cluster.node(0).token(&["--allow", "read"]);
    let refused = join(&mut cluster, "storage", &["-"], &read);
    assert!(!refused.status.success() && words(&refused).contains("--no-storage"), "{}", words(&refused));
    let limited = cluster.node(0).token(&["--allow", "mount", "--users", "1000-1999"]);
    for token in [&read, &limited] {
        cluster.add_node_with(token, &["--no-storage"]);
    }
    cluster.wait_healthy();
    for (name, mode, owner) in [("open", 0o1777, 0), ("closed", 0o755, 0), ("home", 0o700, 1002)] {
        let dir = cluster.path(0, name);
        fs::create_dir(&dir).expect("create a directory");
        fs::set_permissions(&dir, Permissions::from_mode(mode)).expect("set its mode");
        std::os::unix::fs::chown(&dir, Some(owner), Some(owner)).expect("set its owner");
        fs::write(dir.join("there"), "content").expect("write");
    }
    let error = |node: usize, name: &str| {
        fs::write(cluster.path(node, name), "new").err().and_then(|e| e.raw_os_error())
    };
    assert_eq!(fs::read_to_string(cluster.path(2, "closed/there")).expect("read"), "content");
    assert_eq!(error(2, "open/read"), Some(libc::EROFS));
    // Root is nobody on the other one.
    assert_eq!(error(3, "closed/there"), Some(libc::EACCES));
    assert_eq!(error(3, "closed/new"), Some(libc::EACCES));
    assert_eq!(error(3, "open/by nobody"), None);
    let path = |name: &str| cluster.path(3, name).to_str().expect("a UTF-8 path").to_owned();
    let output = as_user("1002", &["sh", "-c", &format!("echo x >{} && rm {0}", path("home/new"))]);
    assert_eq!(output, "");
    assert!(as_user("2002", &["touch", &path("home/new")]).contains("Permission denied"));
    let settings = cluster.node(3).call(&["trash", "retention", "1d", "--data", &cluster.node(3).data_arg()]);
    assert!(
        !settings.status.success() && words(&settings).contains("Run the command on"),
        "{}",
        words(&settings)
    );

    // What it may do can be reduced later, and it notices.
    let id = format!("n{}", cluster.status(3)["node"]);
    cluster.node(0).json(&["node", "allow", &id, "read"]);
    eventually("it cannot write any more", || error(3, "open/late") == Some(libc::EROFS));
}

#[test]
fn keys_are_replaced_one_by_one_also_while_a_node_is_away() {
    let mut cluster = Cluster::start("access-keys", 3);
    fs::write(cluster.path(0, "f"), "first").expect("write");
    let keys = |cluster: &Cluster, node: usize| {
        fs::read(cluster.node(node).data().join("identity/node.key")).expect("read the key")
    };
    let before = [0, 1, 2].map(|node| keys(&cluster, node));
    let gossip = fs::read(cluster.node(0).data().join("identity/gossip.key")).expect("read the key");
    let rotate = |cluster: &mut Cluster, node: usize, force: &[&str]| {
        cluster.node(node).json(&[&["node", "rotate-key"], force].concat());
        cluster.node_mut(node).stop();
        cluster.node_mut(node).start();
    };
    cluster.node_mut(2).stop();
    let refused = cluster.node(0).call(&["node", "rotate-key", "--data", &cluster.node(0).data_arg()]);
    assert!(!refused.status.success() && words(&refused).contains("--force"), "{}", words(&refused));
    rotate(&mut cluster, 0, &["--force"]);
    // It only knows the old key, and learns about the new one from the second node.
    cluster.node_mut(2).start();
    assert_eq!(fs::read_to_string(cluster.path(2, "f")).expect("read"), "first");
    cluster.wait_healthy();
    rotate(&mut cluster, 1, &[]);
    rotate(&mut cluster, 2, &[]);
    cluster.wait_healthy();
    for (node, before) in before.iter().enumerate() {
        assert_ne!(keys(&cluster, node), *before);
        // Without `settle`, to show that the worker `retire-key` runs by itself.
        eventually("the old key is retired", || {
            cluster.node(node).log_text().contains("not accepted any more")
        });
        eventually("all have the new gossip key", || {
            let now = fs::read(cluster.node(node).data().join("identity/gossip.key"));
            now.is_ok_and(|now| now != gossip)
        });
    }
}

/// Restarts a node until another one leads.
fn not_led_by(cluster: &mut Cluster, node: usize) {
    while cluster.leader() == node {
        cluster.node_mut(node).stop();
        cluster.node_mut(node).start();
    }
}

#[test]
fn members_know_each_other_after_an_absence_and_removed_ones_stay_out() {
    let mut cluster = Cluster::start("access-members", 2);
    // While the second node is away, two more join, and one of them leads.
    cluster.node_mut(1).stop();
    cluster.add_node(&[]);
    cluster.add_node(&[]);
    eventually("the new nodes vote", || {
        let status = cluster.status(0);
        let nodes = status["nodes"].as_array().expect("nodes");
        nodes.iter().filter(|n| n["role"] == "voter" || n["role"] == "leader").count() == 3
    });
    not_led_by(&mut cluster, 0);
    fs::write(cluster.path(3, "new"), "there").expect("write");
    cluster.node_mut(1).start();
    assert_eq!(fs::read_to_string(cluster.path(1, "new")).expect("read"), "there");
    cluster.wait_healthy();

    // The last node leaves, then comes back with all it had: its key, the gossip key, and a map that includes
    // it.
    cluster.node_mut(3).stop();
    let data = cluster.node(3).data().to_owned();
    let kept = cluster.lab().root().join("kept");
    let copy = |from: &Path, to: &Path| {
        let copied = Command::new("cp").arg("-a").args([from, to]).status().expect("run cp");
        assert!(copied.success());
    };
    copy(&data, &kept);
    cluster.node_mut(3).start();
    cluster.wait_healthy();
    cluster.node(3).call_ok(&["node", "leave", "--force", "--data", &cluster.node(3).data_arg()]);
    cluster.node_mut(3).wait_end();
    fs::remove_dir_all(&data).expect("remove the data");
    copy(&kept, &data);
    let mut removed = cluster.forget(3);
    // After a restart nobody remembers it: only the map shows that it was removed.
    cluster.stop_all();
    cluster.start_all();
    let before = removed.log_text().len();
    removed.spawn();
    for node in 1..=3 {
        let by = format!("node=n{node} ");
        eventually(&format!("n{node} refuses it"), || {
            let log = removed.log_text().split_off(before);
            log.lines().any(|line| line.contains(&by) && line.contains("not a member of this cluster"))
        });
    }
    assert!(!mounts::is_fuse(&removed.mount()), "it must not mount anything");
    eventually("it reports what happened", || {
        let status = removed.call(&["status", "--data", &removed.data_arg()]);
        let output = String::from_utf8_lossy(&status.stdout).into_owned();
        output.contains("it left or was removed") && !output.contains("hfcache recover")
    });
    removed.kill();
    cluster.wait_healthy();
}
