//! Withdraws a repository, and undoes that. Nothing of it is removed: every door asks what is withdrawn.

use super::ManagedWriter;
use crate::cache::cluster::ExistingRepo;
use crate::cache::io::Locked;
use crate::gateway::GatewayClient;
use crate::layout::branch::MAIN;
use crate::layout::etag::{GIT_MAX, HashKind};
use crate::layout::paths::RepoLock;
use crate::layout::pins::{Pin, Pinned};
use crate::layout::repo_id::RepoId;
use crate::layout::tree::RepoFile;
use crate::layout::withdrawal::{TEXT_MAX, Withdrawal, is_closed_everywhere};
use crate::rules::entry::globs;
use crate::rules::planted::RepoBug;
use futures::future::BoxFuture;
use hfcache_base::access::User;
use hfcache_base::{Error, Feature, InodeId, Kind, Result};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Keeps the evidence from eviction, and from its owner.
const EVIDENCE: Pin = Pin { what: Pinned::All, owner: Some(0), pod: None, until: None };
const NO_INODES: &str = "the quota of the cache allows no more files; raise it with `hfcache quota set --inodes`, and repeat this";
/// Most evicted commits whose files the Hub is asked for.
const ASKED_MAX: usize = 8;
/// Most small files that are hashed in the other way, and most files that are looked for in other repositories.
const EXAMINED_MAX: usize = 256;

#[derive(Clone, Debug, Default)]
pub struct WithdrawOptions {
    pub reason: String,
    /// Whom users should ask. May be empty.
    pub contact: String,
    /// Files that stay open in other repositories.
    pub exclude: Vec<String>,
    pub dry_run: bool,
}

/// What a withdrawal closes.
#[derive(Debug)]
pub struct WithdrawalReach {
    pub withdrawal: Withdrawal,
    /// How many files are closed under all names.
    pub files: u64,
    /// The repository if it is cached, and those that have some of these files, by their directories.
    pub repos: BTreeMap<InodeId, RepoId>,
}

impl ManagedWriter {
    async fn require_curator(&self, user: &User) -> Result<()> {
        if !self.require_managed().await?.is_curator(user) {
            return Err(Error::new(
                Kind::NotPermitted,
                "only root and curators may withdraw a repository, or undo that",
            ));
        }
        self.store.files.unlimited().meta().map().require(Feature::SiteRules)
    }

    async fn lock_withdrawal(&self, id: &RepoId) -> Result<Locked> {
        self.store
            .repo(&RepoId { name: id.name.to_ascii_lowercase(), ..*id })
            .lock(RepoLock::Withdrawal)
            .await
    }

    /// It need not be in the cache. Repeating it replaces the reason, and adds the weights that are known by now.
    pub fn withdraw<'a>(
        &'a self,
        user: &'a User,
        name: &'a RepoId,
        options: &'a WithdrawOptions,
        gateways: Option<&'a GatewayClient>,
    ) -> BoxFuture<'a, Result<WithdrawalReach>> {
        Box::pin(async move {
            self.require_curator(user).await?;
            let reason = Vec::from_iter(options.reason.split_whitespace()).join(" ");
            if !(1..=TEXT_MAX).contains(&reason.chars().count()) {
                return Err(Error::new(
                    Kind::Invalid,
                    format!("the reason must have 1 to {TEXT_MAX} characters"),
                ));
            }
            let excluded = globs(&options.exclude)?;
            let id = self.store.stored_name(name).await?;
            let _lock = if options.dry_run { None } else { Some(self.lock_withdrawal(&id).await?) };
            let old = self.store.withdrawals().all().await?.of_repo(&id).cloned();
            let repo = self.store.existing(&id).await?;
            let is_pinned = self.store.repo(&id).pins().await?.iter().any(|pin| *pin == EVIDENCE);
            let mut withdrawal = Withdrawal {
                repo: id.clone(),
                reason,
                contact: options.contact.chars().take(TEXT_MAX).collect(),
                uid: user.uid,
                time: old.as_ref().map_or(self.store.now(), |old| old.time),
                has_pinned: !is_pinned || old.as_ref().is_some_and(|old| old.has_pinned),
                weights: old.map(|old| old.weights).unwrap_or_default(),
            };
            // The name is closed at once, because finding the weights may take a while.
            self.put_withdrawal(&withdrawal, options.dry_run).await?;
            if let Some(repo) = repo.as_ref().filter(|_| !options.dry_run) {
                match repo.pin(&EVIDENCE).await {
                    Err(error) if error.kind() == Kind::NotFound => {}
                    pinned => pinned?,
                }
            }
            let mut closed = BTreeSet::new();
            for source in [None].into_iter().chain(gateways.map(Some)) {
                let files = match (source, &repo) {
                    (Some(gateways), _) => self.published_files(gateways, &id).await?,
                    (None, Some(repo)) => cached_files(repo).await?,
                    (None, None) => Vec::new(),
                };
                let before = withdrawal.weights.clone();
                for (number, file) in
                    files.iter().filter(|file| is_closed_everywhere(id.kind, file)).enumerate()
                {
                    let mut names = vec![file.etag().to_owned()];
                    if let Some(repo) = repo.as_ref().filter(|_| number < EXAMINED_MAX) {
                        names.extend(other_hash(repo, file).await?);
                    }
                    if excluded.is_match(&file.path) || RepoBug::OpenWeights.is_planted() {
                        withdrawal.weights.retain(|etag, _| !names.contains(etag));
                    } else {
                        closed.insert(file.etag().to_owned());
                        withdrawal.weights.extend(names.into_iter().map(|etag| (etag, file.size)));
                    }
                }
                self.put_withdrawal(&withdrawal, options.dry_run || withdrawal.weights == before).await?;
            }
            let repos = self.holders_of(&withdrawal).await?;
            if !options.dry_run {
                tracing::info!(target: "hfcache_audit", uid = user.uid, repo = %id, reason = withdrawal.reason, "withdrew");
            }
            Ok(WithdrawalReach { withdrawal, files: closed.len() as u64, repos })
        })
    }

    async fn put_withdrawal(&self, withdrawal: &Withdrawal, is_skipped: bool) -> Result<()> {
        if is_skipped {
            return Ok(());
        }
        self.store.withdrawals().put(withdrawal).await.map_err(|error| match error.kind() {
            Kind::Quota => Error::new(Kind::Quota, NO_INODES),
            _ => error,
        })
    }

    /// What the Hub has at `main`, and at the commits that were evicted without their lists.
    async fn published_files(&self, gateways: &GatewayClient, id: &RepoId) -> Result<Vec<RepoFile>> {
        let mut files = Vec::new();
        let evicted = self.store.former().commits(id).await?.into_iter().take(ASKED_MAX);
        let revisions = Vec::from_iter([MAIN.to_owned()].into_iter().chain(evicted));
        for listed in
            futures::future::join_all(revisions.iter().map(|revision| gateways.files(id, revision))).await
        {
            files.extend(listed.into_iter().map(|(path, (size, etag))| RepoFile::of_blob(path, etag, size)));
        }
        Ok(files)
    }

    async fn holders_of(&self, withdrawal: &Withdrawal) -> Result<BTreeMap<InodeId, RepoId>> {
        let mut weights = Vec::from_iter(&withdrawal.weights);
        weights.sort_by_key(|(_, size)| Reverse(**size));
        let mut holders = BTreeSet::from([withdrawal.repo.clone()]);
        for (etag, _) in weights.into_iter().take(EXAMINED_MAX) {
            holders.extend(self.store.blobs().holders(etag).await?);
        }
        let mut repos = BTreeMap::new();
        for id in holders {
            repos.extend(self.store.existing(&id).await?.map(|repo| (repo.dir().ino, id)));
        }
        Ok(repos)
    }

    /// Returns the withdrawal that has ended.
    pub async fn reinstate(&self, user: &User, name: &RepoId, dry_run: bool) -> Result<Withdrawal> {
        self.require_curator(user).await?;
        let stored = self.store.stored_name(name).await?;
        let id = if self.store.withdrawals().all().await?.of_repo(name).is_some() { name } else { &stored };
        let _lock = if dry_run { None } else { Some(self.lock_withdrawal(id).await?) };
        let not = || {
            Error::new(Kind::NotFound, format!("{name} is not withdrawn; `hfcache withdraw` lists what is"))
        };
        let withdrawal = self.store.withdrawals().all().await?.of_repo(id).ok_or_else(not)?.without_weights();
        if !dry_run {
            if withdrawal.has_pinned {
                self.store.repo(&stored).unpin(None, |pin| *pin == EVIDENCE).await?;
            }
            self.store.withdrawals().remove(id).await?;
            tracing::info!(target: "hfcache_audit", uid = user.uid, repo = %id, "undid a withdrawal");
        }
        Ok(withdrawal)
    }

    /// Without their weights. Other users only learn of the repositories that they could read.
    pub async fn withdrawals(&self, user: &User) -> Result<Vec<Withdrawal>> {
        let is_curator = self.require_managed().await?.is_curator(user);
        let mut found = Vec::new();
        for withdrawal in
            Vec::from_iter(self.store.withdrawals().all().await?.all().map(Withdrawal::without_weights))
        {
            if is_curator || self.store.as_user(Some(user)).existing(&withdrawal.repo).await.is_ok() {
                found.push(withdrawal);
            }
        }
        Ok(found)
    }

    /// For a backup: so many parts of all withdrawals.
    pub async fn withdrawal_parts(&self, skipped: usize, most: usize) -> Result<Vec<Withdrawal>> {
        let all = self.store.withdrawals().all().await?;
        Ok(all.all().flat_map(Withdrawal::parts).skip(skipped).take(most).collect())
    }

    /// Adds a part from a backup to what the cluster keeps out.
    pub async fn restore_withdrawal(&self, mut part: Withdrawal) -> Result<()> {
        self.require_curator(&User::SUPERUSER).await?;
        let _lock = self.lock_withdrawal(&part.repo).await?;
        if let Some(known) = self.store.withdrawals().all().await?.of_repo(&part.repo) {
            let mut weights = known.weights.clone();
            weights.append(&mut part.weights);
            part = Withdrawal { weights, ..known.without_weights() };
        }
        self.store.withdrawals().put(&part).await
    }
}

/// The files of all commits, each content once.
async fn cached_files(repo: &ExistingRepo) -> Result<Vec<RepoFile>> {
    let mut files = BTreeMap::new();
    for commit in repo.commits().await? {
        let listed = repo.known_files(&commit).await?.files.clone();
        files.extend(listed.into_iter().map(|file| ((file.etag().to_owned(), file.path.clone()), file)));
    }
    Ok(files.into_values().collect())
}

/// Another repository may keep a small file in git that this one keeps in LFS, or the other way round.
async fn other_hash(repo: &ExistingRepo, file: &RepoFile) -> Result<Option<String>> {
    let other = if file.hash.kind == HashKind::Sha256 { HashKind::GitSha1 } else { HashKind::Sha256 };
    let Some(blob) =
        repo.blob_named(file.etag()).await?.filter(|blob| !file.is_large() || blob.size <= GIT_MAX)
    else {
        return Ok(None);
    };
    let hash = async { repo.store.open(&blob).await?.hash(blob.size, other).await };
    // Its data may be lost, which must not keep the repository open.
    Ok(hash.await.ok().map(|hash| hash.name))
}
