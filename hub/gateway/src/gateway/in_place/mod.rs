//! A directory that root has imported in place is a source of absent files, like the upstream Hub (ADR 0033). Any
//! storage node that sees it can bring them. All nodes ask these in the same order, so a file is read once.

pub(super) mod service;

use super::GatewayClient;
use super::error::{Cause, DownloadError};
use super::message::{HubRequester, InPlaceRequest, Request, WantedFile};
use hfcache_base::{Error, Kind, NodeId, Result};
use hfcache_layout::repo_id::RepoId;

impl GatewayClient {
    /// The first node that says yes. The inner error is what the nodes lack; the outer one means that nobody knows.
    async fn ask_nodes(
        &self,
        key: &str,
        request: InPlaceRequest,
    ) -> Result<Result<NodeId, String>, DownloadError> {
        let request = Request::InPlace(request);
        let (mut lacking, mut fault) = (String::new(), None);
        for node in self.router.storage_nodes(key) {
            match self.router.ask_node(node, HubRequester::default(), &request).await {
                Ok(_) => return Ok(Ok(node)),
                Err(error) if error.cause == Cause::NoFile => lacking = error.message,
                Err(error) => fault = fault.or(Some(error)),
            }
        }
        fault.map_or(Ok(Err(lacking)), Err)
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
            let is_cache = source.path.rsplit('/').next().unwrap_or_default() == id.directory();
            let path = if is_cache { format!("snapshots/{commit}/{}", file.path) } else { file.path.clone() };
            // A node that may not change the cache leaves the note to others.
            let _may_fail = match holder {
                Some(_) => sources.note_return(source, &path).await,
                None => sources.note_change(id, commit, source, &path).await,
            };
        }
        Ok(holder)
    }

    /// Whether a directory has all that the cache has stored of a commit. Fails if nobody knows.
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
}
