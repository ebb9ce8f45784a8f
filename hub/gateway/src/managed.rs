//! The managed cache. Everything in it belongs to root, and nobody else may write there, so that the mount
//! needs no rules of its own. Users ask the node for changes, and it decides by the name of the repository.

pub(crate) mod adopt;
pub mod backup;
pub(crate) mod convert;
mod entry;
pub(crate) mod guests;
mod imported;
mod inbox;
mod pin_ends;
pub(crate) mod removal;
pub(crate) mod restore;
pub mod rights;
pub(crate) mod sharing;
mod volumes;
pub(crate) mod withdraw;

use hfcache_base::access::User;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::accounts::AccountNames;
use hfcache_cache::cache::cluster::node_cache::ClusterCache;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::cache::io::{CacheIndex, CacheIo};
use hfcache_layout::managed::ManagedSettings;
use hfcache_layout::origin::Origin;
use hfcache_layout::paths::{EVICTION_LOCK, MANAGED, RECORD_MAX};
use hfcache_layout::pins::{Pin, Pinned};
use hfcache_layout::repo_id::{RepoId, is_commit};
use hfcache_layout::rules::payer::{Holding, payer};
use hfcache_layout::rules::readers::Readers;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The settings are padded to this length, so that new ones fit into their file when the cache is full.
const SETTINGS_LEN: usize = 1_024;

/// Changes a managed cache for users.
#[derive(Clone)]
pub struct ManagedWriter {
    store: Store,
    /// The store for eviction, which must not wait behind requests.
    upkeep: Store,
    accounts: Arc<dyn AccountNames>,
}

impl ManagedWriter {
    pub fn new(cache: &ClusterCache, accounts: Arc<dyn AccountNames>) -> Self {
        Self { store: cache.requests.clone(), upkeep: cache.upkeep.clone(), accounts }
    }

    /// The settings of a managed cache; `None` if it is not managed.
    pub async fn settings(&self) -> Result<Option<ManagedSettings>> {
        Ok(self.store.policy().await?.settings())
    }

    /// Makes a read-only cache a managed one.
    pub async fn put_settings(&self, settings: &ManagedSettings) -> Result<()> {
        // Creates its file now, because a full cache has no space for that.
        self.store
            .lock(EVICTION_LOCK, false)
            .await
            .map(drop)
            .or_else(|e| if e.kind() == Kind::WouldBlock { Ok(()) } else { Err(e) })?;
        // Numbers and words always have a JSON form.
        let mut json = serde_json::to_vec(settings).unwrap_or_default();
        if json.len() as u64 > RECORD_MAX {
            return Err(Error::new(
                Kind::TooLarge,
                "the rules are longer than 64 KiB; use patterns such as org/*",
            ));
        }
        json.resize(json.len().max(SETTINGS_LEN), b' ');
        match self.store.put(MANAGED, &json).await {
            Err(e) if e.kind().is_full() => self.store.overwrite(MANAGED, json.trim_ascii_end()).await.map_err(|_| {
                Error::new(e.kind(), "the cache is too full to store its settings; raise its quota, or remove a repository")
            })?,
            stored => stored?,
        }
        self.store.files.fsync_names(self.store.dir("").await?.ino).await
    }

    pub async fn require_managed(&self) -> Result<ManagedSettings> {
        require_managed(&self.store).await
    }

    /// Fails unless this user may add to a repository and remove from it.
    pub async fn authorize(&self, user: &User, id: &RepoId) -> Result<()> {
        rights::authorize(&self.require_managed().await?, &self.accounts, Some(user), id).await?;
        self.require_visible(user, id).await
    }

    async fn require_visible(&self, user: &User, id: &RepoId) -> Result<()> {
        match self.store.as_user(Some(user)).existing(id).await {
            Ok(Some(repo)) if repo.id != *id => {
                Err(Error::new(Kind::Invalid, format!("{id} is called {} now", repo.id)))
            }
            Err(e) if e.kind() == Kind::AccessDenied => {
                Err(Error::new(e.kind(), format!("you may not read {id}")))
            }
            found => found.map(drop),
        }
    }

    /// Where commits have come from, as far as that is known: those among `names`, or else any `most` of them.
    pub async fn origins(&self, id: &RepoId, names: &[String], most: usize) -> Result<Vec<(String, Origin)>> {
        let repo = self.store.repo(id);
        let mut commits: BTreeSet<_> = names.iter().filter(|name| is_commit(name)).cloned().collect();
        if commits.is_empty() {
            commits = self.store.some_commits(id, most).await?;
        }
        let mut found = Vec::new();
        for commit in commits.into_iter().take(most) {
            found.extend(repo.origin(&commit).await?.map(|origin| (commit, origin)));
        }
        Ok(found)
    }

    /// Adds a pin. Everybody may pin what they can read. Holding a branch changes what others load, so that
    /// needs the right to change it. `until` is in seconds since 1970.
    pub async fn pin(&self, user: &User, id: &RepoId, what: Pinned, until: Option<u64>) -> Result<()> {
        let settings = self.require_managed().await?;
        match what {
            Pinned::Branch(_) => self.authorize(user, id).await?,
            _ => self.require_visible(user, id).await?,
        }
        self.store
            .paid_by(payer(user, Holding::Pin, settings.curators))
            .billing()
            .require_quota_for_pin(id, &what)
            .await?;
        let repo = self.store.repo(id);
        self.add_pin(&repo, &Pin { what, owner: Some(user.uid), pod: None, until }).await?;
        // The repository may have been closed to them meanwhile.
        if let Err(error) = self.require_visible(user, id).await {
            return repo.unpin(None, |pin| pin.owner == Some(user.uid)).await.and(Err(error));
        }
        self.store.billing().charge_pins(id, &self.accounts).await
    }

    /// Removes a user's pins of a revision, or all of theirs. Only root may remove those of all users. Returns
    /// whether there was one.
    pub async fn unpin(
        &self,
        user: &User,
        id: &RepoId,
        commit: Option<&str>,
        all_users: bool,
    ) -> Result<bool> {
        self.require_managed().await?;
        if all_users && user.uid != 0 {
            return Err(Error::new(Kind::NotPermitted, "only root may remove the pins of other users"));
        }
        let repo = self.store.repo(id);
        // Whoever has lost access cannot look the commit up by themselves.
        let found = match commit {
            Some(revision) => repo.commit(revision).await?,
            None => None,
        };
        let commit = found.as_deref().or(commit);
        let was_pinned = repo.unpin(commit, |pin| all_users || rights::is_own(pin, Some(user))).await?;
        // Also without a pin, because an earlier attempt may have been interrupted.
        self.store.billing().charge_pins(id, &self.accounts).await?;
        if was_pinned {
            return Ok(true);
        }
        self.require_visible(user, id).await?;
        let pins = repo.pins().await?;
        let others = commit.map_or_else(|| pins.iter().collect(), |commit| pins.on(commit).collect());
        rights::require_unpinned(&self.accounts, Some(user), id, others).await.map(|()| false)
    }

    /// Lets only this group read a repository, or all users.
    pub async fn restrict(&self, id: &RepoId, group: Option<u32>) -> Result<()> {
        // A removal that has found no rule would delete this one.
        let _lock = self.store.repo(id).lock_to_remove().await?;
        let repo = self.store.existing(id).await?.ok_or(Kind::NotFound)?;
        self.store
            .permissions()
            .set_readers(repo.dir(), &group.map_or(Readers::Everybody, Readers::Group))
            .await?;
        self.store.permissions().unpin_outsiders(id, &self.accounts).await
    }
}

async fn require_managed(store: &Store) -> Result<ManagedSettings> {
    let not = || Error::new(Kind::Invalid, "the cache is not managed; `hfcache managed on` converts it");
    store.policy().await?.settings().ok_or_else(not)
}
