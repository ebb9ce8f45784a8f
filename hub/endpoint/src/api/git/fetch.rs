//! Decides which commits a client gets. It gets each of them whole, but a history may end early.

use super::Visit;
use super::content::Need;
use super::history::History;
use super::pack::Pack;
use super::protocol::{Fetch, Packets};
use gix_packetline::Channel;
use hfcache_cache::budget::Budget;
use hfcache_gateway::http::error::ApiError;
use hfcache_gateway::http::response::HubBody;
use hyper::StatusCode;
use std::collections::BTreeSet;
use std::sync::Arc;

const START_AGAIN: &str = "To get the newest files in place of yours, run `git fetch --depth 1` and \
    `git reset --hard @{upstream}`";
/// Most branches that a note names.
const NAMES_MAX: usize = 10;

/// Places in a [`History`].
type Commits = BTreeSet<usize>;

/// Those of these commits that are in a history.
fn known(history: &History, ids: &BTreeSet<String>) -> Commits {
    ids.iter().filter_map(|id| history.by_id.get(id).copied()).collect()
}

/// All commits that a client has.
fn held(history: &History, fetch: &Fetch) -> Commits {
    let mut held = known(history, &fetch.shallow);
    for have in known(history, &fetch.haves) {
        let mut next = Some(have);
        while let Some(at) = next.filter(|at| held.insert(*at)) {
            next = history.commits[at].parent;
        }
    }
    held
}

impl Visit<'_> {
    pub(super) async fn fetch(self, fetch: &Fetch, budget: &Arc<Budget>) -> Result<HubBody, ApiError> {
        let history = self.history(None).await?;
        if let Some(unknown) = fetch.wants.iter().find(|id| !history.by_id.contains_key(*id)) {
            let message = format!(
                "{unknown} is no commit of {} for git: its commits have other ids here than on the Hub. For a commit of \
                 the Hub, use `hf download --revision`",
                self.repo.id
            );
            return Err(ApiError::new(StatusCode::NOT_FOUND, message));
        }
        let mut packets = Packets::default();
        if !fetch.is_done {
            // The client goes on until it has named all that it has, and then repeats these.
            packets.line("acknowledgments");
            let common = known(&history, &fetch.haves);
            common.iter().for_each(|at| packets.line(&format!("ACK {}", history.commits[*at].object.id)));
            if common.is_empty() {
                packets.line("NAK");
            }
            return Ok(HubBody::Left(packets.finish().into()));
        }

        let held = held(&history, fetch);
        let (pack, all) = Box::pin(self.collect(&history, fetch, &held)).await?;
        let is_cut = |at: &usize| history.commits[*at].parent.is_some_and(|parent| !all.contains(&parent));
        let cut: Vec<usize> = all.difference(&held).copied().filter(is_cut).collect();
        if fetch.depth.is_none() && !held.is_empty() && !cut.is_empty() {
            // Git would keep the old branch, and still succeed.
            let message = format!("this cluster cannot send all commits since yours. {START_AGAIN}");
            return Err(ApiError::new(StatusCode::CONFLICT, message));
        }
        if fetch.depth.is_some() || !cut.is_empty() {
            packets.line("shallow-info");
            cut.iter().for_each(|at| packets.line(&format!("shallow {}", history.commits[*at].object.id)));
            for at in known(&history, &fetch.shallow).into_iter().filter(|at| !is_cut(at)) {
                packets.line(&format!("unshallow {}", history.commits[at].object.id));
            }
            packets.delimit();
        }
        packets.line("packfile");
        if fetch.depth.is_none() && held.is_empty() {
            Box::pin(self.tell_of_left_out(&mut packets)).await;
        }
        Ok(HubBody::Right(pack.send(self, packets, budget)?))
    }

    /// Also returns the commits that the client will then have.
    async fn collect(
        &self,
        history: &History,
        fetch: &Fetch,
        held: &Commits,
    ) -> Result<(Pack, Commits), ApiError> {
        let wanted = known(history, &fetch.wants);
        let (mut pack, mut all) = (Pack::default(), held.clone());
        if let Some(newest) = held.last() {
            pack.exclude(self, &history.commits[*newest]).await;
        }
        for at in wanted.difference(held) {
            let commit = &history.commits[*at];
            // This checks the user's access to the commit, counts it as used, and keeps it from being evicted.
            Box::pin(self.revisions.revision(self.context, self.name.clone(), &commit.source)).await?;
            Box::pin(pack.add(self, commit, Need::Asked)).await?;
            all.insert(*at);
        }
        // For each commit that is reached, how many more may follow. Children come first, so that is final in time.
        let mut left = vec![None; history.commits.len()];
        wanted.iter().for_each(|at| left[*at] = Some(fetch.depth.unwrap_or(usize::MAX) - 1));
        for (at, commit) in history.commits.iter().enumerate().rev() {
            let Some(more) = left[at] else { continue };
            if !all.contains(&at) && Box::pin(pack.add(self, commit, Need::Optional)).await.is_err() {
                continue;
            }
            all.insert(at);
            let next = match fetch.depth {
                None if held.contains(&at) => None,
                Some(depth) if fetch.is_relative && held.contains(&at) => Some(depth - 1),
                _ => more.checked_sub(1),
            };
            if let Some(parent) = commit.parent {
                left[parent] = left[parent].max(next);
            }
        }
        Ok((pack, all))
    }

    async fn tell_of_left_out(&self, packets: &mut Packets) {
        let left_out = self.refs(&[]).await.unwrap_or_default().left_out;
        if !left_out.is_empty() {
            let names = left_out[..left_out.len().min(NAMES_MAX)].join(", ");
            let note = format!(
                "hfcache leaves out the branches and tags that it cannot send ({}): {names}. \
                 `hf download --revision NAME` gets one, or says why that fails.\n",
                left_out.len()
            );
            packets.send_on(Channel::Progress, note.as_bytes());
        }
    }
}
