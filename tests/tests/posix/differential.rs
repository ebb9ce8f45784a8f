//! Random operations of several users on two nodes, compared with ext4: results and trees must be the same.
//!
//! `HFCACHE_SEED` and `HFCACHE_DIFFERENTIAL_RUNS` select other operations. A failing sequence is reported in
//! its shortest form. Once fixed, it belongs in [`kept`].

use hfcache_tests::conformance::place::Places;
use hfcache_tests::conformance::setting;
use hfcache_tests::differential::{Op, Step, World, draw, told};
use hfcache_tests::require;

/// Default seed of the first run. It is fixed, so that every change is tested with the same operations.
const FIRST: u64 = 1;
/// Operations per run: enough for files to interact, and few enough to understand.
const STEPS: usize = 80;

/// Sequences that once found a bug, in their shortest form.
fn kept() -> Vec<Vec<Step>> {
    let step = |role, op| Step { role, op };
    let path = || "a".to_owned();
    // Appending clears set-id bits, like any other write.
    let appended = vec![
        step(1, Op::Create { path: path(), mode: 0o600, exclusive: false }),
        step(0, Op::Chmod { path: path(), mode: 0o4755 }),
        step(1, Op::Append { path: path(), len: 4_096, fill: b'g' }),
    ];
    vec![appended]
}

fn evaluate(world: &World, seed: u64) {
    let steps = draw(seed, STEPS);
    if let Err(difference) = world.run(&format!("run{seed}"), &steps) {
        let first = difference.why.clone();
        let (steps, difference) = world.shrink(steps, difference);
        panic!(
            "HFCACHE_SEED={seed} HFCACHE_DIFFERENTIAL_RUNS=1: {first}\nshortest sequence:\n{}{}",
            told(&steps),
            difference.why
        );
    }
}

#[test]
fn nodes_and_ext4_answer_the_same() {
    compare(12);
}

#[test]
#[ignore = "daily cluster: tries more seeds"]
fn nodes_and_ext4_answer_the_same_in_a_hundred_runs() {
    compare(100);
}

/// Each run has its own seed.
fn compare(runs: u64) {
    require!(Root);
    let places = Places::new("differential", None);
    let mount = places.mount("d");
    let second = places.cluster().path(1, "d");
    let world = World { views: [mount.clone(), second], ext4: places.ext4("d") };
    // Prove that differences are found and reduced: one side has an extra file.
    std::fs::create_dir(mount.join("elsewhere")).expect("mkdir");
    let apart = World { views: [mount.join("elsewhere"), mount.join("elsewhere")], ext4: world.ext4.clone() };
    std::fs::create_dir(world.ext4.join("there")).expect("mkdir");
    let mut steps = draw(1, 30);
    steps.push(Step { role: 0, op: Op::Stat { path: "../there".into() } });
    let found = apart.run("self", &steps).expect_err("a difference is found");
    let (short, _) = apart.shrink(steps, found);
    assert_eq!(short.len(), 1, "{}", told(&short));

    for (number, steps) in kept().iter().enumerate() {
        if let Err(difference) = world.run(&format!("kept{number}"), steps) {
            panic!("an old bug is back:\n{}{}", told(steps), difference.why);
        }
    }
    let first = setting("HFCACHE_SEED", FIRST);
    let runs = setting("HFCACHE_DIFFERENTIAL_RUNS", runs);
    println!("{runs} runs of {STEPS} operations from HFCACHE_SEED={first}");
    for seed in first..first + runs {
        evaluate(&world, seed);
    }
    places.finish();
}
