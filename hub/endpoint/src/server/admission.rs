//! Which requests a socket accepts at all, whatever they ask for.

use crate::server::intercept;
use crate::upload;
use aws_lc_rs::digest::{Digest, SHA256, digest};
use data_encoding::BASE64;
use hfcache_gateway::http::audit;
use hfcache_gateway::http::connection::Connection;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::response::{HubBody, refused};
use hfcache_gateway::http::route::HubRoute;
use hfcache_gateway::http::signed_url::is_admitted;
use hyper::header::{AUTHORIZATION, HOST, HeaderMap, HeaderName, HeaderValue, ORIGIN, WWW_AUTHENTICATE};
use hyper::http::uri::Authority;
use hyper::{Method, Request, Response, StatusCode, Uri};
use std::net::IpAddr;

/// Browsers tell here whether a request comes from a page of the same server.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// What protects a socket.
pub(crate) enum Gate {
    /// Clients must send this token.
    Token(Digest),
    /// Only this machine can connect, but browsers on it do so for any website. May have a name for this
    /// node.
    Local(Option<String>),
    /// Only this machine can connect, and browsers cannot.
    Unix,
    /// Like [`Self::Unix`], but nobody may change anything.
    ReadOnly,
}

impl Gate {
    pub(crate) fn of_tcp(token: Option<&str>, url: &str) -> Self {
        let name = || url.parse::<Uri>().ok()?.host().map(str::to_owned);
        token.map_or_else(|| Self::Local(name()), |token| Self::Token(digest(&SHA256, token.as_bytes())))
    }

    /// Whether a request has the token of the endpoint.
    pub(crate) fn finds_token<B>(&self, request: &Request<B>) -> bool {
        matches!(self, Self::Token(token) if is_authorized(request, token))
    }

    /// The answer to a request that is not accepted. A client that `is_proven` needs no token.
    pub(crate) fn refuse<B>(
        &self,
        request: &Request<B>,
        connection: Connection,
        is_proven: bool,
    ) -> Option<Response<HubBody>> {
        let path = request.uri().path();
        let objection = if connection.is_intercepted { intercept::objection(request) } else { None };
        let (status, reason) = match (objection, self) {
            (Some(objection), _) => objection,
            _ if is_proven => return None,
            (None, Self::Token(token)) if !is_authorized(request, token) && !is_admitted(path, token) => {
                let reason =
                    "this address needs the token in hub.token of the node's configuration (set HF_TOKEN)";
                (StatusCode::UNAUTHORIZED, reason)
            }
            (None, Self::Local(name)) => {
                let name =
                    if connection.is_intercepted { intercept::hub_name(request) } else { name.as_deref() };
                (StatusCode::FORBIDDEN, foreign(request.method(), request.headers(), name)?)
            }
            (None, Self::ReadOnly) if upload::Route::find(request.method(), path).is_some() => (
                StatusCode::FORBIDDEN,
                "this pod may only read; to upload, it needs the cache as a writable volume",
            ),
            _ => return None,
        };
        audit::turned_away(connection, path, reason);
        let mut response = refused(ApiError::new(status, reason), true);
        if status == StatusCode::UNAUTHORIZED && (path == "/" || is_for_git(request)) {
            // Browsers and git then ask for a password, and send it with all other requests, too.
            let ask = HeaderValue::from_static("Basic realm=\"hfcache: any user, the token as password\"");
            response.headers_mut().insert(WWW_AUTHENTICATE, ask);
        }
        Some(response)
    }
}

/// Such a request only reads, whatever its method.
fn is_for_git<B>(request: &Request<B>) -> bool {
    matches!(HubRoute::find(request.method(), request.uri().path()), Some(HubRoute::Git { .. }))
}

/// Compares hashes, so that the time it takes says nothing about the token.
fn is_authorized<B>(request: &Request<B>, token: &Digest) -> bool {
    let sent = request.headers().get(AUTHORIZATION).and_then(|sent| sent.to_str().ok()?.split_once(' '));
    let sent = match sent {
        Some(("Bearer", token)) => Some(token.into()),
        // Browsers add a password to every request, also to those that other websites make, so it must not
        // allow changes.
        Some(("Basic", login))
            if [Method::GET, Method::HEAD].contains(request.method()) || is_for_git(request) =>
        {
            password(login)
        }
        _ => None,
    };
    sent.is_some_and(|sent| digest(&SHA256, &sent).as_ref() == token.as_ref())
}

/// The password in `USER:PASSWORD`, encoded as Base64.
fn password(login: &str) -> Option<Vec<u8>> {
    let mut login = BASE64.decode(login.as_bytes()).ok()?;
    let colon = login.iter().position(|byte| *byte == b':')?;
    Some(login.split_off(colon + 1))
}

/// Why a browser may have sent this request for another website; `None` if it has not.
fn foreign(method: &Method, headers: &HeaderMap, name: Option<&str>) -> Option<&'static str> {
    let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let host = text(HOST);
    // The owner of a website can make its name lead to this machine. Its pages could then read everything.
    if host.is_some_and(|host| !is_own_name(host, name)) {
        return Some("use the IP address of this machine, or localhost; to allow another name, set hub.url");
    }
    // Browsers let any page send requests, and only withhold the answers.
    let is_same_site = match (text(SEC_FETCH_SITE), text(ORIGIN)) {
        (Some(site), _) => ["same-origin", "none"].contains(&site),
        (None, Some(origin)) => origin.split_once("://").map(|(_, host)| host) == host,
        (None, None) => true,
    };
    let is_read = [Method::GET, Method::HEAD].contains(method);
    (!is_read && !is_same_site).then_some("other websites may not change anything here")
}

/// Whether a `Host` header can only mean this node.
fn is_own_name(host: &str, name: Option<&str>) -> bool {
    let Ok(host) = host.parse::<Authority>() else { return false };
    let host = host.host();
    let ip = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    ip.parse::<IpAddr>().is_ok()
        || host.eq_ignore_ascii_case("localhost")
        || name.is_some_and(|name| name.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_may_be_a_password_for_reading() {
        let token = digest(&SHA256, b"hf:secret");
        let is_authorized = |method: Method, header: &str| {
            let request = Request::builder().method(method).header(AUTHORIZATION, header).body(()).unwrap();
            is_authorized(&request, &token)
        };
        let basic = |login: &str| format!("Basic {}", BASE64.encode(login.as_bytes()));
        for right in ["Bearer hf:secret", &basic("anna:hf:secret"), &basic(":hf:secret")] {
            assert!(is_authorized(Method::GET, right), "{right}");
        }
        let colon = basic("hf:secret");
        for wrong in ["hf:secret", "Bearer", "Bearer hf", "Basic hf:secret", "Digest hf:secret", &colon] {
            assert!(!is_authorized(Method::GET, wrong), "{wrong}");
        }
        assert!(is_authorized(Method::POST, "Bearer hf:secret"));
        assert!(!is_authorized(Method::POST, &basic("anna:hf:secret")));
    }

    #[test]
    fn names_that_others_control_are_refused() {
        let Gate::Local(name) = Gate::of_tcp(None, "https://Node1.example.org:8610") else { panic!() };
        let name = name.as_deref();
        let own = ["127.0.0.1:8610", "127.0.0.1", "[::1]:8610", "[::1]", "localhost:8610", "LOCALHOST"];
        for own in own.into_iter().chain(["node1.example.org", "node1.example.org:443"]) {
            assert!(is_own_name(own, name), "{own}");
        }
        for other in ["evil.example:8610", "localhost.evil.example", "127.0.0.1.nip.io:8610", "", ":8610"] {
            assert!(!is_own_name(other, name), "{other}");
        }
        assert!(!is_own_name("node1.example.org", None));
    }

    #[test]
    fn other_websites_may_not_change_anything() {
        let is_refused = |method: Method, sent: &[(HeaderName, &'static str)]| {
            let host = [(HOST, "127.0.0.1:8610")];
            let headers = host.iter().chain(sent).cloned();
            let headers = headers.map(|(name, value)| (name, HeaderValue::from_static(value))).collect();
            foreign(&method, &headers, None).is_some()
        };
        for own in [
            &[][..],
            &[(SEC_FETCH_SITE, "same-origin"), (ORIGIN, "https://behind-a-proxy.example")],
            &[(SEC_FETCH_SITE, "none")],
            &[(ORIGIN, "http://127.0.0.1:8610")],
        ] {
            assert!(!is_refused(Method::POST, own), "{own:?}");
        }
        for other in [
            [(SEC_FETCH_SITE, "cross-site")],
            [(SEC_FETCH_SITE, "same-site")],
            [(ORIGIN, "https://evil.example")],
            [(ORIGIN, "http://127.0.0.1:3000")],
            [(ORIGIN, "null")],
        ] {
            assert!(is_refused(Method::POST, &other) && is_refused(Method::DELETE, &other), "{other:?}");
            assert!(!is_refused(Method::GET, &other), "{other:?}");
        }
    }
}
