//! Answers questions from the metadata of the cluster, without walking paths or opening files. Its index leads
//! from names in any letter case, and from hashes, back to directories. See ADR 0027.

pub(crate) mod backups;
mod cards;
mod directories;
pub mod repo_view;
pub(crate) mod summaries;

use super::entries::if_found;
use super::store::Store;
use crate::cache::io::{BlobUsers, CacheIndex, CacheIo, Stat};
use async_trait::async_trait;
use hfcache_base::access::SEARCH;
use hfcache_base::limits::READDIR_PAGE;
use hfcache_base::meta::{Attr, FileKind, Subject, XattrMode};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_layout::paths::{BLOBS, REFS, SNAPSHOTS, TREES, blob_of_link};
use hfcache_layout::record::{Audience, CommitRecord, HubAnswer, Offer};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::names::commit_of_entry;
use hfcache_layout::rules::readers::Readers;
use hfcache_layout::tree::{FileSizes, RepoFile};
use repo_view::{RepoView, name_of};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// Most spellings of one name to look at.
const SPELLINGS_MAX: usize = 64;
/// Most links to one blob to look at. Files such as `.gitattributes` have one in every repository.
pub(crate) const LINKS_MAX: usize = 64;
/// Hashes to look up in one view.
const BATCH: usize = 32;
const JUST_RECORDED: Duration = Duration::from_secs(10);

impl Store {
    /// Reads a repository that this user may enter. `None` if there is none.
    pub(crate) async fn view_repo<T: Send + 'static>(
        &self,
        id: &RepoId,
        read: impl Fn(&RepoView<'_>) -> Result<T> + Send + Sync + 'static,
    ) -> Result<Option<T>> {
        let dir = self.find(&id.directory()).await?;
        let Some(dir) = dir.filter(|dir| dir.kind == FileKind::Directory) else { return Ok(None) };
        self.require(&dir, SEARCH).await?;
        if_found(self.files.view(move |view| read(&RepoView::open(view, dir.ino)?)).await)
    }

    /// About how many files a commit has, by its record, or else by the counter of its snapshot.
    pub async fn file_count(&self, id: &RepoId, commit: &str) -> Result<u64> {
        if let Some(list) = self.repo(id).records().of(commit).await?.list {
            return Ok(list.files);
        }
        let Some(snapshot) = self.find(&id.snapshot_path(commit)).await? else { return Ok(0) };
        Ok(self.files.quota(Subject::Tree(snapshot.ino)).await?.used.inodes)
    }

    /// Records an answer that a gateway has just given, unless that has done so.
    pub async fn keep_answer(&self, id: &RepoId, commit: &str, offer: Offer) -> Result<()> {
        let repo = self.repo(id);
        let known = repo.records().of(commit).await?.answer;
        if known.is_some_and(|known| known.offer == offer && self.age(known.time) < JUST_RECORDED) {
            return Ok(());
        }
        repo.records().put_answer(commit, HubAnswer { offer, time: self.now() }).await
    }
}

/// The commit in whose snapshot a directory is, if that is directly below `snapshots`.
pub(crate) fn commit_above(
    view: &dyn MetaView,
    snapshots: InodeId,
    mut dir: InodeId,
) -> Result<Option<String>> {
    while let Some(parent) = if_found(view.parent(dir))?.filter(|parent| *parent != dir) {
        if parent == snapshots {
            return Ok(commit_of_entry(&name_of(view, dir)?).map(str::to_owned));
        }
        dir = parent;
    }
    Ok(None)
}

/// The other names of a repository, sorted.
pub(crate) async fn aliases_of(store: &Store, id: &RepoId) -> Result<Vec<RepoId>> {
    let (hub, target) = (store.dir("").await?.ino, id.directory());
    Ok(match store.files.view(move |view| view.links_named(hub, target.as_bytes())).await? {
        Some(names) => names.iter().filter_map(|name| RepoId::from_directory(name)).collect(),
        None => {
            let all = <dyn CacheIo>::aliases(store).await?.into_iter();
            all.filter(|(_, of)| of == id).map(|(alias, _)| alias).collect()
        }
    })
}

/// The repository of which a directory is `blobs`.
pub(super) fn repo_of_blobs(view: &dyn MetaView, hub: InodeId, dir: InodeId) -> Result<Option<RepoId>> {
    let repo = view.parent(dir)?;
    if view.parent(repo)? != hub || view.lookup(repo, BLOBS.as_bytes())?.ino != dir {
        return Ok(None);
    }
    Ok(RepoId::from_directory(name_of(view, repo)?.as_bytes()))
}

#[async_trait]
impl CacheIndex for Store {
    async fn spellings(&self, directory: &str) -> Result<Vec<(String, FileKind)>> {
        let Some(hub) = self.find("").await? else { return Ok(Vec::new()) };
        let wanted = directory.as_bytes().to_vec();
        let find = move |view: &dyn MetaView| {
            let mut found = Vec::new();
            for name in view.names_like(hub.ino, &wanted, None, SPELLINGS_MAX)? {
                if name.len() == wanted.len()
                    && let Some(attr) = if_found(view.lookup(hub.ino, &name))?
                {
                    found.push((String::from_utf8_lossy(&name).into_owned(), attr.kind));
                }
            }
            Ok(found)
        };
        self.files.view(find).await
    }

    async fn some_commits(&self, id: &RepoId, count: usize) -> Result<BTreeSet<String>> {
        let read = move |repo: &RepoView<'_>| {
            let entries = [repo.some_entries(TREES, count)?, repo.some_entries(SNAPSHOTS, count)?].concat();
            Ok(entries.iter().filter_map(|(name, _)| commit_of_entry(name).map(str::to_owned)).collect())
        };
        Ok(self.view_repo(id, read).await?.unwrap_or_default())
    }

    async fn refs(&self, id: &RepoId) -> Result<Option<Vec<(String, String)>>> {
        // Others may lack the permission for some of the files.
        if self.user.as_ref().is_none_or(|user| user.uid != 0) && self.policy().await?.users_write() {
            return Ok(None);
        }
        let read = |repo: &RepoView<'_>| repo.refs_among(&repo.files_in(REFS, usize::MAX)?.0);
        Ok(self.view_repo(id, read).await?.flatten())
    }

    async fn blob_users(&self, id: &RepoId, etags: &[String]) -> Result<HashMap<String, BlobUsers>> {
        let mut found = HashMap::new();
        let Some(snapshots) = self.find(&id.path(SNAPSHOTS)).await? else { return Ok(found) };
        for batch in etags.chunks(BATCH) {
            let batch = batch.to_vec();
            let find = move |view: &dyn MetaView| {
                // All at once, so that a light member needs one round trip for them.
                let links: Vec<_> = batch.iter().map(|etag| view.dirs_with_link(etag, LINKS_MAX)).collect();
                let mut users = Vec::new();
                for (etag, dirs) in batch.iter().zip(links) {
                    let Some(dirs) = dirs? else { return Ok(None) };
                    let above: Vec<_> =
                        dirs.iter().map(|dir| commit_above(view, snapshots.ino, *dir)).collect();
                    let commits = above.into_iter().filter_map(Result::transpose).collect::<Result<_>>()?;
                    users.push((etag.clone(), BlobUsers { commits, are_all: dirs.len() < LINKS_MAX }));
                }
                Ok(Some(users))
            };
            let Some(users) = self.files.view(find).await? else { break };
            found.extend(users);
        }
        Ok(found)
    }

    async fn linked_blobs(&self, dir: &str) -> Result<BTreeSet<String>> {
        let mut found = BTreeSet::new();
        let mut todo: Vec<Attr> =
            self.find(dir).await?.into_iter().filter(|top| top.kind == FileKind::Directory).collect();
        while let Some(dir) = todo.pop() {
            let (dirs, others): (Vec<Attr>, Vec<Attr>) = self
                .entries(&dir)
                .await?
                .into_iter()
                .map(|(_, attr)| attr)
                .partition(|attr| attr.kind == FileKind::Directory);
            todo.extend(dirs);
            let links: Vec<InodeId> =
                others.iter().filter(|attr| attr.kind == FileKind::Symlink).map(|link| link.ino).collect();
            for some in links.chunks(READDIR_PAGE).map(<[_]>::to_vec) {
                let read = move |view: &dyn MetaView| {
                    some.iter().map(|link| if_found(view.readlink(*link))).collect()
                };
                let targets: Vec<Option<Vec<u8>>> = self.files.view(read).await?;
                found.extend(
                    targets
                        .iter()
                        .flatten()
                        .filter_map(|target| blob_of_link(&String::from_utf8_lossy(target))),
                );
            }
        }
        Ok(found)
    }

    async fn try_links(&self, id: &RepoId, commit: &str, links: &[(&str, &str)]) -> Result<()> {
        self.blobs().try_links(id, commit, links).await
    }

    async fn add_absent(&self, id: &RepoId, commit: &str, files: &[&RepoFile]) -> Result<()> {
        self.absence().add(id, commit, files).await
    }

    async fn add_left_out(&self, id: &RepoId, commit: &str, files: &FileSizes) -> Result<()> {
        let repo = self.repo(id);
        let Some(tree) = repo.tree(commit).await? else {
            return self.absence().add_unhashed(id, commit, files).await;
        };
        let named = repo.io.names_below(&id.snapshot_path(commit)).await?;
        let new = files.keys().filter(|path| named.binary_search(path).is_err());
        self.absence().add(id, commit, &new.filter_map(|path| tree.file(path)).collect::<Vec<_>>()).await
    }

    async fn size_of(&self, path: &str) -> Result<Option<u64>> {
        Ok(self.find(path).await?.map(|file| file.size))
    }

    async fn mark_stored(&self, id: &RepoId, commit: &str) -> Result<()> {
        self.absence().mark_stored(id, commit).await
    }

    async fn catch_up(&self) -> Result<()> {
        self.files.catch_up().await
    }

    async fn stored_record(&self, id: &RepoId, commit: &str) -> Result<Option<CommitRecord>> {
        let commit: Arc<str> = commit.into();
        Ok(self.view_repo(id, move |repo| repo.record(&repo.commit(&commit)?)).await?.flatten())
    }

    async fn stored_records(&self, id: &RepoId) -> Result<BTreeMap<String, Option<CommitRecord>>> {
        let read = |repo: &RepoView<'_>| {
            let record = |(commit, files)| Ok((commit, repo.record(&files)?));
            repo.commits()?.into_iter().map(record).collect()
        };
        Ok(self.view_repo(id, read).await?.unwrap_or_default())
    }

    async fn present_audience(&self, id: &RepoId) -> Result<Audience> {
        let Some(dir) = self.find(&id.directory()).await? else { return Ok(Audience::default()) };
        Ok(match self.permissions().readers(&dir).await? {
            Readers::Everybody => Audience::Everybody,
            Readers::Upstream(users) => Audience::Users(users),
            // The Hub admits nobody to such a repository.
            Readers::Group(_) | Readers::Gate(_) | Readers::Custom { .. } => Audience::default(),
        })
    }

    async fn raw_attribute(&self, file: &Stat, name: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(if_found(self.files.xattr(InodeId(file.inode.1), name).await)?.flatten())
    }

    async fn put_raw_attribute(&self, file: &Stat, name: &[u8], value: &[u8], mode: XattrMode) -> Result<()> {
        self.files.set_xattr_if(InodeId(file.inode.1), name, value, mode).await
    }
}
