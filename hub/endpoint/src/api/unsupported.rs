//! Answers requests for what only the real Hub does, and names the way that works here.

use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::response::ApiResult;
use hyper::StatusCode;
use hyper::http::request::Parts;

/// Gives advice for a request that has no route. `None` if there is none.
pub(super) fn explain(head: &Parts) -> Option<ApiResult> {
    let path = head.uri.path().trim_matches('/');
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
