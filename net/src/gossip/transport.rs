//! Encrypted transport for chitchat.

use super::datagram::{DatagramCipher, MESSAGE_MAX};
use crate::bounds::DATAGRAM_MAX;
use crate::peers::Peers;
use anyhow::{Result, anyhow};
use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use metrics::counter;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;
use tracing::{debug, warn};

/// Hands out a single socket, which was bound earlier so that this crate reports the errors.
pub(super) struct EncryptedTransport {
    socket: Mutex<Option<EncryptedSocket>>,
}

impl EncryptedTransport {
    pub(super) fn new(socket: UdpSocket, cipher: DatagramCipher, peers: Arc<Peers>) -> Self {
        let socket = EncryptedSocket { socket, cipher, peers, buf: vec![0; DATAGRAM_MAX], warned: false };
        Self { socket: Mutex::new(Some(socket)) }
    }
}

#[async_trait]
impl Transport for EncryptedTransport {
    async fn open(&self, _listen_addr: SocketAddr) -> Result<Box<dyn Socket>> {
        let socket = self.socket.lock().take().ok_or_else(|| anyhow!("gossip is already open"))?;
        Ok(Box::new(socket))
    }
}

/// The message that fills all of `plain`.
pub(crate) fn read_message(mut plain: &[u8]) -> Option<ChitchatMessage> {
    let message = ChitchatMessage::deserialize(&mut plain).ok()?;
    plain.is_empty().then_some(message)
}

struct EncryptedSocket {
    socket: UdpSocket,
    cipher: DatagramCipher,
    peers: Arc<Peers>,
    buf: Vec<u8>,
    warned: bool,
}

#[async_trait]
impl Socket for EncryptedSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> Result<()> {
        let plain = message.serialize_to_vec();
        let Ok(datagram) = self.cipher.encrypt(&plain) else {
            if !std::mem::replace(&mut self.warned, true) {
                warn!(
                    op = "gossip",
                    bytes = plain.len(),
                    max = MESSAGE_MAX,
                    "the cluster is too large for gossip"
                );
            }
            return Ok(());
        };
        // The peer may be gone or the buffer full. Gossip will repeat itself.
        if let Err(e) = self.socket.send_to(&datagram, to).await {
            debug!(op = "gossip", %to, error = %e, "cannot send datagram");
        }
        Ok(())
    }

    async fn recv(&mut self) -> Result<(SocketAddr, ChitchatMessage)> {
        loop {
            let (len, from) = match self.socket.recv_from(&mut self.buf).await {
                Ok(received) => received,
                Err(e) => {
                    // Also reports unreachable peers. The pause prevents a busy loop on persistent errors.
                    debug!(op = "gossip", error = %e, "cannot receive datagram");
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    continue;
                }
            };
            let opened = self.cipher.open(&self.buf[..len]);
            let admitted = opened.filter(|(node, _)| self.peers.admits(*node));
            let message = admitted.and_then(|(_, plain)| read_message(&plain));
            if let Some(message) = message {
                return Ok((from, message));
            }
            // Foreign, damaged or replayed.
            counter!("hfcache_gossip_dropped_total").increment(1);
        }
    }
}
