//! `hfcache status`: cluster health, and the metrics of this node.

use super::nhc;
use crate::commands::client::require_awake;
use crate::commands::prelude::*;
use hfcache_base::Result;
use hfcache_node::admin::client::RequestError;
use hfcache_node::handlers::diagnose::status::{GetMetrics, GetStatus};
use hfcache_node::health::report::Status;
use hfcache_node::units::parse_span;
use serde_json::Value;
use std::time::{Duration, Instant};

/// How often `--wait` looks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(
    after_help = "Exit status: 0 healthy, 1 degraded, 3 the node on this machine cannot be reached.\n\n\
    EXAMPLES:\n  \
    hfcache status\n  \
    hfcache status --data /var/lib/hfcache --json | jq .healthy\n  \
    hfcache status --metrics-file /var/lib/prometheus/node-exporter/hfcache.prom\n  \
    hfcache status --wait 5m      wait until the cluster is healthy"
)]
pub struct StatusCommand {
    /// Print the metrics of this node in the Prometheus text format instead
    #[arg(long, conflicts_with = "json")]
    metrics: bool,
    /// Wait until the cluster is healthy, or with --nhc until jobs can use the mount, but no longer than this: 90s, 10m
    #[arg(long, value_name = "DURATION", value_parser = parse_span, conflicts_with = "metrics")]
    wait: Option<Duration>,
    /// Write the metrics to a file, for the textfile collector of Prometheus
    #[arg(long, value_name = "FILE", conflicts_with_all = ["json", "metrics"])]
    metrics_file: Option<PathBuf>,
    /// Print one line about the mount on this machine, for Node Health Check: exit status 0 if jobs can use
    /// it, else 1
    #[arg(long, conflicts_with_all = ["json", "metrics", "metrics_file"])]
    nhc: bool,
    /// With --nhc: also fail without a quorum while cached models still load
    #[arg(long, requires = "nhc")]
    strict: bool,
    #[command(flatten)]
    client: Client,
}

impl StatusCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        if self.nhc {
            let (line, is_usable) =
                self.repeat(|| nhc::check(&self.client, self.strict), |(_, is_usable)| *is_usable);
            return print(line).map(|()| u8::from(!is_usable));
        }
        if self.metrics || self.metrics_file.is_some() {
            return self.print_metrics();
        }
        let json = self.client.json;
        let reply = match self.status() {
            Ok(reply) => reply,
            Err(e) => {
                if json {
                    print_json(&serde_json::json!({ "healthy": false, "error": e.to_string() }))?;
                }
                return Err(e.into());
            }
        };
        let healthy = reply["healthy"] == true;
        if json { print_json(&reply) } else { print(parse::<Status>(reply)?) }?;
        Ok(u8::from(!healthy))
    }

    /// Looks until all is well, or the time of `--wait` is over.
    fn repeat<T>(&self, look: impl Fn() -> T, is_well: impl Fn(&T) -> bool) -> T {
        let start = Instant::now();
        loop {
            let seen = look();
            if is_well(&seen) || self.wait.is_none_or(|wait| start.elapsed() >= wait) {
                return seen;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn status(&self) -> Result<Value, RequestError> {
        let ask = || {
            let awake = self.client.data_dir().map_or(Ok(()), |data| require_awake(&data));
            awake.and_then(|()| self.client.ask_json(GetStatus::default(), |_| ()))
        };
        self.repeat(ask, |reply| reply.as_ref().is_ok_and(|status| status["healthy"] == true))
    }

    fn print_metrics(&self) -> anyhow::Result<u8> {
        let metrics = self.client.ask(GetMetrics {});
        if let Some(file) = &self.metrics_file {
            // Old metrics would hide that the node does not respond.
            replace(file, metrics.as_ref().map_or("hfcache_mounted 0\n", String::as_str))?;
            return metrics.map(|_| 0);
        }
        print(metrics?.trim_end()).map(|()| 0)
    }
}

/// Replaces a file at once, so that nobody reads half of it.
fn replace(file: &Path, text: &str) -> anyhow::Result<()> {
    // The collector only reads files that end in `.prom`.
    let new = file.with_extension("new");
    std::fs::write(&new, text).with_context(|| format!("write {}", new.display()))?;
    std::fs::rename(&new, file).with_context(|| format!("replace {}", file.display()))
}
