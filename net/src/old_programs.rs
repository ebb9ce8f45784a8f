//! Refuses the programs from before the previous release, and tells them why in their own protocol.

use crate::bounds::JOINING_LIFETIME;
use crate::generation::Generation;
use crate::quic::{code, rpc::Stream};
use crate::tls;
use hfcache_base::{Error, Kind, NodeId, Result, wire};
use parking_lot::Mutex;
use quinn::Connection;
use std::collections::BTreeSet;

#[derive(Default)]
pub(crate) struct OldPrograms {
    /// The old members that have called.
    met: Mutex<BTreeSet<NodeId>>,
}

/// Both sides show this.
pub(crate) fn mismatch() -> Error {
    let message =
        format!("the two nodes run releases of hfcache that cannot share this cluster. {}", wire::FULL_STOP);
    Error::new(Kind::Version, message)
}

pub(crate) fn check(connection: &Connection) -> Result<()> {
    if tls::is_old(connection) { Err(mismatch()) } else { Ok(()) }
}

impl OldPrograms {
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
