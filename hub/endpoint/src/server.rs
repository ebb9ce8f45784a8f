//! Accepts connections on TCP and Unix sockets.
//!
//! The public functions return boxed futures, because an `async fn` is compiled in each crate that awaits it.

pub(crate) mod admission;
mod closing;
mod intercept;
mod interim;
mod keep_alive;
pub(crate) mod peer;
pub(crate) mod table;
pub(crate) mod tls;

use crate::api::Hub;
use admission::Gate;
use closing::Closing;
use futures::future::{BoxFuture, ready};
use hfcache_base::access::User;
use hfcache_cache::budget::ClientId;
use hfcache_cache::budget::slots::Slots;
use hfcache_cache::cache::cluster::memory::programs::ClientProcess;
use hfcache_cache::threads::compute;
use hfcache_gateway::http::connection::Connection;
use hfcache_gateway::http::mounted::Mounted;
use hfcache_gateway::http::route::reroute_git_lfs;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use interim::SharedStream;
use keep_alive::{TrackedBody, close_if_unread};
use std::convert::Infallible;
use std::io::Result;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use table::{ConnectionSlot, ConnectionTable};
use tls::Tls;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::Notify;
use tokio::task::JoinSet;

/// Most connections that a socket serves at a time.
const CONNECTIONS_MAX: usize = 2_048;
/// Users whose groups are looked up at a time. That can be slow, and must leave threads for other work.
const LOOKUPS_MAX: usize = 4;
/// Most bytes that a connection buffers in each direction.
const BUFFER_MAX: usize = 128 << 10;
/// Longest head of a request, and most headers.
const HEAD_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 100;
/// How long a connection may be idle. Clients keep them for up to 90 seconds, and fail if the server closes
/// one earlier.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// How long a connection may be idle before its first request, while connections are scarce.
const CROWDED_IDLE_MAX: Duration = Duration::from_secs(5);
/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Finds the user of the cluster for a user of this machine.
pub type Identify<T> = Arc<dyn Fn(T) -> Option<User> + Send + Sync>;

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
    /// Whether the port answers for the names of the real Hub. Such a port is read-only.
    pub is_intercepted: bool,
}

/// Who is at the other end of a connection.
#[derive(Default)]
struct Peer {
    user: Option<User>,
    /// A proxy that runs as root may pass on requests of anybody. So root only counts with an address that
    /// proves this secret.
    is_root: bool,
    /// Lets a program on this machine do without the token, which would replace the user's own.
    secret: Option<String>,
}

/// Serves clients on TCP. `identify` returns the user of the cluster with this uid on
/// this machine, and may block; clients on other machines are nobody in particular. Never returns.
pub fn serve_tcp(
    hub: Arc<Hub>,
    listener: TcpListener,
    access: TcpAccess,
    identify: Identify<u32>,
) -> BoxFuture<'static, Infallible> {
    Box::pin(accept_tcp(hub, listener, access, identify))
}

async fn accept_tcp(
    hub: Arc<Hub>,
    listener: TcpListener,
    access: TcpAccess,
    identify: Identify<u32>,
) -> Infallible {
    let TcpAccess { token, url, tls, root_secret, is_intercepted } = access;
    let lookups = Slots::new(LOOKUPS_MAX);
    let has_token = token.is_some();
    let mut clients = Clients::new(hub, Gate::of_tcp(token.as_deref(), &url), tls);
    loop {
        let (stream, _) = clients.accept(|| listener.accept()).await;
        let prepare = || -> Result<_> {
            stream.set_nodelay(true)?;
            peer::keep_alive(&stream)?;
            Ok((stream.peer_addr()?, stream.local_addr()?))
        };
        // The client may have left already.
        let Ok((client, server)) = prepare() else { continue };
        let socket = peer::of_tcp(client, server).await;
        let uid = socket.map(|(owner, _)| owner);
        let identify = identify.clone();
        let token = token.clone();
        let root_secret = root_secret.clone();
        let who = compute(move || {
            let uid = uid?;
            let secret = if uid == 0 { std::fs::read_to_string(root_secret).ok() } else { token };
            Some(Peer {
                user: identify(uid),
                is_root: uid == 0,
                secret: secret.filter(|secret| !secret.is_empty()),
            })
        });
        let connection = Connection {
            client: Some(client.ip()),
            is_encrypted: clients.tls.is_some(),
            has_token,
            is_intercepted,
            process: socket.map(|(owner, inode)| ClientProcess::Socket { owner, inode }),
        };
        let lookups = lookups.clone();
        clients.serve(stream, uid, connection, async move {
            let _slot = lookups.acquire(uid).await;
            who.await.ok().flatten().unwrap_or_default()
        });
    }
}

/// Serves users of this machine with their own permissions. `identify` translates a uid and gids to those of
/// the cluster; `None` is a user without any rights of their own. Never returns.
pub fn serve_unix(
    hub: Arc<Hub>,
    listener: UnixListener,
    is_read_only: bool,
    identify: Identify<User>,
) -> BoxFuture<'static, Infallible> {
    Box::pin(accept_unix(hub, listener, is_read_only, identify))
}

async fn accept_unix(
    hub: Arc<Hub>,
    listener: UnixListener,
    is_read_only: bool,
    identify: Identify<User>,
) -> Infallible {
    let mut clients = Clients::new(hub, if is_read_only { Gate::ReadOnly } else { Gate::Unix }, None);
    loop {
        let (stream, _) = clients.accept(|| listener.accept()).await;
        let Ok(user) = peer::of_unix(&stream) else { continue };
        let uid = Some(user.uid);
        let pid = stream.peer_cred().ok().and_then(|peer| u32::try_from(peer.pid()?).ok());
        clients.serve(
            stream,
            uid,
            Connection { process: pid.map(ClientProcess::Id), ..Connection::default() },
            ready(Peer { user: identify(user), ..Peer::default() }),
        );
    }
}

/// The connections of a socket. They end when this is dropped.
struct Clients {
    hub: Arc<Hub>,
    gate: Arc<Gate>,
    tls: Option<Arc<Tls>>,
    table: ConnectionTable,
    connections: JoinSet<()>,
    /// `None` once it accepts no more.
    closing: Option<Closing>,
}

impl Clients {
    fn new(hub: Arc<Hub>, gate: Gate, tls: Option<Arc<Tls>>) -> Self {
        let table = ConnectionTable::new(CONNECTIONS_MAX);
        Self {
            closing: Some(Closing(hub.closing())),
            hub,
            gate: Arc::new(gate),
            tls,
            table,
            connections: JoinSet::new(),
        }
    }

    /// Accepts the next connection. Never returns once the endpoint is closing.
    async fn accept<T, F: Future<Output = Result<T>>>(&mut self, accept: impl Fn() -> F) -> T {
        if let Some(closing) = self.closing.clone() {
            tokio::select! {
                biased;
                () = closing.begun() => {}
                accepted = self.next(accept) => return accepted,
            }
        }
        self.closing = None;
        std::future::pending().await
    }

    async fn next<T, F: Future<Output = Result<T>>>(&mut self, accept: impl Fn() -> F) -> T {
        while self.connections.try_join_next().is_some() {}
        self.table.ready().await;
        loop {
            match accept().await {
                Ok(accepted) => return accepted,
                Err(error) => tracing::debug!(%error, "accept a client of the Hub endpoint"),
            }
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    }

    fn serve(
        &mut self,
        stream: impl AsyncRead + AsyncWrite + AsFd + Unpin + Send + 'static,
        uid: Option<u32>,
        connection: Connection,
        who: impl Future<Output = Peer> + Send + 'static,
    ) {
        let mut slot = self.table.add(ClientId::new(uid, connection.client));
        let hub = Arc::clone(&self.hub);
        let gate = Arc::clone(&self.gate);
        let tls = self.tls.clone();
        let closing = Closing(hub.closing());
        self.connections.spawn(async move {
            let _open = closing;
            if !slot.admitted().await {
                if tls.is_none() {
                    slot.refuse(stream);
                }
                return;
            }
            let work = async {
                let peer = who.await;
                let Some(tls) = tls else {
                    return serve_connection(&hub, stream, connection, &peer, &gate, &slot).await;
                };
                match tls.accept(stream).await {
                    Ok(stream) => serve_connection(&hub, stream, connection, &peer, &gate, &slot).await,
                    Err(error) => tracing::debug!(%error, "encrypt the connection of a client"),
                }
            };
            // Boxed, so that a connection takes little memory while it waits.
            slot.serve(Box::pin(work)).await;
        });
    }
}

/// Answers the requests of one connection.
async fn serve_connection<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    hub: &Hub,
    stream: S,
    connection: Connection,
    peer: &Peer,
    gate: &Gate,
    slot: &ConnectionSlot,
) {
    let first_request = Notify::new();
    let (stream, interim) = SharedStream::pair(stream);
    let closing = Closing(hub.closing());
    let answer = async |mut request: Request<TrackedBody>| {
        first_request.notify_one();
        let (uri, is_read) = (request.uri().clone(), matches!(*request.method(), Method::HEAD | Method::GET));
        let mut mounted = Mounted::take(&mut request);
        reroute_git_lfs(&mut request);
        let mut is_proven =
            mounted.as_ref().zip(peer.secret.as_ref()).is_some_and(|(url, secret)| url.proves(secret));
        if connection.is_intercepted {
            // These users could get the proof from `hfcache env`, but their programs cannot send it.
            is_proven |= !peer.is_root && peer.secret.is_some() && !gate.finds_token(&request);
            if mounted.is_none() && intercept::may_use_mount(&request) {
                mounted = Some(Mounted::assume(&mut request));
            }
        }
        if let Some(refused) = gate.refuse(&request, connection, is_proven) {
            return refused;
        }
        request
            .extensions_mut()
            .insert(Connection { has_token: connection.has_token && !is_proven, ..connection });
        let may_wait = is_read && mounted.is_some() && request.version() == Version::HTTP_11;
        let user = if peer.is_root && !is_proven { None } else { peer.user.as_ref() };
        let answered = hub.answer(user, request);
        let answered = async {
            tokio::select! {
                biased;
                response = answered => response,
                () = closing.grace_is_over(), if is_read => closing::ask_again(&uri),
            }
        };
        let mut response = if may_wait { interim.keep_waiting(answered).await } else { answered.await };
        if closing.has_begun() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    };
    let service = service_fn(async |request| Ok::<_, Infallible>(close_if_unread(request, &answer).await));
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_MAX)
        .max_header_size(HEAD_MAX)
        .max_headers(HEADERS_MAX)
        .max_buf_size(BUFFER_MAX)
        .serve_connection(TokioIo::new(stream), service);
    let mut served = pin!(served);
    let crowded = async {
        let _silent = tokio::time::timeout(CROWDED_IDLE_MAX, first_request.notified()).await;
        slot.crowded().await;
    };
    let unwanted = async {
        tokio::select! {
            () = crowded => {}
            () = closing.grace_is_over() => {}
        }
    };
    let served = tokio::select! {
        biased;
        served = &mut served => served,
        () = unwanted => {
            // A request that is under way still gets its response.
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = served {
        // Usually, a client went away.
        tracing::debug!(error = %error, "serve a client of the Hub endpoint");
    }
}
