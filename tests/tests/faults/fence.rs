//! A node that is disconnected for longer than its session lasts is fenced: its locks go to others, its dirty
//! data is rejected with an error and never merged, and after reconnecting it starts over.

use hfcache_tests::{Agent, Cluster, eventually, require};
use std::fs;
use std::path::Path;

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8 names")
}

/// All must fail on a disconnected node. They may wait first, in case the node is connected again soon.
#[track_caller]
fn refused(asked: Vec<(&mut Agent, String)>) {
    let sent = asked.into_iter().map(|(agent, command)| {
        agent.send(&command);
        (agent, command)
    });
    for (agent, command) in sent.collect::<Vec<_>>() {
        let answer = agent.answer();
        assert!(answer.starts_with("errno "), "{command} on the disconnected node: {answer}");
    }
}

#[test]
fn a_node_that_was_away_for_too_long_is_fenced() {
    require!(Namespaces);
    let cluster = Cluster::start_in_namespaces("fence", 3);
    let lonely = (cluster.leader() + 1) % 3;
    let other = (lonely + 1) % 3;
    let here = |name: &str| cluster.path(lonely, name);
    let there = |name: &str| cluster.path(other, name);
    for name in ["locked", "dirty", "appended"] {
        fs::write(here(name), "before").expect("write");
    }
    // These processes must not start others: a child would close the files it inherits, and so save them.
    let agent = || Agent::start(env!("CARGO_BIN_EXE_hfcache-test-agent"));
    let [mut locker, mut writer, mut appender, mut reader, mut creator, mut theirs] =
        [(); 6].map(|()| agent());
    // On the node that will be disconnected: a lock and dirty data.
    locker.ok(&format!("open locked {} w", text(&here("locked"))));
    locker.ok("flock locked ex nb");
    locker.ok("write locked 0 mine!!");
    writer.ok(&format!("open dirty {} w", text(&here("dirty"))));
    writer.ok("write dirty 0 mine!!");
    appender.ok(&format!("open appended {} append", text(&here("appended"))));
    appender.ok("append appended mine!!");
    cluster.cut(lonely);

    // The other nodes get its lock, and write.
    theirs.ok(&format!("open locked {} w", text(&there("locked"))));
    eventually("its lock is free", || theirs.ask("flock locked ex nb") == "ok");
    theirs.ok("write locked 0 theirs");
    theirs.ok("sync locked");
    theirs.ok(&format!("open dirty {} w", text(&there("dirty"))));
    theirs.ok("write dirty 0 theirs");
    theirs.ok("sync dirty");
    theirs.ok(&format!("open appended {} append", text(&there("appended"))));
    theirs.ok("append appended theirs");
    theirs.ok("sync appended");

    // On the disconnected node saving, writing, locking and opening must fail.
    refused(vec![
        (&mut locker, "sync locked".into()),
        (&mut writer, "sync dirty".into()),
        (&mut appender, "sync appended".into()),
        (&mut reader, format!("open seen {} r", text(&here("locked")))),
        (&mut creator, format!("open new {} new", text(&here("new")))),
    ]);
    refused(vec![(&mut locker, "write locked 0 again!".into()), (&mut writer, "flock dirty ex nb".into())]);

    // After reconnecting it starts over, and nothing that was rejected is visible on any node.
    cluster.heal(lonely);
    cluster.wait_healthy();
    drop((locker, writer, appender, reader, creator));
    for node in 0..3 {
        for (name, want) in [("locked", "theirs"), ("dirty", "theirs"), ("appended", "beforetheirs")] {
            let found = fs::read_to_string(cluster.path(node, name)).expect("read");
            assert_eq!(found, want, "{name} on node {}", node + 1);
        }
        assert!(!cluster.path(node, "new").exists(), "the rejected file must not exist");
    }
    let mut again = agent();
    // At first, it refuses changes by programs that may not know yet that they have lost their locks.
    let open = format!("open locked {} w", text(&here("locked")));
    eventually("the node accepts changes", || again.ask(&open) == "ok");
    assert_eq!(again.ask("flock locked ex nb"), "busy", "the other node holds the lock");
    drop(theirs);
    eventually("the lock is free", || again.ask("flock locked ex nb") == "ok");
    again.ok("write locked 0 again!");
    again.ok("sync locked");
    assert_eq!(fs::read_to_string(there("locked")).expect("read"), "again!");
}
