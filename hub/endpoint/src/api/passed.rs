//! Questions about what the cache cannot know: all branches, commits and pull requests of a repository.
//! Loaders choose files by the answers, so these must not depend on what is cached.

use super::info::Descriptions;
use super::upstream::{passed_page, query_to_pass_on};
use hfcache_cache::cache::cluster::ExistingRepo;
use hfcache_gateway::gateway::message::{RepoList, UpstreamQuery};
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::describe::refs;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::mounted::Mounted;
use hfcache_gateway::http::response::{ApiResult, HubBody, json_response, warn};
use hfcache_gateway::http::route::UrlQuery;
use hfcache_layout::branch::{BY_NAME, MAIN};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hyper::{Response, StatusCode};
use serde_json::Value;

/// Most versions of a kernel whose branches are stored.
const VERSIONS_MAX: usize = 16;

impl Descriptions {
    pub(super) async fn refs(&self, context: RequestContext<'_>, id: RepoId, with_prs: bool) -> ApiResult {
        let repo = self.revisions.repo(context, id.clone()).await?;
        let Some(lists) = self.all_refs(context, &id, &repo, with_prs).await? else {
            self.wishes.record_refs(context, &repo.id);
            let here = refs(&repo.refs().await?, with_prs);
            self.revisions.count_refs(context, &id, &here).await?;
            return only_here(&repo, "branches and tags", &here).await;
        };
        self.revisions.count_refs(context, &id, &lists).await?;
        Ok(json_response(StatusCode::OK, &lists))
    }

    /// The branches and tags of an upload, or those of the upstream Hub, or else those that it had last.
    pub(super) async fn all_refs(
        &self,
        context: RequestContext<'_>,
        id: &RepoId,
        repo: &ExistingRepo,
        with_prs: bool,
    ) -> Result<Option<Value>, ApiError> {
        let mut here = repo.refs().await?;
        if has_uploads(repo).await? {
            return Ok(Some(refs(&here, with_prs)));
        }
        let query = UpstreamQuery::Refs { repo: repo.id.directory(), with_prs };
        let upstream = self.upstream.ask(context, query).await;
        let Some(upstream) = upstream.filter(|refs| refs["branches"].is_array()) else {
            let published = repo.published_refs().await?;
            return Ok(published.map(|published| with_held(published.lists(with_prs), here, with_prs)));
        };
        // llama.cpp and `kernels` only name commits from now on, and rely on the refs that they write for offline runs.
        if Mounted::of(context.head).is_some() {
            for branch in chosen_branches(id, &upstream) {
                if let Err(error) = self.revisions.try_revision(context, id, branch).await {
                    tracing::debug!(repo = %id, branch, error = error.message, "update a branch");
                }
            }
        }
        let pins = repo.pins().await?;
        here.retain(|(name, _)| pins.hold(name) || name == BY_NAME);
        Ok(Some(with_held(upstream, here, with_prs)))
    }

    /// A page of the upstream Hub's list. `None` if what is here has to do.
    pub(super) async fn upstream_page(
        &self,
        context: RequestContext<'_>,
        repo: &ExistingRepo,
        list: RepoList,
    ) -> Result<Option<Response<HubBody>>, ApiError> {
        if self.upstream.gateways().await.is_none() || has_uploads(repo).await? {
            return Ok(None);
        }
        let query = query_to_pass_on(context)?;
        let upstream_query = UpstreamQuery::Page { repo: repo.id.directory(), list, query: query.to_owned() };
        let answer = self.upstream.ask(context, upstream_query).await;
        // The rest of the Hub's list cannot come from here.
        if answer.is_none() && UrlQuery::parse(query.as_bytes()).get("p").is_some_and(|page| page != "0") {
            return Err(ApiError::busy("the upstream Hub does not continue this list; try again later"));
        }
        Ok(answer.map(|answer| passed_page(context, &answer)))
    }
}

/// The branches among which the clients of this kind of repository choose.
fn chosen_branches<'a>(id: &RepoId, lists: &'a Value) -> Vec<&'a str> {
    if id.kind != RepoKind::Kernel {
        return vec![MAIN];
    }
    let is_version = |name: &&str| name.strip_prefix('v').is_some_and(|number| number.parse::<u32>().is_ok());
    let names =
        lists["branches"].as_array().into_iter().flatten().filter_map(|branch| branch["name"].as_str());
    names.filter(is_version).take(VERSIONS_MAX).chain([MAIN]).collect()
}

/// The response with a list that the cache has made. It warns if the Hub's list may be longer.
pub(super) async fn only_here(repo: &ExistingRepo, what: &str, list: &Value) -> ApiResult {
    let mut response = json_response(StatusCode::OK, list);
    if !has_uploads(repo).await? {
        let message = format!("this cluster does not know all {what} of {}, and only lists its own", repo.id);
        warn(&mut response, &format!("partial-{}-{}", repo.id, what.replace(' ', "-")), &message);
    }
    Ok(response)
}

/// Whether a branch or tag means an upload. Then a repository of the same name on the upstream Hub does not
/// matter.
async fn has_uploads(repo: &ExistingRepo) -> Result<bool, ApiError> {
    for (name, commit) in repo.refs().await? {
        if name != BY_NAME
            && repo.records().of(&commit).await?.is_upload()
            && !repo.branches().is_provisional(&name).await?
        {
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
