//! `hfcache node maintenance`.

use crate::commands::prelude::*;
use hfcache_node::handlers::members::maintenance::{Plan, PlannedAbsence};
use hfcache_node::units::{list, parse_span};
use std::time::Duration;

fn describe(plan: &PlannedAbsence) -> String {
    let name = &plan.name;
    let Some(until) = &plan.until else { return format!("The maintenance of {name} has ended.") };
    let mut lines = vec![format!(
        "Until {until}, the data of {name} is not rebuilt on other nodes, and its absence is not reported as a problem."
    )];
    if !plan.also_away.is_empty() {
        lines.push(format!("Also in maintenance, and counted as off: {}.", list(&plan.also_away)));
    }
    let left = plan.voters_left;
    let all = plan.voters;
    lines.push(match plan.unavailable_files {
        0 if left * 2 <= all => "While it is away, the other nodes have all data.".into(),
        0 => "While it is away, all files can be read.".into(),
        files => format!(
            "While it is away, {} ({}) cannot be read.",
            count(files, "file", "files"),
            bytes(plan.unavailable_bytes)
        ),
    });
    if left * 2 <= all {
        let reason = match all {
            1 => "it is the only voter. With three nodes, any of them can be away".to_owned(),
            _ => format!("only {left} of {all} voters would be up. Wait until the others are back"),
        };
        lines.push(format!("NO FILE can be opened on any node while it is away, because {reason}."));
    } else if (left - 1) * 2 <= all {
        lines.push("If another node that votes fails in the meantime, no file can be opened.".into());
    }
    if plan.stops_downloads {
        lines.push("NOTHING can be downloaded while it is away, because no other gateway is left. `hfcache status` reports that.".into());
    }
    lines.push(format!(
        "Programs on {name} lose the files that they have open there. Let its jobs finish first."
    ));
    lines.join("\n")
}

#[derive(Debug, Args)]
#[command(
    after_help = "Run this before you restart or switch off the machine of NODE. Usually, the other nodes rebuild its data elsewhere after 10 \
    minutes (`down_out`), and `hfcache status` and the alerts report it. Both wait until the given time. If it has not returned by \
    then, its data is rebuilt.\n\n\
    Files stay readable as long as the redundancy is sufficient; --dry-run checks that.\n\n\
    EXAMPLES:\n  \
    hfcache node maintenance node3 --for 2h --dry-run\n  \
    hfcache node maintenance node3 --for 2h\n  \
    hfcache node maintenance node3 --end"
)]
pub struct MaintenanceCommand {
    /// Node ID (n3) or name, as shown by `hfcache status`
    #[arg(value_name = "NODE")]
    node: String,
    /// How long it will be away: 30m, 2h, 3d
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_span, required_unless_present = "end")]
    span: Option<Duration>,
    /// End the maintenance now
    #[arg(long, conflicts_with = "span")]
    end: bool,
    /// Only show what would happen
    #[arg(long, conflicts_with = "end")]
    dry_run: bool,
    #[command(flatten)]
    client: Client,
}

impl MaintenanceCommand {
    pub fn run(self) -> anyhow::Result<u8> {
        let Self { node, span, end: _, dry_run, client } = self;
        let seconds = span.map_or(0, |span| span.as_secs());
        client.show(Plan { node, seconds, dry_run }, |absence| describe(&absence))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_consequences_are_named() {
        let mut plan = PlannedAbsence {
            name: "node3".into(),
            until: Some("2026-12-20T16:00:00Z".into()),
            voters_left: 2,
            voters: 3,
            ..PlannedAbsence::default()
        };
        let text = describe(&plan);
        assert!(
            text.contains("all files can be read") && text.contains("If another node that votes fails"),
            "{text}"
        );
        plan.voters_left = 4;
        plan.voters = 5;
        assert!(!describe(&plan).contains("votes"));
        plan.voters_left = 0;
        plan.voters = 1;
        plan.unavailable_files = 3;
        let text = describe(&plan);
        assert!(
            text.contains("NO FILE can be opened") && text.contains("3 files (0 B) cannot be read"),
            "{text}"
        );
        plan.until = None;
        assert_eq!(describe(&plan), "The maintenance of node3 has ended.");
    }
}
