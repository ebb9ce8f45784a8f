//! Gets what the table of `hfcache ls` says about each repository.

use super::managed::changes::ManagedCache;
use super::{node_with_cache, readable, readers, scan};
use crate::commands::prelude::*;
use hfcache_cache::{Availability, CachedRepo, PlainCache, RepoSummary};
use hfcache_layout::RepoId;
use hfcache_node::handlers::cache::questions::GetSummaries;

/// Asks the node of the cache. Without one, as in a container, it looks at every file, and only finds what is stored.
pub fn summarize(cache: &PlainCache) -> Result<Vec<(RepoId, RepoSummary)>> {
    if let Some(Ok(summaries)) = node_with_cache(cache.path()).as_ref().map(ask) {
        return Ok(summaries);
    }
    let summary = |repo: &CachedRepo| RepoSummary {
        readers: readers::of(&cache.repo(repo.id.clone())),
        ..RepoSummary::of(repo)
    };
    let repos = scan(&readable(cache)?).into_iter().filter_map(CachedRepo::without_looks);
    Ok(repos.map(|repo| (repo.id.clone(), summary(&repo))).collect())
}

fn ask(node: &ManagedCache) -> Result<Vec<(RepoId, RepoSummary)>> {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let answer = node.client.ask(GetSummaries { after, user: None })?;
        after = answer.repos.last().map(|(id, _)| id.clone());
        for (id, summary) in answer.repos {
            match summary {
                Ok(summary) if summary.availability == Availability::Described => {}
                Ok(summary) => found.push((id, summary)),
                Err(reason) => note(&format!("left out {id}: {reason}")),
            }
        }
        if !answer.has_more {
            return Ok(found);
        }
    }
}
