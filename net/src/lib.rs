//! The network implementation of `base::seam::net`: QUIC with mutual TLS, the bulk transport, RPC, gossip and
//! joining.
//!
//! A node listens on one address IP:PORT: QUIC (calls) on UDP PORT, the bulk transport on TCP PORT, gossip on
//! UDP PORT+1. Nodes are identified by their public key. Gossip only provides addresses.
//!
//! From top to bottom, where each module only uses those below it:
//!
//! - `network` starts and stops everything and implements `Net`.
//! - `quic::server` accepts connections and handles requests; `gossip` learns where nodes are.
//! - `peers` has all other members, with a connection to each (`peer`); `members` says who may connect, and
//!   `directory` looks up light members.
//! - `bulk` is for large bodies; `services` is what members can call, and `budget` how much memory they get.
//! - `join` admits new nodes, which need a `join::token`; `generation` separates a recovered cluster from
//!   its old members; `old_programs` keeps older releases out.
//! - `quic::rpc` makes a call over a QUIC stream; `frame` is what a call looks like.
//! - `tls` and `quic` open connections; `identity` has the keys of this node.

pub mod bounds;
mod budget;
mod bulk;
mod crypto;
mod directory;
mod frame;
#[doc(hidden)]
pub mod fuzz;
mod generation;
#[cfg(test)]
mod golden;
mod gossip;
pub mod identity;
pub mod join;
mod members;
mod network;
mod old_programs;
mod peer;
mod peers;
mod quic;
mod services;
mod tls;

pub use directory::{Directory, MemberKey};
pub use generation::NewerMember;
pub use identity::{ClusterId, Identity, NodeKey};
pub use join::token::{JoinToken, Seed};
pub use join::{JoinAdmit, JoinAsk, JoinGrant, JoinHandler, JoinRequest, request_join, request_light_join};
pub use network::{NetConfig, Network};
