//! Counts the parameters of models from what the cache has, and never downloads anything for it. That takes too long
//! for every list of repositories, so a node remembers the results until it stops.

use super::CatalogueReader;
use crate::cache::cluster::ExistingRepo;
use crate::cache::summary::RepoSummary;
use crate::threads::parse_in_place;
use hfcache_base::limits::BoundedMap;
use hfcache_base::meta::Attr;
use hfcache_base::{Kind, Result};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::tree::RepoFile;
use hfcache_layout::weights::parameters::{Parameters, TensorCounts, whole_models};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// How much of a file to read for its header, one size after the other. That of GGUF includes the tokenizer.
const HEADER_SIZES: [u32; 3] = [128 << 10, 2 << 20, 16 << 20];
/// Most models to remember.
const KNOWN_MAX: usize = 100_000;

struct Counted {
    commit: String,
    /// The size of the repository. If it changes, the missing weights may have arrived.
    size: u64,
    parameters: Option<Parameters>,
}

pub struct ParameterCounts {
    known: Mutex<BoundedMap<RepoId, Counted, KNOWN_MAX>>,
    /// Bounds the memory for headers, however many people look.
    turns: Semaphore,
}

impl Default for ParameterCounts {
    fn default() -> Self {
        Self { known: Mutex::default(), turns: Semaphore::new(Self::CONCURRENCY) }
    }
}

impl ParameterCounts {
    /// Most models to count at a time.
    pub const CONCURRENCY: usize = 8;

    /// The parameters of the commit that the summary is about, if they have been counted.
    pub fn get(&self, id: &RepoId, summary: &RepoSummary) -> Option<Parameters> {
        let known = self.known.lock();
        known.get(id).filter(|counted| summary.commit.as_ref() == Some(&counted.commit))?.parameters.clone()
    }

    /// Whether [`Self::count`] may find out something new.
    pub fn is_uncounted(&self, id: &RepoId, summary: &RepoSummary) -> bool {
        if id.kind != RepoKind::Model {
            return false;
        }
        let Some(commit) = &summary.commit else { return false };
        self.known.lock().get(id).is_none_or(|counted| {
            counted.commit != *commit || counted.parameters.is_none() && counted.size != summary.size
        })
    }

    /// Counts the parameters of a model. After a failure, the model stays uncounted.
    pub async fn count(&self, reader: &CatalogueReader, id: &RepoId, summary: &RepoSummary) -> Result<()> {
        let Some(commit) = &summary.commit else { return Ok(()) };
        let _turn = self.turns.acquire().await;
        if !self.is_uncounted(id, summary) {
            return Ok(());
        }
        let repo = reader.0.existing(id).await?.ok_or(Kind::NotFound)?;
        let parameters = Box::pin(of_commit(&repo, commit)).await?;
        self.known
            .lock()
            .insert(id.clone(), Counted { commit: commit.clone(), size: summary.size, parameters });
        Ok(())
    }
}

async fn of_commit(repo: &ExistingRepo, commit: &str) -> Result<Option<Parameters>> {
    let tree = repo.known_files(commit).await?;
    if let Some(described) = Parameters::described(&tree.about["info"]) {
        return Ok(Some(described));
    }
    for files in whole_models(&tree) {
        if let Some(blobs) = stored_blobs(repo, commit, &files).await? {
            return of_headers(repo, &files[0].path, &blobs).await;
        }
    }
    Ok(None)
}

/// The blobs of these files; `None` unless the cache has all of them.
async fn stored_blobs(repo: &ExistingRepo, commit: &str, files: &[&RepoFile]) -> Result<Option<Vec<Attr>>> {
    let mut blobs = Vec::new();
    for file in files {
        let Some(blob) = repo.file(commit, &file.path).await? else { return Ok(None) };
        blobs.push(blob.attr);
    }
    Ok(Some(blobs))
}

/// `path` tells the format of these blobs.
async fn of_headers(repo: &ExistingRepo, path: &str, blobs: &[Attr]) -> Result<Option<Parameters>> {
    let mut counts = TensorCounts::default();
    for blob in blobs {
        let mut is_valid = false;
        for size in HEADER_SIZES {
            let start = repo.store.first_bytes(blob, size).await?;
            if let Ok(added) = parse_in_place(start, |start| counts.add_file(path, &start)) {
                is_valid = added;
                break;
            }
        }
        if !is_valid {
            return Ok(None);
        }
    }
    Ok(counts.parameters(blobs.iter().map(|blob| blob.size).fold(0, u64::saturating_add)))
}
