//! The serving side of the bulk transport.

use super::connection::BulkConnection;
use super::path::send_probe;
use super::progress::BytesReceived;
use super::{HELLO, MAGIC, NONCE, WELCOME, connection_keys};
use crate::bounds::{BULK_GREETING, BULK_SERVED_MAX, BULK_STALL, BULK_UNAUTHENTICATED_MAX};
use crate::budget::in_time;
use crate::crypto::random;
use crate::frame::{Type, reply};
use crate::services::{Services, Session, SessionKey};
use hfcache_base::seam::ServiceId;
use hfcache_base::{Error, Kind, Result};
use metrics::counter;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

/// Runs until the task is aborted.
pub(crate) async fn accept(services: Arc<Services>, received: Arc<BytesReceived>, listener: TcpListener) {
    let strangers = Arc::new(Semaphore::new(BULK_UNAUTHENTICATED_MAX));
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(e) => {
                // Most likely out of file descriptors: retrying immediately would only burn CPU.
                warn!(op = "bulk_accept", error = %e, "cannot accept bulk connection");
                sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let permit =
            strangers.clone().try_acquire_owned().ok().filter(|_| connections.len() < BULK_SERVED_MAX);
        let Some(permit) = permit else {
            counter!("hfcache_rejected_connections_total").increment(1);
            continue;
        };
        let services = services.clone();
        let received = received.clone();
        connections.spawn(async move {
            let greeted = timeout(BULK_GREETING, greet(&services, stream)).await;
            drop(permit);
            match greeted.unwrap_or_else(|_| Err(Error::from(Kind::TimedOut))) {
                Ok(member) => serve(&services, &received, member).await,
                Err(e) => {
                    counter!("hfcache_rejected_connections_total").increment(1);
                    debug!(op = "bulk_accept", %from, error = %e, "rejected bulk connection");
                }
            }
        });
    }
}

struct Member {
    session: Session,
    connection: BulkConnection,
}

async fn greet(services: &Services, mut stream: TcpStream) -> Result<Member> {
    stream.set_nodelay(true).map_err(Error::io)?;
    let mut hello = [0; HELLO];
    stream.read_exact(&mut hello).await.map_err(Error::io)?;
    if &hello[..4] != MAGIC {
        return Err(Error::new(Kind::Protocol, "not an hfcache bulk connection"));
    }
    let mut key = SessionKey::default();
    key.copy_from_slice(&hello[4..20]);
    let session = services.session(&key);
    let session =
        session.ok_or_else(|| Error::new(Kind::Unauthorized, "no QUIC connection with this session key"))?;
    let mut nonces = [0; 2 * NONCE];
    nonces[..NONCE].copy_from_slice(&hello[20..]);
    nonces[NONCE..].copy_from_slice(&random::<NONCE>()?);
    let mut welcome = [0; WELCOME];
    welcome[..4].copy_from_slice(MAGIC);
    welcome[4..].copy_from_slice(&nonces[NONCE..]);
    stream.write_all(&welcome).await.map_err(Error::io)?;
    let (open, seal) = connection_keys(&session.connection, &nonces)?;
    Ok(Member { session, connection: BulkConnection::new(stream, &seal, &open)? })
}

async fn serve(services: &Services, received: &Arc<BytesReceived>, member: Member) {
    let Member { session, connection: mut bulk } = member;
    let Session { node, connection, account } = &session;
    let Some(_counted) = account.connection() else {
        return counter!("hfcache_rejected_connections_total").increment(1);
    };
    let error = tokio::select! {
        error = serve_calls(services, received, &session, &mut bulk) => error,
        _ = connection.closed() => return,
    };
    if error.kind() == Kind::Unavailable {
        return;
    }
    debug!(op = "bulk_serve", %node, %error, "closing bulk connection");
    bulk.reset();
}

/// Returns why the connection has ended.
async fn serve_calls(
    services: &Services,
    received: &Arc<BytesReceived>,
    session: &Session,
    connection: &mut BulkConnection,
) -> Error {
    loop {
        if let Err(e) = serve_one(services, received, session, connection).await {
            return e;
        }
    }
}

async fn serve_one(
    services: &Services,
    received: &Arc<BytesReceived>,
    session: &Session,
    connection: &mut BulkConnection,
) -> Result<()> {
    let Session { node, account, .. } = session;
    let len = connection.next_message().await?;
    let record = account.reserve_for_record(len).await?;
    let first = timeout(BULK_STALL, connection.receive_frame(len)).await;
    let (frame, start) = first.map_err(|_| Error::from(Kind::TimedOut))??;
    let service = match frame.kind {
        Type::Call(service) => service,
        Type::Probe if start.len() == frame.head => return send_probe(connection).await,
        _ => return Err(Error::new(Kind::Protocol, "only calls and probes are allowed on the bulk lane")),
    };
    let permit = account.reserve(&frame).await?;
    drop(record);
    let arrival = async {
        Ok((
            connection.complete_head(start, frame.head).await?,
            connection.receive_body(frame.body, received).await?,
        ))
    };
    let (head, body) = in_time(&frame, arrival).await?;
    let is_read = service == ServiceId::Shards && body.is_empty();
    let _reading = if is_read { Some(account.turn_to_read().await?) } else { None };
    if is_read && !connection.is_quiet() {
        return Err(Error::new(Kind::Unavailable, "the caller is gone"));
    }
    let turn = account.turn().await?;
    let answer = tokio::select! {
        biased;
        answer = services.dispatch(*node, service, frame.deadline, head, body) => answer,
        e = connection.disturbed() => return Err(e),
    };
    drop((permit, turn));
    let (answer, _unsent) = account.reply(answer);
    let (frame, head, body) = reply(answer);
    connection.send(frame, &head, &[body]).await
}
