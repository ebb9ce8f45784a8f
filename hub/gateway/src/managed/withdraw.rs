//! Withdraws a repository, and undoes that. Nothing of it is removed: every route asks what is withdrawn.

use super::{ManagedWriter, require_managed};
use crate::gateway::GatewayClient;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use hfcache_base::access::User;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_cache::access::OWN_WORK;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_layout::branch::MAIN;
use hfcache_layout::etag::{GIT_MAX, HashKind};
use hfcache_layout::pins::{Pin, Pinned};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::patterns::PatternList;
use hfcache_layout::rules::planted::RepoBug;
use hfcache_layout::tree::RepoFile;
use hfcache_layout::withdrawal::reach::FileReach;
use hfcache_layout::withdrawal::{EXCLUDED_MAX, TEXT_MAX, Withdrawal};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Keeps the evidence from eviction, and from its owner.
const EVIDENCE: Pin = Pin { what: Pinned::All, owner: Some(0), pod: None, until: None };
const NO_INODES: &str = "the quota of the cache allows no more files; raise it with `hfcache quota set --inodes`, and repeat this";
/// Most evicted commits whose files the Hub is asked for.
const ASKED_MAX: usize = 8;
/// Most small files that a dry run hashes in other ways, and most files that are looked for in other repositories.
const EXAMINED_MAX: usize = 256;
/// Most cached repositories of which the Hub is asked whether they are the same one, and how many are read at a time.
const CANDIDATES_MAX: usize = 32;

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
    /// The other names that the Hub has or had for the repository.
    pub other_names: Vec<RepoId>,
    /// The Hub has not answered, so there may be more names and files.
    pub is_partial: bool,
    /// The files that are closed in all repositories: a path for each content.
    pub files: BTreeMap<String, String>,
    /// The repository if it is cached, and those that have some of these files, by their directories.
    pub repos: BTreeMap<InodeId, RepoId>,
}

/// Withdraws repositories, and reinstates them.
pub struct Curator<'a> {
    store: &'a Store,
}

impl ManagedWriter {
    pub fn curator(&self) -> Curator<'_> {
        Curator { store: &self.store }
    }
}

impl Curator<'_> {
    async fn require_curator(&self, user: &User) -> Result<()> {
        if !require_managed(self.store).await?.is_curator(user) {
            return Err(Error::new(
                Kind::NotPermitted,
                "only root and curators may withdraw a repository, or undo that",
            ));
        }
        Ok(())
    }

    /// Withdraws a repository, which need not be in the cache. A repeated call replaces the reason, and adds
    /// the exclusions, and the weights and names that are known by now.
    pub fn withdraw<'a>(
        &'a self,
        user: &'a User,
        name: &'a RepoId,
        options: &'a WithdrawOptions,
        gateways: Option<&'a GatewayClient>,
    ) -> BoxFuture<'a, Result<WithdrawalReach>> {
        Box::pin(async move {
            self.require_curator(user).await?;
            let reason = options.reason.split_whitespace().collect::<Vec<_>>().join(" ");
            if !(1..=TEXT_MAX).contains(&reason.chars().count()) {
                return Err(Error::new(
                    Kind::Invalid,
                    format!("the reason must have 1 to {TEXT_MAX} characters"),
                ));
            }
            let wanted = Withdrawal {
                repo: self.store.stored_name(name).await?,
                reason,
                contact: options.contact.chars().take(TEXT_MAX).collect(),
                uid: user.uid,
                time: self.store.now(),
                has_pinned: false,
                weights: BTreeMap::new(),
                excluded: PatternList::Files.parse(&options.exclude)?,
                follows: None,
            };
            let mut files = BTreeMap::new();
            let withdrawal = self.withdraw_name(wanted, options.dry_run, gateways, &mut files).await?;
            let mut repos = self.holders_of(&withdrawal).await?;
            let (other_names, is_partial) =
                Box::pin(self.other_names(&withdrawal.repo, &repos, gateways)).await?;
            let mut all = vec![withdrawal.clone()];
            for name in &other_names {
                let follows = Some(withdrawal.repo.clone());
                let wanted = Withdrawal { repo: name.clone(), follows, ..withdrawal.without_weights() };
                all.push(self.withdraw_name(wanted, options.dry_run, None, &mut files).await?);
            }
            // This comes last, because it reads all weights.
            for mut each in all {
                Box::pin(self.close_other_hashes(&mut each, options.dry_run)).await?;
                repos.extend(self.holders_of(&each).await?);
            }
            Ok(WithdrawalReach { withdrawal, other_names, is_partial, files, repos })
        })
    }

    /// Adds the paths of the contents that it closes to `closed`.
    async fn withdraw_name(
        &self,
        mut withdrawal: Withdrawal,
        dry_run: bool,
        gateways: Option<&GatewayClient>,
        closed: &mut BTreeMap<String, String>,
    ) -> Result<Withdrawal> {
        let id = &withdrawal.repo.clone();
        let _lock = if dry_run { None } else { Some(self.store.withdrawals().lock(id).await?) };
        withdrawal.has_pinned = !self.store.repo(id).pins().await?.iter().any(|pin| *pin == EVIDENCE);
        if let Some(old) = self.store.withdrawals().all().await?.of_repo(id).cloned() {
            (withdrawal.time, withdrawal.weights) = (old.time, old.weights);
            withdrawal.has_pinned |= old.has_pinned;
            withdrawal.excluded.extend(old.excluded);
        }
        withdrawal.excluded.sort();
        withdrawal.excluded.dedup();
        let excluded = withdrawal.exclusions()?;
        if serde_json::json!(withdrawal.excluded).to_string().len() > EXCLUDED_MAX {
            return Err(Error::new(Kind::Invalid, "too much is excluded; use patterns with `*`"));
        }
        // The name is closed at once, because finding the weights may take a while.
        self.put_withdrawal(&withdrawal, dry_run).await?;
        let repo = if dry_run { self.store.existing(id).await? } else { self.pin_evidence(id).await? };
        for source in [None].into_iter().chain(gateways.map(Some)) {
            let files = match (source, &repo) {
                (Some(gateways), _) => self.published_files(gateways, id).await?,
                (None, Some(repo)) => repo.all_files().await?,
                (None, None) => Vec::new(),
            };
            let before = withdrawal.weights.clone();
            let mut reach = FileReach::of(id.kind, &files);
            // A withdrawal that is repeated opens these again, unless they also have the content of data.
            reach.spared.retain(|file| !closed.contains_key(file.etag()));
            for (number, file) in reach.spared.iter().chain(&reach.closed).enumerate() {
                let is_spared = number < reach.spared.len();
                if is_spared || excluded.is_match(&file.path) || RepoBug::OpenWeights.is_planted() {
                    if let (Some(_), Some(repo)) = (withdrawal.weights.remove(file.etag()), &repo) {
                        for name in other_hashes(repo, file).await? {
                            withdrawal.weights.remove(&name);
                        }
                    }
                } else {
                    closed.insert(file.etag().to_owned(), file.path.clone());
                    withdrawal.weights.insert(file.etag().to_owned(), file.size);
                }
            }
            self.put_withdrawal(&withdrawal, dry_run || withdrawal.weights == before).await?;
        }
        if !dry_run {
            tracing::info!(target: "hfcache_audit", uid = withdrawal.uid, repo = %id, reason = withdrawal.reason, "withdrew");
        }
        Ok(withdrawal)
    }

    /// Pins a repository and returns it. The pin waits for a rename that has begun, and then has to follow it.
    async fn pin_evidence(&self, id: &RepoId) -> Result<Option<ExistingRepo>> {
        let mut pinned = None;
        loop {
            match self.store.existing(id).await? {
                Some(repo) if pinned.as_ref() != Some(&repo.id) => {
                    if_found(repo.pin(&EVIDENCE).await)?;
                    pinned = Some(repo.id.clone());
                }
                found => return Ok(found),
            }
        }
    }

    /// Closes the stored weights under each kind of hash, because all routes only compare the names of blobs.
    async fn close_other_hashes(&self, withdrawal: &mut Withdrawal, dry_run: bool) -> Result<()> {
        let Some(repo) = self.store.existing(&withdrawal.repo).await? else { return Ok(()) };
        let mut files = repo.all_files().await?;
        let mut unread = withdrawal.weights.clone();
        files.retain(|file| unread.remove(file.etag()).is_some() && (!dry_run || file.size <= GIT_MAX));
        files.truncate(if dry_run { EXAMINED_MAX } else { usize::MAX });
        let mut found = Vec::new();
        for file in &files {
            found.push((file, other_hashes(&repo, file).await?));
        }
        let withdrawals = self.store.withdrawals();
        let _lock = if dry_run { None } else { Some(withdrawals.lock(&withdrawal.repo).await?) };
        if !dry_run {
            // Somebody may have changed or undone it meanwhile.
            let Some(now) = withdrawals.all().await?.of_repo(&withdrawal.repo).cloned() else {
                return Ok(());
            };
            *withdrawal = now;
        }
        let before = withdrawal.weights.len();
        for (file, names) in found {
            if withdrawal.weights.contains_key(file.etag()) {
                withdrawal.weights.extend(names.into_iter().map(|name| (name, file.size)));
            }
        }
        self.put_withdrawal(withdrawal, dry_run || withdrawal.weights.len() == before).await
    }

    /// The name that the Hub now has for a repository, and the cached ones that it redirects there. Leaves out those
    /// with a withdrawal of their own. Also returns whether an answer is missing.
    async fn other_names(
        &self,
        id: &RepoId,
        with_weights: &BTreeMap<InodeId, RepoId>,
        gateways: Option<&GatewayClient>,
    ) -> Result<(Vec<RepoId>, bool)> {
        let mut is_partial = false;
        let withdrawn = self.store.withdrawals().all().await?;
        let mut names: BTreeSet<RepoId> = withdrawn.following(id).map(|other| other.repo.clone()).collect();
        if let Some(gateways) = gateways
            && self.may_be_of_hub(id).await?
            && let Ok(Some(present)) = gateways.present_name(id).await.inspect_err(|_| is_partial = true)
        {
            let mut candidates = self.with_commits(id, &gateways.recent_commits(&present).await).await?;
            candidates.extend(with_weights.values().cloned());
            candidates.retain(|other| other != id && other.kind == id.kind);
            candidates.truncate(CANDIDATES_MAX);
            let meant =
                futures::future::join_all(candidates.iter().map(|other| gateways.present_name(other))).await;
            is_partial = meant.iter().any(Result::is_err);
            let same = candidates
                .into_iter()
                .zip(meant)
                .filter(|(_, meant)| matches!(meant, Ok(Some(meant)) if *meant == present));
            let mut same: Vec<RepoId> = same.map(|(other, _)| other).collect();
            same.push(present);
            for name in same {
                let is_new = !name.is_spelled_like(id) && withdrawn.of_repo(&name).is_none();
                // A link leads to the repository itself, or to another one.
                if is_new && self.store.stored_name(&name).await? == name && self.may_be_of_hub(&name).await?
                {
                    names.insert(name);
                }
            }
        }
        Ok((names.into_iter().collect(), is_partial))
    }

    async fn may_be_of_hub(&self, id: &RepoId) -> Result<bool> {
        let repo = self.store.repo(id);
        Ok(!repo.has_commits().await? || repo.has_commits_of_hub().await?)
    }

    /// The cached repositories of the same kind that have one of these commits.
    async fn with_commits(&self, like: &RepoId, commits: &[String]) -> Result<Vec<RepoId>> {
        let read = |(id, _): (RepoId, _)| async move { (self.store.repo(&id).commits().await, id) };
        let mut all =
            stream::iter(self.store.repo_dirs(Some(like.kind)).await?).map(read).buffered(CANDIDATES_MAX);
        let mut found = Vec::new();
        while let Some((held, id)) = all.next().await {
            if held?.iter().any(|commit| commits.contains(commit)) {
                found.push(id);
            }
        }
        Ok(found)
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
        let mut revisions = vec![MAIN.to_owned()];
        for commit in self.store.absence().commits(id).await? {
            if revisions.len() <= ASKED_MAX && self.store.find(&id.tree_path(&commit)).await?.is_none() {
                revisions.push(commit);
            }
        }
        for listed in
            futures::future::join_all(revisions.iter().map(|revision| gateways.files(id, revision))).await
        {
            files.extend(listed.into_iter().map(|(path, (size, etag))| RepoFile::of_blob(path, etag, size)));
        }
        Ok(files)
    }

    async fn holders_of(&self, withdrawal: &Withdrawal) -> Result<BTreeMap<InodeId, RepoId>> {
        let mut weights: Vec<_> = withdrawal.weights.iter().collect();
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
        let all = self.store.withdrawals().all().await?;
        let stored = self.store.stored_name(name).await?;
        let Some(withdrawal) = all.of_repo(name).or_else(|| all.of_repo(&stored)) else {
            let reason = format!("{name} is not withdrawn; `hfcache withdraw` lists what is");
            return Err(Error::new(Kind::NotFound, reason));
        };
        if let Some(first) = withdrawal.follows.as_ref().filter(|first| all.of_repo(first).is_some()) {
            let reason =
                format!("{name} is withdrawn as another name of {first}; undo the withdrawal of that");
            return Err(Error::new(Kind::Invalid, reason));
        }
        if !dry_run {
            // The first name comes last, so that an interrupted command can be repeated.
            let others: Vec<RepoId> =
                all.following(&withdrawal.repo).map(|other| other.repo.clone()).collect();
            for id in others.iter().chain([&withdrawal.repo]) {
                self.reinstate_name(id).await?;
                tracing::info!(target: "hfcache_audit", uid = user.uid, repo = %id, "undid a withdrawal");
            }
        }
        Ok(withdrawal.without_weights())
    }

    async fn reinstate_name(&self, id: &RepoId) -> Result<()> {
        let withdrawals = self.store.withdrawals();
        let _lock = withdrawals.lock(id).await?;
        if withdrawals.all().await?.of_repo(id).is_some_and(|withdrawal| withdrawal.has_pinned) {
            let stored = self.store.stored_name(id).await?;
            self.store.repo(&stored).unpin(None, |pin| *pin == EVIDENCE).await?;
        }
        withdrawals.remove(id).await
    }

    /// Lists the withdrawals without their weights. Other users than curators only learn of the repositories
    /// that they could read.
    pub async fn withdrawals(&self, user: &User) -> Result<Vec<Withdrawal>> {
        let is_curator = require_managed(self.store).await?.is_curator(user);
        let mut found = Vec::new();
        for withdrawal in
            self.store.withdrawals().all().await?.all().map(Withdrawal::without_weights).collect::<Vec<_>>()
        {
            if is_curator || self.store.as_user(Some(user)).existing(&withdrawal.repo).await.is_ok() {
                found.push(withdrawal);
            }
        }
        Ok(found)
    }

    /// Returns up to `most` parts of all withdrawals, for a backup.
    pub async fn withdrawal_parts(&self, skipped: usize, most: usize) -> Result<Vec<Withdrawal>> {
        let all = self.store.withdrawals().all().await?;
        Ok(all.parts().skip(skipped).take(most).collect())
    }

    /// Adds a part from a backup to what the cluster keeps out.
    pub async fn restore_withdrawal(&self, mut part: Withdrawal) -> Result<()> {
        self.require_curator(&User::SUPERUSER).await?;
        let _lock = self.store.withdrawals().lock(&part.repo).await?;
        if let Some(known) = self.store.withdrawals().all().await?.of_repo(&part.repo) {
            let mut weights = known.weights.clone();
            weights.append(&mut part.weights);
            part = Withdrawal { weights, ..known.without_weights() };
        }
        self.store.withdrawals().put(&part).await
    }
}

/// The names that another repository may have for the content of a file, because it uses another kind of hash. Empty if
/// the bytes are not here.
async fn other_hashes(repo: &ExistingRepo, file: &RepoFile) -> Result<Vec<String>> {
    let mut names = Vec::new();
    let Some(blob) = repo.blob_named(file.etag()).await? else { return Ok(names) };
    let is_other = |kind: &HashKind| *kind != file.hash.kind && (kind.is_large() || blob.size <= GIT_MAX);
    for kind in HashKind::ALL.into_iter().filter(is_other).chain([file.hash.kind]) {
        // Its own kind was only a guess if another one gives its name.
        if kind == file.hash.kind && !names.iter().any(|name| name == file.etag()) {
            break;
        }
        match async { repo.store.open(&blob, OWN_WORK).await?.hash(blob.size, kind).await }.await {
            Ok(hash) => names.extend(hash.names()),
            Err(error) if error.kind().is_transient() => return Err(error),
            // Its data is evicted or lost, which must not keep the repository open.
            Err(_) => break,
        }
    }
    Ok(names)
}
