//! Records who downloaded, changed or was refused what. These log messages have a target of their own, `hfcache_audit`.

use crate::http::connection::{Asker, Connection};
use crate::http::refusal::{GATED, Refusal};
use crate::http::signed_url::shown;
use crate::layout::repo_id::RepoId;
use hyper::StatusCode;
use std::net::IpAddr;
use tracing::field::{DisplayValue, display};

fn who(asker: Asker<'_>) -> (Option<u32>, Option<DisplayValue<IpAddr>>) {
    (asker.user.map(|user| user.uid), Connection::of(asker.head).client.map(display))
}

/// A user has got a file.
pub(crate) fn downloaded(asker: Asker<'_>, repo: &RepoId, revision: &str, path: &str) {
    let (uid, client) = who(asker);
    tracing::info!(target: "hfcache_audit", uid, client, %repo, revision, path, "downloaded");
}

/// A user has changed a repository. `what` is a verb, and `name` is what it is about.
pub(crate) fn changed(asker: Asker<'_>, repo: &RepoId, what: &'static str, name: Option<&str>) {
    let (uid, client) = who(asker);
    tracing::info!(target: "hfcache_audit", uid, client, %repo, name, "{what}");
}

/// A request was not accepted, whoever has sent it.
pub(crate) fn turned_away(connection: Connection, path: &str, why: &str) {
    tracing::info!(target: "hfcache_audit", client = connection.client.map(display), path = shown(path), why, "refused");
}

/// Only records what somebody was not allowed to do.
pub(crate) fn refused(asker: Asker<'_>, refusal: &Refusal) {
    let is_denied = refusal.code == Some(GATED)
        || matches!(refusal.status, StatusCode::FORBIDDEN | StatusCode::UNAVAILABLE_FOR_LEGAL_REASONS);
    if is_denied {
        let (uid, client) = who(asker);
        let path = shown(asker.head.uri.path());
        tracing::info!(target: "hfcache_audit", uid, client, path, why = refusal.message, "refused");
    }
}
