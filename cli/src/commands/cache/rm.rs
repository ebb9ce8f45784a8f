//! `hfcache rm`, and the removal of revisions for `hfcache evict`.

use super::is_readable;
use super::managed;
use super::managed::changes::ManagedCache;
use super::{CacheOptions, require_commit, select};
use crate::commands::prelude::*;
use crate::commands::terminal::confirm;
use hfcache_cache::{CachedRepo, PlainCache, PlainRepo};
use hfcache_gateway::RemovalPreview;
use hfcache_gateway::{Remover, Sharing};
use hfcache_layout::Readers;
use hfcache_layout::RepoAt;
use hfcache_layout::RepoId;
use hfcache_node::handlers::cache::changes::{Action, CacheChanged};
use hfcache_node::units::quote;
use indicatif::ProgressBar;
use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::time::Duration;

#[derive(Debug, Args)]
#[command(
    after_help = "Removes revisions with their branches, and the content that no other revision needs. Without @REVISION, \
    removes all revisions. Programs that have a file open can still read it. Pinned revisions are removed, too. Unlike after an eviction, the paths of a removed revision stop \
    working.\n\n\
    In a managed cache, you can remove your own repositories, those of your groups, and your private downloads, unless somebody else \
    has pinned them or a program has one of their files open. \
    They go to the trash, unless they were downloaded and the Hub says that it still has them. If you add a private or gated repository again later, it has the same readers as before.\n\n\
    EXAMPLES:\n  \
    hfcache rm org/name --dry-run\n  \
    hfcache rm org/name@refs/pr/1 datasets/org/name --yes"
)]
pub struct RmCommand {
    /// Repositories or revisions: org/name, datasets/org/name, org/name@REVISION
    #[arg(value_name = "REPO", required = true)]
    repos: Vec<RepoAt>,
    /// Only show what would be removed
    #[arg(long)]
    dry_run: bool,
    /// Also remove what programs have open; they fail at their next file
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(long, short, conflicts_with = "dry_run")]
    yes: bool,
    #[command(flatten)]
    options: CacheOptions,
}

/// Revisions to remove from a repository.
pub struct Removal {
    id: RepoId,
    pub preview: RemovalPreview,
    /// `None` if the node has made the preview.
    scanned: Option<CachedRepo>,
}

#[derive(Serialize)]
struct RemovedRepo {
    repo: String,
    commits: BTreeSet<String>,
    /// Whether nothing of the repository is left.
    all: bool,
    bytes: u64,
    removed: bool,
}

impl Removal {
    pub fn of(repo: CachedRepo, commits: BTreeSet<String>) -> Self {
        let preview = RemovalPreview {
            is_all: repo.revisions.iter().all(|revision| commits.contains(&revision.commit)),
            is_pinned: commits.iter().any(|commit| repo.pins.keep(commit)),
            bytes: repo.frees(&commits),
            commits,
        };
        Self { id: repo.id.clone(), preview, scanned: Some(repo) }
    }

    fn describe(&self) -> String {
        let RemovalPreview { commits, is_all, is_pinned, bytes: size } = &self.preview;
        let what = if *is_all {
            self.id.to_string()
        } else {
            commits.iter().map(|commit| super::short(&self.id, commit)).collect::<Vec<_>>().join("  ")
        };
        format!("{:>10}  {what}{}", bytes(*size), if *is_pinned { "  (pinned)" } else { "" })
    }
}

/// How many revisions there are, and their size, as text.
fn totals<'a>(repos: impl Iterator<Item = (&'a BTreeSet<String>, u64)>) -> (String, String) {
    let (revisions, size) =
        repos.fold((0, 0), |sum, (commits, size)| (sum.0 + commits.len() as u64, sum.1 + size));
    (count(revisions, "revision", "revisions"), bytes(size))
}

/// Whether this user may make a name public. That is the wrong advice if the Hub decides who may read it.
fn may_publish(node: &ManagedCache, repo: &PlainRepo) -> bool {
    !matches!(repo.readers(), Ok(Some(Readers::Upstream(_))))
        && node.ask(&repo.id, Action::Share { change: Sharing::MakePublic, dry_run: true }).is_ok()
}

/// Shows what is to be removed, asks, and removes it. Returns the exit status.
pub fn remove(
    cache: &PlainCache,
    removals: &[Removal],
    dry_run: bool,
    yes: bool,
    remover: Remover,
    options: &CacheOptions,
) -> Result<u8> {
    let node = managed(cache)?;
    for Removal { id, preview, .. } in removals.iter().filter(|removal| removal.scanned.is_some()) {
        let Some(node) = &node else { break };
        // Nodes of version 0.2.0 only know the first question, which says no to private downloads.
        node.ask(id, Action::Check).or_else(|refusal| {
            node.ask(id, Action::PlanRemoval { commits: preview.commits.clone(), remover })
                .map_err(|_| refusal)
        })?;
    }
    let (what, size) =
        totals(removals.iter().map(|removal| (&removal.preview.commits, removal.preview.bytes)));
    let talk = !options.json && !options.quiet;
    if talk {
        removals.iter().try_for_each(|removal| print(removal.describe()))?;
    }
    if !dry_run && !yes && !confirm(&format!("Remove {what} and free {size}?"))? {
        note("nothing was removed");
        return Ok(1);
    }
    let bar = ProgressBar::new_spinner();
    bar.enable_steady_tick(Duration::from_millis(100));
    let mut done = Vec::new();
    let mut in_trash = Vec::new();
    let mut failed = false;
    let remove_one = |Removal { id, preview: RemovalPreview { commits, .. }, .. }: &Removal| {
        bar.set_message(format!("removing {id}"));
        match &node {
            _ if dry_run => Ok(CacheChanged::default()),
            Some(node) => {
                let evict = matches!(remover, Remover::Evict { .. });
                node.ask(id, Action::Remove { commits: commits.clone(), evict, remover: Some(remover) })
            }
            None => {
                cache.repo(id.clone()).remove(commits).map(|()| CacheChanged::default()).map_err(Into::into)
            }
        }
    };
    // Each waits for nodes that have one of its files open. A user may send a node only four requests at a time.
    let width = match (&node, remover) {
        (Some(_), Remover::Command) if rustix::process::geteuid().is_root() => 16,
        (Some(_), Remover::Command) => 3,
        _ => 1,
    };
    let outcomes = removals.chunks(width).flat_map(|some| {
        std::thread::scope(|scope| {
            let running: Vec<_> = some.iter().map(|removal| scope.spawn(|| remove_one(removal))).collect();
            running
                .into_iter()
                .map(|one| one.join().unwrap_or_else(|panic| resume_unwind(panic)))
                .collect::<Vec<_>>()
        })
    });
    for (Removal { id, preview, scanned }, removed) in removals.iter().zip(outcomes) {
        let mut commits = preview.commits.clone();
        match &removed {
            Ok(changed) => {
                if changed.is_in_trash {
                    in_trash.push(cache.repo(id.clone()));
                }
                for (commit, reason) in &changed.kept {
                    note(&format!("{} stays after all: {}", super::short(id, commit), reason.label()));
                    commits.remove(commit);
                }
            }
            Err(e) => {
                failed = true;
                note(&format!("cannot remove {id}: {e}"));
            }
        }
        done.push(RemovedRepo {
            repo: id.to_string(),
            all: preview.is_all && commits == preview.commits,
            bytes: scanned.as_ref().map_or(preview.bytes, |repo| repo.frees(&commits)),
            removed: removed.is_ok() && !dry_run && (!commits.is_empty() || preview.commits.is_empty()),
            commits,
        });
    }
    bar.finish_and_clear();
    let (what, size) = totals(done.iter().map(|repo| (&repo.commits, repo.bytes)));
    if options.json {
        print_json(&done)?;
    } else if options.quiet {
        for repo in done.iter().filter(|repo| repo.removed || dry_run) {
            repo.commits.iter().try_for_each(|commit| print(format!("{}@{commit}", repo.repo)))?;
        }
    } else if dry_run {
        print(format!("Would remove {what} and free {size}."))?;
    } else if !failed {
        let freed = if in_trash.is_empty() { format!(" and freed {size}") } else { String::new() };
        print(format!("Removed {what}{freed}."))?;
        for repo in in_trash {
            print(format!(
                "{} is in the trash. To undo this: hfcache trash restore {}",
                repo.id,
                quote(repo.dir())
            ))?;
        }
        for repo in removals.iter().map(|removal| cache.repo(removal.id.clone())) {
            if repo.is_only_rule() {
                let end = if node.as_ref().is_some_and(|node| may_publish(node, &repo)) {
                    format!("run: hfcache share repo {} --public", repo.id)
                } else {
                    format!("run as root: rmdir {}", quote(repo.dir()))
                };
                print(format!("{} stays restricted if it comes back. To end that, {end}", repo.id))?;
            }
        }
    }
    Ok(u8::from(failed))
}

impl RmCommand {
    pub fn run(self) -> Result<u8> {
        let cache = self.options.open()?;
        let mut removals = Vec::new();
        let node = managed(&cache)?;
        let mut repos: Vec<PlainRepo> = Vec::new();
        for at in &self.repos {
            let plain = cache.find(&at.id).with_context(|| format!("look up {}", at.id))?;
            // Of an evicted one, only the node knows.
            let has_commits = |node: &ManagedCache| {
                node.ask(&plain.id, Action::PreviewRemoval(None))
                    .is_ok_and(|found| !found.preview.commits.is_empty())
            };
            if let Err(missing) = select(&cache, std::slice::from_ref(at))
                && !node.as_ref().is_some_and(has_commits)
            {
                return Err(missing);
            }
            if repos.iter().all(|other| other.id != plain.id) {
                repos.push(plain);
            }
        }
        for plain in repos {
            let is_named = |at: &&RepoAt| cache.find(&at.id).is_ok_and(|named| named.id == plain.id);
            let named: Vec<_> = self.repos.iter().filter(is_named).collect();
            let revisions = named.iter().map(|at| at.revision.clone()).collect();
            match node.as_ref().map(|node| node.ask(&plain.id, Action::PreviewRemoval(revisions))) {
                Some(Ok(changed)) => {
                    removals.push(Removal { id: plain.id, preview: changed.preview, scanned: None });
                    continue;
                }
                Some(Err(refusal)) if !is_readable(&plain) => return Err(refusal),
                // An older node does not know the question. Any other error is found again below.
                _ => {}
            }
            let repo = plain.scan().with_context(|| format!("read {}", plain.id))?;
            let mut commits = BTreeSet::new();
            for at in named {
                match &at.revision {
                    Some(revision) => drop(commits.insert(require_commit(&plain, at, revision)?)),
                    None => commits.extend(repo.revisions.iter().map(|revision| revision.commit.clone())),
                }
            }
            removals.push(Removal::of(repo, commits));
        }
        remove(
            &cache,
            &removals,
            self.dry_run,
            self.yes,
            if self.force { Remover::Forced } else { Remover::Command },
            &self.options,
        )
    }
}
