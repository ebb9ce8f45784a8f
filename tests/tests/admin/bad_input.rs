//! Wrong input from users and strangers: it is refused with a clear message, and nothing breaks.

use hfcache_tests::pattern::Pattern;
use hfcache_tests::wait::{HANGS_AFTER, let_pass, until};
use hfcache_tests::{Checks, Cluster, Lab, Node, mounts, sys, within};
use std::fs;
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Output;
use std::sync::Arc;
use std::time::Duration;

fn words(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// The command must fail without a panic, and print one of these words.
#[track_caller]
fn refused(output: &Output, any_of: &[&str]) {
    let printed = words(output);
    assert!(!output.status.success(), "not refused: {printed}");
    assert!(output.status.code().is_some(), "killed by a signal: {printed}");
    assert!(!printed.contains("panicked at"), "{printed}");
    let lower = printed.to_lowercase();
    assert!(any_of.iter().any(|w| lower.contains(w)), "none of {any_of:?} in: {printed}");
}

/// `node run` must fail, and print one of these words.
#[track_caller]
fn run_refused(node: &Node, any_of: &[&str]) {
    refused(&node.call(&["node", "run", "--data", &node.data_arg()]), any_of);
}

/// The cluster must still work.
#[track_caller]
fn still_works(cluster: &Cluster, name: &str) {
    for (i, len) in [100, 3 << 20].into_iter().enumerate() {
        let pattern = Pattern::new(len, len);
        let to = i % cluster.len();
        let from = (i + 1) % cluster.len();
        pattern.write(&cluster.path(to, &format!("{name}{len}"))).expect("write");
        pattern.check(&cluster.path(from, &format!("{name}{len}"))).expect("read");
    }
    cluster.wait_healthy();
}

type Check = (&'static str, fn(&mut Cluster));

#[test]
fn what_people_get_wrong_is_refused_with_words() {
    let lab = Arc::new(Lab::new("bad-input"));
    let mut cluster = Cluster::start_in(&lab, "a", 3);
    let checks: &[Check] = &[
        ("wrong_use", wrong_use),
        ("wrong_tokens", wrong_tokens),
        ("expired_token", expired_token),
        ("revoked_token", revoked_token),
        ("random_bytes_at_each_port", random_bytes_at_each_port),
        ("second_start", second_start),
        ("port_in_use", port_in_use),
        ("mount_points", mount_points),
        ("stale_mount", stale_mount),
        ("formats", formats),
        ("configuration", configuration),
        ("torn_state", torn_state),
        ("foreign_cluster", foreign_cluster),
    ];
    let mut done = Checks::default();
    for (name, check) in checks {
        done.run(name, || {
            // A failed check may have left a node stopped. The next one starts with all of them.
            cluster.start_all();
            check(&mut cluster);
        });
    }
    done.finish();
}

fn wrong_use(cluster: &mut Cluster) {
    let node = cluster.node(0);
    for args in [
        &["nod"][..],
        &["node", "init"],
        &["status", "--jsno"],
        &["node", "join"],
        &["token", "create", "--ttl", "soon"],
    ] {
        let output = node.call(args);
        assert_eq!(output.status.code(), Some(2), "{args:?}: {}", words(&output));
    }
    for args in [
        &["--help"][..],
        &["node", "init", "--help"],
        &["node", "join", "--help"],
        &["status", "--help"],
        &["env", "--help"],
    ] {
        let printed = node.call_ok(args);
        assert!(printed.contains("EXAMPLE"), "{args:?} has no example: {printed}");
    }
    let nobody = cluster.lab().dir("nobody");
    let output = node.call(&["status", "--data", nobody.to_str().expect("a UTF-8 path"), "--json"]);
    assert_eq!(output.status.code(), Some(3), "{}", words(&output));
    let env = node.call_ok(&["env", "--data", &node.data_arg()]);
    assert!(
        env.contains("HF_HUB_CACHE") && env.contains(node.mount().to_str().expect("a UTF-8 path")),
        "{env}"
    );
}

/// A node on the cluster's network that must not be admitted.
fn outsider(cluster: &mut Cluster) -> Node {
    let data = cluster.lab().dir("outside").join("data");
    let _ = fs::remove_dir_all(&data);
    cluster.new_node(Some(data))
}

fn wrong_tokens(cluster: &mut Cluster) {
    let token = cluster.node(0).token(&[]);
    let outside = outsider(cluster);
    let mut wrong = vec![
        "x".to_owned(),
        "not a token".into(),
        "-".repeat(40),
        token[..token.len() / 2].into(),
        format!("{token}x"),
    ];
    for at in [0, token.len() / 4, token.len() / 2, token.len() - 2] {
        let mut bytes = token.clone().into_bytes();
        bytes[at] = if bytes[at] == b'A' { b'B' } else { b'A' };
        wrong.push(String::from_utf8(bytes).expect("tokens are ASCII"));
    }
    for token in &wrong {
        let joined = outside.join(token, &[]);
        assert!(!joined.status.success(), "joined with {token}: {}", words(&joined));
        assert!(!words(&joined).contains("panicked at"), "{}", words(&joined));
    }
    refused(&outside.join(&wrong[1], &[]), &["token"]);
    assert_eq!(cluster.status(0)["nodes"].as_array().map(Vec::len), Some(3), "no node was admitted");
}

fn expired_token(cluster: &mut Cluster) {
    let outside = outsider(cluster);
    let token = cluster.node(1).token(&["--ttl", "1s"]);
    let_pass(Duration::from_secs(1));
    assert!(cluster.node(1).tell(&["token", "list"]).1.contains("expired"));
    refused(&outside.join(&token, &[]), &["expired"]);
}

fn revoked_token(cluster: &mut Cluster) {
    let outside = outsider(cluster);
    let token = cluster.node(0).token(&[]);
    // Revoked on another node than the one that created it.
    cluster.node(2).call_ok(&["token", "revoke", &token, "--data", &cluster.node(2).data_arg()]);
    refused(&outside.join(&token, &[]), &["revoked"]);
    refused(
        &cluster.node(0).call(&["token", "revoke", "00ff00ff", "--data", &cluster.node(0).data_arg()]),
        &["token"],
    );
}

fn random_bytes_at_each_port(cluster: &mut Cluster) {
    let mut noise = vec![0; 1_200];
    let mut seed = 0;
    let mut fill = move |buf: &mut [u8]| {
        seed += 1;
        Pattern::new(seed, buf.len() as u64).fill(0, buf);
    };
    let udp = UdpSocket::bind("127.0.0.1:0").expect("bind");
    for index in 0..3 {
        let addr = cluster.node(index).addr();
        let gossip = SocketAddr::new(addr.ip(), addr.port() + 1);
        for round in 0..300 {
            let len = [1, 4, 20, 100, 1_200][round % 5];
            fill(&mut noise[..len]);
            if round % 2 == 0 {
                // This looks like a QUIC Initial packet of version 1.
                noise[0] = 0xc3;
                let head = noise.len().min(5).min(len);
                noise[1..head].copy_from_slice(&[0, 0, 0, 1][..head - 1]);
            }
            for to in [addr, gossip] {
                // If the buffer is full, losing the packet is fine.
                let _ = udp.send_to(&noise[..len], to);
            }
        }
        let mut idle = Vec::new();
        for round in 0..60 {
            let Ok(mut tcp) = TcpStream::connect_timeout(&addr, Duration::from_secs(5)) else { continue };
            fill(&mut noise);
            match round % 4 {
                0 => drop(tcp.write_all(&noise)),
                1 => drop(tcp.write_all(&[0xff; 64])),
                2 => drop(tcp.write_all(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03")),
                _ => {}
            }
            idle.push(tcp);
        }
        still_works(cluster, &format!("noise{index}-"));
    }
    for index in 0..3 {
        let rss = cluster.node(index).peak_rss();
        assert!(rss < 512 << 20, "node {index} used {rss} bytes of memory");
    }
}

fn second_start(cluster: &mut Cluster) {
    run_refused(cluster.node(1), &["in use"]);
    let mount = cluster.node(1).mount();
    assert!(mounts::is_fuse(&mount), "the running node is not disturbed");
    still_works(cluster, "second-start");
}

fn port_in_use(cluster: &mut Cluster) {
    cluster.node_mut(2).stop();
    let addr = cluster.node(2).addr();
    let gossip = SocketAddr::new(addr.ip(), addr.port() + 1);
    let tcp = TcpListener::bind(addr).expect("take the TCP port");
    run_refused(cluster.node(2), &["in use"]);
    drop(tcp);
    for taken in [addr, gossip] {
        let udp = UdpSocket::bind(taken).expect("take a UDP port");
        run_refused(cluster.node(2), &["in use"]);
        drop(udp);
    }
    cluster.node_mut(2).start();
    cluster.wait_healthy();
}

fn mount_points(cluster: &mut Cluster) {
    cluster.node_mut(2).stop();
    let mount = cluster.node(2).mount();
    fs::write(mount.join("precious"), "x").expect("put a file into the mount point");
    run_refused(cluster.node(2), &["not empty"]);
    assert_eq!(fs::read(mount.join("precious")).expect("the file is still there"), b"x");
    fs::remove_dir_all(&mount).expect("remove the mount point");
    fs::write(&mount, "").expect("create a file instead");
    run_refused(cluster.node(2), &["not a directory"]);
    fs::remove_file(&mount).expect("remove the file");
    // The node creates it again, as on machines that boot from a fresh image.
    cluster.node_mut(2).start();
    cluster.wait_healthy();
}

fn stale_mount(cluster: &mut Cluster) {
    cluster.node_mut(1).kill();
    let mount = cluster.node(1).mount();
    let dead = mount.clone();
    // Otherwise, it would keep the mount alive.
    cluster.node(1).kill_guard();
    let stat = within(HANGS_AFTER, "stat of a dead mount", move || fs::metadata(dead));
    let error = stat.expect_err("nobody can answer").raw_os_error();
    assert!(matches!(error, Some(libc::ENOTCONN | libc::ECONNABORTED)), "{error:?}");
    cluster.node_mut(1).start();
    assert_eq!(mounts::below(&mount).len(), 1, "the dead mount is removed, not covered");
    cluster.wait_healthy();
}

/// Restores a file when dropped, even after a panic.
struct PutBack<'a> {
    file: &'a Path,
    good: Vec<u8>,
}

impl Drop for PutBack<'_> {
    fn drop(&mut self) {
        if let Err(error) = fs::write(self.file, &self.good) {
            eprintln!("restore {}: {error}", self.file.display());
        }
    }
}

/// Damages a file of a stopped node, checks that the node refuses to start and names the file, and restores
/// the file.
fn damaged(cluster: &Cluster, file: &Path, damage: impl FnOnce(&Path), any_of: &[&str]) {
    let good = PutBack { file, good: fs::read(file).expect("read a file of a node") };
    damage(file);
    let node = cluster.node(2);
    let output = node.call(&["node", "run", "--data", &node.data_arg()]);
    drop(good);
    refused(&output, any_of);
    let name = file.file_name().and_then(|n| n.to_str()).expect("a UTF-8 name");
    let printed = words(&output);
    assert!(printed.contains(name), "{name} is not mentioned: {printed}");
}

fn formats(cluster: &mut Cluster) {
    cluster.node_mut(2).stop();
    let format = cluster.node(2).data().join("format");
    damaged(cluster, &format, |f| fs::write(f, "hfcache data 99\n").expect("write"), &["newer"]);
    damaged(cluster, &format, |f| fs::write(f, "hfcache data 1\n").expect("write"), &["older"]);
    damaged(cluster, &format, |f| fs::write(f, "hfcac").expect("write"), &["damaged"]);
    damaged(cluster, &format, |f| fs::remove_file(f).expect("remove"), &["missing"]);
    cluster.node_mut(2).start();
    cluster.wait_healthy();
}

fn configuration(cluster: &mut Cluster) {
    cluster.node_mut(2).stop();
    let config = cluster.node(2).data().join("hfcache.toml");
    let text = fs::read_to_string(&config).expect("read the configuration");
    damaged(cluster, &config, |f| fs::write(f, format!("lisetn = 1\n{text}")).expect("write"), &["lisetn"]);
    // Cut off in a string. Elsewhere, the rest may be a complete configuration.
    let cut = text.find("point = \"").expect("the mount point") + 12;
    damaged(cluster, &config, |f| fs::write(f, &text[..cut]).expect("write"), &["hfcache.toml"]);
    damaged(cluster, &config, |f| fs::remove_file(f).expect("remove"), &["missing"]);
    cluster.node_mut(2).start();
    cluster.wait_healthy();
}

/// Damaged and missing state files are reported by name, with advice. The node must not panic or make up
/// data.
fn torn_state(cluster: &mut Cluster) {
    cluster.node_mut(2).stop();
    let raft = cluster.node(2).data().join("raft");
    let mut files: Vec<_> =
        fs::read_dir(&raft).expect("list the state").map(|e| e.expect("list").path()).collect();
    // The ballast contains no data.
    files.retain(|f| f.metadata().is_ok_and(|m| m.is_file() && m.len() > 4_096) && !f.ends_with("ballast"));
    assert!(!files.is_empty(), "there are state files");
    let way_back = &["join", "remove", "restore"];
    fs::write(cluster.path(0, "witness"), "seen by all").expect("write a witness");
    for file in &files {
        let scribble = |f: &Path| {
            let mut bytes = fs::read(f).expect("read");
            for at in (0..bytes.len()).step_by(512) {
                bytes[at] ^= 0x55;
            }
            fs::write(f, bytes).expect("write");
        };
        let say = |how: &str| println!("  {how} {}", file.display());
        say("halve");
        halved(cluster, file, way_back);
        say("corrupt");
        damaged(cluster, file, scribble, way_back);
        say("empty");
        damaged(cluster, file, |f| fs::write(f, "").expect("empty"), way_back);
        say("remove");
        damaged(cluster, file, |f| fs::remove_file(f).expect("remove"), way_back);
    }
    cluster.node_mut(2).start();
    cluster.wait_healthy();
}

/// Cuts a state file of a stopped node in half. If this removed only unused space, the node runs and must
/// return the right data. Otherwise it must refuse to start, and the file is restored.
fn halved(cluster: &Cluster, file: &Path, any_of: &[&str]) {
    let good = PutBack { file, good: fs::read(file).expect("read a file of a node") };
    let handle = fs::File::options().write(true).open(file).expect("open");
    handle.set_len(good.good.len() as u64 / 2).expect("truncate");
    let node = cluster.node(2);
    let output = cluster.lab().root().join("halved.log");
    let log = fs::File::create(&output).expect("create a log");
    let mut command = node.command(&["node", "run", "--data", &node.data_arg()]);
    let mut child = command.stderr(log).spawn().expect("start the node");
    let ended = until("the node is healthy or refuses the file", || {
        if let Some(status) = child.try_wait().expect("check the node") {
            return Ok(Some(status));
        }
        let healthy = node.call(&["status", "--data", &node.data_arg()]).status.success();
        if healthy { Ok(None) } else { Err("running, but not healthy".into()) }
    });
    match ended {
        Some(status) => {
            let output = fs::read_to_string(&output).expect("read the log");
            assert!(!status.success(), "{output}");
            let name = file.file_name().and_then(|n| n.to_str()).expect("a UTF-8 name");
            assert!(output.contains(name), "{name} is not mentioned: {output}");
            assert!(any_of.iter().any(|word| output.contains(word)), "no advice: {output}");
        }
        None => {
            assert_eq!(fs::read(cluster.path(2, "witness")).expect("read the witness"), b"seen by all");
            sys::kill(child.id(), libc::SIGTERM).expect("stop the node");
            child.wait().expect("wait for the node");
            // The node has voted and acknowledged changes since then, so the old file must not be restored.
            std::mem::forget(good);
        }
    }
}

/// A node of another cluster at the address of one of ours: neither cluster mistakes the other's nodes for
/// its own.
fn foreign_cluster(cluster: &mut Cluster) {
    let lab = cluster.lab().clone();
    let mut other = Cluster::start_in(&lab, "b", 1);
    // A token of another cluster, used in a directory that contains a node of ours.
    let foreign = other.node(0).token(&[]);
    cluster.node_mut(2).stop();
    refused(&cluster.node(2).join(&foreign, &[]), &["already holds"]);
    // And vice versa.
    other.node_mut(0).stop();
    refused(&other.node(0).join(&cluster.node(0).token(&[]), &[]), &["already holds"]);

    let config = other.node(0).data().join("hfcache.toml");
    let ours = fs::read_to_string(&config).expect("read the configuration");
    let stolen = ours.replace(&other.node(0).addr().to_string(), &cluster.node(2).addr().to_string());
    assert_ne!(ours, stolen);
    fs::write(&config, stolen).expect("take the address");
    other.node_mut(0).start();
    fs::write(other.path(0, "foreign"), "x").expect("write there");
    fs::write(cluster.path(0, "ours"), "x").expect("write here");
    cluster.wait_degraded(0);
    assert!(!other.path(0, "ours").exists() && !cluster.path(1, "foreign").exists());
    let status = cluster.status(0);
    let seen = status["nodes"].as_array().expect("nodes");
    assert!(
        seen.len() == 3 && seen.iter().any(|n| n["state"] == "down"),
        "the other cluster's node is not accepted as ours: {status}"
    );
    other.node_mut(0).stop();
    drop(other);
    cluster.node_mut(2).start();
    still_works(cluster, "after-foreign");
}
