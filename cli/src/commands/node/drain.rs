//! `hfcache node drain` and `undrain`.

use super::leave;
use crate::commands::prelude::*;
use hfcache_node::handlers::members::drain::{Drain, Undrain};

#[derive(Debug, Args)]
#[command(
    after_help = "The other storage nodes take over the data of NODE, which then gets no new data and has no vote. Its mount keeps working. \
    `hfcache status --wait 1d` returns when this is done.\n\n\
    Use this before replacing disks. If the machine only restarts, use `hfcache node maintenance`, which moves nothing. To remove a \
    node, use `hfcache node leave`.\n\n\
    Draining is refused if too few nodes would be left for the same redundancy.\n\n\
    EXAMPLES:\n  hfcache node drain node3 --dry-run\n  hfcache node drain node3"
)]
pub struct DrainCommand {
    /// Node ID (n3) or name, as shown by `hfcache status`
    #[arg(value_name = "NODE")]
    node: String,
    /// Only show what would happen
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: Client,
}

impl DrainCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        let Self { node, dry_run, client } = self;
        client.show(Drain { node: node.clone(), dry_run }, |plan| {
            if dry_run {
                leave::describe(&plan, "Draining")
            } else {
                format!("{node} is being drained. `hfcache status` shows the progress.")
            }
        })
    }
}

#[derive(Debug, Args)]
#[command(after_help = "EXAMPLE:\n  hfcache node undrain node3")]
pub struct UndrainCommand {
    /// Node ID (n3) or name, as shown by `hfcache status`
    #[arg(value_name = "NODE")]
    node: String,
    /// Only show what would happen
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: Client,
}

impl UndrainCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        let Self { node, dry_run, client } = self;
        client.show(Undrain { node: node.clone(), dry_run }, |done| match (done.changed, dry_run) {
            (false, _) => format!("{node} is not drained, so nothing changes."),
            (true, true) => format!("{node} would get its share of the data from the other nodes."),
            (true, false) => {
                format!("{node} gets its share of the data. `hfcache status` shows the progress.")
            }
        })
    }
}
