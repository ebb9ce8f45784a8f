//! Repositories that are not public: the other Hub decides who may use them, as long as it can be asked. The answer becomes a
//! file permission, so that it also holds without the other Hub, and on the mount.

use super::Hub;
use crate::gateway::briefly;
use crate::http::connection::Asker;
use crate::http::mounted::Mounted;
use crate::http::refusal::Refusal;
use crate::http::visitor::Visitor;
use crate::layout::repo_id::RepoId;

impl Hub {
    /// Asks the other Hub from time to time whether a user may still use a repository. Users without a token of their own have
    /// the permissions that they have here.
    pub(crate) async fn check_in(
        &self,
        asker: Asker<'_>,
        id: &RepoId,
        revision: &str,
    ) -> Result<(), Refusal> {
        let Some(visitor) = asker.visitor() else { return Ok(()) };
        if self.visits.is_recent(id, visitor.uid, self.options.recheck)
            || !self.is_gated(id).await?
            || self.gateways().await.is_none()
        {
            return Ok(());
        }
        let uid = visitor.uid;
        let has_access = matches!(self.store.as_user(asker.user).held(id).await, Ok(Some(_)));
        let visit = self.visit(visitor, id, revision);
        match if has_access { briefly(visit).await } else { visit.await } {
            Err(refusal) if refusal.is_transient() && has_access => {
                // So that not each of their requests waits for the other Hub.
                self.visits.add(id, uid);
                Ok(())
            }
            // Only jobs wait for the answer. Others have the permissions that they have here.
            Err(refusal) if refusal.is_transient() && Mounted::of(asker.head).is_some() => Err(refusal),
            Err(refusal) if refusal.is_final() => Err(refusal),
            // The token may have expired.
            _ => Ok(()),
        }
    }

    async fn is_gated(&self, id: &RepoId) -> Result<bool, Refusal> {
        match self.store.find(&id.directory()).await? {
            Some(dir) => Ok(self.store.is_gated(&dir).await?),
            None => Ok(false),
        }
    }

    /// Lets a gateway store a commit with the token of a user, who may then use the repository.
    pub(crate) async fn visit(&self, visitor: Visitor, id: &RepoId, revision: &str) -> Result<(), Refusal> {
        let Some(gateways) = self.gateways().await else { return Err(Refusal::no_repo(id)) };
        let uid = visitor.uid;
        gateways.resolve_for(visitor, id, revision).await?;
        self.visits.add(id, uid);
        Ok(())
    }
}
