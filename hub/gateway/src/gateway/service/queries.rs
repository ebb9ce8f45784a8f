//! Passes questions on to the upstream Hub, and keeps the answers that jobs need while it is away.

use super::GatewayService;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::message::UpstreamQuery;
use crate::gateway::publishers;
use crate::gateway::upstream::Upstream;
use hfcache_base::Result;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use serde_json::Value;

impl GatewayService {
    /// Returns JSON.
    pub(super) async fn pass_on(
        &self,
        upstream: &Upstream,
        what: &str,
        query: &UpstreamQuery,
    ) -> Result<String, DownloadError> {
        let mut answer = self.in_time(upstream, what, upstream.answer(query)).await;
        if let (UpstreamQuery::Search { kind, .. }, Ok(answer)) = (query, &mut answer) {
            self.keep_loadable(kind, &mut answer["page"]).await?;
        }
        let kept = match &answer {
            Ok(answer) => answer,
            Err(error) if matches!(error.cause, Cause::NoFile | Cause::NoRoute | Cause::NoRepo) => {
                &Value::Null
            }
            Err(error) => return Err(error.clone()),
        };
        let is_missing_file = answer.as_ref().is_err_and(|error| error.cause == Cause::NoFile);
        // The job gets its answer even if this fails.
        if let Some(Err(error)) =
            self.store.files.unless_outage(self.keep_answer(query, kept, is_missing_file)).await
        {
            tracing::debug!(what, %error, "store an answer of the upstream Hub");
        }
        answer.map(|answer| answer.to_string())
    }

    /// Takes from the results of a search what the rules refuse, what is withdrawn, and what is not known to be
    /// public. The token of the site may see repositories whose names are not for all users.
    async fn keep_loadable(&self, kind: &str, results: &mut Value) -> Result<()> {
        let access_policy = self.commits.access_policy().await?;
        let id = |about: &Value| RepoId::new(RepoKind::from_plural(kind)?, about["id"].as_str()?);
        if let Some(results) = results.as_array_mut() {
            results.retain(|about| {
                let is_allowed = |id: RepoId| {
                    access_policy.require_open(&id, about).and(access_policy.check_repo(&id, about)).is_ok()
                };
                about["private"] == false && id(about).is_some_and(is_allowed)
            });
        }
        Ok(())
    }

    /// The answer is `null` if the Hub does not know what was asked for.
    async fn keep_answer(&self, query: &UpstreamQuery, answer: &Value, is_missing_file: bool) -> Result<()> {
        match (query, query.commit()) {
            (UpstreamQuery::Organization(name), _) => {
                publishers::keep_answer(&self.store, name, answer).await
            }
            (UpstreamQuery::Refs { repo, .. }, _) => match RepoId::from_directory(repo.as_bytes()) {
                Some(id) => self.store.repo(&id).keep_refs_answer(answer, self.store.now()).await,
                None => Ok(()),
            },
            // There can be millions of these, and the file itself is stored next.
            (UpstreamQuery::File { .. }, _) if !is_missing_file => Ok(()),
            (_, Some((id, commit))) if is_missing_file || !answer.is_null() => {
                self.store.repo(&id).store_answer(commit, &query.key(), answer.to_string().as_bytes()).await
            }
            _ => Ok(()),
        }
    }
}
