//! Runs many simulations. Each has a process of its own, so that none depends on those before it.

use anyhow::{Context, Result, bail, ensure};
use hfcache_base::planted::Bug;
use hfcache_sim::run::{Report, Workload};
use hfcache_tests::sys;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use strum::{EnumMessage, IntoEnumIterator};

/// Acknowledged operations for each seed of a series, on average. A cluster that refuses everything would
/// violate nothing. A single seed may have few, if its faults leave no majority.
const OPERATIONS_MIN: u64 = 20;

/// CPU time of all processes that this one has started and that have ended.
fn cpu_seconds_of_children() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let ticks = |at: usize| fields.get(at).and_then(|field| field.parse::<f64>().ok()).unwrap_or(0.0);
    (ticks(13) + ticks(14)) / sys::ticks_per_second()
}

/// What all simulations of a series have in common.
pub struct Series {
    program: PathBuf,
    /// Simulated seconds during which things break.
    trouble: Option<u64>,
    has_light: bool,
    /// Simulations at a time.
    jobs: usize,
}

impl Series {
    pub fn new(trouble: Option<u64>, has_light: bool, jobs: usize) -> Result<Self> {
        let program = std::env::current_exe().context("find this program")?;
        Ok(Self { program, trouble, has_light, jobs: jobs.max(1) })
    }

    fn arguments(&self, workload: Workload, seed: u64, plant: Option<Bug>) -> Vec<String> {
        let mut arguments = vec![format!("--workload={workload}"), format!("--seed={seed}")];
        arguments.extend(self.trouble.map(|seconds| format!("--trouble={seconds}")));
        let needs_light = matches!(
            plant,
            Some(
                Bug::LongLease
                    | Bug::OvertakenChange
                    | Bug::KeptGap
                    | Bug::MissAsAbsent
                    | Bug::SkippedDirectory
                    | Bug::DroppedDecisions
                    | Bug::UnwatchedFiles
                    | Bug::UnrecordedSync
            )
        );
        arguments.extend((self.has_light || needs_light).then(|| "--light".into()));
        arguments.extend(plant.map(|bug| format!("--plant={}", <&str>::from(bug))));
        arguments
    }

    /// Runs one simulation. A violation is part of its report.
    fn simulate(&self, workload: Workload, seed: u64, plant: Option<Bug>) -> Result<Report> {
        let mut command = Command::new(&self.program);
        let done = command
            .args(self.arguments(workload, seed, plant))
            .arg("--json")
            .output()
            .context("run a simulation")?;
        serde_json::from_slice(&done.stdout).with_context(|| {
            format!("seed {seed} ended with {}: {}", done.status, String::from_utf8_lossy(&done.stderr))
        })
    }

    /// Runs the same work several times at once.
    fn in_parallel(&self, work: impl Fn() -> Result<()> + Sync) -> Result<()> {
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..self.jobs).map(|_| scope.spawn(&work)).collect();
            workers.into_iter().try_for_each(|worker| match worker.join() {
                Ok(done) => done,
                Err(_) => bail!("a worker panicked"),
            })
        })
    }

    /// Tries seeds until one shows a violation, and returns whether none did. Fails if the time ends before
    /// `count` is reached, or if the clients got too little done.
    pub fn search(&self, workload: Workload, from: u64, count: Option<u64>, time: Duration) -> Result<bool> {
        let start = Instant::now();
        let found = AtomicBool::new(false);
        let [next, seeds, simulated, operations] = [0; 4].map(AtomicU64::new);
        self.in_parallel(|| {
            while start.elapsed() < time && !found.load(Ordering::Relaxed) {
                let at = next.fetch_add(1, Ordering::Relaxed);
                if count.is_some_and(|count| at >= count) {
                    break;
                }
                let report = self.simulate(workload, from + at, None)?;
                seeds.fetch_add(1, Ordering::Relaxed);
                simulated.fetch_add(report.simulated.as_secs(), Ordering::Relaxed);
                operations.fetch_add(report.operations as u64, Ordering::Relaxed);
                println!("{report}");
                if report.wrong.is_some() {
                    found.store(true, Ordering::Relaxed);
                    let arguments = self.arguments(workload, from + at, None).join(" ");
                    println!(
                        "Repeat it with: cargo run --locked -p hfcache-sim -- {arguments} --log hfcache=info"
                    );
                }
            }
            Ok(())
        })?;
        let seeds = seeds.into_inner();
        let simulated = simulated.into_inner() as f64;
        let hours = simulated / 3_600.0;
        let speed = simulated / cpu_seconds_of_children().max(1.0);
        println!("{seeds} seeds, {hours:.1} simulated hours, {speed:.1} for each hour of CPU time");
        if found.into_inner() {
            return Ok(false);
        }
        let wanted = count.unwrap_or(1).max(1);
        ensure!(seeds >= wanted, "only {seeds} of {wanted} seeds were tried");
        let mean = operations.into_inner() / seeds;
        ensure!(
            mean >= OPERATIONS_MIN,
            "too few operations succeeded: {mean} for each seed, not {OPERATIONS_MIN}"
        );
        Ok(true)
    }

    /// Plants each known bug and prints, as a table, how soon it is found. Fails if one is not found with
    /// `count` seeds.
    pub fn find_planted(&self, from: u64, count: u64) -> Result<()> {
        let next = AtomicU64::new(0);
        let missed = AtomicBool::new(false);
        println!("| `--plant` | bug | seeds | simulated seconds | found |\n|---|---|---|---|---|");
        self.in_parallel(|| {
            while let Some(bug) = Bug::iter().nth(next.fetch_add(1, Ordering::Relaxed) as usize) {
                let workload = match bug {
                    Bug::EarlyRewrite
                    | Bug::KeptCache
                    | Bug::ForgottenJournal
                    | Bug::SilentLoss
                    | Bug::SkippedDirectory
                    | Bug::DroppedDecisions
                    | Bug::UnwatchedFiles
                    | Bug::UnrecordedSync
                    | Bug::IgnoredReservation => Workload::Trees,
                    _ => Workload::Shared,
                };
                let mut seeds = 0;
                let mut simulated = 0;
                let mut wrong = None;
                while wrong.is_none() && seeds < count {
                    let report = self.simulate(workload, from + seeds, Some(bug))?;
                    seeds += 1;
                    simulated += report.simulated.as_secs();
                    wrong = report.wrong;
                }
                missed.fetch_or(wrong.is_none(), Ordering::Relaxed);
                println!(
                    "| {} | {} | {seeds} | {simulated} | {} |",
                    <&str>::from(bug),
                    bug.get_documentation().unwrap_or_default(),
                    wrong.map_or_else(|| "**no**".into(), |wrong| wrong.replace('\n', " "))
                );
            }
            Ok(())
        })?;
        ensure!(!missed.into_inner(), "some of the planted bugs were not found");
        Ok(())
    }
}
