//! `hfcache evict`.

use super::removal::{Removal, RemovalReport};
use super::{CacheOptions, ago, now, short};
use crate::commands::prelude::*;
use hfcache_cache::{Decision, DirectoryDecision, EvictionVerdict};
use hfcache_gateway::Remover;
use hfcache_layout::KeepReason;
use hfcache_layout::mirror::IMPORTED;
use hfcache_node::handlers::cache::managed::GetManaged;
use hfcache_node::handlers::cache::removal::Choice;
use hfcache_node::units::{parse_size, parse_span, utc};
use std::time::Duration;

/// File systems record a read once a day, so a file may have been in use a day after its access time.
const UNUSED_FOR: Duration = Duration::from_secs(2 * 86_400);

#[derive(Debug, Args)]
#[command(
    after_help = "Removes whole revisions, the least recently used first. For root, that includes prepared datasets, compiled kernels, and the copies that the mirror has of a tree in place. It keeps pinned revisions, uploads, and repositories that are in use. A managed cache also keeps whatever \
    no gateway can download again, unless you allow more with `hfcache managed set --evict`. With --free, stops as soon as enough space is free; the exit status is 1 if that was not possible.\n\n\
    A managed cache knows the last use to a minute; elsewhere, access times are accurate to a day. \
    On a file system without them (`noatime`), the time of the download counts.\n\n\
    EXAMPLES:\n  \
    hfcache evict --free 500GiB --dry-run\n  \
    hfcache evict --unused-for 30d --yes"
)]
pub struct EvictCommand {
    /// Space to free: 500GiB, 2TiB [default: as much as possible]
    #[arg(long, value_name = "SIZE", value_parser = parse_size, required_unless_present_any = ["unused_for", "dry_run"])]
    free: Option<u64>,
    /// Keep what was used in this time: 12h, 30d [default: 2d]
    #[arg(long, value_name = "DURATION", value_parser = parse_span)]
    unused_for: Option<Duration>,
    /// Also remove uploads, and anything else that may exist nowhere else
    #[arg(long)]
    uploads: bool,
    /// Only show what would be removed, and why the rest is kept
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short, conflicts_with = "dry_run")]
    yes: bool,
    #[command(flatten)]
    options: CacheOptions,
}

/// What `evict --dry-run --json` prints for each revision, and for each directory outside of the cache.
#[derive(Serialize)]
struct Decided<'a> {
    /// Empty for a directory, as is its commit.
    repo: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<&'a str>,
    commit: &'a str,
    refs: &'a [String],
    size: u64,
    accessed: Option<String>,
    remove: bool,
    reason: &'static str,
}

const fn reason(verdict: EvictionVerdict) -> &'static str {
    match verdict {
        EvictionVerdict::Remove => "not used recently",
        EvictionVerdict::Keep(KeepReason::Upload) => "uploaded; --uploads removes it",
        EvictionVerdict::Keep(KeepReason::Irreplaceable) => {
            "cannot be downloaded again; --uploads removes it"
        }
        EvictionVerdict::Keep(KeepReason::Unanswered) => "the upstream Hub has not said whether it has it",
        EvictionVerdict::Keep(KeepReason::Growing) => "a download is running",
        EvictionVerdict::Keep(KeepReason::RecentlyUsed) => "used recently",
        EvictionVerdict::Keep(reason) => reason.label(),
        EvictionVerdict::FreesNothing => "other revisions need its content",
        EvictionVerdict::NotNeeded => "enough space is free without it",
    }
}

fn directory_reason(path: &str, verdict: EvictionVerdict) -> &'static str {
    match verdict {
        EvictionVerdict::Keep(KeepReason::Irreplaceable) if !path.starts_with(IMPORTED) => {
            "it may be impossible to prepare again; --uploads removes it"
        }
        EvictionVerdict::Keep(KeepReason::Irreplaceable) => "its source no longer has the same files",
        EvictionVerdict::Keep(KeepReason::Unanswered) => "its source cannot be read now",
        verdict => reason(verdict),
    }
}

impl EvictCommand {
    pub fn run(self) -> Result<u8> {
        let remover =
            Remover::Evict { unused_for: self.unused_for.unwrap_or(UNUSED_FOR), uploads: self.uploads };
        let removal = Removal::new(&self.options, remover, self.dry_run, self.yes)?;
        let report = removal.begin(Choice::Unused { free: self.free })?;
        let freed = report.freed();
        let too_little = self.free.filter(|wanted| freed < *wanted);
        if let Some(wanted) = too_little {
            let tip = if self.dry_run { "" } else { "; --dry-run shows why" };
            note(&format!("only {} of {} can be freed{tip}", bytes(freed), bytes(wanted)));
        }
        let has_no_gateway = |client: Client| client.ask(GetManaged {}).is_ok_and(|status| !status.gateway);
        let is_irreplaceable =
            |decision: &Decision| decision.verdict == EvictionVerdict::Keep(KeepReason::Irreplaceable);
        if report.decisions.iter().any(is_irreplaceable) {
            note(
                "what cannot be downloaded again stays; --uploads or `hfcache managed set --evict imports` lets it go",
            );
        } else if !report.outcomes.is_empty() && removal.client().is_some_and(has_no_gateway) {
            note("this cluster has no gateway, so it can only get again what was imported in place");
        }
        let status = if self.dry_run && !self.options.quiet {
            self.explain(&report)?
        } else if report.is_empty() && !self.options.json {
            note("there is nothing to remove");
            0
        } else {
            removal.finish(report)?
        };
        Ok(status.max(u8::from(too_little.is_some())))
    }

    fn explain(&self, report: &RemovalReport) -> Result<u8> {
        let RemovalReport { decisions, directory_decisions, .. } = report;
        if self.options.json {
            let all = decisions.iter().map(decided).chain(directory_decisions.iter().map(decided_directory));
            return print_json(&all.collect::<Vec<_>>()).map(|()| 0);
        }
        let now = now();
        for decision in decisions {
            let verb = if decision.verdict == EvictionVerdict::Remove { "remove" } else { "keep" };
            let refs = if decision.refs.is_empty() {
                String::new()
            } else {
                format!(" ({})", decision.refs.join(", "))
            };
            let used = decision.accessed.map_or_else(|| "never".into(), |at| ago(now, at));
            let name = escape(&format!("{}{refs}", short(&decision.repo, &decision.commit)));
            let size = bytes(decision.size);
            print(format!("{verb:<6}  {size:>10}  {used:<14}  {name}: {}", reason(decision.verdict)))?;
        }
        for DirectoryDecision { path, size, accessed, verdict, .. } in directory_decisions {
            let verb = if *verdict == EvictionVerdict::Remove { "remove" } else { "keep" };
            let (size, used, path) = (bytes(*size), ago(now, *accessed), escape(path));
            print(format!(
                "{verb:<6}  {size:>10}  {used:<14}  {path}: {}",
                directory_reason(&path, *verdict)
            ))?;
        }
        report.note_mirror();
        print(format!("Would free {}.", bytes(report.freed()))).map(|()| 0)
    }
}

fn decided_directory(decision: &DirectoryDecision) -> Decided<'_> {
    Decided {
        repo: String::new(),
        path: Some(&decision.path),
        commit: "",
        refs: &[],
        size: decision.size,
        accessed: Some(utc(decision.accessed)),
        remove: decision.verdict == EvictionVerdict::Remove,
        reason: directory_reason(&decision.path, decision.verdict),
    }
}

fn decided(decision: &Decision) -> Decided<'_> {
    Decided {
        repo: decision.repo.to_string(),
        path: None,
        commit: &decision.commit,
        refs: &decision.refs,
        size: decision.size,
        accessed: decision.accessed.map(utc),
        remove: decision.verdict == EvictionVerdict::Remove,
        reason: reason(decision.verdict),
    }
}
