//! `hfcache compress`: compresses data that was stored without compression.

use crate::commands::prelude::*;
use hfcache_node::handlers::compress::{Compress, CompressingNode};
use hfcache_storage::{CompressOrder, CompressProgress};

#[derive(Debug, Subcommand)]
#[command(
    about = "Compress data that was stored without compression",
    long_about = "Compress data that was stored without compression.\n\nNew data is compressed when it is \
    written. This is for data from earlier releases. All storage nodes work on it slowly, in the background. \
    Files stay readable, but nodes fetch their local copies of them again."
)]
pub enum CompressCommand {
    /// Begin, or continue after a stop or a restart
    #[command(after_help = "EXAMPLE:\n  hfcache compress start")]
    Start(Client),
    /// Stop; what is compressed stays so
    #[command(after_help = "EXAMPLE:\n  hfcache compress stop")]
    Stop(Client),
    /// Show how far each node is, and what it has saved
    #[command(after_help = "EXAMPLE:\n  hfcache compress status --json")]
    Status(Client),
}

impl CompressCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        let (order, client) = match self {
            Self::Start(client) => (CompressOrder::Start, client),
            Self::Stop(client) => (CompressOrder::Stop, client),
            Self::Status(client) => (CompressOrder::Status, client),
        };
        client.show(Compress { order }, |nodes| table(["NODE", ">SAVED", "STATE"], nodes.iter().map(row)))
    }
}

fn row(node: &CompressingNode) -> [String; 3] {
    match &node.compress {
        Some(progress) => [node.name.clone(), bytes(progress.saved), describe(progress)],
        None => [node.name.clone(), "-".into(), "no reply; repeat this when it is back".into()],
    }
}

fn describe(progress: &CompressProgress) -> String {
    let percent = (progress.bytes * 100).checked_div(progress.total).unwrap_or(0).min(99);
    let state = match progress {
        CompressProgress { finished: true, .. } => "finished".into(),
        CompressProgress { stopped: true, .. } => format!("stopped at {percent} %"),
        CompressProgress { running: true, .. } => format!("{percent} % done"),
        _ => "not running".into(),
    };
    let Some(error) = &progress.error else { return state };
    let failed = count(progress.failed, "failure", "failures");
    format!("{state}; {failed}, which the next `hfcache compress start` retries ({error})")
}
