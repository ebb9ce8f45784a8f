//! Tests the command line of the real binary: exit status and output.

#![expect(clippy::unwrap_used, reason = "tests may panic")]

use std::process::{Command, Output};
use std::sync::atomic::{AtomicU16, Ordering};

fn hfcache(args: &[&str]) -> Output {
    // Hides the running nodes of this machine.
    Command::new(env!("CARGO_BIN_EXE_hfcache")).args(args).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A directory for one node, and two ports that no other test uses, because `node init` rejects ports in use.
struct Dir(tempfile::TempDir, u16);

impl Dir {
    fn new() -> Self {
        static PORT: AtomicU16 = AtomicU16::new(17946);
        Self(tempfile::tempdir().unwrap(), PORT.fetch_add(2, Ordering::Relaxed))
    }

    fn at(&self, name: &str) -> String {
        self.0.path().join(name).to_string_lossy().into_owned()
    }

    fn listen(&self) -> String {
        format!("127.0.0.1:{}", self.1)
    }

    /// Creates a node without starting it.
    fn init(&self) -> Output {
        hfcache(&[
            "node",
            "init",
            "--data",
            &self.at("data"),
            "--mount",
            &self.at("mnt"),
            "--listen",
            &self.listen(),
            "--name",
            "one",
            "--no-run",
        ])
    }
}

#[test]
fn wrong_use_exits_with_2() {
    let wrong: [&[&str]; 12] = [
        &[],
        &["dance"],
        &["node"],
        &["node", "run"],
        &["node", "init", "--data", "/x"],
        &["node", "join", "--data", "/x", "--mount", "/y"],
        &["node", "init", "--data", "/x", "--mount", "/y", "--listen", "nowhere"],
        &["token", "create", "--ttl", "soon"],
        &["status", "--colour"],
        &["node", "init", "--data", "/x", "--mount", "/y", "--trash", "soon"],
        &["trash", "empty"],
        &["env", "--shell", "cmd"],
    ];
    for args in wrong {
        let out = hfcache(args);
        assert_eq!(out.status.code(), Some(2), "{args:?}: {}", text(&out.stderr));
        assert!(!out.stderr.is_empty(), "{args:?}");
    }
}

#[test]
fn slips_get_an_answer_in_the_words_of_the_user() {
    let dir = tempfile::tempdir().expect("create a directory");
    let at = |name: &str| dir.path().join(name).display().to_string();
    let [cache, bundle, public] = ["cache", "bundle", "k.pub"].map(at);
    std::fs::create_dir_all(at("model"))
        .and_then(|()| std::fs::create_dir(&cache))
        .expect("create directories");
    std::fs::write(at("model/config.json"), "12345").expect("write");
    let create = ["bundle", "create", "acme/Small-135M", "--cache", &cache];
    let signed = |key| [&create[..], &["-o", &bundle, "--sign", key]].concat();
    let secret = at("k.key");
    for args in [
        &["import", &at("model"), "--as", "acme/Small-135M", "--cache", &cache][..],
        &["bundle", "keygen", "-o", &secret],
        &signed(&secret),
    ] {
        assert!(hfcache(args).status.success(), "{args:?}");
    }
    let size = hfcache(&[&create[..], &["--dry-run"]].concat());
    assert!(text(&size.stdout).contains("would have 5 B"), "{size:?}");
    for (args, answer) in [
        (&["download", "gpt2"][..], "`hfcache pull`"),
        (&["join", "token"], "`hfcache node join`"),
        (&["version"], "`hfcache --version`"),
        (&["doctor", "--data", "/x", "--mount", "/y"], "give only one of them"),
        (&["evict", "--free", "1GiB", "--dry-run", "--cache", &cache], "can be freed\n"),
        (&["node", "stop"], "`systemctl stop hfcache`"),
        (&["managed", "set"], "Usage: hfcache managed set [OPTIONS]\n"),
        (&["unpin", "acme/Small-135M", "--cache", &cache], "hfcache: acme/Small-135M is not pinned"),
        (&["pull", "a/b", "--revision", "v1"], "ORG/NAME@REVISION"),
        (&["pull", "a/b", "--repo-type=dataset"], "datasets/ORG/NAME"),
        (&["ls", "small", "--cache", &cache], "it has acme/Small-135M"),
        (&["ls", "acme/Smal-135M", "--cache", &cache], "it has acme/Small-135M"),
        (&["bundle", "verify", &bundle, "--key", &at("other.pub")], "other.pub does not exist"),
        (&["bundle", "verify", &at("bundle/part-0001.tar")], "name the directory"),
        (&signed(&public), "this is the public key"),
        (&signed(&secret), "With --since"),
        (&["bundle", "keygen", "-o", &at("k.other")], "k.pub already exists"),
        (&["bundle", "keygen", "-o", &at("new.pub")], "is for the public key"),
        (&["bundle", "create", "a/b", "--cache", &cache, "--dry-run"], "--download"),
        (&["bundle", "create", "a/b", "--cache", &at("none"), "--dry-run"], "--download"),
    ] {
        let output = hfcache(args);
        assert!(!output.status.success() && text(&output.stderr).contains(answer), "{args:?}: {output:?}");
        assert!(text(&output.stderr).lines().all(|line| line.trim() != "tip:"), "{args:?}: {output:?}");
    }
    assert!(!text(&hfcache(&["scrub", "stop"]).stderr).contains("systemctl"));
    assert!(
        ["k.other", "new.pub"].iter().all(|key| !dir.path().join(key).exists()),
        "a refusal has left a key"
    );
}

#[test]
fn every_help_has_an_example() {
    let commands: [&[&str]; 21] = [
        &[],
        &["node", "init"],
        &["node", "join"],
        &["node", "run"],
        &["node", "status"],
        &["node", "leave"],
        &["node", "remove"],
        &["node", "rejoin"],
        &["recover"],
        &["token", "create"],
        &["token", "list"],
        &["token", "revoke"],
        &["trash", "ls"],
        &["trash", "restore"],
        &["trash", "empty"],
        &["trash", "retention"],
        &["status"],
        &["demo"],
        &["env"],
        &["doctor"],
        &["config", "show"],
    ];
    for command in commands {
        let out = hfcache(&[command, &["--help"]].concat());
        assert_eq!(out.status.code(), Some(0), "{command:?}");
        assert!(text(&out.stdout).contains("EXAMPLE"), "{command:?}");
    }
}

#[test]
fn a_node_is_made_once_and_knows_itself() {
    let dir = Dir::new();
    let out = dir.init();
    assert_eq!(out.status.code(), Some(0), "{}", text(&out.stderr));
    let output = text(&out.stdout);
    assert!(output.contains("echo hfc2.") && output.contains("| hfcache node join - --data"), "{output}");
    assert!(dir.0.path().join("mnt").is_dir());
    assert!(output.contains("To let systemd run it"), "{output}");
    assert!(!text(&out.stderr).contains("every user can change"), "{}", text(&out.stderr));

    let again = dir.init();
    assert_eq!(again.status.code(), Some(1));
    assert!(text(&again.stderr).contains("already holds node \"one\""), "{}", text(&again.stderr));

    let show = hfcache(&["config", "show", "--data", &dir.at("data")]);
    assert!(text(&show.stdout).contains(&format!("listen = \"{}\"", dir.listen())), "{}", text(&show.stdout));
    let json = hfcache(&["config", "show", "--data", &dir.at("data"), "--json"]);
    assert!(text(&json.stdout).contains(&format!("\"listen\": \"{}\"", dir.listen())));

    let env = hfcache(&["env", "--data", &dir.at("data")]);
    assert!(text(&env.stderr).contains(&format!("nothing is mounted at {}", dir.at("mnt"))));
    let env = hfcache(&["env", "--data", &dir.at("data"), "--endpoint", "--json"]);
    assert!(text(&env.stdout).contains("\"HF_ENDPOINT\": \"hfcache-env-failed.no-running-node"));
}

#[test]
fn a_node_that_does_not_run_is_unreachable() {
    let dir = Dir::new();
    assert!(dir.init().status.success());
    let out = hfcache(&["status", "--data", &dir.at("data"), "--json"]);
    assert_eq!(out.status.code(), Some(3));
    assert!(text(&out.stdout).contains("\"healthy\": false"), "{}", text(&out.stdout));
    assert!(text(&out.stderr).contains("hfcache node run --data"), "{}", text(&out.stderr));
    let out = hfcache(&["token", "create", "--data", &dir.at("data")]);
    assert_eq!((out.status.code(), out.stdout.len()), (Some(3), 0));
    let out = hfcache(&["status", "--data", &dir.at("nowhere")]);
    assert_eq!(out.status.code(), Some(3));
}

#[test]
fn damage_is_named_with_the_way_back() {
    let dir = Dir::new();
    assert!(dir.init().status.success());
    let data = dir.at("data");
    let run = || hfcache(&["node", "run", "--data", &data]);

    let config = std::fs::read_to_string(dir.0.path().join("data/hfcache.toml")).unwrap();
    std::fs::write(dir.0.path().join("data/hfcache.toml"), format!("colour = \"red\"\n{config}")).unwrap();
    let out = run();
    assert_eq!(out.status.code(), Some(1));
    let output = text(&out.stderr);
    assert!(
        output.contains("colour") && output.contains("line 1") && output.contains("hfcache.toml"),
        "{output}"
    );
    // Cut inside a string: half a file can be a valid configuration, with which the node would run.
    let cut = config.find("listen = \"").unwrap() + "listen = \"".len();
    std::fs::write(dir.0.path().join("data/hfcache.toml"), &config[..cut]).unwrap();
    assert!(text(&run().stderr).contains("hfcache.toml"));
    std::fs::write(dir.0.path().join("data/hfcache.toml"), &config).unwrap();

    let format = std::fs::read_to_string(dir.0.path().join("data/format")).unwrap();
    for (number, age) in [("99", "newer"), ("1", "older")] {
        std::fs::write(dir.0.path().join("data/format"), format!("hfcache data {number}\n")).unwrap();
        let output = text(&run().stderr);
        assert!(output.contains(&format!("format {number}")) && output.contains(age), "{output}");
    }
    std::fs::write(dir.0.path().join("data/format"), format).unwrap();

    std::fs::write(dir.0.path().join("data/identity/cluster.toml"), "vers").unwrap();
    let out = run();
    assert_eq!(out.status.code(), Some(1));
    assert!(text(&out.stderr).contains("cluster.toml"), "{}", text(&out.stderr));
}

#[test]
fn a_second_process_on_a_data_directory_is_refused() {
    let dir = Dir::new();
    assert!(dir.init().status.success());
    let lock = std::fs::File::options().write(true).open(dir.0.path().join("data/lock")).unwrap();
    lock.lock().unwrap();
    let out = hfcache(&["node", "run", "--data", &dir.at("data")]);
    assert_eq!(out.status.code(), Some(1));
    assert!(text(&out.stderr).contains("in use by process"), "{}", text(&out.stderr));
}

#[test]
fn what_would_fail_at_the_start_is_said_before_it() {
    let dir = Dir::new();
    assert!(dir.init().status.success());
    let run = || {
        let out = hfcache(&["node", "run", "--data", &dir.at("data")]);
        assert_eq!(out.status.code(), Some(1));
        text(&out.stderr)
    };
    std::fs::write(dir.0.path().join("mnt/file"), "").unwrap();
    let output = run();
    assert!(output.contains("not empty") || output.contains("/dev/fuse"), "{output}");
    std::fs::remove_file(dir.0.path().join("mnt/file")).unwrap();
    let gossip = format!("127.0.0.1:{}", dir.1 + 1);
    let _taken = std::net::UdpSocket::bind(&gossip).unwrap();
    let output = run();
    assert!(output.contains(&gossip) || output.contains("/dev/fuse"), "{output}");
}

#[test]
fn a_bad_token_is_refused_with_words() {
    let dir = Dir::new();
    let join = |token: &str| {
        let data = dir.at("data");
        let mnt = dir.at("mnt");
        let out = hfcache(&[
            "node",
            "join",
            token,
            "--data",
            &data,
            "--mount",
            &mnt,
            "--listen",
            "127.0.0.1:17950",
            "--no-run",
        ]);
        assert_eq!(out.status.code(), Some(1));
        text(&out.stderr)
    };
    assert!(join("rubbish").contains("token"));
    assert!(join("hfc2.AAAA").contains("damaged"));
    assert!(!dir.0.path().join("data/format").exists());
}

#[test]
fn doctor_examines_this_machine() {
    let out = hfcache(&["doctor", "--json"]);
    assert!(matches!(out.status.code(), Some(0 | 1)), "{}", text(&out.stderr));
    assert!(text(&out.stdout).contains("\"check\": \"kernel\""));
}

/// All ways to give an argument. `--name=` takes a value, `--name=word` accepts this one, and `<1>` is the
/// first positional argument.
fn spellings(arg: &clap::Arg) -> Vec<String> {
    let longs = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
    let shorts = arg.get_short().into_iter().chain(arg.get_all_short_aliases().unwrap_or_default());
    let mut names: Vec<String> = longs.map(|long| format!("--{long}")).collect();
    names.extend(shorts.map(|short| format!("-{short}")));
    names.extend(arg.get_index().map(|index| format!("<{index}>")));
    let values = arg.get_num_args().expect("the command is built");
    let mut endings = Vec::new();
    if values.min_values() == 0 || arg.is_positional() {
        endings.push(String::new());
    }
    if values.takes_values() && !arg.is_positional() {
        endings.push("=".into());
    }
    for choice in arg.get_possible_values() {
        endings.extend(choice.get_name_and_aliases().map(|word| format!("={word}")));
    }
    names.iter().flat_map(|name| endings.iter().map(move |ending| format!("{name}{ending}"))).collect()
}

/// Walks the parser, because the help hides some commands, options and aliases.
#[test]
fn released_commands_and_options_are_kept() {
    let mut program = <hfcache_cli::Cli as clap::CommandFactory>::command();
    program.build();
    let mut present = std::collections::BTreeSet::new();
    let mut todo = vec![(String::new(), &program)];
    while let Some((path, command)) = todo.pop() {
        present.extend(command.get_arguments().flat_map(spellings).map(|arg| format!("{path}{arg}")));
        for inner in command.get_subcommands() {
            let names = inner.get_all_aliases().chain([inner.get_name()]);
            todo.extend(names.map(|name| (format!("{path}{name} "), inner)));
        }
    }
    hfcache_tests::released::check("commands", &present);
}
