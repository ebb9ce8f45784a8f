//! Repositories that are not public: the other Hub decides who may use them, as long as it can be asked. The
//! answer becomes a file permission, so that it also holds without the other Hub, and on the mount.

use super::asker;
use super::resolve::Revisions;
use hfcache_base::access::{NOBODY, is_private};
use hfcache_gateway::gateway::Lookup;
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::mounted::Mounted;
use hfcache_layout::branch::MAIN;
use hfcache_layout::repo_id::RepoId;

impl Revisions {
    /// Asks the other Hub from time to time whether a user may still use a closed repository, and whenever
    /// somebody cannot read it: they may have got access, or it may be public now. Readers without a token of
    /// their own keep the permissions that they have here.
    pub(super) async fn check_in(
        &self,
        context: RequestContext<'_>,
        id: &RepoId,
        revision: &str,
    ) -> Result<(), ApiError> {
        let Some(dir) = self.store.find(&id.directory()).await?.filter(|dir| is_private(dir)) else {
            return Ok(());
        };
        if !self.store.permissions().is_gated(&dir).await? {
            return Box::pin(self.ask_for_name(context, id)).await;
        }
        let has_access = matches!(self.store.as_user(context.user).existing(id).await, Ok(Some(_)));
        let uid = context.credentials().map(|credentials| credentials.uid);
        let mut question = id.directory();
        if let Some(uid) = uid
            && let Some(blobs) = self.store.closed_to(id, uid).await?
        {
            // A colleague has fetched a private commit, so an earlier answer does not count.
            question += &format!(" {}", blobs.ctime.0);
        }
        if has_access
            && uid.is_none_or(|uid| self.checked_in.is_recent(&question, uid, self.upstream.recheck))
        {
            return Ok(());
        }
        let Some(gateways) = self.upstream.gateways().await else { return Ok(()) };
        let asker = asker(context);
        let asked = gateways.resolve(&asker, id, revision, Lookup::default());
        let Some(uid) = uid else {
            return match gateways.briefly(asked).await {
                // It tells them why it is still closed.
                Err(error) if !error.cause.is_hidden() && error.cause.is_refusal() => Err(error.into()),
                _ => Ok(()),
            };
        };
        match if has_access { gateways.briefly(asked).await } else { asked.await } {
            Err(error) if error.cause.is_final() => return Err(error.into()),
            // Only jobs wait for the answer. Others have the permissions that they have here.
            Err(error)
                if error.cause.is_transient() && !has_access && Mounted::of(context.head).is_none() => {}
            Err(error) if !has_access => return Err(error.into()),
            // Also after a fault, or with a token that has expired, so that not each of their requests waits for
            // the other Hub.
            _ => self.checked_in.add(&question, uid),
        }
        Ok(())
    }

    /// A closed import must not hide the Hub's repository from those who cannot read it.
    async fn ask_for_name(&self, context: RequestContext<'_>, id: &RepoId) -> Result<(), ApiError> {
        let uid = context.credentials().map_or(NOBODY, |credentials| credentials.uid);
        if let Some(gateways) = self.upstream.gateways().await
            && !self.checked_in.is_recent(&id.directory(), uid, self.upstream.recheck)
            && self.store.repo(id).branches().may_give_way().await?
        {
            let asker = asker(context);
            let _may_fail = gateways.briefly(gateways.resolve(&asker, id, MAIN, Lookup::default())).await;
            if self.store.repo(id).branches().may_give_way().await? {
                self.checked_in.add(&id.directory(), uid);
            }
        }
        Ok(())
    }
}
