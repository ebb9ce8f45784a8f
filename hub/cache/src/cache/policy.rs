//! Everything in which a managed cache and a shared directory differ. Other code asks for a rule, and not
//! for the kind of cache.

use super::io::CacheIo;
use hfcache_base::access::User;
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::managed::{ManagedSettings, is_managed};
use hfcache_layout::paths::{MANAGED, RECORD_MAX};

/// How a snapshot goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalMode {
    /// Nobody finds half of it.
    AtOnce,
    /// File by file, so that the trash knows where each one was.
    InPlace,
}

static ROOT: User = User::SUPERUSER;

/// A cache can be converted while nodes run, so do not keep this beyond a request.
#[derive(Clone, Debug)]
pub enum CachePolicy {
    /// The programs of users write to the directory, and its permissions decide who may.
    Shared,
    /// Only the nodes write.
    Managed(ManagedSettings),
}

impl CachePolicy {
    pub(crate) async fn read(io: &dyn CacheIo) -> Result<Self> {
        let Some(dir) = io.stat("").await? else { return Ok(Self::Shared) };
        let Some(file) = io.stat(MANAGED).await? else { return Ok(Self::Shared) };
        if !is_managed(dir.uid, dir.mode, file.uid) {
            return Ok(Self::Shared);
        }
        let Some(json) = io.read(MANAGED, RECORD_MAX).await? else { return Ok(Self::Shared) };
        let damaged = |e| Error::new(Kind::Corrupt, format!("parse {MANAGED} in the cache")).with_source(e);
        serde_json::from_slice(&json).map(Self::Managed).map_err(damaged)
    }

    const fn is_managed(&self) -> bool {
        matches!(self, Self::Managed(_))
    }

    /// Curators, and the times and levels for eviction. A shared directory has none of them.
    pub fn settings(&self) -> Option<ManagedSettings> {
        match self {
            Self::Shared => None,
            Self::Managed(settings) => Some(settings.clone()),
        }
    }

    /// Whether a user may see what all others have asked for.
    pub fn oversees(&self, user: &User) -> bool {
        match self {
            Self::Shared => user.uid == 0,
            Self::Managed(settings) => settings.is_curator(user),
        }
    }

    /// With whose permissions a node makes the changes that this user asks for.
    pub fn writer<'a>(&self, user: Option<&'a User>) -> Option<&'a User> {
        if self.is_managed() { Some(&ROOT) } else { user }
    }

    /// How snapshots and repositories are removed.
    pub const fn removal(&self) -> RemovalMode {
        if self.is_managed() { RemovalMode::InPlace } else { RemovalMode::AtOnce }
    }

    /// Whether whoever is let into a repository can also write there, and clients download into it by
    /// themselves.
    pub const fn users_write(&self) -> bool {
        !self.is_managed()
    }

    /// A snapshot may have files that its commit does not list, since programs store some beside a model.
    pub(crate) const fn allows_unlisted_files(&self) -> bool {
        !self.is_managed()
    }

    /// The name of a repository says who may change it, so each user needs a namespace of their own.
    pub const fn has_namespaces(&self) -> bool {
        self.is_managed()
    }

    /// A user's pin holds against all other users. The pins of pods always hold.
    pub const fn enforces_user_pins(&self) -> bool {
        self.is_managed()
    }

    /// A blob that another repository has is not stored again.
    pub(crate) const fn deduplicates(&self) -> bool {
        self.is_managed()
    }

    /// Nodes record when each commit was used. Otherwise only access times tell.
    pub const fn records_use(&self) -> bool {
        self.is_managed()
    }

    /// Downloads and uploads reserve space, and eviction makes space for them.
    pub const fn reserves_space(&self) -> bool {
        self.is_managed()
    }

    /// The xorbs of an upload are removed once they are joined into files.
    pub const fn releases_xorbs(&self) -> bool {
        self.is_managed()
    }

    /// What comes back from the trash or a backup is checked like an import.
    pub const fn checks_restores(&self) -> bool {
        self.is_managed()
    }
}
