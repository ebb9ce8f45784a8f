//! What the cache remembers about the directories of the site from which root has imported.

use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::store::Store;
use crate::cache::io::{CacheIndex, CacheIo};
use crate::threads::compute;
use hfcache_base::access::is_private;
use hfcache_base::{InodeId, Kind, Result};
use hfcache_layout::etag::git_oid;
use hfcache_layout::in_place::{InPlace, Stamps, stamps_path};
use hfcache_layout::mirror::{decode, split};
use hfcache_layout::paths::{CHANGED_SOURCES, NOTES, RECORD_MAX, SOURCES, TREE_MAX};
use hfcache_layout::repo_id::RepoId;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// Most directories that the status names.
const SOURCES_MAX: usize = 4;

/// What has counted on a file that has changed or gone.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum ChangedCopy {
    Repo(RepoId),
    Mirror(InodeId),
}

pub struct ImportedSources {
    store: Store,
}

impl Store {
    pub fn sources(&self) -> ImportedSources {
        ImportedSources { store: self.as_root() }
    }
}

fn change_path(dir: &str) -> String {
    format!("{NOTES}/{CHANGED_SOURCES}/{}", git_oid(dir.as_bytes()))
}

impl ImportedSources {
    /// The directory of a commit. Where users write the cache, they could name any directory.
    pub async fn of_commit(&self, id: &RepoId, commit: &str) -> Result<Option<InPlace>> {
        let found = self.store.repo(id).records().of(commit).await?.in_place().cloned();
        Ok(if found.is_none() || self.store.policy().await?.users_write() { None } else { found })
    }

    /// The commits that have a blob and a directory.
    pub async fn of_blob(&self, id: &RepoId, etag: &str) -> Result<Vec<(String, InPlace)>> {
        let indexed = self.store.blob_users(id, &[etag.to_owned()]).await?.remove(etag);
        let commits = match indexed.filter(|users| users.are_all) {
            Some(users) => users.commits,
            None => self.store.repo(id).commits().await?,
        };
        let mut found = Vec::new();
        for commit in commits {
            found.extend(self.of_commit(id, &commit).await?.map(|source| (commit, source)));
        }
        Ok(found)
    }

    /// Whether root has ever imported a directory.
    pub async fn exist(&self) -> Result<bool> {
        Ok(self.store.find(&format!("{NOTES}/{SOURCES}")).await?.is_some())
    }

    pub async fn stamps(&self, dir: &str) -> Result<Stamps> {
        let json = self.store.read(&stamps_path(dir), 2 * TREE_MAX).await?.unwrap_or_default();
        compute(move || serde_json::from_slice(&json).unwrap_or_default()).await
    }

    /// Stores the stamps of a directory's files. Call this when an import has taken in all that it has.
    pub async fn put_stamps(&self, dir: &str, stamps: &Stamps) -> Result<()> {
        self.store.make_notes().await?;
        self.store.put(&stamps_path(dir), json!(stamps).to_string().as_bytes()).await?;
        self.store.remove(&change_path(dir)).await.map(drop)
    }

    /// Lets the status name a file that has changed or gone. After a repeated import, no branch has the old commit,
    /// and its changes are no news.
    pub async fn note_change(&self, id: &RepoId, commit: &str, source: &InPlace, path: &str) -> Result<()> {
        if self.store.repo(id).refs().await?.iter().all(|(_, at)| at != commit) {
            return Ok(());
        }
        self.put_change(&source.dir(), path, ChangedCopy::Repo(id.clone())).await
    }

    /// Like [`Self::note_change`], for the source of a file of the mirror.
    pub async fn note_mirror_change(&self, file: InodeId, source: &str) -> Result<()> {
        let source = decode(source).display().to_string();
        let (dir, name) = split(&source).ok_or(Kind::Invalid)?;
        self.put_change(dir, name, ChangedCopy::Mirror(file)).await
    }

    async fn put_change(&self, dir: &str, path: &str, copy: ChangedCopy) -> Result<()> {
        let file = format!("{dir}/{path}");
        tracing::warn!(file, "a file that was imported in place has changed or gone");
        self.store.make_notes().await?;
        self.store.put(&change_path(dir), json!((copy, file)).to_string().as_bytes()).await
    }

    /// Records that the files at these paths in a directory are there again.
    pub async fn note_return(&self, dir: &str, paths: &[String]) -> Result<()> {
        let note = change_path(dir);
        let is_back = |file: &str| paths.iter().any(|path| file == format!("{dir}/{path}"));
        if self.change(&note).await?.is_some_and(|(_, file)| is_back(&file)) {
            self.store.remove(&note).await?;
        }
        Ok(())
    }

    async fn change(&self, note: &str) -> Result<Option<(ChangedCopy, String)>> {
        Ok(self.store.read(note, RECORD_MAX).await?.and_then(|json| serde_json::from_slice(&json).ok()))
    }

    /// `None` if an import or a removal has settled the matter.
    async fn line(&self, copy: ChangedCopy, file: &str) -> Result<Option<String>> {
        const CHANGED: &str = "has changed or gone since it was imported in place";
        Ok(Some(match copy {
            ChangedCopy::Repo(id) => match self.store.find(&id.directory()).await? {
                None => return Ok(None),
                Some(repo) if is_private(&repo) => {
                    format!("a file of a private repository {CHANGED}; the log names it")
                }
                Some(_) => format!("{file} {CHANGED}; repeat the import, or run `hfcache rm {id}`"),
            },
            ChangedCopy::Mirror(ino) => {
                let mirror = self.store.mirror();
                let note = if_found(mirror.entry(ino).await)?.and_then(|entry| entry.note);
                let Some(note) = note.filter(|note| note.is_in_place) else { return Ok(None) };
                let way = mirror.way(&note.source).await?;
                let Some((_, above)) = way.split_last().filter(|(last, _)| last.ino == ino) else {
                    return Ok(None);
                };
                if above.iter().all(|dir| dir.rights.mode & 0o055 == 0o055 && dir.rights.acl.is_none()) {
                    format!("{file} {CHANGED}; repeat the import")
                } else {
                    format!("a file in a private directory {CHANGED}; the log names it")
                }
            }
        }))
    }

    /// Lines for the status, which everybody can read.
    pub async fn changes(&self) -> Result<Vec<String>> {
        let dir = format!("{NOTES}/{CHANGED_SOURCES}");
        let mut lines = Vec::new();
        for name in <dyn CacheIo>::names(&self.store, &dir).await? {
            let note = format!("{dir}/{name}");
            let Some((copy, file)) = self.change(&note).await? else { continue };
            let Some(line) = self.line(copy, &file).await? else {
                let _may_fail = self.store.remove(&note).await;
                continue;
            };
            if lines.len() == SOURCES_MAX {
                lines.push("more files that were imported in place have changed or gone".to_owned());
                break;
            }
            lines.push(line);
        }
        Ok(lines)
    }
}
