//! Answers for commits that have so many files that the cache has no list of them. The upstream Hub is asked
//! what the client asks, so that the work is in proportion to the request.

use super::asker;
use super::upstream::{UpstreamHub, passed_page, query_to_pass_on};
use futures::{FutureExt, TryFutureExt};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_gateway::gateway::message::{RepoList, UpstreamQuery};
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::response::ApiResult;
use serde_json::Value;

/// Ends the query of each further page of a list that has begun on the upstream Hub.
const PASSED: &str = "upstream=true";

/// Whether a request continues such a list.
pub(super) fn is_passed(context: RequestContext<'_>) -> bool {
    context.head.uri.query().is_some_and(|query| query.ends_with(PASSED))
}

impl UpstreamHub {
    /// Asks a gateway about a commit, and waits out faults like the request for a revision.
    pub(super) async fn ask_about_commit(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        query: &UpstreamQuery,
    ) -> Result<Value, ApiError> {
        let asker = &asker(context);
        let ask = || self.loader.ask_about_commit(asker, repo, query.clone()).err_into().boxed();
        match (self.waits.begin(context, &repo.id).run(|_| ask()).await?, query.commit()) {
            (Value::Null, Some((_, commit))) => {
                Err(ApiError::no_entry(&repo.id, "such path").in_commit(commit))
            }
            (answer, _) => Ok(answer),
        }
    }

    /// A page of the entries of a directory.
    pub(super) async fn unlisted_tree(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
    ) -> ApiResult {
        let list = RepoList::Tree { commit: commit.to_owned(), path: path.to_owned() };
        let query = query_to_pass_on(context)?.trim_end_matches(PASSED).trim_end_matches('&').to_owned();
        let mut answer = self
            .ask_about_commit(context, repo, &UpstreamQuery::Page { repo: repo.id.directory(), list, query })
            .await?;
        if let Some(next) = answer["next"].as_str() {
            answer["next"] = format!("{next}&{PASSED}").into();
        }
        Ok(passed_page(context, &answer))
    }
}
