//! Counts the blobs of a managed cache, which belong to root, for the users that [`payer`] names.

use super::ExistingRepo;
use super::entries::if_found;
use super::store::{CONCURRENCY, Store};
use crate::accounts::{AccountNames, absent_user};
use crate::cache::io::CacheIndex;
use futures::future::try_join_all;
use hfcache_base::meta::{Attr, FileKind, Payer, Quota, Subject, Usage};
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_layout::pins::{Pinned, Pins};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::payer::{Holding, payer};
use hfcache_layout::units::bytes;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

const UNPIN: &str = "Downloads count for you while you pin them. Remove a pin with `hfcache unpin`";
const REMOVE: &str = "`hfcache space` shows what you store. Remove a repository with `hfcache rm` or its old commits with \
    `hfcache prune`";

/// Checks and charges the quotas of payers.
#[derive(Clone, Copy)]
pub struct Billing<'a> {
    store: &'a Store,
}

impl Store {
    pub const fn billing(&self) -> Billing<'_> {
        Billing { store: self }
    }

    /// A store whose new files count for this payer.
    pub fn paid_by(&self, payer: Option<Payer>) -> Self {
        let mut store = self.clone();
        store.payer = payer;
        store
    }
}

impl Billing<'_> {
    /// The most bytes that the payer may have.
    pub async fn payer_limit(self) -> Result<u64> {
        let Some(payer) = self.store.payer else { return Ok(u64::MAX) };
        let mut limit = u64::MAX;
        for subject in payer.subjects() {
            limit = limit.min(self.store.files.quota(subject).await?.limit.bytes.unwrap_or(u64::MAX));
        }
        Ok(limit)
    }

    /// Fails unless the payer has space for this, if necessary in place of their trash.
    pub async fn require_quota(self, repo: &RepoId, growth: Usage) -> Result<()> {
        self.require_quota_or(repo, growth, REMOVE).await
    }

    async fn require_quota_or(self, repo: &RepoId, growth: Usage, advice: &str) -> Result<()> {
        let Some(payer) = self.store.payer else { return Ok(()) };
        if growth == Usage::default() {
            return Ok(());
        }
        match self.store.files.exceeded_quota(payer, growth).await? {
            Some(quota) => Err(over_quota(repo, &quota, growth, advice)),
            None => Ok(()),
        }
    }

    pub(super) async fn charge(self, repo: &RepoId, blob: InodeId, size: u64) -> Result<()> {
        let Some(payer) = self.store.payer else { return Ok(()) };
        let charged = self.store.files.set_payer(blob, payer).await;
        if charged.as_ref().is_err_and(|e| e.kind() == Kind::Quota) {
            self.require_quota(repo, Usage { bytes: size, inodes: 1 }).await?;
        }
        charged
    }

    /// The store for a file that a gateway downloads for this user. Fails if it would count for them, and
    /// does not fit.
    pub async fn for_download(
        self,
        id: &RepoId,
        commit: &str,
        size: u64,
        uid: Option<u32>,
        accounts: &Arc<dyn AccountNames>,
    ) -> Result<Store> {
        let Some((uid, settings)) = uid.zip(self.store.policy().await?.settings()) else {
            return Ok(self.store.clone());
        };
        let repo = self.store.repo(id);
        let (holding, advice) = if repo.records().of(commit).await?.private_owner().is_some() {
            (
                Holding::PrivateDownload,
                "Private downloads count for you until you remove them with `hfcache rm`",
            )
        } else if repo.pins().await?.on(commit).any(|pin| pin.owner == Some(uid)) {
            (Holding::Pin, UNPIN)
        } else {
            return Ok(self.store.clone());
        };
        let store = self.store.paid_by(payer(&absent_user(accounts, uid).await, holding, settings.curators));
        store.billing().require_quota_or(id, Usage { bytes: size, inodes: 1 }, advice).await.map(|()| store)
    }

    /// The store for an evicted file of an upload or import that comes back. It counts for its former payer if that
    /// has room, because their quota must not fail the load of another user.
    pub async fn for_return(self, id: &RepoId, commit: &str, blob: &Attr) -> Result<Option<Store>> {
        if self.store.repo(id).records().of(commit).await?.is_download()
            || self.paying_user(blob).await?.is_none()
        {
            return Ok(None);
        }
        let store = self.store.paid_by(self.store.files.payer(blob.ino).await?);
        let fits = store.billing().require_quota(id, Usage { bytes: blob.size, inodes: 1 }).await.is_ok();
        Ok(fits.then_some(store))
    }

    /// Fails unless the payer has space for the downloads that a new pin would keep.
    pub async fn require_quota_for_pin(self, id: &RepoId, what: &Pinned) -> Result<()> {
        if self.store.payer.is_none() {
            return Ok(());
        }
        let commit = match what {
            Pinned::All => None,
            Pinned::Commit(commit) => Some(commit.clone()),
            Pinned::Branch(name) => self.store.repo(id).read_ref(name).await?,
        };
        let mut growth = Usage::default();
        for (blob, commits) in self.downloaded_blobs(id).await? {
            if commit.as_ref().is_none_or(|commit| commits.contains(commit))
                && self.paying_user(&blob).await?.is_none()
            {
                growth.bytes += blob.allocated;
                growth.inodes += 1;
            }
        }
        self.require_quota_or(id, growth, UNPIN).await
    }

    /// Lets each downloaded blob count for one of the users who pin it, or else for nobody. One that fits
    /// nobody's quota stays, because a pin must not fail the download of another user.
    pub async fn charge_pins(self, id: &RepoId, accounts: &Arc<dyn AccountNames>) -> Result<()> {
        self.charge_pins_of(id, None, accounts).await
    }

    /// Like [`Self::charge_pins`]. With `etag`, only for that blob.
    pub async fn charge_pins_of(
        self,
        id: &RepoId,
        etag: Option<&str>,
        accounts: &Arc<dyn AccountNames>,
    ) -> Result<()> {
        let Some(settings) = self.store.policy().await?.settings() else { return Ok(()) };
        let pins = self.store.repo(id).pins().await?;
        let mut payers = BTreeMap::new();
        for uid in pins.owners() {
            payers.extend(
                payer(&absent_user(accounts, uid).await, Holding::Pin, settings.curators)
                    .map(|payer| (uid, payer)),
            );
        }
        let blobs = match etag {
            Some(_) if payers.is_empty() => return Ok(()),
            Some(etag) => self.downloaded_blob(id, etag, &pins).await?.into_iter().collect(),
            None => self.downloaded_blobs(id).await?,
        };
        for some in blobs.chunks(CONCURRENCY) {
            let mut charges = Vec::new();
            for (blob, commits) in some {
                let owners = commits.iter().flat_map(|commit| pins.on(commit)).filter_map(|pin| pin.owner);
                charges.push(
                    self.charge_one_of(blob, owners.filter_map(|uid| payers.get(&uid).copied()).collect()),
                );
            }
            try_join_all(charges).await?;
        }
        Ok(())
    }

    async fn charge_one_of(self, blob: &Attr, payers: Vec<Payer>) -> Result<()> {
        let old = self.paying_user(blob).await?;
        if payers.iter().any(|payer| Some(payer.uid) == old) {
            return Ok(());
        }
        for payer in payers.into_iter().chain(old.map(|_| Payer { uid: 0, gid: 0 })) {
            match if_found(self.store.files.set_payer(blob.ino, payer).await) {
                Err(e) if e.kind() == Kind::Quota => {}
                charged => return charged.map(drop),
            }
        }
        Ok(())
    }

    /// The private downloads that count for a user: they have asked for the commit first, or for one of its files.
    pub async fn private_commits(self, id: &RepoId, uid: u32) -> Result<BTreeSet<String>> {
        let Some(repo) = self.store.existing(id).await? else { return Ok(BTreeSet::new()) };
        let (mut own, mut others) = (BTreeSet::new(), Vec::new());
        for (commit, record) in repo.records().all().await? {
            match record.private_owner() {
                Some(owner) if owner == uid => drop(own.insert(commit)),
                Some(_) => others.push(commit),
                None => {}
            }
        }
        if others.is_empty() {
            return Ok(own);
        }
        let mut paid = HashMap::new();
        for (etag, blob) in repo.blob_attrs().await? {
            if self.paying_user(&blob).await? == Some(uid) {
                paid.insert(etag, blob);
            }
        }
        for (etag, users) in repo.commits_with(&others, &paid).await? {
            if paid.contains_key(&etag) {
                own.extend(users.iter().map(|at| others[*at].clone()));
            }
        }
        Ok(own)
    }

    async fn paying_user(self, blob: &Attr) -> Result<Option<u32>> {
        Ok(if_found(self.store.files.payer(blob.ino).await)?
            .flatten()
            .map(|payer| payer.uid)
            .filter(|uid| *uid != 0))
    }

    /// The blobs that nobody has brought, each with the commits that have it.
    async fn downloaded_blobs(self, id: &RepoId) -> Result<Vec<(Attr, Vec<String>)>> {
        let Some(repo) = self.store.existing(id).await? else { return Ok(Vec::new()) };
        let blobs = repo.blob_attrs().await?;
        self.downloaded_among(&repo, repo.commits().await?, blobs).await
    }

    async fn downloaded_blob(
        self,
        id: &RepoId,
        etag: &str,
        pins: &Pins,
    ) -> Result<Option<(Attr, Vec<String>)>> {
        let Some((repo, blob)) =
            self.store.existing(id).await?.zip(self.store.find(&id.blob_path(etag)).await?)
        else {
            return Ok(None);
        };
        let commits = match self.store.blob_users(id, &[etag.to_owned()]).await?.remove(etag) {
            // A pinned commit may list the blob, and have no link to it yet.
            Some(users) if users.are_all => {
                let pinned = pins.0.iter().filter_map(|(_, commit)| commit.clone());
                users.commits.into_iter().chain(pinned).collect()
            }
            _ => repo.commits().await?,
        };
        Ok(self.downloaded_among(&repo, commits, HashMap::from([(etag.to_owned(), blob)])).await?.pop())
    }

    async fn downloaded_among(
        self,
        repo: &ExistingRepo,
        commits: BTreeSet<String>,
        mut blobs: HashMap<String, Attr>,
    ) -> Result<Vec<(Attr, Vec<String>)>> {
        let commits: Vec<_> = commits.into_iter().collect();
        let mut are_public = Vec::new();
        for commit in &commits {
            are_public.push(repo.records().of(commit).await?.is_public_download());
        }
        let mut found = Vec::new();
        for (etag, users) in repo.commits_with(&commits, &blobs).await? {
            if let Some(blob) = blobs.remove(&etag)
                && blob.kind == FileKind::File
                && users.iter().all(|at| are_public[*at])
            {
                found.push((blob, users.iter().map(|at| commits[*at].clone()).collect()));
            }
        }
        Ok(found)
    }
}

/// The error for a user or group over its quota. It avoids [`Kind::Quota`], which means that the cache is
/// full, and makes clients try again.
fn over_quota(repo: &RepoId, quota: &Quota, growth: Usage, advice: &str) -> Error {
    let Quota { subject, limit, used } = quota;
    let who = if matches!(subject, Subject::Group(_)) { "your group uses" } else { "you use" };
    let figures = if quota.shortage(Usage::of_bytes(growth.bytes)).is_some() {
        let limit = bytes(limit.bytes.unwrap_or(0));
        format!("{repo} needs {} more, and {who} {} of {limit}", bytes(growth.bytes), bytes(used.bytes))
    } else {
        format!("{who} {} of {} files", used.inodes, limit.inodes.unwrap_or(0))
    };
    let advice = if limit.bytes.is_some_and(|limit| growth.bytes > limit) {
        "That is more than the whole quota, so ask for a larger one".into()
    } else {
        format!("{advice}, or ask for a larger quota")
    };
    Error::new(Kind::NotPermitted, format!("Disk quota exceeded: {figures}. {advice}"))
}
