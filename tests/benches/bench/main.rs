//! Benchmarks of real clusters on this machine. Most need root. See docs/benchmarks.md.

mod many_files;
mod rebuild;
mod scale;
mod small_files;

use hfcache_tests::Cluster;
use std::process::ExitCode;
use std::time::Duration;

const USAGE: &str = "\
cargo bench -p hfcache-tests -- idle | many-files [FILES] | rebuild [GIB [FILES]] \
    | scale [FEW [MANY]] | small-files";

fn percentile(values: &mut [f64], percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len().saturating_sub(1) * percent / 100).copied().unwrap_or(f64::NAN)
}

fn report(what: &str, millis: &mut [f64]) {
    let median = percentile(millis, 50);
    let p99 = percentile(millis, 99);
    println!("{what}: median {median:.2} ms, p99 {p99:.2} ms, {} calls", millis.len());
}

/// The CPU time of nodes that have had time to become quiet.
fn idle() {
    let mut cluster = Cluster::start("idle", 3);
    let time = Duration::from_secs(20);
    let client = cluster.add_node(&["--no-storage"]);
    cluster.wait_healthy();
    std::thread::sleep(time);
    let cpu = cluster.cpu_during(time);
    println!("CPU of an idle node: {:.1} ms per second; {:.1} if it only mounts", cpu[0], cpu[client]);
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).filter(|word| word != "--bench").collect();
    let number = |at: usize, default: u64| words.get(at).map_or(default, |word| word.parse().expect(USAGE));
    match words.first().map(String::as_str) {
        Some("idle") => idle(),
        Some("many-files") => many_files::run(number(1, 100_000)),
        Some("rebuild") => rebuild::run(number(1, 20), number(2, 50_000) as usize),
        Some("scale") => scale::run([number(1, 200_000), number(2, 2_000_000)]),
        Some("small-files") => small_files::run(),
        _ => {
            eprintln!("usage: {USAGE}");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}
