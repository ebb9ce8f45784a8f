//! Lists the repositories that the cluster stores, has evicted, or has imported in place. It only looks at as many as
//! the client's page needs.

use super::info::{Descriptions, json_page, page, page_range};
use hfcache_base::access::{READ, SEARCH, User};
use hfcache_base::meta::{Attr, FileKind};
use hfcache_cache::Availability;
use hfcache_cache::access::policy::AccessPolicy;
use hfcache_cache::cache::cluster::entries::if_found;
use hfcache_cache::cache::cluster::is_only_rule;
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::describe::{has_tags, is_found, repository, wanted_tags};
use hfcache_gateway::http::error::{ApiError, GATED};
use hfcache_gateway::http::response::{ApiResult, warn};
use hfcache_gateway::http::route::UrlQuery;
use hfcache_layout::branch::MAIN;
use hfcache_layout::repo_id::{RepoId, RepoKind};
use serde_json::Value;

/// Repositories per page.
const REPOS_PAGE: usize = 1_000;
/// Most names to read at a time.
const NAMES_MAX: usize = 16_384;
const ONLY_HERE: &str =
    "only this cluster was searched. Other repositories of the Hub also load by their names";

struct Found {
    id: RepoId,
    dir: Attr,
    /// `None` if this node cannot tell at the moment.
    is_stored: Option<bool>,
}

impl Descriptions {
    pub(super) async fn search(
        &self,
        context: RequestContext<'_>,
        kind: RepoKind,
        query: &UrlQuery,
    ) -> ApiResult {
        // One more shows whether there is a next page.
        let count = page_range(query, REPOS_PAGE).end.saturating_add(1);
        let found = self.first_repos(context.user, kind, query, count).await?;
        let (page, next) = page(found, query, REPOS_PAGE);
        let mut described = Vec::new();
        for Found { id, dir, is_stored } in &page {
            let mut info = repository(id, dir);
            info["stored"] = is_stored.map_or(Value::Null, Value::Bool);
            self.describe_gate(dir, &mut info).await?;
            described.push(info);
        }
        let mut response = json_page(described, next, query, context.head);
        if self.upstream.gateways().await.is_some() {
            warn(&mut response, "search", ONLY_HERE);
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
