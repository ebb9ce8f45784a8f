//! Keeps a managed cache between its two fill levels. Several nodes watch it, and one at a time evicts.

use super::{Next, Worker};
use crate::handlers::cache::removal::purge_if_replaceable;
use crate::running::RunningNode;
use crate::running::file_use::open_repos;
use hfcache_base::{InodeId, Result};
use hfcache_hub::{
    CachedRepo, CachedRevision, Evictable, EvictionRules, EvictionVerdict, Keeper, ManagedSettings, RepoId,
    plan_eviction,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const CHECK_EVERY: Duration = Duration::from_secs(2);
/// How long it may take until the disks show that space is free.
const TAKES_EFFECT: Duration = Duration::from_secs(60);
/// How long not to look at all repositories again if nothing could be evicted.
const FAILURE_PAUSE: Duration = Duration::from_secs(20);

pub struct Evict {
    pub node: Arc<RunningNode>,
    /// Whether the last step could not make room.
    pub is_stuck: bool,
}

impl Worker for Evict {
    const NAME: &str = "evict";

    fn retry_after(&self) -> Duration {
        FAILURE_PAUSE
    }

    async fn step(&mut self) -> Result<Next> {
        let node = &self.node;
        // Gateways know first what is coming. Voters are few, and in every cluster.
        let is_watching =
            !node.config.hub.upstream.is_empty() || node.meta.status().voters.contains(&node.net.me());
        let Some(keeper) = is_watching.then(|| node.keeper_to_change().ok()).flatten() else {
            return Ok(Next::Every(CHECK_EVERY));
        };
        let is_stuck = !make_room(node, &keeper).await?;
        if !std::mem::replace(&mut self.is_stuck, is_stuck) && is_stuck {
            tracing::warn!(
                "the cache is getting full, and nothing can be evicted; see `hfcache managed status`"
            );
        }
        Ok(Next::After(if is_stuck { FAILURE_PAUSE } else { CHECK_EVERY }))
    }
}

/// How many bytes to evict. Downloads that have begun count as stored, unless they could never fit.
async fn excess(node: &RunningNode, keeper: &Keeper, settings: &ManagedSettings) -> Result<Option<u64>> {
    let (total, available) = keeper.space().await?;
    let coming =
        node.hub.get().and_then(|hub| hub.gateway.as_ref()).map_or(0, |gateway| gateway.space_needed());
    let coming = if coming < total { coming } else { 0 };
    Ok(settings.excess(total, total.saturating_sub(available).saturating_add(coming)))
}

/// Returns `false` if the cache is too full and nothing may go.
async fn make_room(node: &RunningNode, keeper: &Keeper) -> Result<bool> {
    let Some(settings) = keeper.settings().await? else { return Ok(true) };
    if excess(node, keeper, &settings).await?.is_none() {
        return Ok(true);
    }
    let _turn = keeper.take_turn().await?;
    // Another node may have had its turn meanwhile.
    let Some(wanted) = excess(node, keeper, &settings).await? else { return Ok(true) };
    let (_, before) = keeper.space().await?;
    let mut freed = 0;
    for (id, commits) in choose(node, keeper, &settings, wanted).await? {
        // Somebody may have pinned it since.
        let removed = keeper.remove(None, &id, &commits).await;
        let Ok(removed) = removed.inspect_err(|error| tracing::info!(repo = %id, %error, "evict")) else {
            continue;
        };
        let bytes = removed.before.frees(&commits);
        tracing::info!(target: "hfcache_audit", repo = %id, ?commits, bytes, "evicted");
        metrics::counter!("hfcache_hub_evicted_bytes_total").increment(bytes);
        purge_if_replaceable(node, &removed, true).await?;
        freed += bytes;
    }
    // Otherwise, the same space would be freed twice.
    let began = node.clock.now();
    while keeper.space().await?.1 < before + freed / 10 * 9
        && freed > 0
        && node.clock.now().since(began) < TAKES_EFFECT
    {
        node.clock.sleep(CHECK_EVERY).await;
    }
    Ok(freed > 0)
}

/// The commits to evict.
async fn choose(
    node: &RunningNode,
    keeper: &Keeper,
    settings: &ManagedSettings,
    wanted: u64,
) -> Result<BTreeMap<RepoId, BTreeSet<String>>> {
    let gateways = node.gateways().await;
    if settings.evict == Evictable::Downloads && gateways.is_none() {
        return Ok(BTreeMap::new());
    }
    let (repos, dirs): (Vec<CachedRepo>, Vec<InodeId>) = keeper.scan().await?.into_iter().unzip();
    let open = open_repos(node).await?;
    let open: BTreeSet<&RepoId> =
        repos.iter().zip(dirs).filter(|(_, dir)| open.contains(dir)).map(|(repo, _)| &repo.id).collect();
    let rules = EvictionRules {
        now: node.clock.wall(),
        free: Some(wanted),
        unused_for: Duration::from_secs(settings.unused_for_seconds),
        uploads: settings.evict == Evictable::All,
    };
    // Whether the upstream Hub has a commit. It is only asked about those whose turn has come.
    let mut asked: BTreeMap<(RepoId, String), bool> = BTreeMap::new();
    loop {
        let keep = |repo: &CachedRepo, revision: &CachedRevision| match asked
            .get(&(repo.id.clone(), revision.commit.clone()))
        {
            _ if open.contains(&repo.id) => Some(EvictionVerdict::Open),
            Some(false) => Some(EvictionVerdict::Irreplaceable),
            _ => None,
        };
        let mut plan = plan_eviction(&repos, &rules, keep);
        plan.retain(|decision| decision.verdict == EvictionVerdict::Remove);
        let mut is_final = true;
        for decision in &plan {
            let key = (decision.repo.clone(), decision.commit.clone());
            if let Some(gateways) =
                gateways.filter(|_| settings.evict == Evictable::Downloads && !asked.contains_key(&key))
            {
                let is_replaceable =
                    gateways.can_download(&decision.repo, &decision.commit, decision.is_download).await?;
                is_final &= is_replaceable;
                asked.insert(key, is_replaceable);
            }
        }
        if is_final {
            let mut chosen: BTreeMap<RepoId, BTreeSet<String>> = BTreeMap::new();
            for decision in plan {
                chosen.entry(decision.repo).or_default().insert(decision.commit);
            }
            return Ok(chosen);
        }
    }
}
