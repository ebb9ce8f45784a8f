//! Finds the bytes of an absent file without a gateway: in another repository, in the local copy of this node, or in
//! a directory of the site.

use super::{FileLoader, LoadError};
use crate::gateway::Asker;
use crate::gateway::error::DownloadError;
use crate::gateway::relay::Relay;
use crate::gateway::retry::Retry;
use hfcache_base::meta::{Attr, Presence};
use hfcache_base::{Error, Kind, Result};
use hfcache_cache::access::policy::AccessPolicy;
use hfcache_cache::access::{OWN_WORK, for_restore};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::cluster::content::PIECE;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_layout::paths::BLOBS;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::tree::RepoFile;

impl FileLoader {
    /// Returns whether the file was absent, and is back.
    pub(super) async fn recover(
        &self,
        access_policy: &AccessPolicy,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
    ) -> Result<bool> {
        let id = &repo.id;
        let Some(etag) = repo.entry(commit, path.to_owned()).await?.etag else { return Ok(false) };
        let Some(blob) = self.store.find(&id.blob_path(&etag)).await?.filter(Attr::is_absent) else {
            return Ok(false);
        };
        if blob.presence() == Presence::Lost {
            return Ok(self.store.blobs().copy_sound_duplicate(&for_restore(id, &etag), blob.size).await?
                || copy_local(&self.store, id, &etag, &blob).await?);
        }
        if repo.store.blobs().find_duplicate(&etag, blob.size, false).await?.is_none() {
            return Ok(false);
        }
        // It enters the cache again, so the same rules and limits apply as for a download.
        let about = repo.tree(commit).await?.map(|tree| tree.about["info"].clone()).unwrap_or_default();
        let checked = access_policy.check_repo(id, &about).and_then(|()| access_policy.check_file(path));
        let Ok(permit) = checked.and_then(|()| access_policy.let_in(id, path, &etag)) else {
            return Ok(false);
        };
        let uid = repo.store.user.as_ref().map(|user| user.uid);
        let store = match self.store.billing().for_return(id, commit, &blob).await? {
            Some(store) => store,
            None => self.store.billing().for_download(id, commit, blob.size, uid, &self.accounts).await?,
        };
        let _room = match &self.space {
            Some(space) => {
                let file = RepoFile::of_blob(path.to_owned(), etag.clone(), blob.size);
                Some(
                    space
                        .reserve_file(id, commit, &file, false)
                        .await
                        .map_err(|_| Error::from(Kind::NoSpace))?,
                )
            }
            None => None,
        };
        store.blobs().copy_duplicate(&repo.store, &permit, blob.size).await
    }

    /// Has a node bring a file from a directory that was imported in place; `None` if no node can.
    pub(super) async fn in_place(
        &self,
        access_policy: &AccessPolicy,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
        asker: &Asker,
    ) -> Result<Option<Relay>, LoadError> {
        let Some(gateways) = &self.client else { return Ok(None) };
        let listed = repo.tree(commit).await?.and_then(|tree| tree.file(path).cloned());
        let etag = match &listed {
            Some(file) => Some(file.etag().to_owned()),
            None => repo.entry(commit, path.to_owned()).await?.etag,
        };
        let Some(etag) = etag else { return Ok(None) };
        let Some(blob) = self.store.find(&repo.id.blob_path(&etag)).await?.filter(Attr::is_absent) else {
            return Ok(None);
        };
        let file = listed.unwrap_or_else(|| RepoFile::of_blob(path.to_owned(), etag, blob.size));
        let mut relay = self.relay(
            gateways,
            repo,
            commit,
            &file,
            asker,
            access_policy.let_out(&repo.id, path, file.etag())?,
        );
        relay.wanted.holder =
            gateways.holder(&repo.id, &relay.wanted.file).await.map_err(LoadError::NotStored)?;
        Ok(relay.wanted.holder.map(|_| relay))
    }

    /// Waits for a download. If the Hub refuses a file whose directory has a fault, that fault is one to wait out.
    pub(super) async fn download(&self, relay: &Relay, retry: &mut Retry) -> Result<(), DownloadError> {
        let Relay { gateways, wanted, .. } = relay;
        let Err(error) = gateways.store(wanted, retry).await else { return Ok(()) };
        if wanted.holder.is_none() && !error.cause.is_transient() {
            gateways.holder(&wanted.file.check()?, &wanted.file).await?;
        }
        Err(error)
    }

    pub(super) async fn may_be_on_hub(&self, repo: &ExistingRepo, commit: &str) -> Result<bool> {
        Ok(self.gateways().await.is_some() && !repo.records().of(commit).await?.is_upload())
    }
}

/// Stores a lost blob again from the local copy on this node, if that has all of it.
async fn copy_local(store: &Store, id: &RepoId, etag: &str, lost: &Attr) -> Result<bool> {
    let Some(content) = if_found(store.open(lost, OWN_WORK).await)? else { return Ok(false) };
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
    if !draft.content().deserves(lost.size, etag).await? {
        return Ok(false);
    }
    store.blobs().publish_blob(draft, &for_restore(id, etag)).await.map(|()| true)
}
