//! Asks the upstream Hub what clients want to know, and the cache does not store.

use super::{Upstream, next_page};
use crate::gateway::message::{RepoList, UpstreamQuery};
use crate::http::error::ApiError;
use crate::layout::repo_id::{RepoId, RepoKind, is_commit};
use hyper::header::LINK;
use reqwest::Url;
use serde_json::{Value, json};

impl Upstream {
    pub(crate) async fn answer(&self, upstream_query: &UpstreamQuery) -> Result<Value, ApiError> {
        let id = |repo: &str| RepoId::from_directory(repo.as_bytes()).ok_or_else(ApiError::no_page);
        let url = match upstream_query {
            UpstreamQuery::Refs { repo, with_prs } => {
                let mut url = self.api(&id(repo)?, &["refs"]);
                url.set_query(with_prs.then_some("include_prs=1"));
                url
            }
            UpstreamQuery::Organization(name) => {
                RepoId::new(RepoKind::Model, name).ok_or_else(ApiError::no_page)?;
                self.address(["api", "organizations", name, "overview"])
            }
            UpstreamQuery::Page { repo, list, query } => {
                let mut url = match list {
                    RepoList::Commits(commit) if !is_commit(commit) => return Err(ApiError::no_page()),
                    RepoList::Commits(commit) => self.api(&id(repo)?, &["commits", commit]),
                    RepoList::Discussions => self.api(&id(repo)?, &["discussions"]),
                };
                url.set_query(Some(query.as_str()).filter(|query| !query.is_empty()));
                let shared = self.memory.page(self.budget(false), &url);
                return shared.get_or_try_init(|| self.page_with_next(&url)).await.cloned();
            }
        };
        let _slot = self.describing.acquire(self.uid).await;
        self.json(self.get(url).await?).await
    }

    async fn page_with_next(&self, url: &Url) -> Result<Value, ApiError> {
        let _slot = self.describing.acquire(self.uid).await;
        let response = self.ask(url).await?;
        let next = response.headers().get(LINK).and_then(|link| next_page(link.to_str().ok()?, url));
        let page = self.json(response).await?;
        Ok(json!({ "page": page, "next": next.as_ref().and_then(Url::query) }))
    }
}
