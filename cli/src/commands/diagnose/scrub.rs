//! `hfcache scrub`: checks all stored data for damage.

use crate::commands::prelude::*;
use hfcache_node::handlers::diagnose::scrub::{Scrub, ScrubbedNode};
use hfcache_node::units::rough;
use hfcache_storage::ScrubOrder;

#[derive(Debug, Subcommand)]
#[command(
    about = "Read the disks of all nodes, and rebuild what is damaged",
    after_help = "Each node does so by itself every 30 days, or as often as `scrub` in its \
    hfcache.toml says, and slowly enough that nobody notices. Damaged data is rebuilt from the other nodes. These commands apply to all \
    nodes."
)]
pub enum ScrubCommand {
    /// Check everything now, as fast as is possible without slowing down others much
    #[command(after_help = "EXAMPLE:\n  hfcache scrub start")]
    Start(Client),
    /// Stop until `hfcache scrub resume`
    #[command(after_help = "EXAMPLE:\n  hfcache scrub pause")]
    Pause(Client),
    /// Continue after `hfcache scrub pause`
    #[command(after_help = "EXAMPLE:\n  hfcache scrub resume")]
    Resume(Client),
    /// Show how far each node is, and what it has found
    #[command(after_help = "EXAMPLE:\n  hfcache scrub status --json")]
    Status(Client),
}

impl ScrubCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        let (order, client) = match self {
            Self::Start(client) => (Some(ScrubOrder::Start), client),
            Self::Pause(client) => (Some(ScrubOrder::Pause), client),
            Self::Resume(client) => (Some(ScrubOrder::Resume), client),
            Self::Status(client) => (None, client),
        };
        client.show(Scrub { order }, |nodes| listing(&nodes))
    }
}

fn listing(nodes: &[ScrubbedNode]) -> String {
    let damaged =
        |node: &ScrubbedNode| node.scrub.map_or_else(|| "-".into(), |scrub| scrub.damaged.to_string());
    table(
        ["NODE", ">DAMAGED", "SCRUB"],
        nodes.iter().map(|node| [node.name.clone(), damaged(node), describe(node)]),
    )
}

fn describe(node: &ScrubbedNode) -> String {
    let Some(scrub) = node.scrub else { return "no reply".into() };
    let since = |then: i64| u64::try_from((node.now.0 - then) / 1_000_000_000).unwrap_or(0);
    let paused = if scrub.paused { ", paused" } else { "" };
    if scrub.is_running() {
        let percent = (scrub.bytes * 100).checked_div(node.stored_bytes).unwrap_or(0).min(99);
        let left = node.stored_bytes.saturating_sub(scrub.bytes);
        let seconds = (since(scrub.begun) as f64 * left as f64 / scrub.bytes.max(1) as f64) as u64;
        let left = if scrub.paused || since(scrub.begun) < 5 {
            String::new()
        } else {
            format!(", about {} left", rough(seconds))
        };
        return format!("{percent} % checked{left}{paused}");
    }
    match scrub.ended {
        0 => format!("not checked yet{paused}"),
        ended => {
            let shards = count(scrub.shards, "shard", "shards");
            format!("finished {} ago, {shards}{paused}", rough(since(ended)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::NodeId;
    use hfcache_base::meta::Timestamp;
    use hfcache_storage::ScrubProgress;

    #[test]
    fn progress_is_described() {
        let day = 86_400_000_000_000;
        let scrub: ScrubProgress =
            serde_json::from_value(serde_json::json!({ "begun": day, "bytes": 25, "next": 7 })).unwrap();
        let node = |scrub| ScrubbedNode {
            node: NodeId(1),
            name: "node1".into(),
            now: Timestamp(3 * day),
            stored_bytes: 100,
            scrub,
        };
        assert_eq!(describe(&node(Some(scrub))), "25 % checked, about 6 days left");
        let ended = ScrubProgress { ended: 2 * day, shards: 1, paused: true, ..scrub };
        assert_eq!(describe(&node(Some(ended))), "finished 24 hours ago, 1 shard, paused");
        assert_eq!(describe(&node(Some(ScrubProgress::default()))), "not checked yet");
        assert!(listing(&[node(None)]).contains("-  no reply"));
    }
}
