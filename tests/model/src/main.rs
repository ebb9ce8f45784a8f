//! `model` plays new random histories in the simulator or on real nodes, until one violates a promise.

#[path = "../../../sim/src/entropy.rs"]
mod entropy;

use anyhow::{Result, ensure};
use clap::Parser;
use hfcache_layout::RepoBug;
use hfcache_model::play;
use hfcache_model::real::RealSite;
use hfcache_model::search::{Search, simulate};
use hfcache_model::sim::SimSite;
use hfcache_model::sim::tree::play_with_trees;
use hfcache_model::steps::{Op, Step};
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tracing_subscriber::EnvFilter;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Checks a managed cache against a model of what it promises
#[derive(Parser)]
struct Options {
    /// Play only this history. It takes the same course each time
    #[arg(long)]
    seed: Option<u64>,
    /// Try seeds from this one on [default: a random one]
    #[arg(long, conflicts_with = "seed")]
    from: Option<u64>,
    /// Play exactly so many histories, however long they take
    #[arg(long, conflicts_with_all = ["seed", "seconds"])]
    count: Option<u64>,
    /// Begin no history after this time
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Shrink a failing history for at most so many seconds
    #[arg(long, default_value_t = 240)]
    shrink: u64,
    /// The average number of steps in a history
    #[arg(long, default_value_t = 60)]
    length: usize,
    /// How many histories to play at a time [default: the number of processors]
    #[arg(long)]
    jobs: Option<usize>,
    /// Fail if fewer steps were checked
    #[arg(long, default_value_t = 1)]
    at_least: u64,
    /// Use only these kinds of operations, such as Commit,Squash,Load
    #[arg(long)]
    only: Option<String>,
    /// Leave out these kinds of operations, such as Crash
    #[arg(long, value_delimiter = ',')]
    without: Vec<String>,
    /// Go on after a failure, and show each kind of failure once
    #[arg(long)]
    keep_going: bool,
    /// Plant a bug, to see that it is found
    #[arg(long)]
    plant: Option<String>,
    /// Play on real nodes of this program, in place of the simulator. This needs root
    #[arg(long, value_name = "HFCACHE", requires = "python", conflicts_with = "plant")]
    real: Option<PathBuf>,
    /// The Python that has huggingface_hub, for real nodes
    #[arg(long, requires = "real")]
    python: Option<PathBuf>,
    /// Play the history of --seed on trees that were imported in place
    #[arg(long, requires = "seed", conflicts_with = "real")]
    trees: bool,
    /// Play the history that comes as JSON on the standard input
    #[arg(long, hide = true)]
    play: bool,
    /// Skip most of its steps that name something that does not exist
    #[arg(long, hide = true)]
    thrifty: bool,
}

fn play(options: &Options) -> Result<()> {
    let mut history: Vec<Step> = serde_json::from_reader(std::io::stdin().lock())?;
    history.retain(|step| options.real.is_none() || !matches!(step.3, Op::MoveIn(..)));
    let played = if let Some((program, python)) = options.real.as_ref().zip(options.python.as_ref()) {
        tokio::runtime::Runtime::new()?.block_on(Box::pin(async {
            anyhow::Ok(
                play::play(&RealSite::found(program, python, &history).await?, &history, options.thrifty)
                    .await,
            )
        }))?
    } else {
        entropy::set_seed(1);
        let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("off"));
        tracing_subscriber::fmt().with_env_filter(filter).without_time().with_writer(std::io::stderr).init();
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
        let played = runtime.block_on(Box::pin(async {
            anyhow::Ok(play::play(&SimSite::found(&history).await?, &history, options.thrifty).await)
        }))?;
        // Its tasks need not end.
        std::mem::forget(runtime);
        played
    };
    println!("{}", serde_json::to_string(&played)?);
    std::process::exit(0)
}

/// The program and arguments that play one history.
fn player(options: &Options) -> Result<(PathBuf, Vec<String>)> {
    let this = std::env::current_exe()?;
    let mut flags =
        Vec::from_iter(options.plant.iter().map(|bug| format!("--plant={bug}")).chain(["--thrifty".into()]));
    let Some((program, python)) = options.real.as_ref().zip(options.python.as_ref()) else {
        return Ok((this, flags));
    };
    flags.extend([format!("--real={}", program.display()), format!("--python={}", python.display())]);
    let namespaces = ["--mount", "--net", "--pid", "--mount-proc", "--kill-child"].map(String::from);
    Ok(("unshare".into(), [&namespaces[..], &[this.display().to_string()], &flags].concat()))
}

fn main() -> Result<()> {
    let mut options = Options::parse();
    if let Some(name) = &options.plant {
        let bug: RepoBug = serde_json::from_value(name.as_str().into())?;
        ensure!(bug.plant(), "only builds with debug assertions have planted bugs; use the profile sim");
    }
    if let Some(seed) = options.seed.filter(|_| options.trees) {
        entropy::set_seed(1);
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
        let played = runtime.block_on(Box::pin(play_with_trees(seed, options.length)));
        // Its tasks need not end.
        std::mem::forget(runtime);
        return played;
    }
    if options.play {
        return play(&options);
    }
    let (program, flags) = player(&options)?;
    if options.real.is_some() {
        options.without.extend(["Crash", "Kill", "Cut"].map(String::from));
    }
    let first = options
        .seed
        .or(options.from)
        .unwrap_or(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64);
    let count = if options.seed.is_some() { Some(1) } else { options.count };
    let search = Search {
        seeds: first..first.saturating_add(count.unwrap_or(u64::MAX)),
        time: if count.is_some() { Duration::MAX } else { Duration::from_secs(options.seconds) },
        shrink_time: Duration::from_secs(options.shrink),
        length: options.length,
        jobs: options.jobs.unwrap_or(std::thread::available_parallelism()?.get()),
        only: options.only,
        without: options.without,
        keeps_going: options.keep_going,
    };
    let findings = search.run(&|history| simulate(&program, &flags, history))?;
    let counts = findings.counts.iter().map(|(kind, (done, refused))| format!("{kind} {done}/{refused}"));
    println!("Done/refused: {}", Vec::from_iter(counts).join(", "));
    println!("{} steps in {} histories, from seed {first}", findings.steps(), findings.histories);
    ensure!(findings.failures.is_empty(), "a promise was violated");
    ensure!(findings.steps() >= options.at_least, "fewer than {} steps were checked", options.at_least);
    Ok(())
}
