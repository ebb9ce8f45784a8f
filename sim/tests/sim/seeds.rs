//! A few simulations: the same seed takes the same course, and known bugs are found.

use hfcache_sim::run::Workload;
use std::process::Command;

/// Runs a simulation and returns what it prints, and whether nothing went wrong.
fn simulate(trouble: &str, arguments: &[&str]) -> (String, bool) {
    let run = Command::new(env!("CARGO_BIN_EXE_sim")).args(["--trouble", trouble]).args(arguments).output();
    let run = run.unwrap_or_else(|error| panic!("run the simulator: {error}"));
    let text = String::from_utf8_lossy(&run.stdout).into_owned() + &String::from_utf8_lossy(&run.stderr);
    (text, run.status.success())
}

#[test]
fn a_seed_always_takes_the_same_course() {
    let (text, good) = simulate("10", &["--seed", "4"]);
    assert!(good, "{text}");
    assert_eq!(simulate("10", &["--seed", "4"]), (text, good));
}

/// `sim --planted` tries all of them.
#[test]
fn a_known_bug_is_found() {
    let (text, good) = simulate("10", &["--seed", "4", "--plant", "unfair-leader"]);
    assert!(!good && text.contains("VIOLATION"), "{text}");
}

/// Any change of the program changes the course of a seed, so this does not rely on a single one. About one
/// in ten finds it.
#[test]
fn a_loss_that_fsync_does_not_report_is_found() {
    let run = |seed: u64| {
        simulate("15", &["--workload", "trees", "--plant", "silent-loss", "--seed", &seed.to_string()])
    };
    let (text, _) = (1..200).map(run).find(|(_, good)| !good).expect("a seed that finds it");
    assert!(text.contains("VIOLATION") && text.contains("fsync of"), "{text}");
}

#[test]
fn a_series_that_checks_too_little_fails() {
    for (arguments, error) in [
        (["--count", "3", "--seconds", "0"], "only 0 of 3 seeds"),
        (["--count", "1", "--workload", "trees"], "too few operations"),
    ] {
        let (text, good) = simulate("0", &[&arguments[..], &["--from", "1"]].concat());
        assert!(!good && text.contains(error), "{text}");
    }
}

/// Seeds that nobody has tried before. They depend on the commit, so that a failure can be repeated.
fn new_seeds(workload: Workload, count: &str, options: &[&str]) {
    let commit = Command::new("git").args(["rev-parse", "HEAD"]).output().map(|git| git.stdout);
    let commit = String::from_utf8_lossy(&commit.unwrap_or_default()).into_owned();
    // Without a repository, any seeds will do.
    let first = commit.get(..8).and_then(|start| u32::from_str_radix(start, 16).ok());
    let first = first.unwrap_or_else(std::process::id).to_string();
    let series = ["--workload", &workload.to_string(), "--from", &first, "--count", count, "--jobs", "1"];
    let (text, good) = simulate(&workload.trouble().as_secs().to_string(), &[&series[..], options].concat());
    assert!(good, "{text}");
}

#[test]
fn new_seeds_show_no_violation() {
    for options in [&[][..], &["--light"]] {
        new_seeds(Workload::Shared, "1", options);
        new_seeds(Workload::Trees, "3", options);
    }
}

#[test]
fn work_in_delegated_directories_survives_faults() {
    let (text, good) =
        simulate("15", &["--workload", "trees", "--from", "1", "--count", "10", "--jobs", "1"]);
    assert!(good, "{text}");
}

#[test]
fn light_members_survive_faults() {
    for workload in ["shared", "trees"] {
        let (text, good) = simulate(
            "15",
            &["--light", "--workload", workload, "--from", "1", "--count", "4", "--jobs", "1"],
        );
        assert!(good, "{text}");
    }
}

#[test]
fn unequal_disks_fill_up_while_nodes_join_and_leave() {
    let (text, good) =
        simulate("30", &["--workload", "growth", "--from", "1", "--count", "1", "--jobs", "1"]);
    assert!(good, "{text}");
}
