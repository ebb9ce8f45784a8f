//! Records who downloaded, changed or was refused what. These log messages have a target of their own,
//! `hfcache_audit`.

use crate::http::connection::{Connection, RequestContext};
use crate::http::error::{ApiError, GATED};
use crate::http::signed_url::shown;
use hfcache_layout::repo_id::RepoId;
use hyper::StatusCode;
use std::net::IpAddr;
use tracing::field::{DisplayValue, display};

fn who(context: RequestContext<'_>) -> (Option<u32>, Option<DisplayValue<IpAddr>>) {
    (context.user.map(|user| user.uid), Connection::of(context.head).client.map(display))
}

/// A user has got a file.
pub fn downloaded(context: RequestContext<'_>, repo: &RepoId, revision: &str, path: &str) {
    let (uid, client) = who(context);
    tracing::info!(target: "hfcache_audit", uid, client, %repo, revision, path, "downloaded");
}

/// A user has changed a repository. `what` is a verb, and `name` is what it is about.
pub fn changed(context: RequestContext<'_>, repo: &RepoId, what: &'static str, name: Option<&str>) {
    let (uid, client) = who(context);
    tracing::info!(target: "hfcache_audit", uid, client, %repo, name, "{what}");
}

/// A request was not accepted, whoever has sent it.
pub fn turned_away(connection: Connection, path: &str, reason: &str) {
    tracing::info!(target: "hfcache_audit", client = connection.client.map(display), path = shown(path), why = reason, "refused");
}

/// Logs an error if it means that somebody was not allowed to do something.
pub fn refused(context: RequestContext<'_>, error: &ApiError) {
    let is_denied = error.code == Some(GATED)
        || matches!(error.status, StatusCode::FORBIDDEN | StatusCode::UNAVAILABLE_FOR_LEGAL_REASONS);
    if is_denied {
        let (uid, client) = who(context);
        let path = shown(context.head.uri.path());
        tracing::info!(target: "hfcache_audit", uid, client, path, why = error.message, "refused");
    }
}
