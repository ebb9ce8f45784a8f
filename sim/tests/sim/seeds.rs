//! A few simulations: the same seed takes the same course, and known bugs are found.

use std::process::Command;

/// Runs a simulation and returns what it prints, and whether nothing went wrong.
fn simulate(trouble: &str, arguments: &[&str]) -> (String, bool) {
    let run = Command::new(env!("CARGO_BIN_EXE_sim")).args(["--trouble", trouble]).args(arguments).output();
    let run = run.unwrap_or_else(|why| panic!("run the simulator: {why}"));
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

/// Any change of the program changes the course of a seed, so this does not rely on a single one. About one in ten finds it.
#[test]
fn a_loss_that_fsync_does_not_report_is_found() {
    let run = |seed: u64| {
        simulate("15", &["--workload", "trees", "--plant", "silent-loss", "--seed", &seed.to_string()])
    };
    let (text, _) = (1..200).map(run).find(|(_, good)| !good).expect("a seed that finds it");
    assert!(text.contains("VIOLATION") && text.contains("fsync of"), "{text}");
}

#[test]
fn earlier_violations_are_gone() {
    for (workload, trouble, seed, violation) in [
        ("shared", "40", "7000006", "programs saw changes that the database gave up when its disk failed"),
        ("shared", "40", "104", "an open file was deleted while its node was cut off"),
        ("trees", "15", "1364", "the cluster time stood still after a power cut"),
        ("trees", "15", "2559", "the last intact copy was deleted as surplus"),
        ("trees", "20", "2386451981", "a false alarm: a node learned late that its session had ended"),
    ] {
        let (text, good) = simulate(trouble, &["--workload", workload, "--seed", seed]);
        assert!(good, "{violation}: {text}");
    }
}

#[test]
fn a_read_that_outlasts_its_session_does_not_report_a_missing_file() {
    let (text, good) = simulate("40", &["--light", "--seed", "30011"]);
    assert!(good, "{text}");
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
