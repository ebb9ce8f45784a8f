//! Who sends a request, over which connection.

use crate::access::User;
use crate::gateway::visitor::{Token, Visitor};
use crate::http::response::text;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::http::request::Parts;
use std::net::IpAddr;

/// The server adds it to the extensions of each request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Connection {
    /// `None` for the Unix socket.
    pub(crate) client: Option<IpAddr>,
    pub(crate) is_encrypted: bool,
    /// Clients send the token of the endpoint, and not their own.
    pub(crate) has_token: bool,
}

impl Connection {
    pub(crate) fn of(head: &Parts) -> Self {
        head.extensions.get().copied().unwrap_or_default()
    }
}

/// The endpoint as the client calls it, whatever its name for this node. Clients refuse answers that lead elsewhere.
pub(crate) fn endpoint(head: &Parts) -> String {
    let scheme = if Connection::of(head).is_encrypted { "https" } else { "http" };
    format!("{scheme}://{}", text(head, HOST).unwrap_or("localhost"))
}

/// The token that a client has sent.
pub(crate) fn bearer(head: &Parts) -> Option<&str> {
    text(head, AUTHORIZATION)?.strip_prefix("Bearer ")
}

/// Who sends a request.
#[derive(Clone, Copy)]
pub(crate) struct Asker<'a> {
    /// `None` is somebody unknown.
    pub(crate) user: Option<&'a User>,
    pub(crate) head: &'a Parts,
}

impl Asker<'_> {
    /// Their own token for the other Hub.
    pub(crate) fn token(&self) -> Option<Token> {
        bearer(self.head).filter(|_| !Connection::of(self.head).has_token).and_then(Token::new)
    }

    /// `None` if the other Hub cannot tell what they may use.
    pub(crate) fn visitor(&self) -> Option<Visitor> {
        Some(Visitor { uid: self.user?.uid, token: self.token()? })
    }
}
