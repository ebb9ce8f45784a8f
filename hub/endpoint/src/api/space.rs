//! Tells the account of space what clients are about to download.

use super::Hub;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_gateway::http::error::ApiError;
use hfcache_layout::tree::RepoFile;
use hyper::StatusCode;

impl Hub {
    /// Makes space for a pull. `selected` has a `1` or `0` for each file of the commit, in the order of their
    /// paths.
    pub(super) async fn reserve(
        &self,
        uid: Option<u32>,
        repo: &ExistingRepo,
        commit: &str,
        selected: &[u8],
    ) -> Result<(), ApiError> {
        let Some(space) = &self.options.space else { return Ok(()) };
        let Some(tree) = repo.tree(commit).await? else { return Ok(()) };
        if selected.len() != tree.files.len() || selected.iter().any(|mark| !b"01".contains(mark)) {
            let message = format!("send a 0 or 1 for each of the {} files", tree.files.len());
            return Err(ApiError::new(StatusCode::BAD_REQUEST, message));
        }
        let pulled = selected.iter().map(|mark| *mark == b'1').collect();
        self.upstream.loader.note_pull(uid, &repo.id, commit, &tree, pulled);
        if !self.upstream.loader.is_hub_reachable().await {
            return Ok(());
        }
        let files: Vec<&RepoFile> = tree
            .files
            .iter()
            .zip(selected)
            .filter(|(_, mark)| **mark == b'1')
            .map(|(file, _)| file)
            .collect();
        space.reserve_pull(&repo.id, commit, &files).await.map_err(ApiError::of_space)
    }
}
