//! Passes questions on to the upstream Hub, and keeps the answers that jobs need while it is away.

use super::GatewayService;
use crate::gateway::error::{Cause, DownloadError};
use crate::gateway::message::UpstreamQuery;
use crate::gateway::upstream::Upstream;
use serde_json::Value;

impl GatewayService {
    /// Returns JSON.
    pub(super) async fn pass_on(
        &self,
        upstream: &Upstream,
        what: &str,
        query: &UpstreamQuery,
    ) -> Result<String, DownloadError> {
        let answer = self.in_time(upstream, what, upstream.answer(query)).await.map(|json| json.to_string());
        match &answer {
            // There can be millions of these, and the file itself is stored next.
            Ok(_) if matches!(query, UpstreamQuery::File { .. }) => {}
            Ok(json) => self.keep_answer(query, json).await,
            Err(error) if error.cause == Cause::NoFile => {
                self.keep_answer(query, &Value::Null.to_string()).await
            }
            Err(_) => {}
        }
        answer
    }

    /// The job gets its answer even if this fails.
    async fn keep_answer(&self, query: &UpstreamQuery, json: &str) {
        let Some((id, commit)) = query.commit() else { return };
        let (repo, question) = (self.store.repo(&id), query.key());
        let stored = self.store.files.unless_outage(repo.store_answer(commit, &question, json.as_bytes()));
        if let Some(Err(error)) = stored.await {
            tracing::debug!(repo = %id, %error, "store an answer of the upstream Hub");
        }
    }
}
