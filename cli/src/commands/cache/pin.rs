//! `hfcache pin` and `hfcache unpin`.

use super::LockOption;
use super::bring::{bring, note_left_out, require_here};
use super::is_readable;
use super::managed::changes::ManagedCache;
use super::{CacheOptions, managed, require_commit, select};
use crate::commands::prelude::*;
use crate::parse::{locked, now, optional_time, parse_end};
use hfcache_cache::PlainRepo;
use hfcache_layout::{Pinned, RepoAt, unix_seconds};
use hfcache_node::handlers::cache::changes::{Action, Unpin};
use hfcache_node::units::{later, parse_span, utc};
use std::time::Duration;

#[derive(Debug, Args)]
#[command(
    after_help = "`hfcache evict` never removes what is pinned, and nodes keep their local copies of it. Without @REVISION, all revisions are pinned, also future ones. \
    A branch is pinned at its current commit. `hfcache ls` shows pins, and all nodes see the same ones. In a managed cache, nobody else \
    can remove what you have pinned.\n\n\
    In a managed cache, the command also downloads what the revision lacks, such as evicted files or the rest of its weights. If that \
    fails, the pin stays, and the exit status is 1.\n\n\
    EXAMPLES:\n  \
    hfcache pin org/name\n  \
    hfcache pin org/name@v1.0 datasets/org/name@main\n  \
    hfcache pin org/name@main --hold\n  \
    hfcache pin --lock models.lock --for 90d"
)]
pub struct PinCommand {
    /// Repositories or revisions: org/name, datasets/org/name, org/name@REVISION
    #[arg(value_name = "REPO", required_unless_present = "lock")]
    repos: Vec<RepoAt>,
    #[command(flatten)]
    lock: LockOption,
    /// End the pin after this time: 12h, 90d; needs a managed cache
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_span)]
    duration: Option<Duration>,
    /// End the pin on this date: 2027-06-30
    #[arg(long, value_name = "TIME", conflicts_with = "duration")]
    until: Option<String>,
    /// Also keep the branch at its commit, for everybody [default branch: main]
    #[arg(long, conflicts_with = "lock")]
    hold: bool,
    #[command(flatten)]
    options: CacheOptions,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Without @REVISION, all pins of the repository are removed.\n\nEXAMPLE:\n  hfcache unpin org/name"
)]
pub struct UnpinCommand {
    /// Repositories or revisions: org/name, datasets/org/name, org/name@REVISION
    #[arg(value_name = "REPO", required_unless_present = "lock")]
    repos: Vec<RepoAt>,
    #[command(flatten)]
    lock: LockOption,
    /// Also remove the pins of pods, and in a managed cache those of other users; only for root
    #[arg(long)]
    all_users: bool,
    #[command(flatten)]
    options: CacheOptions,
}

/// A name without a revision still means the whole repository.
fn follow_lock(repos: &mut [RepoAt]) {
    repos.iter_mut().filter(|at| at.revision.is_some()).for_each(|at| *at = locked(at));
}

impl PinCommand {
    pub fn run(mut self) -> Result<u8> {
        if self.hold {
            for at in &mut self.repos {
                at.revision.get_or_insert_with(|| "main".into());
            }
        } else {
            follow_lock(&mut self.repos);
        }
        self.repos.extend(self.lock.cached_targets(|| self.options.open())?);
        let until = optional_time(self.until.as_deref(), parse_end)?;
        let until = until.or(self.duration.map(|duration| later(now(), duration)));
        if let Some(until) = until.filter(|until| *until <= now()) {
            bail!("the pin would end at {}, which is over; for a time from now on, use --for", utc(until));
        }
        let end = until.map(|until| format!(" until {} at least", utc(until))).unwrap_or_default();
        each(
            &self.repos,
            &self.options,
            &format!("{}{end}", if self.hold { "held" } else { "pinned" }),
            |node, repo, at, commit| {
                let what = match &at.revision {
                    Some(branch) if self.hold => Pinned::Branch(branch.clone()),
                    _ => commit.map_or(Pinned::All, |commit| Pinned::Commit(commit.to_owned())),
                };
                let pinned = match (node, until) {
                    (Some(node), None) => bring(&node.client, &repo.id, Action::Pin(what.clone()), false),
                    (Some(node), Some(until)) => bring(
                        &node.client,
                        &repo.id,
                        Action::PinUntil(what.clone(), unix_seconds(until)),
                        false,
                    ),
                    (None, None) => {
                        repo.pin(what.clone()).with_context(|| format!("pin {at}"))?;
                        require_here(repo, &what).context("it is pinned, but files are missing")
                    }
                    (None, Some(_)) => {
                        bail!("only a managed cache can end a pin; leave out --for and --until")
                    }
                };
                pinned.with_context(|| format!("pin {at}"))?;
                note_left_out(repo, &what)
            },
        )
    }
}

impl UnpinCommand {
    pub fn run(mut self) -> Result<u8> {
        follow_lock(&mut self.repos);
        self.repos.extend(self.lock.targets()?);
        each(&self.repos, &self.options, "no longer pinned", |node, repo, at, commit| {
            let unpin = Unpin { commit: commit.map(str::to_owned), all_users: self.all_users };
            let was_pinned = match node {
                Some(node) => node.ask(&repo.id, unpin),
                None => repo.unpin(commit, self.all_users).map_err(Into::into),
            };
            if !was_pinned.with_context(|| format!("unpin {at}"))? {
                bail!("{at} is not pinned");
            }
            // In a managed cache, the others may be those of other users.
            if node.is_none() && repo.pins()?.all() {
                bail!("all revisions of {0} are pinned; `hfcache unpin {0}` removes all of its pins", at.id)
            } else {
                Ok(())
            }
        })
    }
}

/// Calls `change` with the commit of each argument, or `None` for a whole repository.
fn each(
    repos: &[RepoAt],
    options: &CacheOptions,
    done: &str,
    change: impl Fn(Option<&ManagedCache>, &PlainRepo, &RepoAt, Option<&str>) -> Result<()>,
) -> Result<u8> {
    let cache = options.open()?;
    let node = managed(&cache)?;
    let mut changed = Vec::new();
    for at in repos {
        for repo in select(&cache, std::slice::from_ref(at))? {
            let revision = at.revision.as_ref();
            // Whoever has lost access can still remove their pins. The node then looks the revision up.
            let commit = if node.is_some() && !is_readable(&repo) {
                revision.cloned()
            } else {
                revision.map(|revision| require_commit(&repo, at, revision)).transpose()?
            };
            change(node.as_ref(), &repo, at, commit.as_deref())?;
            let name = commit.map_or_else(|| repo.id.to_string(), |commit| format!("{}@{commit}", repo.id));
            if !options.json {
                print(if options.quiet { name.clone() } else { format!("{name} is {done}") })?;
            }
            changed.push(name);
        }
    }
    if options.json { print_json(&changed) } else { Ok(()) }.map(|()| 0)
}
