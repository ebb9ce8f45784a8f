//! How requests reach the upstream Hub. The simulator puts a Hub in memory behind this trait.

use super::trust::{HAS_AUTHORITIES, refusal, tls_with};
use crate::gateway::resolver::LikeThisMachine;
use crate::http::cryptography;
use async_trait::async_trait;
use hfcache_base::{Error, Kind, Result};
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Method, Proxy, Request, Response, StatusCode, Url};
use std::time::Duration;

const CONNECT_MAX: Duration = Duration::from_secs(8);
/// All requests to the API share one connection. If that goes silent, it must be closed before a request is sent again.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(8);
/// How a request fails if the proxy opens no tunnel, whatever its status.
const NO_TUNNEL: &str = "tunnel error: unsuccessful";
/// Where the proxy for HTTPS is named unless it is configured, in the order of the HTTP client.
const PROXY_VARIABLES: [&str; 4] = ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"];

/// Why a request has got no response, or only a part of it.
#[derive(Debug)]
pub struct TransportError {
    /// The server that has failed, if that is known.
    pub host: Option<String>,
    pub failure: TransportFailure,
}

#[derive(Debug)]
pub enum TransportFailure {
    Silent,
    Broken(String),
    /// The certificate is refused, for this reason.
    Certificate(&'static str),
    ProxyLogin,
    ProxyDenial(StatusCode),
}

impl From<TransportFailure> for TransportError {
    fn from(failure: TransportFailure) -> Self {
        Self { host: None, failure }
    }
}

/// Sends requests to the upstream Hub. An implementation need not limit the time for a response.
#[async_trait]
pub trait Transport: Send + Sync {
    /// Sends a request to the API, and follows redirects.
    async fn ask(&self, request: Request) -> Result<Response, TransportError>;
    /// Sends a request for content. Returns a redirect as it is.
    async fn download(&self, request: Request) -> Result<Response, TransportError>;
}

impl From<reqwest::Error> for TransportError {
    fn from(error: reqwest::Error) -> Self {
        let host = error.url().and_then(|url| url.host_str()).map(str::to_owned);
        if error.is_timeout() {
            return Self { host, failure: TransportFailure::Silent };
        }
        // A signed address is a secret.
        let error = error.without_url();
        let mut cause: &(dyn std::error::Error + 'static) = &error;
        while let Some(inner) = inner(cause) {
            if let Some(rustls::Error::InvalidCertificate(why)) = inner.downcast_ref() {
                return Self { host, failure: TransportFailure::Certificate(refusal(why)) };
            }
            cause = inner;
        }
        let failure = match cause.to_string() {
            // The type of this error is private.
            text if text.ends_with("proxy authorization required") => TransportFailure::ProxyLogin,
            text => TransportFailure::Broken(text),
        };
        Self { host, failure }
    }
}

/// The source of an [`std::io::Error`] leaves out the error that it wraps.
fn inner<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a (dyn std::error::Error + 'static)> {
    match error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref) {
        Some(wrapped) => Some(wrapped),
        None => error.source(),
    }
}

/// Prepares an HTTP client with the cryptography of the other crates.
pub fn http_client() -> ClientBuilder {
    // Fails if it is installed already.
    let _ = cryptography().install_default();
    let client = Client::builder()
        .dns_resolver(LikeThisMachine)
        .user_agent(concat!("hfcache/", env!("CARGO_PKG_VERSION")));
    // Without this, a machine that has no authorities could not even use plain HTTP.
    if *HAS_AUTHORITIES { client } else { client.tls_certs_only([]) }
}

/// The real network.
pub(super) struct Internet {
    api: Client,
    /// Uses HTTP/1.1, so that each range has a connection, and the window of one does not limit all.
    content: Client,
    /// Sends every request to the proxy, if there is one.
    to_proxy: Option<Client>,
}

impl Internet {
    /// `ca` has certificates to trust in addition to those of the system, as PEM.
    pub(super) fn new(proxy: Option<&str>, ca: &[u8]) -> Result<Self> {
        let invalid = |what, e: reqwest::Error| Error::new(Kind::Invalid, what).with_source(e.without_url());
        let build = |client: ClientBuilder, protocols: &[&str]| {
            let mut client = client.connect_timeout(CONNECT_MAX);
            if let Some(proxy) = proxy {
                let proxy =
                    Proxy::all(proxy).map_err(|e| invalid("the address of the proxy is invalid", e))?;
                client = client.proxy(proxy);
            }
            if !ca.is_empty() {
                client = client.tls_backend_preconfigured(tls_with(ca, protocols)?);
            }
            client.build().map_err(|e| invalid("set up HTTP client", e))
        };
        let pinging = http_client()
            .http2_keep_alive_interval(PING_INTERVAL)
            .http2_keep_alive_timeout(PING_TIMEOUT)
            .http2_keep_alive_while_idle(true);
        let named = proxy
            .map(str::to_owned)
            .or_else(|| PROXY_VARIABLES.iter().find_map(|name| std::env::var(name).ok()));
        let to_proxy = named.and_then(|proxy| Proxy::all(proxy).ok()).map(|proxy| {
            build(
                http_client().http1_only().redirect(Policy::none()).timeout(CONNECT_MAX).proxy(proxy),
                &["http/1.1"],
            )
        });
        Ok(Self {
            to_proxy: to_proxy.transpose()?,
            api: build(pinging, &["h2", "http/1.1"])?,
            content: build(http_client().http1_only().redirect(Policy::none()), &["http/1.1"])?,
        })
    }

    async fn execute(&self, client: &Client, request: Request) -> Result<Response, TransportError> {
        let error = match client.execute(request).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let url = error.url().cloned();
        let mut error = TransportError::from(error);
        if matches!(&error.failure, TransportFailure::Broken(why) if why == NO_TUNNEL)
            && let Some(url) = url
            && let Some(status) = self.denial(&url).await
        {
            error.failure = TransportFailure::ProxyDenial(status);
        }
        Err(error)
    }

    /// Asks the proxy for a tunnel again, to tell a rule of the site from a fault that passes.
    async fn denial(&self, url: &Url) -> Option<StatusCode> {
        let target = format!("http://{}:{}", url.host_str()?, url.port_or_known_default()?);
        let status = self.to_proxy.as_ref()?.request(Method::CONNECT, target).send().await.ok()?.status();
        let passes = [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&status);
        (status.is_client_error() && !passes || status.is_redirection()).then_some(status)
    }
}

#[async_trait]
impl Transport for Internet {
    async fn ask(&self, request: Request) -> Result<Response, TransportError> {
        self.execute(&self.api, request).await
    }

    async fn download(&self, request: Request) -> Result<Response, TransportError> {
        self.execute(&self.content, request).await
    }
}
