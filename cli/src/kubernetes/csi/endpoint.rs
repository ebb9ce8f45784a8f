//! The Hub endpoint for pods. One that has the cache as a volume is passed on to the node as the user of its
//! process, like a job. Any other one reads through the [proxy].

use super::clients::{PodClient, PodClients, connect};
use super::{http, proxy};
use crate::kubernetes::local::LocalNode;
use hyper::StatusCode;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncWriteExt, BufReader, copy_buf, sink};
use tokio::net::{TcpListener, TcpStream};

const FORBIDDEN_MESSAGE: &str = "this endpoint only answers pods on its machine, and cannot tell which \
                                 one this is; use status.hostIP in HF_ENDPOINT, or a volume";
/// Closing a connection with unread bytes would discard the last answer.
const LINGER: Duration = Duration::from_secs(2);
const BUFFER: usize = 64 << 10;

pub async fn serve(listener: TcpListener, node: LocalNode, clients: Arc<PodClients>, rules: PathBuf) {
    let serve = move |stream| pass_on(stream, node.clone(), clients.clone(), rules.clone());
    http::accept(listener, http::CONNECTIONS_MAX, serve).await;
}

async fn pass_on(stream: TcpStream, node: LocalNode, clients: Arc<PodClients>, rules: PathBuf) {
    let Ok(from) = stream.set_nodelay(true).and_then(|()| stream.peer_addr()) else { return };
    match clients.identify(&stream).await {
        Some(PodClient::WithCache { user, may_write }) => match connect(node, user, may_write).await {
            Ok(hub) => relay(stream, hub).await,
            Err(e) => http::answer(stream, StatusCode::SERVICE_UNAVAILABLE, format!("{e:#}")).await,
        },
        Some(PodClient::InNamespace(namespace)) => proxy::serve(stream, node, rules, namespace).await,
        None => {
            tracing::info!(target: "hfcache_audit", client = %from.ip(), why = FORBIDDEN_MESSAGE, "refused");
            http::answer(stream, StatusCode::FORBIDDEN, FORBIDDEN_MESSAGE.into()).await;
        }
    }
}

/// The node may refuse an upload without reading it. The client still has to get that answer.
async fn relay(mut client: TcpStream, mut hub: tokio::net::UnixStream) {
    let (from_client, mut to_client) = client.split();
    let (from_hub, mut to_hub) = hub.split();
    let mut from_client = BufReader::with_capacity(BUFFER, from_client);
    let mut from_hub = BufReader::with_capacity(BUFFER, from_hub);
    let requests = async {
        let _refused = copy_buf(&mut from_client, &mut to_hub).await;
        let _gone = (to_hub.shutdown().await, copy_buf(&mut from_client, &mut sink()).await);
        std::future::pending().await
    };
    let answers = async {
        let _gone = (copy_buf(&mut from_hub, &mut to_client).await, to_client.shutdown().await);
        tokio::time::sleep(LINGER).await;
    };
    tokio::select! {
        () = requests => {}
        () = answers => {}
    }
}
