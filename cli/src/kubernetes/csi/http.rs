//! The ports of the plugin.

use crate::kubernetes::local::LocalNode;
use anyhow::{Context, Result};
use hfcache_cache::ClientId;
use hfcache_endpoint::ConnectionTable;
use hfcache_node::handlers::diagnose::status::GetMetrics;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use reqwest::Body;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

pub const CONNECTIONS_MAX: usize = 2_048;
const SCRAPES_MAX: usize = 16;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The time limit for a request that the plugin answers by itself.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Listens on a shared port, because during an upgrade the next plugin listens before this one ends.
pub fn listen(address: SocketAddr) -> Result<TcpListener> {
    hfcache_node::socket::listen_tcp(address, true)
        .with_context(|| format!("listen on {address}; `ports` of the chart chooses another port"))
}

/// Calls `serve` for each connection, for at most so many at a time. Pods share them fairly, by their
/// addresses.
pub async fn accept<F>(
    listener: TcpListener,
    most: usize,
    serve: impl Fn(TcpStream) -> F + Clone + Send + 'static,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let mut table = ConnectionTable::new(most);
    loop {
        table.ready().await;
        let Ok((stream, from)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let mut slot = table.add(ClientId::new(None, Some(from.ip())));
        let serve = serve.clone();
        tokio::spawn(async move {
            if !slot.admitted().await {
                return slot.refuse(stream);
            }
            let served = serve(stream);
            slot.serve(served).await;
        });
    }
}

pub fn response(status: StatusCode, text: &str) -> hyper::http::Result<Response<Body>> {
    let mut response = Response::builder().status(status).header("content-type", "text/plain; version=0.0.4");
    if !status.is_success() {
        // Clients of the Hub show this.
        response = response.header("x-error-message", text.replace(|c: char| !c.is_ascii_graphic(), " "));
    }
    response.body(text.to_owned().into())
}

/// Gives this answer to one request, whatever it asks for.
pub async fn answer(stream: TcpStream, status: StatusCode, text: String) {
    let respond = service_fn(|_| std::future::ready(response(status, &text)));
    let served = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), respond);
    let _gone = tokio::time::timeout(TIMEOUT, served).await;
}

pub async fn serve_metrics(listener: TcpListener, node: LocalNode) {
    let scrape = move |stream| {
        let node = node.clone();
        async move {
            let metrics = node.ask(GetMetrics {}).await;
            answer(stream, StatusCode::OK, metrics.unwrap_or_else(|_| "hfcache_mounted 0\n".into())).await;
        }
    };
    accept(listener, SCRAPES_MAX, scrape).await;
}
