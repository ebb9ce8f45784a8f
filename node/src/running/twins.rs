//! Refuses a second machine with the identity of a member, such as one that boots from an image of it. The two
//! would end each other's sessions for ever.

use super::call::{Question, ask_for};
use super::{RunningNode, node_info};
use crate::data::DataDir;
use anyhow::bail;
use hfcache_base::limits::SESSION_LEASE;
use hfcache_base::seam::roll_call::SILENCE_MAX;
use hfcache_base::seam::{Clock, Net};
use hfcache_base::{Kind, NodeId, Result};
use std::net::SocketAddr;
use std::time::Duration;

/// How long a member waits for the first machine before it tells the second one to ask again.
const TIMEOUT: Duration = Duration::from_millis(700);
const PAUSE: Duration = Duration::from_millis(100);

/// Fails if one of `others` finds this node running at another address. It only goes on without an answer if all of
/// them stay silent for longer than a session lasts, because a node must be able to start during an outage.
pub async fn refuse(
    net: &dyn Net,
    clock: &dyn Clock,
    others: impl IntoIterator<Item = NodeId>,
    listen: SocketAddr,
    data: &DataDir,
) -> anyhow::Result<()> {
    let others: Vec<NodeId> = others.into_iter().filter(|other| *other != net.me()).collect();
    let request = Question::FindTwin(listen);
    let ask = |other| ask_for(net, other, &request, TIMEOUT * 2);
    // Thousands may boot at once, so each begins with another member.
    let turns = others.iter().copied().cycle().skip(net.me().0 as usize % others.len().max(1));
    let place = match look_for_twin(clock, turns, ask).await {
        Twin::None => return Ok(()),
        Twin::At(address) => format!(", at {address}"),
        Twin::Silent => String::new(),
    };
    bail!(
        "this node is already running on another machine{place}. {} is probably a copy of its data directory.\nLet \
         this machine join with a new token and a new, empty data directory, and leave data directories out of images.",
        data.path().display()
    )
}

#[derive(Debug, PartialEq, Eq)]
enum Twin {
    None,
    At(SocketAddr),
    /// The twin does not answer, but renews its session.
    Silent,
}

async fn look_for_twin<F: Future<Output = Result<Option<SocketAddr>>>>(
    clock: &dyn Clock,
    turns: impl Iterator<Item = NodeId>,
    ask: impl Fn(NodeId) -> F,
) -> Twin {
    let began = clock.now();
    let mut heard = began;
    for other in turns {
        match ask(other).await {
            Ok(answer) => return answer.map_or(Twin::None, Twin::At),
            Err(e) if e.kind() == Kind::Busy => heard = clock.now(),
            Err(e) => tracing::debug!(node = %other, error = %e, "ask for a twin"),
        }
        if heard.since(began) > SILENCE_MAX {
            return Twin::Silent;
        }
        if clock.now().since(heard) > SESSION_LEASE {
            break;
        }
        clock.sleep(PAUSE).await;
    }
    Twin::None
}

impl RunningNode {
    /// Where a member answers that is also starting at `addr`. Fails with [`Kind::Busy`] while it has a session at
    /// its old address, and does not answer there.
    pub(crate) async fn find_twin(&self, member: NodeId, addr: SocketAddr) -> Result<Option<SocketAddr>> {
        let light = self.meta.read_stale().light_member(member)?.map(|light| light.member.addr);
        let known = light.or_else(|| Some(self.meta.map().nodes.get(&member)?.addr));
        if known.is_none_or(|known| known == addr) {
            return Ok(None);
        }
        if node_info::ask(self.net.as_ref(), member, TIMEOUT).await.is_ok() {
            tracing::warn!(node = %member, running = ?known, refused = %addr, "two machines have the same identity");
            return Ok(known);
        }
        if self.meta.read_stale().sessions()?.iter().all(|session| session.node != member) {
            return Ok(None);
        }
        // Without a majority, sessions neither end nor are renewed.
        Err(if self.meta.status().leased { Kind::Busy } else { Kind::Unavailable }.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hfcache_sim::clock::SimClock;

    /// The members fail with this error for so many seconds, and then give this answer.
    async fn look(error: Kind, seconds: u64, answer: Option<SocketAddr>) -> (Twin, u64) {
        let clock = SimClock::exact();
        let began = clock.now();
        let passed = || clock.now().since(began).as_secs();
        let ask = |_| async move { if passed() < seconds { Err(error.into()) } else { Ok(answer) } };
        (look_for_twin(clock.as_ref(), std::iter::repeat(NodeId(1)), ask).await, passed())
    }

    #[tokio::test(start_paused = true)]
    async fn silence_only_counts_once_a_session_would_have_ended() {
        let first = SocketAddr::from(([10, 0, 0, 1], 7946));
        assert_eq!(look(Kind::TimedOut, 0, None).await, (Twin::None, 0));
        assert_eq!(look(Kind::TimedOut, 9, Some(first)).await, (Twin::At(first), 9), "the members stall");
        assert_eq!(
            look(Kind::Busy, 20, Some(first)).await,
            (Twin::At(first), 20),
            "the first machine stalls"
        );
        assert_eq!(look(Kind::Busy, 12, None).await, (Twin::None, 12), "its session ends");
        assert_eq!(look(Kind::Busy, u64::MAX, None).await, (Twin::Silent, 30));
        assert_eq!(look(Kind::TimedOut, u64::MAX, None).await, (Twin::None, 10), "an outage");
    }
}
