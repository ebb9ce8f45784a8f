//! Delegations on a replica. It decides on its own state, and asks other nodes directly for their
//! directories, which saves a log entry. If that fails, the recall goes through the log, which also takes
//! directories from dead nodes.

use super::replica::follower::Follower;
use crate::delegations::applied::Delegated;
use crate::delegations::host::{DecidedState, DelegationHost, PendingChange};
use crate::delegations::pending::WithDecisions;
use crate::delegations::recall::Recall;
use crate::kv::on_disk::Reader;
use crate::member::propose::Proposer;
use crate::state::StateView;
use async_trait::async_trait;
use futures::future::join_all;
use hfcache_base::meta::{Applied, Op};
use hfcache_base::seam::{Call, ServiceId};
use hfcache_base::{InodeId, Result, SessionId, wire};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long a node may take to answer a direct recall.
const RECALL_TIMEOUT: Duration = Duration::from_millis(250);
/// How long to wait for a directory before asking again. Its node may have died meanwhile.
const ASK_AGAIN: Duration = Duration::from_secs(1);

impl DecidedState for WithDecisions<Reader> {}

pub(crate) struct ReplicaHost {
    pub follower: Arc<Follower>,
    pub proposer: Arc<Proposer>,
}

impl ReplicaHost {
    async fn recall_from(&self, session: SessionId, dirs: Vec<InodeId>, deadline: Duration) -> Result<()> {
        let node = StateView::new(self.follower.store.reader()).node_of(session)?;
        let call = Call::new(ServiceId::Recall, wire::encode(&Recall(dirs)));
        self.follower.net.call(node, call, deadline).await.map(drop)
    }
}

#[async_trait]
impl DelegationHost for ReplicaHost {
    fn state(&self) -> Box<dyn DecidedState> {
        Box::new(self.follower.store.decided().0)
    }

    fn can_decide(&self, _: &Op) -> bool {
        !self.follower.store.is_broken()
    }

    fn change_pending(&self, change: PendingChange) {
        self.follower.store.change_pending(change);
    }

    fn notify(&self, applied: &Applied) {
        self.follower.store.notify_decided(applied);
    }

    async fn forget_caches(&self) {
        self.follower.store.forget_caches().await;
    }

    async fn recall(&self, dirs: &BTreeSet<InodeId>) -> Result<()> {
        let mut asks_directly = true;
        loop {
            let delegated = self.follower.store.delegated();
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
                if let Err(e) = self.recall_from(session, others, RECALL_TIMEOUT).await {
                    tracing::debug!(%session, error = %e, "cannot recall directories directly");
                }
                continue;
            }
            self.proposer.commit_for_cluster(Op::RecallDirectories(others.clone())).await?;
            let mut applied = self.follower.store.applied();
            let returned = async {
                let is_delegated = |all: &Delegated| others.iter().any(|dir| all.session_of(*dir).is_some());
                while is_delegated(&self.follower.store.delegated()) && applied.changed().await.is_ok() {}
            };
            tokio::select! {
                () = returned => {}
                () = self.follower.clock.sleep(ASK_AGAIN) => {}
            }
        }
    }

    async fn collect_journals(&self, deadline: Duration) -> Result<()> {
        let own = self.follower.session.state().id;
        let delegated = self.follower.store.delegated();
        let others = delegated.sessions().filter(|session| Some(*session) != own);
        let asked = others.map(|session| async move {
            if let Err(e) = self.recall_from(session, Vec::new(), deadline).await {
                tracing::debug!(%session, error = %e, "cannot ask for the last changes");
            }
        });
        join_all(asked).await;
        Ok(())
    }
}
