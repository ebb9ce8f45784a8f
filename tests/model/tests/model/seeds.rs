//! Random histories show no violation, unless a bug is planted.

use crate::PROGRAM;
use std::process::Command;

/// What the program has printed, and whether it has succeeded.
fn search(arguments: &[&str]) -> (String, bool) {
    let output = Command::new(PROGRAM).args(arguments).args(["--jobs", "1"]).output().expect("run the model");
    (String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(), output.status.success())
}

/// The daily run tries new ones.
#[test]
fn fixed_seeds_show_no_violation() {
    let (text, is_good) = search(&["--from", "1", "--count", "10", "--at-least", "200"]);
    assert!(is_good, "{text}");
    println!("{text}");
}

#[test]
fn trees_in_place_change_vanish_and_hang() {
    for seed in ["1", "2", "3"] {
        let (text, is_good) = search(&["--trees", "--seed", seed]);
        assert!(is_good, "seed {seed}: {text}");
    }
}

#[test]
fn a_search_that_checks_too_little_fails() {
    let (text, is_good) = search(&["--seed", "1", "--length", "2", "--at-least", "1000"]);
    assert!(!is_good && text.contains("fewer than 1000 steps"), "{text}");
}

#[test]
fn each_promise_has_a_planted_bug_that_is_found() {
    for (bug, promise, operations) in [
        ("kept-readers", "Privacy", "Private,Move"),
        ("skipped-trash", "Durability", "Commit,Remove,Restore"),
        ("wrong-start", "Integrity", "Commit,Branch,Tag"),
        ("ignored-job", "Use", "Commit,Open,Remove"),
        ("free-upload", "Fairness", "Commit"),
        ("open-weights", "Ban", "Publish,Load,Import,Withdraw"),
    ] {
        let (text, is_good) = search(&[
            "--plant",
            bug,
            "--only",
            operations,
            "--from",
            "1",
            "--length",
            "8",
            "--seconds",
            "600",
        ]);
        assert!(!is_good && text.contains(&format!("\n{promise}, after ")), "{bug}: {text}");
    }
}
