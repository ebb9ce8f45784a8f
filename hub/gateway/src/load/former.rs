//! Converts what release 0.4.0 has evicted or lost into absent files.
//!
//! Its records have paths and sizes, but no hashes. So each becomes an absent file in its snapshot, which gets its
//! place in `blobs` when somebody opens one of them. Until all nodes know absent files, looking up such a commit
//! downloads it.

use super::{FileLoader, LoadError};
use crate::gateway::message::HubRequester;
use crate::gateway::{Asker, Lookup};
use hfcache_base::access::User;
use hfcache_base::meta::{Attr, FileKind, Presence};
use hfcache_base::{Kind, Result};
use hfcache_cache::access::OWN_WORK;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::absence::former::FormerCommit;
use hfcache_cache::cache::io::CacheIo;
use hfcache_layout::paths::{BLOBS, DAMAGED, FOLDERS, LOST, RepoLock, SNAPSHOTS, TREES};
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::rules::readers::Readers;
use hfcache_layout::tree::RepoFile;

/// Ends the name of a lost file in `.damaged`.
const LOST_SUFFIX: &str = ".lost";

impl FileLoader {
    /// Converts the records of all repositories.
    pub(super) async fn convert_all(&self) -> Result<()> {
        for id in self.store.former().repos().await? {
            match self.store.former().convert(&id).await {
                Err(error) if !error.kind().is_transient() => {
                    tracing::debug!(repo = %id, %error, "convert the records of evicted commits");
                }
                converted => converted?,
            }
        }
        Ok(())
    }

    /// A lookup has found nothing at these names in the cache. Returns whether it is worth repeating.
    pub(super) async fn revive(&self, user: &User, names: &[String]) -> Result<bool> {
        let store = &self.store;
        let Some(id) = &RepoId::from_directory(names[0].as_bytes()) else { return Ok(false) };
        if let [_, part, etag] = names
            && part == BLOBS
        {
            return self.revive_lost(user, id, etag).await;
        }
        if !store.former().has(id).await? || !store.policy().await?.records_use() {
            return Ok(false);
        }
        if store.files.has_absence() {
            return store.former().convert(id).await.map(|()| true);
        }
        let is_offered =
            |former: &FormerCommit| former.readers == Readers::Everybody && !former.record.is_upload();
        let commit = match &names[1..] {
            [] => None,
            [part, below @ ..] if part == SNAPSHOTS || part == FOLDERS => below.first(),
            _ => return Ok(false),
        };
        let Some(commit) = commit else {
            for commit in store.former().commits(id).await? {
                if store.former().read(id, &commit).await?.is_some_and(|former| is_offered(&former)) {
                    store.ensure_repo(id).await?;
                    return store.dir(&names.join("/")).await.map(|_| true);
                }
            }
            return Ok(false);
        };
        let Some(former) = store.former().read(id, commit).await?.filter(is_offered) else {
            return Ok(false);
        };
        let wanted = names[3..].join("/");
        if !former.files.keys().any(|path| path.starts_with(&wanted)) {
            return Ok(false);
        }
        let gateways = self.gateways().await.ok_or(Kind::NotFound)?;
        let asker = Asker { requester: HubRequester::of(Some(user)), token: None };
        if store.repo(id).commit(commit).await?.is_none() {
            gateways.resolve(&asker, id, commit, Lookup::default()).await.map_err(|_| Kind::NotFound)?;
        }
        let repo = store.as_user(Some(user)).existing(id).await?.ok_or(Kind::NotFound)?;
        for path in former.files.keys() {
            self.get_path(self.job(user, 0), &repo, commit, path).await?;
        }
        if names[1] == FOLDERS {
            store.folders().make_folder(id, commit, None).await?;
        }
        Ok(true)
    }

    async fn revive_lost(&self, user: &User, id: &RepoId, etag: &str) -> Result<bool> {
        let store = &self.store;
        if store.find(&id.path(&format!("{DAMAGED}/{etag}{LOST_SUFFIX}"))).await?.is_none() {
            return Ok(false);
        }
        if store.files.has_absence() {
            return self.convert_lost(id).await.map(|()| true);
        }
        let repo = store.as_user(Some(user)).existing(id).await?.ok_or(Kind::NotFound)?;
        let (commit, path) =
            self.files_at(&repo, &format!("{BLOBS}/{etag}")).await?.pop().ok_or(Kind::NotFound)?;
        self.get_path(self.job(user, 0), &repo, &commit, &path).await.map(|()| true)
    }

    /// Gives the lost files of a repository their names again.
    pub(super) async fn convert_lost(&self, id: &RepoId) -> Result<()> {
        let store = &self.store;
        let _lock = store.repo(id).lock_to_remove().await?;
        let Some(dir) = store.find(&id.path(DAMAGED)).await?.filter(|dir| dir.kind == FileKind::Directory)
        else {
            return Ok(());
        };
        for (name, file) in store.entries(&dir).await? {
            let name = String::from_utf8_lossy(&name);
            let Some(proper) = name.strip_suffix(LOST_SUFFIX) else { continue };
            let aside = id.path(&format!("{DAMAGED}/{name}"));
            let place =
                id.path(&format!("{}/{proper}", if proper.ends_with(".json") { TREES } else { BLOBS }));
            store.files.set_presence(vec![file.ino], Presence::Lost).await?;
            store.mark(&format!("{LOST}/{}", file.ino.0)).await?;
            // Folders have further names for the lost file, so that one has to get the new bytes.
            if let Some(new) = store.find(&place).await?.filter(|new| !new.is_absent()) {
                if file.nlink == 1 || new.size != file.size {
                    store.discard(&aside).await?;
                    continue;
                }
                let copy = store.copy(&store.open(&new, OWN_WORK).await?, new.size, id, proper).await?;
                copy.fill(&file).await?;
            }
            store.rename(&aside, &place).await?;
        }
        store.discard(&id.path(DAMAGED)).await.map(drop)
    }

    /// Moves absent files from their snapshot to `blobs`, if the file at this path is one of them. With a list,
    /// that is done for the whole commit.
    pub(super) async fn name_former_files(
        &self,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        asker: &Asker,
    ) -> Result<(), LoadError> {
        let (store, id) = (&self.store, &repo.id);
        if !store.find(&id.file_path(commit, path)).await?.as_ref().is_some_and(Attr::is_absent) {
            return Ok(());
        }
        let files: Vec<RepoFile> = match self.complete_tree(asker, repo, commit).await? {
            Ok(tree) => tree.files.clone(),
            Err(Some(error)) if !self.is_unlisted(repo, commit).await? || error.cause.is_transient() => {
                return Err(LoadError::Unanswered(error));
            }
            Err(_) => vec![self.listed_file(repo, commit, path, asker).await?.0],
        };
        let _lock = store.repo(id).lock(RepoLock::Commit).await?;
        for file in &files {
            store.former().name(id, commit, file).await?;
        }
        Ok(())
    }
}
