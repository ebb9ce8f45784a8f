//! Advice is tested like code: each test causes a fault, runs the line that the program prints, and reads the
//! data afterwards.

use crate::worst_day::{MODEL, is_whole, with_model};
use hfcache_tests::{Cluster, Node, binary, day, eventually, require, sys, wait};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The line in a text that begins with this command.
fn line_in(text: &str, command: &str) -> Option<String> {
    let rest = &text[text.find(command)?..];
    let end = ["`", ")", " (", ", ", ". ", "\n"].iter().filter_map(|end| rest.find(end)).min();
    Some(rest[..end.unwrap_or(rest.len())].to_owned())
}

fn from_status(node: &Node, command: &str) -> String {
    wait::until(&format!("status advises {command}"), || {
        let text = node.tell(&["status"]).1;
        line_in(&text, command).ok_or(text)
    })
}

#[track_caller]
fn failed_start(node: &Node) -> String {
    let (code, _, text) = node.tell(&["node", "run"]);
    assert_eq!(code, Some(1), "{text}");
    text
}

#[track_caller]
fn run(node: &Node, line: &str) {
    let words = Vec::from_iter(line.split(' ').skip(1).take_while(|word| *word != "--data"));
    let (code, out, err) = node.tell(&words);
    assert_eq!(code, Some(0), "{line}: {out}{err}");
}

/// Runs on `node` what the first node advises. `more` answers a question that the command would ask.
#[track_caller]
fn follow(cluster: &Cluster, node: usize, command: &str, more: &str) {
    run(cluster.node(node), &(from_status(cluster.node(0), command) + more));
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

#[test]
fn advice_about_members() {
    let mut cluster = with_model("advice-members");
    cluster.grow_to(5);
    cluster.node(0).json(&["node", "maintenance", "n4", "--for", "1h"]);
    follow(&cluster, 0, "hfcache node maintenance", "");
    cluster.node(0).json(&["node", "drain", "n4"]);
    follow(&cluster, 0, "hfcache node undrain", "");
    is_whole(&mut cluster);

    let never_started = cluster.new_node(None);
    assert!(never_started.join(&cluster.node(0).token(&[]), &[]).status.success());
    follow(&cluster, 0, "hfcache node remove", " --yes");
    is_whole(&mut cluster);

    // With the second one, the data loses parity.
    for (node, id) in [(4, "n5"), (3, "n4")] {
        cluster.node_mut(node).lose();
        cluster.forget(node);
        // The command refuses a node that was heard a moment ago.
        eventually("it may be removed", || {
            cluster.node(0).tell(&["node", "remove", id, "--dry-run"]).0 == Some(0)
        });
        follow(&cluster, 0, "hfcache node remove", " --yes");
        is_whole(&mut cluster);
    }
    day::in_cluster(&mut cluster, 0);
}

#[test]
fn advice_about_a_lost_majority() {
    let mut cluster = with_model("advice-majority");
    (1..3).for_each(|node| cluster.node_mut(node).kill());
    eventually("the quorum is lost", || cluster.status(0)["quorum"] == false);
    let line = from_status(cluster.node(0), "hfcache recover");
    cluster.node_mut(0).stop();
    run(cluster.node(0), &(line + " --yes"));
    cluster.node_mut(0).start();
    for node in 1..3 {
        let advice = failed_start(cluster.node(node));
        run(cluster.node(node), &line_in(&advice, "hfcache node rejoin").expect("a line"));
        cluster.node_mut(node).start();
    }
    is_whole(&mut cluster);
    day::in_cluster(&mut cluster, 0);
}

#[test]
fn advice_about_disks() {
    require!(Root);
    let mut cluster = with_model("advice-disks");
    cluster.grow_to(4);
    let disks = ["a", "b", "c", "d"].map(|name| cluster.lab().dir(name));
    let mount = |disk: &Path| sys::mount_tmpfs(disk, 1 << 30).expect("mount a disk");
    let unmount = |disk: &Path| sys::umount_lazy(disk).expect("unmount a disk");
    disks.iter().for_each(|disk| mount(disk));
    let node = cluster.add_node(&Vec::from_iter(disks.iter().flat_map(|disk| ["--disk", text(disk)])));
    cluster.wait_healthy();

    // The administrator takes a disk out of the settings too early.
    let settings = cluster.node(node).data().join("hfcache.toml");
    for (disk, is_lost) in [(&disks[3], false), (&disks[2], true)] {
        cluster.node_mut(node).stop();
        unmount(disk);
        let right = fs::read_to_string(&settings).expect("read");
        fs::write(&settings, right.replace(&format!(", {disk:?}"), "")).expect("write");
        let advice = failed_start(cluster.node(node));
        fs::write(&settings, right).expect("write");
        cluster.node_mut(node).start();
        let (usual, for_a_lost_disk) = advice.split_once("is lost").expect("two ways");
        let advice = if is_lost { for_a_lost_disk } else { usual };
        for line in
            ["hfcache disk drain", "hfcache disk remove"].iter().filter_map(|step| line_in(advice, step))
        {
            run(cluster.node(node), &line);
        }
        is_whole(&mut cluster);
    }

    let lose = |cluster: &mut Cluster, disk| {
        cluster.node_mut(node).stop();
        unmount(disk);
        cluster.node_mut(node).start();
    };
    lose(&mut cluster, &disks[1]);
    mount(&disks[1]);
    follow(&cluster, node, "hfcache disk add", "");
    is_whole(&mut cluster);
    lose(&mut cluster, &disks[1]);
    follow(&cluster, node, "hfcache disk remove", "");
    is_whole(&mut cluster);
    lose(&mut cluster, &disks[0]);
    follow(&cluster, 0, "hfcache node drain", "");
    cluster.node(0).json(&["fsck"]);
    cluster.make_cold(1);
    MODEL.check(&cluster.path(1, "model")).expect("read");
    day::in_cluster(&mut cluster, node);
}

#[test]
fn advice_about_a_quota() {
    let mut cluster = with_model("advice-quota");
    cluster.node(0).json(&["quota", "set", text(&cluster.node(0).mount()), "--bytes", "1MiB"]);
    follow(&cluster, 0, "hfcache evict", " --yes");
    let raise = from_status(cluster.node(0), "hfcache quota set");
    run(cluster.node(0), &raise.replace("SIZE", "1GiB"));
    is_whole(&mut cluster);
}

#[test]
fn advice_for_a_voter_that_was_to_become_a_light_member() {
    // Of two storage nodes and one that only mounts, all have to vote.
    let mut cluster = Cluster::start("advice-light", 2);
    let voter = cluster.add_node(&["--no-storage"]);
    cluster.wait_healthy();
    MODEL.write(&cluster.path(voter, "model")).expect("write");
    cluster.node_mut(voter).stop();
    cluster.node(voter).set("light=true");
    run(
        cluster.node(voter),
        &line_in(&failed_start(cluster.node(voter)), "hfcache config set").expect("a line"),
    );
    cluster.node_mut(voter).start();
    is_whole(&mut cluster);
}

/// The commands that change something, in the messages of the Rust files at this path.
fn advised_in(path: &Path, found: &mut BTreeSet<String>) {
    if path.is_dir() {
        return fs::read_dir(path)
            .expect("list")
            .flatten()
            .for_each(|entry| advised_in(&entry.path(), found));
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return;
    }
    let source = fs::read_to_string(path).expect("read a source file");
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let words = Vec::from_iter(
        lines.flat_map(|line| line.split([' ', '`', '"', ',', '\\'])).filter(|word| !word.is_empty()),
    );
    for words in words.windows(3).filter(|words| words[0] == "hfcache") {
        match words[1] {
            "node" | "disk" | "quota" | "config" => found.insert(words.join(" ")),
            "recover" | "evict" | "rm" | "prune" => found.insert(words[..2].join(" ")),
            _ => false,
        };
    }
}

#[test]
fn each_advised_command_is_followed_in_a_test() {
    let mut advised = BTreeSet::new();
    let of_node = ["health", "data", "daemon", "startup.rs"].map(|path| format!("node/src/{path}"));
    let of_commands = ["doctor", "status.rs"].map(|path| format!("cli/src/commands/diagnose/{path}"));
    for path in of_node.iter().chain(&of_commands) {
        let path = binary::workspace().join(path);
        assert!(path.exists(), "{} does not exist", path.display());
        advised_in(&path, &mut advised);
    }
    let tests = ["faults/advice.rs", "faults/worst_day.rs", "release/going_back.rs"]
        .map(|file| fs::read_to_string(binary::workspace().join("tests/tests").join(file)).expect("read"))
        .concat();
    advised.retain(|command| !tests.contains(&format!("\"{command}\"")));
    // The first only reads, and the next three begin nearly every test. No test can make the metadata of a
    // real node differ, which is the reason to advise the last one.
    let others = ["config show", "node init", "node join", "node run", "node leave"];
    advised.retain(|command| !others.iter().any(|other| command.ends_with(other)));
    assert!(advised.is_empty(), "no test follows this advice: {advised:?}");
}
