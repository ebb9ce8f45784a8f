//! `hfcache node leave`.

use crate::commands::prelude::*;
use crate::commands::terminal::spinner;
use hfcache_node::handlers::members::leave::{Cancel, Leave, LeavePlan};
use hfcache_node::running::node_info::LeaveProgress;
use hfcache_node::units::{list, quote};

fn moved(plan: &LeavePlan) -> String {
    format!("{} ({})", count(plan.shards, "shard", "shards"), bytes(plan.bytes))
}

fn skipped(plan: &LeavePlan) -> String {
    if plan.down.is_empty() {
        return String::new();
    }
    format!("Skipped, because unreachable: {}.\n", list(&plan.down))
}

/// `what` is `Leaving` or `Draining`.
pub fn describe(plan: &LeavePlan, what: &str) -> String {
    let remaining = count(plan.remaining, "storage node", "storage nodes");
    let mut text = format!("{}{what} would move {} to {remaining}.", skipped(plan), moved(plan));
    if plan.storage {
        let now = &plan.scheme_now;
        let after = &plan.scheme_after;
        text += &format!("\nNew data would be stored as {after} instead of {now}.");
    }
    match (&plan.refusal, &plan.objection) {
        (Some(refusal), _) => text + &format!("\nThis would be refused: {refusal}."),
        (None, Some(objection)) => text + &format!("\nThis would need --force: {objection}."),
        _ => text,
    }
}

fn describe_done(plan: &LeavePlan, dir: &str) -> String {
    format!(
        "{}Left the cluster and moved {} to other nodes. This node is stopping.\n\
             You can now delete its directory: rm -r {dir}",
        skipped(plan),
        moved(plan)
    )
}

#[derive(Debug, Args)]
#[command(
    after_help = "First, the other storage nodes take over this node's data; `hfcache status` on any node shows the \
    progress. Nodes that are down are skipped. To stop leaving, use `--cancel`, even after a restart; interrupting \
    this command is not enough. Leaving is refused, even with --force, if files would become unreadable or the \
    cluster would lose its quorum.\n\n\
    To remove another node that is gone for good, use `hfcache node remove`.\n\n\
    EXAMPLES:\n  hfcache node leave --dry-run\n  hfcache node leave --data /var/lib/hfcache\n  \
    hfcache node leave --cancel"
)]
pub struct LeaveCommand {
    /// Leave even if redundancy drops
    #[arg(long)]
    force: bool,
    /// Only show what would happen
    #[arg(long)]
    dry_run: bool,
    /// Stop leaving and take the data back
    #[arg(long, conflicts_with_all = ["force", "dry_run"])]
    cancel: bool,
    #[command(flatten)]
    client: Client,
}

impl LeaveCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        let Self { force, dry_run, cancel, client } = self;
        if cancel {
            return client.show(Cancel {}, |_| "This node stays in the cluster.".into());
        }
        let data = client.data_dir()?;
        let bar = spinner("leaving the cluster")?;
        let first_report = std::sync::Once::new();
        let reply = client.ask_with(Leave { force, dry_run }, &bar, |now: LeaveProgress| {
            bar.set_message(now.describe());
            if bar.is_hidden() {
                first_report
                    .call_once(|| note("moving data to other nodes; `hfcache status` shows the progress"));
            }
        })?;
        parse::<LeavePlan>(reply.clone())?.warnings.iter().for_each(|warning| note(warning));
        let done = |plan: LeavePlan| describe_done(&plan, &quote(data.path()));
        client
            .print(reply, |plan: LeavePlan| if dry_run { describe(&plan, "Leaving") } else { done(plan) })
            .map(|()| 0)
    }
}
