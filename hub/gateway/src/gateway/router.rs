//! Finds the gateways of the cluster, and takes each call to one that works.

use super::error::{Cause, DownloadError};
use super::message::{HubRequester, Reply, Request};
use super::retry::{CLIENT_TIME, Retried, Retry};
use bytes::Bytes;
use futures::future::join_all;
use hfcache_base::limits::{BULK_FROM, BoundedMap, CALLS_PER_PEER_MAX};
use hfcache_base::seam::{Call, Clock, Health, Meta, MonotonicTime, Net, ServiceId};
use hfcache_base::{Error, Kind, NodeId, Result, wire};
use hfcache_cache::budget::slots::Slots;
use hfcache_cache::cache::cluster::store::Store;
use hfcache_cache::threads::run_on;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// How long the list of gateways is valid, and how long if none responds.
const GATEWAYS_AGE_MAX: Duration = Duration::from_secs(10);
const NO_GATEWAYS_AGE_MAX: Duration = Duration::from_secs(2);
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit for calls that wait for the upstream Hub.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Most calls to a gateway at a time. Consensus and shards need the others.
const CALLS_MAX: usize = CALLS_PER_PEER_MAX / 4;
/// Most calls with large replies, each of which occupies one of the few connections for shards.
const BULK_CALLS_MAX: usize = 3;
const SUBSTITUTES_MAX: usize = 10_000;

/// An attribute of the cache's directory, followed by the ID of a node: `1` while that is a gateway.
const REGISTRATION: &str = "trusted.hfcache.gateway.";

#[derive(Clone, Default)]
pub(super) struct GatewayList {
    pub(super) up: Vec<NodeId>,
    /// Gateways that do not respond.
    pub(super) away: Vec<NodeId>,
    /// When the last one that responded was found not to.
    lost: Option<MonotonicTime>,
}

pub(super) struct Router {
    net: Arc<dyn Net>,
    meta: Arc<dyn Meta>,
    clock: Arc<dyn Clock>,
    pub(super) store: Store,
    /// Limits calls, by gateway and by whether their replies are large.
    slots: Mutex<HashMap<(NodeId, bool), Slots>>,
    /// Locked while all nodes are asked.
    gateway_list: tokio::sync::Mutex<GatewayList>,
    gateway_list_expires: Mutex<MonotonicTime>,
    /// What nodes have said about themselves. It counts while their registration is missing or cannot be read.
    said: Mutex<HashMap<NodeId, bool>>,
    /// The gateways that have taken over a key from the usual one.
    substitutes: Mutex<BoundedMap<String, NodeId, SUBSTITUTES_MAX>>,
}

impl Router {
    pub(super) fn new(net: Arc<dyn Net>, meta: Arc<dyn Meta>, clock: Arc<dyn Clock>, store: Store) -> Self {
        Self {
            gateway_list_expires: Mutex::new(clock.now()),
            net,
            meta,
            clock,
            store,
            slots: Mutex::default(),
            gateway_list: tokio::sync::Mutex::default(),
            said: Mutex::default(),
            substitutes: Mutex::default(),
        }
    }

    /// Records whether this node is a gateway, so that the others know it while it is away.
    pub(super) async fn register(&self, is_gateway: bool) -> Result<()> {
        let me = self.net.me();
        if me.is_light() || self.registration(me).await?.unwrap_or(false) == is_gateway {
            return Ok(());
        }
        let cache = self.store.find("").await?.ok_or(Kind::NotFound)?;
        let value = if is_gateway { b"1" } else { b"0" };
        self.store.files.set_xattr(cache.ino, format!("{REGISTRATION}{}", me.0).as_bytes(), value).await
    }

    async fn registration(&self, node: NodeId) -> Result<Option<bool>> {
        let Some(cache) = self.store.find("").await? else { return Ok(None) };
        let value = self.store.files.xattr(cache.ino, format!("{REGISTRATION}{}", node.0).as_bytes()).await?;
        Ok(value.map(|value| value == b"1"))
    }

    pub(super) async fn gateway_list(&self) -> GatewayList {
        let mut gateway_list = self.gateway_list.lock().await;
        if self.clock.now() < *self.gateway_list_expires.lock() {
            return gateway_list.clone();
        }
        let map = self.meta.map();
        let asked = map.nodes.keys().map(async |node| {
            let may_respond = self.net.health(*node) != Health::Suspect;
            let said = if may_respond || *node == self.net.me() { self.hello(*node).await } else { None };
            (*node, said == Some(true), said.is_none() && self.may_be_gateway(*node).await)
        });
        let nodes = join_all(asked).await;
        let had_gateway = !gateway_list.up.is_empty();
        gateway_list.up = nodes.iter().filter(|(_, is_up, _)| *is_up).map(|(node, ..)| *node).collect();
        gateway_list.away = nodes.iter().filter(|(.., is_away)| *is_away).map(|(node, ..)| *node).collect();
        if had_gateway && gateway_list.up.is_empty() {
            gateway_list.lost = Some(self.clock.now());
        }
        let age_max = if gateway_list.up.is_empty() { NO_GATEWAYS_AGE_MAX } else { GATEWAYS_AGE_MAX };
        *self.gateway_list_expires.lock() = self.clock.now().after(age_max);
        gateway_list.clone()
    }

    /// Whether a node is a gateway, if it responds.
    async fn hello(&self, node: NodeId) -> Option<bool> {
        let greet =
            || self.send(node, Call::new(ServiceId::Hub, wire::encode(&Request::Hello)), HELLO_TIMEOUT);
        let (reply, _) = match greet().await {
            // One lost connection must not leave this node without a gateway.
            Err(error) if error.kind() == Kind::Unavailable => greet().await.ok()?,
            answer => answer.ok()?,
        };
        let is_gateway = matches!(reply, Reply::Hello { gateway: true });
        self.said.lock().insert(node, is_gateway);
        Some(is_gateway)
    }

    async fn may_be_gateway(&self, silent: NodeId) -> bool {
        let said = self.said.lock().get(&silent).copied();
        match self.clock.within(HELLO_TIMEOUT, self.registration(silent)).await {
            Some(Ok(registered)) => registered.or(said).unwrap_or(false),
            _ => said.unwrap_or(true),
        }
    }

    /// The names of nodes, for messages.
    pub(super) fn names(&self, nodes: &[NodeId]) -> Vec<String> {
        let map = self.meta.map();
        nodes.iter().filter_map(|node| Some(format!("{} ({node})", map.nodes.get(node)?.name))).collect()
    }

    fn name(&self, node: NodeId) -> String {
        self.meta.map().nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone())
    }

    pub(super) fn silent(&self, nodes: &[NodeId]) -> DownloadError {
        DownloadError::new(
            Cause::GatewayDown,
            match self.names(nodes).as_slice() {
                [] => "no node of this cluster can download files".into(),
                [one] => format!("the gateway {one} does not respond"),
                all => format!("the gateways {} do not respond", all.join(", ")),
            },
        )
    }

    /// Asks the gateway that is responsible for `key`, so that all nodes ask the same one. Goes on to the
    /// next if that fails, or cannot reach its upstream Hub.
    pub(super) async fn ask(
        &self,
        requester: HubRequester,
        key: &str,
        request: &Request,
    ) -> Result<(Reply, Bytes), DownloadError> {
        let mut retry = Retry::new(&self.clock, Retried::Call);
        loop {
            if self.store.files.is_in_outage() {
                return Err(Error::from(Kind::Unavailable).into());
            }
            let GatewayList { mut up, away, lost } = self.gateway_list().await;
            if up.is_empty() {
                // One that has only just fallen silent may be busy. In a longer outage, clients get the error at once.
                if away.is_empty() || lost.is_none_or(|lost| self.clock.now().since(lost) >= CLIENT_TIME) {
                    return Err(self.silent(&away));
                }
                retry.after(self.silent(&away)).await?;
                continue;
            }
            let substitute = self.substitutes.lock().get(key).copied();
            up.sort_by_key(|node| (Some(*node) != substitute, rank(key, *node)));
            let mut faults = Vec::new();
            for node in &up {
                let answer = match self.call(*node, requester, request).await {
                    Ok((Reply::Refused(sent), body)) => {
                        Err(sent.into_error(&body).on_gateway(&self.name(*node)))
                    }
                    Err(e) if !e.kind().is_transient() => Err(e.into()),
                    // The latter: it is no gateway any more.
                    Err(_) | Ok((Reply::Hello { .. }, _)) => {
                        *self.gateway_list_expires.lock() = self.clock.now();
                        continue;
                    }
                    Ok(reply) => Ok(reply),
                };
                if let Err(error) = &answer
                    && error.cause.is_cut_off()
                {
                    faults.push(error.clone());
                    continue;
                }
                if *node != up[0] {
                    self.substitutes.lock().insert(key.to_owned(), *node);
                }
                return answer;
            }
            // As long as one gateway may recover, jobs wait for it.
            if let Some(fault) = faults.into_iter().min_by_key(|fault| !fault.cause.is_transient()) {
                return Err(fault);
            }
            retry.after(self.silent(&up)).await?;
        }
    }

    /// The storage nodes, in the order in which all nodes ask them about `key`.
    pub(super) fn storage_nodes(&self, key: &str) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.meta.map().nodes.keys().copied().collect();
        nodes.sort_by_key(|node| rank(key, *node));
        nodes
    }

    /// Asks one node, which need not be a gateway.
    pub(super) async fn ask_node(
        &self,
        node: NodeId,
        requester: HubRequester,
        request: &Request,
    ) -> Result<(Reply, Bytes), DownloadError> {
        let silent =
            || DownloadError::new(Cause::GatewayDown, format!("{} does not respond", self.name(node)));
        if node != self.net.me() && self.net.health(node) == Health::Suspect {
            return Err(silent());
        }
        match self.call(node, requester, request).await {
            Ok((Reply::Refused(sent), body)) => Err(sent.into_error(&body)),
            Ok(reply) => Ok(reply),
            Err(_) => Err(silent()),
        }
    }

    pub(super) async fn call(
        &self,
        node: NodeId,
        requester: HubRequester,
        request: &Request,
    ) -> Result<(Reply, Bytes)> {
        let bulk_answer = request.bytes_max() as usize >= BULK_FROM;
        let new = || Slots::new(if bulk_answer { BULK_CALLS_MAX } else { CALLS_MAX });
        let slots = self.slots.lock().entry((node, bulk_answer)).or_insert_with(new).clone();
        let _slot = slots.acquire(requester.uid).await;
        let body = vec![wire::encode(&requester).into()];
        let call = Call { bulk_answer, body, ..Call::new(ServiceId::Hub, wire::encode(request)) };
        self.send(node, call, CALL_TIMEOUT).await
    }

    /// The runtime of the node makes the call. See [`hfcache_cache::threads`].
    async fn send(&self, node: NodeId, call: Call, limit: Duration) -> Result<(Reply, Bytes)> {
        let net = Arc::clone(&self.net);
        let call = run_on(self.store.files.runtime(), async move { net.call(node, call, limit).await });
        let answer = self.clock.within(limit, call).await.ok_or(Kind::TimedOut)??;
        Ok((wire::decode(&answer.head)?, answer.body))
    }
}

/// Orders the gateways for a key. All versions must agree, or a download waits for another gateway's lock
/// during an upgrade.
fn rank(key: &str, node: NodeId) -> [u8; 32] {
    blake3::Hasher::new().update(&node.0.to_le_bytes()).update(key.as_bytes()).finalize().into()
}
