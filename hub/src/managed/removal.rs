//! Removes commits from a managed cache for commands and for eviction. What a gateway can download again
//! skips the trash.

use super::{ManagedWriter, rights};
use crate::cache::cluster::removal::{RemovalClaim, RemovalRequest};
use crate::cache::history::{PruneRule, Pruned};
use crate::gateway::GatewayClient;
use crate::layout::managed::Evictable;
use crate::layout::paths::ORIGINS;
use crate::layout::pins::Pin;
use crate::layout::repo_id::RepoId;
use crate::rules::keep::{KeepReason, KeepRules, Replacement};
use crate::rules::planted::RepoBug;
use crate::space::upstream_check_timeout;
use futures::future::BoxFuture;
use hfcache_base::access::User;
use hfcache_base::{Error, Kind, Result};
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

impl ManagedWriter {
    /// Fails unless this user may remove commits. Returns those that would stay, and changes nothing.
    pub fn plan_removal<'a>(
        &'a self,
        user: &'a User,
        id: &'a RepoId,
        commits: &'a BTreeSet<String>,
        remover: Remover,
        gateways: Option<&'a GatewayClient>,
    ) -> BoxFuture<'a, Result<BTreeMap<String, KeepReason>>> {
        Box::pin(async move {
            self.authorize_removal(user, id, commits).await?;
            let mut request = RemovalRequest::new(id, commits, self.rules_of(remover).await?);
            if matches!(request.rules, KeepRules::Evict { scope: Evictable::Downloads, .. }) {
                request.replacements = self.replacements(&request, gateways).await?;
            }
            self.store.would_keep(&request).await
        })
    }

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
            let claim = self.store.claim(&lock, &request).await?;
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
            let is_replaceable =
                |commit| request.replacements.get(commit) == Some(&Replacement::Downloadable);
            // An interrupted removal can leave only the origins, whose notes a restore needs.
            let has_only_origins =
                claim.commits.is_empty() && self.store.find(&id.path(ORIGINS)).await?.is_some();
            let skips_trash = !has_only_origins && claim.commits.iter().all(is_replaceable)
                || RepoBug::SkippedTrash.is_planted();
            self.carry_out(id, claim, skips_trash).await?;
            if !pins.owners().is_empty() {
                self.store.charge_pins(id, &self.accounts).await?;
            }
            Ok(Removed { kept, is_in_trash: !skips_trash && self.store.files.has_trash().await? })
        })
    }

    /// Removes a commit that the cluster has chosen to evict. Returns `false` if it must stay after all.
    pub fn evict<'a>(
        &'a self,
        id: &'a RepoId,
        commit: &'a str,
        is_replaceable: bool,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let writer = Self { store: self.upkeep.clone(), ..self.clone() };
            let commits = BTreeSet::from([commit.to_owned()]);
            let mut request =
                RemovalRequest::new(id, &commits, KeepRules::automatic(&writer.require_managed().await?));
            if !is_replaceable {
                request.replacements.insert(commit.to_owned(), Replacement::Unavailable);
            }
            let lock = writer.store.repo(id).lock_to_remove().await?;
            let claim = writer.store.claim(&lock, &request).await?;
            if claim.commits.is_empty() {
                return claim.give_up().await.map(|()| false);
            }
            writer.carry_out(id, claim, is_replaceable).await.map(|()| true)
        })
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
            self.store.prune(id, rule, dry_run).await
        })
    }

    async fn rules_of(&self, remover: Remover) -> Result<KeepRules> {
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

    /// Private downloads count for their users, so those may remove them, whatever their names are.
    async fn authorize_removal(&self, user: &User, id: &RepoId, commits: &BTreeSet<String>) -> Result<()> {
        let Err(refusal) = self.authorize(user, id).await else { return Ok(()) };
        let repo = self.store.repo(id);
        let known = repo.commits().await?;
        for commit in commits {
            if !known.contains(commit)
                || !repo.origin(commit).await?.is_some_and(|origin| origin.is_private_download())
            {
                return Err(refusal);
            }
        }
        if commits.is_empty() { Err(refusal) } else { self.require_visible(user, id).await }
    }

    /// Asks the upstream Hub about the commits that could go. Unless the space is needed, imports and gated
    /// downloads count as lost, and so stay in the trash.
    async fn replacements(
        &self,
        request: &RemovalRequest<'_>,
        gateways: Option<&GatewayClient>,
    ) -> Result<BTreeMap<String, Replacement>> {
        let is_eviction = matches!(request.rules, KeepRules::Evict { .. });
        let repo = self.store.repo(request.id);
        let kept = self.store.would_keep(request).await?;
        let mut found = BTreeMap::new();
        let mut has_failed = false;
        for commit in repo.commits().await?.intersection(request.commits) {
            let is_download = repo.origin(commit).await?.is_some_and(|origin| origin.is_download());
            let may_be_upstream =
                is_download || is_eviction && !repo.tree(commit).await?.is_some_and(|tree| tree.is_local());
            let replacement = match gateways {
                Some(gateways) if may_be_upstream && gateways.exist().await => {
                    if has_failed || kept.contains_key(commit) {
                        Replacement::Unanswered
                    } else {
                        let timeout = upstream_check_timeout(&self.store, request.id).await;
                        let asked = gateways.can_download(request.id, commit, is_eviction && is_download);
                        let answer =
                            self.store.files.clock().within(timeout, asked).await.and_then(Result::ok);
                        has_failed = answer.is_none();
                        match answer {
                            Some(true) => Replacement::Downloadable,
                            Some(false) => Replacement::Unavailable,
                            None => Replacement::Unanswered,
                        }
                    }
                }
                _ => Replacement::Unavailable,
            };
            found.insert(commit.clone(), replacement);
        }
        Ok(found)
    }

    async fn carry_out(&self, id: &RepoId, claim: RemovalClaim<'_>, skips_trash: bool) -> Result<()> {
        if !skips_trash {
            return claim.carry_out().await;
        }
        let before = self.store.inodes(id).await?;
        claim.carry_out().await?;
        self.store.purge(id, &(&before - &self.store.inodes(id).await?)).await
    }
}
