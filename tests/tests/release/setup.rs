//! Sets up a cluster like an admin, on machines with `/var/lib/hfcache` and `/hf`: there are no surprises,
//! and what can't work is refused before anything is created.

use hfcache_tests::netns::Network;
use hfcache_tests::{Checks, Lab, Machine, eventually, record_skip, require, skip, wait};
use serde_json::Value;
use std::os::unix::net::UnixDatagram;

/// Two users without a common group.
const ALICE: &str = "setpriv --reuid=1001 --regid=1001 --clear-groups";
const BOB: &str = "setpriv --reuid=1002 --regid=1002 --clear-groups";

type Check = (&'static str, fn(&mut World));

/// Two machines on the cluster's network, and on another one that has the default route but leads nowhere.
struct World {
    one: Machine,
    two: Machine,
    /// The command for other nodes that `node init` printed.
    join: String,
}

impl World {
    fn new(lab: &Lab, network: &mut Network) -> Self {
        let [one, two] = ["node1", "node2"].map(|name| Machine::new(lab, network, name));
        for (machine, ip) in [(&one, "172.16.5.1"), (&two, "172.16.5.2")] {
            machine.ok(&format!(
                "ip link add mgmt0 type veth peer name far; ip link set far up; ip link set mgmt0 up; \
                 ip addr add {ip}/24 dev mgmt0; ip route add default via 172.16.5.99"
            ));
        }
        Self { one, two, join: String::new() }
    }
}

fn status(machine: &Machine) -> Value {
    let output = machine.sh("hfcache status --json");
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

fn wait_healthy(machine: &Machine, nodes: usize) {
    wait::until("the cluster is healthy", || {
        let status = status(machine);
        let members = status["nodes"].as_array().map_or(0, Vec::len);
        if status["healthy"] == true && members == nodes { Ok(()) } else { Err(status.to_string()) }
    });
}

/// Must be refused with these words, before anything is created.
#[track_caller]
fn refused(machine: &Machine, command: &str, words: &[&str]) {
    let output = machine.fails(command);
    for word in words {
        assert!(output.contains(word), "{command}: no {word:?} in: {output}");
    }
    machine.ok("test ! -e /var/lib/hfcache; test ! -e /hf");
}

/// Runs a command while a port is in use.
fn with_port(kind: &str, ip: &str, port: u16, command: &str) -> String {
    let take = format!(
        "import socket,subprocess,sys; s=socket.socket(type=socket.SOCK_{kind}); s.bind((\"{ip}\",{port})); \
         s.listen() if \"{kind}\"==\"STREAM\" else 0; sys.exit(subprocess.call(sys.argv[1], shell=True))"
    );
    format!("python3 -c '{take}' \"{command}\"")
}

fn a_wrong_address_is_refused_before_anything_is_made(world: &mut World) {
    let one = &world.one;
    let ip = one.address().to_string();
    let init = "hfcache node init --data /var/lib/hfcache --mount /hf";
    let right = format!("--listen {ip}:7946");
    // Only the admin knows which network the other nodes are on.
    refused(one, init, &["several networks", &right, "--listen 172.16.5.1:7946"]);
    refused(one, &format!("{init} --listen 10.0.0.1:7946"), &["not an address of this machine", &right]);
    refused(one, &format!("{init} --listen 0.0.0.0:7946"), &["connect to this address", &right]);
    for (kind, port) in [("STREAM", 7946), ("DGRAM", 7946), ("DGRAM", 7947)] {
        let command = with_port(kind, &ip, port, &format!("{init} {right}"));
        refused(one, &command, &[&format!("{ip}:{port} is in use")]);
    }
    let output = one.ok(&format!("{init} {right} --no-run"));
    let join = output.lines().find(|line| line.contains("hfcache node join")).expect("a join command");
    world.join = join.trim().to_owned();
    one.ok("systemctl enable --now hfcache");
}

fn a_node_joins_where_it_reaches_the_others(world: &mut World) {
    let one = &world.one;
    let two = &world.two;
    let members = || status(one)["nodes"].as_array().map_or(0, Vec::len);
    refused(two, &format!("{} --listen 10.88.0.99:7946", world.join), &["not an address of this machine"]);
    refused(two, &format!("{} --listen 127.0.0.1:7946", world.join), &["cannot reach 127.0.0.1"]);
    let command = with_port("DGRAM", &two.address().to_string(), 7947, &world.join);
    refused(two, &command, &["is in use"]);
    assert_eq!(members(), 1, "no node was registered");
    two.ok(&format!("{} --no-run; systemctl enable --now hfcache", world.join));
    wait_healthy(one, 2);
    let status = status(one);
    let listens: Vec<&str> =
        status["nodes"].as_array().expect("nodes").iter().filter_map(|n| n["addr"].as_str()).collect();
    assert_eq!(listens, [one, two].map(|m| format!("{}:7946", m.address())));
}

/// The first start can be interrupted at any time and is then repeated. After that, the admin owns the
/// directories.
fn the_first_directories_come_once(world: &mut World) {
    let one = &world.one;
    one.ok("echo bytes >/hf/hub/kept");
    one.ok("rm -r /hf/assets; systemctl restart hfcache; test ! -e /hf/assets; test -d /hf/hub");
    // As if the node had been killed before it recorded that all directories exist.
    one.ok("systemctl stop hfcache; cd /var/lib/hfcache; touch first-directories first-managed; systemctl start hfcache");
    one.ok("test -d /hf/assets; cat /hf/hub/kept; test ! -e /var/lib/hfcache/first-directories");
}

fn commands_find_a_node_that_was_killed_and_started_again(world: &mut World) {
    let one = &world.one;
    one.ok("kill -9 $(cat /run/hfcache.pid); until ! grep -q ' /hf fuse' /proc/mounts; do sleep 0.05; done");
    let output = one.fails("hfcache status");
    assert!(output.contains("/var/lib/hfcache is not running; start it"), "{output}");
    one.ok("systemctl start hfcache");
    wait_healthy(one, 2);
    one.ok("hfcache token list; hfcache share ls; hfcache env");
}

/// Processes can be found by the program's name, no matter how they were started.
fn processes_have_the_name_of_the_program(world: &mut World) {
    // This is how a node restarts itself.
    let one = &world.one;
    one.ok(
        "old=$(cat /run/hfcache.pid); cp --remove-destination /proc/$old/exe /run/program; systemctl stop hfcache; \
         exec 3</run/program; setsid /proc/self/fd/3 node run --data /var/lib/hfcache </dev/null >/dev/null 2>&1 & \
         echo $! >/run/hfcache.pid; until grep -q ' /hf fuse' /proc/mounts; do sleep 0.05; done",
    );
    assert_eq!(one.ok("pgrep -x hfcache"), one.ok("cat /run/hfcache.pid"));
    one.ok("rm /run/program; systemctl restart hfcache");
}

/// While other nodes are away, a node reports which ones it is waiting for.
fn a_node_that_waits_for_a_quorum_says_for_whom(world: &mut World) {
    let one = &world.one;
    let two = &world.two;
    one.ok("systemctl stop hfcache");
    two.ok("systemctl stop hfcache");
    let systemd = two.var().join("notify");
    let socket = UnixDatagram::bind(&systemd).expect("listen as systemd");
    socket.set_read_timeout(Some(wait::HANGS_AFTER)).expect("set a timeout");
    two.ok("NOTIFY_SOCKET=/var/notify setsid hfcache node run --data /var/lib/hfcache </dev/null \
         >>/var/log/hfcache.log 2>&1 & echo $! >/run/hfcache.pid");
    let missing = format!("1 of 1 voters unreachable: node1 ({}:7946)", one.address());
    let mut printed = [0; 1024];
    let len = socket.recv(&mut printed).expect("the node tells systemd what it is waiting for");
    let printed = String::from_utf8_lossy(&printed[..len]).into_owned();
    assert!(printed.starts_with("STATUS=") && printed.contains(&missing), "{printed}");
    let output = two.sh("hfcache status");
    let shown = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(output.status.code(), Some(1), "{shown}");
    assert!(shown.contains(&missing) && shown.contains("Start them"), "{shown}");
    // There is no place for caches yet.
    let printed = two.fails("hfcache env");
    assert!(printed.contains("nothing is mounted at /hf") && printed.contains("hfcache status"), "{printed}");
    one.ok("systemctl start hfcache");
    eventually("the node reports that it is ready", || {
        let mut printed = [0; 1024];
        let len = socket.recv(&mut printed).expect("a message from the node");
        printed[..len].starts_with(b"READY=1\nSTATUS=")
    });
    wait_healthy(two, 2);
}

/// A shell, how to set the environment in it, and how to print the path of the cache afterwards.
const SHELLS: [(&str, &str, &str); 5] = [
    ("sh", "eval \"$(hfcache env)\"", "&& echo \"ok $HF_HUB_CACHE\" || echo \"failed $HF_HUB_CACHE\""),
    ("bash", "eval $(hfcache env)", "&& echo \"ok $HF_HUB_CACHE\" || echo \"failed $HF_HUB_CACHE\""),
    (
        "zsh",
        "eval \"$(hfcache env --shell zsh)\"",
        "&& echo \"ok $HF_HUB_CACHE\" || echo \"failed $HF_HUB_CACHE\"",
    ),
    (
        "fish",
        "hfcache env --shell fish | source",
        "; and echo ok $HF_HUB_CACHE; or echo failed $HF_HUB_CACHE",
    ),
    (
        "tcsh",
        "eval \"`hfcache env --shell csh`\"",
        "&& echo \"ok $HF_HUB_CACHE\" || echo \"failed $HF_HUB_CACHE\"",
    ),
];

fn a_job_without_its_cache_fails_in_every_shell(world: &mut World) {
    let one = &world.one;
    let run = |shell: &str, script: &str| one.ok(&format!("{ALICE} {shell} -c '{script}'"));
    let there = |shell: &str| one.sh(&format!("command -v {shell}")).status.success();
    let shells: Vec<_> = SHELLS.into_iter().filter(|(shell, ..)| there(shell)).collect();
    for (shell, ..) in SHELLS.iter().filter(|(shell, ..)| !there(shell)) {
        record_skip(format!("{shell} is not installed"));
    }
    for (shell, take, show) in &shells {
        assert_eq!(run(shell, &format!("{take} {show}")), "ok /hf/hub/.uid-1001", "{shell}");
    }
    one.ok("systemctl stop hfcache");
    for (shell, take, show) in &shells {
        let output = run(shell, &format!("{take} {show}"));
        assert_eq!(output, "failed /dev/null/hfcache-is-not-running/hub", "{shell}");
    }
    let job = one.fails(&format!("{ALICE} sh -euc 'eval \"$(hfcache env)\"; echo it goes on'"));
    assert!(job.contains("no running node") && !job.contains("it goes on"), "{job}");
    one.ok("systemctl start hfcache");
}

/// The journal records the time itself, and expects a priority for each line.
fn lines_in_the_journal_have_a_priority(world: &mut World) {
    let one = &world.one;
    one.ok("systemctl stop hfcache");
    let log = one.ok("exec 2>/var/journal; export JOURNAL_STREAM=$(stat -c %d:%i /var/journal); \
         hfcache node run --data /var/lib/hfcache & node=$!; \
         until grep -q ' /hf fuse' /proc/mounts; do sleep 0.05; done; kill $node; wait $node; \
         hfcache node run --data /nowhere || cat /var/journal");
    assert!(log.lines().count() > 3 && log.lines().all(|l| l.starts_with('<')), "{log}");
    let start = log.lines().find(|l| l.contains("starting")).expect("the node was started");
    assert!(start.starts_with("<6> INFO"), "{start}");
    assert!(log.contains("<3>hfcache: there is no node in /nowhere.\n<3>Create one"), "{log}");
    one.ok("systemctl start hfcache");
}

/// Files that root writes while nothing is mounted would be hidden, or prevent the node from starting.
fn root_writes_into_the_mount_or_nowhere(world: &mut World) {
    let two = &world.two;
    wait_healthy(two, 2);
    if !two.sh("mkdir /try; chattr +i /try && chattr -i /try").status.success() {
        skip!("this kernel does not support immutable directories on tmpfs");
    }
    two.ok("systemctl stop hfcache; test -d /hf");
    let output = two.fails("echo backup >/hf/file");
    assert!(output.contains("ermitted") || output.contains("denied"), "{output}");
    two.ok("systemctl start hfcache; echo backup >/hf/file");
    // After a node has left, root can remove its mount point, and all commands give the same advice.
    two.ok("hfcache node leave --force; while pgrep -x hfcache; do sleep 0.05; done; rmdir /hf");
    for command in ["hfcache node run --data /var/lib/hfcache", &world.join] {
        let output = two.fails(command);
        assert!(
            output.contains("has left its cluster") && output.contains("rm -r /var/lib/hfcache"),
            "{output}"
        );
    }
}

#[test]
fn an_admin_meets_no_surprise() {
    require!(Namespaces);
    let lab = Lab::new("setup");
    let mut network = Network::new("m");
    let mut world = World::new(&lab, &mut network);
    let mut checks = Checks::default();
    // Each check continues where the last one ended.
    let all: [Check; 9] = [
        (
            "a_wrong_address_is_refused_before_anything_is_made",
            a_wrong_address_is_refused_before_anything_is_made,
        ),
        ("a_node_joins_where_it_reaches_the_others", a_node_joins_where_it_reaches_the_others),
        ("the_first_directories_come_once", the_first_directories_come_once),
        (
            "commands_find_a_node_that_was_killed_and_started_again",
            commands_find_a_node_that_was_killed_and_started_again,
        ),
        ("processes_have_the_name_of_the_program", processes_have_the_name_of_the_program),
        ("a_node_that_waits_for_a_quorum_says_for_whom", a_node_that_waits_for_a_quorum_says_for_whom),
        ("a_job_without_its_cache_fails_in_every_shell", a_job_without_its_cache_fails_in_every_shell),
        ("lines_in_the_journal_have_a_priority", lines_in_the_journal_have_a_priority),
        ("root_writes_into_the_mount_or_nowhere", root_writes_into_the_mount_or_nowhere),
    ];
    for (name, check) in all {
        checks.run(name, || check(&mut world));
    }
    checks.finish();
}

#[test]
fn in_a_shared_directory_a_second_user_can_use_what_the_first_one_has_downloaded() {
    require!(Namespaces);
    let lab = Lab::new("setup-shared");
    let mut network = Network::new("m");
    let [one, two] = ["node1", "node2"].map(|name| Machine::new(&lab, &mut network, name));
    let places = "--data /var/lib/hfcache --mount /hf --no-run";
    one.ok(&format!("hfcache node init --unmanaged {places}; systemctl start hfcache"));
    let token = one.ok("hfcache token create");
    two.ok(&format!("hfcache node join {token} {places}; systemctl start hfcache"));
    assert!(one.ok("hfcache trash ls").contains("is off"), "a new shared directory keeps nothing");
    for cache in ["hub", "datasets", "assets"] {
        one.ok(&format!(
            "{ALICE} sh -euc 'umask 077; mkdir -p /hf/{cache}/repo/blobs; echo bytes >/hf/{cache}/repo/blobs/b'"
        ));
        let bob =
            format!("{BOB} sh -euc 'cat /hf/{cache}/repo/blobs/b; echo more >/hf/{cache}/repo/blobs/c'");
        assert_eq!(two.ok(&bob), "bytes");
        assert!(one.ok("hfcache share ls").contains(&format!("all users    /hf/{cache}")));
    }
}

/// The root of a machine without a disk is often an overlay, on which the kernel refuses passthrough.
#[test]
fn doctor_knows_when_passthrough_is_off() {
    require!(Namespaces);
    let lab = Lab::new("overlay");
    let mut network = Network::new("o");
    let one = Machine::new(&lab, &mut network, "node1");
    one.ok("cd /var; mkdir -p lower upper work lib; \
            mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work lib");
    one.ok("hfcache node init --data /var/lib/hfcache --mount /hf --no-run; systemctl start hfcache");
    one.ok("head -c 9M /dev/urandom >/hf/weights; chmod 444 /hf/weights; hfcache warm /hf/weights");
    wait::until("doctor warns, and only that", || {
        let report = one.ok("cat /hf/weights >/dev/null; hfcache doctor --json || true");
        let report: Value = serde_json::from_str(&report).expect("JSON");
        let checks = report["checks"].as_array().expect("a list").iter();
        let found: Vec<_> = checks.filter(|check| check["check"] == "passthrough").collect();
        if matches!(found[..], [only] if only["level"] == "warn") {
            Ok(())
        } else {
            Err(format!("{found:?}"))
        }
    });
}
