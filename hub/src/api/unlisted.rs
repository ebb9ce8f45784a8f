//! Answers for commits that have so many files that the cache has no list of them. The upstream Hub is asked
//! what the client asks, so that the work is in proportion to the request.

use super::asker;
use super::upstream::{UpstreamHub, passed_page, query_to_pass_on};
use crate::cache::cluster::ExistingRepo;
use crate::gateway::error::Cause;
use crate::gateway::message::{RepoList, UpstreamQuery};
use crate::gateway::upstream::repos::file_of;
use crate::http::connection::RequestContext;
use crate::http::error::ApiError;
use crate::http::response::ApiResult;
use crate::layout::tree::RepoFile;
use crate::threads::compute;
use futures::FutureExt;
use hfcache_base::{Error, Feature, Kind};
use serde_json::Value;
use std::time::Duration;

/// Ends the query of each further page of a list that has begun on the upstream Hub.
const PASSED: &str = "upstream=true";

/// Whether a request continues such a list.
pub(super) fn is_passed(context: RequestContext<'_>) -> bool {
    context.head.uri.query().is_some_and(|query| query.ends_with(PASSED))
}

/// What the Hub has answered before, if a gateway has stored that.
pub(super) async fn stored_answer(
    repo: &ExistingRepo,
    query: &UpstreamQuery,
) -> Option<Result<Value, ApiError>> {
    let (_, commit) = query.commit()?;
    let json = repo.stored_answer(commit, &query.key()).await.ok()??;
    Some(match compute(move || serde_json::from_slice(&json).ok()).await.ok()?? {
        Value::Null => Err(ApiError::no_entry(&repo.id, "such path").in_commit(commit)),
        answer => Ok(answer),
    })
}

impl UpstreamHub {
    /// Whether gateways answer for the files of this commit.
    pub(super) async fn is_unlisted(&self, repo: &ExistingRepo, commit: &str) -> Result<bool, ApiError> {
        Ok(repo.is_unlisted_download(commit).await?
            && self.gateways().await.is_some_and(|gateways| gateways.has(Feature::SingleFiles)))
    }

    /// A commit never changes, so any earlier answer will do.
    async fn ask_once(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        query: UpstreamQuery,
    ) -> Result<Value, ApiError> {
        let gateways = self.gateways().await.ok_or_else(|| ApiError::no_repo(&repo.id))?;
        if !self.is_reachable().await
            && let Some(answer) = stored_answer(repo, &query).await
        {
            return answer;
        }
        match gateways.pass_on(&asker(context), query.clone(), Duration::MAX).await {
            Err(error) if error.cause.is_transient() => {
                stored_answer(repo, &query).await.unwrap_or_else(|| Err(error.into()))
            }
            answer => Ok(answer?),
        }
    }

    /// Asks a gateway about a commit, and waits out faults like the request for a revision.
    pub(super) async fn ask_about_commit(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        query: &UpstreamQuery,
    ) -> Result<Value, ApiError> {
        self.waits.begin(context, &repo.id).run(|_| self.ask_once(context, repo, query.clone()).boxed()).await
    }

    /// `None` if the commit has no such file.
    pub(super) async fn unlisted_file(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        commit: &str,
        path: &str,
    ) -> Result<Option<RepoFile>, ApiError> {
        let query = UpstreamQuery::File {
            repo: repo.id.directory(),
            commit: commit.to_owned(),
            path: path.to_owned(),
        };
        let entry = match self.ask_once(context, repo, query).await {
            Err(error) if Cause::of_response(&error) == Cause::NoFile => return Ok(None),
            entry => entry?,
        };
        let file = file_of(&entry, &entry["path"], &entry["oid"], &entry["lfs"]["oid"])
            .filter(|file| file.path == path);
        Ok(Some(file.ok_or_else(|| Error::new(Kind::Protocol, "a gateway has described another file"))?))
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
