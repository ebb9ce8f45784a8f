//! Who sends a request, over which connection.

use crate::http::credentials::{HubToken, UpstreamCredentials};
use crate::http::mounted::Mounted;
use crate::http::response::text;
use hfcache_base::access::User;
use hfcache_cache::cache::cluster::memory::programs::ClientProcess;
use hfcache_layout::repo_id::RepoId;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::http::request::Parts;
use std::net::IpAddr;

/// The server adds it to the extensions of each request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Connection {
    /// `None` for the Unix socket.
    pub client: Option<IpAddr>,
    pub is_encrypted: bool,
    /// Clients send the token of the endpoint, and not their own.
    pub has_token: bool,
    /// The client takes this node for the real Hub.
    pub is_intercepted: bool,
    /// `None` for other machines.
    pub process: Option<ClientProcess>,
}

impl Connection {
    pub fn of(head: &Parts) -> Self {
        head.extensions.get().copied().unwrap_or_default()
    }
}

/// The endpoint as the client calls it, whatever its name for this node. Clients refuse answers that lead
/// elsewhere.
pub fn endpoint(head: &Parts) -> String {
    let scheme = if Connection::of(head).is_encrypted { "https" } else { "http" };
    let prefix = Mounted::of(head).map_or("", Mounted::prefix);
    format!("{scheme}://{}{prefix}", text(head, HOST).unwrap_or("localhost"))
}

/// The page of a repository. Below a prefix, clients of version 0 take the name before the namespace for its
/// kind.
pub fn repo_url(head: &Parts, repo: &RepoId) -> String {
    match Mounted::of(head).filter(|mounted| !mounted.prefix().is_empty()) {
        Some(_) => format!("{}/{}/{}", endpoint(head), repo.kind.plural(), repo.name),
        None => format!("{}/{repo}", endpoint(head)),
    }
}

/// The token that a client has sent.
pub(crate) fn bearer(head: &Parts) -> Option<&str> {
    text(head, AUTHORIZATION)?.strip_prefix("Bearer ")
}

/// Who sends a request.
#[derive(Clone, Copy)]
pub struct RequestContext<'a> {
    /// `None` is somebody unknown.
    pub user: Option<&'a User>,
    pub head: &'a Parts,
}

impl RequestContext<'_> {
    /// The client's own token for the upstream Hub.
    pub fn token(&self) -> Option<HubToken> {
        if Connection::of(self.head).has_token {
            return None;
        }
        bearer(self.head).and_then(HubToken::new)
    }

    /// The user and their token; `None` if the other Hub cannot tell what they may use.
    pub fn credentials(&self) -> Option<UpstreamCredentials> {
        Some(UpstreamCredentials { uid: self.user?.uid, token: self.token()? })
    }
}
