//! Keeps older releases out of the cluster, except during a rolling upgrade.
//!
//! A handshake only shows that a peer is older, and not by how much. The cluster version shows that: while it is
//! [`wire::PREVIOUS`], all members support at least that. At any other version, older peers are refused.

use crate::bounds::JOINING_LIFETIME;
use crate::generation::Generation;
use crate::quic::{code, rpc::Stream};
use crate::tls;
use hfcache_base::{Error, Kind, NodeId, Result, wire};
use parking_lot::Mutex;
use quinn::Connection;
use std::collections::BTreeSet;
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct OldPrograms {
    are_refused: watch::Sender<bool>,
    /// The old members that have called.
    met: Mutex<BTreeSet<NodeId>>,
}

/// Both sides show this.
pub(crate) fn mismatch() -> Error {
    let message =
        format!("the two nodes run releases of hfcache that cannot share this cluster. {}", wire::FULL_STOP);
    Error::new(Kind::Version, message)
}

impl OldPrograms {
    pub(crate) fn set_cluster_version(&self, version: u8) {
        self.are_refused.send_replace(version != wire::PREVIOUS);
    }

    pub(crate) fn check(&self, connection: &Connection) -> Result<()> {
        if *self.are_refused.borrow() && tls::is_old(connection) { Err(mismatch()) } else { Ok(()) }
    }

    /// Closes a connection as soon as its peer is refused.
    pub(crate) async fn close_when_refused(&self, connection: &Connection) {
        if !tls::is_old(connection) {
            return std::future::pending().await;
        }
        let _refused = self.are_refused.subscribe().wait_for(|are_refused| *are_refused).await.is_ok();
        connection.close(code::BYE, b"too old");
    }

    /// Answers the requests of a refused member with the reason. Rejecting its connection would make it believe that it
    /// was removed.
    pub(crate) async fn turn_away(&self, node: NodeId, connection: &Connection, generation: &Generation) {
        let is_new = self.met.lock().insert(node);
        if is_new {
            tracing::warn!(%node, "refused a node with an older program. {}", wire::FULL_STOP);
        }
        // A replica only logs why a greeting has failed if the one before has worked. A light member ends with the error
        // of the call that follows its greeting.
        let mut greeting = (is_new || node.is_light()).then(|| generation.greeting());
        let answer_all = async {
            while let Ok(stream) = connection.accept_bi().await {
                Stream::new(stream).respond(greeting.take().ok_or_else(mismatch)).await;
            }
        };
        if tokio::time::timeout(JOINING_LIFETIME, answer_all).await.is_err() {
            connection.close(code::BYE, b"too old");
        }
    }
}
