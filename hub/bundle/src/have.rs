//! What the other side has already, so that a bundle can leave it out.

use super::manifest::Manifest;
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::cache::directory::{PlainCache, wait};
use hfcache_layout::etag::is_etag;
use hfcache_layout::repo_id::RepoId;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The names of blobs. An import copies nothing out of a closed repository, so its blobs only count for itself.
#[derive(Clone, Default)]
pub struct Have {
    public: BTreeSet<String>,
    closed: BTreeMap<RepoId, BTreeSet<String>>,
}

/// The blobs that all users of a cache may read, with their paths in it. Knowing the hash of another one must
/// not be enough to get it.
pub(crate) fn public_blobs(cache: &PlainCache) -> Result<HashMap<String, String>> {
    let mut found = HashMap::new();
    for repo in cache.repos()? {
        if !wait(repo.repo.is_restricted())? {
            let blobs = wait(repo.repo.blobs()).unwrap_or_default().into_iter();
            found.extend(blobs.map(|etag| (etag.clone(), repo.id.blob_path(&etag))));
        }
    }
    Ok(found)
}

/// The names of the blobs that a bundle for this cache may leave out, for [`Have::add_list`].
pub fn blobs_of(cache: &PlainCache) -> Result<BTreeSet<String>> {
    Ok(public_blobs(cache)?.into_keys().collect())
}

impl Have {
    /// Adds what somebody has who has imported this bundle.
    pub fn add_bundle(&mut self, manifest: &Manifest) -> Result<()> {
        let restricted = manifest.restricted();
        for repo in &manifest.repositories {
            let id = repo.id()?;
            let is_closed = restricted.contains_key(&id) || manifest.closed_because(repo).is_some();
            let blobs = if is_closed { self.closed.entry(id).or_default() } else { &mut self.public };
            blobs.extend(repo.present().map(|file| file.etag().to_owned()));
        }
        Ok(())
    }

    /// Adds a list of blobs, one per line.
    pub fn add_list(&mut self, text: &str) -> Result<()> {
        for (number, line) in (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty()) {
            if !is_etag(line) {
                let what =
                    format!("line {number} is not the name of a blob; use a list from `hfcache bundle have`");
                return Err(Error::new(Kind::Invalid, what));
            }
            self.public.insert(line.to_owned());
        }
        Ok(())
    }

    /// Whether the other side can give this repository the blob.
    pub fn has(&self, repo: &RepoId, etag: &str) -> bool {
        self.public.contains(etag) || self.closed.get(repo).is_some_and(|blobs| blobs.contains(etag))
    }
}
