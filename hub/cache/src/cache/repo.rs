//! Reads a repository.

mod answers;

use super::io::{CacheIo, Locked, Stat};
use hfcache_base::meta::{FileKind, Presence};
use hfcache_base::{Error, Kind, Result};
use hfcache_layout::branch::{BY_NAME, MAIN};
use hfcache_layout::etag::is_etag;
use hfcache_layout::origin::Origin;
use hfcache_layout::paths::{BLOBS, RECORD_MAX, REFS, RepoLock, SNAPSHOTS, TREES, split_last};
use hfcache_layout::repo_id::{RepoId, is_commit, split_path};
use hfcache_layout::rules::names::{Meaning, commit_of_entry, find_commit, is_ref, parse_ref};
use hfcache_layout::tree::{RepoFile, Tree};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

/// A repository, whether it exists or not.
#[derive(Clone)]
pub struct Repo {
    pub id: RepoId,
    pub io: Arc<dyn CacheIo>,
}

/// A name in a snapshot.
pub struct SnapshotEntry {
    pub path: String,
    /// The name of its blob; `None` if it is no link to one.
    pub etag: Option<String>,
    /// `None` for an absent file, and for a link that leads nowhere.
    pub content: Option<EntryContent>,
    pub presence: Presence,
}

pub struct EntryContent {
    /// The blob, or else the name in the snapshot.
    pub place: String,
    /// The path with all links resolved.
    pub(crate) resolved: PathBuf,
    pub stat: Stat,
}

/// Fails unless this is safe as a path below a directory.
pub(crate) fn require_path(path: &str) -> Result<()> {
    let invalid = || Error::new(Kind::Invalid, format!("{path:?} is not a valid name of a file or branch"));
    split_path(path).map(drop).ok_or_else(invalid)
}

impl Repo {
    /// Waits until nobody else has this lock, on any node.
    pub async fn lock(&self, lock: RepoLock<'_>) -> Result<Locked> {
        self.io.lock(&self.id.lock_path(lock), true).await
    }

    /// A small file; `None` also if it is too large to be one of ours.
    pub async fn record(&self, path: &str) -> Result<Option<Vec<u8>>> {
        match self.io.read(path, RECORD_MAX).await {
            Err(e) if e.kind() == Kind::TooLarge => Ok(None),
            read => read,
        }
    }

    /// The commit in this very file below `refs`.
    pub async fn read_ref(&self, name: &str) -> Result<Option<String>> {
        let path = self.id.ref_path(name);
        if split_path(name).is_none() || !self.io.stat(&path).await?.is_some_and(|s| s.kind == FileKind::File)
        {
            return Ok(None);
        }
        Ok(self.record(&path).await?.and_then(|text| parse_ref(&text)))
    }

    /// Everything in `refs` with its commit, sorted. Clients also store there which commit an abbreviation
    /// means.
    pub async fn all_refs(&self) -> Result<Vec<(String, String)>> {
        if let Some(index) = self.io.index()
            && let Some(refs) = index.refs(&self.id).await?
        {
            return Ok(refs);
        }
        let mut found = Vec::new();
        for name in self.io.names_below(&self.id.path(REFS)).await? {
            found.extend(self.read_ref(&name).await?.map(|commit| (name, commit)));
        }
        Ok(found)
    }

    /// Branches and tags with their commits, sorted.
    pub async fn refs(&self) -> Result<Vec<(String, String)>> {
        let mut refs = self.all_refs().await?;
        refs.retain(|(name, commit)| is_ref(name, commit));
        Ok(refs)
    }

    /// The commit of a branch, tag or pull request, or of its own full or short name; `None` if it is not in
    /// the cache.
    pub async fn commit(&self, revision: &str) -> Result<Option<String>> {
        if is_commit(revision) {
            let is_here = self.io.stat(&self.id.snapshot_path(revision)).await?.is_some()
                || self.io.stat(&self.id.tree_path(revision)).await?.is_some();
            return Ok(is_here.then(|| revision.to_owned()));
        }
        let meaning = Meaning::of(revision);
        for name in meaning.refs {
            if let Some(commit) = self.read_ref(name).await? {
                return Ok(Some(commit));
            }
        }
        if !meaning.may_be_commit {
            return Ok(None);
        }
        Ok(find_commit(revision, self.commits().await?.iter().map(String::as_str)).map(str::to_owned))
    }

    /// The commit that `.by-name` shows. It follows `main`, unless an imported folder has had this path.
    pub async fn commit_by_name(&self) -> Result<Option<String>> {
        let main = self.read_ref(MAIN).await?;
        let folder = self.read_ref(BY_NAME).await?;
        match (&folder, &main) {
            (Some(_), Some(commit)) if self.records().of(commit).await?.is_upload() => Ok(main),
            _ => Ok(folder.or(main)),
        }
    }

    /// Whether `.by-name` shows an imported folder, and `main` means something else.
    pub async fn has_folder_beside_main(&self) -> Result<bool> {
        Ok(self.read_ref(BY_NAME).await?.is_some()
            && self.commit_by_name().await? != self.read_ref(MAIN).await?)
    }

    /// All commits that the cache knows.
    pub async fn commits(&self) -> Result<BTreeSet<String>> {
        let mut entries = self.io.names(&self.id.path(SNAPSHOTS)).await?;
        entries.extend(self.io.names(&self.id.path(TREES)).await?);
        Ok(entries.iter().filter_map(|name| commit_of_entry(name).map(str::to_owned)).collect())
    }

    /// Like [`Self::commits`], without those that are absent.
    pub async fn stored_commits(&self) -> Result<BTreeSet<String>> {
        let mut stored = BTreeSet::new();
        for commit in self.commits().await? {
            if self.io.presence(&self.id.snapshot_path(&commit)).await? == Presence::Present {
                stored.insert(commit);
            }
        }
        Ok(stored)
    }

    /// Any commit except these.
    pub async fn other_commit(&self, except: &BTreeSet<String>) -> Result<Option<String>> {
        if let Some(index) = self.io.index()
            && let Some(other) =
                index.some_commits(&self.id, except.len() + 1).await?.difference(except).next()
        {
            return Ok(Some(other.clone()));
        }
        Ok(self.commits().await?.difference(except).next().cloned())
    }

    pub async fn has_commits(&self) -> Result<bool> {
        Ok(self.other_commit(&BTreeSet::new()).await?.is_some())
    }

    /// All files of a commit, whether they are in the cache or not; `None` if nobody has stored the list.
    pub async fn tree(&self, commit: &str) -> Result<Option<Arc<Tree>>> {
        match self.io.read_tree(&self.id.tree_path(commit)).await {
            // Clients create it for themselves only, and others do without.
            Err(e) if matches!(e.kind(), Kind::AccessDenied | Kind::TooLarge) => Ok(None),
            tree => tree,
        }
    }

    pub async fn origin(&self, commit: &str) -> Result<Option<Origin>> {
        Ok(self.record(&self.id.origin_path(commit)).await?.and_then(|json| Origin::parse(&json)))
    }

    /// What is at a path of a snapshot, which need not exist.
    pub async fn entry(&self, commit: &str, path: String) -> Result<SnapshotEntry> {
        let name = self.id.file_path(commit, &path);
        // The first link leads to the blob, which may be a link to a shared one with another kind of name.
        let target = self.io.read_link(&name).await?;
        let etag = target.as_deref().map(|target| split_last(target).1).filter(|etag| is_etag(etag));
        // Old clients write absolute links, which lead nowhere after the cache was moved or copied.
        let blob = etag.map(|etag| self.id.blob_path(etag));
        // Clients only write links to blobs. Others may lead to files that are not for everybody.
        let name = if target.is_none() || etag.is_some() { Some(name) } else { None };
        let mut content = None;
        for place in [blob, name].into_iter().flatten() {
            if let Some((resolved, stat)) = self.io.file_behind(&place).await? {
                content = Some(EntryContent { place, resolved, stat });
                break;
            }
        }
        let presence = match (&content, etag) {
            (Some(_), _) => Presence::Present,
            (None, Some(etag)) => self.io.presence(&self.id.blob_path(etag)).await?,
            (None, None) => self.io.presence(&self.id.file_path(commit, &path)).await?,
        };
        Ok(SnapshotEntry { path, etag: etag.map(str::to_owned), content, presence })
    }

    pub async fn has_file(&self, commit: &str, path: &str) -> Result<bool> {
        Ok(self.entry(commit, path.to_owned()).await?.content.is_some())
    }

    /// All names in the snapshot of a commit, sorted, also those of links that lead nowhere.
    pub async fn snapshot(&self, commit: &str) -> Result<Vec<SnapshotEntry>> {
        self.entries(commit, self.io.names_below(&self.id.snapshot_path(commit)).await?).await
    }

    pub(crate) async fn entries(&self, commit: &str, paths: Vec<String>) -> Result<Vec<SnapshotEntry>> {
        let mut found = Vec::new();
        for path in paths {
            found.push(self.entry(commit, path).await?);
        }
        Ok(found)
    }

    /// The files of all commits, each content once for each path.
    pub async fn all_files(&self) -> Result<Vec<RepoFile>> {
        let mut files = BTreeMap::new();
        for commit in self.commits().await? {
            let listed = self.known_files(&commit).await?.files.clone();
            files.extend(listed.into_iter().map(|file| ((file.etag().to_owned(), file.path.clone()), file)));
        }
        Ok(files.into_values().collect())
    }

    /// The list of a commit's files. Older clients store none, and then it has the files of its snapshot, even
    /// absent ones.
    pub async fn known_files(&self, commit: &str) -> Result<Arc<Tree>> {
        if let Some(tree) = self.tree(commit).await? {
            return Ok(tree);
        }
        let mut files = Vec::new();
        for SnapshotEntry { path, etag, content, presence } in self.snapshot(commit).await? {
            let Some(etag) = etag else { continue };
            let size = match self.io.index() {
                Some(index) if presence != Presence::Present => {
                    index.size_of(&self.id.blob_path(&etag)).await?
                }
                _ => content.map(|content| content.stat.size),
            };
            files.extend(size.map(|size| RepoFile::of_blob(path, etag, size)));
        }
        Ok(Arc::new(Tree::of(files)))
    }

    /// The paths of a commit whose content is here.
    pub async fn cached_files(&self, commit: &str) -> Result<BTreeSet<String>> {
        let entries = self.snapshot(commit).await?.into_iter();
        Ok(entries.filter(|entry| entry.content.is_some()).map(|entry| entry.path).collect())
    }

    /// Files that a client knows not to exist in a commit. Without these marks, clients without a network
    /// cannot know.
    pub async fn nonexistent(&self, commit: &str) -> Result<Vec<String>> {
        self.io.names_below(&self.id.no_exist_path(commit)).await
    }

    pub async fn is_nonexistent(&self, commit: &str, path: &str) -> Result<bool> {
        let mark = self.io.stat(&format!("{}/{path}", self.id.no_exist_path(commit))).await?;
        Ok(mark.is_some_and(|mark| mark.kind == FileKind::File))
    }

    /// The names of all complete blobs.
    pub async fn blobs(&self) -> Result<BTreeSet<String>> {
        Ok(self.io.names(&self.id.path(BLOBS)).await?.into_iter().filter(|name| is_etag(name)).collect())
    }

    pub async fn blob(&self, etag: &str) -> Result<Option<Stat>> {
        if !is_etag(etag) {
            return Ok(None);
        }
        Ok(self.io.file_behind(&self.id.blob_path(etag)).await?.map(|(_, stat)| stat))
    }
}
