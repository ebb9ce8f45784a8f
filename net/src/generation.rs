//! Cluster generations. A cluster that was recovered after losing its majority has a new generation. Members
//! of an older generation may have acknowledged changes that the newer one never received, so the two must
//! not talk. When they meet, the older node learns about the newer generation and has to stop.
//!
//! Both sides exchange their generation when connecting: in the first ping and its reply, or in the reason
//! for rejecting the connection.

use crate::frame::Type;
use crate::quic::code;
use crate::quic::rpc::exchange;
use bytes::Bytes;
use hfcache_base::seam::Answer;
use hfcache_base::{Error, Kind, NodeId, Result};
use parking_lot::RwLock;
use quinn::{Connection, ConnectionError};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;

/// A member with a newer generation than this node's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewerMember {
    pub node: NodeId,
    pub generation: u64,
}

/// Prefix of the reason for rejecting a connection. Parsed by the other side.
const REASON: &str = "generation ";

/// The generation of this node.
pub(crate) struct Generation {
    own: u64,
    /// Set when a member with a newer generation was met.
    newer: watch::Sender<Option<NewerMember>>,
    /// Members that could claim anything, see [`crate::Network::set_limited`].
    limited: RwLock<BTreeSet<NodeId>>,
}

impl Generation {
    pub(crate) fn new(own: u64) -> Self {
        Self { own, newer: watch::Sender::new(None), limited: RwLock::default() }
    }

    pub(crate) fn set_limited(&self, nodes: BTreeSet<NodeId>) {
        *self.limited.write() = nodes;
    }

    pub(crate) fn newer(&self) -> watch::Receiver<Option<NewerMember>> {
        self.newer.subscribe()
    }

    /// Makes the first call on a new connection to `node`. Fails if the generations differ, or with
    /// [`Kind::Unauthorized`] if it does not accept this node as a member.
    pub(crate) async fn greet(&self, node: NodeId, connection: &Connection) -> Result<()> {
        match exchange(connection, Type::Ping, Duration::ZERO, self.encode(), Vec::new()).await {
            Ok(answer) => self.check(node, decode(&answer.head)?),
            Err(e) => {
                let Some((theirs, reason)) = refused_by(connection) else { return Err(e) };
                self.check(node, theirs)?;
                Err(Error::new(Kind::Unauthorized, format!("it rejected this node: {reason}")))
            }
        }
    }

    /// Replies to a ping. Only the first one on a connection contains a generation.
    pub(crate) fn reply(&self, from: NodeId, head: &[u8]) -> Result<Answer> {
        if head.is_empty() {
            return Ok(Answer::default());
        }
        if let Err(e) = self.check(from, decode(head)?) {
            // The caller notices by itself from the reply.
            tracing::info!(op = "greet", node = %from, error = %e, "node belongs to another generation");
        }
        Ok(self.greeting())
    }

    /// The reply to the first ping.
    pub(crate) fn greeting(&self) -> Answer {
        Answer { head: self.encode(), body: Bytes::new() }
    }

    /// The reason to send when rejecting a connection.
    pub(crate) fn refusal(&self, reason: &str) -> String {
        format!("{REASON}{}: {reason}", self.own)
    }

    fn encode(&self) -> Bytes {
        Bytes::copy_from_slice(&self.own.to_le_bytes())
    }

    /// Compares a member's generation with this node's. Fails if they differ.
    fn check(&self, node: NodeId, theirs: u64) -> Result<()> {
        if theirs > self.own && !node.is_light() && !self.limited.read().contains(&node) {
            self.newer.send_if_modified(|newer| {
                let first = newer.is_none();
                newer.get_or_insert(NewerMember { node, generation: theirs });
                first
            });
        }
        if theirs == self.own {
            return Ok(());
        }
        let message =
            format!("{node} belongs to generation {theirs} of the cluster, this node to {}", self.own);
        Err(Error::new(Kind::Unavailable, message))
    }
}

fn decode(head: &[u8]) -> Result<u64> {
    let bytes = head.try_into().map_err(|_| Error::new(Kind::Protocol, "malformed ping"))?;
    Ok(u64::from_le_bytes(bytes))
}

/// The generation of the node that rejected this connection, and its reason.
fn refused_by(connection: &Connection) -> Option<(u64, String)> {
    let ConnectionError::ApplicationClosed(closed) = connection.close_reason()? else { return None };
    let reason = std::str::from_utf8(&closed.reason).ok().filter(|_| closed.error_code == code::REFUSED)?;
    let (generation, message) = reason.strip_prefix(REASON)?.split_once(": ")?;
    Some((generation.parse().ok()?, message.to_owned()))
}
