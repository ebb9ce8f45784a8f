//! Content can only be opened or stored with one of these values. Only the module `access` issues them, so that no
//! route can forget to ask it.

use hfcache_layout::repo_id::RepoId;

/// Allows opening a file.
#[derive(Clone, Copy, Debug)]
pub struct ReadPermit(());

/// Allows storing one blob in one repository.
#[derive(Clone, Debug)]
pub struct StorePermit {
    repo: RepoId,
    etag: String,
}

impl ReadPermit {
    pub(crate) const fn issue() -> Self {
        Self(())
    }
}

impl StorePermit {
    pub(crate) fn issue(repo: &RepoId, etag: &str) -> Self {
        Self { repo: repo.clone(), etag: etag.to_owned() }
    }

    pub(crate) fn blob(&self) -> (&RepoId, &str) {
        (&self.repo, &self.etag)
    }
}
