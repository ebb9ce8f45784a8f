//! Tells the views of the mount what is published in the cache.

use super::blobs::lost::{LostFiles, lost_path};
use super::index::evicted::EvictedRecord;
use super::node_cache::ClusterCache;
use super::store::Store;
use super::stored::is_in_managed_cache;
use crate::layout::etag::is_etag;
use crate::layout::paths::{BLOBS, FOLDERS, HUB, SNAPSHOTS, TREES, link_target};
use crate::layout::repo_id::{RepoId, is_commit};
use crate::rules::readers::Readers;
use async_trait::async_trait;
use hfcache_base::access::User;
use hfcache_base::meta::FileKind;
use hfcache_base::seam::MetaView;
use hfcache_base::seam::views::{AbsentFile, FormerFiles, Listed, Published};
use hfcache_base::{InodeId, Kind, Result};
use std::sync::Arc;

/// How far to look for the name of a file. One that is not found counts as published.
const NAMES_MAX: usize = 4_096;

pub struct PublishedCache {
    cache: ClusterCache,
    store: Store,
}

impl PublishedCache {
    pub fn new(cache: &ClusterCache) -> Self {
        Self { cache: cache.clone(), store: cache.requests.clone() }
    }

    /// Asks about what is not in the cache. Without a majority, none of that could come.
    async fn ask_absent<T: Default>(&self, ask: impl Future<Output = Result<T>>) -> Result<T> {
        match self.store.files.unless_outage(ask).await {
            Some(Err(error)) if !error.kind().is_transient() => Ok(T::default()),
            answer => answer.unwrap_or_else(|| Ok(T::default())),
        }
    }

    async fn is_managed_now(&self) -> Result<bool> {
        Ok(self.store.policy().await?.records_use())
    }

    /// `None` unless this user may know the files of the commit.
    async fn evicted_record(
        &self,
        id: &RepoId,
        commit: &str,
        uid: u32,
    ) -> Result<Option<Arc<EvictedRecord>>> {
        let Some(evicted) = self.store.evicted().read(id, commit).await? else { return Ok(None) };
        let may_know = match self.store.find(&id.directory()).await? {
            _ if evicted.readers == Readers::Everybody || uid == 0 => true,
            // The kernel only lets its present readers pass the directory.
            Some(dir) if dir.kind == FileKind::Directory => {
                evicted.record.intake.audience.includes(Some(uid))
                    || self.store.permissions().readers(&dir).await?.is_within(&evicted.readers)
            }
            _ => false,
        };
        Ok((may_know && self.is_managed_now().await?).then_some(evicted))
    }

    /// Why nothing is at these names in the cache, if that is because of an eviction or a loss. Completes a
    /// sentence that begins with the path.
    pub async fn explain_absence(&self, names: &[String], user: &User) -> Result<Option<String>> {
        let Some(name) = names.first().and_then(|name| RepoId::from_directory(name.as_bytes())) else {
            return Ok(None);
        };
        let id = &self.store.stored_name(&name).await?;
        let commit = match &names[1..] {
            [part, commit, ..] if is_commit(commit) && (part == SNAPSHOTS || part == FOLDERS) => {
                Some(commit.clone())
            }
            [] => self.store.evicted().commits(id).await?.pop_first(),
            _ => None,
        };
        let Some(commit) = commit else { return Ok(None) };
        let path = names.get(3..).unwrap_or_default().join("/");
        let etag = self
            .store
            .as_user(Some(user))
            .repo(id)
            .entry(&commit, path.clone())
            .await
            .ok()
            .and_then(|entry| entry.etag);
        let has_path =
            |file: &String| path.is_empty() || *file == path || file.starts_with(&format!("{path}/"));
        let evicted = self.evicted_record(id, &commit, user.uid).await?;
        let (what, record) = match evicted.filter(|evicted| evicted.files.keys().any(has_path)) {
            _ if self.lost_size(&id.directory(), &etag.unwrap_or_default()).await?.is_some() => {
                ("has lost its data", self.store.repo(id).records().of(&commit).await?)
            }
            Some(evicted) => ("was evicted", evicted.record.clone()),
            None => return Ok(None),
        };
        let is_closed = match self.store.find(&id.directory()).await? {
            Some(dir) => self.store.permissions().is_gated(&dir).await?,
            None => false,
        };
        let advice = match self.cache.last_failure(id, user.uid) {
            _ if record.is_upload() => {
                "No Hub has it, so it has to come from a backup or be uploaded again".into()
            }
            _ if !self.cache.has_gateway().await => {
                "No gateway can download it; `hfcache wanted` shows administrators what to import".into()
            }
            _ if is_closed => format!("It needs your token for the Hub: run `hfcache pull {id}@{commit}`"),
            Some(reason) => format!("Your last attempt to get it again has failed: {reason}"),
            None => "It is downloaded again as soon as a program uses it".into(),
        };
        Ok(Some(format!("{what}. {advice}")))
    }
}

#[async_trait]
impl Published for PublishedCache {
    async fn listed(&self, repo: &str, commit: &str, path: &str) -> Result<Listed> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()).filter(|_| is_commit(commit)) else {
            return Ok(Listed::Nothing);
        };
        let Some(tree) = self.store.repo(&id).tree(commit).await? else { return Ok(Listed::Nothing) };
        if let Some(file) = tree.file(path) {
            return Ok(Listed::File(link_target(path, file.etag()).into_bytes()));
        }
        let below = format!("{path}/");
        let next = tree.files.get(tree.files.partition_point(|file| file.path < below));
        let is_directory = next.is_some_and(|file| file.path.starts_with(&below));
        Ok(if is_directory { Listed::Directory } else { Listed::Nothing })
    }

    async fn is_shown(&self, repo: &str, commit: Option<&str>, uid: u32) -> Result<bool> {
        let id = RepoId::from_directory(repo.as_bytes()).filter(|_| commit.is_none_or(is_commit));
        let Some(id) = id else { return Ok(true) };
        // Without a majority, nothing could be downloaded instead.
        self.store
            .files
            .unless_outage(self.store.snapshot_askers().is_shown(&id, commit, uid))
            .await
            .unwrap_or(Ok(true))
    }

    async fn commit_by_name(&self, repo: &str) -> Result<Option<String>> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(None) };
        Ok(self.store.commit_by_name(&id).await?.map(|named| named.commit))
    }

    async fn has_evicted(&self, repo: &str) -> Result<bool> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(false) };
        self.ask_absent(async { Ok(self.store.evicted().has(&id).await? && self.is_managed_now().await?) })
            .await
    }

    async fn former_files(&self, repo: &str, commit: &str, uid: u32) -> Result<Option<FormerFiles>> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()).filter(|_| is_commit(commit)) else {
            return Ok(None);
        };
        let Some(evicted) = self.ask_absent(self.evicted_record(&id, commit, uid)).await? else {
            return Ok(None);
        };
        let is_offered = !matches!(evicted.readers, Readers::Upstream(_))
            && !evicted.record.is_upload()
            && evicted.askers.as_ref().is_none_or(|askers| askers.contains(&uid))
            && self.cache.has_gateway().await;
        Ok(Some(FormerFiles { sizes: Arc::clone(&evicted.files), is_offered }))
    }

    async fn lost_size(&self, repo: &str, etag: &str) -> Result<Option<u64>> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()).filter(|_| is_etag(etag)) else {
            return Ok(None);
        };
        self.ask_absent(async {
            let Some(file) = self.store.find(&lost_path(&id, etag)).await? else { return Ok(None) };
            Ok(self.is_managed_now().await?.then_some(file.size))
        })
        .await
    }

    async fn fetch(&self, user: &User, repo: &str, file: AbsentFile) -> Result<()> {
        let id = &RepoId::from_directory(repo.as_bytes()).ok_or(Kind::NotFound)?;
        match file {
            AbsentFile::Evicted { commit, path } => {
                self.cache.fetch(user, id, &commit, &path).await?;
                let restored =
                    async { self.store.restore_by_name(&self.store.stored_name(id).await?, &commit).await };
                // Its path also works without the branch.
                if let Some(Err(error)) = self.store.files.unless_outage(restored).await {
                    tracing::debug!(repo = %id, %error, "restore the branch of an imported folder");
                }
                Ok(())
            }
            AbsentFile::Lost { etag } => {
                let lost = LostFiles::new(&self.cache);
                if lost.mend(id).await.is_ok_and(|left| !left.contains(&etag)) {
                    return Ok(());
                }
                lost.download(user, id, &etag).await
            }
        }
    }

    async fn forget(&self, repo: &str, commit: Option<&str>) -> Result<()> {
        let Some(id) = RepoId::from_directory(repo.as_bytes()) else { return Ok(()) };
        self.store.evicted().forget(&id, commit.map(|commit| [commit.to_owned()].into()).as_ref()).await
    }

    fn path_in_cache(&self, view: &dyn MetaView, dir: InodeId) -> Option<Vec<String>> {
        let hub = view.path(view.lookup(self.store.root, HUB.as_bytes()).ok()?.ino).ok()?;
        let path = String::from_utf8(view.path(dir).ok()?.strip_prefix(hub.as_slice())?.to_vec()).ok()?;
        let below = if path.is_empty() { "" } else { path.strip_prefix('/')? };
        Some(below.split_terminator('/').map(str::to_owned).collect())
    }

    fn is_managed(&self, view: &dyn MetaView, ino: InodeId) -> bool {
        is_in_managed_cache(view, self.store.root, ino, None)
    }

    fn is_content(&self, view: &dyn MetaView, ino: InodeId) -> bool {
        let is_in_place = || -> Result<bool> {
            let attr = view.attr(ino)?;
            if attr.kind != FileKind::File || !self.is_managed(view, ino) {
                return Ok(false);
            }
            // Only the files of folders have several names.
            if attr.nlink > 1 {
                return Ok(true);
            }
            let dir = view.directory_of(ino)?;
            let repo = view.parent(dir)?;
            let is_named =
                |name: &str| view.lookup(repo, name.as_bytes()).is_ok_and(|found| found.ino == dir);
            if view.parent(repo)? != view.lookup(self.store.root, HUB.as_bytes())?.ino
                || !(is_named(BLOBS) || is_named(TREES))
            {
                return Ok(false);
            }
            // Root's own clients have their temporary files there.
            let entry = view.readdir(dir, 0, NAMES_MAX)?.into_iter().find(|entry| entry.attr.ino == ino);
            Ok(entry
                .is_none_or(|entry| is_etag(String::from_utf8_lossy(&entry.name).trim_end_matches(".json"))))
        };
        is_in_place().unwrap_or(false)
    }
}
