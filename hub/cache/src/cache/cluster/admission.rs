//! Whom the upstream Hub has let into a closed download. Its answers may suspend a reader, but they end no pin,
//! and lock nobody out of what only the cluster still has.

use super::store::Store;
use crate::cache::io::Locked;
use hfcache_base::access::{READ, is_private};
use hfcache_base::acl::{ACCESS, Acl, DEFAULT, Tag};
use hfcache_base::meta::{Attr, Share};
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::paths::BLOBS;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::readers::{GATED_UPSTREAM, Readers};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The attribute on the directory of a closed download that has its [`Standing`].
const STANDING: &[u8] = b"trusted.hfcache.standing";

/// Why a user could not be let into a repository.
pub enum AdmitError {
    /// Somebody has put it into the cache for everybody.
    WasPublic(RepoId),
    /// The owners of an upload of that name choose who may read it.
    HasGate(RepoId),
    TooManyShares,
    Other(Error),
}

impl From<Error> for AdmitError {
    fn from(error: Error) -> Self {
        Self::Other(error)
    }
}

/// What the Hub has last said about the readers, beyond that they may read.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Standing {
    /// The users whom the Hub has admitted while it called the repository private. A gate lets in more
    /// people.
    members: BTreeSet<u32>,
    /// The users whom the Hub has told that there is no such repository, and who keep their own downloads.
    refused: BTreeSet<u32>,
}

/// The readers of one repository, while its lock for commits is held.
pub struct Admission<'a> {
    store: &'a Store,
    id: &'a RepoId,
}

impl Store {
    pub const fn admission<'a>(&'a self, _: &'a Locked, id: &'a RepoId) -> Admission<'a> {
        Admission { store: self, id }
    }

    /// The directory `blobs` of a closed download, if this user cannot read what is added to it.
    pub async fn closed_to(&self, id: &RepoId, uid: u32) -> Result<Option<Attr>> {
        let Some(blobs) = self.find(&id.path(BLOBS)).await? else { return Ok(None) };
        if uid == 0 {
            return Ok(None);
        }
        let inherited = self.files.xattr(blobs.ino, DEFAULT).await?;
        let inherited = inherited.map(|list| Acl::parse(&list)).transpose()?.flatten();
        let is_closed = |list: Acl| list.mode() & READ == 0 && list.permissions(Tag::User(uid)).is_none();
        Ok(inherited.is_some_and(is_closed).then_some(blobs))
    }

    /// The directory of a repository whose readers the Hub chooses, and these readers.
    pub async fn admitted(&self, id: &RepoId) -> Result<Option<(Attr, BTreeSet<u32>)>> {
        let Some(dir) = self.find(&id.directory()).await? else { return Ok(None) };
        Ok(if let Readers::Upstream(users) = self.permissions().readers(&dir).await? {
            Some((dir, users))
        } else {
            None
        })
    }
}

impl Admission<'_> {
    /// Lets a user in, to whom the Hub offers all that is here. The first one creates the repository.
    pub async fn admit(&self, uid: u32, is_member: bool) -> Result<(), AdmitError> {
        let Self { store, id } = *self;
        let dir = store.ensure_repo(id).await?;
        let is_open = !is_private(&dir);
        if !store.permissions().is_gated(&dir).await? {
            if matches!(store.permissions().readers(&dir).await?, Readers::Gate(_)) {
                return Err(AdmitError::HasGate(id.clone()));
            }
            if !is_open {
                // An administrator has decided which group may use it.
                return Ok(());
            }
            // An import that has failed may have left parts, but nothing that anybody could use.
            if store.repo(id).has_commits().await? {
                return Err(AdmitError::WasPublic(id.clone()));
            }
            store.files.set_xattr(dir.ino, GATED_UPSTREAM, b"1").await?;
        }
        if is_open {
            let closed = store.directories().share(&dir, Share { group: Some(0) }).await;
            closed.map_err(|e| match e.kind() {
                Kind::NoSpace => AdmitError::TooManyShares,
                _ => e.into(),
            })?;
        }
        let dir = store.dir(&id.directory()).await?;
        let old = self.standing(&dir).await?;
        // The repository exists after all, so the Hub hides it from them.
        self.suspend(|other| other != uid && old.refused.contains(&other)).await?;
        let mut new = Standing::default();
        if is_member {
            new.members = &old.members | &BTreeSet::from([uid]);
        }
        if new != old || store.files.xattr(dir.ino, STANDING).await?.is_none() {
            self.put_standing(&dir, &new).await?;
        }
        store.permissions().open_to(&store.dir(&id.directory()).await?, Tag::User(uid)).await?;
        Ok(self.catch_up(uid).await?)
    }

    /// Gives a reader the files that have come since the Hub has last admitted them, and those that will come.
    async fn catch_up(&self, uid: u32) -> Result<()> {
        let Some(blobs) = self.store.closed_to(self.id, uid).await? else { return Ok(()) };
        // Once before new files inherit the entry, so that an interrupted change is repeated.
        self.store.permissions().add_below(&blobs, Tag::User(uid)).await?;
        self.store.permissions().add_everywhere(&blobs, Tag::User(uid)).await
    }

    /// Shuts out a user whom the Hub no longer lets in, and returns `true`. If it says that there is no such
    /// repository, that may be because they have deleted it. Then whoever pays for a part of it keeps it, or
    /// gets it back, as soon as no other reader is left to whom the Hub may still show it.
    pub async fn refuse(&self, uid: u32, is_missing: bool) -> Result<bool> {
        let Some((dir, users)) = self.store.admitted(self.id).await? else { return Ok(true) };
        let mut standing = self.standing(&dir).await?;
        let keeps = is_missing
            && users.iter().all(|other| *other == uid || standing.refused.contains(other))
            && (users.contains(&uid) || self.is_all_meant_for(uid).await?)
            && self.has_brought(uid).await?;
        if !keeps {
            return self.suspend(|other| other == uid).await.map(|()| true);
        }
        if standing.refused.insert(uid) {
            self.put_standing(&dir, &standing).await?;
        }
        self.store.permissions().open_to(&dir, Tag::User(uid)).await.map(|()| false)
    }

    /// Whether a user has downloaded a part of it, or it was imported from their cache.
    async fn has_brought(&self, uid: u32) -> Result<bool> {
        let records = self.store.repo(self.id).records().all().await?;
        Ok(records.values().any(|record| record.source_owner() == Some(uid))
            || !self.store.billing().private_commits(self.id, uid).await?.is_empty())
    }

    async fn is_all_meant_for(&self, uid: u32) -> Result<bool> {
        let records = self.store.repo(self.id).records().all().await?;
        Ok(records.values().all(|record| record.intake.audience.includes(Some(uid))))
    }

    /// Keeps new files from all readers but one. Call this before a commit arrives for that user. The Hub may have
    /// expelled the other readers, so they get no new files until it has admitted them again. If the commit
    /// `is_private`, those whom only a gate has admitted get none at all.
    pub async fn keep_new_files_to(&self, uid: u32, is_private: bool) -> Result<()> {
        let Some((dir, _)) = self.store.admitted(self.id).await? else { return Ok(()) };
        let members = self.standing(&dir).await?.members;
        self.suspend(|other| is_private && !members.contains(&other)).await?;
        self.catch_up(uid).await?;
        let blobs = self.store.dir(&self.id.path(BLOBS)).await?;
        // As in `Permissions::change_acl`, only the mask differs between the kinds of cache.
        let mode = if self.store.policy().await?.users_write() { 0o770 } else { 0o750 };
        let mut inherited = Acl::of_mode(mode).with_user(uid, Some(7));
        inherited.set_mode(mode);
        self.store.files.set_xattr(blobs.ino, DEFAULT, &inherited.to_bytes()).await?;
        self.store.files.fsync_names(blobs.ino).await
    }

    /// Suspends all but these readers, so that the others have to ask again. Call this before commits come
    /// back that had these readers.
    pub async fn keep_to(&self, readers: &Readers) -> Result<()> {
        let Readers::Upstream(users) = readers else { return Ok(()) };
        self.suspend(|uid| !users.contains(&uid)).await
    }

    /// Takes readers off the list of the directory, which nobody gets past.
    pub async fn suspend(&self, is_chosen: impl Fn(u32) -> bool) -> Result<()> {
        let Some((dir, mut users)) = self.store.admitted(self.id).await? else { return Ok(()) };
        users.retain(|uid| is_chosen(*uid));
        if users.is_empty() {
            return Ok(());
        }
        // A missing record would be inferred from the readers.
        self.store.repo(self.id).records().make_all().await?;
        let is_managed = !self.store.policy().await?.users_write();
        for uid in users {
            self.store.permissions().change_acl(&dir, ACCESS, Tag::User(uid), None, is_managed).await?;
            tracing::info!(target: "hfcache_audit", uid, repo = %self.id, "suspended a reader");
        }
        self.store.files.fsync_names(dir.ino).await
    }

    async fn standing(&self, dir: &Attr) -> Result<Standing> {
        if let Some(standing) = self.store.attribute(dir.ino, STANDING).await? {
            return Ok(standing);
        }
        // No gateway has recorded a standing, for example after an import.
        let records = self.store.repo(self.id).records().all().await?;
        let members = match self.store.permissions().readers(dir).await? {
            Readers::Upstream(users) if records.values().any(|record| record.private_owner().is_some()) => {
                users
            }
            _ => BTreeSet::new(),
        };
        Ok(Standing { members, refused: BTreeSet::new() })
    }

    async fn put_standing(&self, dir: &Attr, standing: &Standing) -> Result<()> {
        self.store.put_attribute(dir.ino, STANDING, standing).await
    }
}
