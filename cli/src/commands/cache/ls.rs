//! `hfcache ls`.

use super::summary::{Summary, is_readable, summarize};
use super::{CacheOptions, ago, copies, now, require_commit, scan, select};
use crate::commands::prelude::*;
use clap::ValueEnum;
use hfcache_base::meta::Timestamp;
use hfcache_hub::{
    CachedRepo, CachedRevision, CommitSource, Origin, PlainCache, PlainRepo, RepoAt, WeightSet,
};
use hfcache_node::describe::{describe_origin, describe_pin};
use hfcache_node::handlers::cache::copies::{LocalCopies, LocalCopy};
use hfcache_node::units::{list, utc};
use std::cmp::Reverse;
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Sort {
    /// By name
    Name,
    /// Largest first
    Size,
    /// Least recently used first
    Used,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Content that several revisions share counts once. Jobs fetch only the files that they load, \
    so STATE says how many files of main are here, and which formats. If it says damaged, run `hfcache verify`. \
    Access times are accurate to a \
    day.\n\n\
    For a repository with more than 1,000 files, the table takes the size from the cluster's counters and the last use from a \
    sample, and does not show downloads. Name the repository or add --json to look at every file.\n\n\
    EXAMPLES:\n  \
    hfcache ls\n  \
    hfcache ls --sort size\n  \
    hfcache ls datasets/org/name@main\n  \
    hfcache ls org/name --copies\n  \
    hfcache ls --cache ~/.cache/huggingface/hub --json"
)]
pub struct LsCommand {
    /// Show the revisions and files of these repositories: org/name, datasets/org/name, with @REVISION for
    /// only one
    #[arg(value_name = "REPO")]
    repos: Vec<RepoAt>,
    /// Order of the repositories
    #[arg(long, value_enum, default_value_t = Sort::Name)]
    sort: Sort,
    /// Show which nodes have the repositories on their own disks, and how much of them
    #[arg(long, conflicts_with = "quiet")]
    copies: bool,
    #[command(flatten)]
    options: CacheOptions,
}

#[derive(Serialize)]
struct ListedRepo<'a> {
    repo: String,
    kind: &'static str,
    size: u64,
    file_count: u64,
    accessed: Option<String>,
    /// Whether all revisions are pinned.
    pinned: bool,
    downloading: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    copies: Option<&'a [LocalCopy]>,
    revisions: Vec<ListedRevision<'a>>,
}

#[derive(Serialize)]
struct ListedRevision<'a> {
    commit: &'a str,
    refs: &'a [String],
    /// Why some of them do not follow the upstream Hub.
    behind: &'a [String],
    size: u64,
    accessed: Option<String>,
    pinned: bool,
    /// `null` if nobody knows.
    complete: Option<bool>,
    missing: Option<u64>,
    weights: &'a [WeightSet],
    /// Branches that a pin keeps at this commit.
    held: Vec<&'a str>,
    /// Known in a managed cache.
    pinned_by: BTreeSet<u32>,
    origin: Option<&'a Origin>,
    #[serde(skip_serializing_if = "Option::is_none")]
    files: Option<Vec<ListedContent<'a>>>,
}

#[derive(Serialize)]
struct ListedContent<'a> {
    path: &'a str,
    size: u64,
    etag: Option<&'a str>,
}

impl LsCommand {
    pub fn run(self) -> Result<u8> {
        let cache = self.options.open()?;
        let selected = select(&cache, &self.repos)?;
        let detailed = !self.repos.is_empty();
        if self.options.quiet && !detailed && self.sort == Sort::Name {
            let is_listed =
                |repo: &&PlainRepo| is_readable(repo) || !scan(std::slice::from_ref(repo)).is_empty();
            let names: BTreeSet<_> = selected.iter().filter(is_listed).map(|repo| &repo.id).collect();
            return names.into_iter().try_for_each(print).map(|()| 0);
        }
        let mut repos = if detailed || self.options.json {
            scan(&selected).into_iter().map(Summary::from).collect()
        } else {
            summarize(&cache, &selected)
        };
        for at in self.repos.iter().filter(|at| at.revision.is_some()) {
            self.narrow(&cache, &mut repos, at)?;
        }
        match self.sort {
            Sort::Name => repos.sort_by(|a, b| a.repo.id.cmp(&b.repo.id)),
            Sort::Size => repos.sort_by_key(|summary| Reverse(summary.size)),
            Sort::Used => repos.sort_by_key(|summary| summary.repo.accessed()),
        }
        let copies = self.copies.then(|| copies::ask(&cache)).transpose()?;
        if self.options.json {
            let all: Vec<_> = repos.iter().map(|of| listed(&of.repo, detailed, copies.as_ref())).collect();
            return print_json(&all).map(|()| 0);
        }
        if let Some(copies) = copies.filter(|_| !repos.is_empty()) {
            return repos
                .iter()
                .try_for_each(|of| print_copies(of, copies_of(&of.repo, &copies)))
                .map(|()| 0);
        }
        if self.options.quiet {
            for Summary { repo, .. } in &repos {
                if detailed {
                    repo.revisions.iter().try_for_each(|of| print(format!("{}@{}", repo.id, of.commit)))
                } else {
                    print(&repo.id)
                }?;
            }
            return Ok(0);
        }
        if detailed { repos.iter().try_for_each(|of| print_repo(&of.repo)) } else { print_table(&repos) }
            .map(|()| 0)
    }

    /// Leaves out the other revisions, unless the repository is also named without one.
    fn narrow(&self, cache: &PlainCache, repos: &mut [Summary], at: &RepoAt) -> Result<()> {
        let all: Vec<&RepoAt> = self.repos.iter().filter(|other| other.id == at.id).collect();
        let Some(summary) = repos.iter_mut().find(|of| of.repo.id == at.id) else { return Ok(()) };
        let mut commits = Vec::new();
        for other in all {
            let Some(revision) = &other.revision else { return Ok(()) };
            commits.push(require_commit(&cache.repo(at.id.clone()), other, revision)?);
        }
        summary.repo.revisions.retain(|revision| commits.contains(&revision.commit));
        summary.size = summary.repo.size();
        Ok(())
    }
}

fn listed_revision<'a>(
    repo: &CachedRepo,
    revision: &'a CachedRevision,
    detailed: bool,
) -> ListedRevision<'a> {
    let files = revision.files.iter();
    let files =
        files.map(|file| ListedContent { path: &file.path, size: file.size, etag: file.etag.as_deref() });
    ListedRevision {
        commit: &revision.commit,
        refs: &revision.refs,
        behind: &revision.behind,
        size: revision.size(),
        accessed: revision.accessed().map(utc),
        pinned: repo.pins.keep(&revision.commit),
        complete: revision.complete(),
        missing: revision.missing,
        weights: &revision.weights,
        held: revision.refs.iter().map(String::as_str).filter(|name| repo.pins.hold(name)).collect(),
        pinned_by: repo.pins.on(&revision.commit).filter_map(|pin| pin.owner).collect(),
        origin: revision.origin.as_ref(),
        files: detailed.then(|| files.collect()),
    }
}

fn copies_of<'a>(repo: &CachedRepo, all: &'a LocalCopies) -> &'a [LocalCopy] {
    all.get(&repo.id.to_string()).map_or(&[], Vec::as_slice)
}

fn listed<'a>(repo: &'a CachedRepo, detailed: bool, copies: Option<&'a LocalCopies>) -> ListedRepo<'a> {
    ListedRepo {
        repo: repo.id.to_string(),
        kind: repo.id.kind.plural(),
        size: repo.size(),
        file_count: repo.files(),
        accessed: repo.accessed().map(utc),
        pinned: repo.pins.all(),
        downloading: repo.downloads.iter().any(|download| download.locked),
        copies: copies.map(|all| copies_of(repo, all)),
        revisions: repo.revisions.iter().map(|revision| listed_revision(repo, revision, detailed)).collect(),
    }
}

/// `main, v1.0, 2 without a branch`.
fn revisions(repo: &CachedRepo) -> String {
    let refs = repo.revisions.iter().flat_map(|revision| &revision.refs);
    let mut shown: Vec<String> = refs.map(|name| escape(name)).collect();
    match repo.revisions.iter().filter(|revision| revision.refs.is_empty()).count() {
        0 => {}
        others => shown.push(format!("{others} without a branch")),
    }
    shown.join(", ")
}

/// `download, upload`.
fn origins(repo: &CachedRepo) -> String {
    let word = |revision: &CachedRevision| match &revision.origin.as_ref()?.source {
        CommitSource::Upstream { .. } => Some("download"),
        CommitSource::Bundle { .. } => Some("bundle"),
        CommitSource::Import { .. } => Some("import"),
        CommitSource::Upload => Some("upload"),
        CommitSource::Unmanaged => None,
    };
    let words: BTreeSet<&str> = repo.revisions.iter().filter_map(word).collect();
    if words.is_empty() { "-".into() } else { list(words) }
}

fn used(at: Option<Timestamp>) -> String {
    at.map_or_else(|| "-".into(), |at| ago(now(), at))
}

/// `2 of 5 files (safetensors)`. Jobs fetch only what they load, so that is no fault.
fn cached_part(revision: &CachedRevision) -> Option<String> {
    let missing = revision.missing.filter(|missing| *missing > 0)?;
    let files = match revision.listed {
        Some(all) => format!("{} of {}", all.saturating_sub(missing), count(all, "file", "files")),
        None => "some files".into(),
    };
    if revision.weights.is_empty() {
        return Some(files);
    }
    let formats = Vec::from_iter(WeightSet::cached_formats(&revision.weights));
    let formats = if formats.is_empty() { "weights missing".into() } else { escape(&formats.join(", ")) };
    Some(format!("{files} ({formats})"))
}

fn state(repo: &CachedRepo) -> String {
    let mut state = Vec::new();
    let pinned = repo.revisions.iter().filter(|revision| repo.pins.keep(&revision.commit)).count();
    match pinned {
        0 => {}
        _ if pinned == repo.revisions.len() => state.push("pinned".into()),
        _ => state.push(format!("{pinned} pinned")),
    }
    if repo.revisions.iter().any(|revision| revision.dangling > 0) {
        state.push("damaged".into());
    }
    let main = repo.revisions.iter().find(|revision| revision.refs.iter().any(|name| name == "main"));
    state.extend(main.or(repo.revisions.first()).and_then(cached_part));
    if repo.downloads.iter().any(|download| download.locked) {
        state.push("downloading".into());
    }
    if repo.revisions.iter().any(|revision| !revision.behind.is_empty()) {
        state.push("behind".into());
    }
    state.join(", ")
}

fn print_table(repos: &[Summary]) -> Result<()> {
    if repos.is_empty() {
        return print("the cache is empty; `hfcache import DIR` copies an existing one");
    }
    let row = |Summary { repo, size, files }: &Summary| {
        [
            repo.id.to_string(),
            bytes(*size),
            files.to_string(),
            used(repo.accessed()),
            revisions(repo),
            origins(repo),
            state(repo),
        ]
    };
    print(table(
        ["REPOSITORY", ">SIZE", ">FILES", "LAST USED", "REVISIONS", "ORIGIN", "STATE"],
        repos.iter().map(row),
    ))?;
    for revision in repos.iter().flat_map(|summary| &summary.repo.revisions) {
        revision.behind.iter().for_each(|reason| note(&escape(reason)));
    }
    let total = repos.iter().map(|summary| summary.size).sum();
    print(format!("{}, {}", count(repos.len() as u64, "repository", "repositories"), bytes(total)))
}

fn print_copies(of: &Summary, copies: &[LocalCopy]) -> Result<()> {
    let nodes = count(copies.len() as u64, "node", "nodes");
    print(format!("{}  {}, copies on {nodes}", of.repo.id, bytes(of.size)))?;
    for LocalCopy { node, name, bytes: size, percent } in copies {
        print(format!("  {:>10}  {:>3}%  {} ({node})", bytes(*size), percent, escape(name)))?;
    }
    Ok(())
}

fn print_repo(repo: &CachedRepo) -> Result<()> {
    print(format!("{}  {} in {}", repo.id, bytes(repo.size()), count(repo.files(), "file", "files")))?;
    for revision in &repo.revisions {
        let mut details = vec![format!("last used {}", used(revision.accessed()))];
        details.extend(repo.pins.on(&revision.commit).map(describe_pin));
        details.dedup();
        match (revision.dangling, revision.missing) {
            (0, Some(0)) => details.push("complete".into()),
            (0, _) => details.extend(cached_part(revision)),
            (dangling, _) => details.push(format!("{} without content", count(dangling, "link", "links"))),
        }
        let refs = if revision.refs.is_empty() {
            String::new()
        } else {
            format!(" ({})", escape(&revision.refs.join(", ")))
        };
        print(format!("  {}{refs}  {}", revision.commit, details.join(", ")))?;
        revision.origin.iter().try_for_each(|origin| print(format!("    {}", describe_origin(origin))))?;
        revision.behind.iter().try_for_each(|reason| print(format!("    {}", escape(reason))))?;
        for file in &revision.files {
            print(format!("    {:>10}  {}", bytes(file.size), escape(&file.path)))?;
        }
        for set in revision.weights.iter().filter(|set| set.cached < set.files) {
            print(format!("    could be fetched: {} ({})", escape(&set.pattern), bytes(set.bytes)))?;
        }
    }
    Ok(())
}
