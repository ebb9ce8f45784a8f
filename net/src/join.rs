//! Joining: a new node asks a seed from its token to admit it.
//!
//! The joiner only accepts a server with the key that the token lists for that address, and presents its own
//! key in the same handshake, by which the cluster will identify it. Raft decides whether the token is valid
//! ([`JoinHandler`]). Any member can admit nodes.

pub mod token;

use crate::bounds::{JOIN_TIMEOUT, LIGHT_JOIN_TIMEOUT};
use crate::crypto::sha256;
use crate::frame::Type;
use crate::gossip::keys::GossipKeys;
use crate::identity::{ClusterId, Identity, NodeKey};
use crate::old_programs;
use crate::quic::limiter::Limiter;
use crate::quic::{self, rpc};
use crate::tls::{self, Purpose};
use async_trait::async_trait;
use hfcache_base::meta::TokenUse;
use hfcache_base::seam::Answer;
use hfcache_base::wire::{self, Versioned};
use hfcache_base::{Epoch, Error, Kind, Member, NodeId, Result, versioned};
use metrics::counter;
use parking_lot::RwLock;
use quinn::Connection;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use token::{JoinToken, Seed};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

const NAME_MAX: usize = 255;

/// What a new node says about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub name: String,
    pub listen: SocketAddr,
    pub domain: String,
    /// Whether it stores shards.
    pub storage: bool,
}

/// What the cluster returns to a new node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinGrant {
    pub cluster: ClusterId,
    pub generation: u64,
    /// The id of the new node.
    pub node: NodeId,
    pub gossip_key: [u8; 32],
    /// The epoch of the cluster map that `members` is from.
    pub epoch: Epoch,
    /// All members, including the new one.
    pub members: Vec<Member>,
}

impl fmt::Debug for JoinGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinGrant({} of {}, {} members)", self.node, self.cluster, self.members.len())
    }
}

impl Identity {
    /// The identity of a node that has joined.
    pub fn from_grant(grant: &JoinGrant, key: NodeKey) -> Self {
        let JoinGrant { cluster, generation, node, gossip_key, .. } = *grant;
        let gossip_keys = Arc::new(GossipKeys::new(gossip_key));
        Self { cluster, generation, node, key, gossip_keys }
    }
}

/// A request as passed to [`JoinHandler`]: everything that `Op::AddNode` needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinAsk {
    pub request: JoinRequest,
    /// SHA-256 of its public key.
    pub key: [u8; 32],
    pub token: TokenUse,
    pub from: IpAddr,
    /// The newest cluster version that its program supports.
    pub version: u8,
    pub is_light: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinAdmit {
    pub node: NodeId,
    /// The epoch of the cluster map that `members` is from.
    pub epoch: Epoch,
    /// All members, including the new one.
    pub members: Vec<Member>,
}

/// Decides who can join.
#[async_trait]
pub trait JoinHandler: Send + Sync + 'static {
    /// Checks the token and adds the node, both in the replicated state. [`Kind::Unauthorized`] if the token
    /// is unknown, expired or revoked; the joiner gets this error.
    async fn join(&self, ask: JoinAsk) -> Result<JoinAdmit>;
}

versioned!(3: JoinGrant);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Message {
    pub(crate) cluster: ClusterId,
    pub(crate) token_id: String,
    pub(crate) secret: [u8; 32],
    pub(crate) request: JoinRequest,
    /// The newest cluster version that the new node's program supports.
    pub(crate) version: u8,
    pub(crate) is_light: bool,
}

impl Versioned for Message {
    const VERSION: u8 = 9;

    /// Only programs that are too old for the cluster send an older layout.
    fn upgrade(_: &[u8]) -> Result<Self> {
        Err(old_programs::mismatch())
    }
}

/// Tries each seed of the token in turn. Save the key before the first attempt ([`NodeKey::load_or_create`]):
/// a retry with the same key gets the same id.
pub async fn request_join(token: &JoinToken, request: &JoinRequest, key: &NodeKey) -> Result<JoinGrant> {
    ask_seeds(token, &message(token, request), key, 0).await
}

/// Asks to join as a light member. Hundreds of them may boot at once, so each starts with another seed, and
/// tries for a while.
pub async fn request_light_join(
    token: &JoinToken,
    request: &JoinRequest,
    key: &NodeKey,
) -> Result<JoinGrant> {
    let message = Message { is_light: true, ..message(token, request) };
    let [first, jitter, ..] = key.hash();
    let end = Instant::now() + LIGHT_JOIN_TIMEOUT;
    loop {
        match ask_seeds(token, &message, key, first.into()).await {
            Err(e) if e.kind() == Kind::Unavailable && Instant::now() < end => {
                sleep(Duration::from_millis(100 + 2 * u64::from(jitter))).await;
            }
            done => return done,
        }
    }
}

fn message(token: &JoinToken, request: &JoinRequest) -> Message {
    let cluster = token.cluster;
    let token_id = token.id.clone();
    let request = request.clone();
    Message { cluster, token_id, secret: token.secret, request, version: wire::VERSION, is_light: false }
}

async fn ask_seeds(token: &JoinToken, message: &Message, key: &NodeKey, first: usize) -> Result<JoinGrant> {
    let mut failures = Vec::new();
    for seed in token.seeds.iter().cycle().skip(first).take(token.seeds.len()) {
        let at = seed.addr;
        match timeout(JOIN_TIMEOUT, ask(*seed, message, key)).await {
            Ok(Ok(grant)) => {
                token.require_cluster(grant.cluster)?;
                return Ok(grant);
            }
            // The right cluster rejected the request, and so would the other seeds.
            Ok(Err(e)) if matches!(e.kind(), Kind::Unauthorized | Kind::Invalid | Kind::Version) => {
                return Err(e.context(format!("join through {at}")));
            }
            Ok(Err(e)) => failures.push(format!("{at}: {e}")),
            Err(_) => failures.push(format!("{at}: timed out")),
        }
    }
    let message = format!("could not join through any listed node ({})", failures.join("; "));
    Err(Error::new(Kind::Unavailable, message).context("join cluster"))
}

async fn ask(seed: Seed, message: &Message, key: &NodeKey) -> Result<JoinGrant> {
    let any: IpAddr = match seed.addr {
        SocketAddr::V4(_) => IpAddr::from([0; 4]),
        SocketAddr::V6(_) => IpAddr::from([0; 16]),
    };
    let socket = quic::bind_udp("QUIC/UDP", SocketAddr::new(any, 0))?;
    let endpoint = quic::endpoint(socket, None, key.pkcs8())?;
    let connecting =
        tls::connect(&endpoint, key, seed.addr, vec![seed.key], Purpose::Join, quic::LightEnds::Neither)?;
    let connection = connecting.await.map_err(|e| match e {
        quinn::ConnectionError::TransportError(e) => {
            let message = "this is not the node listed in the token, or no hfcache node at all";
            Error::new(Kind::Unavailable, message).with_source(e)
        }
        e => Error::new(Kind::Unavailable, "unreachable").with_source(e),
    })?;
    let answer = send_unless_outdated(&connection, message).await;
    connection.close(quic::code::BYE, b"");
    wire::decode(&answer?.head).map_err(|e| e.context("read join reply"))
}

/// An old seed would admit this node into a cluster in which it cannot work.
async fn send_unless_outdated(connection: &Connection, message: &Message) -> Result<Answer> {
    old_programs::check(connection)?;
    rpc::exchange(connection, Type::Join, JOIN_TIMEOUT, wire::encode(message).into(), Vec::new()).await
}

/// Handles join requests of other nodes.
#[derive(Default)]
pub(crate) struct Joins {
    /// `None` while this node is starting.
    pub(crate) handler: RwLock<Option<Arc<dyn JoinHandler>>>,
    attempts: Limiter,
}

impl Joins {
    /// Handles the request of the node with this key; returns the encoded grant.
    pub(crate) async fn serve(
        &self,
        identity: &Identity,
        head: &[u8],
        from: IpAddr,
        key: [u8; 32],
    ) -> Result<Vec<u8>> {
        counter!("hfcache_join_requests_total").increment(1);
        if !self.attempts.admit(from, Instant::now()) {
            return Err(Error::new(
                Kind::Busy,
                "too many attempts to join from this address; try again later",
            ));
        }
        let Message { cluster, token_id, secret, request, version, is_light } = wire::decode(head)?;
        if cluster != identity.cluster() {
            return Err(Error::new(Kind::Unauthorized, "the token is for another cluster"));
        }
        check_request(&request)?;
        let handler = self.handler.read().clone();
        let handler = handler.ok_or_else(|| Error::new(Kind::Unavailable, "this node is still starting"))?;
        let name = request.name.clone();
        let token = TokenUse { id: token_id, secret_hash: sha256(&secret) };
        let admit = handler
            .join(JoinAsk { request, key, token, from, version, is_light })
            .await
            .inspect_err(|e| {
                warn!(op = "join", %from, name, error = %e, "rejected node");
            })?;
        self.attempts.refund(from);
        let grant = JoinGrant {
            cluster,
            generation: identity.generation(),
            node: admit.node,
            gossip_key: if is_light { [0; 32] } else { identity.gossip_secret() },
            epoch: admit.epoch,
            members: admit.members,
        };
        counter!("hfcache_joins_total").increment(1);
        info!(op = "join", node = %admit.node, %from, name, "admitted node");
        Ok(wire::encode(&grant))
    }
}

pub(crate) fn check_request(request: &JoinRequest) -> Result<()> {
    let plain = |text: &str| text.len() <= NAME_MAX && !text.chars().any(char::is_control);
    if request.name.is_empty() || !plain(&request.name) || !plain(&request.domain) {
        return Err(Error::new(Kind::Invalid, "name or domain is empty, too long or not plain text"));
    }
    if request.listen.ip().is_unspecified() || request.listen.port() == 0 || request.listen.port() == u16::MAX
    {
        let message = format!("other nodes cannot reach {}; set --listen IP:PORT", request.listen);
        return Err(Error::new(Kind::Invalid, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_of_an_old_replica_is_refused_with_advice() {
        let refusal = wire::decode::<Message>(&[4, 0]).err().unwrap();
        assert!(
            refusal.kind() == Kind::Version && refusal.to_string().contains(wire::FULL_STOP),
            "{refusal}"
        );
    }

    #[test]
    fn requests_are_checked() {
        let good = JoinRequest {
            name: "node-2".into(),
            listen: "10.0.0.2:7000".parse().unwrap(),
            domain: String::new(),
            storage: true,
        };
        check_request(&good).unwrap();
        for bad in [
            JoinRequest { name: String::new(), ..good.clone() },
            JoinRequest { name: "a\nb".into(), ..good.clone() },
            JoinRequest { domain: "d".repeat(256), ..good.clone() },
            JoinRequest { listen: "0.0.0.0:7000".parse().unwrap(), ..good.clone() },
            JoinRequest { listen: "10.0.0.2:0".parse().unwrap(), ..good },
        ] {
            assert_eq!(check_request(&bad).unwrap_err().kind(), Kind::Invalid);
        }
    }
}
