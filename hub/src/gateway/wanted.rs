//! What users have asked for in vain, because no node can download it. `hfcache wanted` lists it.
//!
//! One file in the shared tree per repository and user, so that nodes need not agree: `hub/.wanted/REPOSITORY/UID.json`.

use crate::access::{NOBODY, User};
use crate::cache::cluster::store::Store;
use crate::cache::directory::{PlainCache, wait};
use crate::cache::io::CacheIo;
use crate::cache::repo::Repo;
use crate::layout::paths::{RECORD_MAX, WANTED};
use crate::layout::repo_id::{RepoId, split_path};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::io;
use std::time::{Duration, Instant, SystemTime};

/// How often to record the same.
const EVERY: Duration = Duration::from_secs(600);
/// Most requests to remember as recorded.
const NOTED_MAX: usize = 10_000;

/// What a user has asked for last in a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// The last revision that was asked for.
    pub revision: String,
    /// A file that is missing; `None` if the whole revision is.
    #[serde(default)]
    pub path: Option<String>,
}

/// Exported lists end up in the commands of administrators, so nothing in them may mean anything to a shell.
fn is_plain_revision(revision: &str) -> bool {
    split_path(revision).is_some()
        && revision.chars().all(|c| c.is_ascii_alphanumeric() || "._/+-=".contains(c))
}

impl Wanted {
    /// Whether the cache could answer the request now.
    async fn is_served(&self, repo: &Repo) -> hfcache_base::Result<bool> {
        let Some(commit) = repo.commit(&self.revision).await? else { return Ok(false) };
        let tree = repo.tree(&commit).await?;
        Ok(match &self.path {
            Some(path) => {
                repo.has_file(&commit, path).await? || tree.is_some_and(|tree| tree.file(path).is_none())
            }
            None => tree.is_some(),
        })
    }
}

#[derive(Default)]
pub(crate) struct WantedList {
    noted: Mutex<HashMap<(String, u32), Instant>>,
}

impl WantedList {
    /// Records a request in the background: the client need not wait.
    pub(crate) fn note(
        &self,
        store: Store,
        user: Option<&User>,
        repo: &RepoId,
        revision: &str,
        path: Option<&str>,
    ) {
        let (directory, uid) = (repo.directory(), user.map_or(NOBODY, |user| user.uid));
        let valid = is_plain_revision(revision) && path.is_none_or(|path| split_path(path).is_some());
        let mut noted = self.noted.lock();
        noted.retain(|_, since| since.elapsed() < EVERY);
        if !valid || noted.len() >= NOTED_MAX || noted.contains_key(&(directory.clone(), uid)) {
            return;
        }
        noted.insert((directory.clone(), uid), Instant::now());
        let wanted = Wanted { revision: revision.to_owned(), path: path.map(str::to_owned) };
        tokio::spawn(async move {
            // Two strings always have a JSON form.
            let json = serde_json::to_vec(&wanted).unwrap_or_default();
            if let Err(error) = store.put(&format!("{WANTED}/{directory}/{uid}.json"), &json).await {
                tracing::warn!(repo = directory, error = %error, "record a request for a missing repository");
            }
        });
    }
}

/// What is missing, and who wants it.
#[derive(Clone, Debug)]
pub struct WantedRepo {
    pub repo: RepoId,
    pub uid: u32,
    pub wanted: Wanted,
    pub time: SystemTime,
}

/// Reads the list from a cache in an ordinary directory, the newest requests first. Leaves out what is there by now.
pub fn read_wanted(cache: &PlainCache) -> io::Result<Vec<WantedRepo>> {
    let (io, mut found) = (cache.io(), Vec::new());
    for directory in wait(io.names(WANTED))? {
        let Some(repo) = RepoId::from_directory(directory.as_bytes()) else { continue };
        for name in wait(io.names(&format!("{WANTED}/{directory}")))? {
            let path = format!("{WANTED}/{directory}/{name}");
            let Some(uid) = name.strip_suffix(".json").and_then(|uid| uid.parse().ok()) else { continue };
            // Somebody may remove it at the same time.
            let (Ok(Some(text)), Ok(Some(stat))) = (wait(io.read(&path, RECORD_MAX)), wait(io.stat(&path)))
            else {
                continue;
            };
            let Ok(wanted) = serde_json::from_slice::<Wanted>(&text) else { continue };
            let is_valid = is_plain_revision(&wanted.revision)
                && wanted.path.iter().all(|path| split_path(path).is_some());
            if !is_valid || wait(wanted.is_served(&cache.find(&repo)?.repo)).unwrap_or(false) {
                continue;
            }
            let time = SystemTime::UNIX_EPOCH + Duration::from_nanos(stat.modified.0.max(0).unsigned_abs());
            found.push(WantedRepo { repo: repo.clone(), uid, wanted, time });
        }
    }
    found.sort_by_key(|wanted| Reverse(wanted.time));
    Ok(found)
}

/// Empties the list.
pub fn clear_wanted(cache: &PlainCache) -> io::Result<()> {
    wait(cache.io().remove_all(WANTED))
}
