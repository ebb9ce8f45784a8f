//! Delegations on a light member. It decides on its cache, and its serving replica recalls directories for
//! it.

use super::cached_state::CachedState;
use super::snapshot::DecidedSnapshot;
use crate::delegations::host::{DecidedState, DelegationHost, PendingChange};
use crate::serving::calls::ReplicaCall;
use crate::state::StateView;
use async_trait::async_trait;
use futures::future::{BoxFuture, join_all};
use hfcache_base::limits::OPERATION_TIMEOUT;
use hfcache_base::meta::{Applied, Op, Piece};
use hfcache_base::{InodeId, Result};
use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

struct FetchingSnapshot {
    cached_state: Arc<CachedState>,
    snapshot: DecidedSnapshot,
}

impl Deref for FetchingSnapshot {
    type Target = DecidedSnapshot;

    fn deref(&self) -> &DecidedSnapshot {
        &self.snapshot
    }
}

impl DecidedState for FetchingSnapshot {
    fn fetch_missing(&self) -> Option<BoxFuture<'static, Result<()>>> {
        let missing = std::mem::take(&mut self.accessed().missing);
        if missing.is_empty() {
            return None;
        }
        let cached_state = self.cached_state.clone();
        Some(Box::pin(async move {
            cached_state.session.live()?;
            cached_state.session.unless_lost(cached_state.fetch(missing, OPERATION_TIMEOUT)).await
        }))
    }
}

pub(super) struct LightHost(pub Arc<CachedState>);

#[async_trait]
impl DelegationHost for LightHost {
    fn state(&self) -> Box<dyn DecidedState> {
        Box::new(FetchingSnapshot { cached_state: self.0.clone(), snapshot: self.0.snapshot() })
    }

    /// Whether a light member can decide an operation. Only replicas know which chunk ids are unused.
    fn can_decide(&self, op: &Op) -> bool {
        match op {
            Op::Append { .. } => false,
            Op::Commit { pieces, .. } | Op::CommitWithAttr { pieces, .. } => {
                !pieces.iter().any(|piece| matches!(piece, Piece::Chunk(_)))
            }
            _ => true,
        }
    }

    fn change_pending(&self, change: PendingChange) {
        change(&mut self.0.known.lock().pending);
    }

    fn notify(&self, applied: &Applied) {
        let sinks = self.0.sinks.read().clone();
        sinks.iter().for_each(|sink| sink.applied(std::slice::from_ref(applied)));
    }

    async fn forget_caches(&self) {
        let sinks = self.0.sinks.read().clone();
        sinks.iter().for_each(|sink| sink.replaced());
        let waits = Vec::from_iter(sinks.iter().filter_map(|sink| sink.unfinished()));
        join_all(waits).await;
    }

    async fn recall(&self, dirs: &BTreeSet<InodeId>) -> Result<()> {
        let own = self.0.session.state().id;
        let find = |state: &dyn DecidedState| {
            let mut elsewhere = BTreeSet::new();
            for dir in dirs {
                if StateView::new(state).session_of(*dir)?.is_some_and(|session| Some(session) != own) {
                    elsewhere.insert(*dir);
                }
            }
            Ok(elsewhere)
        };
        let elsewhere = (self as &dyn DelegationHost).read(find).await?;
        if elsewhere.is_empty() {
            return Ok(());
        }
        self.0.ask_and_follow(&ReplicaCall::Recall(elsewhere), OPERATION_TIMEOUT).await
    }

    async fn collect_journals(&self, deadline: Duration) -> Result<()> {
        self.0.ask_and_follow(&ReplicaCall::CatchUp, deadline).await
    }
}
