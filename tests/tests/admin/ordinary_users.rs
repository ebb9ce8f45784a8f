//! What users without administrator rights can ask the node on their machine.

use hfcache_tests::netns::Network;
use hfcache_tests::{Checks, Lab, Machine, eventually, require};

const ALICE: &str = "setpriv --reuid=1001 --regid=1001 --clear-groups";
const BOB: &str = "setpriv --reuid=1002 --regid=1002 --groups=1002,3000";

type Check = (&'static str, fn(&Machine));

/// The command must be refused with these words.
#[track_caller]
fn refused(machine: &Machine, user: &str, command: &str, words: &str) {
    let output = machine.fails(&format!("{user} {command}"));
    assert!(output.contains(words), "{command}: no {words:?} in: {output}");
}

fn everybody_sees_the_status(one: &Machine) {
    assert!(one.ok(&format!("{ALICE} hfcache status")).starts_with("HEALTHY"));
    assert!(one.ok(&format!("{ALICE} hfcache status --json")).contains("\"healthy\": true"));
}

fn doctor_does_not_blame_the_node_for_the_limits_of_a_user(one: &Machine) {
    let found = one.ok(&format!("{ALICE} prlimit --nofile=100 hfcache doctor"));
    assert!(found.contains("warn  open files") && found.contains("run a node yourself"), "{found}");
}

fn shared_directories_are_listed_where_users_can_find_them(one: &Machine) {
    one.ok("mkdir /hf/team; hfcache share set /hf/team");
    one.ok("mkdir -m 700 /hf/private; mkdir /hf/private/shared; hfcache share set /hf/private/shared");
    assert!(one.ok("hfcache share ls").contains("/hf/private/shared"));
    let seen = one.ok(&format!("{ALICE} hfcache share ls"));
    assert!(seen.contains("/hf/team") && !seen.contains("private"), "{seen}");
}

fn usage_is_shown_of_what_users_can_read(one: &Machine) {
    one.ok(&format!("{ALICE} dd if=/dev/zero of=/hf/team/zeros bs=1M count=3 status=none"));
    one.ok("mkdir /var/model; head -c 3M /dev/urandom >/var/model/weights; hfcache import /var/model --as org/model");
    for command in ["quota get", "quota get --uid 1001", "quota get /hf/team", "du", "du /hf/team/zeros"] {
        let output = one.ok(&format!("{ALICE} hfcache {command}"));
        assert!(output.contains("3.0 MiB"), "{command}: {output}");
    }
    one.ok(&format!("{BOB} hfcache quota get --gid 3000"));
    assert!(one.ok("hfcache quota get").contains("/hf/hub"));
    refused(one, ALICE, "hfcache config show", "Use sudo");
    assert!(one.ok(&format!("{ALICE} hfcache env --data /var/lib/hfcache")).contains("/hf/hub"));
    refused(one, ALICE, "hfcache quota get --uid 1002", "other users");
    refused(one, ALICE, "hfcache quota get --gid 3000", "other users");
    assert!(one.ok(&format!("{ALICE} hfcache why /hf/team/zeros")).starts_with("Nothing is wrong"));
    refused(one, ALICE, "hfcache why /hf/private/missing", "do not have permission to read /hf/private");
    for command in ["quota get /hf/private", "du /hf/private", "du /hf/private/shared", "why /hf/private"] {
        refused(one, ALICE, &format!("hfcache {command}"), "do not have permission to read /hf/private");
    }
}

fn users_restore_their_own_files(one: &Machine) {
    one.ok("hfcache trash retention 1d");
    one.ok(&format!("{ALICE} sh -euc 'mkdir /hf/team/repo; echo a >/hf/team/repo/alice'"));
    one.ok(&format!("{BOB} sh -euc 'echo b >/hf/team/repo/bob; rm -r /hf/team/repo'"));
    let seen = one.ok(&format!("{ALICE} hfcache trash ls /hf/team/repo"));
    assert!(seen.contains("repo/alice") && !seen.contains("repo/bob"), "{seen}");
    refused(one, BOB, "hfcache trash restore /hf/team/repo/alice", "not in the trash");
    one.ok("mkdir -m 755 /hf/others");
    refused(one, ALICE, "hfcache trash restore /hf/team/repo --to /hf/others/repo", "may not create files");
    refused(
        one,
        ALICE,
        "hfcache trash restore /hf/team/repo/alice --to /hf/private/a",
        "may not create files",
    );
    one.ok("test ! -e /hf/others/repo; test ! -e /hf/private/a");
    one.ok(&format!("{ALICE} hfcache trash restore /hf/team/repo"));
    assert_eq!(one.ok("ls /hf/team/repo; cat /hf/team/repo/alice"), "alice\na");
    one.ok(&format!("{BOB} hfcache trash restore /hf/team/repo/bob"));
    assert_eq!(one.ok("cat /hf/team/repo/bob"), "b");
}

fn only_root_administers(one: &Machine) {
    for command in [
        "token create",
        "token list",
        "quota set /hf/team --bytes 1",
        "quota ls",
        "rate ls",
        "share set /hf/team",
        "share clear /hf/team",
        "trash retention off",
        "config log-level debug",
        "status --metrics",
        "node leave --force",
        "node drain node1",
        "node maintenance node1 --for 1h",
        "node allow node1 store",
        "node rotate-key",
        "meta list",
        "meta restore /hf/team --at 1s",
        "fsck",
    ] {
        refused(one, ALICE, &format!("hfcache {command}"), "only root may");
    }
    // Root in a container might see only this socket, and gets no more rights through it.
    let ask = "import glob,socket; s=socket.socket(socket.AF_UNIX); s.connect(glob.glob(\"/run/hfcache/*.sock\")[0]); \
               s.sendall(b\"{\\\"v\\\":2,\\\"op\\\":\\\"token-list\\\"}\\n\"); print(s.recv(4096))";
    let output = one.ok(&format!("python3 -c '{ask}'"));
    assert!(output.contains("only root may"), "{output}");
}

fn a_user_leaves_room_for_others(one: &Machine) {
    let hold = "import glob,socket,subprocess,sys; path=glob.glob(\"/run/hfcache/*.sock\")[0]\n\
                held=[socket.socket(socket.AF_UNIX) for _ in range(4)]\n\
                for s in held: s.connect(path)\n\
                sys.exit(subprocess.call([\"hfcache\", \"share\", \"ls\"]))";
    refused(one, ALICE, &format!("python3 -c '{hold}'"), "try again later");
    one.ok(&format!("{BOB} hfcache share ls"));
}

#[test]
fn ordinary_users_get_answers_about_what_is_theirs() {
    require!(Namespaces);
    let lab = Lab::new("ordinary-users");
    let mut network = Network::new("u");
    let one = Machine::new(&lab, &mut network, "node1");
    one.ok("hfcache node init --data /var/lib/hfcache --mount /hf --no-run; systemctl start hfcache");
    eventually("the new node has checked its disk", || one.sh("hfcache status").status.success());
    let mut checks = Checks::default();
    // Each check continues where the last one ended.
    let all: [Check; 7] = [
        ("everybody_sees_the_status", everybody_sees_the_status),
        (
            "doctor_does_not_blame_the_node_for_the_limits_of_a_user",
            doctor_does_not_blame_the_node_for_the_limits_of_a_user,
        ),
        (
            "shared_directories_are_listed_where_users_can_find_them",
            shared_directories_are_listed_where_users_can_find_them,
        ),
        ("usage_is_shown_of_what_users_can_read", usage_is_shown_of_what_users_can_read),
        ("users_restore_their_own_files", users_restore_their_own_files),
        ("only_root_administers", only_root_administers),
        ("a_user_leaves_room_for_others", a_user_leaves_room_for_others),
    ];
    for (name, check) in all {
        checks.run(name, || check(&one));
    }
    checks.finish();
}
