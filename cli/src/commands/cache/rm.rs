//! `hfcache rm`, and the removal of revisions for `hfcache evict`.

use super::managed;
use super::{CacheOptions, require_commit, select};
use crate::commands::prelude::*;
use crate::commands::terminal::confirm;
use hfcache_hub::{CachedRepo, PlainCache, Remover, RepoAt};
use hfcache_node::handlers::cache::changes::{Action, CacheChanged};
use hfcache_node::units::quote;
use indicatif::ProgressBar;
use std::collections::BTreeSet;
use std::time::Duration;

#[derive(Debug, Args)]
#[command(
    after_help = "Removes revisions with their branches, and the content that no other revision needs. Without @REVISION, \
    removes all revisions. Programs that have a file open can still read it. Removes pinned revisions, too.\n\n\
    In a managed cache, you can remove your own repositories, those of your groups, and your private downloads, unless somebody else \
    has pinned them or a program has one of their files open. \
    They go to the trash, unless they were downloaded and the Hub says that it still has them. A repository that only some users \
    may read keeps its empty directory, and so has the same readers when it comes back.\n\n\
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
    pub repo: CachedRepo,
    pub commits: BTreeSet<String>,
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
    fn all(&self) -> bool {
        self.repo.revisions.iter().all(|revision| self.commits.contains(&revision.commit))
    }

    pub fn bytes(&self) -> u64 {
        self.repo.frees(&self.commits)
    }

    fn describe(&self) -> String {
        let id = &self.repo.id;
        let what = if self.all() {
            id.to_string()
        } else {
            let names: Vec<String> = self.commits.iter().map(|commit| super::short(id, commit)).collect();
            names.join("  ")
        };
        let pinned = self.commits.iter().any(|commit| self.repo.pins.keep(commit));
        format!("{:>10}  {what}{}", bytes(self.bytes()), if pinned { "  (pinned)" } else { "" })
    }
}

/// How many revisions there are, and their size, as text.
fn totals<'a>(repos: impl Iterator<Item = (&'a BTreeSet<String>, u64)>) -> (String, String) {
    let (revisions, size) =
        repos.fold((0, 0), |sum, (commits, size)| (sum.0 + commits.len() as u64, sum.1 + size));
    (count(revisions, "revision", "revisions"), bytes(size))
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
    for (node, removal) in node.iter().flat_map(|node| removals.iter().map(move |removal| (node, removal))) {
        let Removal { repo, commits } = removal;
        // Nodes of version 0.2.0 only know the first question, which says no to private downloads.
        node.ask(&repo.id, Action::Check).or_else(|refusal| {
            node.ask(&repo.id, Action::PlanRemoval { commits: commits.clone(), remover }).map_err(|_| refusal)
        })?;
    }
    let (what, size) = totals(removals.iter().map(|removal| (&removal.commits, removal.bytes())));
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
    for removal in removals {
        bar.set_message(format!("removing {}", removal.repo.id));
        let Removal { repo: CachedRepo { id, .. }, commits } = removal;
        let removed = match &node {
            _ if dry_run => Ok(CacheChanged::default()),
            Some(node) => {
                let evict = matches!(remover, Remover::Evict { .. });
                node.ask(id, Action::Remove { commits: commits.clone(), evict, remover: Some(remover) })
            }
            None => {
                cache.repo(id.clone()).remove(commits).map(|()| CacheChanged::default()).map_err(Into::into)
            }
        };
        let mut commits = commits.clone();
        match &removed {
            Ok(changed) => {
                in_trash.extend(changed.is_in_trash.then(|| cache.repo(id.clone())));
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
            all: removal.all() && commits == removal.commits,
            bytes: removal.repo.frees(&commits),
            removed: removed.is_ok() && !dry_run && (!commits.is_empty() || removal.commits.is_empty()),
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
        for repo in removals.iter().map(|removal| cache.repo(removal.repo.id.clone())) {
            if repo.is_only_rule() {
                print(format!(
                    "{} stays restricted if it comes back. To end that: rmdir {}",
                    repo.id,
                    quote(repo.dir())
                ))?;
            }
        }
    }
    Ok(u8::from(failed))
}

impl RmCommand {
    pub fn run(self) -> Result<u8> {
        let cache = self.options.open()?;
        let mut removals = Vec::new();
        for plain in select(&cache, &self.repos)? {
            let repo = plain.scan().with_context(|| format!("read {}", plain.id))?;
            let mut commits = BTreeSet::new();
            for at in self.repos.iter().filter(|at| cache.find(&at.id).is_ok_and(|named| named.id == repo.id))
            {
                match &at.revision {
                    Some(revision) => drop(commits.insert(require_commit(&plain, at, revision)?)),
                    None => commits.extend(repo.revisions.iter().map(|revision| revision.commit.clone())),
                }
            }
            removals.push(Removal { repo, commits });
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
