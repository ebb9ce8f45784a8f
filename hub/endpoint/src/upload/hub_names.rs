//! Uploads stay in the cluster, under names that look like those of the Hub. This keeps the two apart for users.

use super::Push;
use hfcache_gateway::gateway::Asker;
use hfcache_gateway::gateway::message::HubRequester;
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::error::{ApiError, NO_REPO};
use hfcache_gateway::http::response::{HubBody, warn};
use hfcache_gateway::managed::rights;
use hfcache_layout::branch::MAIN;
use hfcache_layout::repo_id::RepoId;
use hyper::{Response, StatusCode};

pub(super) const WAY_TO_THE_HUB: &str = "to publish on the Hub, run the program with `env -u HF_ENDPOINT`";

/// Why a name cannot be created here.
pub(super) fn on_the_hub(id: &RepoId) -> String {
    format!(
        "{id} exists on the Hub, and an upload to this cluster would hide it from everybody here. Choose another \
         name, or, {WAY_TO_THE_HUB}"
    )
}

/// Adds to the answer to a commit where it has gone. Clients show each topic once.
pub(super) fn tell_where(response: &mut Response<HubBody>, id: &RepoId, takes_over: bool) {
    let mut text = format!("This commit to {id} stays in the cluster; {WAY_TO_THE_HUB}.");
    if takes_over {
        text +=
            " The cluster had downloaded this repository, and gets no further revisions of it from the Hub.";
    }
    warn(response, &format!("cluster-{id}"), &text);
}

impl Push<'_> {
    /// Whether a commit to this branch ends the downloads of its repository.
    pub(super) async fn follows_hub(&self, id: &RepoId, branch: &str) -> bool {
        let is_download = async {
            let repo = self.existing(id).await.ok()?;
            let head = repo.commit(branch).await.ok()??;
            Some(repo.records().of(&head).await.ok()?.is_download())
        };
        branch == MAIN && Box::pin(is_download).await == Some(true)
    }

    /// Whether the upstream Hub has this name; `None` if it does not answer. Without a gateway, no upload can
    /// hide anything.
    async fn is_on_hub(&self, id: &RepoId) -> Option<bool> {
        let Some(gateways) = self.gateways else { return Some(false) };
        if !gateways.exist().await {
            return Some(false);
        }
        let token = RequestContext { user: self.user, head: self.head }.token();
        Box::pin(gateways.has_name(&Asker { requester: HubRequester::of(self.user), token }, id)).await
    }

    /// Like [`Self::is_on_hub`], for a name that is about to be taken. Without an answer, only the user or group
    /// to whom the namespace belongs may take it, so that their jobs can still save their work.
    pub(super) async fn check_new_name(&self, id: &RepoId) -> Result<Option<bool>, ApiError> {
        let is_on_hub = self.is_on_hub(id).await;
        if is_on_hub.is_none() && !rights::is_namesake(self.accounts, self.user, id).await {
            let reason = format!(
                "the Hub has not said whether it has {id}, which an upload would hide from everybody here. Try \
                 again later, or use a name that starts with your own or with that of one of your groups"
            );
            return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason));
        }
        Ok(is_on_hub)
    }

    /// Clients go on after `create_repo` has said that a repository exists, and then do not find it here.
    pub(super) async fn explain<T>(&self, id: &RepoId, result: Result<T, ApiError>) -> Result<T, ApiError> {
        match result {
            Err(error) if error.code == Some(NO_REPO) && self.is_on_hub(id).await == Some(true) => {
                Err(ApiError::new(StatusCode::CONFLICT, on_the_hub(id)))
            }
            result => result,
        }
    }
}
