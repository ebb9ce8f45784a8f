//! Opens a bulk connection.

use super::lane::Lane;
use super::{HELLO, MAGIC, NONCE, PROBES, WELCOME, lane_keys, nonce, session_key};
use crate::bounds::BULK_GREETING;
use hfcache_base::{Error, Kind, Result};
use quinn::Connection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Returns the connection, and whether the peer knows probes.
pub(super) async fn dial(connection: &Connection) -> Result<(Lane, bool)> {
    timeout(BULK_GREETING, greet(connection)).await.unwrap_or_else(|_| Err(Error::from(Kind::TimedOut)))
}

async fn greet(connection: &Connection) -> Result<(Lane, bool)> {
    let mut stream = TcpStream::connect(connection.remote_address()).await.map_err(Error::io)?;
    stream.set_nodelay(true).map_err(Error::io)?;
    let mut nonces = [0; 2 * NONCE];
    nonces[..NONCE].copy_from_slice(&nonce()?);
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
    let (seal, open) = lane_keys(connection, &nonces)?;
    Ok((Lane::new(stream, &seal, &open)?, welcome[4..].starts_with(PROBES)))
}
