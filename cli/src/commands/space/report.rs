//! `hfcache space`.

use crate::commands::prelude::*;
use hfcache_cache::{BytesByReason, SpaceReason, SpaceReport, reasons_text};
use hfcache_node::handlers::cache::space::GetSpace;
use hfcache_node::units::rough;

/// Rows of each table without `--all`.
const ROWS: usize = 10;
const BAR_WIDTH: u128 = 20;

#[derive(Debug, Args)]
#[command(
    after_help = "Shows how much of a managed cache each owner and repository takes, why it is kept, and what eviction \
    would remove next. \
    Ordinary users see the totals, their own share, and the repositories that they may read.\n\n\
    EXAMPLES:\n  \
    hfcache space\n  \
    hfcache space --json | jq .room"
)]
pub struct SpaceCommand {
    /// Show all rows, not only the first 10 of each table
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    client: Client,
}

impl SpaceCommand {
    pub fn run(self) -> Result<u8> {
        let rows = if self.all { usize::MAX } else { ROWS };
        self.client.show(GetSpace::default(), |report| describe(&report, rows))
    }
}

const fn advice(reason: SpaceReason) -> &'static str {
    match reason {
        SpaceReason::Pinned => "hfcache unpin REPO; hfcache warm --list",
        SpaceReason::Uploads => "hfcache prune REPO; hfcache rm REPO",
        SpaceReason::Kept => "hfcache rm REPO; hfcache managed set --evict",
        SpaceReason::InUse => "wait; hfcache managed set --unused-for",
        SpaceReason::Skipped => "tried again soon; the node's log says why",
        SpaceReason::Evictable => "goes when the space is needed",
        SpaceReason::Unfinished => "goes if nobody continues it",
        SpaceReason::Reserved => "ends with its transfer",
        SpaceReason::Trash => "hfcache trash empty",
        SpaceReason::Mirror => "delete files below imported",
        SpaceReason::Other => "hfcache du",
    }
}

fn describe(report: &SpaceReport, rows: usize) -> String {
    let mut parts = vec![format!(
        "{} of {} ({}) are taken. There is room for a download of {}.",
        bytes(report.size.saturating_sub(report.free)),
        bytes(report.size),
        if report.is_quota { "quota" } else { "disks" },
        bytes(report.room),
    )];
    if report.stored < report.logical {
        parts.push(format!(
            "{} of files are stored as {}. Quotas count the full size.",
            bytes(report.logical),
            bytes(report.stored)
        ));
    }
    parts.extend(report.problem.as_ref().map(|problem| format!("Warning: {problem}.")));
    parts.push(by_reason(&report.reasons, report.size));
    let mut repos: Vec<_> = report.repos.iter().collect();
    match report.owners.iter().find(|owner| report.viewer.is_some() && owner.uid == report.viewer) {
        Some(own) => {
            let limit =
                own.limit.map_or_else(|| ", without a limit".into(), |limit| format!(" of {}", bytes(limit)));
            parts.push(format!("Your share is {}{limit}.", bytes(own.bytes)));
            if own.prepared > 0 {
                parts.push(format!(
                    "Prepared datasets and compiled kernels take {} of it.",
                    bytes(own.prepared)
                ));
            }
            parts.push(by_reason(&own.reasons, own.limit.unwrap_or(own.bytes)));
            repos.sort_by_key(|repo| !own.uid.is_some_and(|uid| repo.uids.contains(&uid)));
        }
        None => {
            let owners = report.owners.iter().map(|owner| {
                let limit = owner.limit.map_or_else(|| "-".into(), bytes);
                [escape(&owner.name), bytes(owner.bytes), bytes(owner.prepared), limit, why(&owner.reasons)]
            });
            parts.push(first(rows, ["OWNER", ">SIZE", ">PREPARED", ">LIMIT", "REASON"], owners.collect()));
        }
    }
    let repos = repos.iter().map(|repo| {
        let unused = repo.unused_seconds.map_or_else(|| "-".into(), rough);
        [escape(&repo.repo), bytes(repo.bytes), bytes(repo.stored), unused, why(&repo.reasons)]
    });
    parts.push(first(rows, ["REPOSITORY", ">SIZE", ">STORED", "UNUSED FOR", "REASON"], repos.collect()));
    let next = report.next.iter().map(|next| {
        let name = match (&next.path, &next.commit) {
            (Some(path), _) => path.clone(),
            (None, Some(commit)) => format!("{}@{}", next.repo, commit.get(..8).unwrap_or(commit)),
            (None, None) => format!("{} (unfinished file)", next.repo),
        };
        [escape(&name), bytes(next.bytes), rough(next.unused_seconds)]
    });
    parts.push(first(rows, ["NEXT TO GO", ">SIZE", "UNUSED FOR"], next.collect()));
    if report.repos.len() > 1 {
        parts.push("Content that several repositories share is stored once, but the tables and quotas count it for each of them.".into());
    }
    parts.retain(|part| !part.is_empty());
    parts.join("\n\n")
}

fn by_reason(reasons: &BytesByReason, whole: u64) -> String {
    let rows = reasons.iter().map(|(reason, size)| {
        let width = (u128::from(*size) * BAR_WIDTH + u128::from(whole / 2)) / u128::from(whole.max(1));
        let bar = "#".repeat(width.min(BAR_WIDTH) as usize);
        [reason.label().to_owned(), bytes(*size), bar, advice(*reason).to_owned()]
    });
    first(usize::MAX, ["REASON", ">SIZE", "", "TO FREE IT"], rows.collect())
}

fn why(reasons: &BytesByReason) -> String {
    match reasons.keys().next() {
        Some(only) if reasons.len() == 1 => only.label().to_owned(),
        _ => reasons_text(reasons),
    }
}

/// A table of the first rows; empty if there are none.
fn first<const N: usize>(most: usize, head: [&str; N], rows: Vec<[String; N]>) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let more = rows.len().saturating_sub(most);
    let shown = table(head, rows.into_iter().take(most));
    if more == 0 { shown } else { format!("{shown}\nand {more} more; --all shows them") }
}
