//! Looks for members that may have moved. A node without a majority does, and so does the leader, because
//! the others may not know where it is.

use super::{Next, Worker};
use crate::address::split_port;
use crate::data::members::FirstMembers;
use crate::running::RunningNode;
use hfcache_base::Result;
use hfcache_base::seam::Health;
use hfcache_gateway::machine_addresses;
use hfcache_net::Network;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(5);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

pub struct SearchMembers {
    pub node: Arc<RunningNode>,
    pub network: Arc<Network>,
}

impl SearchMembers {
    /// The addresses of `HOST` or `HOST:PORT`. Without a port, it has the one that the member had.
    async fn resolve(&self, text: &str, old: SocketAddr) -> Vec<SocketAddr> {
        let (host, port) = split_port(text);
        let ips = match host.parse() {
            Ok(ip) => vec![ip],
            Err(_) => self
                .node
                .clock
                .within(RESOLVE_TIMEOUT, machine_addresses(host))
                .await
                .and_then(Result::ok)
                .unwrap_or_default(),
        };
        let all = ips.into_iter().map(|ip| SocketAddr::new(ip, port.unwrap_or(old.port())));
        let listen = self.node.config.listen;
        all.filter(|addr| *addr != listen && addr.is_ipv4() == listen.is_ipv4()).collect()
    }
}

impl Worker for SearchMembers {
    const NAME: &str = "search-members";

    fn delay(&self) -> Duration {
        INTERVAL / 2
    }

    async fn step(&mut self) -> Result<Next> {
        let RunningNode { config, data, meta, net, .. } = self.node.as_ref();
        let status = meta.status();
        if status.leased && status.leader != Some(net.me()) {
            return Ok(Next::Every(INTERVAL));
        }
        let map = meta.map();
        let known = if map.nodes.is_empty() {
            FirstMembers::load(data).unwrap_or_default()
        } else {
            FirstMembers::of(&map)
        };
        let silent = known
            .members
            .iter()
            .filter(|member| member.id != net.me() && net.health(member.id) != Health::Up);
        for member in silent {
            for host in config.peers.iter().chain(known.names.get(&member.id)) {
                for addr in self.resolve(host, member.addr).await {
                    self.network.look_for(member.id, addr).await;
                }
            }
        }
        Ok(Next::After(INTERVAL))
    }
}
