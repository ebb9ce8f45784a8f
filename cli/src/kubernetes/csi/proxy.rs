//! Lets a pod without the cache read the repositories that its namespace could have as volumes. The user of
//! its process counts for nothing, because the author of a pod chooses that.

use super::{clients, http};
use crate::kubernetes::local::LocalNode;
use crate::kubernetes::rules::Permissions;
use crate::kubernetes::source::failed;
use anyhow::Result;
use aws_lc_rs::digest::{SHA256, digest};
use hfcache_base::access::User;
use hfcache_gateway::RequestScope;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::AUTHORIZATION;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use reqwest::Body;
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::TcpStream;
use tonic::{Code, Status};

/// How long an idle connection stays open: longer than clients keep one, and shorter than the node does.
const IDLE_TIMEOUT: Duration = Duration::from_secs(110);
const BUFFER_MAX: usize = 128 << 10;
/// The first of the user IDs that stand for namespaces, far above those of people.
const FIRST_UID: u32 = 4_000_000_000;

struct Proxy {
    node: LocalNode,
    rules: PathBuf,
    namespace: String,
    /// The connection of the last request, with its user.
    upstream: Mutex<Option<(u32, SendRequest<Incoming>)>>,
}

pub async fn serve(stream: TcpStream, node: LocalNode, rules: PathBuf, namespace: String) {
    let proxy = Proxy { node, rules, namespace, upstream: Mutex::default() };
    let _gone = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(BUFFER_MAX)
        .serve_connection(TokioIo::new(stream), service_fn(|request| proxy.answer(request)))
        .await;
}

impl Proxy {
    async fn answer(&self, request: Request<Incoming>) -> hyper::http::Result<Response<Body>> {
        match self.try_answer(request).await {
            Ok(response) => Ok(response.map(Body::wrap)),
            Err(e) if e.code() == Code::PermissionDenied => {
                let namespace = &self.namespace;
                tracing::info!(target: "hfcache_audit", namespace, why = e.message(), "refused");
                http::response(StatusCode::FORBIDDEN, e.message())
            }
            Err(e) => http::response(StatusCode::SERVICE_UNAVAILABLE, e.message()),
        }
    }

    async fn try_answer(&self, mut request: Request<Incoming>) -> Result<Response<Incoming>, Status> {
        let repo = match RequestScope::of(request.method(), request.uri().path()) {
            RequestScope::Repo(repo) => repo,
            RequestScope::Nothing => return self.send(self.own_uid(), request).await.map_err(failed),
            RequestScope::Anything => {
                return Err(Status::permission_denied(
                    "this pod may only read repositories by name; to search, upload or use /-/mounted, \
                     it needs the whole hfcache cache as a volume",
                ));
            }
        };
        let permissions = Permissions::of(&self.rules, &self.namespace)?;
        permissions.require_repo(&repo, false)?;
        let may_be_private = permissions.has_private(&repo);
        if !may_be_private {
            // Otherwise, one token would open a gated repository to the whole namespace.
            request.headers_mut().remove(AUTHORIZATION);
        }
        let uid = if may_be_private { 0 } else { self.own_uid() };
        let response = self.send(uid, request).await.map_err(failed)?;
        // Only now, because the request may have found out that the name is an alias.
        permissions.require_repo(&self.node.find(repo).await?.id, may_be_private)?;
        Ok(response)
    }

    /// A user without rights. Each namespace has its own, because the node shares its resources by users.
    fn own_uid(&self) -> u32 {
        let hash = digest(&SHA256, self.namespace.as_bytes());
        let hash = hash.as_ref();
        FIRST_UID + u32::from_le_bytes([hash[0], hash[1], hash[2], 0])
    }

    async fn send(&self, uid: u32, request: Request<Incoming>) -> Result<Response<Incoming>> {
        let mut sender = self.sender(uid).await?;
        let response = sender.send_request(request).await?;
        *self.upstream.lock() = Some((uid, sender));
        Ok(response)
    }

    async fn sender(&self, uid: u32) -> Result<SendRequest<Incoming>> {
        let last = self.upstream.lock().take();
        if let Some((_, mut sender)) = last.filter(|(user, _)| *user == uid)
            && sender.ready().await.is_ok()
        {
            return Ok(sender);
        }
        let stream = clients::connect(self.node.clone(), User { uid, gids: vec![uid] }, false).await?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(sender)
    }
}
