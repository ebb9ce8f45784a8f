//! Whether this node is a replica or a light member.

use hfcache_base::seam::Meta;
use hfcache_raft::consensus::Consensus;
use hfcache_raft::light::Light;
use hfcache_raft::member::Participant;
use std::sync::Arc;

/// The configuration chooses the variant at the start. From then on, ask this, and neither the configuration
/// nor the ID of the node.
#[derive(Clone)]
pub enum Metadata {
    /// Has the whole state, and follows the Raft log.
    Replica(Arc<Consensus>),
    /// Caches the part of the state that it uses, and gets it from a replica.
    Light(Arc<Light>),
}

impl Metadata {
    pub const fn is_light(&self) -> bool {
        matches!(self, Self::Light(_))
    }

    pub fn meta(&self) -> Arc<dyn Meta> {
        match self {
            Self::Replica(consensus) => consensus.clone(),
            Self::Light(light) => light.clone(),
        }
    }

    pub fn member(&self) -> &Participant {
        match self {
            Self::Replica(consensus) => &consensus.member,
            Self::Light(light) => &light.member,
        }
    }

    pub const fn replica(&self) -> Option<&Arc<Consensus>> {
        match self {
            Self::Replica(consensus) => Some(consensus),
            Self::Light(_) => None,
        }
    }

    /// See [`Consensus::old_copy`].
    pub fn old_copy(&self) -> Option<String> {
        self.replica()?.old_copy()
    }

    pub async fn shutdown(&self, keeps_session: bool) -> hfcache_base::Result<()> {
        match self {
            Self::Replica(consensus) => return consensus.shutdown(keeps_session).await,
            Self::Light(light) => light.shutdown(keeps_session).await,
        }
        Ok(())
    }
}
