//! `hfcache pin` and `hfcache unpin`.

use super::{CacheOptions, require_commit, select};
use crate::terminal::{print, print_json};
use anyhow::{Context, Result, bail};
use clap::Args;
use hfcache_hub::{PlainRepo, RepoAt};

#[derive(Debug, Args)]
#[command(
    after_help = "`hfcache evict` never removes what is pinned, and nodes keep their local copies of it. Without @REVISION, all revisions are pinned, also future ones. \
    A branch is pinned at its current commit. `hfcache ls` shows pins, and all nodes see the same ones.\n\n\
    EXAMPLES:\n  \
    hfcache pin org/name\n  \
    hfcache pin org/name@v1.0 datasets/org/name@main"
)]
pub struct PinCommand {
    /// Repositories or revisions: org/name, datasets/org/name, org/name@REVISION
    #[arg(value_name = "REPO", required = true)]
    repos: Vec<RepoAt>,
    #[command(flatten)]
    options: CacheOptions,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Without @REVISION, all pins of the repository are removed.\n\nEXAMPLE:\n  hfcache unpin org/name"
)]
pub struct UnpinCommand {
    /// Repositories or revisions: org/name, datasets/org/name, org/name@REVISION
    #[arg(value_name = "REPO", required = true)]
    repos: Vec<RepoAt>,
    #[command(flatten)]
    options: CacheOptions,
}

impl PinCommand {
    pub fn run(self) -> Result<u8> {
        each(&self.repos, &self.options, "pinned", |repo, _, commit| {
            repo.pin(commit).with_context(|| format!("pin {}", repo.id))
        })
    }
}

impl UnpinCommand {
    pub fn run(self) -> Result<u8> {
        each(&self.repos, &self.options, "no longer pinned", |repo, at, commit| {
            if !repo.unpin(commit).with_context(|| format!("unpin {}", repo.id))? {
                bail!("{at} is not pinned");
            }
            match repo.pins()?.all {
                true => bail!(
                    "all revisions of {0} are pinned; `hfcache unpin {0}` removes all of its pins",
                    at.id
                ),
                false => Ok(()),
            }
        })
    }
}

/// Calls `change` with the commit of each argument, or `None` for a whole repository.
fn each(
    repos: &[RepoAt],
    options: &CacheOptions,
    done: &str,
    change: impl Fn(&PlainRepo, &RepoAt, Option<&str>) -> Result<()>,
) -> Result<u8> {
    let cache = options.open()?;
    let mut changed = Vec::new();
    for at in repos {
        for repo in select(&cache, std::slice::from_ref(at))? {
            let revision = at.revision.as_ref();
            let commit = revision.map(|revision| require_commit(&repo, at, revision)).transpose()?;
            change(&repo, at, commit.as_deref())
                .with_context(|| format!("change the pins of {}", repo.id))?;
            let name = commit.map_or_else(|| repo.id.to_string(), |commit| format!("{}@{commit}", repo.id));
            if !options.json {
                print(if options.quiet { name.clone() } else { format!("{name} is {done}") })?;
            }
            changed.push(name);
        }
    }
    if options.json { print_json(&changed) } else { Ok(()) }.map(|()| 0)
}
