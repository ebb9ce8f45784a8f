//! `hfcache downloads`.

use crate::commands::prelude::*;
use hfcache_gateway::DownloadProgress;
use hfcache_node::admin::client::RequestError;
use hfcache_node::handlers::cache::downloads::GetDownloads;
use hfcache_node::units::rough;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(2);
/// The speed is the average over so many looks.
const SAMPLES_MAX: usize = 15;
/// Most downloads on a terminal.
const SHOWN_MAX: usize = 10;
const BAR_WIDTH: usize = 20;

#[derive(Debug, Args)]
#[command(
    after_help = "Shows what your jobs and commands wait for, on any node; root sees those of all users. The shards \
    of a model count as one download. On a terminal, it follows them until they end.\n\n\
    EXAMPLES:\n  \
    hfcache downloads\n  \
    hfcache downloads --json | jq '.[] | {repo, seconds_left}'"
)]
pub struct DownloadsCommand {
    /// Print once and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    client: Client,
}

/// What `downloads --json` prints.
#[derive(Serialize)]
struct Measured {
    #[serde(flatten)]
    progress: DownloadProgress,
    bytes_per_second: u64,
    /// `None` while nothing arrives.
    seconds_left: Option<u64>,
}

impl Measured {
    fn describe(&self) -> String {
        let DownloadProgress { done, size, .. } = self.progress;
        let bar = "#".repeat((BAR_WIDTH as f64 * done.min(size) as f64 / size.max(1) as f64) as usize);
        let pace = match self.seconds_left {
            Some(left) => format!("{}/s, {} left", bytes(self.bytes_per_second), rough(left)),
            None => "waiting".into(),
        };
        let name = escape(&self.progress.name());
        format!("{name}\n  [{bar:-<BAR_WIDTH$}] {} of {}, {pace}", bytes(done), bytes(size))
    }
}

/// Earlier replies of the node, the oldest first.
#[derive(Default)]
struct Samples(VecDeque<(Instant, Vec<DownloadProgress>)>);

impl Samples {
    /// Asks the node. Downloads that wait for their turn come last.
    fn look(&mut self, client: &Client) -> Result<Vec<Measured>> {
        let now = client.ask(GetDownloads::default())?;
        let mut measured: Vec<_> = now.iter().map(|progress| self.measure(progress)).collect();
        measured.sort_by_key(|one| one.progress.done == 0);
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((Instant::now(), now));
        Ok(measured)
    }

    fn measure(&self, now: &DownloadProgress) -> Measured {
        let is_same = |old: &&DownloadProgress| {
            old.path == now.path && old.repo == now.repo && old.commit == now.commit
        };
        let speed = self.0.iter().find_map(|(time, all)| {
            let arrived = now.done.checked_sub(all.iter().find(is_same)?.done)?;
            Some((arrived as f64 / time.elapsed().as_secs_f64()) as u64)
        });
        let bytes_per_second = speed.unwrap_or(0);
        let seconds_left = now.size.saturating_sub(now.done).checked_div(bytes_per_second);
        Measured { progress: now.clone(), bytes_per_second, seconds_left }
    }
}

fn describe(downloads: &[Measured], max: usize) -> String {
    if downloads.is_empty() {
        return "Nothing is being downloaded for you.".into();
    }
    let mut lines: Vec<_> = downloads.iter().take(max).map(Measured::describe).collect();
    if downloads.len() > max {
        lines.push(format!("and {} more; --once lists all", downloads.len() - max));
    }
    lines.join("\n")
}

impl DownloadsCommand {
    pub fn run(self) -> Result<u8> {
        let mut samples = Samples::default();
        let mut downloads = samples.look(&self.client)?;
        if !downloads.is_empty() {
            // A speed needs two looks.
            std::thread::sleep(INTERVAL);
            downloads = samples.look(&self.client)?;
        }
        let screen = ProgressBar::with_draw_target(None, ProgressDrawTarget::stdout());
        if self.client.json {
            print_json(&downloads)?;
        } else if self.once || screen.is_hidden() || downloads.is_empty() {
            print(describe(&downloads, usize::MAX))?;
        } else {
            screen.set_style(ProgressStyle::with_template("{msg}")?);
            screen.set_message(describe(&downloads, SHOWN_MAX));
            self.follow(samples, &screen)?;
            screen.finish_and_clear();
            print("Your downloads have ended.")?;
        }
        Ok(0)
    }

    fn follow(&self, mut samples: Samples, screen: &ProgressBar) -> Result<()> {
        // A job may be between two files.
        let mut was_idle = false;
        loop {
            std::thread::sleep(INTERVAL);
            match samples.look(&self.client) {
                Ok(downloads) if downloads.is_empty() && was_idle => return Ok(()),
                Ok(downloads) => {
                    was_idle = downloads.is_empty();
                    screen.set_message(describe(&downloads, SHOWN_MAX));
                }
                // Jobs wait for a gateway to come back, too.
                Err(e) if matches!(e.downcast_ref(), Some(RequestError::Refused(_))) => {
                    screen.set_message(escape(&e.to_string()));
                }
                Err(e) => return Err(e),
            }
        }
    }
}
