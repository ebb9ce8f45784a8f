//! Light members are not in the cluster map. They are looked up one by one, when they connect or are called.

use async_trait::async_trait;
use hfcache_base::{Member, NodeId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberKey {
    Id(NodeId),
    Key([u8; 32]),
}

#[async_trait]
pub trait Directory: Send + Sync + 'static {
    /// What this node knows without asking another one.
    fn known(&self, key: MemberKey) -> Option<Member>;
    /// Asks the cluster, so that [`Directory::known`] knows it afterwards.
    async fn ask(&self, key: MemberKey);
}
