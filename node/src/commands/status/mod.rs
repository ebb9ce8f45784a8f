//! `hfcache status`: cluster health, and the metrics of this node.

mod assess;
mod copies;
pub mod dates;
mod disks;
mod domains;
pub mod nhc;
mod planned;
pub mod quorum;
pub mod report;
mod writes;

use crate::admin::client::{Client, RequestError, parse};
use crate::admin::{AdminRequest, Progress};
use crate::data::members::FirstMembers;
use crate::running::RunningNode;
use crate::running::node_facts::{NodeFacts, ask_all};
use crate::terminal::{print, print_json};
use crate::units::parse_span;
use anyhow::Context;
use assess::{Seen, assess};
use clap::Args;
use hfcache_base::access::User;
use hfcache_base::seam::Chunks;
use hfcache_base::{NodeId, Result};
use report::Status;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

const FACTS_DEADLINE: Duration = Duration::from_millis(1_500);
/// Timeout for confirming that there is a leader with a quorum.
const QUORUM_DEADLINE: Duration = Duration::from_millis(1_500);
/// How often to ask again while nodes are still checking their shards, and the delay in between.
const TRIES: u32 = 6;
const RETRY_DELAY: Duration = Duration::from_millis(60);
/// How often `--wait` looks.
const LOOK_EVERY: Duration = Duration::from_secs(1);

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
    /// Wait until the cluster is healthy, but no longer than this: 90s, 10m
    #[arg(long, value_name = "DURATION", value_parser = parse_span, conflicts_with = "metrics")]
    wait: Option<Duration>,
    /// Write the metrics to a file, for the textfile collector of Prometheus
    #[arg(long, value_name = "FILE", conflicts_with_all = ["json", "metrics"])]
    metrics_file: Option<PathBuf>,
    /// Print one line about the mount on this machine, for Node Health Check: exit status 0 if jobs can use it, else 1
    #[arg(long, conflicts_with_all = ["json", "metrics", "metrics_file"])]
    nhc: bool,
    #[command(flatten)]
    client: Client,
}

impl StatusCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        if self.nhc {
            let (line, is_usable) = nhc::check(&self.client);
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

    fn status(&self) -> Result<Value, RequestError> {
        let start = Instant::now();
        loop {
            let reply = self.client.ask_json(GetStatus {}, |_| ());
            let healthy = reply.as_ref().is_ok_and(|status| status["healthy"] == true);
            if healthy || self.wait.is_none_or(|wait| start.elapsed() >= wait) {
                return reply;
            }
            std::thread::sleep(LOOK_EVERY);
        }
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

#[derive(Serialize, Deserialize)]
pub struct GetMetrics {}

impl AdminRequest for GetMetrics {
    const OP: &str = "metrics";
    type Reply = String;

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<String> {
        Ok(node.metrics().await)
    }
}

#[derive(Serialize, Deserialize)]
pub struct GetStatus {}

impl AdminRequest for GetStatus {
    const OP: &str = "status";
    type Reply = Status;

    fn for_user(self, _: &User) -> Result<Self> {
        Ok(self)
    }

    async fn handle(self, node: &Arc<RunningNode>, _: &Progress) -> Result<Status> {
        collect(node).await
    }
}

/// The status of the cluster. Each new chunk makes nodes check their shards for a moment; if that is the only problem, this
/// asks again before reporting it.
pub async fn collect(node: &Arc<RunningNode>) -> Result<Status> {
    let mut tries = 0;
    loop {
        let mut status = gather(node).await?;
        tries += 1;
        if status.redundancy.is_only_unchecked() && tries < TRIES {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        if status.nodes.is_empty() {
            status.problems = vec![quorum::unheard(&FirstMembers::addresses(&node.data))];
        }
        return Ok(status);
    }
}

/// Collects facts from all members and assesses them. Fails only if this node's own state is damaged.
async fn gather(node: &Arc<RunningNode>) -> Result<Status> {
    let (me, map, net) = (node.net.me(), node.meta.map(), node.net.as_ref());
    // Before waiting for nodes that do not respond, so that it is comparable with the clocks of the others.
    let wall = node.clock.wall();
    let others = map.nodes.keys().copied().filter(|n| *n != me);
    let mut facts: BTreeMap<NodeId, NodeFacts> = BTreeMap::new();
    // Both at once, so that a node that fails is seen within seconds.
    let (quorum, replies, own, ()) = tokio::join!(
        node.meta.read_point(QUORUM_DEADLINE),
        ask_all(net, others, FACTS_DEADLINE),
        node.fresh_facts(),
        node.store.refresh_space()
    );
    for (node, reply) in replies {
        match reply {
            Ok(reply) => drop(facts.insert(node, reply)),
            Err(e) => tracing::debug!(%node, error = %e, "ask for facts"),
        }
    }
    facts.insert(me, NodeFacts { wall, ..own });
    let schemes = match node.schemes.recent(&map) {
        Some(recent) => recent,
        None => node.schemes().await?,
    };
    let (totals, trash, mut maintenance) = {
        let view = node.meta.read_stale();
        (view.totals()?, view.trash_entries()?, view.maintenance()?)
    };
    maintenance.retain(|_, until| *until > wall);
    Ok(assess(Seen {
        cluster: node.identity.cluster().to_string(),
        me,
        raft: node.meta.status(),
        quorum: quorum.is_ok(),
        facts,
        health: map.nodes.keys().map(|n| (*n, net.health(*n))).collect(),
        silence: map.nodes.keys().filter_map(|n| Some((*n, net.silence(*n)?))).collect(),
        totals,
        trash,
        space: node.store.space(),
        schemes,
        quotas: node.cache_quotas()?,
        maintenance,
        map,
    }))
}
