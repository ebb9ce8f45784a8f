//! Gets directories back from other nodes. These are asked directly, which saves a log entry. If that fails, the recall goes through
//! the log, which also takes directories from dead nodes.

use super::Delegations;
use super::applied::Delegated;
use crate::consensus::rpc::calls::reply;
use crate::member::route::Route;
use crate::state::StateView;
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use hfcache_base::meta::Op;
use hfcache_base::seam::{Answer, Call, Service, ServiceId};
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{InodeId, Kind, NodeId, Result, SessionId, versioned};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a node may take to answer a direct recall.
const PATIENCE: Duration = Duration::from_millis(250);
/// How long to wait for a directory before asking again. Its node may have died meanwhile.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// Answered once the called node has recorded its decisions, and returned those of these directories that it has.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Recall(pub Vec<InodeId>);

versioned!(8: Recall);

impl Delegations {
    /// Waits until none of these directories is delegated to another node.
    pub async fn recall(&self, dirs: &BTreeSet<InodeId>) -> Result<()> {
        let mut asks_directly = true;
        loop {
            let delegated = self.store.delegated();
            if delegated.is_empty() {
                return Ok(());
            }
            let own = self.follower.session.state().id;
            let is_elsewhere = |dir: &InodeId| delegated.session_of(*dir).is_some_and(|s| Some(s) != own);
            let others: Vec<InodeId> = dirs.iter().copied().filter(is_elsewhere).collect();
            let Some(session) = others.first().and_then(|dir| delegated.session_of(*dir)) else {
                return Ok(());
            };
            if std::mem::take(&mut asks_directly) {
                if let Err(e) = self.recall_from(session, others, PATIENCE).await {
                    tracing::debug!(%session, error = %e, "cannot recall directories directly");
                }
                continue;
            }
            self.proposer.commit_for_cluster(Op::RecallDirectories(others.clone())).await?;
            let mut applied = self.store.applied();
            let returned = async {
                let is_delegated = |all: &Delegated| others.iter().any(|dir| all.session_of(*dir).is_some());
                while is_delegated(&self.store.delegated()) && applied.changed().await.is_ok() {}
            };
            tokio::select! {
                () = returned => {}
                () = self.clock.sleep(ASK_AGAIN) => {}
            }
        }
    }

    /// Waits until the state has the decisions of all nodes that answer in time.
    pub async fn catch_up(&self, deadline: Duration) -> Result<()> {
        self.follower.read_point(deadline).await?;
        let own = self.follower.session.state().id;
        let delegated = self.store.delegated();
        let others = delegated.sessions().filter(|session| Some(*session) != own);
        let asked = others.map(|session| async move {
            if let Err(e) = self.recall_from(session, Vec::new(), deadline).await {
                tracing::debug!(%session, error = %e, "cannot ask for the last changes");
            }
        });
        tokio::join!(self.recorded(), join_all(asked)).0?;
        self.follower.read_point(deadline).await
    }

    /// Another node needs these directories. Returns those that this one has, and records its decisions.
    pub async fn give_up(&self, dirs: &[InodeId]) -> Result<()> {
        for dir in dirs {
            let session = self.store.delegated().session_of(*dir);
            let mut own = self.own.lock();
            let is_returned = own.open.returned.contains(dir) || own.recording.returned.contains(dir);
            // The last process may have got it while it stopped. Then only the state knows.
            let is_own = session.is_some() && session == own.session && !is_returned;
            if is_own || own.held.contains_key(dir) {
                own.recalled(*dir, self.clock.now());
            }
        }
        self.recorded().await
    }

    async fn recall_from(&self, session: SessionId, dirs: Vec<InodeId>, deadline: Duration) -> Result<()> {
        if self.store.map().version() < Recall::VERSION {
            return Err(Kind::Version.into());
        }
        let node = StateView::new(self.store.reader()).node_of(session)?;
        let call = Call::new(ServiceId::Recall, wire::encode(&Recall(dirs)));
        self.follower.net.call(node, call, deadline).await.map(drop)
    }
}

#[async_trait]
impl Service for Delegations {
    async fn serve(&self, _from: NodeId, head: Bytes, _body: Bytes) -> Result<Answer> {
        let Recall(dirs) = wire::decode(&head)?;
        Ok(reply(&self.give_up(&dirs).await?))
    }
}
