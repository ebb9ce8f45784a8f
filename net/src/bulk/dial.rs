//! Opens a bulk connection.

use super::connection::BulkConnection;
use super::{HELLO, MAGIC, NONCE, WELCOME, connection_keys, session_key};
use crate::bounds::BULK_GREETING;
use crate::crypto::random;
use crate::quic::rpc::ping;
use hfcache_base::{Error, Kind, Result};
use quinn::Connection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

pub(super) async fn dial(connection: &Connection) -> Result<BulkConnection> {
    greet(connection, open(connection).await?).await
}

/// The peer's kernel answers this, however busy its program is.
pub(super) async fn open(connection: &Connection) -> Result<TcpStream> {
    let connect = async { TcpStream::connect(connection.remote_address()).await.map_err(Error::io) };
    unless_overtaken(connection, connect).await
}

pub(super) async fn greet(connection: &Connection, stream: TcpStream) -> Result<BulkConnection> {
    unless_overtaken(connection, exchange_greetings(connection, stream)).await
}

/// Times out only if the peer responds much sooner over QUIC. Otherwise one of the two nodes is just busy.
async fn unless_overtaken<T>(connection: &Connection, work: impl Future<Output = Result<T>>) -> Result<T> {
    let overtaken = async {
        sleep(BULK_GREETING / 2).await;
        let began = Instant::now();
        ping(connection).await?;
        sleep(BULK_GREETING / 2 + began.elapsed() * 4).await;
        Err(Kind::TimedOut.into())
    };
    tokio::select! {
        biased;
        done = work => done,
        failed = overtaken => failed,
    }
}

async fn exchange_greetings(connection: &Connection, mut stream: TcpStream) -> Result<BulkConnection> {
    stream.set_nodelay(true).map_err(Error::io)?;
    let mut nonces = [0; 2 * NONCE];
    nonces[..NONCE].copy_from_slice(&random::<NONCE>()?);
    let mut hello = [0; HELLO];
    hello[..4].copy_from_slice(MAGIC);
    hello[4..20].copy_from_slice(&session_key(connection)?);
    hello[20..].copy_from_slice(&nonces[..NONCE]);
    stream.write_all(&hello).await.map_err(Error::io)?;
    let mut welcome = [0; WELCOME];
    stream.read_exact(&mut welcome).await.map_err(Error::io)?;
    if &welcome[..4] != MAGIC {
        return Err(Error::new(Kind::Protocol, "not an hfcache bulk connection"));
    }
    nonces[NONCE..].copy_from_slice(&welcome[4..]);
    let (seal, open) = connection_keys(connection, &nonces)?;
    BulkConnection::new(stream, &seal, &open)
}
