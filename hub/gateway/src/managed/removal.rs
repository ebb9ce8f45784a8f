//! Removes commits from a managed cache for commands and for eviction. What a gateway can download again
//! skips the trash.

use super::{ManagedWriter, rights};
use crate::gateway::GatewayClient;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use hfcache_base::access::User;
use hfcache_base::meta::Presence;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::cluster::is_only_rule;
use hfcache_cache::cache::cluster::removal::{MARKED_MAX, RemovalClaim, RemovalRequest, unless_full};
use hfcache_cache::cache::history::{PruneRule, Pruned};
use hfcache_cache::space::ask_upstream;
use hfcache_layout::managed::Evictable;
use hfcache_layout::paths::ORIGINS;
use hfcache_layout::pins::Pin;
use hfcache_layout::repo_id::{RepoId, is_commit};
use hfcache_layout::rules::keep::{KeepReason, KeepRules, Replacement};
use hfcache_layout::rules::planted::RepoBug;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The command that removes commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Remover {
    /// `hfcache rm`. It removes all commits that it names, or none.
    Command,
    /// `hfcache rm --force`, which does not spare open files.
    Forced,
    /// `hfcache evict`. It passes over what must stay.
    Evict { unused_for: Duration, uploads: bool },
}

#[derive(Debug, Default)]
pub struct Removed {
    pub kept: BTreeMap<String, KeepReason>,
    pub is_in_trash: bool,
}

/// What a removal would take away.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RemovalPreview {
    pub repo: RepoId,
    pub commits: BTreeSet<String>,
    /// Whether nothing of the repository would be left.
    pub is_all: bool,
    pub is_pinned: bool,
    pub bytes: u64,
}

impl ManagedWriter {
    pub fn remove<'a>(
        &'a self,
        user: &'a User,
        id: &'a RepoId,
        commits: &'a BTreeSet<String>,
        remover: Remover,
        gateways: Option<&'a GatewayClient>,
    ) -> BoxFuture<'a, Result<Removed>> {
        Box::pin(async move {
            self.authorize_removal(user, id, commits).await?;
            let is_eviction = matches!(remover, Remover::Evict { .. });
            let counts = |pin: &Pin| is_eviction || !rights::is_own(pin, Some(user));
            let mut request = RemovalRequest {
                pins: &counts,
                ..RemovalRequest::new(id, commits, self.rules_of(remover).await?)
            };
            request.replacements = self.replacements(&request, gateways).await?;
            let repo = self.store.repo(id);
            let lock = repo.lock_to_remove().await?;
            // It may have got other readers meanwhile.
            self.authorize_removal(user, id, commits).await?;
            let pins = repo.pins().await?;
            if !is_eviction {
                let named = commits.iter().flat_map(|commit| pins.on(commit)).collect();
                rights::require_unpinned(&self.accounts, Some(user), id, named).await?;
            }
            let claim = self.store.removals().claim(&lock, &request).await?;
            let kept = claim.kept.clone();
            if !kept.is_empty() && !is_eviction {
                claim.give_up().await?;
                let reason =
                    format!("a program has files of {id} open; wait until it has ended, or add --force");
                return Err(Error::new(Kind::NotPermitted, reason));
            }
            if !kept.is_empty() && claim.commits.is_empty() {
                return claim.give_up().await.map(|()| Removed { kept, is_in_trash: false });
            }
            if !is_eviction && claim.commits.is_empty() {
                unless_full(id, self.store.backup_notes().note_removal(id).await)?;
            }
            let is_replaceable =
                |commit| request.replacements.get(commit) == Some(&Replacement::Downloadable);
            // An interrupted removal can leave only the origins, whose notes a restore needs.
            let has_only_origins =
                claim.commits.is_empty() && self.store.find(&id.path(ORIGINS)).await?.is_some();
            let skips_trash = !has_only_origins && claim.commits.iter().all(is_replaceable)
                || RepoBug::SkippedTrash.is_planted();
            let has_skipped = self.carry_out(id, claim, skips_trash).await?;
            if !pins.owners().is_empty() {
                self.store.billing().charge_pins(id, &self.accounts).await?;
            }
            Ok(Removed { kept, is_in_trash: !has_skipped && self.store.files.has_trash().await? })
        })
    }

    /// Removes commits that the cluster has chosen to evict. Returns those that have gone: others must stay
    /// after all.
    pub fn evict<'a>(
        &'a self,
        id: &'a RepoId,
        victims: &'a BTreeMap<String, Replacement>,
    ) -> BoxFuture<'a, Result<BTreeSet<String>>> {
        Box::pin(async move {
            let writer = Self { store: self.upkeep.clone(), ..self.clone() };
            let rules = KeepRules::automatic(&writer.require_managed().await?);
            let (downloadable, others): (Vec<_>, Vec<_>) =
                victims.keys().cloned().partition(|commit| victims[commit] == Replacement::Downloadable);
            let mut evicted = BTreeSet::new();
            for (group, skips_trash) in [(downloadable, true), (others, false)] {
                // A larger mark would hold up the jobs of all commits.
                for some in group.chunks(MARKED_MAX) {
                    let commits: BTreeSet<_> = some.iter().cloned().collect();
                    let request = RemovalRequest {
                        replacements: victims.clone(),
                        ..RemovalRequest::new(id, &commits, rules)
                    };
                    let lock = writer.store.repo(id).lock_to_remove().await?;
                    let claim = writer.store.removals().claim(&lock, &request).await?;
                    evicted.extend(claim.commits.clone());
                    if claim.commits.is_empty() {
                        claim.give_up().await?;
                    } else {
                        writer.carry_out(id, claim, skips_trash).await?;
                    }
                }
            }
            Ok(evicted)
        })
    }

    /// What removing these revisions would take away; `None` stands for all. It also answers a user who may
    /// only remove their own downloads, and read nothing.
    pub fn preview_removal<'a>(
        &'a self,
        user: &'a User,
        id: &'a RepoId,
        revisions: Option<&'a [String]>,
    ) -> BoxFuture<'a, Result<RemovalPreview>> {
        Box::pin(async move {
            let repo = self.store.repo(id);
            let visible = self.require_visible(user, id).await;
            let mut commits = BTreeSet::new();
            for revision in revisions.into_iter().flatten() {
                let Some(commit) = repo.commit(revision).await? else {
                    let reason =
                        format!("{id}@{revision} is not in the cache; `hfcache ls {id}` lists its revisions");
                    return visible.and(Err(Error::new(Kind::NotFound, reason)));
                };
                commits.insert(commit);
            }
            if revisions.is_none() {
                commits = match visible {
                    Ok(()) => repo.commits().await?,
                    Err(_) => self.store.billing().private_commits(id, user.uid).await?,
                };
            }
            self.authorize_removal(user, id, &commits).await?;
            let pins = repo.pins().await?;
            if commits.is_empty()
                && self.store.find(&id.directory()).await?.is_none_or(|dir| is_only_rule(&dir))
            {
                return Err(Error::new(Kind::NotFound, format!("{id} is not in the cache")));
            }
            Ok(RemovalPreview {
                repo: id.clone(),
                is_all: repo.other_commit(&commits).await?.is_none(),
                is_pinned: commits.iter().any(|commit| pins.keep(commit)),
                bytes: repo.remover().frees(&commits).await?,
                commits,
            })
        })
    }

    /// How much space it would free to remove these commits.
    pub async fn frees(&self, id: &RepoId, commits: &BTreeSet<String>) -> Result<u64> {
        self.store.repo(id).remover().frees(commits).await
    }

    pub fn prune<'a>(
        &'a self,
        user: &'a User,
        id: &'a RepoId,
        rule: PruneRule,
        dry_run: bool,
    ) -> BoxFuture<'a, Result<Pruned>> {
        Box::pin(async move {
            self.authorize(user, id).await?;
            self.store.removals().prune(id, rule, dry_run).await
        })
    }

    /// What a command spares.
    pub async fn rules_of(&self, remover: Remover) -> Result<KeepRules> {
        Ok(match remover {
            Remover::Command => KeepRules::Remove { spares_open: true },
            Remover::Forced => KeepRules::Remove { spares_open: false },
            Remover::Evict { unused_for, uploads: true } => {
                KeepRules::Evict { scope: Evictable::All, unused_for }
            }
            // A site that has turned eviction off still evicts by hand.
            Remover::Evict { unused_for, uploads: false } => {
                let scope =
                    self.require_managed().await?.evict.clamp(Evictable::Downloads, Evictable::Imports);
                KeepRules::Evict { scope, unused_for }
            }
        })
    }

    /// Private downloads count for their users, so whoever reads them may remove them, whatever their names
    /// are. The one who pays may also do so without access. So may the owner of an imported folder.
    pub async fn authorize_removal(
        &self,
        user: &User,
        id: &RepoId,
        commits: &BTreeSet<String>,
    ) -> Result<()> {
        let Err(refusal) = self.authorize(user, id).await else { return Ok(()) };
        let repo = self.store.repo(id);
        let (mut owners, mut are_own) = (BTreeSet::new(), !commits.is_empty());
        for commit in commits {
            let is_here = is_commit(commit) && repo.commit(commit).await?.is_some();
            let record = if is_here { repo.records().of(commit).await? } else { Default::default() };
            owners.insert(record.private_owner());
            are_own &= record.source_owner() == Some(user.uid) && !record.has_hub_list();
        }
        if are_own {
            return Ok(());
        }
        if owners.is_empty() || owners.contains(&None) {
            return Err(refusal);
        }
        let Err(hidden) = self.require_visible(user, id).await else { return Ok(()) };
        let own = self.store.billing().private_commits(id, user.uid).await?;
        if commits.is_subset(&own) { Ok(()) } else { Err(hidden) }
    }

    /// Asks the upstream Hub about the commits that could go. Unless the space is needed, imports count as
    /// lost, and so stay in the trash.
    async fn replacements(
        &self,
        request: &RemovalRequest<'_>,
        gateways: Option<&GatewayClient>,
    ) -> Result<BTreeMap<String, Replacement>> {
        let is_eviction = matches!(request.rules, KeepRules::Evict { .. });
        let repo = self.store.repo(request.id);
        let kept = self.store.removals().would_keep(request).await?;
        let mut found = BTreeMap::new();
        let mut has_failed = false;
        for commit in request.commits.iter().filter(|commit| is_commit(commit)) {
            let record = repo.records().of(commit).await?;
            let may_be_upstream = record.is_download() || is_eviction && !record.is_upload();
            let is_in_place = is_eviction && record.in_place().is_some();
            let is_absent = repo.io.presence(&request.id.snapshot_path(commit)).await? != Presence::Present;
            let replacement = match gateways {
                // It has no bytes that could be lost.
                _ if is_absent && record.is_download() => Replacement::Downloadable,
                Some(gateways) if is_in_place || may_be_upstream && gateways.exist().await => {
                    if has_failed || kept.contains_key(commit) {
                        Replacement::Unanswered
                    } else {
                        let mut offer = gateways.offer(request.id, commit).boxed();
                        // A large tree may take minutes. Its check fails by itself if the tree hangs.
                        if is_in_place {
                            offer = ready(offer.await).boxed();
                        }
                        let replacement = ask_upstream(&self.store, request.id, commit, offer).await?;
                        has_failed = replacement == Replacement::Unanswered;
                        replacement
                    }
                }
                _ => Replacement::Unavailable,
            };
            found.insert(commit.clone(), replacement);
        }
        Ok(found)
    }

    /// Returns whether the commits have skipped the trash. What root has added or replaced never does.
    async fn carry_out(&self, id: &RepoId, claim: RemovalClaim<'_>, skips_trash: bool) -> Result<bool> {
        let skips_trash = skips_trash && !self.store.absence().has_replaced_blob(id, &claim.commits).await?;
        if claim.is_eviction {
            return claim.evict(!skips_trash).await.map(|()| skips_trash);
        }
        if !skips_trash {
            return claim.carry_out().await.map(|()| false);
        }
        let earlier = self.store.trash().trashed(id).await?;
        let published = self.store.absence().published_blobs(id, &claim.commits).await?;
        claim.carry_out().await?;
        self.store.trash().purge(id, &earlier, &published).await
    }
}
