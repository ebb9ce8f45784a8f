//! Lists the repositories that the cluster stores, has evicted, or has imported in place. It only looks at as many as
//! the client's page needs. A search goes on with what a gateway could download.

use super::asker;
use super::info::{Descriptions, json_page, page, page_range};
use super::upstream::query_to_pass_on;
use hfcache_base::access::{READ, SEARCH, User};
use hfcache_base::meta::{Attr, FileKind};
use hfcache_cache::Availability;
use hfcache_cache::access::policy::AccessPolicy;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::is_only_rule;
use hfcache_gateway::gateway::GatewayClient;
use hfcache_gateway::gateway::message::UpstreamQuery;
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::describe::{has_tags, is_found, repository, wanted_tags};
use hfcache_gateway::http::error::{ApiError, GATED};
use hfcache_gateway::http::response::{ApiResult, warn};
use hfcache_gateway::http::route::UrlQuery;
use hfcache_layout::branch::MAIN;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use serde_json::Value;
use std::collections::HashSet;
use std::time::Duration;

/// Repositories per page.
const REPOS_PAGE: usize = 1_000;
/// Most names to read at a time.
const NAMES_MAX: usize = 16_384;
const ONLY_HERE: &str =
    "only this cluster was searched. Other repositories of the Hub also load by their names";
const HUB_HAS_MORE: &str = "the Hub has more results than these. Narrow the search to find them";
/// How many of the Hub's results are looked at for each one that a client wants, because rules may refuse most.
const CANDIDATES: usize = 10;

struct Found {
    id: RepoId,
    dir: Attr,
    /// `None` if this node cannot tell at the moment.
    is_stored: Option<bool>,
}

/// The first results of the upstream Hub, and whether it has more. `None` if it does not answer, or if the query
/// would list all of it.
async fn search_hub(
    gateways: &GatewayClient,
    context: RequestContext<'_>,
    kind: RepoKind,
    query: &UrlQuery,
) -> Option<(Vec<Value>, bool)> {
    let has = |name| query.get(name).is_some_and(|text| !text.is_empty());
    if !["search", "author", "filter", "pipeline_tag"].into_iter().any(has) {
        return None;
    }
    let asked = form_urlencoded::parse(query_to_pass_on(context).ok()?.as_bytes());
    // With `expand`, the Hub only sends the named fields, and the gateway decides by these two.
    let needed = ["private", "tags"]
        .into_iter()
        .filter(|field| has("expand") && query.all("expand").all(|name| name != *field));
    let limit = (page_range(query, REPOS_PAGE).len() * CANDIDATES).min(REPOS_PAGE);
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(asked.filter(|(name, _)| name != "cursor" && name != "limit"))
        .extend_pairs(needed.map(|field| ("expand", field)))
        .append_pair("limit", &limit.to_string())
        .finish();
    let search = UpstreamQuery::Search { kind: kind.plural().into(), query };
    // An earlier answer may have what has been withdrawn since.
    let mut answer = gateways.pass_on(&asker(context), search, Duration::ZERO).await.ok()?;
    let has_more = answer["next"].is_string();
    Some((std::mem::take(answer.get_mut("page")?.as_array_mut()?), has_more))
}

impl Descriptions {
    pub(super) async fn search(
        &self,
        context: RequestContext<'_>,
        kind: RepoKind,
        query: &UrlQuery,
    ) -> ApiResult {
        // One more shows whether there is a next page.
        let asked = page_range(query, REPOS_PAGE);
        let found = self.first_repos(context.user, kind, query, asked.end.saturating_add(1)).await?;
        let here: HashSet<String> = found.iter().map(|repo| repo.id.name.to_lowercase()).collect();
        let (page, next) = page(found, query, REPOS_PAGE);
        let mut described = Vec::new();
        for Found { id, dir, is_stored } in &page {
            let mut info = repository(id, dir);
            info["stored"] = is_stored.map_or(Value::Null, Value::Bool);
            self.describe_gate(dir, &mut info).await?;
            described.push(info);
        }
        let mut warning = None;
        if next.is_none()
            && let Some(gateways) = self.upstream.gateways().await
        {
            warning = Some(ONLY_HERE);
            if let Some((results, has_more)) = Box::pin(search_hub(gateways, context, kind, query)).await {
                for mut about in results {
                    if about["id"].as_str().is_some_and(|name| !here.contains(&name.to_lowercase())) {
                        about["stored"] = false.into();
                        described.push(about);
                    }
                }
                let has_enough =
                    query.get("limit") == Some(&asked.len().to_string()) && described.len() >= asked.len();
                warning =
                    ((has_more || described.len() > asked.len()) && !has_enough).then_some(HUB_HAS_MORE);
                described.truncate(asked.len());
            }
        }
        let mut response = json_page(described, next, query, context.head);
        if let Some(warning) = warning {
            warn(&mut response, "search", warning);
        }
        Ok(response)
    }

    /// At least `count` of the repositories that a query finds, if there are so many.
    async fn first_repos(
        &self,
        user: Option<&User>,
        kind: RepoKind,
        query: &UrlQuery,
        count: usize,
    ) -> Result<Vec<Found>, ApiError> {
        let store = self.store.as_user(user);
        let tags = wanted_tags(query);
        let access_policy = self.store.access_policy().await?;
        let mut found = Vec::new();
        // A light member cannot ask the index then.
        if store.files.is_in_outage() {
            for (id, dir) in store.repos(Some(kind)).await? {
                if is_found(&id, query) && self.is_tagged(user, &id, &tags).await? {
                    found.extend(self.if_loadable(&access_policy, id, dir).await?);
                }
            }
            return Ok(found);
        }
        let Some(cache) = store.find("").await? else { return Ok(found) };
        store.require(&cache, READ | SEARCH).await?;
        let prefix = match query.get("author").filter(|author| !author.is_empty()) {
            Some(author) => format!("{}--{}--", kind.plural(), author.to_lowercase()),
            None => format!("{}--", kind.plural()),
        };
        let mut after = None;
        let mut limit = count.min(NAMES_MAX);
        loop {
            let mut names = store.files.names_like(cache.ino, &prefix, after, limit).await?;
            for name in &names {
                // Links are old names.
                if let Some(id) = RepoId::from_directory(name)
                    && is_found(&id, query)
                    && let Some(dir) = store.find_in(&cache, &id.directory()).await?
                    && dir.kind == FileKind::Directory
                    && !is_only_rule(&dir)
                    && store.require(&dir, READ | SEARCH).await.is_ok()
                    && self.is_tagged(user, &id, &tags).await?
                {
                    found.extend(self.if_loadable(&access_policy, id, dir).await?);
                }
                if found.len() == count {
                    return Ok(found);
                }
            }
            after = names.pop();
            if after.is_none() {
                return Ok(found);
            }
            // Without an index, each call lists the whole cache.
            limit = (limit * 8).min(NAMES_MAX);
        }
    }

    /// `None` if it is withdrawn, or if somebody has only asked about it.
    async fn if_loadable(
        &self,
        access_policy: &AccessPolicy,
        id: RepoId,
        dir: Attr,
    ) -> Result<Option<Found>, ApiError> {
        if access_policy.require_open(&id, &Value::Null).is_err() {
            return Ok(None);
        }
        let known = self.store.files.unless_outage(self.store.availability(dir.ino)).await;
        // It may just have been removed.
        let Some(availability) = if_found(known.transpose())? else { return Ok(None) };
        let is_stored = availability.map(|known| known == Availability::Stored);
        Ok((availability != Some(Availability::Described)).then_some(Found { id, dir, is_stored }))
    }

    async fn is_tagged(&self, user: Option<&User>, id: &RepoId, tags: &[&str]) -> Result<bool, ApiError> {
        if tags.is_empty() {
            return Ok(true);
        }
        match self.revisions.existing_revision(user, id, MAIN).await {
            Ok(Some((repo, commit))) => {
                Ok(repo.tree(&commit).await?.is_some_and(|tree| has_tags(&tree.about["info"], tags)))
            }
            Err(error) if error.code != Some(GATED) => Err(error),
            _ => Ok(false),
        }
    }
}
