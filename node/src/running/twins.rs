//! Refuses a second machine with the identity of a member, such as one that boots from an image of it. The two
//! would end each other's sessions for ever.

use super::RunningNode;
use super::call::{StatusRequest, ask_for};
use super::node_info;
use crate::data::DataDir;
use anyhow::bail;
use hfcache_base::seam::Net;
use hfcache_base::{NodeId, Result};
use std::net::SocketAddr;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_millis(700);
/// How many members a starting node asks before it goes on without an answer.
const ASKED_MAX: usize = 2;

/// Fails if one of `others` finds this node running at another address.
pub async fn refuse(
    net: &dyn Net,
    others: impl IntoIterator<Item = NodeId>,
    listen: SocketAddr,
    data: &DataDir,
) -> anyhow::Result<()> {
    let me = net.me();
    let mut others = Vec::from_iter(others.into_iter().filter(|other| *other != me));
    // Thousands may boot at once.
    let first = me.0 as usize % others.len().max(1);
    others.rotate_left(first);
    let request = StatusRequest { starts_at: Some(listen), ..StatusRequest::default() };
    for other in others.into_iter().take(ASKED_MAX) {
        match ask_for::<Option<SocketAddr>>(net, other, &request, TIMEOUT + TIMEOUT / 2).await {
            Ok(Some(twin)) => bail!(
                "this node is already running on another machine, at {twin}. {} is probably a copy of its data \
                 directory.\nLet this machine join with a new token and a new, empty data directory, and leave \
                 data directories out of images.",
                data.path().display()
            ),
            Ok(None) => break,
            // It does not respond, or has an older program.
            Err(e) => tracing::debug!(node = %other, error = %e, "ask for a twin"),
        }
    }
    Ok(())
}

impl RunningNode {
    /// Where a member answers that is also starting at `addr`.
    pub(super) async fn find_twin(&self, member: NodeId, addr: SocketAddr) -> Result<Option<SocketAddr>> {
        let light = self.meta.read_stale().light_member(member)?.map(|light| light.member.addr);
        let known = light.or_else(|| Some(self.meta.map().nodes.get(&member)?.addr));
        if known.is_none_or(|known| known == addr)
            || node_info::ask(self.net.as_ref(), member, TIMEOUT).await.is_err()
        {
            return Ok(None);
        }
        tracing::warn!(node = %member, running = ?known, refused = %addr, "two machines have the same identity");
        Ok(known)
    }
}
