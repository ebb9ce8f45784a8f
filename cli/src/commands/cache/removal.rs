//! What `hfcache rm` and `hfcache evict` share: they plan, ask for confirmation, remove and report.

use super::managed::changes::ManagedCache;
use super::{CacheOptions, managed, node_of, now, require_commit, scan, select, short};
use crate::commands::prelude::*;
use crate::commands::terminal::{confirm, spinner};
use hfcache_cache::{
    Decision, DirectoryDecision, EvictionRules, EvictionVerdict, PlainCache, PlainRepo, plan_eviction,
};
use hfcache_gateway::{RemovalPreview, Remover, Sharing};
use hfcache_layout::{Readers, RepoAt, RepoId};
use hfcache_node::handlers::cache::changes::ChangeReaders;
use hfcache_node::handlers::cache::removal::{
    Choice, RemovalOutcome, RemovalStep, RemoveRevisions, removals_of,
};
use hfcache_node::handlers::cache::space::GetReposInUse;
use hfcache_node::units::quote;
use std::collections::BTreeSet;

/// One run of either command.
pub struct Removal<'a> {
    pub cache: PlainCache,
    /// `None` if the cache is not managed, so that the command works on its files.
    node: Option<ManagedCache>,
    remover: Remover,
    dry_run: bool,
    yes: bool,
    options: &'a CacheOptions,
}

/// What was planned, and perhaps done.
#[derive(Default)]
pub struct RemovalReport {
    /// Only eviction has them.
    pub decisions: Vec<Decision>,
    pub directory_decisions: Vec<DirectoryDecision>,
    pub outcomes: Vec<RemovalOutcome>,
    /// The directories outside of the cache that were to go, each with its error.
    pub directories: Vec<(DirectoryDecision, Option<String>)>,
}

impl RemovalReport {
    pub const fn is_empty(&self) -> bool {
        self.outcomes.is_empty() && self.directories.is_empty()
    }

    pub fn freed(&self) -> u64 {
        let directories = self.directories.iter().map(|(directory, _)| directory.frees);
        self.outcomes.iter().map(|outcome| outcome.freed).chain(directories).sum()
    }

    /// Says which of these bytes the disks do not get back.
    pub fn note_mirror(&self) {
        let mirrored: u64 = self.outcomes.iter().map(|outcome| outcome.mirrored).sum();
        if mirrored > 0 {
            note(&format!(
                "the disks keep up to {} of this, because the mirror has the same files",
                bytes(mirrored)
            ));
        }
    }

    /// How many revisions and directories go, and their size, as text.
    fn totals(&self) -> (String, String) {
        let revisions =
            self.outcomes.iter().map(|it| it.plan.commits.len().saturating_sub(it.kept.len()) as u64);
        let revisions = count(revisions.sum(), "revision", "revisions");
        let what =
            match self.directories.iter().filter(|(it, _)| it.verdict == EvictionVerdict::Remove).count() {
                0 => revisions,
                many => format!(
                    "{revisions} and the copies in {}",
                    count(many as u64, "directory", "directories")
                ),
            };
        (what, bytes(self.freed()))
    }
}

#[derive(Serialize)]
struct RemovedRepo {
    /// Empty for a directory outside of the cache, which has a `path` in the mount.
    repo: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<String>,
    commits: BTreeSet<String>,
    /// Whether nothing of the repository is left.
    all: bool,
    bytes: u64,
    removed: bool,
}

impl<'a> Removal<'a> {
    pub fn new(options: &'a CacheOptions, remover: Remover, dry_run: bool, yes: bool) -> Result<Self> {
        let cache = options.open()?;
        Ok(Self { node: managed(&cache)?, cache, remover, dry_run, yes, options })
    }

    /// Also removes if nobody has to confirm that. [`Self::finish`] does the rest.
    pub fn begin(&self, choice: Choice) -> Result<RemovalReport> {
        self.run(choice, !self.yes)
    }

    /// Shows the plan, asks if necessary, and says what was removed. Returns the exit status.
    pub fn finish(&self, mut report: RemovalReport) -> Result<u8> {
        if !self.options.json && !self.options.quiet {
            report.outcomes.iter().try_for_each(|outcome| print(describe(&outcome.plan)))?;
            for (DirectoryDecision { frees, path, .. }, _) in &report.directories {
                print(format!("{:>10}  {}", bytes(*frees), escape(path)))?;
            }
            report.note_mirror();
        }
        if !self.dry_run && !self.yes && !report.is_empty() {
            let (what, size) = report.totals();
            if !confirm(&format!("Remove {what} and free {size}?"))? {
                note("nothing was removed");
                return Ok(1);
            }
            let plans = report.outcomes.into_iter().map(|outcome| outcome.plan).collect();
            let directories = report.directories.into_iter().map(|(directory, _)| directory).collect();
            report = self.run(Choice::Confirmed(plans, directories), false)?;
        }
        self.tell(&report)
    }

    fn run(&self, choice: Choice, dry_run: bool) -> Result<RemovalReport> {
        let bar = spinner(if dry_run { "planning" } else { "removing" })?;
        let report = match &self.node {
            Some(node) => ask(node, RemoveRevisions { choice, remover: self.remover, dry_run, user: None }),
            None => self.run_in_directory(choice, dry_run),
        };
        bar.finish_and_clear();
        report
    }

    fn run_in_directory(&self, choice: Choice, dry_run: bool) -> Result<RemovalReport> {
        let mut decisions = Vec::new();
        let plans = match (choice, self.remover) {
            (Choice::Confirmed(plans, _), _) => plans,
            (Choice::Named(repos), _) => {
                repos.into_iter().map(|(id, revisions)| self.preview(id, revisions)).collect::<Result<_>>()?
            }
            (Choice::Unused { free }, Remover::Evict { unused_for, uploads }) => {
                let repos = scan(&select(&self.cache, &[])?);
                let rules = EvictionRules { now: now(), free, unused_for, uploads };
                decisions = plan_eviction(&repos, &rules, &self.repos_in_use());
                removals_of(&decisions)
            }
            (Choice::Unused { .. }, _) => bail!("only eviction chooses revisions"),
        };
        let remove = |plan: RemovalPreview| {
            let removed =
                if dry_run { Ok(()) } else { self.cache.repo(plan.repo.clone()).remove(&plan.commits) };
            RemovalOutcome { error: removed.err().map(|e| e.to_string()), ..RemovalOutcome::as_planned(plan) }
        };
        Ok(RemovalReport {
            decisions,
            outcomes: plans.into_iter().map(remove).collect(),
            ..RemovalReport::default()
        })
    }

    fn preview(&self, id: RepoId, revisions: Option<Vec<String>>) -> Result<RemovalPreview> {
        let plain = select(&self.cache, &[RepoAt { id: id.clone(), revision: None }])?.remove(0);
        let repo = plain.scan().with_context(|| format!("read {id}"))?;
        let all: BTreeSet<_> = repo.revisions.iter().map(|revision| revision.commit.clone()).collect();
        let commit = |revision: &String| {
            require_commit(&plain, &RepoAt { id: id.clone(), revision: Some(revision.clone()) }, revision)
        };
        let commits = match revisions {
            Some(revisions) => revisions.iter().map(commit).collect::<Result<_>>()?,
            None => all.clone(),
        };
        Ok(RemovalPreview {
            is_all: all.is_subset(&commits),
            is_pinned: commits.iter().any(|commit| repo.pins.keep(commit)),
            bytes: repo.frees(&commits),
            commits,
            repo: id,
        })
    }

    /// The node in whose mount the cache is, whether that is managed or not.
    pub fn client(&self) -> Option<Client> {
        node_of(self.cache.path()).map(|node| Client { data: Some(node.data), json: false })
    }

    fn repos_in_use(&self) -> Vec<RepoId> {
        let in_use = self.client().map_or(Ok(Vec::new()), |client| client.ask(GetReposInUse::default()));
        in_use.unwrap_or_else(|e| {
            note(&format!("going by access times only, because the node does not say what is open: {e:#}"));
            Vec::new()
        })
    }

    fn tell(&self, report: &RemovalReport) -> Result<u8> {
        let (outcomes, mut done) = (&report.outcomes, Vec::new());
        for RemovalOutcome { plan, kept, freed, error, .. } in outcomes {
            for (commit, reason) in kept {
                note(&format!("{} stays after all: {}", short(&plan.repo, commit), reason.label()));
            }
            if let Some(error) = error {
                note(&format!("cannot remove {}: {error}", plan.repo));
            }
            let commits = &plan.commits - &kept.keys().cloned().collect();
            done.push(RemovedRepo {
                repo: plan.repo.to_string(),
                path: None,
                all: plan.is_all && kept.is_empty(),
                bytes: *freed,
                removed: error.is_none() && !self.dry_run && (!commits.is_empty() || kept.is_empty()),
                commits,
            });
        }
        for (DirectoryDecision { path, verdict, frees, .. }, error) in &report.directories {
            if let EvictionVerdict::Keep(reason) = verdict {
                note(&format!("{} stays after all: {}", escape(path), reason.label()));
            }
            if let Some(error) = error {
                note(&format!("cannot evict {}: {error}", escape(path)));
            }
            done.push(RemovedRepo {
                repo: String::new(),
                path: Some(path.clone()),
                commits: BTreeSet::new(),
                all: false,
                bytes: *frees,
                removed: error.is_none() && !self.dry_run && *verdict == EvictionVerdict::Remove,
            });
        }
        let has_failed = outcomes.iter().any(|outcome| outcome.error.is_some())
            || report.directories.iter().any(|(_, error)| error.is_some());
        let (what, size) = report.totals();
        if self.options.json {
            print_json(&done)?;
        } else if self.options.quiet {
            for repo in done.iter().filter(|repo| repo.removed || self.dry_run) {
                repo.commits.iter().try_for_each(|commit| print(format!("{}@{commit}", repo.repo)))?;
            }
        } else if self.dry_run {
            print(format!("Would remove {what} and free {size}."))?;
        } else if !has_failed {
            let is_freed = outcomes.iter().all(|outcome| !outcome.is_in_trash);
            print(if is_freed {
                format!("Removed {what} and freed {size}.")
            } else {
                format!("Removed {what}.")
            })?;
            outcomes.iter().try_for_each(|outcome| self.advise(outcome))?;
        }
        Ok(u8::from(has_failed))
    }

    /// Says what is left of a repository, and how to deal with that.
    fn advise(&self, outcome: &RemovalOutcome) -> Result<()> {
        let repo = self.cache.repo(outcome.plan.repo.clone());
        let (id, dir) = (&repo.id, quote(repo.dir()));
        if outcome.is_in_trash {
            print(format!("{id} is in the trash. To undo this: hfcache trash restore {dir}"))?;
        }
        if repo.is_only_rule() {
            let end = if self.may_publish(&repo) {
                format!("run: hfcache share repo {id} --public")
            } else {
                format!("run as root: rmdir {dir}")
            };
            print(format!("{id} stays restricted if it comes back. To end that, {end}"))?;
        }
        Ok(())
    }

    /// Whether this user may make a name public. That is the wrong advice if the Hub decides who may read it.
    fn may_publish(&self, repo: &PlainRepo) -> bool {
        let publish = ChangeReaders { change: Sharing::MakePublic, dry_run: true };
        !matches!(repo.readers(), Ok(Some(Readers::Upstream(_))))
            && self.node.as_ref().is_some_and(|node| node.ask(&repo.id, publish).is_ok())
    }
}

fn ask(node: &ManagedCache, request: RemoveRevisions) -> Result<RemovalReport> {
    let mut steps = Vec::new();
    node.client.ask_json(request, |step| steps.push(step))?;
    let mut report = RemovalReport::default();
    for step in steps {
        match parse(step)? {
            Some(RemovalStep::Decided(decision)) => report.decisions.push(decision),
            Some(RemovalStep::Finished(outcome)) => report.outcomes.push(outcome),
            Some(RemovalStep::DecidedDirectory(decision)) => report.directory_decisions.push(decision),
            Some(RemovalStep::FinishedDirectory(decision, error)) => {
                report.directories.push((decision, error))
            }
            // The node only says that it is still working.
            None => {}
        }
    }
    Ok(report)
}

fn describe(RemovalPreview { repo, commits, is_all, is_pinned, bytes: size }: &RemovalPreview) -> String {
    let what = if *is_all {
        repo.to_string()
    } else {
        commits.iter().map(|commit| short(repo, commit)).collect::<Vec<_>>().join("  ")
    };
    format!("{:>10}  {what}{}", bytes(*size), if *is_pinned { "  (pinned)" } else { "" })
}
