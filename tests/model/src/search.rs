//! Plays many histories, each in a process of its own, and shrinks those that fail.

use crate::histories::histories;
use crate::play::{Failure, Played};
use crate::spec::{Promise, Violation};
use crate::steps::Step;
use anyhow::{Context, Result};
use parking_lot::Mutex;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngSeed, TestCaseError, TestRunner};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Plays a history somewhere.
pub type Stage<'a> = &'a (dyn Fn(&[Step]) -> Result<Played> + Sync);

pub struct Search {
    pub seeds: Range<u64>,
    /// No history begins after this time.
    pub time: Duration,
    /// How long a failing history may shrink.
    pub shrink_time: Duration,
    /// The average number of steps.
    pub length: usize,
    pub jobs: usize,
    /// The only kinds of operations to use, separated by commas.
    pub only: Option<String>,
    /// Kinds of operations to leave out.
    pub without: Vec<String>,
    /// Goes on after a failure, and reports each kind of failure once.
    pub keeps_going: bool,
}

#[derive(Default)]
pub struct Findings {
    pub histories: u64,
    pub counts: BTreeMap<String, (u64, u64)>,
    pub failures: Vec<Failure>,
    kinds: BTreeSet<(String, String)>,
}

impl Findings {
    /// The steps that were performed and checked.
    pub fn steps(&self) -> u64 {
        self.counts.values().map(|(done, refused)| done + refused).sum()
    }
}

/// Plays a history in a new process. The simulator needs one to take the same course each time, because hash maps
/// and `select!` take their random numbers from the process.
pub fn simulate(program: &Path, flags: &[String], history: &[Step]) -> Result<Played> {
    let mut command = Command::new(program);
    command.args(flags).arg("--play");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    child.stdin.take().context("open its input")?.write_all(&serde_json::to_vec(history)?)?;
    let output = child.wait_with_output()?;
    let mut played: Played = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let printed = String::from_utf8_lossy(&output.stderr);
    // A task that panics does not end the process.
    if !output.status.success() || printed.contains("panicked") {
        let violation =
            Violation { promise: Promise::Fairness, rule: "nothing panics".into(), details: printed.into() };
        played.failure = Some(Failure { steps: history.len(), during: String::new(), violation });
    } else {
        played.log.extend(printed.lines().map(str::to_owned));
    }
    Ok(played)
}

/// The steps as a scripted test has them, what has happened, and what was wrong.
pub fn describe(history: &[Step], played: &Played) -> String {
    let steps: String = history.iter().map(|step| format!("    {step:?},\n")).collect();
    let steps = steps.replace("([", "(vec![").replace(", [", ", vec![");
    let wrong = played.failure.as_ref().map_or_else(String::new, |Failure { during, violation, .. }| {
        format!(
            "{:?}, after {during}: not true that {}: {}\n",
            violation.promise, violation.rule, violation.details
        )
    });
    format!("{steps}{}\n{wrong}", played.log.join("\n"))
}

impl Search {
    /// Prints each failure when it has shrunk.
    pub fn run(&self, stage: Stage) -> Result<Findings> {
        let began = Instant::now();
        let seeds = Mutex::new(self.seeds.clone());
        let findings = Mutex::new(Findings::default());
        let work = || {
            while began.elapsed() < self.time && (self.keeps_going || findings.lock().kinds.is_empty()) {
                let Some(seed) = seeds.lock().next() else { break };
                self.try_seed(seed, stage, &findings)?;
            }
            anyhow::Ok(())
        };
        std::thread::scope(|scope| {
            let threads = Vec::from_iter((0..self.jobs).map(|_| scope.spawn(work)));
            threads.into_iter().try_for_each(|thread| thread.join().ok().context("a search has panicked")?)
        })?;
        Ok(findings.into_inner())
    }

    fn try_seed(&self, seed: u64, stage: Stage, findings: &Mutex<Findings>) -> Result<()> {
        let config = Config {
            rng_seed: RngSeed::Fixed(seed),
            failure_persistence: None,
            max_shrink_iters: 2_000,
            // Zero would mean no limit.
            max_shrink_time: (self.shrink_time.as_millis() as u32).max(1),
            ..Config::default()
        };
        let mut runner = TestRunner::new(config);
        let tree = histories(seed, self.length, self.only.as_deref(), &self.without).new_tree(&mut runner);
        let tree = tree.map_err(|reason| anyhow::anyhow!("make a history: {reason}"))?;
        let history = tree.current();
        let played = stage(&history)?;
        let mut all = findings.lock();
        all.histories += 1;
        for (kind, (done, refused)) in &played.counts {
            let sum = all.counts.entry(kind.clone()).or_default();
            *sum = (sum.0 + done, sum.1 + refused);
        }
        let Some(first) = played.failure.clone() else { return Ok(()) };
        if !all.kinds.insert((first.violation.rule.clone(), first.during.clone())) {
            return Ok(());
        }
        drop(all);

        let (history, played) = shrink(&mut runner, tree, played, stage);
        let only = self.only.iter().map(|kinds| format!(" --only {kinds}"));
        let options: String =
            only.chain(self.without.iter().map(|kind| format!(" --without {kind}"))).collect();
        let command = format!("model --seed {seed} --length {}{options}", self.length);
        println!("Seed {seed} fails. Repeat it with `{command}`.\n{}", describe(&history, &played));
        findings.lock().failures.extend(played.failure);
        Ok(())
    }
}

/// A shorter history that violates the same rule.
fn shrink(
    runner: &mut TestRunner,
    tree: impl ValueTree<Value = Vec<Step>>,
    played: Played,
    stage: Stage,
) -> (Vec<Step>, Played) {
    let history = tree.current();
    let Some(first) = played.failure.clone() else { return (history, played) };
    let busy = history[..first.steps].iter().enumerate().filter(|(at, _)| !played.idle.contains(at));
    let busy = Vec::from_iter(busy.map(|(_, step)| step));
    let shortest = Mutex::new((history[..first.steps].to_vec(), played));
    let fails = |history: Vec<Step>| {
        let mut shortest = shortest.lock();
        // What follows the failure does not matter.
        if history.starts_with(&shortest.0) {
            return true;
        }
        let Ok(played) = stage(&history) else { return false };
        let same = played.failure.as_ref().filter(|failure| failure.violation.rule == first.violation.rule);
        same.map(|failure| failure.steps)
            .map(|steps| *shortest = (history[..steps].to_vec(), played))
            .is_some()
    };
    // Each try takes a second. Most failures need neither idle steps nor other repositories, so all of those go at once.
    let is_near = |step: &Step| busy.last().is_some_and(|last| last.2 == step.2) || step.3.is_for_all_repos();
    let filters: [&dyn Fn(&Step) -> bool; 3] =
        [&|step| busy.contains(&step) && is_near(step), &|step| busy.contains(&step), &|_| true];
    let only = |history: &[Step], keep: &dyn Fn(&Step) -> bool| {
        Vec::from_iter(history.iter().filter(|step| keep(step)).cloned())
    };
    if let Some(keep) = filters.into_iter().find(|keep| fails(only(&history, keep))) {
        let _still_fails = runner.run_one(tree, |history| {
            if fails(only(&history, keep)) { Err(TestCaseError::fail("it still fails")) } else { Ok(()) }
        });
    }
    shortest.into_inner()
}
