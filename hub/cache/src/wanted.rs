//! What users have asked for in vain, because no node can download it. `hfcache wanted` lists it, and a
//! bundle brings it.
//!
//! The `recorder` of each node adds requests to a `record`. They cross the air gap as one `line` each. There,
//! a `choice` tells which files the jobs will need, with limits for `large` repositories. Requests that are
//! fulfilled or old end by `expiry`. For a commit that the cache has in part, `lacking` tells which further files are wanted.

pub mod choice;
pub mod expiry;
pub mod lacking;
mod large;
pub(crate) mod line;
pub mod record;
pub mod recorder;

use crate::cache::cluster::node_cache::ClusterCache;
use crate::cache::directory::{PlainCache, wait};
use crate::cache::io::CacheIo;
use crate::cache::repo::Repo;

use choice::{FileChoice, SMALL_MAX, decides, is_gguf};
use hfcache_base::access::User;
use hfcache_base::meta::FileKind;
use hfcache_layout::paths::WANTED;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hfcache_layout::tree::Tree;
use record::{Record, Wanted};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::Arc;

/// What is missing, and who wants it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WantedRepo {
    pub repo: RepoId,
    pub uid: u32,
    pub wanted: Wanted,
    /// Seconds since 1970.
    pub time: u64,
}

/// The names in the cache, listed once for many questions.
pub struct ListedNames {
    /// The repositories, by their spelling in lower case.
    spellings: HashMap<String, Vec<RepoId>>,
}

impl ListedNames {
    pub async fn read(io: &dyn CacheIo) -> hfcache_base::Result<Self> {
        let mut spellings: HashMap<String, Vec<RepoId>> = HashMap::new();
        let mut names = io.list("").await?;
        // A directory counts before a link in another letter case.
        names.sort_by_key(|(_, kind)| *kind == FileKind::Symlink);
        for (name, _) in names {
            if let Some(id) = RepoId::from_directory(name.as_bytes()) {
                spellings.entry(name.to_ascii_lowercase()).or_default().push(id);
            }
        }
        Ok(Self { spellings })
    }

    /// The name under which a repository is or would be stored.
    pub async fn stored_name(&self, io: &dyn CacheIo, id: &RepoId) -> hfcache_base::Result<RepoId> {
        match self.spellings.get(&id.directory().to_ascii_lowercase()) {
            Some(known) => io.stored_name(known.iter().find(|name| *name == id).unwrap_or(&known[0])).await,
            None => Ok(id.clone()),
        }
    }
}

/// Whose requests a file with this name has.
pub fn user_of(record: &str) -> Option<u32> {
    record.strip_suffix(".json")?.parse().ok()
}

/// What the cache has of a revision.
struct Present {
    tree: Option<Arc<Tree>>,
    held: BTreeSet<String>,
    /// A gateway has brought it, and gets the other files when a job asks.
    is_download: bool,
    has_published_refs: bool,
}

impl Present {
    async fn of(repo: &Repo, revision: &str) -> hfcache_base::Result<Option<Self>> {
        let Some(commit) = repo.commit(revision).await? else { return Ok(None) };

        Ok(Some(Self {
            tree: repo.tree(&commit).await?,
            held: repo.cached_files(&commit).await?,
            is_download: repo.records().of(&commit).await?.is_download(),
            has_published_refs: repo.published_refs().await?.is_some(),
        }))
    }

    /// Whether the job would get what it has asked for, and the weights or data that it asks for next.
    fn serves(&self, repo: &RepoId, wanted: &Wanted) -> bool {
        if wanted.refs {
            return self.has_published_refs || self.is_download;
        }
        let path = wanted.path.as_deref();
        let Some(tree) = &self.tree else {
            // `load_dataset` cannot do without the list.
            let needs_list = repo.kind == RepoKind::Dataset && !self.is_download;
            return !needs_list && path.is_some_and(|path| self.held.contains(path));
        };
        if path.is_some_and(|path| tree.file(path).is_some() && !self.held.contains(path)) {
            return false;
        }
        if self.is_download {
            return true;
        }
        let mut next = FileChoice::of(wanted).pick(repo.kind, tree);
        if !wanted.all {
            // Jobs name the quantisation that they need.
            next.retain(|file| file.is_large() && (!is_gguf(&file.path) || path.is_some_and(is_gguf)));
        }
        next.iter().all(|file| self.held.contains(&file.path))
    }

    /// If a job names a file that an earlier trip has not brought, it may go on like that. Returns the requests
    /// that spare it a trip for each file.
    fn likely_after(&self, kind: RepoKind, wanted: &Wanted) -> Vec<Wanted> {
        let (Some(tree), Some(path), false) = (&self.tree, &wanted.path, self.is_download) else {
            return Vec::new();
        };
        let Some(file) = tree.file(path).filter(|file| !self.held.contains(&file.path)) else {
            return Vec::new();
        };
        let request = |path: Option<String>| Wanted {
            revision: wanted.revision.clone(),
            all: path.is_none(),
            path,
            refs: false,
        };
        match (kind, large::total(&tree.files) <= SMALL_MAX) {
            (RepoKind::Model, true) if file.is_large() || decides(kind, path) => vec![request(None)],
            (RepoKind::Dataset, false) => {
                let next = large::continuation(tree, &self.held, path).into_iter();
                next.map(|file| request(Some(file.path.clone()))).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// Reads the list from a cache in an ordinary directory.
pub fn read_wanted(cache: &PlainCache) -> io::Result<Vec<WantedRepo>> {
    wait(open_requests(cache.io(), None))
}

/// What a user may see of the list: their own requests, or as a curator, those of everybody.
pub async fn wanted_for(cache: &ClusterCache, user: &User) -> hfcache_base::Result<Vec<WantedRepo>> {
    let store = cache.requests.as_root();
    let only = if store.policy().await?.oversees(user) { None } else { Some(user.uid) };
    open_requests(Arc::new(store), only).await
}

/// The requests of one user or of all, the newest first. Leaves out what is there by now.
async fn open_requests(io: Arc<dyn CacheIo>, only: Option<u32>) -> hfcache_base::Result<Vec<WantedRepo>> {
    let mut found = Vec::new();
    let directories = io.names(WANTED).await?;
    if directories.is_empty() {
        return Ok(found);
    }
    let names = ListedNames::read(io.as_ref()).await?;
    for directory in directories {
        let Some(id) = RepoId::from_directory(directory.as_bytes()) else { continue };
        let records = io.names(&format!("{WANTED}/{directory}")).await?;
        let mut users: Vec<u32> = records.iter().filter_map(|name| user_of(name)).collect();
        users.retain(|uid| only.is_none_or(|only| only == *uid));
        if users.is_empty() {
            continue;
        }
        let repo = Repo { id: names.stored_name(io.as_ref(), &id).await?, io: Arc::clone(&io) };
        let mut revisions = HashMap::new();
        for uid in users {
            let mut open = BTreeMap::new();
            for (wanted, time) in Record::read(io.as_ref(), &id, uid).await?.requests {
                if !revisions.contains_key(&wanted.revision) {
                    // A repository that cannot be read must not hold up the others.
                    revisions.insert(
                        wanted.revision.clone(),
                        Present::of(&repo, &wanted.revision).await.unwrap_or(None),
                    );
                }
                match &revisions[&wanted.revision] {
                    Some(present) if present.serves(&id, &wanted) => continue,
                    Some(present) => {
                        open.extend(
                            present.likely_after(id.kind, &wanted).into_iter().map(|next| (next, time)),
                        );
                    }
                    None => {}
                }
                open.insert(wanted, time);
            }
            found.extend(open.into_iter().map(|(wanted, time)| WantedRepo {
                repo: id.clone(),
                uid,
                wanted,
                time,
            }));
        }
    }
    found.sort_by_key(|wanted| Reverse(wanted.time));
    Ok(found)
}

/// Empties the list.
pub fn clear_wanted(cache: &PlainCache) -> io::Result<()> {
    wait(cache.io().remove_all(WANTED))
}

/// Removes the requests for a repository from the list. Returns whether there were any.
pub fn dismiss_wanted(cache: &PlainCache, repo: &RepoId) -> io::Result<bool> {
    let io = cache.io();
    let path = format!("{WANTED}/{}", repo.directory());
    let is_listed = wait(io.stat(&path))?.is_some();
    wait(io.remove_all(&path)).map(|()| is_listed)
}
