//! How a removal asks the other simulated nodes what they have open, and how a node finds the token of a program.

use super::mount::Processes;
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::try_join_all;
use hfcache_base::seam::roll_call::{SILENCE_MAX, answer_of};
use hfcache_base::seam::{Answer, Call, Clock, Meta, Net, Service, ServiceId};
use hfcache_base::{InodeId, Kind, NodeId, Result};
use hfcache_cache::{ClusterCache, Process, ProgramKind, Programs};
use std::collections::BTreeSet;
use std::sync::Arc;

pub struct OtherNodes {
    pub net: Arc<dyn Net>,
    pub meta: Arc<dyn Meta>,
    pub clock: Arc<dyn Clock>,
    pub processes: Arc<Processes>,
}

#[async_trait]
impl Programs for OtherNodes {
    async fn token_of(&self, thread: u32) -> Option<String> {
        self.processes.get(thread).token
    }

    async fn process_of(&self, thread: u32) -> Option<Process> {
        Some(Process {
            id: thread,
            start: 0,
            kind: ProgramKind::Other,
            sockets: Vec::new(),
            is_offline: false,
        })
    }

    async fn open_elsewhere(&self, repo: InodeId) -> Result<BTreeSet<InodeId>> {
        let ask = |node| async move {
            let answer = self
                .net
                .call(node, Call::new(ServiceId::Status, repo.0.to_string().into_bytes()), SILENCE_MAX)
                .await?;
            Ok(serde_json::from_slice::<BTreeSet<InodeId>>(&answer.head).map_err(|_| Kind::Protocol)?)
        };
        let mut sessions = self.meta.read_known(|view| view.sessions()).await?;
        sessions.retain(|session| session.node != self.net.me());
        let answers =
            sessions.iter().map(|session| answer_of(session, self.meta.as_ref(), self.clock.as_ref(), ask));
        Ok(try_join_all(answers).await?.into_iter().flatten().flatten().collect())
    }
}

pub struct TellOpenFiles(pub ClusterCache);

#[async_trait]
impl Service for TellOpenFiles {
    async fn serve(&self, _: NodeId, head: Bytes, _: Bytes) -> Result<Answer> {
        let repo = serde_json::from_slice(&head).map_err(|_| Kind::Protocol)?;
        let open = serde_json::to_vec(&self.0.open_files_in(repo).await?).map_err(|_| Kind::Internal)?;
        Ok(Answer { head: open.into(), body: Bytes::new() })
    }
}
