//! Lists all members, also the light ones, which `status` only counts.

use crate::handlers::prelude::*;
use crate::running::light_traffic::{Contact, contacts};
use crate::running::node_info::ask_all;
use crate::units::{earlier, utc};
use hfcache_base::{NodeId, NodeState};
use std::net::SocketAddr;

const TIMEOUT: Duration = Duration::from_millis(1_500);

#[derive(Serialize, Deserialize)]
pub struct ListedMember {
    pub id: NodeId,
    pub name: String,
    pub addr: SocketAddr,
    pub light: bool,
    pub running: bool,
    /// The member's version. This field and the next two are `None` if no running node has heard of the
    /// member since its own start.
    pub version: Option<String>,
    pub last_contact: Option<String>,
    pub silent_seconds: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub struct ListMembers {}

impl AdminRequest for ListMembers {
    const OP: &str = "members";
    type Reply = Vec<ListedMember>;

    fn for_user(self, _: &User) -> Result<Self> {
        Ok(self)
    }

    async fn handle(self, this: &Arc<RunningNode>, _: &Progress) -> Result<Vec<ListedMember>> {
        let net = this.net.as_ref();
        let replicas: Vec<_> = this.meta.map().nodes.keys().copied().collect();
        let (mut contacts, infos) = tokio::join!(contacts(this), ask_all(net, replicas, TIMEOUT));
        let now = this.clock.wall();
        for (replica, info) in &infos {
            let answered =
                info.as_ref().ok().map(|info| Contact { time: now, program: Some(info.program()) });
            let heard = || Some(Contact { time: earlier(now, net.silence(*replica)?), program: None });
            contacts.extend(answered.or_else(heard).map(|contact| (*replica, contact)));
        }
        let members = this.map_with_light_members(false).await?.nodes.into_values().map(|node| {
            let contact = contacts.get(&node.id);
            ListedMember {
                id: node.id,
                name: node.name,
                addr: node.addr,
                light: node.id.is_light(),
                running: infos.get(&node.id).map_or(node.state == NodeState::Active, Result::is_ok),
                version: contact.and_then(|contact| contact.program.clone()),
                last_contact: contact.map(|contact| utc(contact.time)),
                silent_seconds: contact
                    .map(|contact| now.0.saturating_sub(contact.time.0).max(0) as u64 / 1_000_000_000),
            }
        });
        Ok(members.collect())
    }
}
