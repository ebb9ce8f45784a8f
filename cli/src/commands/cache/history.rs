//! `hfcache log` and `hfcache prune`.

use super::{CacheOptions, managed, now, select, short};
use crate::commands::prelude::*;
use crate::commands::terminal::confirm;
use hfcache_base::meta::Timestamp;
use hfcache_cache::{LoggedCommit, PlainCache, PlainRepo, PruneRule, Pruned};
use hfcache_layout::{RepoAt, RepoId};
use hfcache_node::handlers::cache::prune::Prune;
use hfcache_node::units::{earlier, parse_span, parse_utc, utc};
use serde_json::{Value, json};
use std::num::NonZeroUsize;

fn find(cache: &PlainCache, at: &RepoAt) -> Result<PlainRepo> {
    if at.revision.is_some() {
        bail!("name the repository without a revision: {}", at.id);
    }
    select(cache, std::slice::from_ref(at))?.pop().with_context(|| format!("look up {at}"))
}

#[derive(Debug, Args)]
#[command(
    after_help = "UNIQUE is the content that no other commit has: removing the commit frees that much.\n\n\
    EXAMPLE:\n  hfcache log alice/thesis"
)]
pub struct LogCommand {
    /// Repository: org/name, datasets/org/name
    #[arg(value_name = "REPO")]
    repo: RepoAt,
    #[command(flatten)]
    options: CacheOptions,
}

impl LogCommand {
    pub fn run(self) -> Result<u8> {
        let repo = find(&self.options.open()?, &self.repo)?;
        let log = repo.log().with_context(|| format!("read {}", repo.id))?;
        if self.options.json {
            print_json(&log.iter().map(to_json).collect::<Value>())?;
        } else if self.options.quiet {
            log.iter().try_for_each(|entry| print(format!("{}@{}", repo.id, entry.commit)))?;
        } else {
            print(table(
                ["COMMIT", "TIME", ">SIZE", ">UNIQUE", "AUTHOR", "REFS", "TITLE"],
                log.iter().map(to_row),
            ))?;
        }
        Ok(0)
    }
}

fn to_json(entry: &LoggedCommit) -> Value {
    json!({
        "commit": entry.commit,
        "parent": entry.parent,
        "time": utc(entry.time),
        "author": entry.author,
        "title": entry.title,
        "branches": entry.branches,
        "tags": entry.tags,
        "bytes": entry.bytes,
        "unique_bytes": entry.unique_bytes,
        "pinned": entry.is_pinned,
    })
}

fn to_row(entry: &LoggedCommit) -> [String; 7] {
    let names = entry.branches.iter().chain(&entry.tags).map(String::as_str);
    let refs: Vec<&str> = names.chain(entry.is_pinned.then_some("(pinned)")).collect();
    [
        entry.commit.chars().take(8).collect(),
        utc(entry.time),
        bytes(entry.bytes),
        bytes(entry.unique_bytes),
        escape(entry.author.as_deref().unwrap_or("-")),
        escape(&refs.join(" ")),
        escape(entry.title.as_deref().unwrap_or("-")),
    ]
}

#[derive(Debug, Args)]
#[command(
    after_help = "Commits stay if they have a branch, a tag or a pin, or if a job uses them in a managed cache. \
    With both --keep and --older-than, a commit stays if either keeps it. Also removes files that were uploaded \
    more than an hour ago and never committed.\n\n\
    In a managed cache, the commits go to the trash. If your quota is full, your oldest files there are \
    deleted early.\n\n\
    EXAMPLES:\n  \
    hfcache prune alice/thesis --keep 3 --yes\n  \
    hfcache prune alice/thesis --older-than 30d --dry-run"
)]
pub struct PruneCommand {
    /// Repository: org/name, datasets/org/name
    #[arg(value_name = "REPO")]
    repo: RepoAt,
    /// Keep the newest N commits
    #[arg(long, value_name = "N", value_parser = parse_keep, required_unless_present = "older_than")]
    keep: Option<NonZeroUsize>,
    /// Only remove commits older than this: 12h, 30d, 2026-11-21 (UTC), 2026-11-21T04:00:00Z
    #[arg(long, value_name = "AGE", value_parser = parse_age)]
    older_than: Option<Timestamp>,
    /// Only show what would be removed
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short, conflicts_with = "dry_run")]
    yes: bool,
    #[command(flatten)]
    options: CacheOptions,
}

fn parse_keep(text: &str) -> Result<NonZeroUsize, &'static str> {
    text.parse().map_err(|_| "expected a number of at least 1; `hfcache rm` removes a whole repository")
}

fn parse_age(text: &str) -> Result<Timestamp, &'static str> {
    let date = parse_utc(text).or_else(|| parse_utc(&format!("{text}T00:00:00Z")));
    date.or_else(|| Some(earlier(now(), parse_span(text).ok()?)))
        .ok_or("expected a duration like 30d, or a date like 2026-11-21")
}

impl PruneCommand {
    pub fn run(self) -> Result<u8> {
        let cache = self.options.open()?;
        let repo = find(&cache, &self.repo)?;
        let node = managed(&cache)?;
        let rule = PruneRule::Old {
            keep: self.keep.map_or(1, NonZeroUsize::get),
            before: self.older_than.unwrap_or(Timestamp(i64::MAX)),
        };
        let prune = |dry_run: bool| -> Result<Pruned> {
            match &node {
                Some(node) => node.client.ask(Prune { repo: repo.id.clone(), rule, dry_run, user: None }),
                None => repo.prune(rule, now(), dry_run).with_context(|| format!("prune {}", repo.id)),
            }
        };
        if !self.dry_run
            && !self.yes
            && let Some(what) = summary(&prune(true)?)
            && !confirm(&format!("Remove {what} from {}?", repo.id))?
        {
            note("nothing was removed");
            return Ok(1);
        }
        self.show(&repo.id, &prune(self.dry_run)?).map(|()| 0)
    }

    fn show(&self, repo: &RepoId, pruned: &Pruned) -> Result<()> {
        if self.options.json {
            let mut json = serde_json::to_value(pruned)?;
            json["repo"] = repo.to_string().into();
            json["dry_run"] = self.dry_run.into();
            return print_json(&json);
        }
        if self.options.quiet {
            return pruned.commits.iter().try_for_each(|commit| print(format!("{repo}@{commit}")));
        }
        for commit in &pruned.commits {
            print(format!("remove  {}", short(repo, commit)))?;
        }
        for (commit, reason) in &pruned.kept {
            print(format!("keep    {}  ({reason})", short(repo, commit)))?;
        }
        print(match summary(pruned) {
            Some(what) if self.dry_run => format!("Would remove {what}."),
            Some(what) => format!("Removed {what}."),
            None => format!("{repo} has no uploaded commits to remove."),
        })
    }
}

/// Says in words what is pruned; `None` if nothing goes.
fn summary(pruned: &Pruned) -> Option<String> {
    let commits = count(pruned.commits.len() as u64, "commit", "commits");
    let size = bytes(pruned.bytes);
    match pruned.uncommitted {
        0 if pruned.commits.is_empty() => None,
        0 => Some(format!("{commits} ({size})")),
        files => {
            Some(format!("{commits} and {} ({size})", count(files, "uncommitted file", "uncommitted files")))
        }
    }
}
