//! Answers requests for what only the real Hub does, and names the way that works here.

use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::response::{ApiResult, HubBody};
use hfcache_gateway::http::route::UrlQuery;
use hfcache_layout::repo_id::{RepoAt, RepoId, RepoKind};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};

/// Gives advice for a request that has no route. `None` if there is none.
pub(super) fn explain(head: &Parts) -> Option<ApiResult> {
    let path = head.uri.path().trim_matches('/');
    let remote = path.strip_suffix("/info/refs").map(|remote| remote.trim_end_matches(".git"));
    if let Some(RepoAt { id, .. }) = remote.and_then(|remote| remote.parse().ok()) {
        let query = UrlQuery::parse(head.uri.query().unwrap_or_default().as_bytes());
        return Some(Ok(refuse_git(&id, query.get("service") == Some("git-receive-pack"))));
    }
    let advice = advice(&path.split('/').collect::<Vec<_>>())?;
    Some(Err(ApiError::new(StatusCode::NOT_FOUND, format!("hfcache {advice}")).shown()))
}

fn advice(path: &[&str]) -> Option<&'static str> {
    Some(match path {
        ["api", "buckets", ..] | ["buckets", ..] => {
            "has no buckets; keep the files in a repository: hf upload --repo-type dataset NAME DIR"
        }
        ["oauth", ..] | ["login"] | ["settings", "tokens", ..] => {
            "only passes a login with a browser on through a gateway; set HF_TOKEN, or run `hf auth login --token TOKEN`"
        }
        ["api", "jobs" | "scheduled-jobs", ..] => {
            "runs no jobs; submit yours to the scheduler of this cluster"
        }
        ["api", "spaces", _, _, "runtime" | "restart" | "pause" | "hardware" | "secrets" | "variables"] => {
            "runs no Spaces; get the code with `hf download --repo-type space NAME`, and run it yourself"
        }
        ["api", "collections" | "papers" | "daily_papers" | "users" | "settings", ..]
        | ["api", _, _, _, "like" | "likers"] => {
            "only has repositories, which `hfcache ls` lists; for this, use the Hub on a machine with internet access"
        }
        ["api", "datasets", _, _, "parquet" | "croissant", ..] => {
            "has no dataset viewer; load the dataset by name, or its revision refs/convert/parquet"
        }
        _ => return None,
    })
}

/// git shows plain text. After 404 it says that the repository does not exist, and after 401 it asks for a
/// password.
fn refuse_git(id: &RepoId, is_push: bool) -> Response<HubBody> {
    let name = &id.name;
    let kind = match id.kind {
        RepoKind::Model => String::new(),
        other => format!(" --repo-type {}", other.singular()),
    };
    let advice = if is_push {
        format!("To upload this directory:\n  hf upload {name} .{kind}")
    } else {
        format!(
            "To get the files:\n  hf download {name} --local-dir DIR{kind}\n\
             Or use them without a copy:\n  hfcache pull {id} && hfcache folder {id}"
        )
    };
    let mut response = Response::new(HubBody::Left(format!("hfcache is no git server. {advice}\n").into()));
    *response.status_mut() = StatusCode::FORBIDDEN;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
