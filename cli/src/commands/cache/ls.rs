//! `hfcache ls`.

use super::readers::{self, ReaderNames};
use super::summary::summarize;
use super::{CacheOptions, ago, copies, node_with_cache, now, readable, require_commit, scan, select_stored};
use crate::commands::prelude::*;
use clap::ValueEnum;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::views::BY_NAME;
use hfcache_cache::{
    Availability, CachedPart, CachedRepo, CachedRevision, PlainCache, PlainRepo, RepoSummary,
};
use hfcache_layout::paths::BLOBS;
use hfcache_layout::{Origin, ReaderList, RepoAt, RepoId, WeightSet};
use hfcache_node::describe::{describe_origin, describe_pin};
use hfcache_node::handlers::cache::copies::{LocalCopies, LocalCopy};
use hfcache_node::handlers::cache::questions::GetRefs;
use hfcache_node::handlers::cache::withdraw::ListWithdrawals;
use hfcache_node::units::{list, utc};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Sort {
    Name,
    Size,
    Used,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Jobs only download the files that they load, so the column STATE says how many files of the branch main \
    are in the cache, and in which formats. It also names the readers of a private repository. If it says \"damaged\", run \
    `hfcache verify`. Content that several revisions share counts once.\n\n\
    The table also has the models that were imported in place and are not stored, and it counts the evicted ones. Scripts can \
    rely on --quiet and --json to list only what is stored.\n\n\
    For a repository with more than 100 files or many revisions, the table relies on counters and samples, and does not show \
    downloads. Name the repository or add --json to look at every file.\n\n\
    EXAMPLES:\n  \
    hfcache ls\n  \
    hfcache ls --all\n  \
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
    /// List everything that is not stored, too: evicted repositories, and those that were imported in place
    #[arg(long, conflicts_with_all = ["repos", "json", "copies"])]
    all: bool,
    /// Sort by name, with the largest first, or with the least recently used first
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
    /// `null` is everybody.
    readers: Option<ReaderList>,
    /// The reason; `null` unless it is withdrawn.
    withdrawn: Option<String>,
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

/// The reasons, by the names of their repositories in lower case.
struct Withdrawn(BTreeMap<String, String>);

impl Withdrawn {
    /// Asks the node for the withdrawals. Only a managed cache has any.
    fn ask(cache: &PlainCache) -> Self {
        let all =
            node_with_cache(cache.path()).and_then(|node| node.client.ask(ListWithdrawals::default()).ok());
        Self(all.into_iter().flatten().map(|listed| (listed.repo.to_lowercase(), listed.reason)).collect())
    }

    fn reason(&self, id: &RepoId) -> Option<String> {
        self.0.get(&id.to_string().to_lowercase()).cloned()
    }

    /// Like [`select_stored`], whose advice on how to get a repository is wrong if that is withdrawn.
    fn select(&self, cache: &PlainCache, wanted: &[RepoAt]) -> Result<Vec<PlainRepo>> {
        for at in wanted {
            if let Some(reason) = self.reason(&at.id)
                && select_stored(cache, std::slice::from_ref(at)).is_err()
            {
                bail!(
                    "{at} is not stored, and nobody can load it, because it is withdrawn: {}",
                    escape(&reason)
                );
            }
        }
        select_stored(cache, wanted)
    }
}

impl LsCommand {
    pub fn run(self) -> Result<u8> {
        let cache = self.options.open()?;
        let detailed = !self.repos.is_empty();
        if self.options.quiet && !detailed && !self.all && self.sort == Sort::Name {
            let names: BTreeSet<_> =
                readable(&cache)?.into_iter().filter(is_stored).map(|repo| repo.id).collect();
            return names.into_iter().try_for_each(print).map(|()| 0);
        }
        let withdrawn = Withdrawn::ask(&cache);
        let copies = if self.copies { Some(copies::ask(&cache)?) } else { None };
        if !detailed && !self.options.json {
            let mut repos = summarize(&cache)?;
            let unlisted = repos.iter().filter(|(_, repo)| !self.lists(repo.availability)).count() as u64;
            repos.retain(|(_, repo)| self.lists(repo.availability));
            self.sort(&mut repos, |(id, summary)| (id.clone(), summary.size, summary.used));
            let shown = repos.iter().filter(|(id, _)| withdrawn.reason(id).is_some()).count();
            if shown < withdrawn.0.len() && !self.options.quiet {
                note(
                    "withdrawn repositories that are not stored are left out; `hfcache withdraw` lists them",
                );
            }
            return match copies {
                Some(copies) if !repos.is_empty() => {
                    repos.iter().try_for_each(|(id, of)| print_copies(id, of.size, &copies))
                }
                _ if self.options.quiet => repos.iter().try_for_each(|(id, _)| print(id)),
                _ if repos.is_empty() && unlisted == 0 => print(describe_empty(&cache)),
                _ => print_table(&repos, &withdrawn, unlisted),
            }
            .map(|()| 0);
        }
        let mut repos = Vec::new();
        for repo in if detailed { withdrawn.select(&cache, &self.repos)? } else { readable(&cache)? } {
            let scanned = match self.named_commits(&cache, &repo)? {
                Some(commits) => Some(
                    self.scan_some(&cache, &repo, commits).with_context(|| format!("read {}", repo.id))?,
                ),
                None => scan(std::slice::from_ref(&repo)).pop(),
            };
            let Some(scanned) = scanned else { continue };
            match scanned.without_looks() {
                Some(stored) => repos.push(stored),
                None if detailed => {
                    let at = self.repos.iter().find(|at| at.id.is_spelled_like(&repo.id));
                    let name = at.map_or_else(|| repo.id.to_string(), ToString::to_string);
                    bail!("{name} is not in the cache; `hfcache pull {name}` downloads it");
                }
                None => {}
            }
        }
        self.sort(&mut repos, |repo| (repo.id.clone(), repo.size(), repo.accessed()));
        let readers = |repo: &CachedRepo| readers::of(&cache.repo(repo.id.clone()));
        if self.options.json {
            let all: Vec<_> = repos
                .iter()
                .map(|repo| ListedRepo {
                    withdrawn: withdrawn.reason(&repo.id),
                    ..listed(repo, readers(repo), detailed, copies.as_ref())
                })
                .collect();
            return print_json(&all).map(|()| 0);
        }
        for repo in &repos {
            match &copies {
                Some(copies) => print_copies(&repo.id, repo.size(), copies),
                None if self.options.quiet => {
                    repo.revisions.iter().try_for_each(|of| print(format!("{}@{}", repo.id, of.commit)))
                }
                None => print_repo(repo, &readers(repo), withdrawn.reason(&repo.id)),
            }?;
        }
        Ok(0)
    }

    /// Scripts search the table for the name of a model to see whether it was evicted.
    const fn lists(&self, availability: Availability) -> bool {
        match availability {
            Availability::Stored => true,
            Availability::InPlace => self.all || !self.options.quiet && !self.copies,
            Availability::Evicted | Availability::Described => self.all,
        }
    }

    /// `key` gives the name, the size and the last use.
    fn sort<T>(&self, repos: &mut [T], key: impl Fn(&T) -> (RepoId, u64, Option<Timestamp>)) {
        match self.sort {
            Sort::Name => repos.sort_by_cached_key(|repo| key(repo).0),
            Sort::Size => repos.sort_by_cached_key(|repo| Reverse(key(repo).1)),
            Sort::Used => repos.sort_by_cached_key(|repo| key(repo).2),
        }
    }

    fn scan_some(
        &self,
        cache: &PlainCache,
        repo: &PlainRepo,
        commits: BTreeSet<String>,
    ) -> Result<CachedRepo> {
        let known =
            node_with_cache(cache.path()).and_then(|node| node.ask(&repo.id, GetRefs(commits.clone())).ok());
        let mut scanned = repo.scan_some(commits, &known.map_or_else(|| repo.refs(), Ok)?)?;
        // The text only needs them to tell a first download from a mere look.
        if self.options.json || scanned.revisions.iter().all(|revision| revision.files.is_empty()) {
            scanned.downloads = repo.downloads()?;
        }
        Ok(scanned)
    }

    /// The commits that the user has named. `None` unless the repository is only named with revisions.
    fn named_commits(&self, cache: &PlainCache, repo: &PlainRepo) -> Result<Option<BTreeSet<String>>> {
        let mut commits = BTreeSet::new();
        for at in self.repos.iter().filter(|at| cache.find(&at.id).is_ok_and(|named| named.id == repo.id)) {
            let Some(revision) = &at.revision else { return Ok(None) };
            commits.insert(require_commit(repo, at, revision)?);
        }
        Ok(Some(commits).filter(|commits| !commits.is_empty()))
    }
}

/// Whether the cache has more than the description of a repository. Only one without blobs needs a scan.
fn is_stored(repo: &PlainRepo) -> bool {
    repo.dir().join(BLOBS).read_dir().is_ok_and(|mut blobs| blobs.next().is_some())
        || !repo.scan().is_ok_and(|scanned| scanned.without_looks().is_none())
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

fn copies_of<'a>(id: &RepoId, all: &'a LocalCopies) -> &'a [LocalCopy] {
    all.get(&id.to_string()).map_or(&[], Vec::as_slice)
}

fn listed<'a>(
    repo: &'a CachedRepo,
    readers: Option<ReaderList>,
    detailed: bool,
    copies: Option<&'a LocalCopies>,
) -> ListedRepo<'a> {
    ListedRepo {
        repo: repo.id.to_string(),
        kind: repo.id.kind.plural(),
        size: repo.size(),
        file_count: repo.files(),
        accessed: repo.accessed().map(utc),
        pinned: repo.pins.all(),
        downloading: repo.downloads.iter().any(|download| download.locked),
        readers,
        withdrawn: None,
        copies: copies.map(|all| copies_of(&repo.id, all)),
        revisions: repo.revisions.iter().map(|revision| listed_revision(repo, revision, detailed)).collect(),
    }
}

/// `main, v1.0, 2 without a branch`.
fn revisions(repo: &RepoSummary) -> String {
    let mut shown: Vec<String> = repo.refs.iter().map(|name| escape(name)).collect();
    match repo.unnamed {
        Some(0) => {}
        Some(others) => shown.push(format!("{others} without a branch")),
        None => shown.push(format!("and more ({})", count(repo.revisions, "revision", "revisions"))),
    }
    shown.join(", ")
}

fn used(at: Option<Timestamp>) -> String {
    at.map_or_else(|| "-".into(), |at| ago(now(), at))
}

/// `2 of 5 files (safetensors)`. Jobs fetch only what they load, so that is no fault.
fn cached_part(part: CachedPart, formats: &BTreeSet<String>) -> String {
    let files = match part.listed {
        Some(all) => format!("{} of {}", all.saturating_sub(part.missing), count(all, "file", "files")),
        None => "some files".into(),
    };
    match formats.iter().map(String::as_str).collect::<Vec<_>>().join(", ") {
        _ if !part.has_weights => files,
        formats if formats.is_empty() && part.is_in_place => {
            format!("{files} (weights in the imported folder)")
        }
        formats if formats.is_empty() => format!("{files} (weights missing)"),
        formats => format!("{files} ({})", escape(&formats)),
    }
}

fn state(repo: &RepoSummary, names: &ReaderNames) -> String {
    let mut state = Vec::new();
    match repo.availability {
        Availability::Stored => {}
        Availability::InPlace => state.push("not stored (imported in place)".into()),
        Availability::Evicted | Availability::Described => state.push("not stored (evicted)".into()),
    }
    match repo.pinned {
        0 => {}
        all if all == repo.revisions => state.push("pinned".into()),
        some => state.push(format!("{some} pinned")),
    }
    if repo.is_damaged {
        state.push("damaged".into());
    }
    state.extend(repo.part.map(|part| cached_part(part, &repo.formats)));
    if repo.is_downloading {
        state.push("downloading".into());
    }
    if !repo.behind.is_empty() {
        state.push("behind".into());
    }
    if repo.readers.is_some() {
        state.push(format!("only for {}", names.some(&repo.readers)));
    }
    state.join(", ")
}

fn describe_empty(cache: &PlainCache) -> String {
    let by_name = cache.path().join(BY_NAME);
    if by_name.read_dir().is_ok_and(|mut names| names.next().is_some()) {
        return format!(
            "The cache stores nothing at the moment. Models that were imported in place or evicted are fetched when a \
             job uses them; `ls {}/*` lists them.",
            by_name.display()
        );
    }
    "The cache is empty. `hfcache pull ORG/NAME` downloads a model, and `hfcache import DIR` copies existing ones.".into()
}

fn print_table(repos: &[(RepoId, RepoSummary)], withdrawn: &Withdrawn, unlisted: u64) -> Result<()> {
    let names = ReaderNames::of(repos.iter().map(|(_, repo)| &repo.readers));
    let row = |(id, repo): &(RepoId, RepoSummary)| {
        let origins = if repo.origins.is_empty() { "-".into() } else { list(&repo.origins) };
        [
            id.to_string(),
            bytes(repo.size),
            format!("{}{}", if repo.counts_absent_files { "<" } else { "" }, repo.files),
            used(repo.used),
            revisions(repo),
            origins,
            withdrawn.reason(id).map_or_else(|| state(repo, &names), |_| "withdrawn".into()),
        ]
    };
    if !repos.is_empty() {
        print(table(
            ["REPOSITORY", ">SIZE", ">FILES", "LAST USED", "REVISIONS", "ORIGIN", "STATE"],
            repos.iter().map(row),
        ))?;
    }
    for reason in repos.iter().flat_map(|(_, repo)| &repo.behind) {
        note(&escape(reason));
    }
    let total = repos.iter().map(|(_, repo)| repo.size).sum();
    print(format!("{}, {}", count(repos.len() as u64, "repository", "repositories"), bytes(total)))?;
    if unlisted > 0 {
        print(format!(
            "`hfcache ls --all` lists {unlisted} more, whose files are not stored at the moment."
        ))?;
    }
    Ok(())
}

fn print_copies(id: &RepoId, size: u64, all: &LocalCopies) -> Result<()> {
    let copies = copies_of(id, all);
    let nodes = count(copies.len() as u64, "node", "nodes");
    print(format!("{id}  {}, copies on {nodes}", bytes(size)))?;
    for LocalCopy { node, name, bytes: size, percent } in copies {
        print(format!("  {:>10}  {:>3}%  {} ({node})", bytes(*size), percent, escape(name)))?;
    }
    Ok(())
}

fn print_repo(repo: &CachedRepo, readers: &Option<ReaderList>, withdrawn: Option<String>) -> Result<()> {
    print(format!("{}  {} in {}", repo.id, bytes(repo.size()), count(repo.files(), "file", "files")))?;
    if let Some(reason) = &withdrawn {
        print(format!("  withdrawn: {}", escape(reason)))?;
    }
    if readers.is_some() {
        print(format!("  only for {}", ReaderNames::of([readers]).all(readers)))?;
    }
    for revision in &repo.revisions {
        let mut details = vec![format!("last used {}", used(revision.accessed()))];
        details.extend(repo.pins.on(&revision.commit).map(describe_pin));
        details.dedup();
        match (revision.dangling, revision.missing) {
            (0, Some(0)) => details.push("complete".into()),
            (0, _) => {
                let formats = WeightSet::cached_formats(&revision.weights);
                details.extend(CachedPart::of(revision).map(|part| cached_part(part, &formats)));
            }
            (dangling, _) => details.push(format!("{} without content", count(dangling, "link", "links"))),
        }
        let refs = if revision.refs.is_empty() {
            String::new()
        } else {
            format!(" ({})", escape(&revision.refs.join(", ")))
        };
        print(format!("  {}{refs}  {}", revision.commit, details.join(", ")))?;
        if let Some(origin) = &revision.origin {
            print(format!("    {}", describe_origin(origin)))?;
        }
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
