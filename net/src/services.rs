//! What other members can call: the services of this node, and the limits for callers.

use crate::bounds::CONNECTIONS_FROM_NODE_MAX;
use crate::budget::{Account, Budget};
use crate::quic::code;
use bytes::Bytes;
use hfcache_base::seam::{Answer, Service, ServiceId};
use hfcache_base::{Error, Kind, NodeId, Result};
use metrics::histogram;
use parking_lot::{Mutex, RwLock};
use quinn::Connection;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tracing::instrument;

/// Identifies a QUIC connection on the bulk transport. Both ends export it from TLS.
pub(crate) type SessionKey = [u8; 16];

/// A member with connections to this node.
struct Caller {
    account: Arc<Account>,
    connections: Vec<(SessionKey, Session)>,
}

/// A QUIC connection from a member.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) node: NodeId,
    pub(crate) connection: Connection,
    pub(crate) account: Arc<Account>,
}

#[derive(Default)]
pub(crate) struct Services {
    services: RwLock<HashMap<ServiceId, Arc<dyn Service>>>,
    callers: Mutex<HashMap<NodeId, Caller>>,
    budget: Budget,
}

impl Services {
    pub(crate) fn register(&self, service: ServiceId, by: Arc<dyn Service>) {
        self.services.write().insert(service, by);
    }

    /// Passes a call to its service, with a timeout of `deadline`.
    #[instrument(name = "serve", level = "debug", skip_all, fields(node = %from, service = service.name()))]
    pub(crate) async fn dispatch(
        &self,
        from: NodeId,
        service: ServiceId,
        deadline: Duration,
        head: Bytes,
        body: Bytes,
    ) -> Result<Answer> {
        let by = self.services.read().get(&service).cloned();
        let by =
            by.ok_or_else(|| Error::new(Kind::Unavailable, format!("service {service:?} is not ready yet")))?;
        let began = Instant::now();
        let answer = timeout(deadline, by.serve(from, head, body)).await;
        histogram!("hfcache_served_call_seconds", "service" => service.name()).record(began.elapsed());
        answer.unwrap_or_else(|_| Err(Error::new(Kind::TimedOut, "deadline exceeded")))
    }

    /// Registers a connection from a member. Returns the limits for its calls.
    pub(crate) fn connected(&self, node: NodeId, key: SessionKey, connection: &Connection) -> Arc<Account> {
        let mut callers = self.callers.lock();
        let caller = callers
            .entry(node)
            .or_insert_with(|| Caller { account: Arc::new(self.budget.account()), connections: Vec::new() });
        if caller.connections.len() >= CONNECTIONS_FROM_NODE_MAX {
            let (_, oldest) = caller.connections.remove(0);
            oldest.connection.close(code::REPLACED, b"too many connections");
        }
        let connection = connection.clone();
        let account = caller.account.clone();
        caller.connections.push((key, Session { node, connection, account }));
        caller.account.clone()
    }

    pub(crate) fn disconnected(&self, node: NodeId, key: SessionKey) {
        let mut callers = self.callers.lock();
        if let Some(caller) = callers.get_mut(&node) {
            caller.connections.retain(|(k, _)| *k != key);
            if caller.connections.is_empty() {
                callers.remove(&node);
            }
        }
    }

    /// Closes the connections of nodes that are not members any more.
    pub(crate) fn exclude(&self, nodes: &BTreeSet<NodeId>) {
        let mut callers = self.callers.lock();
        for caller in nodes.iter().filter_map(|node| callers.remove(node)) {
            for (_, session) in caller.connections {
                session.connection.close(code::REFUSED, b"not a member any more");
            }
        }
    }

    /// The QUIC connection that a bulk connection belongs to.
    pub(crate) fn session(&self, key: &SessionKey) -> Option<Session> {
        let callers = self.callers.lock();
        let mut all = callers.values().flat_map(|caller| &caller.connections);
        all.find(|(k, _)| k == key).map(|(_, session)| session.clone())
    }
}
