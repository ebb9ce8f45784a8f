//! The bulk transport: TCP connections for large bodies, which need a third of the CPU time per byte of QUIC.
//! Measured by `net/examples/lanes.rs`.
//!
//! Greeting, in plaintext: the dialer sends `hfB1`, the session key of its QUIC connection (exported from
//! TLS, so only both ends know it) and a nonce. The server replies with `hfB1` and its own nonce. Both sides
//! export one key per direction from the mutual-TLS QUIC connection, bound to the two nonces. So no key is
//! ever used on two TCP connections, and a recorded connection cannot be replayed.
//!
//! After that there are only encrypted records (AES-128-GCM, nonce = record counter of the direction):
//!
//! ```text
//! | length of the plaintext, u32 LE: authenticated | ciphertext | tag 16 |
//! ```
//!
//! A message is a [`crate::frame`] and its head in records of at most 256 KiB, then the body in records of
//! exactly 256 KiB except for the last, so that each can be decrypted in place.

mod client;
mod connection;
mod dial;
mod path;
mod progress;
mod server;

pub(crate) use client::BulkPool;
pub(crate) use progress::BytesReceived;
pub(crate) use server::accept;

use crate::services::SessionKey;
use hfcache_base::{Error, Kind, Result};
use quinn::Connection;

const MAGIC: &[u8; 4] = b"hfB1";
const NONCE: usize = 16;
/// Magic, session key, nonce.
const HELLO: usize = 4 + 16 + NONCE;
/// Magic, nonce.
const WELCOME: usize = 4 + NONCE;

fn export(connection: &Connection, out: &mut [u8], label: &str, context: &[u8]) -> Result<()> {
    let done = connection.export_keying_material(out, label.as_bytes(), context);
    done.map_err(|_| Error::new(Kind::Unavailable, "connection has no keys").context("export keys"))
}

/// Identifies a QUIC connection on the bulk transport.
pub(crate) fn session_key(connection: &Connection) -> Result<SessionKey> {
    let mut key = SessionKey::default();
    export(connection, &mut key, "EXPORTER-hfcache-bulk-session-1", b"")?;
    Ok(key)
}

/// Keys of one TCP connection: from the dialer, to the dialer.
fn connection_keys(connection: &Connection, nonces: &[u8; 2 * NONCE]) -> Result<([u8; 16], [u8; 16])> {
    let mut from = [0; 16];
    let mut to = [0; 16];
    export(connection, &mut from, "EXPORTER-hfcache-bulk-dialer-1", nonces)?;
    export(connection, &mut to, "EXPORTER-hfcache-bulk-server-1", nonces)?;
    Ok((from, to))
}
