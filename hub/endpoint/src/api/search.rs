//! Lists repositories. It only looks at as many as the client's page needs.

use super::info::{Descriptions, json_page, page, page_range};
use hfcache_base::access::{READ, SEARCH, User};
use hfcache_base::meta::{Attr, FileKind};
use hfcache_cache::cache::cluster::is_only_rule;
use hfcache_gateway::http::connection::RequestContext;
use hfcache_gateway::http::describe::{has_tags, is_found, repository, wanted_tags};
use hfcache_gateway::http::error::{ApiError, GATED};
use hfcache_gateway::http::response::ApiResult;
use hfcache_gateway::http::route::UrlQuery;
use hfcache_layout::branch::MAIN;
use hfcache_layout::repo_id::{RepoId, RepoKind};

/// Repositories per page.
const REPOS_PAGE: usize = 1_000;
/// Most names to read at a time.
const NAMES_MAX: usize = 16_384;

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
        for (repo, dir) in &page {
            let mut info = repository(repo, dir);
            self.describe_gate(dir, &mut info).await?;
            described.push(info);
        }
        Ok(json_page(described, next, query, context.head))
    }

    /// At least `count` of the repositories that a query finds, if there are so many.
    async fn first_repos(
        &self,
        user: Option<&User>,
        kind: RepoKind,
        query: &UrlQuery,
        count: usize,
    ) -> Result<Vec<(RepoId, Attr)>, ApiError> {
        let store = self.store.as_user(user);
        let tags = wanted_tags(query);
        let mut found = Vec::new();
        // A light member cannot ask the index then.
        if store.files.is_in_outage() {
            for (id, dir) in store.repos(Some(kind)).await? {
                if is_found(&id, query) && self.is_tagged(user, &id, &tags).await? {
                    found.push((id, dir));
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
                    found.push((id, dir));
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
