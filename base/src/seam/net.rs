//! The network between members: calls with a deadline, handled by services. Callers address a member by id,
//! never by address, and are identified by their public key, never by what they claim.

use crate::{Epoch, Member, NodeId, Result};
use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The service that handles a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ServiceId {
    Raft,
    /// Forwarded proposals, read index, leases, applied reports.
    Meta,
    Shards,
    Status,
    /// Direct hand-over of locks between nodes.
    Locks,
    /// Downloads from another Hub.
    Hub,
    /// Cells of chunks that another node has read.
    Cells,
    /// Recalls of delegated directories.
    Recall,
    /// What a replica does for light members.
    Home,
}

impl ServiceId {
    /// The name of the service in spans and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Meta => "meta",
            Self::Shards => "shards",
            Self::Status => "status",
            Self::Locks => "locks",
            Self::Hub => "hub",
            Self::Cells => "cells",
            Self::Recall => "recall",
            Self::Home => "home",
        }
    }
}

#[derive(Clone, Debug)]
pub struct Call {
    pub service: ServiceId,
    /// The encoded request, at most [`crate::limits::CALL_HEAD_MAX`].
    pub head: Bytes,
    /// Raw bytes sent with it, possibly in several pieces; at most [`crate::limits::CALL_BODY_MAX`] in total.
    pub body: Vec<Bytes>,
    /// Expect a reply body of at least [`crate::limits::BULK_FROM`], so use the bulk transport even for a
    /// small request.
    pub bulk_answer: bool,
}

impl Call {
    pub fn new(service: ServiceId, head: Vec<u8>) -> Self {
        Self { service, head: head.into(), body: Vec::new(), bulk_answer: false }
    }

    pub fn body_len(&self) -> usize {
        self.body.iter().map(Bytes::len).sum()
    }
}

#[derive(Clone, Debug, Default)]
pub struct Answer {
    /// The encoded reply.
    pub head: Bytes,
    /// Raw bytes sent with it.
    pub body: Bytes,
}

/// What this node last saw of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// Responded within [`crate::limits::SUSPECT_AFTER`].
    Up,
    /// Silent for longer: ask it last.
    Suspect,
    Unknown,
    /// The peer responds, but does not accept this node as a member.
    Refuses,
}

/// A path between two nodes that loses large packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MtuFault {
    /// The MTU that this machine uses for the path.
    pub mtu: u32,
    /// The size of packets that are known to reach the other node, if larger ones do not.
    pub passes: Option<u32>,
}

#[async_trait]
pub trait Service: Send + Sync + 'static {
    /// Handles a call from `from`. The body arrives in one piece. Errors are sent back with kind and message.
    /// The future is dropped if the caller gives up.
    async fn serve(&self, from: NodeId, head: Bytes, body: Bytes) -> Result<Answer>;
}

#[async_trait]
pub trait Net: Send + Sync + 'static {
    fn me(&self) -> NodeId;
    /// Calls a member and waits at most `deadline` for its reply. Calls to this node itself bypass the
    /// network. Dropping the future cancels the call. Fails with [`crate::Kind::TimedOut`] or
    /// [`crate::Kind::Unavailable`] if there was no reply (the call may still have been handled), else the
    /// error of the service.
    async fn call(&self, to: NodeId, call: Call, deadline: Duration) -> Result<Answer>;
    /// Registers the handler of a service.
    fn serve(&self, service: ServiceId, by: Arc<dyn Service>);
    fn health(&self, node: NodeId) -> Health;
    /// How many bytes have arrived in large transfers so far, including unfinished ones.
    fn received(&self) -> u64 {
        0
    }
    /// How long a member has not responded, if known.
    fn silence(&self, _node: NodeId) -> Option<Duration> {
        None
    }
    /// Whether a member has just turned a connection away, because too many others are connecting to it.
    fn is_crowded(&self, _node: NodeId) -> bool {
        false
    }
    /// Tries whether large packets reach a member and come back. `None` if they do, or if it is unreachable.
    async fn check_mtu(&self, _node: NodeId) -> Option<MtuFault> {
        None
    }
    /// Sets the members, from the cluster map of this epoch. Nobody else may call: connections to nodes that
    /// are not listed are closed.
    fn set_members(&self, epoch: Epoch, members: Vec<Member>);
}
