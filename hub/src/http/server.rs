//! Accepts connections on TCP and Unix sockets.

use crate::access::User;
use crate::api::Hub;
use crate::http::admission::Gate;
use crate::http::connection::Connection;
use crate::http::interim::SharedStream;
use crate::http::mounted::Mounted;
use crate::http::peer;
use crate::http::tls::Tls;
use crate::threads::within_descriptors;
use futures::FutureExt;
use futures::future::ready;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::io::Result;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

/// Most connections per socket. Further ones wait, because clients treat a closed connection as a failure.
const CONNECTIONS_MAX: usize = 1_024;
/// Each needs two, for itself and a file. So the sockets together use well under half of all.
const DESCRIPTORS_PER_CONNECTION: u64 = 16;
/// Longest head of a request, and most headers.
const HEAD_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 100;
/// How long a connection may be idle. Clients keep them for up to 90 seconds, and fail if the server closes one earlier.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Who may use a TCP port, and how.
#[derive(Clone, Default)]
pub struct TcpAccess {
    /// What clients must send.
    pub token: Option<String>,
    /// Where clients find the server, if they know it by a name. May be empty.
    pub url: String,
    pub tls: Option<Arc<Tls>>,
    /// A file with a secret that only root can read.
    pub root_secret: PathBuf,
}

/// Who is at the other end of a connection.
#[derive(Default)]
struct Peer {
    user: Option<User>,
    /// A proxy that runs as root may pass on requests of anybody. So root only counts with an address that proves this secret.
    is_root: bool,
    /// Lets a program on this machine do without the token, which would replace the user's own.
    secret: Option<String>,
}

/// Serves clients on TCP. `identify` returns the user of the cluster with this uid on
/// this machine, and may block; clients on other machines are nobody in particular. Never returns.
pub async fn serve_tcp(
    hub: Arc<Hub>,
    listener: TcpListener,
    access: TcpAccess,
    identify: impl Fn(u32) -> Option<User> + Clone + Send + 'static,
) -> Infallible {
    let TcpAccess { token, url, tls, root_secret } = access;
    let has_token = token.is_some();
    let mut clients = Clients::new(hub, Gate::of_tcp(token.as_deref(), &url));
    loop {
        let place = clients.place().await;
        let accepted = listener.accept().await.and_then(|(stream, client)| {
            stream.set_nodelay(true)?;
            peer::keep_alive(&stream)?;
            let (server, identify) = (stream.local_addr()?, identify.clone());
            let (token, root_secret) = (token.clone(), root_secret.clone());
            let who = tokio::task::spawn_blocking(move || {
                let uid = peer::of_tcp(client, server)?;
                let secret = if uid == 0 { std::fs::read_to_string(root_secret).ok() } else { token };
                Some(Peer {
                    user: identify(uid),
                    is_root: uid == 0,
                    secret: secret.filter(|secret| !secret.is_empty()),
                })
            });
            let connection = Connection { client: Some(client.ip()), is_encrypted: tls.is_some(), has_token };
            Ok((stream, connection, who.map(|who| who.ok().flatten().unwrap_or_default())))
        });
        match &tls {
            Some(tls) => {
                let tls = Arc::clone(tls);
                let accepted =
                    accepted.map(|(stream, connection, who)| (tls.accept(stream), connection, who));
                clients.serve(place, accepted).await;
            }
            None => {
                let accepted = accepted.map(|(stream, connection, who)| (ready(Ok(stream)), connection, who));
                clients.serve(place, accepted).await;
            }
        }
    }
}

/// Serves users of this machine with their own permissions. `identify` translates a uid and gids to those of the cluster;
/// `None` is a user without any rights of their own. Never returns.
pub async fn serve_unix(
    hub: Arc<Hub>,
    listener: UnixListener,
    is_read_only: bool,
    identify: impl Fn(User) -> Option<User>,
) -> Infallible {
    let mut clients = Clients::new(hub, if is_read_only { Gate::ReadOnly } else { Gate::Unix });
    loop {
        let place = clients.place().await;
        let accepted = listener.accept().await.and_then(|(stream, _)| {
            let user = identify(peer::of_unix(&stream)?);
            Ok((ready(Ok(stream)), Connection::default(), ready(Peer { user, ..Peer::default() })))
        });
        clients.serve(place, accepted).await;
    }
}

/// The connections of a socket. They end when this is dropped.
struct Clients {
    hub: Arc<Hub>,
    gate: Arc<Gate>,
    places: Arc<Semaphore>,
    connections: JoinSet<()>,
}

impl Clients {
    fn new(hub: Arc<Hub>, gate: Gate) -> Self {
        let places =
            Arc::new(Semaphore::new(within_descriptors(CONNECTIONS_MAX, DESCRIPTORS_PER_CONNECTION)));
        Self { hub, gate: Arc::new(gate), places, connections: JoinSet::new() }
    }

    /// Waits until another connection may be accepted.
    async fn place(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.places).acquire_owned().await.ok()
    }

    async fn serve<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &mut self,
        place: Option<OwnedSemaphorePermit>,
        accepted: Result<(
            impl Future<Output = Result<S>> + Send + 'static,
            Connection,
            impl Future<Output = Peer> + Send + 'static,
        )>,
    ) {
        while self.connections.try_join_next().is_some() {}
        match accepted {
            Ok((stream, connection, who)) => {
                let (hub, gate) = (Arc::clone(&self.hub), Arc::clone(&self.gate));
                self.connections.spawn(async move {
                    let _place = place;
                    match stream.await {
                        Ok(stream) => converse(&hub, stream, connection, &who.await, &gate).await,
                        Err(error) => tracing::debug!(%error, "encrypt the connection of a client"),
                    }
                });
            }
            Err(error) => {
                tracing::debug!(error = %error, "accept a client of the Hub endpoint");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Answers the requests of one connection.
async fn converse<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    hub: &Hub,
    stream: S,
    connection: Connection,
    peer: &Peer,
    gate: &Gate,
) {
    let (stream, interim) = SharedStream::pair(stream);
    let service = service_fn(async |mut request: Request<Incoming>| {
        let mounted = Mounted::take(&mut request);
        let is_proven =
            mounted.as_ref().zip(peer.secret.as_ref()).is_some_and(|(url, secret)| url.proves(secret));
        if !is_proven && let Some(refused) = gate.refuse(&request, connection) {
            return Ok::<_, Infallible>(refused);
        }
        request
            .extensions_mut()
            .insert(Connection { has_token: connection.has_token && !is_proven, ..connection });
        let may_wait = mounted.is_some()
            && request.version() == Version::HTTP_11
            && matches!(*request.method(), Method::HEAD | Method::GET);
        let response = hub.answer(peer.user.as_ref().filter(|_| !peer.is_root || is_proven), request);
        Ok(if may_wait { interim.keep_waiting(response).await } else { response.await })
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_MAX)
        .max_header_size(HEAD_MAX)
        .max_headers(HEADERS_MAX)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        // Usually, a client went away.
        tracing::debug!(error = %error, "serve a client of the Hub endpoint");
    }
}
