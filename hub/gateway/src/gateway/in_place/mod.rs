//! A directory that root has imported in place is a source of absent files, like the upstream Hub (ADR 0033). Any
//! storage node that sees it can bring them. All nodes ask these in the same order, so a file is read once.
//!
//! ```text
//! service   answers, and brings the files of repositories    site   reads, and tells gone from unseen
//! mirrored  brings the files of the mirror                   daily  limits the renewals of access times
//! batches   brings small files of both in batches
//! ```

mod batches;
pub(super) mod daily;
mod mirrored;
pub(super) mod service;
mod site;

use super::GatewayClient;
use super::error::{Cause, DownloadError};
use super::message::{HubRequester, InPlaceRequest, Reply, Request, WantedFile};
use super::retry::Retry;
use futures::future::join_all;
use hfcache_base::{Error, InodeId, Kind, NodeId, Result};
use hfcache_layout::mirror::decode;
use hfcache_layout::repo_id::RepoId;
use site::UNSEEN;
use std::sync::Arc;

/// The first node that says yes, or else the path that the nodes lack. The outer error means that nobody knows.
type NodesAnswer = Result<Result<NodeId, String>, DownloadError>;

impl GatewayClient {
    async fn ask_nodes(&self, key: &str, request: InPlaceRequest) -> NodesAnswer {
        self.await_nodes(key, HubRequester::default(), request, |_| ()).await
    }

    /// Asks each node until it has finished. `advance` gets the number of bytes that have arrived.
    async fn await_nodes(
        &self,
        key: &str,
        requester: HubRequester,
        request: InPlaceRequest,
        mut advance: impl FnMut(u64),
    ) -> NodesAnswer {
        let request = Request::InPlace(request);
        let (mut lacking, mut unseen, mut fault) = (None, None, None);
        for node in self.router.storage_nodes(key) {
            let error = loop {
                match self.router.ask_node(node, requester, &request).await {
                    Ok((Reply::Arrived { done, .. }, _)) => advance(done),
                    Ok(_) => return Ok(Ok(node)),
                    Err(error) => break error,
                }
            };
            match error.cause {
                Cause::NoFile => lacking = lacking.max(Some(error.message)),
                UNSEEN => unseen = Some(DownloadError::busy(error.message)),
                _ => fault = fault.or(Some(error)),
            }
        }
        // Most nodes may never see a tree, so one that does decides.
        match fault.or(if lacking.is_none() { unseen } else { None }) {
            Some(fault) => Err(fault),
            None => Ok(Err(lacking.unwrap_or_default())),
        }
    }

    /// Fails unless a node could bring the files of this directory.
    pub async fn require_visible(&self, tree: &str) -> Result<()> {
        match self.ask_nodes(tree, InPlaceRequest::Tree(tree.to_owned())).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(Error::new(
                Kind::NotFound,
                format!("no storage node can read {tree}; mount it on one of them, or leave out --in-place"),
            )),
            Err(error) => Err(Error::new(Kind::Unavailable, error.message)),
        }
    }

    /// The node that can bring a file from a directory; `None` if it is certain that none can.
    pub(crate) async fn holder(
        &self,
        id: &RepoId,
        file: &WantedFile,
    ) -> Result<Option<NodeId>, DownloadError> {
        let sources = self.router.store.sources();
        let all = sources.of_blob(id, file.etag()).await?;
        if all.is_empty() {
            return Ok(None);
        }
        let holder = self.ask_nodes(file.etag(), InPlaceRequest::File(file.clone())).await?.ok();
        for (commit, source) in all.iter().filter(|(commit, _)| *commit == file.commit) {
            let path = source.shown_path(id, commit, &file.path);
            // A node that may not change the cache leaves the note to others.
            let _may_fail = match holder {
                Some(_) => sources.note_return(&source.dir(), &[path]).await,
                None => sources.note_change(id, commit, source, &path).await,
            };
        }
        Ok(holder)
    }

    /// Whether a directory could bring back all that the cache has stored of a commit. Fails if nobody knows.
    pub async fn is_in_place(&self, id: &RepoId, commit: &str) -> Result<bool> {
        let sources = self.router.store.sources();
        let Some(source) = sources.of_commit(id, commit).await? else { return Ok(false) };
        let request = InPlaceRequest::Commit { repo: id.directory(), commit: commit.to_owned() };
        match self.ask_nodes(commit, request).await {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(path)) if path.is_empty() => Ok(false),
            Ok(Err(path)) => sources.note_change(id, commit, &source, &path).await.map(|()| false),
            Err(error) => Err(Error::new(Kind::Unavailable, error.message)),
        }
    }

    /// Whether the source of a file of the mirror could bring back what that has now. Fails if nobody knows.
    pub async fn is_file_in_place(&self, file: InodeId) -> Result<bool> {
        match self.ask_nodes(&file.to_string(), InPlaceRequest::Mirrored(file)).await {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(source)) if source.is_empty() => Ok(false),
            Ok(Err(source)) => {
                let _may_fail = self.router.store.sources().note_mirror_change(file, &source).await;
                Ok(false)
            }
            Err(error) => Err(Error::new(Kind::Unavailable, error.message)),
        }
    }

    /// Waits until an absent file of the mirror has its bytes, or until the first fault. Tells `retry` about the
    /// progress.
    pub(crate) async fn bring(
        &self,
        requester: HubRequester,
        file: InodeId,
        retry: &mut Retry,
    ) -> Result<(), DownloadError> {
        let (key, mut source) = (file.to_string(), String::new());
        for request in [InPlaceRequest::Bring(file), InPlaceRequest::Rescue(file)] {
            match self.await_nodes(&key, requester, request, |done| retry.advance(done)).await? {
                Ok(_) => return Ok(()),
                Err(lacking) => source = lacking,
            }
        }
        let source = decode(&source);
        Err(DownloadError::new(Cause::NoFile, format!("{} has changed or gone", source.display())))
    }

    /// Has a node bring what it can of a batch of small files. Returns whether one has found any of them.
    pub(crate) async fn bring_batch(
        &self,
        requester: HubRequester,
        key: &str,
        request: InPlaceRequest,
    ) -> Result<bool, DownloadError> {
        Ok(self.await_nodes(key, requester, request, |_| ()).await?.is_ok())
    }

    /// Keeps the sources of a commit that a job uses from being purged. Does not wait.
    pub fn note_used_commit(self: &Arc<Self>, id: &RepoId, commit: &str) {
        self.note_use(InPlaceRequest::UsedCommit { repo: id.directory(), commit: commit.to_owned() });
    }

    /// The same for the files in a directory of the mirror.
    pub fn note_used_directory(self: &Arc<Self>, dir: InodeId) {
        self.note_use(InPlaceRequest::UsedDirectory(dir));
    }

    fn note_use(self: &Arc<Self>, used: InPlaceRequest) {
        if !self.told_uses.is_due(&used, self.clock.now()) {
            return;
        }
        let (me, pending) = (Arc::clone(self), self.pending.begin());
        tokio::spawn(async move {
            let _pending = pending;
            if let InPlaceRequest::UsedCommit { repo, commit } = &used
                && let Some(id) = RepoId::from_directory(repo.as_bytes())
                && matches!(me.router.store.sources().of_commit(&id, commit).await, Ok(None))
            {
                return;
            }
            let request = Request::InPlace(used);
            let nodes = me.router.storage_nodes("");
            let tell = |node| me.router.ask_node(node, HubRequester::default(), &request);
            join_all(nodes.into_iter().map(tell)).await;
        });
    }
}
