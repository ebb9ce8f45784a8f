//! What all requests about one repository have in common.

use crate::handlers::prelude::*;
use hfcache_gateway::http::credentials::HubToken;
use hfcache_layout::RepoId;
use serde::de::DeserializeOwned;

/// The length of the longest token that a node remembers.
const TOKEN_MAX: usize = 4_096;

/// Who asks which node about which repository.
#[derive(Clone, Copy)]
pub struct Target<'a> {
    pub node: &'a RunningNode,
    pub repo: &'a RepoId,
    pub user: &'a User,
    /// Whether root asks, or the user who runs the node. Both count as the superuser.
    pub is_owner: bool,
}

/// Every user may send such a request, and the cache decides what they may see and do.
pub trait RepoRequest: Serialize + DeserializeOwned + Send + 'static {
    /// Identifies the request in the protocol.
    const OP: &'static str;
    type Reply: Serialize + DeserializeOwned + Send;

    fn handle(self, target: Target<'_>) -> impl Future<Output = Result<Self::Reply>> + Send;
}

#[derive(Serialize, Deserialize)]
pub struct OnRepo<R> {
    repo: RepoId,
    action: R,
    /// The user's token for the Hub, if the request may download files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    #[serde(skip)]
    user: Option<User>,
}

impl<R> OnRepo<R> {
    pub fn new(repo: &RepoId, action: R) -> Self {
        Self { repo: repo.clone(), action, token: None, user: None }
    }

    pub fn with_token(self, token: Option<String>) -> Self {
        Self { token, ..self }
    }
}

impl<R: RepoRequest> AdminRequest for OnRepo<R> {
    const OP: &'static str = R::OP;
    const TAKES_LONG: bool = true;
    type Reply = R::Reply;

    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<R::Reply> {
        let is_owner = self.user.is_none();
        let user = &self.user.unwrap_or(User::SUPERUSER);
        if let Some(token) =
            self.token.as_deref().filter(|text| text.len() <= TOKEN_MAX).and_then(HubToken::new)
        {
            node.loader()?.remember_token(&self.repo, user.uid, token);
        }
        let target = Target { node, repo: &self.repo, user, is_owner };
        progress.during(Box::pin(self.action.handle(target))).await
    }
}
