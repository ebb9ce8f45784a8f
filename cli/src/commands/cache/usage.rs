//! `hfcache usage`.

use crate::commands::prelude::*;
use crate::parse::{optional_time, parse_end, parse_past};
use clap::ValueEnum;
use hfcache_cache::{UsageGrouping, UsageQuery, UsageReport, UsageRow};
use hfcache_layout::{RepoAt, unix_seconds};
use hfcache_node::handlers::cache::usage::{GetUsage, ROWS_MAX};
use hfcache_node::units::{list, span};
use std::collections::BTreeSet;

/// Rows of a table, unless the user wants more.
const TABLE_ROWS: usize = 100;
/// Most names in a cell of a table.
const CELL_NAMES: usize = 2;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum By {
    Model,
    User,
    Job,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Covers loads by name, by path and offline, on all nodes. You see your own loads; root and curators \
    see all. A job is identified by its ID in Slurm, PBS or LSF, or by HFCACHE_JOB. Outside of these, each command \
    that you start in a shell counts as one job.\n\n\
    The exit status is 1 if loads may be missing, or if a lock file would not repeat the job.\n\n\
    EXAMPLES:\n  \
    hfcache usage --since 30d\n  \
    hfcache usage org/model                      who has loaded it\n  \
    hfcache usage --by job --user alice --json\n  \
    hfcache usage --job 4711 --lock >models.lock"
)]
pub struct UsageCommand {
    /// Only these repositories: org/name, datasets/org/name
    #[arg(value_name = "REPO")]
    repos: Vec<RepoAt>,
    /// Print one row for each model, user or job [default: model; user with REPO; job with --job]
    #[arg(long, value_enum)]
    by: Option<By>,
    /// Only this user, by name or ID
    #[arg(long)]
    user: Option<String>,
    /// Only this job, or all tasks of this array
    #[arg(long)]
    job: Option<String>,
    /// From this time on: 2027-01-01, or how long ago: 30d
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Up to this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Most rows [default: 100; with --json 100000]
    #[arg(long, value_name = "ROWS")]
    limit: Option<usize>,
    /// Print a lock file with the commits that the job has loaded, for `hfcache env --lock`
    #[arg(long, requires = "job", conflicts_with_all = ["by", "limit", "json"])]
    lock: bool,
    #[command(flatten)]
    client: Client,
}

impl UsageCommand {
    pub fn run(self) -> Result<u8> {
        let mut rows = Vec::new();
        let request = GetUsage { query: self.query()?, of_user: self.user.clone(), user: None };
        let mut failure = None;
        // Other progress only shows that the node is alive.
        let reply = self.client.ask_json(request, |some| {
            if some.is_array() {
                match parse::<Vec<UsageRow>>(some) {
                    Ok(some) => rows.extend(some),
                    Err(error) => failure = Some(error),
                }
            }
        })?;
        failure.map_or(Ok(()), Err)?;
        let report = UsageReport { rows, ..parse(reply)? };
        let mut is_complete = report.unreadable == 0 && report.silent_nodes.is_empty();
        if self.client.json {
            print_json(&report)?;
        } else if report.keep_seconds == 0 {
            bail!(
                "this cluster keeps no record of use; root turns it on with `hfcache managed set --keep-usage 365d`"
            );
        } else if self.lock {
            is_complete &= self.print_lock(&report)?;
        } else {
            print(describe(&report))?;
        }
        if !report.silent_nodes.is_empty() {
            note(&escape(&format!(
                "the last loads on {} may be missing, because there was no answer",
                list(&report.silent_nodes)
            )));
        }
        if report.unreadable > 0 {
            note(&format!(
                "{} of the record cannot be read; see `hfcache fsck`",
                count(report.unreadable, "part", "parts")
            ));
        }
        Ok(u8::from(!is_complete))
    }

    fn query(&self) -> Result<UsageQuery> {
        if let Some(at) = self.repos.iter().find(|at| at.revision.is_some()) {
            bail!("leave out the revision of {at}; `--by job` shows the commits");
        }
        let since = optional_time(self.since.as_deref(), parse_past)?;
        let until = optional_time(self.until.as_deref(), parse_end)?;
        if since.zip(until).is_some_and(|(since, until)| since > until) {
            bail!("--since is later than --until");
        }
        let by = match self.by {
            Some(By::Job) => UsageGrouping::Job,
            None if self.job.is_some() => UsageGrouping::Job,
            Some(By::User) => UsageGrouping::User,
            None if !self.repos.is_empty() => UsageGrouping::User,
            Some(By::Model) | None => UsageGrouping::Model,
        };
        Ok(UsageQuery {
            by,
            repos: self.repos.iter().map(|at| at.id.clone()).collect(),
            job: self.job.clone(),
            since: since.map(unix_seconds),
            until: until.map(unix_seconds),
            limit: self.limit.unwrap_or(if self.client.json || self.lock { ROWS_MAX } else { TABLE_ROWS }),
            ..UsageQuery::default()
        })
    }

    /// Returns whether the lock file names every commit that the job has loaded.
    fn print_lock(&self, report: &UsageReport) -> Result<bool> {
        let job = escape(self.job.as_deref().unwrap_or_default());
        let users: BTreeSet<_> = report.rows.iter().filter_map(|row| row.user.as_deref()).collect();
        if users.len() > 1 {
            bail!("{} have a job {job}; choose one with --user", escape(&list(users)));
        }
        let unnamed = report.rows.iter().filter(|row| row.commit.is_none()).find_map(|row| row.repo.as_ref());
        if let Some(repo) = unnamed {
            note(&format!(
                "a commit of {repo} is left out, because it was removed before the node could name it"
            ));
        }
        let moved = report.moved_names();
        for name in &moved {
            note(&escape(&format!(
                "{name} has meant several commits, and gets the first; if the name of the job was used again, choose one run with --since"
            )));
        }
        if report.omitted > 0 {
            bail!("the job has loaded too many commits for one lock file; name some repositories");
        }
        let lock = report.lock_file();
        if lock.lines().is_empty() {
            bail!("the record has no loads of a job {job}; `hfcache usage --by job` lists the jobs");
        }
        let first = report.total.first.as_deref().unwrap_or_default();
        print(format!(
            "# What job {job} has loaded, from {first} on.\n# Use it with: eval \"$(hfcache env --lock FILE)\"\n{lock}"
        ))?;
        Ok(unnamed.is_none() && moved.is_empty())
    }
}

/// `a, b and 3 more`.
fn some(names: &[String]) -> String {
    let shown = escape(&names[..names.len().min(CELL_NAMES)].join(", "));
    match names.len() {
        0 => "-".into(),
        all if all > CELL_NAMES => format!("{shown} and {} more", all - CELL_NAMES),
        _ => shown,
    }
}

fn text(value: &Option<String>) -> String {
    value.as_deref().map_or_else(|| "-".into(), escape)
}

fn size(n: u64) -> String {
    if n == 0 { "-".into() } else { bytes(n) }
}

/// Who has loaded something, and when.
pub(super) fn users_table(rows: &[UsageRow]) -> String {
    let row = |of: &UsageRow| [text(&of.user), of.jobs.to_string(), text(&of.first), text(&of.last)];
    table(["USER", ">JOBS", "FIRST LOAD", "LAST LOAD"], rows.iter().map(row))
}

fn rows_table(by: UsageGrouping, rows: &[UsageRow]) -> String {
    let row = |of: &UsageRow, name, number: u64| {
        let [loaded, downloaded] = [of.loaded_bytes, of.downloaded_bytes].map(size);
        let [licenses, code] = [&of.licenses, &of.code_files].map(|names| some(names));
        [
            text(name),
            number.to_string(),
            of.jobs.to_string(),
            loaded,
            downloaded,
            text(&of.last),
            licenses,
            code,
        ]
    };
    let head = |name, number| {
        [name, number, ">JOBS", ">LOADED", ">DOWNLOADED", "LAST LOAD", "LICENSE", "CAN RUN CODE"]
    };
    let of_job = |of: &UsageRow| {
        let commit = of.commit.as_deref().map_or("-", |commit| commit.get(..8).unwrap_or(commit));
        let own = format!("{}@", of.repo.as_deref().unwrap_or_default());
        let names: Vec<_> =
            of.names.iter().map(|name| name.strip_prefix(&own).unwrap_or(name).to_owned()).collect();
        let [names, licenses, code] = [&names, &of.licenses, &of.code_files].map(|names| some(names));
        [
            text(&of.job),
            text(&of.user),
            text(&of.repo),
            names,
            escape(commit),
            size(of.loaded_bytes),
            text(&of.last),
            licenses,
            code,
        ]
    };
    match by {
        UsageGrouping::Model => {
            table(head("REPOSITORY", ">USERS"), rows.iter().map(|of| row(of, &of.repo, of.users)))
        }
        UsageGrouping::User => {
            table(head("USER", ">REPOS"), rows.iter().map(|of| row(of, &of.user, of.repos)))
        }
        UsageGrouping::Job => table(
            [
                "JOB",
                "USER",
                "REPOSITORY",
                "NAME",
                "COMMIT",
                ">LOADED",
                "LAST LOAD",
                "LICENSE",
                "CAN RUN CODE",
            ],
            rows.iter().map(of_job),
        ),
    }
}

fn describe(report: &UsageReport) -> String {
    let UsageReport { by, is_own, keep_seconds, total, rows, omitted, .. } = report;
    if rows.is_empty() && *omitted == 0 {
        let whose = if *is_own { " of yours" } else { "" };
        return format!("The record has no such loads{whose}. It goes back up to {}.", span(*keep_seconds));
    }
    let mut lines = vec![rows_table(*by, rows)];
    if *omitted > 0 {
        lines.push(format!("{} not shown; see --limit.", count(*omitted, "more row is", "more rows are")));
    }
    let who = if *is_own { "yours".into() } else { count(total.users, "user", "users") };
    let downloaded = if *by == UsageGrouping::Job {
        String::new()
    } else {
        format!(", and {} were downloaded", bytes(total.downloaded_bytes))
    };
    lines.push(format!(
        "{} of {who} loaded {} from {}{downloaded}.",
        count(total.jobs, "job", "jobs"),
        bytes(total.loaded_bytes),
        count(total.repos, "repository", "repositories"),
    ));
    lines.join("\n")
}
