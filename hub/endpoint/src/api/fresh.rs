//! Asks the upstream Hub about what the cache has an answer for: about a branch if somebody pulls it, and
//! about a name that leads to another repository, because the Hub may have given it to a new one.

use super::asker;
use super::resolve::{Checked, Revisions, is_redirected};
use futures::FutureExt;
use hfcache_base::Result;
use hfcache_base::meta::Timestamp;
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_cache::cache::io::CacheIo;
use hfcache_gateway::gateway::Lookup;
use hfcache_gateway::gateway::error::DownloadError;
use hfcache_gateway::gateway::retry::{Retried, Retry};
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::error::ApiError;
use hfcache_layout::branch::short_name;
use hfcache_layout::repo_id::{RepoId, is_commit};

impl Revisions {
    /// The name under which a repository is stored. A gateway checks an old link first.
    pub(super) async fn current_name(
        &self,
        context: RequestContext<'_>,
        name: &RepoId,
        revision: &str,
    ) -> Result<RepoId> {
        let id = self.store.stored_name(name).await?;
        if is_redirected(name, &id)
            && !self.store.files.is_in_outage()
            && self.is_old(self.link_time(name).await?)
            && !self.is_upload(&id, revision).await?
            && let Some(gateways) = self.upstream.gateways().await
        {
            let revision = self.stored_revision(&id, revision).await?;
            let lookup = Lookup { is_optional: true, ..Lookup::default() };
            // Without an answer, the link stays as it is.
            let _ = Box::pin(gateways.resolve(&asker(context), name, revision, lookup)).await;
            return self.store.stored_name(name).await;
        }
        Ok(id)
    }

    /// When the link with this name, in any letter case, was made or last checked.
    async fn link_time(&self, name: &RepoId) -> Result<Option<Timestamp>> {
        let directory = name.directory();
        if let Some(link) = self.store.stat(&directory).await? {
            return Ok(Some(link.modified));
        }
        let Some((other, _)) = <dyn CacheIo>::spellings(&self.store, &directory).await?.pop() else {
            return Ok(None);
        };
        Ok(self.store.stat(&other).await?.map(|link| link.modified))
    }

    async fn is_upload(&self, id: &RepoId, revision: &str) -> Result<bool> {
        let repo = self.store.repo(id);
        let Some(commit) = repo.commit(revision).await? else { return Ok(false) };
        Ok(repo.records().of(&commit).await?.is_upload() && !repo.branches().is_provisional(revision).await?)
    }

    /// Like [`Self::revision`], for `hfcache pull`. Also says why the commit may not be the newest.
    pub(super) async fn newest_revision(
        &self,
        context: RequestContext<'_>,
        name: RepoId,
        revision: &str,
    ) -> Result<(ExistingRepo, String, Option<String>), ApiError> {
        let (checked, failure) = self.check_now(context, &name, revision).await?;
        let wait = self.waits.begin(context, &name);
        let (repo, commit) =
            wait.run(|_| self.try_checked(context, &name, revision, checked).boxed()).await?;
        Ok((repo, commit, failure.map(|error| error.message)))
    }

    async fn check_now(
        &self,
        context: RequestContext<'_>,
        name: &RepoId,
        revision: &str,
    ) -> Result<(Checked, Option<DownloadError>), ApiError> {
        let Some(gateways) = self.upstream.gateways().await else { return Ok((Checked::Nothing, None)) };
        // The usual way waits for the end of a fault, and reports other errors.
        let Ok((id, follows)) = self.follows_upstream(context, name, revision).await else {
            return Ok((Checked::Nothing, None));
        };
        let revision = self.stored_revision(&id, revision).await?;
        // Also an error must not be remembered: the revision may have appeared since.
        gateways.forget(&id, revision);
        let is_link = is_redirected(name, &id)
            && !self.store.files.is_in_outage()
            && !self.is_upload(&id, revision).await?;
        if !follows && !is_link {
            return Ok((Checked::Nothing, None));
        }
        let (asker, asked) = (asker(context), if is_link { name } else { &id });
        let resolving = Retry::new(&self.waits.clock, Retried::Request).run(|| {
            gateways.forget(asked, revision);
            gateways.resolve(&asker, asked, revision, Lookup::default()).boxed()
        });
        // A Hub that was away a moment ago may be silent for long.
        let is_away = gateways.upstream_failure().is_some();
        let answer = if is_away { gateways.briefly(resolving).await } else { resolving.await };
        Ok(match answer {
            Ok(_) => {
                self.note_admitted(context, asked);
                (Checked::Confirmed, None)
            }
            Err(error) if follows => (Checked::InVain, Some(error)),
            Err(_) => (Checked::InVain, None),
        })
    }

    /// The stored name, and whether the user has a branch or tag there that moves with the upstream Hub.
    async fn follows_upstream(
        &self,
        context: RequestContext<'_>,
        name: &RepoId,
        revision: &str,
    ) -> Result<(RepoId, bool)> {
        let id = self.store.stored_name(name).await?;
        // For whoever cannot read it, the Hub is asked anyway.
        let Ok(Some((repo, commit))) = self.existing_revision(context.user, &id, revision).await else {
            return Ok((id, false));
        };
        let is_id = is_commit(revision)
            || commit.starts_with(revision) && repo.branches().branch_time(revision).await?.is_none();
        let short = short_name(revision);
        let pins = repo.pins().await?;
        let is_fixed =
            is_id || pins.hold(revision) || pins.hold(short) || self.is_upload(&id, revision).await?;
        Ok((id, !is_fixed))
    }
}
