//! The test runner cannot hide a failure. It gets a stand-in for cargo, which has built one test program.

use hfcache_tests::binary::workspace;
use hfcache_tests::hf::system_python;
use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Mutex;

/// Lists its tests like a Rust test program, or else records which it was asked to run.
const START: &str = r#"
[ "$*" != "--list --ignored" ] || exit 0
[ "$1" != --list ] || exec printf '%s: test\n' topic::a topic::b other::c
shift 2
echo "$*" >>runs"#;
const PASS: &str = r#"echo "test result: ok. $# passed;""#;

#[derive(Debug)]
struct Run {
    passed: bool,
    said: String,
    /// The tests of each process, sorted.
    processes: Vec<String>,
    levels: String,
}

/// Gives the runner a test program with this body, and this `levels.txt`.
fn run(body: &str, levels: &str, arguments: &str, in_ci: bool) -> Run {
    run_after_build("", body, levels, arguments, in_ci)
}

/// Like [`run`]. The stand-in for cargo ends with the script `last`.
fn run_after_build(last: &str, body: &str, levels: &str, arguments: &str, in_ci: bool) -> Run {
    // A program cannot start while the fork of another thread still has it open for writing.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();
    let temporary = tempfile::tempdir().expect("create a directory");
    let dir = temporary.path().join("bin");
    fs::create_dir(&dir).expect("create a directory");
    let built = |name: &str, test: bool| {
        json!({
            "executable": dir.join(name), "manifest_path": dir.join("Cargo.toml"),
            "profile": {"test": test}, "target": {"name": name, "kind": ["test"]},
        })
    };
    let cargo = format!("echo '{}'\necho '{}'\n{last}", built("flaky", true), built("hfcache", false));
    for (name, script) in [("cargo", cargo), ("flaky", format!("{START}\n{body}"))] {
        fs::write(dir.join(name), format!("#!/bin/sh\n{script}\n")).expect("write a program");
        fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o755)).expect("chmod");
    }
    fs::copy(workspace().join(".ci/tests.py"), dir.join("tests.py")).expect("copy the runner");
    fs::write(dir.join("levels.txt"), levels).expect("write the levels");
    let mut runner = Command::new(system_python());
    runner.arg(dir.join("tests.py")).args(arguments.split_whitespace());
    runner.env("PATH", format!("{}:/usr/bin:/bin", dir.display()));
    let output = runner.env("CI", if in_ci { "true" } else { "" }).output().expect("run the runner");
    let text = |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();
    let mut processes: Vec<String> = text("runs").lines().map(String::from).collect();
    processes.sort();
    Run {
        passed: output.status.success(),
        said: String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        processes,
        levels: text("levels.txt"),
    }
}

#[test]
fn a_test_that_would_pass_the_second_time_fails() {
    let run = run(&format!("{PASS}; [ $(wc -l <runs) -gt 1 ]"), "", "topic", false);
    assert!(!run.passed && run.processes.len() == 1, "{run:?}");
    assert!(
        run.said.contains("FAILED: bin/flaky::topic") && run.said.contains("0 passed, 1 failed"),
        "{run:?}"
    );
}

#[test]
fn a_skipped_test_is_counted_and_fails_in_ci() {
    let body = format!("{PASS}; echo 'SKIPPED: no tool' >&2");
    let Run { passed, said: output, .. } = run(&body, "", "topic", false);
    assert!(passed && output.contains("incomplete: bin/flaky::topic\nSKIPPED: no tool"), "{output}");
    assert!(output.contains("1 passed, 0 failed, 1 skipped"), "{output}");
    let Run { passed, said: output, .. } = run(&body, "", "topic", true);
    assert!(!passed && output.contains("FAILED: bin/flaky::topic\nSKIPPED: no tool"), "{output}");
}

#[test]
fn nothing_to_test_is_a_failure() {
    for (body, levels, arguments, error) in [
        (PASS, "", "topic renamed", "no test matches renamed"),
        (PASS, "", "--level long", "no test has the level long"),
        (PASS, "long - - bin/flaky::gone", "topic", "do not exist: bin/flaky::gone"),
        ("echo 'test result: ok. 0 passed;'", "", "topic", "FAILED: bin/flaky::topic"),
    ] {
        let run = run(body, levels, arguments, false);
        assert!(!run.passed && run.said.contains(error), "{run:?}");
    }
}

#[test]
fn one_line_moves_a_module_or_a_test_to_another_level() {
    let levels = "full - - bin/flaky::topic\nlong - - bin/flaky::topic::b\n";
    for (level, tests) in [("quick", "other::c"), ("full", "other::c topic::a"), ("long", "topic::b")] {
        let run = run(PASS, levels, &format!("--level {level} --record"), false);
        assert!(run.passed && run.processes.join(" ") == tests, "{run:?}");
        assert_eq!(run.levels.lines().filter(|line| !line.contains('-')).count(), run.processes.len());
    }
}

#[test]
fn the_parts_have_each_test_once() {
    let levels = "full 9 9 bin/flaky::topic\nfull 1 1 bin/flaky::topic::b\n";
    let parts = [1, 2].map(|part| run(PASS, levels, &format!("--level full --part {part}/2"), false));
    assert!(parts.iter().all(|part| part.passed && !part.processes.is_empty()), "{parts:?}");
    let mut all: Vec<String> = parts.into_iter().flat_map(|part| part.processes).collect();
    all.sort();
    assert_eq!(all, ["other::c", "topic::a", "topic::b"]);
}

#[test]
fn a_failed_build_is_a_failure() {
    let run = run_after_build("exit 1", PASS, "", "topic", false);
    assert!(!run.passed && run.said.contains("the build has failed"), "{run:?}");
}

/// Cargo may report a test before it has linked the program which that test starts.
#[test]
fn no_test_runs_before_the_build_has_ended() {
    let link = "sleep 1; touch \"${0%/*}/linked\"";
    let run = run_after_build(link, &format!("{PASS}; [ -e linked ]"), "", "topic", false);
    assert!(run.passed && run.processes.len() == 1, "{run:?}");
}
