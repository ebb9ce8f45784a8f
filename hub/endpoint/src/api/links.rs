//! Leads people on: from the addresses of the Hub's web pages to the catalogue, and from a gate to its
//! owners.

use super::Hub;
use hfcache_cache::cache::pulls::pull_ref;
use hfcache_gateway::http::error::{ApiError, GATED};
use hfcache_gateway::http::response::{ApiResult, HubBody, text, value};
use hfcache_gateway::http::route::{HubRoute, of_repo, parts};
use hfcache_layout::repo_id::{RepoId, RepoKind};
use hyper::header::{ACCEPT, LOCATION};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};

/// The repository and the revision that the Hub shows at a path.
fn page_at(path: &str) -> Option<(RepoId, Option<String>)> {
    let parts = parts(path.trim_end_matches('/'))?;
    let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    let (first, rest) = parts.split_first()?;
    let (kind, parts) =
        RepoKind::from_plural(first).map_or((RepoKind::Model, &parts[..]), |kind| (kind, rest));
    of_repo(kind, parts, |id, rest| match rest {
        [] => Some((id, None)),
        ["discussions", number] | ["tree" | "blob", "refs", "pr", number, ..] => {
            Some((id, Some(pull_ref(number.parse().ok()?))))
        }
        ["commit" | "commits" | "tree" | "blob", revision, ..] => Some((id, Some((*revision).to_owned()))),
        _ => None,
    })
}

impl Hub {
    pub(super) async fn redirect_to_catalogue(&self, head: &Parts) -> ApiResult {
        if !matches!(head.method, Method::GET | Method::HEAD) || self.options.pages.is_none() {
            return Err(ApiError::no_page());
        }
        let (id, revision) = page_at(head.uri.path()).ok_or_else(ApiError::no_page)?;
        // The page tells people how to get what is missing. Programs need the error.
        if !text(head, ACCEPT).is_some_and(|types| types.contains("text/html")) {
            self.store.existing(&self.store.stored_name(&id).await?).await?.ok_or_else(ApiError::no_page)?;
        }
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.append_pair("name", &id.to_string());
        query.extend_pairs(revision.map(|revision| ("revision", revision)));
        let mut response = Response::new(HubBody::Left(Default::default()));
        *response.status_mut() = StatusCode::FOUND;
        response.headers_mut().insert(LOCATION, value(&format!("/catalogue?{}", query.finish())));
        Ok(response)
    }

    /// What to tell somebody whom a gate of this cluster has kept out. No token would help them.
    pub(super) async fn gate_advice(&self, head: &Parts, error: &ApiError) -> Option<String> {
        error.code.filter(|code| *code == GATED)?;
        let (HubRoute::File { repo, .. }
        | HubRoute::Info { repo, .. }
        | HubRoute::Tree { repo, .. }
        | HubRoute::Refs { repo }
        | HubRoute::AuthCheck { repo }) = HubRoute::find(&head.method, head.uri.path())?
        else {
            return None;
        };
        let held = self.store.existing(&self.store.stored_name(&repo).await.ok()?).await.ok()??;
        self.store.permissions().gate(held.dir()).await.ok()?.filter(|gate| !gate.private)?;
        // Programs look for the Hub's words.
        Some(format!(
            "Access to {} {} is restricted and you are not in the authorized list. Ask for access with \
             `curl -X POST $HF_ENDPOINT/{repo}/ask-access`",
            repo.kind.singular(),
            repo.name
        ))
    }
}
