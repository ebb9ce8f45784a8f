//! What operators want to see: health, traffic, and what is stored. `hfcache top` and the web page show it.

use super::report::Status;
use crate::health;
use crate::running::RunningNode;
use crate::running::activity::{
    Busy, PlaceStatus, ROWS_MAX, STEP, TrafficStatus, TrafficSum, UserStatus, busiest,
};
use crate::units::utc;
use hfcache_base::access::User;
use hfcache_base::meta::Quota;
use hfcache_base::meta::{Subject, Usage};
use hfcache_base::seam::MetaView;
use hfcache_base::{InodeId, Result};
use hfcache_cache::{CatalogueReader, StoredRepo, missing_repos, stored_repos};
use hfcache_gateway::Download;
use hfcache_layout::HUB;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Most missing repositories to list.
const MISSING_MAX: usize = 100;
/// How long a light member ranks a repository by the same size.
const SIZE_AGE_MAX: Duration = Duration::from_secs(300);

/// Output of `top --json`. Scripts depend on it: add fields, but never remove any.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Overview {
    /// The status as in `status --json`, without the counters of the nodes.
    pub status: Status,
    /// The traffic of all nodes.
    pub traffic: Busy,
    /// Bytes read and written per second by all nodes, every `history_step_seconds`, the newest last.
    pub history: VecDeque<(u64, u64)>,
    pub history_step_seconds: u64,
    /// Number of repositories in the cache; `None` if they cannot be listed, because there is no quorum.
    pub repositories: Option<u64>,
    /// Bytes that the quota of the cache still allows, if that is less than the free space.
    pub quota_left: Option<u64>,
    /// Repositories, and other directories that are in use, the busiest first.
    pub places: Vec<PlaceOverview>,
    pub users: Vec<UserStatus>,
    /// Repositories that users have asked for and the cache does not have.
    pub missing: Vec<MissingOverview>,
    /// Files that gateways are downloading, the largest first.
    pub downloads: Vec<DownloadOverview>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DownloadOverview {
    pub repo: String,
    pub path: String,
    /// Bytes that have arrived.
    pub done: u64,
    pub size: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaceOverview {
    /// The name as other commands accept it; a path on this machine if it is not a repository.
    pub name: String,
    pub is_repository: bool,
    /// Stored bytes, without redundancy.
    pub bytes: u64,
    #[serde(flatten)]
    pub busy: Busy,
    /// Bytes in local copies on all nodes.
    pub hot: u64,
    /// Nodes with local copies.
    pub hot_nodes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingOverview {
    pub name: String,
    /// How many users have asked for it.
    pub users: u64,
    pub last_asked: String,
}

/// Who looks at the overview.
#[derive(Clone, Copy, Debug)]
pub enum StatusViewer<'a> {
    /// Sees everything.
    Operator,
    /// Sees repositories that they may read, and their own traffic. `None` is anybody.
    User(Option<&'a User>),
}

async fn quota_left(node: &RunningNode) -> Result<Option<u64>> {
    let Some(root) = node.root.get() else { return Ok(None) };
    let quotas = node.meta.read_known(|view| view.quotas_on(view.lookup(*root, HUB.as_bytes())?.ino)).await?;
    Ok(Quota::tightest_of_trees(&quotas).and_then(Quota::bytes_left))
}

/// The part of an overview that is the same for everybody.
pub struct Collected {
    status: Status,
    sum: TrafficSum,
    downloads: Vec<Download>,
}

impl Collected {
    /// Asks all nodes but the light members.
    pub async fn new(node: &Arc<RunningNode>) -> Result<Self> {
        let map = node.meta.map();
        let (status, mut traffic) = tokio::join!(health::collect(node), node.traffic_of(&map));
        traffic.retain(|of, _| !of.is_light());
        Ok(Self::add_up(status?, traffic.into_values().collect()))
    }

    fn add_up(status: Status, traffic: Vec<TrafficStatus>) -> Self {
        let mut all = Self { sum: TrafficSum::default(), downloads: Vec::new(), status };
        for info in all.status.nodes.iter_mut().filter_map(|node| node.facts.as_mut()) {
            all.sum.busy += Busy { per_second: info.traffic, total: info.totals() };
            // Nobody needs the others, and there may be many nodes.
            info.counters.clear();
            info.workers.clear();
        }
        for info in traffic {
            all.sum.add(&TrafficSum::of(&info, Busy::default()));
            all.sum.add(&info.light);
            all.downloads.extend(info.downloads);
        }
        all.downloads.sort_by_key(|download| (Reverse(download.size), download.path.clone()));
        all
    }

    /// What this viewer may see.
    pub async fn show(&self, node: &RunningNode, viewer: StatusViewer<'_>) -> Result<Overview> {
        let user = match viewer {
            StatusViewer::Operator => Some(&User::SUPERUSER),
            StatusViewer::User(user) => user,
        };
        let sees_all = user.is_some_and(|user| user.uid == 0);
        let list = async {
            let cache = node.cache()?;
            let downloads = self.downloads_for(&CatalogueReader::new(cache, user)).await;
            Ok((stored_repos(cache, user).await?, missing_repos(cache, user).await?, downloads))
        };
        let listed = node.look(list).await;
        let is_listed = listed.is_ok();
        let (repos, missing, downloads) = listed.unwrap_or_else(|e| {
            tracing::debug!(error = %e, "list repositories");
            Default::default()
        });
        let shown = self.worth_asking(node, &repos).await?;
        let places = |view: &dyn MetaView| {
            let mut places = Vec::new();
            for repo in &shown {
                places.push(self.place(view, repo.directory, repo.id.to_string(), true));
            }
            if sees_all {
                let known: HashSet<InodeId> = repos.iter().map(|repo| repo.directory).collect();
                let others = self.sum.places.values().map(|(place, _)| *place);
                let others = others.filter(|place| !known.contains(&place.directory)).collect();
                // Looking up a path is slow.
                for place in busiest(others, |place: &PlaceStatus| (place.busy, place.hot)) {
                    // It may have been deleted.
                    let Ok(path) = view.path(place.directory) else { continue };
                    let name = node.paths.describe(&path);
                    // The cache keeps its own records in hidden directories.
                    if !name.contains(&format!("/{HUB}/.")) {
                        places.push(self.place(view, place.directory, name, false));
                    }
                }
            }
            Ok(places)
        };
        let places = node.meta.read_known(places).await?;
        let users = self.sum.users.iter().map(|(uid, busy)| UserStatus { uid: *uid, busy: *busy });
        let users = users.filter(|row| sees_all || user.is_some_and(|user| user.uid == row.uid)).collect();
        let missing = missing.into_iter().take(MISSING_MAX).map(|repo| MissingOverview {
            name: repo.id.to_string(),
            users: repo.users,
            last_asked: utc(repo.time),
        });
        Ok(Overview {
            quota_left: node
                .look(quota_left(node))
                .await
                .ok()
                .flatten()
                .filter(|left| *left < self.status.totals.free),
            downloads,
            status: if sees_all { self.status.clone() } else { self.status.clone().without_names() },
            traffic: self.sum.busy,
            history: self.sum.history.clone(),
            history_step_seconds: STEP.as_secs(),
            repositories: is_listed.then_some(repos.len() as u64),
            places: busiest(places, |place: &PlaceOverview| (place.busy, place.bytes)),
            users: busiest(users, |user: &UserStatus| (user.busy, 0)),
            missing: missing.collect(),
        })
    }

    /// The list of repositories cannot tell which ones a user may see, because it lacks those that were evicted.
    async fn downloads_for(&self, reader: &CatalogueReader) -> Vec<DownloadOverview> {
        let mut shown = Vec::new();
        for Download { repo, path, done, size } in &self.downloads {
            if reader.may_read(repo).await {
                shown.push(DownloadOverview {
                    repo: repo.to_string(),
                    path: path.clone(),
                    done: *done,
                    size: *size,
                });
            }
        }
        shown
    }

    /// The repositories that may be among the rows. A light member has to ask for the size of each one, so it
    /// chooses them by the sizes that it remembers.
    async fn worth_asking<'r>(
        &self,
        node: &RunningNode,
        repos: &'r [StoredRepo],
    ) -> Result<Vec<&'r StoredRepo>> {
        if !node.metadata.is_light() || repos.len() <= ROWS_MAX {
            return Ok(repos.iter().collect());
        }
        let now = node.clock.now();
        let mut unknown: Vec<_> = repos.iter().map(|repo| repo.directory).collect();
        {
            let mut sizes = node.repo_sizes.lock();
            sizes.retain(|_, (learned, _)| now.since(*learned) < SIZE_AGE_MAX);
            unknown.retain(|directory| !sizes.contains_key(directory));
        }
        let ask = |view: &dyn MetaView| {
            let size = |directory| view.usage(Subject::Tree(directory)).unwrap_or_default().bytes;
            Ok(unknown.iter().map(|directory| (*directory, (now, size(*directory)))).collect::<Vec<_>>())
        };
        let learned = node.meta.read_known(ask).await?;
        let mut sizes = node.repo_sizes.lock();
        sizes.extend(learned);
        Ok(busiest(repos.iter().collect(), |repo: &&StoredRepo| {
            let (place, _) = self.sum.places.get(&repo.directory).copied().unwrap_or_default();
            (place.busy, sizes.get(&repo.directory).map_or(0, |(_, bytes)| *bytes))
        }))
    }

    fn place(
        &self,
        view: &dyn MetaView,
        directory: InodeId,
        name: String,
        is_repository: bool,
    ) -> PlaceOverview {
        let (place, hot_nodes) = self.sum.places.get(&directory).copied().unwrap_or_default();
        let Usage { bytes, .. } = view.usage(Subject::Tree(directory)).unwrap_or_default();
        PlaceOverview { name, is_repository, bytes, busy: place.busy, hot: place.hot, hot_nodes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histories_are_added_from_their_ends() {
        let of =
            |history: &[(u64, u64)]| TrafficSum { history: history.to_vec().into(), ..TrafficSum::default() };
        let mut sum = of(&[(1, 1), (2, 2)]);
        sum.add(&of(&[(5, 0), (6, 0), (7, 0)]));
        sum.add(&of(&[(0, 100)]));
        assert_eq!(sum.history, [(5, 0), (7, 1), (9, 102)]);
    }
}
