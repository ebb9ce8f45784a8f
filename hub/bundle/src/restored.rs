//! Remembers what a cluster has taken from the backup of another one. Its users may have changed that since, so a
//! repeated import only adds the rest.

use super::manifest::Manifest;
use hfcache_base::Result;
use hfcache_base::error::Context;
use hfcache_cache::cache::directory::{PlainCache, wait};
use hfcache_layout::etag::git_oid;
use hfcache_layout::paths::NOTES;
use serde::Serialize;
use serde_json::{Value, json};

/// In [`NOTES`], which the node has made. It has an empty file for each thing.
const RESTORED: &str = ".restored";

#[derive(Clone)]
pub struct RestoredSoFar {
    cache: PlainCache,
    source: Value,
}

impl RestoredSoFar {
    pub fn new(cache: &PlainCache, manifest: &Manifest) -> Self {
        Self { cache: cache.clone(), source: json!([manifest.backup_of, manifest.generation]) }
    }

    fn path(&self, thing: &impl Serialize) -> String {
        format!("{NOTES}/{RESTORED}/{}", git_oid(json!([self.source, thing]).to_string().as_bytes()))
    }

    pub fn has(&self, thing: &impl Serialize) -> Result<bool> {
        Ok(wait(self.cache.io().stat(&self.path(thing)))?.is_some())
    }

    pub fn add(&self, thing: &impl Serialize) -> Result<()> {
        wait(self.cache.io().mark(&self.path(thing))).doing(|| "record what is restored".to_owned())
    }
}
