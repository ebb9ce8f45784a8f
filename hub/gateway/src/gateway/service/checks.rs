//! Finds out whether a commit could be downloaded again. A check goes on when its caller gives up, and its
//! answer becomes part of the commit's record.

use super::GatewayService;
use crate::gateway::error::DownloadError;
use crate::gateway::offer_in;
use crate::gateway::upstream::Upstream;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use hfcache_base::{Error, Kind};
use hfcache_layout::record::HubAnswer;
use hfcache_layout::repo_id::RepoId;
use std::collections::HashMap;
use std::time::Duration;

/// Most checks at a time. While the Hub is silent, eviction asks about one commit after the other.
const CHECKS_MAX: usize = 64;
const CHECK_TIMEOUT: Duration = Duration::from_secs(600);

/// The checks that are running, by repository and commit.
pub(super) type Checks = HashMap<(RepoId, String), Shared<BoxFuture<'static, Result<String, DownloadError>>>>;

impl GatewayService {
    /// Returns the commit that the upstream Hub means by this name.
    pub(super) async fn check(
        &self,
        upstream: &Upstream,
        id: RepoId,
        commit: String,
    ) -> Result<String, DownloadError> {
        let key = (id, commit);
        // An earlier check may have got its answer long ago, so each caller gets one of their own.
        let earlier = self.checks.lock().get(&key).cloned();
        if let Some(earlier) = earlier {
            let _recorded = earlier.await;
        }
        let running = {
            let mut checks = self.checks.lock();
            if checks.len() >= CHECKS_MAX {
                return Err(DownloadError::busy(format!("{} is slow", upstream.host())));
            }
            let me = self.me.upgrade().ok_or(Error::from(Kind::Canceled))?;
            let (upstream, own_key) = (upstream.clone(), key.clone());
            let start = || {
                let task = tokio::spawn(async move {
                    let checked = me.check_and_record(&upstream, &own_key.0, &own_key.1).await;
                    me.checks.lock().remove(&own_key);
                    checked
                });
                task.map(|done| done.unwrap_or_else(|_| Err(Error::from(Kind::Canceled).into())))
                    .boxed()
                    .shared()
            };
            checks.entry(key).or_insert_with(start).clone()
        };
        running.await
    }

    async fn check_and_record(
        &self,
        upstream: &Upstream,
        id: &RepoId,
        commit: &str,
    ) -> Result<String, DownloadError> {
        let checked =
            self.clock.within(CHECK_TIMEOUT, self.commits.check_present(upstream, id, commit)).await;
        let checked =
            checked.unwrap_or_else(|| Err(DownloadError::busy(format!("{} is slow", upstream.host()))));
        if let Some(offer) = offer_in(&checked, commit) {
            let answer = HubAnswer { offer, time: self.store.now() };
            if let Err(error) = self.store.repo(id).records().put_answer(commit, answer).await {
                tracing::debug!(repo = %id, %error, "record the answer of the Hub");
            }
        }
        checked
    }
}
