//! Questions about what the cache cannot know: all branches, commits and pull requests of a repository, and
//! who has published it. Loaders choose files by the answers, so these must not depend on what is cached.

use super::{DEFAULT_BRANCH, Hub};
use crate::cache::cluster::HeldRepo;
use crate::gateway::message::{RepoList, Requester, UpstreamQuery};
use crate::http::connection::{RequestContext, endpoint};
use crate::http::describe::refs;
use crate::http::error::ApiError;
use crate::http::mounted::Mounted;
use crate::http::response::{HubBody, json_response, value};
use crate::http::route::Query;
use crate::layout::repo_id::RepoId;
use hfcache_base::access::is_private;
use hyper::header::LINK;
use hyper::{Response, StatusCode};
use serde_json::{Value, json};

/// Longest query that is passed on.
const QUERY_MAX: usize = 1_024;

impl Hub {
    /// Those of the upstream Hub, or else those that are here.
    pub(super) async fn refs(
        &self,
        context: RequestContext<'_>,
        id: RepoId,
        with_prs: bool,
    ) -> Result<Value, ApiError> {
        let repo = self.repo(context, id.clone()).await?;
        let mut here = repo.refs().await?;
        if has_uploads(&repo).await? {
            return Ok(refs(&here, with_prs));
        }
        let query = UpstreamQuery::Refs { repo: repo.id.directory(), with_prs };
        let upstream = self.ask_upstream(context, &repo, query).await;
        let Some(upstream) = upstream.filter(|refs| refs["branches"].is_array()) else {
            return Ok(refs(&here, with_prs));
        };
        // llama.cpp only names commits from now on, and relies on the ref that it writes for offline runs.
        if Mounted::of(context.head).is_some()
            && let Err(error) = self.try_revision(context, &id, DEFAULT_BRANCH).await
        {
            tracing::debug!(repo = %id, error = error.message, "update the default branch");
        }
        let pins = repo.pins().await?;
        here.retain(|(name, _)| pins.hold(name));
        Ok(with_held(upstream, here, with_prs))
    }

    /// A page of the upstream Hub's list. `None` if what is here has to do.
    pub(super) async fn upstream_page(
        &self,
        context: RequestContext<'_>,
        repo: &HeldRepo,
        list: RepoList,
    ) -> Result<Option<Response<HubBody>>, ApiError> {
        if self.gateways().await.is_none() || has_uploads(repo).await? {
            return Ok(None);
        }
        let query = context.head.uri.query().unwrap_or_default();
        if query.len() > QUERY_MAX {
            return Err(ApiError::too_large(QUERY_MAX, "bytes in its query"));
        }
        let upstream_query = UpstreamQuery::Page { repo: repo.id.directory(), list, query: query.to_owned() };
        let Some(answer) = self.ask_upstream(context, repo, upstream_query).await else {
            // The rest of the Hub's list cannot come from here.
            if Query::parse(query.as_bytes()).get("p").is_some_and(|page| page != "0") {
                return Err(ApiError::busy("the upstream Hub does not continue this list; try again later"));
            }
            return Ok(None);
        };
        let mut response = json_response(StatusCode::OK, &answer["page"]);
        if let Some(next) = answer["next"].as_str() {
            let url = format!("{}{}?{next}", endpoint(context.head), context.head.uri.path());
            if !url.contains(['<', '>']) {
                response.headers_mut().insert(LINK, value(&format!("<{url}>; rel=\"next\"")));
            }
        }
        Ok(Some(response))
    }

    async fn ask_upstream(
        &self,
        context: RequestContext<'_>,
        repo: &HeldRepo,
        query: UpstreamQuery,
    ) -> Option<Value> {
        let token = context.token().filter(|_| is_private(repo.dir()));
        self.gateways().await?.pass_on(Requester::of(context.user), query, token, self.options.recheck).await
    }

    /// `kernels` only runs the code of publishers that the Hub trusts. Without the Hub, it trusts none.
    pub(super) async fn organization(&self, context: RequestContext<'_>, name: String) -> Value {
        let unknown = json!({ "name": name, "fullname": name });
        let Some(gateways) = self.gateways().await else { return unknown };
        gateways
            .pass_on(
                Requester::of(context.user),
                UpstreamQuery::Organization(name),
                None,
                self.options.recheck,
            )
            .await
            .unwrap_or(unknown)
    }
}

/// Then a repository of the same name on the upstream Hub does not matter.
async fn has_uploads(repo: &HeldRepo) -> Result<bool, ApiError> {
    for (_, commit) in repo.refs().await? {
        if repo.tree(&commit).await?.is_some_and(|tree| tree.is_local()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Puts the refs that are held here into the Hub's lists, also those that it no longer has.
fn with_held(mut lists: Value, mut held: Vec<(String, String)>, with_prs: bool) -> Value {
    let Some(kinds) = lists.as_object_mut() else { return lists };
    for entry in kinds.values_mut().filter_map(Value::as_array_mut).flatten() {
        if let Some(at) = held.iter().position(|(name, _)| entry["name"] == *name || entry["ref"] == *name) {
            entry["targetCommit"] = held.remove(at).1.into();
        }
    }
    let gone = refs(&held, with_prs);
    for (kind, list) in kinds {
        if let (Some(list), Some(gone)) = (list.as_array_mut(), gone[kind].as_array()) {
            list.extend_from_slice(gone);
        }
    }
    lists
}
