//! `hfcache rm`.

use super::removal::Removal;
use super::{CacheOptions, select};
use crate::commands::prelude::*;
use hfcache_gateway::Remover;
use hfcache_layout::{RepoAt, RepoId};
use hfcache_node::handlers::cache::removal::Choice;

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

impl RmCommand {
    pub fn run(self) -> Result<u8> {
        let remover = if self.force { Remover::Forced } else { Remover::Command };
        let removal = Removal::new(&self.options, remover, self.dry_run, self.yes)?;
        let mut named: Vec<(RepoId, Vec<Option<String>>)> = Vec::new();
        for at in &self.repos {
            let id = removal.cache.find(&at.id).with_context(|| format!("look up {}", at.id))?.id;
            match named.iter_mut().find(|(other, _)| *other == id) {
                Some((_, revisions)) => revisions.push(at.revision.clone()),
                None => named.push((id, vec![at.revision.clone()])),
            }
        }
        // A name without a revision stands for all revisions.
        let named = named.into_iter().map(|(id, revisions)| (id, revisions.into_iter().collect()));
        // For a mistyped name, `select` has the better message.
        let explain = |refusal| select(&removal.cache, &self.repos).err().unwrap_or(refusal);
        removal.finish(removal.begin(Choice::Named(named.collect())).map_err(explain)?)
    }
}
