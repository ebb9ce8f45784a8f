//! Holds imports to the rules of the cluster, and finds what is cached against them.

use super::ManagedWriter;
use futures::future::BoxFuture;
use hfcache_base::Result;
use hfcache_cache::access::policy::AccessPolicy;
use hfcache_cache::cache::add::{Addition, NewCommit, Unpublished};
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::CacheIo;
use hfcache_layout::card::{self, README};
use hfcache_layout::managed::SiteRules;
use hfcache_layout::paths::BLOBS;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::entry::{Forbidden, Rules};
use serde_json::{Value, json};
use std::sync::Arc;

/// Compares names and files with the rules of the site.
pub struct EntryCheck<'a> {
    store: &'a Store,
}

impl ManagedWriter {
    pub fn entry_check(&self) -> EntryCheck<'_> {
        EntryCheck { store: &self.store }
    }
}

impl EntryCheck<'_> {
    /// Fails if nothing may be imported under a name, so that no content is copied in vain.
    pub async fn admit_name(&self, id: &RepoId) -> Result<()> {
        self.admit_name_at(&self.store.access_policy().await?, id).await
    }

    async fn admit_name_at(&self, access_policy: &AccessPolicy, id: &RepoId) -> Result<()> {
        self.store.require_open_name(access_policy, id).await??;
        Ok(access_policy.check_name(id)?)
    }

    /// Fails if the cluster keeps an import out. Drops the files of a denied type, and returns them. `theirs` finds
    /// the new blobs below the directory `staged`.
    pub(super) async fn admit_addition(
        &self,
        id: &RepoId,
        addition: &mut Addition,
        theirs: &Store,
        staged: &str,
    ) -> Result<Vec<Unpublished>> {
        let mut denied = Vec::new();
        // Root's backup may have the only copy. What is withdrawn comes back closed.
        if addition.claims.records.payers.is_some() {
            return Ok(denied);
        }
        let access_policy = self.store.access_policy().await?;
        self.admit_name_at(&access_policy, id).await?;
        addition.aliases.retain(|alias| access_policy.withdrawn.of_repo(alias).is_none());
        for new in &mut addition.commits {
            let mut about = new.tree.as_ref().map(|tree| tree.about["info"].clone()).unwrap_or_default();
            access_policy.require_open(id, &about)?;
            if access_policy.has_licenses()
                && card::lacks_license(&about)
                && let card @ Value::Object(_) = self.card_of(id, new, theirs, staged).await?
            {
                about = card;
            }
            access_policy.check_repo(id, &about)?;
            for (path, etag) in std::mem::take(&mut new.files) {
                access_policy.require_open_blob(&path, &etag)?;
                match access_policy.check_file(&path) {
                    Ok(()) => new.files.push((path, etag)),
                    Err(Forbidden(reason)) => {
                        denied.push(Unpublished {
                            commit: new.commit.clone(),
                            path,
                            differs: true,
                            denial: Some(reason),
                        });
                    }
                }
            }
        }
        Ok(denied)
    }

    async fn card_of(&self, id: &RepoId, new: &NewCommit, theirs: &Store, staged: &str) -> Result<Value> {
        let Some((_, etag)) = new.files.iter().find(|(path, _)| path == README) else {
            return Ok(Value::Null);
        };
        let new = theirs.readable(theirs.stat(&format!("{staged}/{BLOBS}/{etag}")).await?).await?;
        match self.store.readable(self.store.repo(id).blob(etag).await?).await?.or(new) {
            Some(card) => self.store.info_in(&card).await,
            None => Ok(Value::Null),
        }
    }

    /// The cached repositories that could not enter under these rules, each with the reason.
    pub fn violations<'a>(&'a self, rules: &'a SiteRules) -> BoxFuture<'a, Result<Vec<(RepoId, String)>>> {
        Box::pin(async move {
            let access_policy = AccessPolicy::new(Arc::new(Rules::new(rules)?), Arc::default());
            let mut found = Vec::new();
            for (id, _) in self.store.repos(None).await?.into_iter().filter(|(_, dir)| !dir.is_absent()) {
                let reason = self.violation(&access_policy, &id, !rules.deny_files.is_empty()).await?;
                found.extend(reason.map(|reason| (id, reason)));
            }
            Ok(found)
        })
    }

    async fn violation(
        &self,
        access_policy: &AccessPolicy,
        id: &RepoId,
        has_files: bool,
    ) -> Result<Option<String>> {
        if access_policy.check_name(id).is_err() {
            return Ok(Some("its name".into()));
        }
        let Some(repo) = self.store.existing(id).await? else { return Ok(None) };
        if !has_files && !access_policy.has_licenses() {
            return Ok(None);
        }
        for commit in repo.stored_commits().await? {
            if access_policy.has_licenses() {
                let mut about =
                    repo.tree(&commit).await?.map(|tree| tree.about["info"].clone()).unwrap_or_default();
                if card::lacks_license(&about)
                    && let Some(card) = repo.file(&commit, README).await?
                {
                    about = self.store.info_in(&card.attr).await?;
                }
                // The first commit of an upload has no card, and nothing to load.
                let is_empty = repo
                    .records()
                    .of(&commit)
                    .await?
                    .list
                    .is_some_and(|list| list.is_local && list.files <= 1);
                if !is_empty
                    && access_policy
                        .check_repo(id, &json!({ "tags": about["tags"], "cardData": about["cardData"] }))
                        .is_err()
                {
                    return Ok(Some(format!("its license ({})", card::license(&about).unwrap_or("unknown"))));
                }
            }
            let paths =
                if has_files { repo.io.names_below(&id.snapshot_path(&commit)).await? } else { Vec::new() };
            if let Some(path) = paths.into_iter().find(|path| access_policy.check_file(path).is_err()) {
                return Ok(Some(format!("its file {path}")));
            }
        }
        Ok(None)
    }
}
