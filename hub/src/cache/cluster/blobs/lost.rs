//! Makes files whose data is lost count as missing, so that whatever brings a missing file also repairs them.
//! They wait in `.damaged` until then, because a disk may come back.

use crate::cache::cluster::content::{Content, PIECE};
use crate::cache::cluster::entries::if_found;
use crate::cache::cluster::index::repo_view::name_of;
use crate::cache::cluster::node_cache::ClusterCache;
use crate::cache::cluster::store::Store;
use crate::cache::io::{CacheIndex, CacheIo, Locked};
use crate::layout::etag::{Naming, is_etag};
use crate::layout::paths::{BLOBS, DAMAGED, LOST, LOST_LOCK, TREES};
use crate::layout::repo_id::{RepoId, is_commit};
use hfcache_base::access::User;
use hfcache_base::meta::{Attr, FileKind, Payer, Timestamp};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Kind, Result};
use std::collections::{BTreeMap, BTreeSet};

const SUFFIX: &str = ".lost";
/// On the lock file: when the last complete search for lost files began.
const SEARCHED: &[u8] = b"trusted.hfcache.searched";

/// The lost files of the cache.
pub struct LostFiles {
    cache: ClusterCache,
    store: Store,
}

/// The right to search the cluster for lost files.
pub struct LostSearch {
    _lock: Locked,
    began: Timestamp,
}

pub(crate) fn lost_path(id: &RepoId, name: &str) -> String {
    id.path(&format!("{DAMAGED}/{name}{SUFFIX}"))
}

/// Where a blob or a list of files belongs.
fn place_of(id: &RepoId, name: &str) -> Option<String> {
    match name.strip_suffix(".json") {
        Some(commit) => is_commit(commit).then(|| id.tree_path(commit)),
        None => is_etag(name).then(|| id.blob_path(name)),
    }
}

/// The repository that is this directory, or has it.
fn repo_at(view: &dyn MetaView, hub: InodeId, mut dir: InodeId) -> Result<Option<RepoId>> {
    while dir != hub && dir != InodeId::ROOT {
        let parent = view.parent(dir)?;
        if parent == hub {
            return Ok(RepoId::from_directory(name_of(view, dir)?.as_bytes()));
        }
        dir = parent;
    }
    Ok(None)
}

impl LostFiles {
    pub fn new(cache: &ClusterCache) -> Self {
        Self { cache: cache.clone(), store: cache.upkeep.clone() }
    }

    /// Waits for its turn. `None` if another node has searched since a loss was noticed.
    pub async fn begin_search(&self, noticed: Timestamp) -> Result<Option<LostSearch>> {
        let lock = self.store.lock(LOST_LOCK, true).await?;
        let file = self.store.find(LOST_LOCK).await?.ok_or(Kind::NotFound)?;
        let began = self.store.now();
        let last: Option<Timestamp> = self.store.attribute(file.ino, SEARCHED).await?;
        Ok(last
            .is_none_or(|last| last < noticed || last > began)
            .then_some(LostSearch { _lock: lock, began }))
    }

    pub async fn end_search(&self, search: LostSearch) -> Result<()> {
        let file = self.store.find(LOST_LOCK).await?.ok_or(Kind::NotFound)?;
        self.store.put_attribute(file.ino, SEARCHED, &search.began).await
    }

    /// Whether any file is set aside.
    pub async fn exist(&self) -> Result<bool> {
        // The size of a directory is the number of its entries.
        Ok(self.store.find(LOST).await?.is_some_and(|dir| dir.size > 0))
    }

    /// Sets aside the blobs and lists among these files, and puts back those that can be read again.
    pub async fn set(&self, unreadable: &[InodeId]) -> Result<()> {
        let Some(hub) = self.store.find("").await? else { return Ok(()) };
        let mut repos: BTreeMap<RepoId, BTreeSet<InodeId>> = BTreeMap::new();
        for file in unreadable.iter().copied() {
            let find = move |view: &dyn MetaView| repo_at(view, hub.ino, view.directory_of(file)?);
            if let Some(id) = if_found(self.store.files.view(find).await)?.flatten() {
                repos.entry(id).or_default().insert(file);
            }
        }
        for id in self.marked().await? {
            self.put_back(&id, repos.get(&id).unwrap_or(&BTreeSet::new())).await?;
        }
        for (id, files) in &repos {
            self.set_aside(id, files).await?;
        }
        Ok(())
    }

    async fn set_aside(&self, id: &RepoId, files: &BTreeSet<InodeId>) -> Result<()> {
        let store = &self.store;
        let _lock = store.repo(id).lock_to_remove().await?;
        let Some(repo) = store.existing(id).await? else { return Ok(()) };
        let mut names = Vec::from_iter(repo.blobs_with_inodes(files).await?.into_keys());
        if let Some(lists) = store.find(&id.path(TREES)).await? {
            let lost = store.entries(&lists).await?.into_iter().filter(|(_, list)| files.contains(&list.ino));
            names.extend(lost.filter_map(|(name, _)| String::from_utf8(name).ok()));
        }
        for name in names {
            let Some(place) = place_of(id, &name) else { continue };
            // By its number, because the repository may get another name.
            store.mark(&format!("{LOST}/{}", repo.dir().ino.0)).await?;
            store.rename(&place, &lost_path(id, &name)).await?;
            tracing::warn!(repo = %id, name, "the data of a file is lost; it counts as missing now");
        }
        Ok(())
    }

    async fn put_back(&self, id: &RepoId, unreadable: &BTreeSet<InodeId>) -> Result<()> {
        for (name, place, file) in self.set_aside_in(id).await? {
            if unreadable.contains(&file.ino) || !self.store.blobs().has_all_shards(&file).await {
                continue;
            }
            let _lock = self.store.repo(id).lock_to_remove().await?;
            if self.store.find(&place).await?.is_none() {
                self.store.rename(&lost_path(id, &name), &place).await?;
            }
        }
        Ok(())
    }

    /// The repositories with files that are set aside.
    async fn marked(&self) -> Result<Vec<RepoId>> {
        let Some(hub) = self.store.find("").await? else { return Ok(Vec::new()) };
        let mut repos = Vec::new();
        for name in <dyn CacheIo>::names(&self.store, LOST).await? {
            let Ok(dir) = name.parse().map(InodeId) else { continue };
            match if_found(self.store.files.view(move |view| repo_at(view, hub.ino, dir)).await)?.flatten() {
                Some(id) => repos.push(id),
                None => drop(self.store.discard(&format!("{LOST}/{name}")).await?),
            }
        }
        Ok(repos)
    }

    /// Their names, where they belong, and their attributes.
    async fn set_aside_in(&self, id: &RepoId) -> Result<Vec<(String, String, Attr)>> {
        let dir = self.store.find(&id.path(DAMAGED)).await?.filter(|dir| dir.kind == FileKind::Directory);
        let Some(dir) = dir else { return Ok(Vec::new()) };
        let describe = |(name, file): (Vec<u8>, Attr)| {
            let name =
                str::from_utf8(&name).ok()?.strip_suffix(SUFFIX).filter(|_| file.kind == FileKind::File)?;
            Some((name.to_owned(), place_of(id, name)?, file))
        };
        Ok(self.store.entries(&dir).await?.into_iter().filter_map(describe).collect())
    }

    /// Replaces what the cluster still has elsewhere, and if it `may_download`, what a gateway can get.
    pub async fn mend_all(&self, may_download: bool) -> Result<()> {
        for id in self.marked().await? {
            let left = self.mend(&id).await?;
            for etag in left.iter().filter(|_| may_download) {
                if let Err(error) = self.download(&User::SUPERUSER, &id, etag).await {
                    tracing::debug!(repo = %id, etag, %error, "download a lost file");
                }
            }
        }
        Ok(())
    }

    pub(crate) async fn download(&self, user: &User, id: &RepoId, etag: &str) -> Result<()> {
        let (commit, path) = self.user_of(id, etag).await?.ok_or(Kind::NotFound)?;
        self.cache.fetch(user, id, &commit, &path).await?;
        // A node that may not write leaves this to the others.
        let _mended = self.mend(id).await;
        Ok(())
    }

    /// A commit that has a blob, and its path there.
    async fn user_of(&self, id: &RepoId, etag: &str) -> Result<Option<(String, String)>> {
        let repo = self.store.repo(id);
        let indexed = self.store.blob_users(id, &[etag.to_owned()]).await?.remove(etag);
        let commits = match indexed.filter(|users| users.are_all || !users.commits.is_empty()) {
            Some(users) => users.commits,
            None => repo.commits().await?,
        };
        for commit in commits {
            let entries = repo.snapshot(&commit).await?;
            if let Some(entry) = entries.into_iter().find(|entry| entry.etag.as_deref() == Some(etag)) {
                return Ok(Some((commit, entry.path)));
            }
        }
        Ok(None)
    }

    /// Does what needs no gateway, and ends the files that are replaced. Returns the blobs that are left.
    pub(crate) async fn mend(&self, id: &RepoId) -> Result<Vec<String>> {
        let store = &self.store;
        let repo = store.repo(id);
        let mut left = Vec::new();
        for (name, place, file) in self.set_aside_in(id).await? {
            let list_of = name.strip_suffix(".json");
            let is_replaced = match list_of {
                _ if store.find(&place).await?.is_some() => true,
                // A gateway gets the list whenever somebody needs it.
                Some(commit) => repo.origin(commit).await?.is_none_or(|origin| origin.is_download()),
                None if self.user_of(id, &name).await?.is_none() => {
                    store.remove(&lost_path(id, &name)).await?;
                    continue;
                }
                None => self.rescue(id, &name, &file).await?,
            };
            if is_replaced {
                self.replace(id, &name, &file).await?;
            } else if list_of.is_none() {
                left.push(name);
            }
        }
        if let Some(dir) = store.find(&id.directory()).await?
            && store.find(&format!("{LOST}/{}", dir.ino.0)).await?.is_some()
        {
            let _lock = repo.lock_to_remove().await?;
            if self.set_aside_in(id).await?.is_empty() {
                store.discard(&id.path(DAMAGED)).await?;
                store.discard(&format!("{LOST}/{}", dir.ino.0)).await?;
            }
        }
        Ok(left)
    }

    /// Stores a blob again from another repository, or from the local copy on this node.
    async fn rescue(&self, id: &RepoId, etag: &str, lost: &Attr) -> Result<bool> {
        let store = &self.store;
        if store.blobs().copy_sound_duplicate(id, etag).await? {
            return Ok(true);
        }
        let Some(content) = if_found(Content::open(&store.files, lost.ino).await)? else { return Ok(false) };
        if !content.is_local(lost.size) {
            return Ok(false);
        }
        let mut draft = store.draft(&store.dir(&id.path(BLOBS)).await?, etag).await?;
        while draft.len() < lost.size {
            let Ok(piece) = content.read_exact(draft.len(), PIECE.min(lost.size - draft.len())).await else {
                return Ok(false);
            };
            draft.append(&piece).await?;
        }
        if draft.content().hash(lost.size, Naming::of(etag)).await? != etag {
            return Ok(false);
        }
        store.blobs().publish_blob(draft, id, etag).await.map(|()| true)
    }

    /// Gives the new blob the places in folders and the payer of the lost one.
    async fn replace(&self, id: &RepoId, name: &str, lost: &Attr) -> Result<()> {
        let store = &self.store;
        let _lock = store.repo(id).lock_to_remove().await?;
        let new = store.find(&id.blob_path(name)).await?;
        if let Some(new) = new.as_ref().filter(|_| lost.nlink > 1) {
            store.folders().relink(id, name, new.ino).await?;
        }
        let payer = if_found(store.files.payer(lost.ino).await)?.flatten();
        if payer.is_some_and(|payer| payer.uid != 0) {
            // It would count until it is freed, and so leave no room in the quota for its replacement.
            let _released = store.files.set_payer(lost.ino, Payer { uid: 0, gid: 0 }).await;
        }
        store.discard(&lost_path(id, name)).await?;
        if let Some((new, payer)) = new.zip(payer)
            && store.files.payer(new.ino).await?.is_none_or(|present| present.uid == 0)
        {
            // A quota must not cost anybody their only copy.
            let _charged = store.files.set_payer(new.ino, payer).await;
        }
        tracing::info!(repo = %id, name, "a lost file is back");
        Ok(())
    }
}
