//! `hfcache node remove`.

use crate::commands::prelude::*;
use crate::commands::terminal::confirm;
use crate::commands::terminal::{chunks_bar, show_chunks};
use hfcache_node::handlers::chunks_done::ChunksDone;
use hfcache_node::handlers::members::remove::{Check, RemovalPlan, Remove};
use hfcache_node::units::{list, rough};
use hfcache_storage::Losses;

#[derive(Debug, Args)]
#[command(
    after_help = "Run this on any other node. If the node still responds, run `hfcache node leave` on it instead, \
    which moves its data away first.\n\n\
    The command reports which files would be lost with the node and which data would have less redundancy, then \
    asks for confirmation. It is not needed if the machine has joined again with the same name and address.\n\n\
    Afterwards, the other nodes rebuild the data; `hfcache status` shows the progress. The removed node cannot \
    return with its old data: empty its data directory and join again with a new token.\n\n\
    EXAMPLES:\n  hfcache node remove node3 --dry-run\n  hfcache node remove node3\n  hfcache node remove n3 --yes"
)]
pub struct RemoveCommand {
    /// Node ID (n3) or name, as shown by `hfcache status`
    #[arg(value_name = "NODE")]
    node: String,
    /// Only report what would be lost
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    client: Client,
}

impl RemoveCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        let bar = chunks_bar("checking the data on the other nodes")?;
        let mut reply = self
            .client
            .ask_with(Check { node: self.node }, &bar, |now: ChunksDone| show_chunks(&now, &bar))?;
        let plan: RemovalPlan = parse(reply.clone())?;
        let name = format!("{} ({})", plan.name, plan.node);
        plan.warnings.iter().for_each(|warning| note(warning));
        if !self.client.json {
            print(report(&plan))?;
        }
        if !self.dry_run {
            if !self.yes && !confirm(&format!("Permanently remove {name} from the cluster?"))? {
                eprintln!("hfcache: nothing was removed");
                return Ok(1);
            }
            self.client.ask(Remove { node: plan.node.to_string() })?;
        }
        if self.client.json {
            reply["removed"] = (!self.dry_run).into();
            print_json(&reply)?;
        } else if !self.dry_run {
            print(format!("Removed {name}. `hfcache status` shows when its data is rebuilt."))?;
        }
        Ok(0)
    }
}

fn report(plan: &RemovalPlan) -> String {
    let silent = plan.silent_seconds.map(|s| format!(" for {}", rough(s))).unwrap_or_default();
    let name = &plan.name;
    let id = plan.node;
    let addr = plan.addr;
    let mut lines = vec![format!("{name} ({id}, {addr}) has not responded{silent}.")];
    let Losses { lost_chunks, lost_bytes, lost_files, reduced_chunks, rebuilt_chunks, unheard, .. } =
        &plan.losses;
    if !plan.storage {
        lines.push("It stored no data.".into());
    } else if *lost_chunks == 0 {
        lines.push("No file would be lost.".into());
    } else {
        lines.push(format!(
            "LOST: {} would become unreadable: {} ({}) cannot be rebuilt from the reachable nodes.",
            count(*lost_files, "file", "files"),
            count(*lost_chunks, "chunk", "chunks"),
            bytes(*lost_bytes)
        ));
    }
    if !unheard.is_empty() {
        lines.push(format!(
            "Data on {} is not counted, because it is unreachable, too. If you can, bring it back first.",
            list(unheard)
        ));
    }
    if *rebuilt_chunks > 0 {
        let chunks = count(*rebuilt_chunks, "chunk", "chunks");
        lines.push(format!("{chunks} would be rebuilt to full redundancy."));
    }
    if *reduced_chunks > 0 {
        lines.push(format!(
            "{} would have less redundancy, because too few storage nodes are left. If you can, add a node first.",
            count(*reduced_chunks, "chunk", "chunks")
        ));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_base::NodeId;

    #[test]
    fn the_report_says_what_is_lost_and_what_is_not() {
        let mut plan = RemovalPlan {
            warnings: Vec::new(),
            node: NodeId(3),
            name: "node3".into(),
            addr: "10.0.0.3:7946".parse().unwrap(),
            storage: true,
            silent_seconds: Some(720),
            losses: Losses { chunks: 9, rebuilt_chunks: 4, ..Losses::default() },
        };
        let text = report(&plan);
        assert!(text.starts_with("node3 (n3, 10.0.0.3:7946) has not responded for 12 minutes."), "{text}");
        assert!(
            text.contains("No file would be lost") && text.contains("4 chunks would be rebuilt"),
            "{text}"
        );
        plan.losses = Losses {
            lost_chunks: 2,
            lost_files: 1,
            lost_bytes: 4096,
            unheard: vec![NodeId(2)],
            ..plan.losses
        };
        let text = report(&plan);
        assert!(text.contains("LOST: 1 file would") && text.contains("2 chunks (4.0 KiB)"), "{text}");
        assert!(text.contains("Data on n2 is not counted") && !text.contains("No file"), "{text}");
    }
}
