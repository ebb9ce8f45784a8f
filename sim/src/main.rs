//! `sim --seed N` repeats one simulation exactly; `sim` tries new seeds until it finds a violation.

mod entropy;
mod series;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use hfcache_base::planted::{Bug, plant};
use hfcache_sim::broadcast::Load;
use hfcache_sim::crowd;
use hfcache_sim::run::{Plan, Report, Workload, simulate};
use series::Series;
use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use strum::{EnumMessage, IntoEnumIterator};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Simulates whole clusters on machines that fail, and looks for violations of what hfcache guarantees
#[derive(Parser)]
struct Options {
    /// Run only this simulation. It takes the same course each time
    #[arg(long)]
    seed: Option<u64>,
    /// Try seeds from this one on [default: a random one, or 1 for --planted]
    #[arg(long, conflicts_with = "seed")]
    from: Option<u64>,
    /// Stop after this many seeds [default for --planted: 200 for each bug]
    #[arg(long, conflicts_with = "seed")]
    count: Option<u64>,
    /// Stop after this many seconds, and fail if --count is not reached [default: 60 without --count]
    #[arg(long, conflicts_with = "seed")]
    seconds: Option<u64>,
    /// Simulations at a time
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// What the clients do
    #[arg(long, default_value_t = Workload::Shared, conflicts_with = "planted")]
    workload: Workload,
    /// Add one to three light members with tiny caches
    #[arg(long, conflicts_with = "planted")]
    light: bool,
    /// Simulated seconds during which things break [default: 40, or 15 for trees]
    #[arg(long)]
    trouble: Option<u64>,
    /// Run it with a known bug, which the simulator should find
    #[arg(long, value_name = "BUG", requires = "seed", value_parser = bugs())]
    plant: Option<Bug>,
    /// Show how many seeds it takes to find each known bug
    #[arg(long, conflicts_with_all = ["seed", "seconds"])]
    planted: bool,
    /// Show how long 1,000 nodes take to load the same model of 140 GB
    #[arg(long, exclusive = true)]
    broadcast: bool,
    /// Show what writes and boots cost with this many light members
    #[arg(long, value_name = "MEMBERS", exclusive = true)]
    crowd: Option<u64>,
    /// Boot this many light members at once, and take their replicas away while they load a model
    #[arg(long, value_name = "MEMBERS", exclusive = true)]
    storm: Option<u64>,
    /// Show how well one reader and one writer use 200 Gbit/s with a delay of 2 ms, with this
    /// `tuning.in_flight_mib`
    #[arg(long, value_name = "MIB", exclusive = true, value_parser = clap::value_parser!(u16).range(16..=1_024))]
    link: Option<u16>,
    /// Print what happens, at this level (error, warn, info, debug), or with a filter like `hfcache=info`
    #[arg(long, requires = "seed")]
    log: Option<String>,
    /// Print the result as JSON
    #[arg(long, requires = "seed")]
    json: bool,
}

fn bugs() -> impl TypedValueParser<Value = Bug> {
    let value =
        |bug: Bug| PossibleValue::new(<&str>::from(bug)).help(bug.get_documentation().unwrap_or_default());
    PossibleValuesParser::new(Bug::iter().map(value)).try_map(|name| name.parse())
}

fn main() -> Result<ExitCode> {
    let options = Options::parse();
    if let Some(mib) = options.link {
        let used = in_simulation(1, async move || hfcache_sim::link::measure(mib.into()).await)?;
        println!("{}", serde_json::to_string_pretty(&used.context("a panic")??)?);
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(members) = options.storm {
        let storm = in_simulation(1, async move || crowd::storm(members).await)?.context("a panic")??;
        println!("{}", serde_json::to_string_pretty(&storm)?);
        ensure!(storm.failed_reads.is_empty(), "reads have failed: {:?}", storm.failed_reads.first());
        return Ok(ExitCode::SUCCESS);
    }
    let good = match (options.seed, options.crowd) {
        (Some(seed), _) => one(seed, &options)?,
        (None, Some(members)) => {
            let costs =
                in_simulation(1, async move || crowd::measure(members).await)?.context("a panic")??;
            println!("{}", serde_json::to_string_pretty(&costs)?);
            true
        }
        (None, None) if options.broadcast => broadcast(),
        (None, None) => many(&options)?,
    };
    Ok(if good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn broadcast() -> bool {
    let outcome = Load { nodes: 1_000, holders: 8, files: 30, cells: 4_451, has_disks: true }.simulate();
    println!("{outcome}");
    outcome.time <= 1.3
}

fn many(options: &Options) -> Result<bool> {
    let series = Series::new(options.trouble, options.light, options.jobs)?;
    if options.planted {
        return series.find_planted(options.from.unwrap_or(1), options.count.unwrap_or(200)).map(|()| true);
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let from = options.from.unwrap_or(now % 1_000_000 * 1_000);
    let seconds = options.seconds.unwrap_or(if options.count.is_some() { u64::MAX } else { 60 });
    series.search(options.workload, from, options.count, Duration::from_secs(seconds))
}

static START: OnceLock<tokio::time::Instant> = OnceLock::new();
/// The first panic. The runtime catches panics of tasks.
static PANIC: OnceLock<String> = OnceLock::new();

/// Prints the time in the simulation.
struct SimTime;

impl tracing_subscriber::fmt::time::FormatTime for SimTime {
    fn format_time(&self, w: &mut tracing_subscriber::fmt::format::Writer<'_>) -> std::fmt::Result {
        write!(w, "{:>9.3}", START.get().map_or(0.0, |start| start.elapsed().as_secs_f64()))
    }
}

/// Runs work in simulated time. `None` if it panics.
fn in_simulation<T: Send + 'static>(
    seed: u64,
    work: impl AsyncFnOnce() -> T + Send + 'static,
) -> Result<Option<T>> {
    // A new thread has used no random numbers yet, whatever the options are.
    let simulation = std::thread::spawn(move || {
        entropy::set_seed(seed);
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build()?;
        let result = runtime.block_on(async {
            START.get_or_init(tokio::time::Instant::now);
            work().await
        });
        // Machines that were switched off never end, so don't wait for them.
        runtime.shutdown_background();
        anyhow::Ok(result)
    });
    simulation.join().ok().transpose()
}

/// Runs one simulation and prints its result. Returns whether nothing went wrong.
fn one(seed: u64, options: &Options) -> Result<bool> {
    if let Some(filter) = &options.log {
        let log = tracing_subscriber::fmt().with_env_filter(filter).with_timer(SimTime);
        log.with_writer(std::io::stderr).with_ansi(false).init();
    }
    if let Some(bug) = options.plant {
        ensure!(plant(bug), "this program was built without debug assertions, so it contains no known bugs");
    }
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        PANIC.get_or_init(|| panic.to_string());
    }));
    let trouble = options.trouble.map_or(options.workload.trouble(), Duration::from_secs);
    let plan = Plan { seed, workload: options.workload, has_light: options.light, trouble };
    let report = in_simulation(seed, async move || simulate(plan).await)?;
    let mut report = report.unwrap_or_else(|| Report { seed, ..Report::default() });
    report.wrong = PANIC.get().cloned().or(report.wrong);
    if options.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        println!("{report}");
    }
    Ok(report.wrong.is_none())
}
