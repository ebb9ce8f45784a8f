//! The listener with which a node answers for the real Hub, for programs that ignore `HF_ENDPOINT`.

use crate::upload;
use hfcache_gateway::http::client::HubClient;
use hfcache_gateway::http::hub_names::HUB_NAMES;
use hfcache_gateway::http::route::HubRoute;
use hyper::header::{HOST, HeaderName};
use hyper::http::uri::Authority;
use hyper::{Method, Request, StatusCode};

const READ_ONLY: &str = "nothing was published: on this machine, hfcache answers for huggingface.co, and \
    only for reading. To upload to the cluster, use the HF_ENDPOINT that `hfcache env` sets. To publish on \
    the real Hub, use another machine";
const LOOP: &str = "this is not the real Hub, but a node with hub.intercept. Give the gateway a proxy that \
    does not use the hosts file of such a node";

fn header<B>(request: &Request<B>, name: HeaderName) -> &str {
    request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Which of the Hub's names a request is for.
pub(crate) fn hub_name<B>(request: &Request<B>) -> Option<&'static str> {
    let host = header(request, HOST).parse::<Authority>().ok()?;
    HUB_NAMES.into_iter().find(|name| name.eq_ignore_ascii_case(host.host()))
}

/// Why this listener does not accept a request that the endpoint would.
pub(crate) fn objection<B>(request: &Request<B>) -> Option<(StatusCode, &'static str)> {
    if hub_name(request).is_none() {
        return Some((StatusCode::MISDIRECTED_REQUEST, "this address is only for huggingface.co and hf.co"));
    }
    // A proxy has resolved the name for a gateway.
    if HubClient::parse(request.headers()).is_gateway {
        return Some((StatusCode::MISDIRECTED_REQUEST, LOOP));
    }
    let method = request.method();
    let path = request.uri().path();
    let may_be_read = matches!(*method, Method::GET | Method::HEAD) || HubRoute::find(method, path).is_some();
    let is_change = !may_be_read || upload::Route::find(method, path).is_some();
    is_change.then_some((StatusCode::FORBIDDEN, READ_ONLY))
}

/// The clients in Python and Rust may have the mount as their cache, whichever address they ask.
pub(crate) fn may_use_mount<B>(request: &Request<B>) -> bool {
    HubClient::parse(request.headers()).is_hub_library()
}
