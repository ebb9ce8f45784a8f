//! Repositories that are not public: the other Hub decides who may use them, as long as it can be asked. The
//! answer becomes a file permission, so that it also holds without the other Hub, and on the mount.

use super::Hub;
use crate::gateway::briefly;
use crate::http::connection::RequestContext;
use crate::http::credentials::UpstreamCredentials;
use crate::http::error::ApiError;
use crate::http::mounted::Mounted;
use crate::layout::repo_id::RepoId;

impl Hub {
    /// Asks the other Hub from time to time whether a user may still use a repository. Users without a token
    /// of their own have the permissions that they have here.
    pub(crate) async fn check_in(
        &self,
        context: RequestContext<'_>,
        id: &RepoId,
        revision: &str,
    ) -> Result<(), ApiError> {
        let Some(credentials) = context.credentials() else { return Ok(()) };
        if self.access_cache.is_recent(id, credentials.uid, self.options.recheck)
            || !self.is_gated(id).await?
            || self.gateways().await.is_none()
        {
            return Ok(());
        }
        let uid = credentials.uid;
        let has_access = matches!(self.store.as_user(context.user).held(id).await, Ok(Some(_)));
        let visit = self.visit(credentials, id, revision);
        match if has_access { briefly(visit).await } else { visit.await } {
            Err(error) if error.is_transient() && has_access => {
                // So that not each of their requests waits for the other Hub.
                self.access_cache.add(id, uid);
                Ok(())
            }
            // Only jobs wait for the answer. Others have the permissions that they have here.
            Err(error) if error.is_transient() && Mounted::of(context.head).is_some() => Err(error),
            Err(error) if error.is_final() => Err(error),
            // The token may have expired.
            _ => Ok(()),
        }
    }

    async fn is_gated(&self, id: &RepoId) -> Result<bool, ApiError> {
        match self.store.find(&id.directory()).await? {
            Some(dir) => Ok(self.store.is_gated(&dir).await?),
            None => Ok(false),
        }
    }

    /// Lets a gateway store a commit with the token of a user, who may then use the repository.
    pub(crate) async fn visit(
        &self,
        credentials: UpstreamCredentials,
        id: &RepoId,
        revision: &str,
    ) -> Result<(), ApiError> {
        let Some(gateways) = self.gateways().await else { return Err(ApiError::no_repo(id)) };
        let uid = credentials.uid;
        gateways.resolve_for(credentials, id, revision).await?;
        self.access_cache.add(id, uid);
        Ok(())
    }
}
