//! The test runner cannot hide a failure. It gets a stand-in for cargo, which has built one test program.

use hfcache_tests::Lab;
use hfcache_tests::binary::workspace;
use hfcache_tests::hf::system_python;
use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

const LIST: &str = "if [ \"$1\" = --list ]; then printf 'topic::a: test\\ntopic::b: test\\n'; exit; fi";

/// Runs a test program with this body. Returns whether the runner succeeded, its output, and how often the program ran.
fn run(body: &str, in_ci: bool) -> (bool, String, usize) {
    let lab = Lab::new("ci");
    let dir = lab.dir("bin");
    let built = |name: &str, executable: &str, test: bool| {
        json!({
            "executable": dir.join(executable), "manifest_path": dir.join("Cargo.toml"),
            "profile": {"test": test}, "target": {"name": name, "kind": ["test"]},
        })
    };
    let all = [built("flaky", "flaky", true), built("hfcache", "other", false), built("sim", "other", false)];
    let cargo: String = all.iter().map(|message| format!("echo '{message}'\n")).collect();
    for (name, script) in
        [("cargo", cargo), ("flaky", format!("{LIST}\necho >>runs\n{body}")), ("other", String::new())]
    {
        fs::write(dir.join(name), format!("#!/bin/sh\n{script}\n")).expect("write a program");
        fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o755)).expect("chmod");
    }
    let mut runner = Command::new(system_python());
    runner.arg(workspace().join(".ci/tests.py")).env("PATH", format!("{}:/usr/bin:/bin", dir.display()));
    let output = runner.env("CI", if in_ci { "true" } else { "" }).output().expect("run the runner");
    let runs = fs::read_to_string(dir.join("runs")).expect("the program ran").lines().count();
    (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned(), runs)
}

#[test]
fn a_test_that_would_pass_the_second_time_fails() {
    let (passed, said, runs) = run("[ $(wc -l <runs) -gt 1 ]", false);
    assert!(!passed && runs == 1, "{runs} runs: {said}");
    assert!(said.contains("FAILED: bin/flaky::topic") && said.contains("2 passed, 1 failed"), "{said}");
}

#[test]
fn a_skipped_test_is_named_and_fails_in_ci() {
    // Like Rust's tests, which hide their output by default.
    let body = "if [ \"$1\" = --show-output ]; then echo 'SKIPPED: no tool'; fi";
    let (passed, said, _) = run(body, false);
    assert!(passed && said.contains("incomplete: bin/flaky::topic\nSKIPPED: no tool"), "{said}");
    let (passed, said, _) = run(body, true);
    assert!(!passed && said.contains("FAILED: bin/flaky::topic\nSKIPPED: no tool"), "{said}");
}
